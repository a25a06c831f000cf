//! One round of the deferred start service: updates each guest's ledger entry and picks the guests
//! to start now. No I/O.

use crate::base::reading::{Failure, Reading};
use crate::facts::boot::{GuestFacts, HaState, Starter, TaskFacts, TaskStatus, Units};
use crate::flow::deferred_starts::ledger::{
    CloseReason, DiskState, EntryState, LedgerEntry, StartDelay, WaitingGuest,
};
use crate::flow::deferred_starts::node_reading::NodeReading;
use std::collections::BTreeMap;
use std::mem::discriminant;
use std::time::Duration;

/// The maximum number of start attempts that may fail while Ceph is serving the disks.
const TRIES: u32 = 3;
/// A client that keeps a disk open for this many times `watcher_grace` is alive. Dead clients stay
/// longer than usual while Ceph recovers.
const ALIVE_AFTER: u32 = 5;
/// How long a ready guest waits for one earlier in the startup order. The limit keeps one dead pool
/// from blocking the guests on other pools.
const STARTUP_ORDER_WAIT: Duration = Duration::from_secs(20);

/// The inputs of a decision, in the order in which they are read.
pub struct Round {
    /// The node before the check. A process that only the last reading shows may belong to a start
    /// that began after the tasks were read.
    pub before: NodeReading,
    /// When the check of the disks began.
    pub checked: Duration,
    pub disks: BTreeMap<u32, DiskState>,
    pub units: Units,
    pub node: NodeReading,
    pub now: Duration,
    pub service: ServiceFacts,
}

pub struct ServiceFacts {
    /// When this process started. A previous instance may have been killed before sending its
    /// request.
    pub began: Duration,
    pub watcher_grace: Duration,
    pub was_ceph_late: bool,
    pub is_time_over: bool,
    /// Why its look after the check may have missed a sign of a person.
    pub unread_sign: Option<Failure>,
}

pub struct RoundDecision {
    /// The node's state, with the updated ledger.
    pub node: NodeReading,
    /// The tries that have failed and will be repeated, with Proxmox VE's error.
    pub failed: Vec<(u32, Option<String>)>,
    /// The ready guests that are not started, because this could not be read.
    pub doubts: BTreeMap<u32, Failure>,
    pub start: Vec<u32>,
    pub hand_back: Vec<u32>,
    pub is_last: bool,
}

/// What has come of a try that the service has asked for.
enum TryOutcome {
    UnderWay,
    /// Ceph is away again. The start fails for that reason, so it does not count.
    CutOffByCeph,
    /// Proxmox VE has made no start, for a reason that does not count.
    NotMade,
    /// The hook has refused the start, and left a note.
    DeferredAgain,
    /// It counts as a failure. This is Proxmox VE's error, if there is one.
    Failed(Option<String>),
}

/// A waiting guest that a bulk start would start.
struct QueuedGuest<'a> {
    vmid: u32,
    order: u32,
    waiting: &'a WaitingGuest,
    is_ready: bool,
}

impl Round {
    pub fn decide(mut self) -> RoundDecision {
        if !self.units.is_booting {
            self.node.ledger.is_start_all_over = true;
        }
        // A guest that is given up would still be started by the bulk start that has it.
        if self.is_bulk_start_running() || self.has_time_from_request() {
            self.service.is_time_over = false;
        }
        self.add_failed_starts();
        let mut failed = Vec::new();
        for (vmid, entry) in self.node.ledger.entries.clone() {
            let EntryState::Waiting(waiting) = entry.state else { continue };
            let state = self.advance(vmid, waiting, &mut failed);
            self.node.ledger.entries.insert(vmid, LedgerEntry { state, ..entry });
        }
        self.leave_late_guests_to_person();
        let doubts = self.take_last_look();
        let start =
            if self.is_bulk_start_running() { Vec::new() } else { self.due_in_order(&doubts) };
        let hand_back = self.due_for_ha(&doubts);
        self.record_requests(&start, &hand_back);
        let is_last = self.service.is_time_over || self.is_all_done();
        RoundDecision { node: self.node, failed, doubts, start, hand_back, is_last }
    }

    /// Whether the service has a guest from a person's command whose time is not over. The command
    /// would wait that long if it did the work itself.
    fn has_time_from_request(&self) -> bool {
        let node = &self.node;
        node.ledger.command_seen.is_none()
            && node.waiting().any(|(vmid, _)| self.now < node.ledger.request_time(vmid).end)
    }

    /// Adds the guests whose start failed without a note from the hook. Proxmox VE maps container
    /// volumes and cloud-init images before it calls the hook, and a guest may have no hook.
    fn add_failed_starts(&mut self) {
        if !self.service.was_ceph_late || self.node.ledger.is_past_boot {
            return;
        }
        for (&vmid, guest) in &self.node.guests {
            if !guest.is_on_ceph || self.node.ledger.entries.contains_key(&vmid) {
                continue;
            }
            // An entry with such an objection is closed at once, and root is told why.
            let is_of_interest = self.node.objection(vmid).is_none_or(|it| it.needs_attention());
            if is_of_interest && self.has_missed_start(vmid, guest) {
                let entry = LedgerEntry::waiting(Duration::ZERO, String::new());
                self.node.ledger.entries.insert(vmid, entry);
            }
        }
    }

    /// Whether the guest's start at boot is over, is going to fail, or will never be made.
    fn has_missed_start(&self, vmid: u32, guest: &GuestFacts) -> bool {
        let Some(start) = self.node.last_start(vmid) else {
            return guest.ha.is_none() && self.is_start_all_aborted();
        };
        if start.status == TaskStatus::Running {
            return self.disks.get(&vmid).is_some_and(DiskState::is_away);
        }
        true
    }

    /// Whether "Start all" has failed, and the starts that it began are over. It aborts if the node
    /// loses its quorum, and the later guests are never tried.
    fn is_start_all_aborted(&self) -> bool {
        let node = &self.node;
        let Some(start_all) = node.bulk_start(Starter::Boot) else { return false };
        matches!(start_all.status, TaskStatus::Failed(_))
            && !node.guests.keys().any(|vmid| node.is_starting(*vmid))
    }

    /// Returns the next state of a waiting guest, and adds a try that has failed to `failed`.
    fn advance(
        &self,
        vmid: u32,
        mut waiting: WaitingGuest,
        failed: &mut Vec<(u32, Option<String>)>,
    ) -> EntryState {
        let node = &self.node;
        if let Some(objection) = node.objection(vmid) {
            // The objection came too late, as when a bulk start is stopped after QEMU's launch.
            if node.has_started(vmid) {
                return closed(CloseReason::HasRun);
            }
            if self.may_still_start(vmid, &objection) {
                return EntryState::Waiting(waiting);
            }
            return closed(objection);
        }

        let is_on_ceph = node.guests.get(&vmid).is_some_and(|guest| guest.is_on_ceph);
        let disks = match self.disks.get(&vmid) {
            _ if !is_on_ceph => DiskState::Ready,
            Some(disks) => disks.clone(),
            // The guest has begun to wait since the check. It is left to the next round, if any.
            None if self.service.is_time_over => waiting.disks.clone(),
            None => return EntryState::Waiting(waiting),
        };
        self.record_disks(vmid, &mut waiting, disks);
        // Its start has failed, but its QEMU answers.
        if !waiting.disks.is_away() && node.runs(vmid) && self.before.runs(vmid) {
            return closed(CloseReason::HasRun);
        }

        if let Some(asked) = waiting.asked {
            match self.try_outcome(vmid, asked, &waiting.disks) {
                TryOutcome::UnderWay => {}
                TryOutcome::CutOffByCeph | TryOutcome::NotMade => waiting.asked = None,
                TryOutcome::DeferredAgain => self.pause_before_next_try(&mut waiting),
                TryOutcome::Failed(error) => {
                    self.pause_before_next_try(&mut waiting);
                    waiting.failures += 1;
                    // HA has made several tries of its own.
                    if waiting.failures >= TRIES || self.ha(vmid).is_some() {
                        return closed(CloseReason::Failed(error));
                    }
                    failed.push((vmid, error));
                }
            }
        }

        if self.has_living_client(&waiting) {
            return closed(CloseReason::InUse);
        }
        if !self.service.is_time_over {
            EntryState::Waiting(waiting)
        } else if node.is_by_person(vmid) {
            closed(CloseReason::CommandEnded)
        } else {
            closed(CloseReason::TimedOut)
        }
    }

    /// Counts each guest's delay, and gives the guest up if that is long and somebody has stepped
    /// in.
    fn leave_late_guests_to_person(&mut self) {
        let mut states = BTreeMap::new();
        for (vmid, waiting) in self.node.waiting() {
            let allowed_delay = self.node.allowed_delay(vmid, waiting);
            let delay = self.count_delay(vmid, waiting, allowed_delay);
            let state = if delay == StartDelay::Long
                && let Some(sign) = &self.node.ledger.attendance.sign
                && !self.may_be_coming_up(vmid, waiting)
            {
                closed(CloseReason::LeftToPerson { sign: sign.clone(), after: allowed_delay })
            } else {
                EntryState::Waiting(WaitingGuest { delay, allowed_delay, ..waiting.clone() })
            };
            states.insert(vmid, state);
        }
        self.set_states(states);
    }

    fn count_delay(&self, vmid: u32, waiting: &WaitingGuest, allowed: Duration) -> StartDelay {
        let short_until = match waiting.delay {
            StartDelay::Uncounted => {
                self.node.first_start(vmid).map_or(self.now, |task| task.begun) + allowed
            }
            StartDelay::ShortUntil(time) => (time + allowed).saturating_sub(waiting.allowed_delay),
            StartDelay::Long => return StartDelay::Long,
        };
        if self.now >= short_until && self.is_held_up(vmid, waiting) {
            StartDelay::Long
        } else {
            StartDelay::ShortUntil(short_until)
        }
    }

    /// Whether the guest has waited for more than its turn since the last round. That round may be
    /// long ago, for example if the node has had no quorum.
    fn is_held_up(&self, vmid: u32, waiting: &WaitingGuest) -> bool {
        let last_state = self.before.ledger.entries.get(&vmid).map(|entry| &entry.state);
        let was_ready =
            matches!(last_state, Some(EntryState::Waiting(it)) if it.disks == DiskState::Ready);
        if !was_ready || waiting.disks != DiskState::Ready {
            return true;
        }
        match waiting.asked {
            Some(_) => self.node.silent.contains(&vmid),
            None => !self.is_ready(vmid, waiting),
        }
    }

    /// Whether a start is under way that the service has asked for, or that Ceph no longer holds
    /// up. Its end shows whether there is anything to give up.
    fn may_be_coming_up(&self, vmid: u32, waiting: &WaitingGuest) -> bool {
        let is_starting = waiting.disks == DiskState::Ready && self.node.is_starting(vmid);
        waiting.asked.is_some() || is_starting || self.node.runs(vmid)
    }

    /// Gives up the guests that the service could start now, but whose place is taken. Returns
    /// those for which that cannot be ruled out.
    fn take_last_look(&mut self) -> BTreeMap<u32, Failure> {
        let mut ready = Vec::new();
        let mut doubts = BTreeMap::new();
        for (vmid, waiting) in self.node.waiting() {
            let is_up_to_service = matches!(self.ha(vmid), None | Some(HaState::GaveUp));
            if !is_up_to_service || !self.is_ready(vmid, waiting) {
                continue;
            }
            match &self.service.unread_sign {
                Some(failure) if waiting.delay == StartDelay::Long => {
                    doubts.insert(vmid, failure.clone());
                }
                _ => ready.push(vmid),
            }
        }
        let mut displaced = BTreeMap::new();
        for (vmid, occupant) in self.node.occupants(&ready) {
            match occupant {
                Reading::Known(None) => {}
                Reading::Known(Some(occupant)) => {
                    displaced.insert(vmid, closed(occupant));
                }
                Reading::Unknown(failure) => {
                    doubts.insert(vmid, failure);
                }
            }
        }
        self.set_states(displaced);
        doubts
    }

    fn set_states(&mut self, states: BTreeMap<u32, EntryState>) {
        for (vmid, state) in states {
            self.node.ledger.entries.entry(vmid).and_modify(|entry| entry.state = state);
        }
    }

    /// Records the state of the guest's disks, and since when they have been in it.
    fn record_disks(&self, vmid: u32, waiting: &mut WaitingGuest, disks: DiskState) {
        // While the guest is busy, the client is probably its task's or its own QEMU's.
        let is_own_client = matches!(disks, DiskState::InUse(_)) && self.node.is_busy(vmid);
        if discriminant(&disks) != discriminant(&waiting.disks) || is_own_client {
            waiting.since = self.now;
        }
        waiting.disks = disks;
    }

    /// Ends a try. The next is due once Ceph has dropped any client that this one has left.
    fn pause_before_next_try(&self, waiting: &mut WaitingGuest) {
        waiting.asked = None;
        waiting.since = self.now + self.service.watcher_grace;
    }

    /// Whether another client has kept a disk open for longer than a dead one could.
    fn has_living_client(&self, waiting: &WaitingGuest) -> bool {
        matches!(waiting.disks, DiskState::InUse(_))
            && self.checked >= waiting.since + self.service.watcher_grace * ALIVE_AFTER
    }

    /// Whether a start is under way that may succeed despite an objection. The guests of a stopped
    /// bulk start wait for each other's starts, so that root gets one mail about all of them.
    fn may_still_start(&self, vmid: u32, objection: &CloseReason) -> bool {
        let node = &self.node;
        if node.is_starting(vmid) || self.is_bulk_start_running() {
            return true;
        }
        *objection == CloseReason::BulkStartStopped
            && node.ledger.entries.keys().any(|other| node.is_starting(*other))
    }

    fn ha(&self, vmid: u32) -> Option<HaState> {
        self.node.guests.get(&vmid)?.ha
    }

    /// Evaluates the try that was asked for at that time, for a guest that does not run.
    fn try_outcome(&self, vmid: u32, asked: Duration, disks: &DiskState) -> TryOutcome {
        let node = &self.node;
        let start = node.last_start(vmid).filter(|task| task.begun >= asked);
        if disks.is_away() && start.is_some() {
            return TryOutcome::CutOffByCeph;
        }
        if !self.is_try_over(vmid) {
            return TryOutcome::UnderWay;
        }
        let was_deferred = node.notes.get(&vmid).is_some_and(|note| note.at >= asked);
        if let Some(start) = start {
            return if was_deferred { TryOutcome::DeferredAgain } else { failure_of(start) };
        }
        // An earlier service may have been killed before it sent its request.
        let may_be_unsent = asked < self.service.began;
        if was_deferred || may_be_unsent || node.is_busy(vmid) {
            return TryOutcome::NotMade;
        }
        match node.bulk_start(Starter::Deferred) {
            Some(bulk_start) if bulk_start.begun >= asked => failure_of(bulk_start),
            _ => TryOutcome::Failed(None),
        }
    }

    fn is_try_over(&self, vmid: u32) -> bool {
        let node = &self.node;
        // Only a check that began after a start had failed can show whether Ceph was the cause.
        if self.before.last_start(vmid) != node.last_start(vmid) {
            return false;
        }
        if node.is_starting(vmid) || node.silent.contains(&vmid) {
            return false;
        }
        match self.ha(vmid) {
            Some(state) => state == HaState::GaveUp,
            None => !self.is_bulk_start_running(),
        }
    }

    /// Whether our bulk start may still start guests. Its task takes precedence over its unit,
    /// because the unit hangs if the task is stopped in the web interface.
    fn is_bulk_start_running(&self) -> bool {
        let asked = self.node.ledger.asked.unwrap_or(Duration::ZERO);
        match self.node.bulk_start(Starter::Deferred) {
            Some(task) if task.begun >= asked => task.may_start_guests(),
            _ => self.units.has_bulk_start,
        }
    }

    /// Whether the guest's disks are ready, its next try is due, and nothing else is working on it.
    fn is_ready(&self, vmid: u32, waiting: &WaitingGuest) -> bool {
        let is_due = waiting.disks == DiskState::Ready && waiting.since <= self.now;
        let is_free = waiting.asked.is_none() && !self.node.is_busy(vmid) && !self.node.runs(vmid);
        is_due && is_free
    }

    /// Returns the guests to start now. Proxmox VE keeps the order within one bulk start, so a
    /// guest that is due takes the ready guests before it along.
    fn due_in_order(&self, doubts: &BTreeMap<u32, Failure>) -> Vec<u32> {
        let mut queue = Vec::new();
        for (vmid, waiting) in self.node.waiting() {
            let Some(guest) = self.node.guests.get(&vmid) else { continue };
            if guest.ha.is_none() {
                let is_ready = self.is_ready(vmid, waiting) && !doubts.contains_key(&vmid);
                queue.push(QueuedGuest { vmid, order: guest.order, waiting, is_ready });
            }
        }
        let (ready, late): (Vec<_>, Vec<_>) = queue.iter().partition(|guest| guest.is_ready);
        let mut due_orders = Vec::new();
        for guest in &ready {
            if !late.iter().any(|other| self.waits_for(guest, other)) {
                due_orders.push(guest.order);
            }
        }
        let Some(last_order) = due_orders.into_iter().max() else { return Vec::new() };
        ready.iter().filter(|guest| guest.order <= last_order).map(|guest| guest.vmid).collect()
    }

    /// Whether a ready guest waits for one that is not ready. It does if that one comes earlier:
    /// for a while, or until Ceph has dropped that guest's dead clients.
    fn waits_for(&self, ready: &QueuedGuest<'_>, late: &QueuedGuest<'_>) -> bool {
        if late.order >= ready.order {
            return false;
        }
        let may_have_dead_client = matches!(late.waiting.disks, DiskState::InUse(_))
            && self.checked < late.waiting.since + self.service.watcher_grace;
        may_have_dead_client || self.checked < ready.waiting.since + STARTUP_ORDER_WAIT
    }

    /// Returns the ready guests that HA has given up.
    fn due_for_ha(&self, doubts: &BTreeMap<u32, Failure>) -> Vec<u32> {
        let mut due = Vec::new();
        for (vmid, waiting) in self.node.waiting() {
            let is_ready = self.is_ready(vmid, waiting) && !doubts.contains_key(&vmid);
            if self.ha(vmid) == Some(HaState::GaveUp) && is_ready {
                due.push(vmid);
            }
        }
        due
    }

    /// Notes in the ledger that the service is about to ask for these starts.
    fn record_requests(&mut self, start: &[u32], hand_back: &[u32]) {
        for (vmid, entry) in &mut self.node.ledger.entries {
            let EntryState::Waiting(waiting) = &mut entry.state else { continue };
            if start.contains(vmid) || hand_back.contains(vmid) {
                waiting.asked = Some(self.now);
            }
        }
        if !start.is_empty() {
            self.node.ledger.asked = Some(self.now);
        }
    }

    /// Whether no guest waits, and Proxmox VE and HA have none left to try.
    fn is_all_done(&self) -> bool {
        let node = &self.node;
        let mut entries = node.ledger.entries.values();
        let is_any_waiting = entries.any(|entry| matches!(entry.state, EntryState::Waiting(_)));
        if is_any_waiting || self.is_booting() || self.is_bulk_start_running() {
            return false;
        }
        node.ledger.is_past_boot
            || node.guests.iter().all(|(vmid, guest)| self.is_settled(*vmid, guest))
    }

    /// Whether "Start all" may still start guests. Its unit also hangs after a stop in the web
    /// interface.
    fn is_booting(&self) -> bool {
        let node = &self.node;
        let has_stop_taken_effect =
            node.tasks.iter().any(|task| node.ends_episodes(task) && !task.may_start_guests());
        self.units.is_booting && !has_stop_taken_effect
    }

    /// Whether a guest that does not wait cannot come to need the service in this boot either.
    fn is_settled(&self, vmid: u32, guest: &GuestFacts) -> bool {
        let node = &self.node;
        if node.is_starting(vmid) {
            return false;
        }
        if node.runs(vmid) || node.objection(vmid).is_some() {
            return true;
        }
        // Only the next check can show whether its start has failed for lack of Ceph.
        let awaits_check =
            guest.is_on_ceph && node.last_start(vmid).is_some() && !self.disks.contains_key(&vmid);
        guest.ha != Some(HaState::Active) && !awaits_check
    }
}

fn closed(close_reason: CloseReason) -> EntryState {
    EntryState::Closed { close_reason, is_reported: false }
}

/// Counts a task that has not started the guest as a failed try.
fn failure_of(task: &TaskFacts) -> TryOutcome {
    match &task.status {
        TaskStatus::Failed(error) => TryOutcome::Failed(Some(error.clone())),
        _ => TryOutcome::Failed(None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::facts::boot::TaskKind;
    use crate::flow::deferred_starts::ledger::Ledger;

    fn task(kind: TaskKind, begun: u64, status: TaskStatus) -> TaskFacts {
        TaskFacts { kind, begun: Duration::from_secs(begun), status }
    }

    /// Guests 101 and 102 were deferred. A person stopped their bulk start while it started 101.
    fn after_a_stop(first_start: TaskStatus) -> NodeReading {
        let guest = GuestFacts { should_run: true, may_be_deferred: true, ..GuestFacts::default() };
        let waiting = LedgerEntry::waiting(Duration::ZERO, String::new());
        NodeReading {
            tasks: vec![
                task(TaskKind::BulkStart(None), 10, TaskStatus::Stopped),
                task(TaskKind::Start(101), 11, first_start),
            ],
            notes: BTreeMap::new(),
            guests: [101, 102].map(|vmid| (vmid, guest.clone())).into(),
            ledger: Ledger {
                entries: [101, 102].map(|vmid| (vmid, waiting.clone())).into(),
                bulk_starts: vec![(Duration::from_secs(10), Starter::Deferred)],
                ..Ledger::default()
            },
            silent: Default::default(),
            mounts: Ok(BTreeMap::new()),
        }
    }

    fn close_reasons(node: NodeReading) -> Vec<Option<CloseReason>> {
        let now = Duration::from_secs(20);
        let units = Units {
            has_quorum: true,
            is_shutting_down: false,
            is_booting: false,
            has_bulk_start: false,
        };
        let service = ServiceFacts {
            began: Duration::ZERO,
            watcher_grace: now,
            was_ceph_late: true,
            is_time_over: false,
            unread_sign: None,
        };
        let disks = BTreeMap::new();
        let round = Round { before: node.clone(), checked: now, disks, units, node, now, service };
        let close_reason = |entry: LedgerEntry| match entry.state {
            EntryState::Closed { close_reason, .. } => Some(close_reason),
            EntryState::Waiting(_) => None,
        };
        round.decide().node.ledger.entries.into_values().map(close_reason).collect()
    }

    #[test]
    fn a_guest_whose_start_outlives_the_stopped_bulk_start_is_not_said_to_stay_down() {
        let expected = [Some(CloseReason::HasRun), Some(CloseReason::BulkStartStopped)];
        assert_eq!(close_reasons(after_a_stop(TaskStatus::Done)), expected);
    }

    #[test]
    fn the_guests_of_a_stopped_bulk_start_are_given_up_together() {
        assert_eq!(close_reasons(after_a_stop(TaskStatus::Running)), [None, None]);
        let failed = after_a_stop(TaskStatus::Failed("not started".to_owned()));
        assert_eq!(close_reasons(failed), [const { Some(CloseReason::BulkStartStopped) }; 2]);
    }

    #[test]
    fn a_guest_that_never_had_its_turn_is_down_once_the_start_of_all_guests_is_stopped() {
        let mut node = after_a_stop(TaskStatus::Done);
        node.ledger.entries.clear();
        node.ledger.bulk_starts[0].1 = Starter::Boot;
        assert_eq!(node.status(true).down, [(102, Some(CloseReason::BulkStartStopped))].into());
        node.tasks[0].status = TaskStatus::Running;
        assert_eq!(node.status(true).down, BTreeMap::new());
    }
}
