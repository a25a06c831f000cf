//! Disks that Proxmox VE maps before any hook can help, on a node with a dead kernel client.
//!
//! Such a map shares the dead client and fails, unless the image's own `rbd_default_map_options`
//! have `noshare`. The hook adds that after a stop. It must not stay for good: an image's value
//! hides whatever is set later for the pool or the cluster.

use crate::base::reading::{Reading, errno_text};
use crate::diagnose::finding::Finding;
use crate::diagnose::images::image::ImageCase;
use crate::diagnose::kernel::device::{self, DeviceState};
use crate::diagnose::kernel::krbd_client_sharing::{KernelClientUse, clients, takes, takes_with};
use crate::diagnose::kernel::unmapping::{allow_unmap, gave_up, unmap};
use crate::diagnose::{diagnose, safety};
use crate::facts::krbd::Mapping;
use crate::facts::krbd::client::Sharing;
use crate::facts::pve::config_types::Kind;
use crate::facts::pve::guest::Guest;
use crate::facts::survey::{DiskFacts, Survey};
use crate::rbd::action::{Action, Change};
use crate::rbd::findings::{Advice, Code, RemedyKind, Severity, Variant};
use crate::settings::Mode;
use crate::settings::policy::Policy;
use crate::settings::trigger::Trigger;
use std::cell::LazyCell;

pub(crate) fn findings(image: &ImageCase, policy: &Policy) -> Vec<Finding> {
    match image.trigger {
        Trigger::AfterStop => needs_noshare(image).or_else(|| has_noshare(image, policy)),
        Trigger::ByHand | Trigger::AtBoot { .. } => has_noshare(image, policy),
        // A start that fails is tried again without a stop, so the option stays until post-start.
        Trigger::Start { .. } | Trigger::BeforeStart | Trigger::LookOnly(_) => None,
    }
    .into_iter()
    .collect()
}

/// Whether a map of the disk would share a dead client that stays, since one of its devices cannot
/// be unmapped. Returns the text that distinguishes that client from others.
fn lasting_dead_client(survey: &Survey, disk: &DiskFacts) -> Option<String> {
    let stays = |mapping: &&Mapping| {
        allow_unmap(survey, mapping).is_err() || gave_up(survey, &unmap(mapping)).is_some()
    };
    let all = clients(survey);
    let mut lasting = dead(&all).filter(|client| client.mappings.iter().any(stays));
    Some(lasting.find(|client| takes(survey, disk, client, &all) == Sharing::Yes)?.with(&all))
}

fn dead<'a, 'b>(all: &'a [KernelClientUse<'b>]) -> impl Iterator<Item = &'a KernelClientUse<'b>> {
    all.iter().filter(|client| client.entry.is_some())
}

/// Whether a map of the disk with these default options would share any dead client.
fn shares_dead_client(
    survey: &Survey,
    disk: &DiskFacts,
    defaults: Option<&Reading<String>>,
) -> Sharing {
    let all = clients(survey);
    let each = dead(&all).map(|client| takes_with(survey, disk, defaults, client, &all));
    each.fold(Sharing::No("no client is dead".to_owned()), Sharing::or)
}

/// The finding that has `noshare` added after a stop.
fn needs_noshare(image: &ImageCase) -> Option<Finding> {
    let is_unmapped = image.mapped.known().is_some_and(Vec::is_empty);
    if !image.disk.disk.is_mapped_without_hook() || !is_unmapped {
        return None;
    }
    let client = lasting_dead_client(image.survey, image.disk)?;
    let levels = image.disk.map_option_levels.as_ref()?.known()?;
    let finding =
        Finding::of(Variant::NeedsNoshare { errno: errno_text(libc::ESHUTDOWN), client }, "");
    let change = Change::AddNoshare { from: levels.own.clone(), to: levels.with_noshare() };
    Some(with_change(finding, image, allow_noshare(image).map(|()| image.action(change))))
}

/// # Errors
/// Why `noshare` may not be added. The rules are those of any change, except for the owner of the
/// image's lock: the lock is not taken, so its owner is not fenced.
fn allow_noshare(image: &ImageCase) -> Result<(), String> {
    image.may_change_guest.clone()?;
    safety::allow_image(&image.spec, image.facts, &image.mapped, &[])?;
    match &image.facts.records {
        Some(Reading::Known(_)) => Ok(()),
        Some(Reading::Unknown(failure)) => Err(format!("its metadata is not known: {failure}")),
        None => Err("an image of format 1 has no configuration of its own".to_owned()),
    }
}

/// Makes the change the finding's remedy, unless it is forbidden or has failed in this run.
fn with_change(mut finding: Finding, image: &ImageCase, action: Result<Action, String>) -> Finding {
    let action = action.and_then(|action| match image.gave_up(&action) {
        Some((_, why)) => Err(format!("the first attempt failed: {why}")),
        None => Ok(action),
    });
    match action {
        Ok(action) => {
            finding.remedy.actions = vec![action];
            finding.fixed_by(RemedyKind::Automatic)
        }
        Err(why) => finding.fixed_by(RemedyKind::Manual).unrepaired(why),
    }
}

/// The finding about an image that has our record of its map options.
fn has_noshare(image: &ImageCase, policy: &Policy) -> Option<Finding> {
    let record = image.disk.map_options_record()?;
    let levels = image.disk.map_option_levels.as_ref().and_then(Reading::known);
    let detail = match levels {
        Some(levels) if !levels.is_ours(record) => "its map options were changed since".to_owned(),
        _ => format!("rbd_default_map_options = {}", record.wrote),
    };
    if !is_left_over(image.survey, image.disk) {
        return Some(Finding::of(Variant::NoshareStillNeeded, detail));
    }
    let allowed = policy.allow(&image.disk.disk.storage);
    let action = allowed.and_then(|()| restoration(image));
    Some(with_change(Finding::new(Code::NoshareAdded, detail), image, action))
}

/// Whether the image has our record of its map options, and certainly no longer needs `noshare`.
/// Only the guest's own node can know that.
pub fn is_left_over(survey: &Survey, disk: &DiskFacts) -> bool {
    let levels = disk.map_option_levels.as_ref().and_then(Reading::known);
    let (Some(record), Some(levels)) = (disk.map_options_record(), levels) else { return false };
    if survey.guest.node != survey.node.name {
        return false;
    }
    if !levels.is_ours(record) || !disk.disk.is_mapped_without_hook() {
        return true;
    }
    let without = Reading::Known(levels.restored(record).effective().to_owned());
    knows_dead_clients(survey, disk)
        && matches!(shares_dead_client(survey, disk, Some(&without)), Sharing::No(_))
}

/// Whether all was read that shows which of this node's clients of the disk's cluster are dead.
fn knows_dead_clients(survey: &Survey, disk: &DiskFacts) -> bool {
    let mappings = survey.node.kernel.mappings.known();
    survey.cluster_facts(disk).zip(mappings).is_some_and(|(cluster, mappings)| {
        cluster.blocklist.known().is_some() || mappings.iter().all(|it| it.fsid != cluster.fsid)
    })
}

/// Returns the change that restores the image's map options. The guest may be running.
///
/// # Errors
/// Why there is none, or why it may not be made.
pub fn restoration(image: &ImageCase) -> Result<Action, String> {
    let record = image.disk.map_options_record().ok_or("it has no note on its map options")?;
    let levels = image.disk.map_option_levels.as_ref().ok_or("its map options were not read")?;
    let levels = levels.get().map_err(|failure| failure.to_string())?;
    safety::allow_node(image.survey)?;
    safety::allow_header(image.facts)?;
    let to = levels.restored(record).own;
    Ok(image.action(Change::RestoreMapOptions { from: levels.own.clone(), to }))
}

/// Tells how to start a guest whose disk Proxmox VE would map through a dead client before any
/// hook can prevent that.
pub fn hook_too_late(survey: &Survey, disk: &DiskFacts) -> Option<Finding> {
    let Survey { guest, node, .. } = survey;
    if !disk.disk.is_mapped_without_hook() || guest.node != node.name || guest.template {
        return None;
    }
    let doubt = match shares_dead_client(survey, disk, disk.map_options.as_ref()) {
        Sharing::Yes => None,
        Sharing::Unknown(why) => Some(why),
        Sharing::No(_) => return None,
    };
    // Proxmox VE takes a device that exists, such as one that `repair` has left for it.
    let is_sound = |mapping: &Mapping| device::state(survey, disk, mapping) == DeviceState::Sound;
    let has_device = survey.mapped(disk).known().is_some_and(|all| all.iter().any(is_sound));
    let vmid = guest.vmid.to_string();
    let is_running = node.running == Reading::Known(true);
    let image = match guest.kind {
        Kind::Qemu => "this image".to_owned(),
        Kind::Lxc => "the container's volume".to_owned(),
    };
    let variant = match guest.kind {
        Kind::Lxc if is_running => Variant::RebootFromInside { vmid },
        Kind::Qemu if is_running => Variant::PlainStartMayFail { vmid, image },
        _ if has_device || !disk.disk.before_hook => return None,
        _ if doubt.is_some() => Variant::PlainStartMayFail { vmid, image },
        _ => Variant::PlainStartFails { vmid, image },
    };
    let doubt = doubt.map(|why| format!("it is not certain that the map shares the client: {why}"));
    Some(Finding::of(variant, doubt.unwrap_or_default()))
}

/// Returns the advice that replaces `rbd-preflight start` or `repair` if the guest's mode does not
/// let them repair a disk that is opened without the hook.
pub fn start_by_hand(guest: &Guest, policy: &Policy) -> Option<Advice> {
    let early = guest.disks.iter().filter(|disk| disk.is_opened_without_hook());
    let modes = early.map(|disk| policy.disk(&disk.storage).mode);
    let mode = modes.chain([policy.settings.mode]).min().filter(|mode| *mode != Mode::Repair)?;
    Some(Advice::StartByHand { vmid: guest.vmid.to_string(), mode: mode.to_string() })
}

/// With `mode: report`, no run maps a disk past a dead client. So `check` shows the maps that
/// `mode: repair` would allow, for an administrator to make.
pub(crate) fn offer_maps(survey: &Survey, policy: &Policy, findings: &mut [Finding]) {
    let has_report = survey.storages.keys().any(|id| policy.disk(id).mode == Mode::Report);
    if !has_report || policy.trigger != Trigger::ByHand {
        return;
    }
    let allowed = LazyCell::new(|| diagnose(survey, &policy.as_if_acting()));
    let needs_map = |finding: &Finding| finding.code == Code::NotMapped && finding.stops();
    for finding in findings.iter_mut().filter(|it| needs_map(it) && it.remedy.commands.is_empty()) {
        let same = allowed.iter().find(|it| needs_map(it) && it.disk == finding.disk);
        for map in same.into_iter().flat_map(|it| &it.remedy.actions) {
            *finding = finding.clone().steps(survey.guest.vmid, [map.command_line()]);
        }
    }
}

/// Whether a finding is one of [`hook_too_late`]. Its code is otherwise only a note.
pub fn warns_of_dead_client(finding: &Finding) -> bool {
    finding.code == Code::CloudinitBeforeHook && finding.severity > Severity::Note
}
