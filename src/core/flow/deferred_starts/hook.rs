//! The hook's pre-start decision: whether a start proceeds, is deferred, or is cancelled.

use crate::facts::boot::Starter;
use crate::flow::deadlines::{PMXCFS_WAIT, Patience, SERVICE_RESTART};
use crate::flow::deferred_starts::ledger::{CloseReason, DiskState, HookNote};
use crate::flow::deferred_starts::node_reading::NodeReading;
use crate::flow::world::{FlowEvent, NodeReader, World};
use anyhow::Result;
use std::time::Duration;

const POLL: Duration = Duration::from_millis(200);

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HookAnswer<R> {
    /// The last check of the disks decides, as in any start.
    ByDisks(R),
    /// The start is refused for this reason, and the service starts the guest later.
    Deferred(String),
    CalledOff(CloseReason),
    /// The service asked for this start, and has been stopped since.
    ServiceStopped,
}

/// Decides on a start. `check` checks and repairs the guest's disks, and returns their state with
/// its report.
pub fn decide_start<R>(
    world: &impl World,
    vmid: u32,
    starter: Starter,
    check: &mut impl FnMut(Patience) -> (DiskState, R),
) -> HookAnswer<R> {
    let answer = match starter {
        Starter::Boot => start_at_boot(world, vmid, check),
        Starter::Deferred => deferred_start(world, vmid, check),
        Starter::Person | Starter::Program => None,
    };
    answer.unwrap_or_else(|| {
        let (disks, report) = check(Patience::Deadline);
        if let (DiskState::Away(reason), Starter::Program) = (disks, starter) {
            open_ha_episode(world, vmid, reason);
        }
        HookAnswer::ByDisks(report)
    })
}

/// Defers a start at boot if the disks are not ready, since waiting for Ceph would hold up all
/// later guests. Returns `None` if a later start cannot be guaranteed.
fn start_at_boot<R>(
    world: &impl World,
    vmid: u32,
    check: &mut impl FnMut(Patience) -> (DiskState, R),
) -> Option<HookAnswer<R>> {
    // A boot with a healthy Ceph reads nothing but the notes.
    let has_notes = world.node().notes().is_ok_and(|notes| !notes.is_empty());
    let node = has_notes.then(|| read_node(world).ok()).flatten();
    if let Some((first, note)) = node.as_ref().and_then(|node| guest_to_follow(node, vmid)) {
        wait_for_service(world).then_some(())?;
        // The note repeats the first guest's reason, since that is what all of them wait for.
        defer::<R>(world, vmid, note.reason.clone())?;
        let why = format!("guest {first} comes first, and had to wait ({})", note.reason);
        return Some(HookAnswer::Deferred(why));
    }
    let (disks, report) = check(Patience::Brief);
    let (DiskState::Away(reason) | DiskState::InUse(reason)) = &disks else {
        return Some(HookAnswer::ByDisks(report));
    };
    wait_for_service(world).then_some(())?;
    let node = read_node(world).ok().filter(|node| !node.ledger.is_past_boot)?;
    match node.objection(vmid) {
        None => defer(world, vmid, reason.clone()),
        Some(stop @ (CloseReason::GuestStopped | CloseReason::BulkStartStopped)) => {
            Some(HookAnswer::CalledOff(stop))
        }
        // Without the hook, Proxmox VE would try this start and give Ceph 30 s, so do the same.
        Some(objection @ (CloseReason::SharesDisk(_) | CloseReason::Mapped(_))) => {
            world.report(FlowEvent::NotDeferred(vmid, &objection));
            matches!(check(Patience::OneCheck).0, DiskState::Away(_)).then_some(())?;
            // The service finds the same objection and notifies root.
            defer::<R>(world, vmid, reason.clone()).map(|_| HookAnswer::CalledOff(objection))
        }
        Some(_) => None,
    }
}

/// Returns an earlier guest whose start was deferred, with its note, if this one can be started
/// after it.
fn guest_to_follow(node: &NodeReading, vmid: u32) -> Option<(u32, &HookNote)> {
    // The delay after a guest (`up=`) lasts until the end of our bulk start.
    let is_bulk_start = node.is_bulk_start_running(Starter::Deferred);
    let is_ahead = |other: &u32| {
        let has_ha = node.guests.get(other).is_none_or(|guest| guest.ha.is_some());
        *other != vmid && !has_ha && (is_bulk_start || node.objection(*other).is_none())
    };
    let first = node.notes.iter().map(|(other, note)| (*other, note)).find(|it| is_ahead(&it.0));
    first.filter(|_| !node.ledger.is_past_boot && node.objection(vmid).is_none())
}

/// Handles a start that the service requested. An administrator may have intervened since then, or
/// may do so during the check, so objections are looked for both before and after it.
fn deferred_start<R>(
    world: &impl World,
    vmid: u32,
    check: &mut impl FnMut(Patience) -> (DiskState, R),
) -> Option<HookAnswer<R>> {
    // Another guest's hookscript may start this one, and pass the service's environment on.
    let ledger = world.node().ledger();
    if ledger.is_ok_and(|ledger| !ledger.entries.contains_key(&vmid)) {
        return None;
    }
    // Refuse even if the note cannot be written. That only costs one attempt.
    let defer_again =
        |why: String| defer(world, vmid, why.clone()).or(Some(HookAnswer::Deferred(why)));
    let refusal = || match wait_for_service(world).then(|| read_node(world)) {
        None => defer_again(String::new()).and(Some(HookAnswer::ServiceStopped)),
        Some(Ok(node)) => node.objection(vmid).map(HookAnswer::CalledOff),
        Some(Err(error)) => defer_again(format!("cannot tell whether it is still wanted: {error}")),
    };
    refusal().or_else(|| match check(Patience::OneCheck) {
        (DiskState::Away(reason) | DiskState::InUse(reason), _) => defer_again(reason),
        (DiskState::Ready, report) => refusal().or(Some(HookAnswer::ByDisks(report))),
    })
}

/// Opens a ledger episode for an HA guest whose disks are unavailable. Its start proceeds anyway
/// and may leave it in HA's `error` state, from which the service then hands it back to HA.
fn open_ha_episode(world: &impl World, vmid: u32, reason: String) {
    let Ok(node) = read_node(world) else { return };
    let is_ha_managed =
        node.guests.get(&vmid).is_some_and(|it| it.ha.is_some() && it.may_be_deferred);
    // A backup also calls the hook, but has no start task.
    let Some(start) = node.last_start(vmid).filter(|_| is_ha_managed && node.is_starting(vmid))
    else {
        return;
    };
    let note = HookNote { episode: start.begun, at: world.now(), reason };
    let written = world.write_note(vmid, &note);
    // An open ledger means that the service is running, is about to, or was stopped on purpose.
    let served =
        written.and_then(|()| if node.ledger.is_open { Ok(()) } else { world.start_service() });
    served.unwrap_or_else(|error| world.report(FlowEvent::Error(&error)));
}

fn defer<R>(world: &impl World, vmid: u32, reason: String) -> Option<HookAnswer<R>> {
    let note = HookNote { episode: Duration::ZERO, at: world.now(), reason };
    let written = world.write_note(vmid, &note);
    written.inspect_err(|error| world.report(FlowEvent::Error(error))).ok()?;
    Some(HookAnswer::Deferred(note.reason))
}

/// Whether the service is running. Waits briefly in case systemd is restarting it.
fn wait_for_service(world: &impl World) -> bool {
    let end = world.now() + SERVICE_RESTART;
    while !world.node().service_runs() {
        if world.now() >= end || !world.node().ledger().is_ok_and(|ledger| ledger.is_open) {
            return false;
        }
        world.sleep(POLL);
    }
    true
}

fn read_node(world: &impl World) -> Result<NodeReading> {
    let end = world.now() + PMXCFS_WAIT;
    loop {
        match NodeReading::read(world.node()) {
            Err(_) if world.now() < end => world.sleep(POLL),
            node => return node,
        }
    }
}
