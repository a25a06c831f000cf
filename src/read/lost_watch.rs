//! Measures how long a disk in use on this node has had no watch from here. The first sighting is
//! saved for later runs, because a watch lost to a brief network outage normally returns within 10
//! s.

use crate::base::lookup::Lookup;
use crate::base::reading::Reading;
use crate::diagnose::live::paused::fenced_owner;
use crate::facts::krbd::Mapping;
use crate::facts::pve::guest::RbdDriver;
use crate::facts::survey::{DiskFacts, Survey};
use crate::rbd::address::same_client;
use crate::read::unwatched_since::{UnwatchedRecords, silent_for};

/// A device younger than this many seconds may have been mapped after the watchers were read.
const NEW_DEVICE_SECS: u64 = 5;

/// Checks the watch of every disk that is mapped read-write here or open in a guest running here.
pub fn add_lost_watches(records: &impl UnwatchedRecords, surveys: &mut [Survey]) {
    for survey in surveys {
        for index in 0..survey.disks.len() {
            survey.disks[index].unwatched_for = of_disk(records, survey, &survey.disks[index]);
        }
    }
}

/// Corrects a survey in which only the node was refreshed: its watcher lists predate any newly
/// mapped devices.
pub fn exempt_new_devices(survey: &mut Survey, before: &Survey) {
    for disk in 0..survey.disks.len() {
        if survey.mapped(&survey.disks[disk]) != before.mapped(&before.disks[disk]) {
            survey.disks[disk].unwatched_for = Lookup::Absent;
        }
    }
}

fn of_disk(records: &impl UnwatchedRecords, survey: &Survey, disk: &DiskFacts) -> Lookup<u64> {
    let (Some(facts), Some(cluster)) = (disk.facts(), survey.cluster_facts(disk)) else {
        return if disk.failure().is_some() { Lookup::Unknown } else { Lookup::Absent };
    };
    let Reading::Known(watchers) = &facts.watchers else { return Lookup::Unknown };
    let runs = survey.node.running == Reading::Known(true) && survey.guest.locked().is_none();
    let watched = match disk.disk.access {
        RbdDriver::Librbd if runs && disk.usage().is_open_for_writing() => {
            // Another program of this node, such as a backup, must not hide a fenced disk.
            let qemu = survey.node.client_evidence.qemu.as_ref();
            let qemu = qemu.filter(|_| fenced_owner(survey, disk).is_some());
            watchers.iter().any(|watcher| {
                survey.node.has_client(&watcher.address)
                    && qemu.is_none_or(|qemu| qemu.cookies.contains(&watcher.cookie))
            })
        }
        _ => {
            let Reading::Known(mapped) = survey.mapped(disk) else { return Lookup::Unknown };
            let old = |made: u64| survey.taken_at.saturating_sub(made) > NEW_DEVICE_SECS;
            let counts = |m: &&Mapping| m.read_only != Some(true) && m.made_at.is_none_or(old);
            let mut clients = mapped.iter().filter(counts).map(|m| &m.client_address).peekable();
            if clients.peek().is_none() {
                return Lookup::Absent;
            }
            clients
                .all(|client| watchers.iter().any(|watcher| same_client(&watcher.address, client)))
        }
    };
    let image = format!("image {}", facts.id);
    let watch = (cluster.fsid.as_str(), image.as_str());
    if watched {
        records.forget([watch]);
        return Lookup::Absent;
    }
    Lookup::Found(silent_for(records, watch, "", records.since_boot()).as_secs())
}

#[cfg(test)]
mod tests;
