//! Reads disks' images and their clusters. The clusters are queried in parallel.

use crate::base::lookup::Lookup;
use crate::base::reading::{Failure, Reading};
use crate::facts::ceph::cluster::ClusterFacts;
use crate::facts::ceph::image::ImageReading;
use crate::facts::ceph::pools::{ListedPool, ListedPools, PoolName};
use crate::facts::pve::connection::Connection;
use crate::facts::pve::storage::RbdStorage;
use crate::facts::survey::{DiskFacts, StorageFacts};
use crate::rbd::spec::Spec;
use crate::read::ceph::cluster::{ClusterQuery, read_all};
use crate::read::ceph::default_client::is_reached_by_default;
use crate::read::ceph::mon_reachability;
use crate::read::ceph::sharing::share;
use crate::read::gather::SurveyOptions;
use crate::read::keyring::keyring_facts;
use crate::read::owner_search;
use crate::read::pve::keyring::{self, KeyringPattern};
use crate::sys::parallel::for_each;
use crate::sys::root::Root;
use std::collections::{BTreeMap, BTreeSet};

type StoragesAndClusters = (BTreeMap<String, StorageFacts>, Vec<Reading<ClusterFacts>>);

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
