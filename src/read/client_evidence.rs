//! Reads the [`ClientEvidence`] of guests. Nothing is read for a guest whose images have neither
//! watches nor locks, as before a healthy start.

use crate::base::reading::Failure;
use crate::facts::ceph::image::ImageFacts;
use crate::facts::ceph::image_meta::GuestClient;
use crate::facts::client_evidence::{ClientEvidence, QemuProcess, WatchesOfLastStart};
use crate::facts::last_start::StartNote;
use crate::facts::process::ProcessIdentity;
use crate::facts::pve::guest::RbdDriver;
use crate::facts::survey::{DiskFacts, Survey};
use crate::journal::boots::own_boots;
use crate::journal::last_start::read_start_note;
use crate::read::ceph::watches::read_watch_timeout;
use crate::read::node_addresses::NodeAddresses;
use crate::read::open_purpose::names_image;
use crate::read::pve::node::qemu_identity;
use crate::read::pve::task_log::Tasks;
use crate::sys::procfs::{self, read_process_stat};
use crate::sys::root::Root;
use crate::sys::{boot, time};
use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::time::Duration;

/// Adds the evidence to each survey. No cluster is asked for longer than `limit`.
pub fn add_client_evidence(root: &Root, surveys: &mut [Survey], limit: Duration) {
    let boots = LazyCell::new(|| own_boots(root));
    let node_addresses = LazyCell::new(|| NodeAddresses::read(root));
    let node = LazyCell::new(|| ClientEvidence {
        machine: boot::machine(root),
        boot: boot::id(root),
        pid_namespace: procfs::pid_namespace(root),
        ..ClientEvidence::default()
    });
    for survey in surveys {
        let images: Vec<&ImageFacts> = survey
            .disks
            .iter()
            .filter_map(DiskFacts::facts)
            .filter(|facts| may_have_client(facts))
            .collect();
        if images.is_empty() {
            continue;
        }
        let records = images.iter().filter_map(|facts| facts.records()?.client_of(&facts.id));
        let mut evidence = node.clone();
        for GuestClient { boot, address, process, .. } in records {
            if boots.contains(boot) {
                evidence.own_boots.insert(boot.clone());
            }
            if node_addresses.is_on_interface(address) == Some(true) {
                evidence.own_addresses.insert(address.clone());
            }
            if let Some(ProcessIdentity { pid, .. }) = *process {
                evidence.processes.insert(pid, read_process_stat(root, pid).into());
            }
        }
        let cookies = librbd_cookies(survey);
        if !cookies.is_empty() {
            match survey.node.running.known() {
                Some(true) => evidence.qemu = qemu_process(root, survey, &cookies),
                Some(false) => {
                    let note = read_start_note(root, survey.guest.vmid);
                    evidence.failed_start =
                        note.and_then(|it| failed_start(root, survey, it, limit));
                }
                // The diagnosis checks again whether the guest runs, before it uses either.
                None => {}
            }
        }
        survey.node.client_evidence = evidence;
    }
}

fn may_have_client(facts: &ImageFacts) -> bool {
    facts.watchers.known().is_none_or(|watchers| !watchers.is_empty())
        || facts.lock.known().is_none_or(|lock| !lock.lockers.is_empty())
}

/// The code that draws conclusions from this evidence leaves out krbd disks too.
fn by_librbd(survey: &Survey) -> impl Iterator<Item = &DiskFacts> {
    survey.disks.iter().filter(|disk| disk.disk.access == RbdDriver::Librbd)
}

/// Returns the cookies of all watches on the images that QEMU opens itself.
pub fn librbd_cookies(survey: &Survey) -> Vec<u64> {
    let watchers = by_librbd(survey).filter_map(|disk| disk.facts()?.watchers.known());
    watchers.flatten().map(|watcher| watcher.cookie).collect()
}

/// Identifies the guest's QEMU process. Returns `None` if any detail cannot be read.
fn qemu_process(root: &Root, survey: &Survey, cookies: &[u64]) -> Option<QemuProcess> {
    let identity = qemu_identity(root, survey.guest.vmid)?;
    let pid = identity.pid;
    let command = root.read(format!("/proc/{pid}/cmdline")).ok()??;
    let command = String::from_utf8_lossy(&command);
    let cookies = BTreeSet::from_iter(procfs::in_memory(root, pid, cookies).ok()?);
    let mut disks = BTreeSet::new();
    for disk in by_librbd(survey) {
        let is_on_command_line =
            disk.spec().is_some_and(|image| names_image(command.split('\0'), &image));
        // A disk that was hot-plugged is not on the command line. QEMU is asked for it when its
        // client is recorded (`with_disks_to_record`), and that record counts from then on.
        let is_recorded =
            disk.facts().is_some_and(|facts| is_watched_by_recorded(facts, &identity));
        if is_on_command_line || is_recorded {
            disks.insert(disk.disk.key.clone());
        }
    }
    Some(QemuProcess { identity, disks, cookies })
}

/// Whether the image's recorded client belongs to this process, and still watches the image.
fn is_watched_by_recorded(facts: &ImageFacts, process: &ProcessIdentity) -> bool {
    let record = facts.records().and_then(|records| records.client_of(&facts.id));
    let Some(record) = record.filter(|it| it.process.as_ref() == Some(process)) else {
        return false;
    };
    facts.watchers.known().is_some_and(|watchers| watchers.iter().any(|it| record.is(it)))
}

/// Returns the evidence about the start that has this note, if it failed and may have left a watch.
pub fn failed_start(
    root: &Root,
    survey: &Survey,
    note: StartNote,
    limit: Duration,
) -> Option<WatchesOfLastStart> {
    let cookies = librbd_cookies(survey);
    if cookies.is_empty() {
        return None;
    }
    let failed_at = Tasks::of_this_boot(root).start_failed_at(survey.guest.vmid, note.at)?;
    Some(WatchesOfLastStart {
        note,
        failed_at,
        watch_timeout: shortest_watch_timeout(survey, limit).into(),
        unowned_cookies: unowned(root, &cookies).into(),
        now: time::since_boot(),
    })
}

/// Returns the shortest `osd_client_watch_timeout` among the storages of the guest's librbd disks.
fn shortest_watch_timeout(survey: &Survey, limit: Duration) -> Result<Duration, Failure> {
    let mut shortest = Duration::MAX;
    for storage in by_librbd(survey).filter_map(|disk| survey.storage_of(disk)) {
        shortest = shortest.min(read_watch_timeout(&storage.connection, limit)?);
    }
    Ok(shortest)
}

/// Returns the watch cookies that do not point into the memory of any process.
pub fn unowned(root: &Root, cookies: &[u64]) -> Result<BTreeSet<u64>, Failure> {
    let mut left = cookies.to_vec();
    // Skip init: it is not a Ceph client, and on some systems even root may not inspect it.
    for pid in procfs::pids(root)?.into_iter().filter(|pid| *pid != 1) {
        let owned = procfs::in_memory(root, pid, &left)?;
        left.retain(|cookie| !owned.contains(cookie));
    }
    Ok(left.into_iter().collect())
}

#[cfg(test)]
mod tests;
