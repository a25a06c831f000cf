//! The hook's pre-start decision: whether a start goes on, is deferred, or is called off.
//!
//! To *defer* a start, the hook writes a note and refuses the start. The service finds the note,
//! and has Proxmox VE start the guest once its disks are ready. A start at boot is only deferred if
//! that is sure to happen. In any doubt it becomes an [`ordinary_start`], in which the hook itself
//! waits for Ceph. A guest whose own hookscript has run may get no second chance, so its start is
//! left to Proxmox VE if it only lacks Ceph. If an earlier guest has shown that, the start is
//! deferred before the script runs ([`defer_before_script`]).
//!
//! The service keeps the guests that wait in its *ledger*. An *episode* is one request to start a
//! guest, known by the time at which it began. An *objection* is a reason not to start the guest
//! automatically, for example that somebody has stopped it. A usual boot has none.

use crate::base::reading::Reading;
use crate::facts::boot::Starter;
use crate::flow::deadlines::{PMXCFS_WAIT, Patience, SERVICE_RESTART};
use crate::flow::deferred_starts::ledger::{CloseReason, DiskState, HookNote};
use crate::flow::deferred_starts::node_reading::NodeReading;
use crate::flow::world::{FlowEvent, NodeReader, World};
use anyhow::Result;
use std::collections::BTreeSet;
use std::time::Duration;

const POLL: Duration = Duration::from_millis(200);
/// The episode in the note of a deferred start. It never opens a new one, so it cannot bring back a
/// guest that the service has given up.
const BOOT_EPISODE: Duration = Duration::ZERO;

/// The start that has called the hook.
#[derive(Debug, Clone, Copy)]
pub struct StartAttempt {
    pub vmid: u32,
    pub starter: Starter,
    /// Whether the guest's own hookscript has run in this attempt. A later attempt runs it again,
    /// and many scripts then fail.
    pub has_script_run: bool,
}

/// The result of checking and repairing the guest's disks.
pub struct DiskCheck<R> {
    pub disks: DiskState,
    /// The storages of the disks that are not ready.
    pub late_storages: BTreeSet<String>,
    /// Whether the start only lacks Ceph, and Proxmox VE may wait for that without the hook
    /// ([`crate::plan::assessment::GuestReport::may_leave_wait_to_pve`]).
    pub may_leave_wait_to_pve: bool,
    pub report: R,
}

/// The hook's answer. The first may let the start go on, and all others refuse it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HookAnswer<R> {
    /// The last check of the disks decides, as in any start.
    ByDisks(R),
    /// The start is refused for this reason, and the service starts the guest later.
    Deferred(String),
    /// The guest must not be started automatically, now or later.
    CalledOff(CloseReason),
    /// The service or a person's command asked for this start, and has been stopped since.
    ServiceStopped,
}

/// The deferred guests that come before a guest in the order of the starts at boot.
struct GuestsAhead {
    node: NodeReading,
    /// There is at least one, and each has a note.
    vmids: Vec<u32>,
}

impl GuestsAhead {
    /// Whether they were deferred for each Ceph cluster that this guest needs.
    fn wait_for_clusters_of(&self, vmid: u32) -> bool {
        let mut late = BTreeSet::new();
        for other in &self.vmids {
            let clusters = &self.node.guests[other].clusters;
            late.extend(self.node.notes[other].storages.iter().filter_map(|it| clusters.get(it)));
        }
        let Some(guest) = self.node.guests.get(&vmid) else { return false };
        !guest.clusters.is_empty() && guest.clusters.values().all(|it| late.contains(it))
    }
}

/// What came of writing a note.
#[derive(PartialEq, Eq)]
enum NoteOutcome {
    Written,
    /// The error has been reported.
    Failed,
}

/// Whether a start that the service has asked for is still wanted.
enum Confirmation<R> {
    StillWanted,
    Refused(HookAnswer<R>),
}

/// Decides on a start. `check` checks and repairs the guest's disks.
pub fn decide_start<R>(
    world: &impl World,
    attempt: StartAttempt,
    check: &mut impl FnMut(Patience) -> DiskCheck<R>,
) -> HookAnswer<R> {
    let vmid = attempt.vmid;
    match attempt.starter {
        Starter::Person => ordinary_start(check),
        Starter::Boot => start_at_boot(world, attempt, check),
        Starter::Deferred => start_by_service(world, vmid, check),
        Starter::Program => start_by_program(world, vmid, check),
    }
}

/// Defers a start at boot before the guest's own hookscript has run, if earlier guests are waiting
/// for its Ceph already. Returns why, or `None` if the start goes on, beginning with the script.
///
/// The script of the first guest on a cluster always runs, because it may open the way there.
pub fn defer_before_script(world: &impl World, vmid: u32) -> Option<String> {
    let ahead = read_guests_ahead(world, vmid)?;
    if !ahead.wait_for_clusters_of(vmid) {
        return None;
    }
    defer_behind(world, vmid, &ahead, HookNote { is_before_script: true, ..HookNote::default() })
}

/// Has the service repeat a start at boot that the hook has refused for now. Returns whether it
/// will.
pub fn repeat_later(world: &impl World, vmid: u32, reason: &str) -> bool {
    let is_served = wait_for_service(world)
        && read_node(world)
            .is_ok_and(|node| !node.ledger.is_past_boot && node.objection(vmid).is_none());
    is_served && write_note(world, vmid, note_about(reason)) == NoteOutcome::Written
}

/// Waits for the disks until the hook's deadline, and leaves no note. The caller then goes by the
/// last check ([`crate::diagnose::start_verdict::StartVerdict::exit_of_hook`]). If Ceph is merely
/// still late, that refuses only a person's start, and lets Proxmox VE try any other.
fn ordinary_start<R>(check: &mut impl FnMut(Patience) -> DiskCheck<R>) -> HookAnswer<R> {
    HookAnswer::ByDisks(check(Patience::Deadline).report)
}

/// Defers a start at boot if the disks are not ready, since waiting for Ceph would hold up all
/// later guests.
///
/// A guest whose own script has run may get no second chance. So it does not give way to an earlier
/// guest. If it only lacks Ceph, its start goes on, because only Proxmox VE knows how long it waits
/// for this guest. If that start fails, the service repeats it.
fn start_at_boot<R>(
    world: &impl World,
    attempt: StartAttempt,
    check: &mut impl FnMut(Patience) -> DiskCheck<R>,
) -> HookAnswer<R> {
    let StartAttempt { vmid, has_script_run, .. } = attempt;
    if !has_script_run && let Some(ahead) = read_guests_ahead(world, vmid) {
        return match defer_behind(world, vmid, &ahead, HookNote::default()) {
            Some(reason) => HookAnswer::Deferred(reason),
            None => ordinary_start(check),
        };
    }
    let mut last = check(Patience::Brief);
    let Some(mut reason) = last.disks.reason().map(str::to_owned) else {
        return HookAnswer::ByDisks(last.report);
    };
    if let Some(answer) = answer_unless_deferrable(world, vmid, &reason, check) {
        return answer;
    }
    if has_script_run {
        if !last.may_leave_wait_to_pve {
            last = wait_before_deferring(&last.disks, check);
        }
        match last.disks.reason() {
            Some(latest) if !last.may_leave_wait_to_pve => latest.clone_into(&mut reason),
            _ => return HookAnswer::ByDisks(last.report),
        }
        // The service may have ended during the wait, or an administrator may have stepped in.
        if let Some(answer) = answer_unless_deferrable(world, vmid, &reason, check) {
            return answer;
        }
    }
    let note = HookNote { storages: last.late_storages, ..note_about(&reason) };
    match write_note(world, vmid, note) {
        NoteOutcome::Written => HookAnswer::Deferred(reason),
        NoteOutcome::Failed => ordinary_start(check),
    }
}

/// Gives a start that cannot be left to Proxmox VE a last chance before it is deferred: one full
/// check, and the usual wait for a client that may have died in the power cut.
fn wait_before_deferring<R>(
    disks: &DiskState,
    check: &mut impl FnMut(Patience) -> DiskCheck<R>,
) -> DiskCheck<R> {
    if disks.is_away() {
        let full = check(Patience::OneCheck);
        if !matches!(full.disks, DiskState::InUse(_)) {
            return full;
        }
    }
    check(Patience::Deadline)
}

/// Returns the answer to a start at boot whose disks are not ready, or `None` if the service is
/// sure to make that start later.
fn answer_unless_deferrable<R>(
    world: &impl World,
    vmid: u32,
    reason: &str,
    check: &mut impl FnMut(Patience) -> DiskCheck<R>,
) -> Option<HookAnswer<R>> {
    if !wait_for_service(world) {
        return Some(ordinary_start(check));
    }
    let Ok(node) = read_node(world) else {
        return Some(ordinary_start(check));
    };
    if node.ledger.is_past_boot {
        return Some(ordinary_start(check));
    }
    let objection = node.objection(vmid)?;
    Some(answer_objection(world, vmid, objection, reason, check))
}

/// Defers a start at boot without a check of its disks, so that it stays behind the guests ahead.
/// Returns why, or `None` if the service would not make that start.
fn defer_behind(
    world: &impl World,
    vmid: u32,
    ahead: &GuestsAhead,
    note: HookNote,
) -> Option<String> {
    let first = *ahead.vmids.first()?;
    // The note repeats the first guest's reason, since that is what all of them wait for.
    let reason = &ahead.node.notes[&first].reason;
    let note = HookNote { reason: reason.clone(), ..note };
    if !wait_for_service(world) || write_note(world, vmid, note) == NoteOutcome::Failed {
        return None;
    }
    Some(format!("guest {first} comes first, and had to wait ({reason})"))
}

/// Handles a start at boot whose disks are not ready, and which the service would not make later.
fn answer_objection<R>(
    world: &impl World,
    vmid: u32,
    objection: CloseReason,
    reason: &str,
    check: &mut impl FnMut(Patience) -> DiskCheck<R>,
) -> HookAnswer<R> {
    match objection {
        CloseReason::GuestStopped | CloseReason::BulkStartStopped => {
            HookAnswer::CalledOff(objection)
        }
        CloseReason::SharesDisk(_) | CloseReason::Mapped(_) => {
            world.report(FlowEvent::NotDeferred(vmid, &objection));
            // This start is the guest's only one, so it is worth a longer check.
            let full = check(Patience::OneCheck);
            if !full.disks.is_away() {
                return ordinary_start(check);
            }
            // By this note, the service finds the same objection and notifies root.
            if write_note(world, vmid, note_about(reason)) == NoteOutcome::Failed {
                return ordinary_start(check);
            }
            if full.may_leave_wait_to_pve && may_start_unchecked(world, vmid) {
                return HookAnswer::ByDisks(full.report);
            }
            HookAnswer::CalledOff(objection)
        }
        _ => ordinary_start(check),
    }
}

/// Whether a guest that shares a disk may start although Ceph cannot say who uses that disk. The
/// node is read anew, because an administrator may have stepped in during the check.
fn may_start_unchecked(world: &impl World, vmid: u32) -> bool {
    let Ok(node) = read_node(world) else { return false };
    let is_wanted = matches!(node.objection(vmid), None | Some(CloseReason::SharesDisk(_)));
    is_wanted && node.are_disks_idle(vmid)
}

/// Returns the deferred guests that a guest has to wait for, if any. It waits for none if the node
/// cannot be read, or if the service would not start it afterwards.
fn read_guests_ahead(world: &impl World, vmid: u32) -> Option<GuestsAhead> {
    // A boot with a healthy Ceph reads nothing but the notes.
    if world.node().notes().ok()?.is_empty() {
        return None;
    }
    let node = read_node(world).ok()?;
    if node.ledger.is_past_boot || node.objection(vmid).is_some() {
        return None;
    }
    let mut vmids = Vec::from_iter(node.notes.keys().copied());
    vmids.retain(|&other| other != vmid && holds_up_later_guests(&node, other));
    if vmids.is_empty() { None } else { Some(GuestsAhead { node, vmids }) }
}

/// Whether a guest that has a note is still ahead of the guests that have not had their turn.
fn holds_up_later_guests(node: &NodeReading, vmid: u32) -> bool {
    let Some(guest) = node.guests.get(&vmid) else {
        return false;
    };
    // HA keeps no order.
    if guest.ha.is_some() {
        return false;
    }
    // A guest that has started has an objection. But the delay after it (`up=`) may last until the
    // service's bulk start has ended.
    node.is_bulk_start_running(Starter::Deferred) || node.objection(vmid).is_none()
}

/// Handles a start that the service has asked for. An administrator may have intervened since then,
/// or may do so during the check, so the start is confirmed both before and after it.
fn start_by_service<R>(
    world: &impl World,
    vmid: u32,
    check: &mut impl FnMut(Patience) -> DiskCheck<R>,
) -> HookAnswer<R> {
    // Another guest's hookscript may start this one, and pass the service's environment on.
    if let Ok(ledger) = world.node().ledger()
        && !ledger.entries.contains_key(&vmid)
    {
        return ordinary_start(check);
    }
    if let Confirmation::Refused(answer) = confirm_start(world, vmid) {
        return answer;
    }
    let DiskCheck { disks, late_storages, report, .. } = check(Patience::OneCheck);
    if let Some(reason) = disks.reason() {
        return defer_again(
            world,
            vmid,
            HookNote { storages: late_storages, ..note_about(reason) },
        );
    }
    match confirm_start(world, vmid) {
        Confirmation::StillWanted => HookAnswer::ByDisks(report),
        Confirmation::Refused(answer) => answer,
    }
}

/// Makes sure that nobody has stopped the service, objected to the start that it has asked for, or
/// taken the guest's place.
fn confirm_start<R>(world: &impl World, vmid: u32) -> Confirmation<R> {
    if !wait_for_service(world) {
        // If the service is started again, the note keeps it from counting this attempt.
        write_note(world, vmid, note_about(""));
        return Confirmation::Refused(HookAnswer::ServiceStopped);
    }
    match read_obstacle(world, vmid) {
        Ok(None) => Confirmation::StillWanted,
        Ok(Some(reason)) => Confirmation::Refused(HookAnswer::CalledOff(reason)),
        Err(error) => {
            let reason = format!("cannot tell whether it is still wanted: {error}");
            Confirmation::Refused(defer_again(world, vmid, note_about(&reason)))
        }
    }
}

/// Returns the objection to the guest's start, or else what has its place.
fn read_obstacle(world: &impl World, vmid: u32) -> Result<Option<CloseReason>> {
    let mut node = read_node(world)?;
    node.read_mounts(world.node(), &[vmid]);
    if let Some(objection) = node.objection(vmid) {
        return Ok(Some(objection));
    }
    match node.occupants(&[vmid]).remove(&vmid) {
        Some(Reading::Known(occupant)) => Ok(occupant),
        Some(Reading::Unknown(failure)) => Err(failure.into()),
        None => Ok(None),
    }
}

/// Defers a start that the service has asked for, even if the note cannot be written. The service
/// has the guest in its ledger already, so a missing note only costs one of the guest's attempts.
fn defer_again<R>(world: &impl World, vmid: u32, note: HookNote) -> HookAnswer<R> {
    let reason = note.reason.clone();
    write_note(world, vmid, note);
    HookAnswer::Deferred(reason)
}

/// Handles a start by HA, a backup or a reboot. It is never deferred.
fn start_by_program<R>(
    world: &impl World,
    vmid: u32,
    check: &mut impl FnMut(Patience) -> DiskCheck<R>,
) -> HookAnswer<R> {
    let DiskCheck { disks, report, .. } = check(Patience::Deadline);
    if let DiskState::Away(reason) = disks {
        open_ha_episode(world, vmid, &reason);
    }
    HookAnswer::ByDisks(report)
}

/// Opens a ledger episode for an HA guest whose disks are unavailable. Its start proceeds anyway
/// and may leave it in HA's `error` state, from which the service then hands it back to HA.
fn open_ha_episode(world: &impl World, vmid: u32, reason: &str) {
    let Ok(node) = read_node(world) else { return };
    let Some(guest) = node.guests.get(&vmid) else { return };
    // A backup also calls the hook, but has no start task.
    if guest.ha.is_none() || !guest.may_be_deferred || !node.is_starting(vmid) {
        return;
    }
    let Some(start) = node.last_start(vmid) else { return };
    let note = HookNote { episode: start.begun, ..note_about(reason) };
    if write_note(world, vmid, note) == NoteOutcome::Failed {
        return;
    }
    // An open ledger means that the service is running, is about to, or was stopped on purpose.
    if node.ledger.is_open || node.waits_for_person(vmid) {
        return;
    }
    if let Err(error) = world.start_service() {
        world.report(FlowEvent::Error(&error));
    }
}

/// Returns the note of a start that is deferred for this reason.
fn note_about(reason: &str) -> HookNote {
    HookNote { episode: BOOT_EPISODE, reason: reason.to_owned(), ..HookNote::default() }
}

/// Tells the service that the hook has found the guest unable to start just now.
fn write_note(world: &impl World, vmid: u32, note: HookNote) -> NoteOutcome {
    match world.write_note(vmid, &HookNote { at: world.now(), ..note }) {
        Ok(()) => NoteOutcome::Written,
        Err(error) => {
            world.report(FlowEvent::Error(&error));
            NoteOutcome::Failed
        }
    }
}

/// Returns whether the service is running. If its ledger is open, systemd may be restarting it, so
/// this waits for up to [`SERVICE_RESTART`].
fn wait_for_service(world: &impl World) -> bool {
    let end = world.now() + SERVICE_RESTART;
    while !world.node().service_runs() {
        if world.now() >= end {
            return false;
        }
        match world.node().ledger() {
            Ok(ledger) if ledger.is_open => world.sleep(POLL),
            _ => return false,
        }
    }
    true
}

/// Reads the node, and retries for up to [`PMXCFS_WAIT`], since `pve-cluster` may be restarting.
fn read_node(world: &impl World) -> Result<NodeReading> {
    let end = world.now() + PMXCFS_WAIT;
    loop {
        match NodeReading::read(world.node()) {
            Err(_) if world.now() < end => world.sleep(POLL),
            node => return node,
        }
    }
}
