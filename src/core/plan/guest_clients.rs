//! Finds the Ceph client behind each image of a running guest, to be recorded in the image
//! metadata. No I/O.
//!
//! The next start needs two facts that can no longer be observed by then: whether krbd kept the
//! object map up to date ([`crate::diagnose::images::object_map`]), and which client died if QEMU
//! was killed or the node lost power.

use crate::base::reading::Reading;
use crate::diagnose::clients::second_writer::{is_recorded_reader, purpose_of};
use crate::diagnose::images::object_map::bypasses_object_map;
use crate::facts::ceph::image::ImageFacts;
use crate::facts::ceph::image_meta::{GuestClient, GuestReader};
use crate::facts::ceph::object_maps::ObjectMaps;
use crate::facts::client_evidence::OpenPurpose;
use crate::facts::process::ProcessIdentity;
use crate::facts::pve::guest::RbdDriver;
use crate::facts::survey::{DiskFacts, Survey};
use crate::facts::watcher_location::WatcherLocation;
use crate::rbd::address::same_client;
use crate::rbd::features::Features;
use crate::rbd::lock::Watcher;

/// The machine that this node is, and its boot.
#[derive(Debug, Clone)]
pub struct ThisBoot {
    pub machine: Option<String>,
    pub id: String,
}

/// The disks whose image does not have the right record yet, with that record.
pub fn missing_clients<'a>(
    survey: &'a Survey,
    boot: &ThisBoot,
) -> Vec<(&'a DiskFacts, GuestClient)> {
    let mut missing = Vec::new();
    for disk in &survey.disks {
        if let Some(client) = missing_client(survey, disk, boot) {
            missing.push((disk, client));
        }
    }
    missing
}

fn missing_client(survey: &Survey, disk: &DiskFacts, boot: &ThisBoot) -> Option<GuestClient> {
    if !disk.usage().may_change_data() {
        return None;
    }
    let facts = disk.facts()?;
    let client = match disk.disk.access {
        RbdDriver::Krbd => kernel_client(survey, disk, facts, boot)?,
        RbdDriver::Librbd => qemu_client(survey, disk, facts, boot)?,
    };
    if facts.records()?.client.as_ref() == Some(&client) {
        return None;
    }
    // The QEMU of a backup only reads, so it must not replace a writer's record.
    if survey.guest.locked() == Some("backup") && has_other_writer(facts, &client) {
        return None;
    }
    Some(client)
}

/// Whether the recorded client is another one, and still watches the image or owns its lock.
fn has_other_writer(facts: &ImageFacts, own: &GuestClient) -> bool {
    let Some(records) = facts.records() else { return false };
    let Some(recorded) = records.client_of(&facts.id) else { return false };
    if recorded.client == own.client {
        return false;
    }
    let may_watch = match facts.watchers.known() {
        Some(watchers) => watchers.iter().any(|watcher| recorded.is(watcher)),
        None => true,
    };
    let owns_lock = facts.lock.known().is_some_and(|lock| {
        lock.lockers.iter().any(|locker| same_client(&locker.address, &recorded.address))
    });
    may_watch || owns_lock
}

/// The disks that the running VM has opened read-only and whose image does not say so yet, each
/// with its record.
pub fn missing_readers(survey: &Survey) -> Vec<(&DiskFacts, GuestReader)> {
    if survey.node.running != Reading::Known(true) {
        return Vec::new();
    }
    let read_only = survey.disks.iter().filter(|disk| !disk.usage().may_change_data());
    read_only.filter_map(|disk| Some((disk, missing_reader(survey, disk)?))).collect()
}

fn missing_reader(survey: &Survey, disk: &DiskFacts) -> Option<GuestReader> {
    let facts = disk.facts()?;
    // The metadata of a non-primary image belongs to rbd-mirror.
    if facts.is_non_primary() {
        return None;
    }
    let mut watchers = facts.watchers.known()?.iter();
    let watch =
        watchers.find(|it| purpose_of(survey, disk, it) == Some(OpenPurpose::Read))?.clone();
    if is_recorded_reader(facts, &watch) {
        return None;
    }
    Some(GuestReader { image: facts.id.clone(), node: survey.node.name.clone(), watch })
}

/// Adds a reader to an image's list, and drops those whose watch is gone. `watchers` has to be read
/// after the list, or it may lack a reader that has just started.
pub fn add_reader(readers: &mut Vec<GuestReader>, watchers: &[Watcher], new: GuestReader) {
    readers.retain(|GuestReader { watch, .. }| {
        !watch.has_same_client(&new.watch) && watchers.iter().any(|it| it.has_same_client(watch))
    });
    readers.push(new);
}

/// The kernel says which client a device has, and with which features it was mapped.
fn kernel_client(
    survey: &Survey,
    disk: &DiskFacts,
    facts: &ImageFacts,
    boot: &ThisBoot,
) -> Option<GuestClient> {
    let mapped = survey.mapped(disk);
    let [mapping] = mapped.known()?.as_slice() else { return None };
    let features = used_since_rebuild(facts, mapping.features?);
    Some(GuestClient {
        image: facts.id.clone(),
        node: survey.node.name.clone(),
        machine: boot.machine.clone(),
        boot: boot.id.clone(),
        client: mapping.client,
        address: mapping.client_address.clone(),
        features: Some(features),
        process: None,
    })
}

/// Identifies QEMU's client while the guest runs: the watcher whose cookie is in QEMU's memory, or
/// else the image's only watcher. Only the former is certain to die with QEMU.
fn qemu_client(
    survey: &Survey,
    disk: &DiskFacts,
    facts: &ImageFacts,
    boot: &ThisBoot,
) -> Option<GuestClient> {
    if survey.node.running != Reading::Known(true) {
        return None;
    }
    let watchers = facts.watchers.known()?;
    let (watcher, process) = match only_watcher_in_qemu(survey, disk, watchers) {
        Some((watcher, process)) => (watcher, Some(process.clone())),
        None => (only_watcher_if_here(survey, watchers)?, None),
    };
    if !survey.node.has_client(&watcher.address) {
        return None;
    }
    Some(GuestClient {
        image: facts.id.clone(),
        node: survey.node.name.clone(),
        machine: boot.machine.clone(),
        boot: boot.id.clone(),
        client: watcher.client,
        address: watcher.address.clone(),
        features: without_object_map(facts),
        process,
    })
}

/// Returns the watcher whose cookie is in QEMU's memory, if there is exactly one, and QEMU's
/// process.
fn only_watcher_in_qemu<'a>(
    survey: &'a Survey,
    disk: &DiskFacts,
    watchers: &'a [Watcher],
) -> Option<(&'a Watcher, &'a ProcessIdentity)> {
    let qemu = survey.node.client_evidence.qemu.as_ref()?;
    // A disk that was added later may not be open in QEMU, and a cookie may lie in it by chance.
    if !qemu.disks.contains(&disk.disk.key) {
        return None;
    }
    let in_qemu: Vec<&Watcher> =
        watchers.iter().filter(|watcher| qemu.cookies.contains(&watcher.cookie)).collect();
    match in_qemu[..] {
        [watcher] => Some((watcher, &qemu.identity)),
        _ => None,
    }
}

/// Returns the image's only watcher, if it is on this very machine. Another machine can have this
/// node's address, and would not die with this boot.
fn only_watcher_if_here<'a>(survey: &Survey, watchers: &'a [Watcher]) -> Option<&'a Watcher> {
    let [watcher] = watchers else { return None };
    match survey.node.watcher_locations.get(&watcher.address) {
        Some(WatcherLocation::ThisNode(_)) => Some(watcher),
        _ => None,
    }
}

/// The features that all clients have used since the object map was last rebuilt: what an earlier
/// one has not added to the map is still missing from it.
fn used_since_rebuild(facts: &ImageFacts, now: Features) -> Features {
    match without_object_map(facts) {
        Some(earlier) => earlier & now,
        None => now,
    }
}

/// The features of an earlier client that kept no object map, while the image or one of its
/// snapshots has one in use.
fn without_object_map(facts: &ImageFacts) -> Option<Features> {
    let earlier = facts.records()?.client_of(&facts.id)?;
    let is_in_use = facts.features.contains(Features::OBJECT_MAP)
        && !ObjectMaps::of(facts).iter().all(|map| map.is_invalid());
    if is_in_use && earlier.keeps_no_object_map() { earlier.features } else { None }
}

/// What a device shows of its client before it is unmapped, if the next start needs to know it.
pub fn before_unmap(survey: &Survey, device: u32, boot: &ThisBoot) -> Option<GuestClient> {
    let mapping = survey.mappings().find(|mapping| mapping.id == device)?;
    let facts = survey.image(mapping.identity())?;
    let disk = survey.disks.iter().find(|disk| survey.is_mapping_of(disk, mapping))?;
    let recorded = facts.records().and_then(|records| records.client.as_ref());
    let mut record = kernel_client(survey, disk, facts, boot)?;
    // A reader keeps the writer's record, but something else may have written through its device.
    if let Some(writer) = recorded
        && !disk.usage().may_change_data()
        && writer.image == facts.id
    {
        record = GuestClient { features: record.features, ..writer.clone() };
    }
    if !bypasses_object_map(facts, mapping) || recorded == Some(&record) {
        return None;
    }
    Some(record)
}
