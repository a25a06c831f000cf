//! Decides whether a running guest's lost watches may come back by themselves. Pure, and used only
//! for advice.
//!
//! After packets were dropped for minutes, a client's connections to the OSDs wait for TCP's next
//! retransmission, which may take 120 s at each end. New connections work at once, so a check
//! reads the image, and finds no watch. A client whose blocklist entry has expired looks the same,
//! but never recovers. Only waiting tells the two apart.

use crate::base::reading::Reading;
use crate::diagnose::live::paused::{entries, is_open_in_guest};
use crate::facts::lock_owner::blocklist_of;
use crate::facts::survey::{DiskFacts, Survey};
use crate::rbd::blocklist::entry_of;

/// Whether a network outage alone explains all lost watches of the guest. It is no use waiting for
/// one disk if another needs a restart.
pub fn may_reconnect(survey: &Survey) -> bool {
    // A QEMU that waits for a disk may not answer at all.
    let qemu = survey.node.qemu.as_ref().and_then(Reading::known);
    if qemu.is_some_and(|qemu| qemu.status != "running") || survey.node.stopped_qemu.is_some() {
        return false;
    }
    for disk in &survey.disks {
        if disk.disk.cdrom || !is_open_in_guest(survey, disk) {
            continue;
        }
        if !entries(survey, disk).is_empty() {
            return false;
        }
        if disk.unwatched_for.found().is_none() {
            continue;
        }
        if is_recorded_client_fenced(survey, disk) || !is_lock_free_or_here(survey, disk) {
            return false;
        }
    }
    true
}

/// Whether the client that the hook recorded on this node is on the blocklist. A client that has
/// never written has no lock that would show this.
fn is_recorded_client_fenced(survey: &Survey, disk: &DiskFacts) -> bool {
    let record = disk.facts().and_then(|facts| facts.records()?.client_of(&facts.id));
    let (Some(record), Some(blocklist)) = (record, blocklist_of(survey, disk)) else {
        return false;
    };
    record.node == survey.node.name && entry_of(&record.address, blocklist).is_some()
}

/// Whether no other host has the image's lock. Taking it over would have fenced the guest's client.
fn is_lock_free_or_here(survey: &Survey, disk: &DiskFacts) -> bool {
    let lock = disk.facts().and_then(|facts| facts.lock.known());
    let (Some(lock), Some(cluster)) = (lock, survey.cluster_facts(disk)) else { return false };
    lock.lockers.iter().all(|owner| cluster.is_of_this_node(&owner.address))
}
