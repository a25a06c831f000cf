//! Reads disks' images and their clusters. The clusters are queried in parallel.

use crate::base::lookup::Lookup;
use crate::base::reading::{Failure, Reading};
use crate::facts::ceph::cluster::ClusterFacts;
use crate::facts::ceph::image::ImageReading;
use crate::facts::ceph::mon_reachability::MonReachability;
use crate::facts::ceph::pools::{ListedPool, ListedPools, PoolName};
use crate::facts::pve::connection::Connection;
use crate::facts::pve::storage::RbdStorage;
use crate::facts::survey::{DiskFacts, StorageFacts};
use crate::rbd::spec::Spec;
use crate::read::ceph::cluster::{ClusterQuery, ClusterReading, read_all};
use crate::read::ceph::default_client::{is_reached_by_default, rejected_default_conf};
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

/// What is asked over one connection, which several storages may share.
struct ClusterRequest {
    connection: Connection,
    /// The IDs of those storages.
    storages: BTreeSet<String>,
    images: Vec<Spec>,
    /// The pools whose images are listed.
    pools: Vec<PoolName>,
}

struct ClusterAnswer {
    reading: ClusterReading,
    /// The names of the images in each pool of the request.
    listings: Vec<Reading<Vec<String>>>,
    reachability: Option<MonReachability>,
}

/// Reads the images of all disks, querying the clusters in parallel over one connection each.
pub(super) fn ask_ceph(
    root: &Root,
    options: &SurveyOptions,
    node: &str,
    connection_of: &dyn Fn(&RbdStorage) -> Result<Connection, Failure>,
    disks: &mut [DiskFacts],
) -> (StoragesAndClusters, ListedPools) {
    let used: BTreeSet<&str> = disks.iter().map(|disk| disk.disk.storage.as_str()).collect();
    let listed = storages_to_list(options, node);
    let check = keyring::installed_check(root);
    let mut storages = BTreeMap::new();
    let mut clusters = Vec::new();

    // A storage whose connection is not known gets an unknown cluster of its own.
    let mut sections = Vec::new();
    let mut connections = Vec::new();
    for id in used.union(&listed) {
        let Some(section) = options.config.rbd(id) else { continue };
        match connection_of(section) {
            Ok(connection) => {
                sections.push(section);
                connections.push(connection);
            }
            Err(failure) => {
                let facts = storage(section, Connection::unknown(section), clusters.len(), &check);
                storages.insert(section.id.clone(), facts);
                clusters.push(Reading::Unknown(failure));
            }
        }
    }

    // The images there count as unread, so that what an earlier check has found still stands.
    for disk in disks.iter_mut().filter(|disk| disk.spec().is_some()) {
        let Some(storage) = storages.get(&disk.disk.storage) else { continue };
        disk.reading = clusters[storage.cluster].failure().cloned().map(ImageReading::Unknown);
    }

    // The other clusters follow, one for each shared connection.
    let shared = share(&connections);
    for (index, connection) in connections.into_iter().enumerate() {
        let section = sections[index];
        let cluster = clusters.len() + shared.of[index];
        storages.insert(section.id.clone(), storage(section, connection, cluster, &check));
    }
    let mut requests = Vec::new();
    for (cluster, connection) in (clusters.len()..).zip(shared.connections) {
        let sharing = storages.values().filter(|storage| storage.cluster == cluster);
        requests.push(ClusterRequest::new(connection, sharing, &listed, disks));
    }

    let answers = for_each(&requests, usize::MAX, |request| request.send(options));

    let mut listed_pools = ListedPools::new();
    for (request, answer) in requests.into_iter().zip(answers) {
        let answer = answer.unwrap_or_else(ClusterAnswer::failed);
        let (cluster, images) = by_image(answer.reading, &request.images);
        for (id, storage) in &mut storages {
            if request.storages.contains(id) {
                storage.reachability.clone_from(&answer.reachability);
            }
        }
        for disk in disks.iter_mut() {
            if request.storages.contains(&disk.disk.storage) {
                disk.reading = disk.spec().and_then(|spec| images.get(&spec).cloned());
            }
        }
        for (pool, names) in request.pools.into_iter().zip(answer.listings) {
            let fsid = cluster.known().map(|facts| facts.fsid.clone());
            listed_pools.push(ListedPool { fsid, pool, names });
        }
        clusters.push(cluster);
    }
    ((storages, clusters), listed_pools)
}

/// Returns the IDs of the storages whose pools are to be listed.
fn storages_to_list<'a>(options: &SurveyOptions<'a>, node: &str) -> BTreeSet<&'a str> {
    if !options.list {
        return BTreeSet::new();
    }
    let on_node = options.config.rbd.iter().filter(|storage| storage.is_on(node));
    on_node.map(|storage| storage.id.as_str()).collect()
}

impl ClusterRequest {
    /// Collects what the storages that are `sharing` a connection need, each image and pool once.
    fn new<'a>(
        connection: Connection,
        sharing: impl Iterator<Item = &'a StorageFacts>,
        listed: &BTreeSet<&str>,
        disks: &[DiskFacts],
    ) -> Self {
        let mut storages = BTreeSet::new();
        let mut pools = BTreeSet::new();
        for StorageFacts { section, .. } in sharing {
            storages.insert(section.id.clone());
            if listed.contains(section.id.as_str()) {
                pools.insert(owner_search::pool_of(section));
            }
        }
        let own_disks = disks.iter().filter(|disk| storages.contains(&disk.disk.storage));
        let images: BTreeSet<Spec> = own_disks.filter_map(DiskFacts::spec).collect();
        Self { connection, storages, images: Vec::from_iter(images), pools: Vec::from_iter(pools) }
    }

    /// Reads the cluster, and probes its monitors if that fails.
    fn send(&self, options: &SurveyOptions) -> ClusterAnswer {
        let query = ClusterQuery { specs: &self.images, pools: &self.pools };
        let ((reading, listings), reachability) = mon_reachability::beside(
            &self.connection,
            options.limit,
            || read_all(&self.connection, &query, options.limit, options.on_image),
            |(reading, _)| unanswered(reading),
        );
        ClusterAnswer { reading, listings, reachability }
    }
}

impl ClusterAnswer {
    fn failed(failure: Failure) -> Self {
        Self { reading: Reading::Unknown(failure), listings: Vec::new(), reachability: None }
    }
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
fn unanswered(read: &ClusterReading) -> Option<&Failure> {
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
        rejected_conf: rejected_default_conf(&connection),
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
    reading: ClusterReading,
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
