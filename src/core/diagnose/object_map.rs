//! Findings about object maps that are flagged invalid, or are valid but miss a guest's writes.
//!
//! krbd uses the features that an image had when it was mapped. If object-map is enabled and
//! rebuilt while a guest has the image mapped, the map is valid, but krbd never records later
//! writes in it. Any client that trusts the map then reads zeros there: the guest after its next
//! start, and every backup, clone and export.

use crate::base::reading::Reading;
use crate::diagnose::finding::Finding;
use crate::diagnose::image::ImageCase;
use crate::diagnose::watchers::WatcherKind;
use crate::facts::ceph::image::{Flags, ImageFacts};
use crate::facts::ceph::image_meta::GuestClient;
use crate::facts::krbd::Mapping;
use crate::facts::pve::guest::Role;
use crate::facts::survey::Survey;
use crate::rbd::action::{Action, ActionReport, Change, is_same_image};
use crate::rbd::features::Features;
use crate::rbd::findings::guard::{device_has, has_same_id, only_if};
use crate::rbd::findings::{Code, RemedyKind, Severity, Variant};

pub fn findings(image: &ImageCase) -> Vec<Finding> {
    if !image.facts.features.contains(Features::OBJECT_MAP) {
        return Vec::new();
    }
    // A map that is flagged invalid is not used, so nothing that it lacks does harm.
    let is_used = image.facts.flags.known().is_some_and(|flags| !flags.object_map_invalid);
    let incomplete = is_used.then(|| incomplete_map(image)).flatten();
    incomplete.or_else(|| invalid_map(image)).into_iter().collect()
}

/// A valid object map that lacks what a guest has written through krbd.
fn incomplete_map(image: &ImageCase) -> Option<Finding> {
    let mapped = image.mapped.known().map_or(&[][..], Vec::as_slice);
    let device = mapped.iter().find(|mapping| bypasses_object_map(image.facts, mapping));
    let earlier = earlier_client(image.facts);
    let detail = match (device, earlier) {
        (Some(device), _) => {
            format!("/dev/rbd{} was mapped before the image had an object map", device.id)
        }
        (None, Some(client)) => format!(
            "the guest last started on node {} and had the image mapped without object-map",
            client.node
        ),
        (None, None) => return None,
    };
    let finding = Finding::new(Code::ObjectMapIncomplete, detail);
    if image.survey.node.running == Reading::Known(false) && !is_used_elsewhere(image) {
        return repaired_before_start(image, finding, device.is_some());
    }
    let is_here = !mapped.is_empty() || image.survey.node.running == Reading::Known(true);
    Some(match (device, earlier) {
        (Some(device), _) => finding.commands([switch_map_off(image, device)]),
        (None, Some(client)) if !is_here && client.node != image.survey.node.name => {
            let vmid = image.survey.guest.vmid.to_string();
            let node = client.node.clone();
            finding.told_as(Variant::IncompleteMapElsewhere { vmid, node })
        }
        _ => {
            let vmid = image.survey.guest.vmid.to_string();
            finding.told_as(Variant::IncompleteMapInUse { vmid })
        }
    })
}

fn is_used_elsewhere(image: &ImageCase) -> bool {
    let Some(client) = earlier_client(image.facts) else { return false };
    let mut watchers = image.facts.watchers.known().into_iter().flatten();
    client.node != image.survey.node.name && watchers.any(|watcher| client.is(watcher))
}

/// Returns the command that disables the object map, which protects a running guest's writes. krbd
/// fails every write if the image loses an object map that the device uses, so the command first
/// verifies that it is still the same device.
fn switch_map_off(image: &ImageCase, device: &Mapping) -> String {
    let change = Change::DisableFeatures { features: Features::MAPS & image.facts.features };
    let target = image.target_by_hand();
    let switch_off = Action { target: target.clone(), change }.command_line();
    let features = format!("{:#018x}", device.features.unwrap_or(Features::NONE).0);
    let is_same_device = [("image_id", &image.facts.id), ("features", &features)]
        .map(|(attribute, value)| device_has(device.id, attribute, value));
    let conditions: Vec<String> = is_same_device.into_iter().chain(has_same_id(&target)).collect();
    let otherwise = format!("/dev/rbd{} is no longer this image without an object map", device.id);
    only_if(&conditions, &[switch_off], &otherwise)
}

fn repaired_before_start(image: &ImageCase, finding: Finding, is_mapped: bool) -> Option<Finding> {
    let changes = if is_mapped { rebuilds(image, |_| true) } else { repairs_left(image) };
    if changes.is_empty() {
        return None;
    }
    let finding = finding.told_as(Variant::IncompleteMapBeforeStart);
    let finding = image.fix(finding, image.settings.change.object_map, changes);
    let finding = if finding.remedy.kind == RemedyKind::Automatic {
        finding
    } else {
        finding.commands([format!("rbd-preflight repair {}", image.survey.guest.vmid)])
    };
    // Proxmox VE writes the whole image of cloud-init before each start.
    let is_written_anew = image.disk.disk.role == Role::Cloudinit;
    Some(if is_written_anew { finding.severity(Severity::Warning) } else { finding })
}

/// Whether writes through this device bypass the image's object map.
pub fn bypasses_object_map(facts: &ImageFacts, mapping: &Mapping) -> bool {
    let without = |features: Features| !features.contains(Features::OBJECT_MAP);
    facts.features.contains(Features::OBJECT_MAP)
        && mapping.read_only != Some(true)
        && mapping.features.is_some_and(without)
}

/// The client of the guest's last start, if it did not add to an object map.
fn earlier_client(facts: &ImageFacts) -> Option<&GuestClient> {
    facts.marks()?.client_of(&facts.id).filter(|client| client.keeps_no_object_map())
}

/// Returns the remaining changes for an incomplete object map: rebuilding it and those of the
/// snapshots, or disabling the feature if a rebuild has failed.
fn repairs_left(image: &ImageCase) -> Vec<Change> {
    let gave_up = |change: &Change| image.gave_up(&image.action(change.clone())).is_some();
    let mut rebuilds = rebuilds(image, |_| true);
    if rebuilds.iter().any(gave_up) {
        return vec![Change::DisableFeatures { features: Features::MAPS & image.facts.features }];
    }
    rebuilds.retain(|change| !is_done(image.survey, &image.action(change.clone())));
    rebuilds
}

fn is_done(survey: &Survey, action: &Action) -> bool {
    let same = |report: &ActionReport| {
        report.done()
            && report.action.change == action.change
            && is_same_image(&report.action, action)
    };
    survey.history.iter().any(same)
}

/// Whether this change completes the repair, so that no object map in use misses an earlier
/// client's writes.
pub fn is_last_repair(image: &ImageCase, change: &Change) -> bool {
    match change {
        Change::DisableFeatures { features } => features.contains(Features::OBJECT_MAP),
        Change::RebuildObjectMap { .. } => repairs_left(image).iter().all(|left| left == change),
        _ => false,
    }
}

fn invalid_map(image: &ImageCase) -> Option<Finding> {
    let changes = rebuilds(image, |flags| flags.known().is_some_and(|flags| flags.any()));
    if changes.is_empty() {
        return None;
    }
    let names = changes.iter().map(|change| match change {
        Change::RebuildObjectMap { snapshot: Some(name) } => format!("snapshot {name}"),
        _ => "the image".to_owned(),
    });
    let detail = format!("flagged invalid: {}", names.collect::<Vec<_>>().join(", "));
    if let Some(finding) = rebuilt_now(image, &detail) {
        return Some(finding);
    }
    let finding = Finding::new(Code::ObjectMapInvalid, detail);
    Some(image.fix(finding, image.settings.change.object_map, changes))
}

/// A run of this tool, on whichever node, rebuilds the object map at this moment.
fn rebuilt_now(image: &ImageCase, detail: &str) -> Option<Finding> {
    let users = image.users.all().ok()?;
    let (watcher, node) = users.iter().find_map(|user| match &user.who {
        WatcherKind::Rebuild(node) => Some((user.watcher, node)),
        _ => None,
    })?;
    let detail = format!("{detail}; client.{} at {}", watcher.client, watcher.address);
    Some(Finding::of(Variant::RebuiltNow { node: node.to_string() }, detail))
}

/// Whether `IMAGE@SNAPSHOT` means this snapshot. librbd allows any name, and `rbd` takes
/// `image@a/b` for the image `b` in a pool `image@a`.
fn can_be_named(snapshot: &str) -> bool {
    !snapshot.is_empty() && !snapshot.contains(['/', '@', char::REPLACEMENT_CHARACTER])
}

/// Returns rebuilds for the object maps whose flags match `fits`: the image's, and those of
/// snapshots that `rbd` can name.
pub fn rebuilds(image: &ImageCase, fits: impl Fn(&Reading<Flags>) -> bool) -> Vec<Change> {
    let head = fits(&image.facts.flags).then_some(None);
    let snapshots = image.facts.snapshots.known().into_iter().flatten();
    let named = snapshots
        .filter(|s| s.namespace == "user" && can_be_named(&s.name) && fits(&s.flags))
        .map(|s| Some(s.name.clone()));
    head.into_iter().chain(named).map(|snapshot| Change::RebuildObjectMap { snapshot }).collect()
}
