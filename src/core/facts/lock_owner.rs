//! Decides whether a lock owner that does not watch the image is still alive. Taking over the lock
//! would put it on the OSD blocklist ([`crate::diagnose::clients::lock_takeover`]). Does no I/O.
//!
//! A client counts as dead only if two readings show no sign of life. They must be at least the
//! OSD's watch timeout apart: after a brief network outage, the watch is back by then. In a start
//! by HA, one reading is enough for an owner on another host ([`needs_only_one_check`]).

use crate::base::reading::Reading;
use crate::facts::ceph::cluster::ClusterFacts;
use crate::facts::ceph::image::LostClient;
use crate::facts::krbd::Mapping;
use crate::facts::survey::{DiskFacts, OwnerLook, Survey};
use crate::rbd::address::same_client;
use crate::rbd::blocklist::{BlocklistEntry, entry_of};
use crate::rbd::lock::{Locker, watcher_of};

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LockOwnerLiveness {
    /// The owner is blocklisted, so it counts as dead.
    Fenced,
    /// The owner is alive; holds the evidence.
    Alive(Vec<String>),
    /// Enough readings show no sign of life, or the owner died with its QEMU or node.
    Dead,
    /// One reading shows no sign of life. The second is due in this many seconds.
    NotYet(u64),
    /// Liveness could not be determined; holds the reason.
    Unknown(String),
}

/// Whether the guest is expected to have its images open: it runs, or another node owns it.
pub fn is_expected_open(survey: &Survey) -> bool {
    survey.guest.node != survey.node.name || survey.node.running == Reading::Known(true)
}

/// Returns the owner of the disk's lock if it does not watch the image. Ignores manually set locks.
pub fn owner_without_watch(disk: &DiskFacts) -> Option<&Locker> {
    let facts = disk.facts()?;
    let lock = facts.lock.known()?;
    let watchers = facts.watchers.known()?;
    if lock.set_by_hand().is_some() {
        return None;
    }
    lock.lockers.iter().find(|locker| watcher_of(locker, watchers).is_none())
}

/// Returns the indices of the disks whose lock owner must be searched for, because no cheaper
/// check shows whether it is alive.
pub fn disks_needing_owner_search(survey: &Survey) -> Vec<usize> {
    if is_expected_open(survey) {
        return Vec::new();
    }
    let mut indices = Vec::new();
    for (index, disk) in survey.disks.iter().enumerate() {
        if let Some(LockOwnerLiveness::Unknown(_)) = lock_owner_liveness(survey, disk) {
            indices.push(index);
        }
    }
    indices
}

/// Whether the search for a lock's owner covers only the guest's own images. In a start by HA that
/// is enough for a librbd client: QEMU has one client for each disk, and the guest's first write
/// would fence the owner anyway. A kernel client serves many images.
pub fn searches_only_own_images(survey: &Survey, owner: &Locker) -> bool {
    survey.node.client_evidence.is_start_by_ha
        && owner.watch().is_some()
        && !owner.is_kernel_client()
}

/// Returns the lock's owner if it died with its QEMU or its node. This needs no second reading.
pub fn lost_owner(disk: &DiskFacts) -> Option<&LostClient> {
    let owner = owner_without_watch(disk)?;
    disk.facts()?.lost_client.as_ref().filter(|lost| lost.owns(owner))
}

/// Returns whether the lock's owner is alive, or `None` if there is no owner or it watches the
/// image.
pub fn lock_owner_liveness(survey: &Survey, disk: &DiskFacts) -> Option<LockOwnerLiveness> {
    let owner = owner_without_watch(disk)?;
    let blocklist = blocklist_of(survey, disk);
    if blocklist.is_some_and(|list| entry_of(&owner.address, list).is_some()) {
        return Some(LockOwnerLiveness::Fenced);
    }
    if lost_owner(disk).is_some() {
        return Some(LockOwnerLiveness::Dead);
    }
    let signs_of_life = signs_of_life(survey, disk, owner);
    if signs_of_life.is_empty() {
        return Some(liveness_of_silent_owner(survey, disk, owner));
    }
    // A client that was fenced a moment ago may still have its devices and its watches.
    if blocklist.is_none() {
        let signs = signs_of_life.join(", ");
        let why = format!("{signs}; it is not known whether it is on the blocklist");
        return Some(LockOwnerLiveness::Unknown(why));
    }
    Some(LockOwnerLiveness::Alive(signs_of_life))
}

/// Judges an owner that has shown no sign of life.
fn liveness_of_silent_owner(
    survey: &Survey,
    disk: &DiskFacts,
    owner: &Locker,
) -> LockOwnerLiveness {
    let Some(search) = &disk.lock_owner else {
        return LockOwnerLiveness::Unknown("its other images were not checked".to_owned());
    };
    let needs_one_check = survey
        .cluster_facts(disk)
        .is_some_and(|cluster| needs_only_one_check(survey, cluster, owner));
    match by_other_images(search) {
        LockOwnerLiveness::NotYet(_) if needs_one_check => LockOwnerLiveness::Dead,
        liveness => liveness,
    }
}

/// Decides liveness from a search that has found no watch of the owner.
fn by_other_images(search: &OwnerLook) -> LockOwnerLiveness {
    if let Some(first) = search.unread.first() {
        return LockOwnerLiveness::Unknown(format!("not all images could be checked: {first}"));
    }
    match search.watch_timeout.saturating_sub(search.unwatched_for) {
        0 => LockOwnerLiveness::Dead,
        seconds_left => LockOwnerLiveness::NotYet(seconds_left),
    }
}

/// Whether HA makes this start, and the owner is known to be on another host. HA starts only a few
/// guests at a time, so each wait would delay all later ones. The owner has been silent for the
/// OSD's watch timeout already, and QEMU's first write or `rbd map` would fence it anyway.
pub fn needs_only_one_check(survey: &Survey, cluster: &ClusterFacts, owner: &Locker) -> bool {
    survey.node.client_evidence.is_start_by_ha
        && !cluster.own_addresses.is_empty()
        && !cluster.is_of_this_node(&owner.address)
}

/// The OSD blocklist of a disk's cluster, if it could be read.
pub fn blocklist_of<'a>(survey: &'a Survey, disk: &DiskFacts) -> Option<&'a [BlocklistEntry]> {
    survey.cluster_facts(disk)?.blocklist.known().map(Vec::as_slice)
}

/// Lists what the owner has open, according to this node's kernel, the guest's other images and the
/// search of the cluster.
fn signs_of_life(survey: &Survey, disk: &DiskFacts, owner: &Locker) -> Vec<String> {
    let mut signs = Vec::new();
    for Mapping { image, id, client_address, .. } in survey.mappings() {
        if same_client(client_address, &owner.address) {
            signs.push(format!(
                "it is this node's kernel client and has {image} mapped at /dev/rbd{id}"
            ));
        }
    }
    for other_disk in &survey.disks {
        let Some(facts) = other_disk.facts() else { continue };
        let Some(watchers) = facts.watchers.known() else { continue };
        if watchers.iter().any(|watcher| same_client(&watcher.address, &owner.address)) {
            signs.push(format!("it has {} open", other_disk.disk.volid));
        }
    }
    if let Some(search) = &disk.lock_owner {
        for image in &search.open {
            signs.push(format!("it has {image} open"));
        }
    }
    signs
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::assert_matches;

    #[test]
    fn a_client_is_dead_only_by_two_whole_looks_far_enough_apart() {
        let look = |unread: &[String], unwatched_for| {
            let (open, unread) = (Vec::new(), unread.to_vec());
            let skipped = Default::default();
            let look =
                OwnerLook { open, looked_at: 9, unread, skipped, unwatched_for, watch_timeout: 30 };
            by_other_images(&look)
        };
        assert_eq!(look(&[], 0), LockOwnerLiveness::NotYet(30));
        assert_eq!(look(&[], 29), LockOwnerLiveness::NotYet(1));
        assert_eq!(look(&[], 30), LockOwnerLiveness::Dead);
        let unread = ["rbd/a: (1) Operation not permitted".to_owned()];
        assert_matches!(look(&unread, 90), LockOwnerLiveness::Unknown(_));
    }

    #[test]
    fn only_a_start_by_ha_limits_the_search_and_only_for_a_librbd_owner() {
        let is_limited = |is_start_by_ha, cookie: &str| {
            let mut survey = crate::samples::sample_survey();
            survey.node.client_evidence.is_start_by_ha = is_start_by_ha;
            let (client, address) = ("client.4140".to_owned(), "10.0.0.1:0/1".to_owned());
            let owner = Locker { client, cookie: cookie.to_owned(), address };
            searches_only_own_images(&survey, &owner)
        };
        assert!(is_limited(true, "auto 140192430251296"));
        assert!(!is_limited(false, "auto 140192430251296"));
        assert!(!is_limited(true, "auto 18446462598732840961"));
        assert!(!is_limited(true, "set by hand"));
    }
}
