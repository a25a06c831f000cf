//! The first reading, which creates the surveys: the guests' images and their clusters, this node,
//! and its kernel. The clusters are queried in parallel.

use crate::base::lookup::Lookup;
use crate::base::reading::{Failure, Reading};
use crate::facts::ceph::cluster::ClusterFacts;
use crate::facts::ceph::image::ImageReading;
use crate::facts::ceph::pools::{ListedPool, ListedPools, PoolName};
use crate::facts::previous_boot_clients;
use crate::facts::pve::connection::Connection;
use crate::facts::pve::guest::{Disk, Guest};
use crate::facts::pve::storage::RbdStorage;
use crate::facts::survey::{DiskFacts, SCHEMA, StorageFacts, Survey};
use crate::rbd::spec::Spec;
use crate::read::ceph::cluster::{ClusterQuery, read_all};
use crate::read::ceph::default_client::is_reached_by_default;
use crate::read::ceph::mon_reachability;
use crate::read::ceph::sharing::share;
use crate::read::fsids::Fsids;
use crate::read::gather::node::node_facts;
use crate::read::gather::{SurveyOptions, as_qemu};
use crate::read::keyring::keyring_facts;
use crate::read::krbd;
use crate::read::pve::connection::connection;
use crate::read::pve::keyring::{self, KeyringPattern};
use crate::read::pve::node::{node_name, quorate};
use crate::read::{client_evidence, owner_search};
use crate::sys::parallel::for_each;
use crate::sys::root::Root;
use crate::sys::time;
use anyhow::Result;
use std::collections::{BTreeMap, BTreeSet};

type StoragesAndClusters = (BTreeMap<String, StorageFacts>, Vec<Reading<ClusterFacts>>);

/// Returns a survey for each guest, or of `only` one image, the pool listings, and the storages'
/// fsids.
pub fn read_images(
    root: &Root,
    guests: Vec<Guest>,
    only: Option<&Spec>,
    options: &SurveyOptions,
) -> Result<(Vec<Survey>, ListedPools, Fsids)> {
    let &SurveyOptions { config, limit, .. } = options;
    let own: Vec<Vec<DiskFacts>> =
        guests.iter().map(|guest| disks_to_read(guest, only, options)).collect();
    let counts: Vec<usize> = own.iter().map(Vec::len).collect();
    let mut disks: Vec<DiskFacts> = own.into_iter().flatten().collect();
    let node = node_name(root)?;
    let by_pve = |section: &RbdStorage| connection(root, section);
    let ((storages, clusters), names) = ask_ceph(root, options, &node, &by_pve, &mut disks);
    let quorate = quorate(root);
    let kernel = krbd::gather(root);
    let mut disks = disks.into_iter();
    let mut surveys = Vec::with_capacity(guests.len());
    for (guest, count) in guests.into_iter().zip(counts) {
        let disks: Vec<DiskFacts> = disks.by_ref().take(count).collect();
        let (storages, clusters) = storages_and_clusters_of(&disks, &storages, &clusters);
        surveys.push(Survey {
            schema: SCHEMA,
            taken_at: time::now().as_secs(),
            node: node_facts(root, config, &guest, &node, quorate.clone(), kernel.clone()),
            guest,
            storages,
            clusters,
            disks,
            history: Vec::new(),
            checked_despite: Vec::new(),
        });
    }
    as_qemu::read_again(root, options, &mut surveys);
    client_evidence::add_client_evidence(root, &mut surveys, limit);
    // This removes the watches of clients known to be dead, so it comes before every topic.
    surveys.iter_mut().for_each(previous_boot_clients::add_dead_clients);
    let fsids = Fsids::read(root, config, &storages, &clusters);
    Ok((surveys, names, fsids))
}

/// The guest's disks that are to be read.
fn disks_to_read(guest: &Guest, only: Option<&Spec>, options: &SurveyOptions) -> Vec<DiskFacts> {
    let wanted = |disk: &&Disk| {
        only.is_none_or(|spec| disk.spec().as_ref() == Some(spec))
            && !(options.off)(guest.vmid, &disk.storage)
    };
    let disks = guest.disks.iter().filter(wanted).map(|disk| DiskFacts {
        shared_with: Vec::new(),
        disabled_features: None,
        disk: disk.clone(),
        reading: None,
        namesakes: Vec::new(),
        elsewhere: Vec::new(),
        open_failure_cause: Lookup::Unknown,
        lost_data_pool: Lookup::Unknown,
        linked_device: None,
        file_at_link: Lookup::Unknown,
        unwatched_for: Lookup::Unknown,
        own_run: None,
        map_options: None,
        map_option_levels: None,
        librbd_cache: None,
        lock_owner: None,
        mirror_daemons: None,
        manager: None,
    });
    disks.collect()
}

/// Reads the images of all disks, querying the clusters in parallel over one connection each.
pub(super) fn ask_ceph(
    root: &Root,
    options: &SurveyOptions,
    node: &str,
    connection_of: &dyn Fn(&RbdStorage) -> Result<Connection, Failure>,
    disks: &mut [DiskFacts],
) -> (StoragesAndClusters, ListedPools) {
    let &SurveyOptions { config, list, limit, on_image, .. } = options;
    let ids: BTreeSet<&str> = disks.iter().map(|disk| disk.disk.storage.as_str()).collect();
    let listed = config.rbd.iter().filter(|storage| list && storage.is_on(node));
    let listed: BTreeSet<&str> = listed.map(|storage| storage.id.as_str()).collect();
    let (mut storages, mut clusters) = StoragesAndClusters::default();
    let mut reachable = Vec::new();
    let mut connections = Vec::new();
    let check = keyring::installed_check(root);
    let mut add = |section: &RbdStorage, connection, cluster| {
        storages.insert(section.id.clone(), storage(section, connection, cluster, &check));
    };
    for section in ids.union(&listed).filter_map(|id| config.rbd(id)) {
        match connection_of(section) {
            Ok(connection) => {
                reachable.push(section);
                connections.push(connection);
            }
            Err(failure) => {
                add(section, Connection::unknown(section), clusters.len());
                clusters.push(Reading::Unknown(failure));
            }
        }
    }
    let shared = share(&connections);
    for ((section, connection), index) in reachable.into_iter().zip(connections).zip(&shared.of) {
        add(section, connection, clusters.len() + index);
    }
    let queries = (clusters.len()..).take(shared.connections.len()).map(|cluster| {
        let here = |id: &str| storages.get(id).filter(|storage| storage.cluster == cluster);
        let disks = disks.iter().filter(|disk| here(&disk.disk.storage).is_some());
        let specs: BTreeSet<Spec> = disks.filter_map(DiskFacts::spec).collect();
        let storages = listed.iter().filter_map(|id| here(id));
        let pools: BTreeSet<PoolName> =
            storages.map(|storage| owner_search::pool_of(&storage.section)).collect();
        (Vec::from_iter(specs), Vec::from_iter(pools))
    });
    let queries: Vec<(Vec<Spec>, Vec<PoolName>)> = queries.collect();
    let asked = shared.connections.iter().zip(&queries);
    let readings = for_each(asked, usize::MAX, |(connection, (specs, pools))| {
        let query = ClusterQuery { specs, pools };
        let read = || read_all(connection, &query, limit, on_image);
        mon_reachability::beside(connection, limit, read, |(read, _)| unanswered(read))
    });
    let mut names = ListedPools::new();
    for (reading, (specs, pools)) in readings.into_iter().zip(&queries) {
        let ((reading, listed), reachability) =
            reading.unwrap_or_else(|failure| ((Reading::Unknown(failure), Vec::new()), None));
        let (facts, images) = by_image(reading, specs);
        let own = storages.iter_mut().filter(|(_, storage)| storage.cluster == clusters.len());
        for (id, storage) in own {
            storage.reachability.clone_from(&reachability);
            for disk in disks.iter_mut().filter(|disk| disk.disk.storage == *id) {
                disk.reading = disk.spec().and_then(|spec| images.get(&spec).cloned());
            }
        }
        let fsid = facts.known().map(|facts| &facts.fsid);
        let listed = pools.iter().cloned().zip(listed);
        names.extend(listed.map(|(pool, names)| ListedPool { fsid: fsid.cloned(), pool, names }));
        clusters.push(facts);
    }
    ((storages, clusters), names)
}

/// Returns only the storages and clusters that these disks use, with the clusters renumbered.
pub(super) fn storages_and_clusters_of(
    disks: &[DiskFacts],
    storages: &BTreeMap<String, StorageFacts>,
    clusters: &[Reading<ClusterFacts>],
) -> StoragesAndClusters {
    let used: BTreeSet<&str> = disks.iter().map(|disk| disk.disk.storage.as_str()).collect();
    let own: Vec<(&str, &StorageFacts)> =
        used.into_iter().filter_map(|id| Some((id, storages.get(id)?))).collect();
    let kept: BTreeSet<usize> = own.iter().map(|(_, storage)| storage.cluster).collect();
    let renumbered = own.into_iter().map(|(id, storage)| {
        let cluster = kept.range(..storage.cluster).count();
        (id.to_owned(), StorageFacts { cluster, ..storage.clone() })
    });
    (renumbered.collect(), kept.iter().filter_map(|at| clusters.get(*at).cloned()).collect())
}

/// Returns why the cluster could not be read, or the first image read that got no answer.
fn unanswered(read: &Reading<(ClusterFacts, Vec<ImageReading>)>) -> Option<&Failure> {
    match read {
        Reading::Unknown(failure) => Some(failure),
        Reading::Known((_, images)) => images.iter().find_map(|image| match image {
            ImageReading::Unknown(failure) if failure.is_no_answer() => Some(failure),
            _ => None,
        }),
    }
}

fn storage(
    section: &RbdStorage,
    connection: Connection,
    cluster: usize,
    check: &KeyringPattern,
) -> StorageFacts {
    let keyring = keyring_facts(&connection, check);
    StorageFacts {
        section: section.clone(),
        reached_by_default: is_reached_by_default(&connection),
        connection,
        unusable_key: None,
        cluster,
        caps: None,
        may_write: None,
        keyring,
        qemu_keyring: None,
        second_key: None,
        qemu_ports: None,
        device_fsid: Lookup::Absent,
        reachability: None,
        keyring_written: None,
    }
}

/// Splits a reading into the cluster's facts and a map of its images.
fn by_image(
    reading: Reading<(ClusterFacts, Vec<ImageReading>)>,
    specs: &[Spec],
) -> (Reading<ClusterFacts>, BTreeMap<&Spec, ImageReading>) {
    match reading {
        Reading::Known((facts, images)) => {
            (Reading::Known(facts), specs.iter().zip(images).collect())
        }
        Reading::Unknown(failure) => {
            let unread = |spec| (spec, ImageReading::Unknown(failure.clone()));
            let images = specs.iter().map(unread).collect();
            (Reading::Unknown(failure), images)
        }
    }
}
