//! Decides whether a krbd device on this node may be unmapped, and builds the command. Pure.

use crate::base::command::Command;
use crate::base::reading::Reading;
use crate::facts::krbd::Mapping;
use crate::facts::krbd::holders::Holder;
use crate::facts::survey::Survey;
use crate::rbd::action::{Action, ActionResult, Change, Target};
use crate::rbd::findings::guard::{device_has, only_if};
use crate::settings::trigger::Trigger;

/// The grace period in seconds after a map, during which the device may be about to be opened.
const NEW_MAPPING_SECS: u64 = 10;

/// The unmap of a device, which needs no storage.
pub fn unmap(mapping: &Mapping) -> Action {
    let target = Target {
        storage: String::new(),
        fsid: mapping.fsid.clone(),
        spec: mapping.spec(),
        id: mapping.image_id.clone(),
        rbd_arguments: Vec::new(),
    };
    Action { target, change: Change::Unmap { device: mapping.id } }
}

/// Returns the command for a manual unmap. It names the image if that is unambiguous, because the
/// device number may belong to another image by the time it is run. The kernel refuses to unmap an
/// open device.
pub fn unmap_by_hand(survey: &Survey, mapping: &Mapping) -> String {
    let spec = mapping.spec();
    let name = spec.to_string();
    let all = survey.node.kernel.mappings.known().map_or(&[][..], |all| all.as_slice());
    let is_alone = all.iter().filter(|other| other.spec() == spec).count() == 1;
    let is_plain = mapping.snapshot.is_none()
        && !name.starts_with('-')
        && !name.contains(['@', char::REPLACEMENT_CHARACTER])
        && !spec.image.contains('/');
    if is_alone && is_plain {
        return Command::new("rbd").args(["unmap", &name]).display();
    }
    let is_same = match mapping.image_id.as_deref().filter(|id| !id.is_empty()) {
        Some(id) => device_has(mapping.id, "image_id", id),
        None => device_has(mapping.id, "name", &mapping.image),
    };
    let otherwise = format!("/dev/rbd{} no longer belongs to that image", mapping.id);
    only_if(&[is_same], &[unmap(mapping).command_line()], &otherwise)
}

/// Whether a mapping is a leftover: nothing has it open, no guest that names it runs, and no task
/// works on such a guest.
///
/// # Errors
/// Why it is in use.
pub fn allow_unmap(survey: &Survey, mapping: &Mapping) -> Result<(), String> {
    let device = format!("/dev/rbd{}", mapping.id);
    let Some(users) = survey.node.mapping_users.get(&mapping.id) else {
        return Err(format!("it is not known who uses {device}"));
    };
    let running = users.guests.iter().find_map(|(vmid, running)| match running {
        Reading::Known(false) => None,
        Reading::Known(true) => Some(format!("guest {vmid} runs on {device}")),
        Reading::Unknown(failure) => {
            Some(format!("it is not known whether guest {vmid} runs: {failure}"))
        }
    });
    let open = match &users.holders {
        Reading::Known(holders) if holders.is_empty() => None,
        Reading::Known(holders) => Some(format!("{device} is open: {}", listed(holders))),
        Reading::Unknown(failure) => {
            Some(format!("it is not known what has {device} open: {failure}"))
        }
    };
    let locked = users.locked.iter().find_map(|(vmid, held)| match held {
        Reading::Known(false) => None,
        Reading::Known(true) => {
            Some(format!("another task is working on guest {vmid} (Proxmox VE holds its lock)"))
        }
        Reading::Unknown(failure) => Some(format!(
            "it is not known whether another task is working on guest {vmid}: \
                {failure}"
        )),
    });
    running.or(open).or(locked).map_or(Ok(()), Err)
}

/// # Errors
/// The device was just mapped and may be about to be opened. This applies only when Proxmox VE does
/// not lock other tasks out of the guest: a backup holds no lock while it maps a stopped
/// container's volumes.
pub(crate) fn allow_by_age(
    survey: &Survey,
    mapping: &Mapping,
    trigger: &Trigger,
) -> Result<(), String> {
    // Some kernels do not say since when it is mapped.
    let Some(made_at) = mapping.made_at else { return Ok(()) };
    // A time in the future is from before the clock was set back.
    let seconds = survey.taken_at.saturating_sub(made_at);
    if trigger.keeps_tasks_away(survey.guest.kind) || seconds >= NEW_MAPPING_SECS {
        return Ok(());
    }
    Err(format!(
        "/dev/rbd{} was mapped {seconds} s ago: the program that mapped it may be about to open it",
        mapping.id
    ))
}

/// Why an unmap that was tried in this run is not tried again.
pub(crate) fn gave_up(survey: &Survey, action: &Action) -> Option<String> {
    let last = survey.history.iter().rev().find(|report| report.action == *action)?;
    match &last.result {
        ActionResult::Failed { message, .. } => {
            Some(format!("the first attempt failed: {message}"))
        }
        ActionResult::Withheld { why } | ActionResult::Busy { why } => Some(why.clone()),
        ActionResult::Planned | ActionResult::Done { .. } => None,
    }
}

/// Everything that has a device open, in one line.
pub(crate) fn listed(holders: &[Holder]) -> String {
    holders.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}
