//! One round of the service: what becomes of each guest, and which ones start now. Pure.

use super::node::NodeReading;
use crate::journal::ledger::{Closure, DiskState, EntryState, LedgerEntry, Starter, WaitingGuest};
use crate::observe::boot_facts::{HaState, TaskFacts, TaskStatus, Units};
use std::collections::BTreeMap;
use std::mem::discriminant;
use std::time::Duration;

/// How often Proxmox VE is asked for a start that fails although Ceph serves the disks.
const TRIES: u32 = 3;
/// A client that keeps a disk open for this many times `watcher_grace` is alive. Dead clients stay
/// longer than usual while Ceph recovers.
const ALIVE_AFTER: u32 = 5;
/// How long a ready guest waits for an earlier one: one dead pool must not keep the others down.
const FOR_EARLIER: Duration = Duration::from_secs(20);

/// All that a decision rests on, in the order in which it was read.
pub struct Round {
    /// The guests that ran before the check. A process that only the last reading shows may belong
    /// to a start that began after the tasks were read.
    pub were_running: Vec<u32>,
    /// When the check of the disks began.
    pub checked: Duration,
    pub disks: BTreeMap<u32, DiskState>,
    pub units: Units,
    pub node: NodeReading,
    pub now: Duration,
    pub service: ServiceFacts,
}

pub struct ServiceFacts {
    /// When this process began. An earlier one may have been killed before it made its request.
    pub began: Duration,
    pub watcher_grace: Duration,
    pub was_ceph_late: bool,
    pub is_time_over: bool,
}

pub struct RoundDecision {
    /// The reading, with the new ledger.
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
        self.add_failed_starts();
        let mut failed = Vec::new();
        for (vmid, entry) in self.node.ledger.entries.clone() {
            let EntryState::Waiting(waiting) = entry.state else { continue };
            let state = match self.advance(vmid, waiting, &mut failed) {
                Ok(waiting) => EntryState::Waiting(waiting),
                Err(closure) => EntryState::Closed { closure, is_reported: false },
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

    /// Adds the guests whose start fails without a note of the hook. Proxmox VE maps a container's
    /// volumes and a cloud-init image before it calls the hook, and a guest may have no hook.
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

    /// Returns how a guest goes on waiting, or why it does not.
    fn advance(
        &self,
        vmid: u32,
        mut waiting: WaitingGuest,
        failed: &mut Vec<(u32, Option<String>)>,
    ) -> Result<WaitingGuest, Closure> {
        let Self { node, now, .. } = self;
        if let Some(closure) = node.objection(vmid) {
            // A start that is under way may still succeed, if the guest has no hook to stop it.
            let is_under_way = node.is_starting(vmid) || self.is_bulk_start_running();
            return if is_under_way && closure != Closure::HasRun {
                Ok(waiting)
            } else {
                Err(closure)
            };
        }
        let is_on_ceph = node.guests.get(&vmid).is_some_and(|guest| guest.is_on_ceph);
        let seen = if is_on_ceph { self.disks.get(&vmid) } else { Some(&DiskState::Ready) };
        let Some(disks) = seen.or(self.service.is_time_over.then_some(&waiting.disks)).cloned()
        else {
            return Ok(waiting);
        };
        // The client of a task that works on the guest is no stranger.
        let is_own_client = matches!(disks, DiskState::InUse(_)) && node.is_busy(vmid);
        if discriminant(&disks) != discriminant(&waiting.disks) || is_own_client {
            waiting.since = *now;
        }
        waiting.disks = disks;
        if waiting.disks.is_away() {
            // A try that has begun fails for want of Ceph, and does not count.
            waiting.asked.take_if(|asked| self.start_since(vmid, *asked).is_some());
        } else if node.runs(vmid) && self.were_running.contains(&vmid) {
            // A QEMU whose start has timed out goes on once Ceph is back.
            return Err(Closure::HasRun);
        }
        if let Some(asked) = waiting.asked.take_if(|_| self.is_try_over(vmid)) {
            let failure = self.failure(vmid, asked);
            if failure.is_some() || self.start_since(vmid, asked).is_some() {
                waiting.since = *now + self.service.watcher_grace;
            }
            if let Some(error) = failure {
                waiting.failures += 1;
                if waiting.failures >= TRIES || self.ha(vmid).is_some() {
                    return Err(Closure::Failed(error));
                }
                failed.push((vmid, error));
            }
        }
        let is_alive = self.checked >= waiting.since + self.service.watcher_grace * ALIVE_AFTER;
        match waiting.disks {
            DiskState::InUse(_) if is_alive => Err(Closure::InUse),
            _ if self.service.is_time_over => Err(Closure::TimedOut),
            _ => Ok(waiting),
        }
    }

    fn ha(&self, vmid: u32) -> Option<HaState> {
        self.node.guests.get(&vmid)?.ha
    }

    fn start_since(&self, vmid: u32, asked: Duration) -> Option<&TaskFacts> {
        self.node.last_start(vmid).filter(|task| task.begun >= asked)
    }

    fn is_try_over(&self, vmid: u32) -> bool {
        !self.node.is_starting(vmid)
            && self.ha(vmid).map_or(!self.is_bulk_start_running(), |ha| ha == HaState::GaveUp)
    }

    /// Judges a try after which the guest is down. Returns `None` if it does not count, and
    /// otherwise Proxmox VE's error if there is one.
    fn failure(&self, vmid: u32, asked: Duration) -> Option<Option<String>> {
        let (node, start) = (&self.node, self.start_since(vmid, asked));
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

    /// After a stop in the web interface the unit hangs, so its task has the last word.
    fn is_bulk_start_running(&self) -> bool {
        let Self { node, units, .. } = self;
        let task = node.bulk_start(Starter::Deferred);
        match task.filter(|task| Some(task.begun) >= node.ledger.asked) {
            Some(task) => task.status == TaskStatus::Running,
            None => units.has_bulk_start,
        }
    }

    /// Since when a guest could be started; `None` if it cannot be now.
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
                !may_be_dead && self.checked >= since + FOR_EARLIER
            })
        };
        let ready = queue.iter().filter_map(|(vmid, order, _, at)| Some((*vmid, *order, (*at)?)));
        let due = ready.clone().filter(|(_, order, since)| is_due(*order, *since));
        let last = due.map(|(_, order, _)| order).max();
        ready.filter(|(_, order, _)| Some(*order) <= last).map(|(vmid, ..)| vmid).collect()
    }

    /// Whether no guest waits, and Proxmox VE and HA have none left to try.
    fn is_all_done(&self) -> bool {
        let Self { node, units, .. } = self;
        let is_waiting = |entry: &LedgerEntry| matches!(entry.state, EntryState::Waiting(_));
        // After a stop in the web interface this unit hangs too.
        let is_booting = units.is_booting && !node.tasks.iter().any(|it| node.ends_episodes(it));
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
