//! Adds the evidence that a start, or another user of its disks on this node, does not write
//! ([`crate::diagnose::clients::second_writer`]). Whatever cannot be read is left out, and so
//! excuses no client.

use crate::diagnose::clients::second_writer::is_recorded_reader;
use crate::facts::client_evidence::WatchOwner;
use crate::facts::krbd::holders::{Holder, Process};
use crate::facts::lock_owner::is_expected_open;
use crate::facts::survey::{DiskFacts, Survey};
use crate::rbd::lock::Watcher;
use crate::read::krbd::programs::Programs;
use crate::read::open_purpose::{OpenImages, command_line, copies_head, only_reads_device};
use crate::read::pve::backup_task::is_backup_of_stopped_vm;
use crate::read::pve::load::load_for;
use crate::settings::trigger::WhichStart;
use crate::sys::parallel::{AT_ONCE, for_each};
use crate::sys::root::Root;
use std::collections::BTreeSet;
use std::ops::Deref;
use std::time::Duration;

/// Needs the watchers' locations and the devices' holders.
pub fn add_readers(
    root: &Root,
    programs: &impl Deref<Target = Programs>,
    survey: &mut Survey,
    limit: Duration,
) {
    if is_expected_open(survey) {
        return;
    }
    let watch_owners = watch_owners(root, programs, survey).unwrap_or_default();
    let device_readers = device_readers(root, survey, limit);
    survey.node.copied_disks = copied_disks(root, survey, &watch_owners);
    let evidence = &mut survey.node.client_evidence;
    evidence.watch_owners = watch_owners;
    evidence.device_readers = device_readers;
    // `why_not_written` asks for the lock `backup` too.
    evidence.is_backup_of_stopped_vm =
        survey.guest.locked() == Some("backup") && is_backup_of_stopped_vm(root, survey.guest.vmid);
}

/// The watches of librbd clients that are not recorded as readers.
fn unexplained(disk: &DiskFacts) -> impl Iterator<Item = &Watcher> {
    disk.facts().into_iter().flat_map(|facts| {
        let watchers = facts.watchers.known().into_iter().flatten();
        watchers
            .filter(|watcher| !watcher.is_kernel_client() && !is_recorded_reader(facts, watcher))
    })
}

fn written_disks(survey: &Survey) -> impl Iterator<Item = &DiskFacts> {
    survey.disks.iter().filter(|disk| disk.usage().may_change_data())
}

/// Returns the survey of a running VM with what only the records on its images need from its QEMU:
/// which disks it only reads, and which it has opened since its start. No verdict depends on that,
/// so no other survey asks. QEMU is not asked either if the records are complete.
pub fn with_disks_to_record(root: &Root, survey: &Survey, limit: Duration) -> Survey {
    let mut complete = survey.clone();
    let evidence = &mut complete.node.client_evidence;
    let Some(qemu) = &mut evidence.qemu else { return complete };
    let is_watched =
        |disk: &&DiskFacts| unexplained(disk).any(|watcher| qemu.cookies.contains(&watcher.cookie));
    let watched = survey.disks.iter().filter(is_watched);
    let (written, read): (Vec<_>, Vec<_>) =
        watched.partition(|disk| disk.usage().may_change_data());
    let added = Vec::from_iter(written.iter().filter(|disk| !qemu.disks.contains(&disk.disk.key)));
    if added.is_empty() && read.is_empty() || survey.is_unanswered() {
        return complete;
    }
    let Some(images) = OpenImages::read(root, qemu.identity.pid, limit) else { return complete };
    for disk in added {
        if disk.spec().is_some_and(|image| images.has(&image)) {
            qemu.disks.insert(disk.disk.key.clone());
        }
    }
    let owner = owner(survey, qemu.identity.pid, qemu.cookies.clone(), Some(&images));
    evidence.watch_owners = vec![owner];
    complete
}

/// Returns `None` if there is no local watch to explain, or if a process that might own one cannot
/// be read.
fn watch_owners(
    root: &Root,
    programs: &impl Deref<Target = Programs>,
    survey: &Survey,
) -> Option<Vec<WatchOwner>> {
    let mut watches = written_disks(survey).flat_map(unexplained);
    watches.find(|watcher| survey.node.has_client(&watcher.address))?;
    let watchers = written_disks(survey).filter_map(|disk| disk.facts()?.watchers.known());
    let cookies: Vec<u64> = watchers.flatten().map(|watcher| watcher.cookie).collect();
    let programs: &Programs = programs;
    let answers = for_each(programs.owners(root, &cookies).ok()?, AT_ONCE, |(program, cookies)| {
        let Process { pid, guest, .. } = program.process;
        if guest.is_some_and(|vmid| is_configured_as_writer(root, vmid, survey)) {
            return owner(survey, pid, cookies, None);
        }
        owner(survey, pid, cookies, programs.open_images(root, program))
    });
    answers.into_iter().map(Result::ok).collect()
}

/// Whether another guest's config names some of the disks, and all of them for writing. Such a
/// guest is no reader, so its QEMU is left alone.
fn is_configured_as_writer(root: &Root, vmid: u32, survey: &Survey) -> bool {
    let Ok((other, _)) = load_for(root, vmid, WhichStart::Begun) else { return false };
    let images: Vec<_> = written_disks(survey).filter_map(DiskFacts::spec).collect();
    let open = other.disks.iter().filter(|disk| disk.is_open_while_running());
    let shared: Vec<_> =
        open.filter(|disk| disk.spec().is_some_and(|image| images.contains(&image))).collect();
    !shared.is_empty() && shared.iter().all(|disk| disk.usage().may_change_data())
}

fn copied_disks(root: &Root, survey: &Survey, owners: &[WatchOwner]) -> BTreeSet<String> {
    let is_copied = |disk: &&DiskFacts| {
        let readers = owners.iter().filter(|owner| owner.purposes.contains_key(&disk.disk.key));
        let mut lines = readers.filter_map(|owner| command_line(root, owner.pid));
        disk.spec().is_some_and(|image| lines.any(|words| copies_head(&words, &image)))
    };
    written_disks(survey).filter(is_copied).map(|disk| disk.disk.key.clone()).collect()
}

fn owner(
    survey: &Survey,
    pid: u32,
    cookies: BTreeSet<u64>,
    images: Option<&OpenImages>,
) -> WatchOwner {
    let purpose = |disk: &DiskFacts| Some((disk.disk.key.clone(), images?.purpose(&disk.spec()?)?));
    WatchOwner { pid, cookies, purposes: survey.disks.iter().filter_map(purpose).collect() }
}

/// The open mode alone is not enough: QEMU may open a writable disk read-only until it needs to
/// write, as on the target of a migration.
fn device_readers(root: &Root, survey: &Survey, limit: Duration) -> BTreeSet<(u32, u32)> {
    let mut opens = Vec::new();
    for mapping in survey.mappings() {
        let is_written = written_disks(survey).any(|disk| survey.is_mapping_of(disk, mapping));
        let users = survey.node.mapping_users.get(&mapping.id).filter(|_| is_written);
        for holder in users.and_then(|users| users.holders.known()).into_iter().flatten() {
            if let Holder::Process { process: Process { pid, guest: Some(_), .. }, .. } = holder {
                opens.extend(only_reads_device(root, *pid, mapping.id).then_some((mapping, *pid)));
            }
        }
    }
    let readers = for_each(opens, AT_ONCE, |(mapping, pid)| {
        OpenImages::read(root, pid, limit)?.purpose(&mapping.spec()).map(|_| (mapping.id, pid))
    });
    readers.into_iter().flatten().flatten().collect()
}

#[cfg(test)]
mod tests;
