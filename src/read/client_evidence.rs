//! Reads the [`ClientEvidence`] of guests. Nothing is read for a guest whose images have neither
//! watches nor locks, as before a healthy start.

use crate::base::reading::Failure;
use crate::facts::ceph::image::ImageFacts;
use crate::facts::ceph::image_meta::GuestClient;
use crate::facts::client_evidence::{ClientEvidence, FailedStart, QemuProcess};
use crate::facts::survey::{DiskFacts, Survey};
use crate::journal::boots::own_boots;
use crate::journal::last_start::read_start_note;
use crate::read::ceph::watches::read_watch_timeout;
use crate::read::krbd::programs::names_image;
use crate::read::node_addresses::Whereabouts;
use crate::read::pve::guest::Access;
use crate::read::pve::node::qemu_pid;
use crate::read::pve::task_log::Tasks;
use crate::sys::procfs::read_process_stat;
use crate::sys::procfs::{self, ProcessIdentity};
use crate::sys::root::Root;
use crate::sys::{boot, time};
use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::time::Duration;

/// Adds the evidence to each survey. No cluster is asked for longer than `limit`.
pub fn add_client_evidence(root: &Root, surveys: &mut [Survey], limit: Duration) {
    let (boots, places) =
        (LazyCell::new(|| own_boots(root)), LazyCell::new(|| Whereabouts::read(root)));
    let node = LazyCell::new(|| ClientEvidence {
        machine: boot::machine(root),
        boot: boot::id(root),
        pid_namespace: procfs::pid_namespace(root),
        ..ClientEvidence::default()
    });
    for survey in surveys {
        let images = || survey.disks.iter().filter_map(DiskFacts::facts).filter(may_have_client);
        if images().next().is_none() {
            continue;
        }
        let records = images().filter_map(|facts| facts.marks()?.client_of(&facts.id));
        let mut evidence = node.clone();
        for GuestClient { boot, address, process, .. } in records {
            evidence.own_boots.extend(boots.contains(boot).then(|| boot.clone()));
            evidence.own_addresses.extend(places.is_own(address).then(|| address.clone()));
            if let Some(ProcessIdentity { pid, .. }) = *process {
                evidence.processes.insert(pid, read_process_stat(root, pid).into());
            }
        }
        let watchers = by_librbd(survey).filter_map(|disk| disk.facts()?.watchers.known());
        let cookies: Vec<u64> = watchers.flatten().map(|watcher| watcher.cookie).collect();
        match survey.node.running.known().filter(|_| !cookies.is_empty()) {
            Some(true) => evidence.qemu = qemu_process(root, survey, &cookies),
            Some(false) => evidence.failed_start = failed_start(root, survey, &cookies, limit),
            None => {}
        }
        survey.node.client_evidence = evidence;
    }
}

fn may_have_client(facts: &&ImageFacts) -> bool {
    facts.watchers.known().is_none_or(|watchers| !watchers.is_empty())
        || facts.lock.known().is_none_or(|lock| !lock.lockers.is_empty())
}

fn by_librbd(survey: &Survey) -> impl Iterator<Item = &DiskFacts> {
    survey.disks.iter().filter(|disk| disk.disk.access == Access::Librbd)
}

/// Identifies the guest's QEMU process. Returns `None` if any detail cannot be read.
fn qemu_process(root: &Root, survey: &Survey, cookies: &[u64]) -> Option<QemuProcess> {
    let pid = qemu_pid(root, survey.guest.vmid).ok()?;
    let started = read_process_stat(root, pid).ok()??.started;
    let command = root.read(format!("/proc/{pid}/cmdline")).ok()??;
    let command = String::from_utf8_lossy(&command);
    let is_named =
        |disk: &&DiskFacts| disk.spec().is_some_and(|it| names_image(command.split('\0'), &it));
    Some(QemuProcess {
        identity: ProcessIdentity { pid, started, namespace: procfs::pid_namespace(root) },
        disks: by_librbd(survey).filter(is_named).map(|disk| disk.disk.key.clone()).collect(),
        cookies: procfs::in_memory(root, pid, cookies).ok()?.into_iter().collect(),
    })
}

fn failed_start(
    root: &Root,
    survey: &Survey,
    cookies: &[u64],
    limit: Duration,
) -> Option<FailedStart> {
    let note = read_start_note(root, survey.guest.vmid)?;
    let failed_at = Tasks::of_this_boot(root).start_failed_at(survey.guest.vmid, note.at)?;
    let storages = by_librbd(survey).filter_map(|disk| survey.storage_of(disk));
    let mut timeouts = storages.map(|storage| read_watch_timeout(&storage.connection, limit));
    let shortest = timeouts.try_fold(Duration::MAX, |shortest, timeout| Ok(shortest.min(timeout?)));
    Some(FailedStart {
        note,
        failed_at,
        watch_timeout: shortest.into(),
        unowned_cookies: unowned(root, cookies).into(),
        now: time::since_boot(),
    })
}

/// Returns the watch cookies that do not point into the memory of any process.
fn unowned(root: &Root, cookies: &[u64]) -> Result<BTreeSet<u64>, Failure> {
    let mut left = cookies.to_vec();
    // Skip init: it is not a Ceph client, and on some systems even root may not inspect it.
    for pid in procfs::pids(root)?.into_iter().filter(|pid| *pid != 1) {
        let owned = procfs::in_memory(root, pid, &left)?;
        left.retain(|cookie| !owned.contains(cookie));
    }
    Ok(left.into_iter().collect())
}
