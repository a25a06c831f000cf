//! One round of the deferred start service: updates each guest's ledger entry and picks the guests
//! to start now. No I/O.

use crate::facts::boot::{HaState, Starter, TaskFacts, TaskStatus, Units};
use crate::flow::deferred_starts::ledger::{
    CloseReason, DiskState, EntryState, LedgerEntry, WaitingGuest,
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
}

pub struct RoundDecision {
    /// The node's state, with the updated ledger.
    pub node: NodeReading,
    /// The tries that have failed and will be repeated, with Proxmox VE's error.
    pub failed: Vec<(u32, Option<String>)>,
    pub start: Vec<u32>,
    pub hand_back: Vec<u32>,
    pub is_last: bool,
}

impl Round {
    pub fn decide(mut self) -> RoundDecision {
        self.node.ledger.is_start_all_over |= !self.units.is_booting;
        // A guest that is given up would still be started by the bulk start that has it.
        self.service.is_time_over &= !self.is_bulk_start_running();
        self.add_failed_starts();
        let mut failed = Vec::new();
        for (vmid, entry) in self.node.ledger.entries.clone() {
            let EntryState::Waiting(waiting) = entry.state else { continue };
            let state = match self.advance(vmid, waiting, &mut failed) {
                Ok(waiting) => EntryState::Waiting(waiting),
                Err(close_reason) => EntryState::Closed { close_reason, is_reported: false },
            };
            self.node.ledger.entries.insert(vmid, LedgerEntry { state, ..entry });
        }
        let start = if self.is_bulk_start_running() { Vec::new() } else { self.due_in_order() };
        let ready = self.node.waiting().filter(|(vmid, it)| self.ready_since(*vmid, it).is_some());
        let ready = ready.map(|(vmid, _)| vmid);
        let hand_back: Vec<u32> =
            ready.filter(|it| self.ha(*it) == Some(HaState::GaveUp)).collect();
        for (vmid, entry) in &mut self.node.ledger.entries {
            let EntryState::Waiting(waiting) = &mut entry.state else { continue };
            if start.contains(vmid) || hand_back.contains(vmid) {
                waiting.asked = Some(self.now);
            }
        }
        if !start.is_empty() {
            self.node.ledger.asked = Some(self.now);
        }
        let is_last = self.service.is_time_over || self.is_all_done();
        RoundDecision { node: self.node, failed, start, hand_back, is_last }
    }

    /// Adds the guests whose start failed without a note from the hook. Proxmox VE maps container
    /// volumes and cloud-init images before it calls the hook, and a guest may have no hook.
    fn add_failed_starts(&mut self) {
        let Self { disks, node, service, .. } = self;
        if !service.was_ceph_late || node.ledger.is_past_boot {
            return;
        }
        // "Start all" aborts if the node loses its quorum, and the later guests are never tried.
        let boot = node.bulk_start(Starter::Boot);
        let is_aborted = boot.is_some_and(|task| matches!(task.status, TaskStatus::Failed(_)))
            && !node.guests.keys().any(|vmid| node.is_starting(*vmid));
        for (&vmid, guest) in node.guests.iter().filter(|(_, guest)| guest.is_on_ceph) {
            let has_failed = match node.last_start(vmid).map(|task| &task.status) {
                Some(TaskStatus::Running) => disks.get(&vmid).is_some_and(DiskState::is_away),
                Some(_) => true,
                None => is_aborted && guest.ha.is_none(),
            };
            if has_failed && node.objection(vmid).is_none_or(|it| it.needs_attention()) {
                let entry = || LedgerEntry::waiting(Duration::ZERO, String::new());
                node.ledger.entries.entry(vmid).or_insert_with(entry);
            }
        }
    }

    /// Returns the guest's new waiting state, or the reason to close its entry.
    fn advance(
        &self,
        vmid: u32,
        mut waiting: WaitingGuest,
        failed: &mut Vec<(u32, Option<String>)>,
    ) -> Result<WaitingGuest, CloseReason> {
        let Self { node, now, .. } = self;
        match node.objection(vmid) {
            None => {}
            // The objection came too late, as when a bulk start is stopped after QEMU's launch.
            Some(_) if node.has_started(vmid) => return Err(CloseReason::HasRun),
            Some(close_reason) if self.may_still_start(vmid, &close_reason) => return Ok(waiting),
            Some(close_reason) => return Err(close_reason),
        }
        let is_on_ceph = node.guests.get(&vmid).is_some_and(|guest| guest.is_on_ceph);
        let checked_state =
            if is_on_ceph { self.disks.get(&vmid) } else { Some(&DiskState::Ready) };
        let Some(disks) =
            checked_state.or(self.service.is_time_over.then_some(&waiting.disks)).cloned()
        else {
            return Ok(waiting);
        };
        // While the guest is busy, the client is probably its task's or its own QEMU's.
        let is_own_client = matches!(disks, DiskState::InUse(_)) && node.is_busy(vmid);
        if discriminant(&disks) != discriminant(&waiting.disks) || is_own_client {
            waiting.since = *now;
        }
        waiting.disks = disks;
        if waiting.disks.is_away() {
            // An attempt that is under way fails because Ceph is unavailable, so it does not count.
            waiting.asked.take_if(|asked| self.start_since(vmid, *asked).is_some());
        } else if node.runs(vmid) && self.before.runs(vmid) {
            // Its start has failed, but its QEMU answers.
            return Err(CloseReason::HasRun);
        }
        if let Some(asked) = waiting.asked.take_if(|_| self.is_try_over(vmid)) {
            let failure = self.failure(vmid, asked);
            if failure.is_some() || self.start_since(vmid, asked).is_some() {
                waiting.since = *now + self.service.watcher_grace;
            }
            if let Some(error) = failure {
                waiting.failures += 1;
                if waiting.failures >= TRIES || self.ha(vmid).is_some() {
                    return Err(CloseReason::Failed(error));
                }
                failed.push((vmid, error));
            }
        }
        let is_alive = self.checked >= waiting.since + self.service.watcher_grace * ALIVE_AFTER;
        match waiting.disks {
            DiskState::InUse(_) if is_alive => Err(CloseReason::InUse),
            _ if self.service.is_time_over => Err(CloseReason::TimedOut),
            _ => Ok(waiting),
        }
    }

    /// Whether a start is under way that may succeed despite an objection. The guests of a stopped
    /// bulk start wait for each other's starts, so that root gets one mail about all of them.
    fn may_still_start(&self, vmid: u32, objection: &CloseReason) -> bool {
        let Self { node, .. } = self;
        let is_any_starting = || node.ledger.entries.keys().any(|other| node.is_starting(*other));
        node.is_starting(vmid)
            || self.is_bulk_start_running()
            || *objection == CloseReason::BulkStartStopped && is_any_starting()
    }

    fn ha(&self, vmid: u32) -> Option<HaState> {
        self.node.guests.get(&vmid)?.ha
    }

    fn start_since(&self, vmid: u32, asked: Duration) -> Option<&TaskFacts> {
        self.node.last_start(vmid).filter(|task| task.begun >= asked)
    }

    fn is_try_over(&self, vmid: u32) -> bool {
        // Only a check that began after a start had failed can show whether Ceph was the cause.
        self.before.last_start(vmid) == self.node.last_start(vmid)
            && !self.node.is_starting(vmid)
            && !self.node.silent.contains(&vmid)
            && self.ha(vmid).map_or(!self.is_bulk_start_running(), |ha| ha == HaState::GaveUp)
    }

    /// Evaluates an attempt that left the guest stopped. Returns `None` if it does not count as a
    /// failure, and otherwise Proxmox VE's error, if any.
    fn failure(&self, vmid: u32, asked: Duration) -> Option<Option<String>> {
        let node = &self.node;
        let start = self.start_since(vmid, asked);
        let was_deferred = node.notes.get(&vmid).is_some_and(|note| note.at >= asked);
        let was_left_out = start.is_none() && (asked < self.service.began || node.is_busy(vmid));
        if was_deferred || was_left_out {
            return None;
        }
        let bulk_start = node.bulk_start(Starter::Deferred).filter(|task| task.begun >= asked);
        Some(match start.or(bulk_start).map(|task| &task.status) {
            Some(TaskStatus::Failed(error)) => Some(error.clone()),
            _ => None,
        })
    }

    /// Whether our bulk start may still start guests. Its task takes precedence over its unit,
    /// because the unit hangs if the task is stopped in the web interface.
    fn is_bulk_start_running(&self) -> bool {
        let Self { node, units, .. } = self;
        let task = node.bulk_start(Starter::Deferred);
        match task.filter(|task| Some(task.begun) >= node.ledger.asked) {
            Some(task) => task.may_start_guests(),
            None => units.has_bulk_start,
        }
    }

    /// Returns the time since which the guest has been ready to start, or `None` if it is not
    /// ready.
    fn ready_since(&self, vmid: u32, waiting: &WaitingGuest) -> Option<Duration> {
        let is_ready = waiting.disks == DiskState::Ready && waiting.since <= self.now;
        let is_free = waiting.asked.is_none() && !self.node.is_busy(vmid) && !self.node.runs(vmid);
        (is_ready && is_free).then_some(waiting.since)
    }

    /// The guests to start now. Proxmox VE keeps the order within one bulk start, so a ready guest
    /// only waits for earlier ones that are not ready: for a while, or until Ceph has dropped their
    /// dead clients.
    fn due_in_order(&self) -> Vec<u32> {
        let queue = self.node.waiting().filter_map(|(vmid, waiting)| {
            let guest = self.node.guests.get(&vmid).filter(|guest| guest.ha.is_none())?;
            Some((vmid, guest.order, waiting, self.ready_since(vmid, waiting)))
        });
        let queue: Vec<_> = queue.collect();
        let is_due = |order: u32, since: Duration| {
            let mut late = queue.iter().filter(|(_, it, _, ready)| *it < order && ready.is_none());
            late.all(|(_, _, waiting, _)| {
                let may_be_dead = matches!(waiting.disks, DiskState::InUse(_))
                    && self.checked < waiting.since + self.service.watcher_grace;
                !may_be_dead && self.checked >= since + STARTUP_ORDER_WAIT
            })
        };
        let ready = queue.iter().filter_map(|(vmid, order, _, at)| Some((*vmid, *order, (*at)?)));
        let due = ready.clone().filter(|(_, order, since)| is_due(*order, *since));
        let last_due_order = due.map(|(_, order, _)| order).max();
        ready
            .filter(|(_, order, _)| Some(*order) <= last_due_order)
            .map(|(vmid, ..)| vmid)
            .collect()
    }

    /// Whether no guest waits, and Proxmox VE and HA have none left to try.
    fn is_all_done(&self) -> bool {
        let Self { node, units, .. } = self;
        let is_waiting = |entry: &LedgerEntry| matches!(entry.state, EntryState::Waiting(_));
        // After a stop in the web interface this unit hangs too.
        let has_stop_taken_effect =
            node.tasks.iter().any(|task| node.ends_episodes(task) && !task.may_start_guests());
        let is_booting = units.is_booting && !has_stop_taken_effect;
        let is_settled = |vmid: u32| {
            let guest = &node.guests[&vmid];
            let is_unchecked = guest.is_on_ceph && !self.disks.contains_key(&vmid);
            let may_come = guest.ha == Some(HaState::Active)
                || node.last_start(vmid).is_some() && is_unchecked;
            !node.is_starting(vmid)
                && (!may_come || node.runs(vmid) || node.objection(vmid).is_some())
        };
        !node.ledger.entries.values().any(is_waiting)
            && !is_booting
            && !self.is_bulk_start_running()
            && (node.ledger.is_past_boot || node.guests.keys().copied().all(is_settled))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::facts::boot::{GuestFacts, TaskKind};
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
