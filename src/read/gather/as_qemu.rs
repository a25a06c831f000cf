//! Reads a VM's disks through the connection that its QEMU makes, if the storage's own key does not
//! work and the start does not need it ([`crate::diagnose::access::unusable_key`]).

use crate::base::reading::Reading;
use crate::diagnose::access::unusable_key::{
    failure_of_key, leaves_key_open, only_connection_of_start,
};
use crate::facts::ceph::cluster::ClusterFacts;
use crate::facts::pve::connection::Connection;
use crate::facts::pve::keyring::UnusableKey;
use crate::facts::pve::storage::RbdStorage;
use crate::facts::survey::{DiskFacts, StorageFacts, Survey};
use crate::read::gather::SurveyOptions;
use crate::read::gather::clusters::{ask_ceph, storages_and_clusters_of};
use crate::read::pve::packages::installed_version;
use crate::read::pve::qemu;
use crate::sys::root::Root;
use std::cell::LazyCell;
use std::collections::HashMap;

/// A storage of one guest that is to be read again.
struct StorageToRead {
    /// The index of the guest's survey.
    survey: usize,
    storage: String,
    key: UnusableKey,
}

/// Replaces the failed readings of such storages. A survey stays as it is if QEMU cannot log in
/// either. While all keys work, this reads nothing.
pub fn read_again(root: &Root, options: &SurveyOptions, surveys: &mut [Survey]) {
    let options = SurveyOptions { list: false, on_image: &|| (), ..*options };
    for (connection, wanted) in by_connection(root, surveys) {
        let mut disks: Vec<DiskFacts> = Vec::new();
        for one in &wanted {
            let own = surveys[one.survey].disks.iter();
            disks.extend(own.filter(|disk| disk.disk.storage == one.storage).cloned());
        }
        let node = &surveys[wanted[0].survey].node.name;
        let of_qemu = |_: &RbdStorage| Ok(connection.clone());
        let ((storages, clusters), _) = ask_ceph(root, &options, node, &of_qemu, &mut disks);
        // All of these storages share the one connection.
        let Some(cluster) = clusters.first() else { continue };
        if cluster.failure().is_some_and(|failure| !leaves_key_open(failure)) {
            continue;
        }
        for StorageToRead { survey, storage, key } in wanted {
            let Some(storage) = storages.get(&storage) else { continue };
            let storage = StorageFacts { unusable_key: Some(key), ..storage.clone() };
            replace(&mut surveys[survey], storage, cluster, &disks);
        }
    }
}

fn by_connection(root: &Root, surveys: &[Survey]) -> HashMap<Connection, Vec<StorageToRead>> {
    let installed = LazyCell::new(|| qemu::installed(root));
    let pve_storage = LazyCell::new(|| installed_version(root, "libpve-storage-perl"));
    let mut all: HashMap<Connection, Vec<StorageToRead>> = HashMap::new();
    for (index, survey) in surveys.iter().enumerate() {
        for (id, storage) in &survey.storages {
            let Some(failure) = failure_of_key(survey, storage) else { continue };
            let by_blockdev = qemu::by_blockdev(&survey.guest, &installed);
            let Some(of_qemu) =
                only_connection_of_start(&survey.guest, storage, by_blockdev, &pve_storage)
            else {
                continue;
            };
            let key = UnusableKey {
                connection: storage.connection.clone(),
                failure: failure.clone(),
                keyring: storage.keyring.clone(),
                reachability: storage.reachability.clone(),
                by_blockdev,
            };
            all.entry(of_qemu).or_default().push(StorageToRead {
                survey: index,
                storage: id.clone(),
                key,
            });
        }
    }
    all
}

/// Puts a new reading of a storage, its cluster and its disks into a survey.
fn replace(
    survey: &mut Survey,
    storage: StorageFacts,
    cluster: &Reading<ClusterFacts>,
    disks: &[DiskFacts],
) {
    let id = storage.section.id.clone();
    for disk in survey.disks.iter_mut().filter(|disk| disk.disk.storage == id) {
        if let Some(read) = disks.iter().find(|read| read.disk == disk.disk) {
            disk.reading.clone_from(&read.reading);
        }
    }
    let known = survey.clusters.iter().position(|other| other == cluster);
    let index = known.unwrap_or(survey.clusters.len());
    if known.is_none() {
        survey.clusters.push(cluster.clone());
    }
    survey.storages.insert(id, StorageFacts { cluster: index, ..storage });
    (survey.storages, survey.clusters) =
        storages_and_clusters_of(&survey.disks, &survey.storages, &survey.clusters);
}
