//! Finds the Ceph client behind each image of a running guest, to be recorded in the image
//! metadata. No I/O.
//!
//! The next start needs two facts that can no longer be observed by then: whether krbd kept the
//! object map up to date ([`crate::diagnose::object_map`]), and which client died if QEMU was
//! killed or the node lost power.

use crate::base::reading::Reading;
use crate::diagnose::object_map::bypasses_object_map;
use crate::facts::ceph::image::ImageFacts;
use crate::facts::ceph::image_meta::GuestClient;
use crate::facts::pve::guest::RbdDriver;
use crate::facts::survey::{DiskFacts, Survey};
use crate::rbd::features::Features;
use crate::rbd::lock::Watcher;

/// The machine that this node is, and its boot.
#[derive(Debug, Clone)]
pub struct ThisBoot {
    pub machine: Option<String>,
    pub id: String,
}

/// The disks whose image does not have the right note yet, with that note.
pub fn missing_notes<'a>(survey: &'a Survey, boot: &ThisBoot) -> Vec<(&'a DiskFacts, GuestClient)> {
    let note = |disk: &'a DiskFacts| {
        let facts = disk.facts()?;
        let client = match disk.disk.access {
            RbdDriver::Krbd => kernel_client(survey, disk, facts, boot),
            RbdDriver::Librbd => qemu_client(survey, disk, facts, boot),
        }?;
        let is_noted = facts.marks()?.client.as_ref() == Some(&client);
        (!is_noted).then_some((disk, client))
    };
    survey.disks.iter().filter_map(note).collect()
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
    let watchers = facts.watchers.known()?;
    // A disk that was added later may not be open in QEMU, and a cookie may lie in it by chance.
    let qemu = survey.node.client_evidence.qemu.as_ref();
    let qemu = qemu.filter(|qemu| qemu.disks.contains(&disk.disk.key));
    let is_in_qemu = |it: &&Watcher| qemu.is_some_and(|qemu| qemu.cookies.contains(&it.cookie));
    let in_qemu: Vec<&Watcher> = watchers.iter().filter(is_in_qemu).collect();
    let (watcher, process) = match (&in_qemu[..], &watchers[..]) {
        ([watcher], _) => (*watcher, qemu.map(|qemu| qemu.identity.clone())),
        (_, [watcher]) => (watcher, None),
        _ => return None,
    };
    let runs = survey.node.running == Reading::Known(true);
    (runs && survey.node.has_client(&watcher.address)).then(|| GuestClient {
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

/// The features that all clients have used since the object map was last rebuilt: what an earlier
/// one has not added to the map is still missing from it.
fn used_since_rebuild(facts: &ImageFacts, now: Features) -> Features {
    without_object_map(facts).map_or(now, |earlier| earlier & now)
}

/// The features of an earlier client that kept no object map, while the image has one in use.
fn without_object_map(facts: &ImageFacts) -> Option<Features> {
    let earlier = facts.marks()?.client_of(&facts.id)?;
    let is_in_use = facts.features.contains(Features::OBJECT_MAP)
        && !facts.flags.known().is_some_and(|flags| flags.object_map_invalid);
    earlier.features.filter(|_| is_in_use && earlier.keeps_no_object_map())
}

/// What a device shows of its client before it is unmapped, if the next start needs to know it.
pub fn before_unmap(survey: &Survey, device: u32, boot: &ThisBoot) -> Option<GuestClient> {
    let mapping = survey.mappings().find(|mapping| mapping.id == device)?;
    let facts = survey.image(mapping.identity())?;
    let disk = survey.disks.iter().find(|disk| survey.is_mapping_of(disk, mapping))?;
    let noted = facts.marks().and_then(|marks| marks.client.as_ref());
    let note = kernel_client(survey, disk, facts, boot)?;
    (bypasses_object_map(facts, mapping) && noted != Some(&note)).then_some(note)
}
