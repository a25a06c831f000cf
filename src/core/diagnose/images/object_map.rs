//! Findings about object maps that are flagged invalid, or are valid but miss a guest's writes.
//!
//! krbd uses the features that an image had when it was mapped. If object-map is enabled and
//! rebuilt while a guest has the image mapped, the map is valid, but krbd never records later
//! writes in it. Any client that trusts the map then reads zeros there: the guest after its next
//! start, and every backup, clone and export.
//!
//! A map that may be wrong is first flagged invalid, which is quick and stops all clients from
//! trusting it. [`crate::facts::ceph::object_maps`] has the order of the rebuilds.

use crate::base::reading::Reading;
use crate::diagnose::clients::watchers::WatcherKind;
use crate::diagnose::finding::Finding;
use crate::diagnose::images::image::ImageCase;
use crate::diagnose::images::object_map_advice::{self, may_be_repaired};
use crate::facts::ceph::image::ImageFacts;
use crate::facts::ceph::image_meta::GuestClient;
use crate::facts::ceph::object_maps::{ObjectMap, ObjectMaps, invalidations};
use crate::facts::krbd::Mapping;
use crate::facts::pve::guest::Role;
use crate::rbd::action::{Action, ActionReport, Change, is_same_image};
use crate::rbd::features::Features;
use crate::rbd::findings::guard::{device_has, has_same_id, only_if};
use crate::rbd::findings::{Code, RemedyKind, Severity, Variant};
use crate::settings::trigger::Trigger;

const ONLY_FLAGGED: &str = "this start has flagged the maps, so that no client trusts them. \
    Fast-diff is off until they are rebuilt";

/// How many maps a finding names, besides the newest. An image may have hundreds of snapshots.
const NAMED_MAPS: usize = 4;

pub fn findings(image: &ImageCase) -> Vec<Finding> {
    if !image.facts.features.contains(Features::OBJECT_MAP) {
        return Vec::new();
    }
    incomplete_map(image).or_else(|| invalid_map(image)).into_iter().collect()
}

/// Whether a finding says that clients trust a map that may be wrong.
pub fn may_read_zeros(finding: &Finding) -> bool {
    match finding.code {
        // Unless the settings ignore it, it is only a warning if the image's own map is harmless.
        Code::ObjectMapIncomplete => finding.stops() || finding.ignored,
        Code::ObjectMapInvalid => Variant::SuspectMaps.row().summary == Some(&finding.summary),
        _ => false,
    }
}

/// Valid object maps that lack what a guest has written through krbd.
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
        return repaired_before_start(image, finding);
    }
    if !is_trusted(image.facts) {
        return None;
    }
    let is_here = !mapped.is_empty() || image.survey.node.running == Reading::Known(true);
    Some(match (device, earlier) {
        (Some(device), _) => finding.commands([switch_map_off(image, device)]),
        (None, Some(client)) if !is_here && client.node != image.survey.node.name => {
            let vmid = image.survey.guest.vmid.to_string();
            let node = client.node.clone();
            finding.told_as(Variant::IncompleteMapElsewhere { vmid, node })
        }
        _ if may_be_repaired(image) => {
            let vmid = image.survey.guest.vmid.to_string();
            finding.told_as(Variant::IncompleteMapInUse { vmid })
        }
        _ => {
            let vmid = image.survey.guest.vmid.to_string();
            finding.told_as(Variant::IncompleteMapNotRepaired { vmid })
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

/// Whether clients rely on the image's own map.
fn is_trusted(facts: &ImageFacts) -> bool {
    facts.flags.known().is_some_and(|flags| !flags.object_map_invalid)
}

fn repaired_before_start(image: &ImageCase, finding: Finding) -> Option<Finding> {
    let mut changes = invalidations(&maps_with_gaps(image));
    if changes.is_empty() {
        return None;
    }
    // A start needs only the flags. The rebuilds follow in its next plan, if there is time.
    if !image.trigger.starts() {
        changes.extend(ObjectMaps::of(image.facts).all_rebuilds());
    }
    let finding = finding.told_as(Variant::IncompleteMapBeforeStart);
    let finding = image.fix(finding, image.settings.change.object_map, changes);
    let finding = if finding.remedy.kind == RemedyKind::Automatic || !may_be_repaired(image) {
        finding
    } else {
        finding.commands([format!("rbd-preflight repair {}", image.survey.guest.vmid)])
    };
    // Proxmox VE writes the whole image of cloud-init before each start.
    let is_written_anew = image.disk.disk.role == Role::Cloudinit;
    let is_harmless = is_written_anew || !is_trusted(image.facts);
    Some(if is_harmless { finding.severity(Severity::Warning) } else { finding })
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
    facts.records()?.client_of(&facts.id).filter(|client| client.keeps_no_object_map())
}

/// Returns the valid maps that may lack an earlier client's writes. Snapshots inherit the gaps.
fn maps_with_gaps<'a>(image: &ImageCase<'a>) -> Vec<ObjectMap<'a>> {
    let has_gaps =
        |map: &ObjectMap| map.is_valid() && map.can_be_named() && !is_done(image, map.rebuild());
    ObjectMaps::of(image.facts).iter().filter(has_gaps).collect()
}

fn is_done(image: &ImageCase, change: Change) -> bool {
    let action = image.action(change);
    let same = |report: &ActionReport| {
        report.done()
            && report.action.change == action.change
            && is_same_image(&report.action, &action)
    };
    image.survey.history.iter().any(same)
}

/// Whether no valid object map lacks an earlier client's writes after these changes.
pub fn closes_all_gaps(image: &ImageCase, made: &[Action]) -> bool {
    let mut repaired = Vec::new();
    for action in made {
        match &action.change {
            Change::DisableFeatures { features } => return features.contains(Features::OBJECT_MAP),
            Change::InvalidateObjectMap { snapshot } | Change::RebuildObjectMap { snapshot } => {
                repaired.push(snapshot.as_deref());
            }
            _ => return false,
        }
    }
    earlier_client(image.facts).is_some()
        && ObjectMaps::of(image.facts).is_read()
        && maps_with_gaps(image).iter().all(|map| repaired.contains(&map.snapshot))
}

fn invalid_map(image: &ImageCase) -> Option<Finding> {
    let maps = ObjectMaps::of(image.facts);
    let flagged = Vec::from_iter(maps.iter().filter(ObjectMap::is_flagged));
    if maps.rebuilds().is_empty() && maps.nameless().is_none() {
        return None;
    }
    let detail = format!("flagged invalid: {}", names(&flagged));
    if !maps.suspects().is_empty() {
        return Some(suspect_maps(image, &maps, &detail));
    }
    if let Some(finding) = rebuilt_now(image, &detail) {
        return Some(finding);
    }
    let finding = Finding::new(Code::ObjectMapInvalid, detail);
    let finding = object_map_advice::for_flagged_maps(image, &maps, finding);
    if let Err(why) = maps.allow_rebuilds() {
        return Some(finding.fixed_by(RemedyKind::Manual).unrepaired(why));
    }
    let mut finding = image.fix(finding, image.settings.change.object_map, maps.rebuilds());
    if *image.trigger == Trigger::BeforeStart && has_flagged_suspects(image, &flagged) {
        finding.remedy.leave_unrepaired(ONLY_FLAGGED.to_owned());
        finding.remedy.commands.clear();
    }
    Some(finding)
}

/// Lists maps that are ordered by age.
fn names(maps: &[ObjectMap]) -> String {
    let mut names = Vec::from_iter(maps.iter().map(ObjectMap::name));
    if names.len() > NAMED_MAPS + 2 {
        let left_out = NAMED_MAPS..names.len() - 1;
        let count = format!("{} more snapshots", left_out.len());
        names.splice(left_out, [count]);
    }
    names.join(", ")
}

/// Whether this run has flagged maps because an older one was flagged before.
fn has_flagged_suspects(image: &ImageCase, flagged: &[ObjectMap]) -> bool {
    let is_by_this_run = |map: &ObjectMap| is_done(image, map.invalidate());
    flagged.iter().skip_while(|map| is_by_this_run(map)).any(is_by_this_run)
}

/// Valid maps that a rollback may have replaced with an invalid one, or may yet.
fn suspect_maps(image: &ImageCase, maps: &ObjectMaps, detail: &str) -> Finding {
    let detail = format!("{detail}; newer and not flagged: {}", names(&maps.suspects()));
    let finding = Finding::of(Variant::SuspectMaps, detail);
    let finding = match flag_and_rebuild(image) {
        Ok(changes) => {
            let finding = image.fix(finding, image.settings.change.object_map, changes);
            if may_be_repaired(image) {
                return finding;
            }
            finding
        }
        Err(why) => finding.fixed_by(RemedyKind::Manual).unrepaired(why),
    };
    object_map_advice::for_suspects_left_alone(image, maps, finding)
}

/// Returns the changes that flag the suspect maps and then, unless a start is waiting, rebuild all
/// flagged ones.
///
/// # Errors
/// Why none of that may be done.
pub fn flag_and_rebuild(image: &ImageCase) -> Result<Vec<Change>, String> {
    let maps = ObjectMaps::of(image.facts);
    let mut changes = invalidations(&maps.suspects_to_flag());
    if !changes.is_empty() {
        allow_flags(image.facts)?;
    }
    match maps.allow_rebuilds() {
        Err(why) if changes.is_empty() => return Err(why),
        Ok(()) if !image.trigger.starts() => changes.extend(maps.rebuilds()),
        _ => {}
    }
    Ok(changes)
}

/// # Errors
/// Why the image's suspect maps are left alone.
fn allow_flags(facts: &ImageFacts) -> Result<(), String> {
    let why = if facts.is_parent() {
        "the image has clones or a protected snapshot"
    } else if matches!(facts.mirroring, Reading::Known(Some(_))) {
        // Mirror snapshots would inherit the flag, and librbd passes it on to the next snapshot
        // whenever it removes one. So there would be new suspects after every repair.
        "the image is mirrored"
    } else {
        return Ok(());
    };
    Err(format!("the object maps are left alone, because {why}"))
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
