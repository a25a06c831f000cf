//! Decides when another user of a disk does not stop a start: one of the two cannot write, or the
//! settings allow it. Pure.
//!
//! The lock neither proves nor excludes a writer. A read-only QEMU takes it to find out what is
//! allocated, and a writable one not before its first write. So a client counts as a writer unless
//! there is evidence about its very watch. An excused client still forbids changes to the image
//! ([`crate::diagnose::safety`]), so mapping it is left to Proxmox VE. The one exception is a
//! silent writer's lock, which a start breaks beside readers ([`crate::diagnose::clients::lock`]).

use crate::diagnose::finding::Finding;
use crate::diagnose::kernel::device::{self, DeviceState};
use crate::facts::ceph::image::ImageFacts;
use crate::facts::client_evidence::OpenPurpose;
use crate::facts::krbd::Mapping;
use crate::facts::krbd::holders::{Holder, device_number_of};
use crate::facts::pve::config_types::Kind;
use crate::facts::pve::guest::{RbdDriver, Role};
use crate::facts::survey::{DiskFacts, Survey};
use crate::rbd::address::{host_of, same_client};
use crate::rbd::features::Features;
use crate::rbd::findings::{Advice, Code};
use crate::rbd::lock::Watcher;
use crate::settings::GuestSettings;
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;

/// Why another user of a disk does not stop the start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Excuse {
    /// The starting guest cannot write to the disk.
    ReadOnlyDisk,
    /// vzdump starts the QEMU of a stopped VM, and keeps it paused.
    Backup,
    /// It is known what the other user has opened the image for.
    Opened(OpenPurpose),
    /// This node has mounted the device that the container gets.
    SameFileSystem,
    /// The setting `shared_disks`.
    SharedDisk,
    /// The setting `readers`.
    ListedHost,
}

impl fmt::Display for Excuse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::ReadOnlyDisk => "this guest only reads the disk",
            Self::Backup => "this backup only reads the disk",
            Self::Opened(OpenPurpose::Read) => "it only reads",
            Self::Opened(OpenPurpose::Flatten) => "it is `rbd flatten`",
            Self::Opened(OpenPurpose::Migration) => "it is `rbd migration execute`",
            Self::SameFileSystem => "the container shares that file system",
            Self::SharedDisk => "the disk is listed in `shared_disks`",
            Self::ListedHost => "its host is listed in `readers`",
        })
    }
}

/// Returns why this start does not write to the disk, or `None` if it may.
pub fn why_not_written(survey: &Survey, disk: &DiskFacts) -> Option<Excuse> {
    if !disk.usage().may_change_data() {
        return Some(Excuse::ReadOnlyDisk);
    }
    let is_backup = survey.node.client_evidence.is_backup_of_stopped_vm
        && survey.guest.kind == Kind::Qemu
        && survey.guest.locked() == Some("backup");
    // swtpm writes the TPM's state even while the VM is paused.
    (is_backup && disk.disk.role != Role::Tpm).then_some(Excuse::Backup)
}

/// Whether `shared_disks` admits other clients to the disk's image. One with `exclusive-lock` is
/// not meant for several writers, and neither is the ext4 of a container's volume.
pub fn is_shared_on_purpose(settings: &GuestSettings, disk: &DiskFacts) -> bool {
    settings.shared_disks.contains(&disk.disk.key)
        && disk.disk.role != Role::Mountpoint
        && lacks_exclusive_lock(disk)
}

/// Says why `shared_disks` does not apply to a disk that it lists, in the gravest finding that
/// the setting would have prevented.
pub(crate) fn explain_unapplied_sharing(
    survey: &Survey,
    settings: &GuestSettings,
    findings: &mut [Finding],
) {
    const PREVENTED: [Code; 3] = [Code::InUseElsewhere, Code::MappingBusy, Code::ImageShared];
    for disk in &survey.disks {
        let key = &disk.disk.key;
        let has_lock = disk.facts().is_some() && !lacks_exclusive_lock(disk);
        if !settings.shared_disks.contains(key) || !has_lock {
            continue;
        }
        let prevented = findings
            .iter_mut()
            .filter(|it| it.disk.as_ref() == Some(key) && PREVENTED.contains(&it.code));
        if let Some(finding) = prevented.min_by_key(|it| Reverse(it.severity)) {
            finding.detail += "; `shared_disks` does not apply to this disk, because its image has \
                the feature exclusive-lock";
        }
    }
}

fn lacks_exclusive_lock(disk: &DiskFacts) -> bool {
    disk.facts().is_some_and(|facts| !facts.features.contains(Features::EXCLUSIVE_LOCK))
}

/// Returns the excuse that covers every client of the disk's image.
pub fn excuse_for_all(
    survey: &Survey,
    settings: &GuestSettings,
    disk: &DiskFacts,
) -> Option<Excuse> {
    let shared = is_shared_on_purpose(settings, disk).then_some(Excuse::SharedDisk);
    shared.or_else(|| why_not_written(survey, disk))
}

/// Returns why a watch on the disk's image does not stop the start.
pub fn excuse(
    survey: &Survey,
    settings: &GuestSettings,
    disk: &DiskFacts,
    watcher: &Watcher,
) -> Option<Excuse> {
    if is_recorded_reader(disk.facts()?, watcher) {
        return Some(Excuse::Opened(OpenPurpose::Read));
    }
    if let Some(purpose) = purpose_of(survey, disk, watcher) {
        return Some(Excuse::Opened(purpose));
    }
    if listable_host(survey, disk, watcher).is_some_and(|host| settings.readers.contains(&host)) {
        return Some(Excuse::ListedHost);
    }
    excuse_for_all(survey, settings, disk)
}

/// Whether the watch belongs to a recorded read-only open. QEMU uses a new client for each open, so
/// that client's only watch is the recorded one, even if librbd has renewed it.
pub fn is_recorded_reader(facts: &ImageFacts, watcher: &Watcher) -> bool {
    let mut readers = facts.records().into_iter().flat_map(|records| &records.readers);
    let watchers = facts.watchers.known().into_iter().flatten();
    readers.any(|reader| reader.image == facts.id && reader.watch.has_same_client(watcher))
        && watchers.filter(|other| other.has_same_client(watcher)).count() == 1
}

/// Whether the disk's image has a watch that does not stop the start.
pub fn has_excused_watch(survey: &Survey, settings: &GuestSettings, disk: &DiskFacts) -> bool {
    let mut watchers = disk.facts().and_then(|it| it.watchers.known()).into_iter().flatten();
    watchers.any(|watcher| excuse(survey, settings, disk, watcher).is_some())
}

/// Returns what a process of this node has opened the image for, if the watch is certainly that
/// process's. A cookie can lie in a process's memory by chance, so it must fit no other process,
/// and no other client of the image may fit this one.
pub fn purpose_of(survey: &Survey, disk: &DiskFacts, watcher: &Watcher) -> Option<OpenPurpose> {
    let owners = survey.node.client_evidence.watch_owners.iter();
    let mut owners = owners.filter(|owner| owner.cookies.contains(&watcher.cookie));
    let (Some(owner), None) = (owners.next(), owners.next()) else { return None };
    let watchers = disk.facts()?.watchers.known()?.iter();
    let mut fitting = watchers.filter(|other| owner.cookies.contains(&other.cookie));
    let is_certain = survey.node.has_client(&watcher.address)
        && fitting.all(|other| other.client == watcher.client);
    owner.purposes.get(&disk.disk.key).copied().filter(|_| is_certain)
}

/// Returns the watcher's host if `readers` could excuse this watch.
fn listable_host(survey: &Survey, disk: &DiskFacts, watcher: &Watcher) -> Option<IpAddr> {
    let facts = disk.facts()?;
    let host = host_of(&watcher.address)?;
    let mut lockers = facts.lock.known()?.lockers.iter();
    let owns_lock = lockers.any(|locker| same_client(&locker.address, &watcher.address));
    // A host on which a guest was recorded is a node, even if no config file has its address.
    let records = facts.records()?;
    let readers = records.readers.iter().map(|reader| &reader.watch.address);
    let mut recorded = records.client.iter().map(|client| &client.address).chain(readers);
    let is_node = survey.node.watcher_locations.contains_key(&watcher.address)
        || recorded.any(|address| host_of(address) == Some(host));
    let may_write =
        lacks_exclusive_lock(disk) || owns_lock || watcher.is_kernel_client() || is_node;
    (!may_write).then_some(host)
}

/// Names the setting that would let the guest start beside all of these clients, if there is one.
pub fn setting_for(survey: &Survey, disk: &DiskFacts, watchers: &[&Watcher]) -> Option<Advice> {
    if lacks_exclusive_lock(disk) {
        // Proxmox VE enables `exclusive-lock` on every image that it maps.
        let may_be_shared = disk.disk.access == RbdDriver::Librbd
            && disk.disk.role == Role::Disk
            && !disk.shared_with.is_empty();
        let (vmid, key) = (survey.guest.vmid.to_string(), disk.disk.key.clone());
        return may_be_shared.then_some(Advice::ListSharedDisk { vmid, key });
    }
    let host = |watcher: &&Watcher| Some(listable_host(survey, disk, watcher)?.to_string());
    let hosts: BTreeSet<String> = watchers.iter().map(host).collect::<Option<_>>()?;
    Some(Advice::ListReaders { hosts: Vec::from_iter(hosts).join(", ") })
}

/// Returns why a user of the image's device on this node does not stop the start.
pub fn excuse_holder(
    survey: &Survey,
    settings: &GuestSettings,
    disk: &DiskFacts,
    mapping: &Mapping,
    holder: &Holder,
) -> Option<Excuse> {
    match holder {
        // It stops no start by itself, and keeps its own warning.
        Holder::Block { .. } => None,
        Holder::Process { process, .. } if process.guest == Some(survey.guest.vmid) => None,
        Holder::Process { process, .. } if process.guest.is_some() => {
            let readers = &survey.node.client_evidence.device_readers;
            let reads = readers.contains(&(mapping.id, process.pid));
            let opened = reads.then_some(Excuse::Opened(OpenPurpose::Read));
            opened.or_else(|| excuse_for_all(survey, settings, disk))
        }
        // The kernel has one file system for all mounts of a device, but not for two devices of
        // one image. A mount in another namespace may be left over from a container.
        Holder::Mount { device, seen_by, .. } if survey.guest.kind == Kind::Lxc => {
            let is_shared = seen_by.is_none()
                && device_number_of(device) == Some(mapping.id)
                && disk.linked_number() == Some(mapping.id)
                && device::state(survey, disk, mapping) == DeviceState::Sound;
            is_shared.then_some(Excuse::SameFileSystem)
        }
        _ => why_not_written(survey, disk),
    }
}

#[cfg(test)]
mod tests;
