//! A snapshot of the node's tasks, guests and deferred starts. Querying it does no I/O.

use crate::facts::boot::{
    ConfigLock, GuestFacts, HaState, Starter, TaskFacts, TaskKind, TaskStatus,
};
use crate::flow::deferred_starts::ledger::{
    CloseReason, EntryState, HookNote, Ledger, LedgerEntry, WaitingGuest,
};
use crate::flow::world::{BootStatus, NodeReader};
use crate::settings::{GuestSettings, Mode};
use anyhow::Result;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Restricts what may be done for a guest to what its settings allow.
pub fn apply_settings(facts: &mut GuestFacts, settings: &GuestSettings) {
    facts.should_run &= settings.mode != Mode::Off;
    facts.may_be_deferred = settings.mode.acts() && !settings.late_start.is_zero();
}

/// Whether the guest's last start has failed or was stopped. A QEMU process then does not prove
/// that the VM runs: one that waits for Ceph outlives its start, and usually exits when Ceph is
/// back.
pub fn has_failed_to_start(tasks: &[TaskFacts], vmid: u32) -> bool {
    let last = tasks.iter().rfind(|task| task.may_have_launched(vmid));
    last.is_some_and(|task| matches!(task.status, TaskStatus::Failed(_) | TaskStatus::Stopped))
}

#[derive(Clone)]
pub struct NodeReading {
    pub tasks: Vec<TaskFacts>,
    pub notes: BTreeMap<u32, HookNote>,
    pub guests: BTreeMap<u32, GuestFacts>,
    /// The service's ledger, with the notes and bulk starts that it has not seen yet.
    pub ledger: Ledger,
    /// The VMs whose failed start has left a QEMU that does not answer. Only
    /// [`NodeReading::read_with_qemus`] looks for them.
    pub silent: BTreeSet<u32>,
}

impl NodeReading {
    /// Reads each writer before its output: the service's ledger, then the tasks it requested, then
    /// the notes from their hooks. So if a task is seen as finished, all its notes are seen too.
    pub fn read(reader: &impl NodeReader) -> Result<Self> {
        let mut ledger = reader.ledger()?;
        let tasks = reader.tasks();
        let notes = reader.notes()?;
        let guests = reader.guests()?;
        for (vmid, note) in &notes {
            if ledger.entries.get(vmid).is_none_or(|entry| entry.episode < note.episode) {
                ledger
                    .entries
                    .insert(*vmid, LedgerEntry::waiting(note.episode, note.reason.clone()));
            }
        }
        record_bulk_starts(&mut ledger, &tasks);
        Ok(Self { tasks, notes, guests, ledger, silent: BTreeSet::new() })
    }

    /// Also asks each QEMU that a failed start has left behind. A hook does not do this, because a
    /// QEMU that does not answer would delay its start.
    pub fn read_with_qemus(reader: &impl NodeReader) -> Result<Self> {
        let mut node = Self::read(reader)?;
        let mut vmids = Vec::from_iter(node.guests.keys().copied());
        vmids.retain(|vmid| node.is_left_by_failed_start(*vmid));
        if vmids.is_empty() {
            return Ok(node);
        }
        node.silent = reader.silent_vms(&vmids);
        if node.silent.len() < vmids.len() {
            // An answer may come from a QEMU that a backup has started since the guests were read.
            // The backup locks the guest first.
            let later = reader.guests()?;
            for (vmid, guest) in &mut node.guests {
                guest.lock = guest.lock.or(later.get(vmid).and_then(|guest| guest.lock));
            }
        }
        Ok(node)
    }

    /// Whether the guest has a process, but has not been seen to run in its episode.
    fn is_left_by_failed_start(&self, vmid: u32) -> bool {
        self.runs(vmid)
            && has_failed_to_start(&self.tasks, vmid)
            && !self.has_started(vmid)
            && self.objection(vmid) != Some(CloseReason::HasRun)
    }

    /// Returns the reason, if any, why a guest must not be started automatically.
    pub fn objection(&self, vmid: u32) -> Option<CloseReason> {
        let entry = self.ledger.entries.get(&vmid);
        if let Some(LedgerEntry { state: EntryState::Closed { close_reason, .. }, .. }) = entry {
            return Some(close_reason.clone());
        }
        let Some(guest) = self.guests.get(&vmid) else { return Some(CloseReason::Gone) };
        let episode = self.episode(vmid);
        let by_task = |task: &TaskFacts| match (task.kind, &task.status) {
            (TaskKind::Start(id), TaskStatus::Done) if id == vmid => Some(CloseReason::HasRun),
            (TaskKind::Start(id), TaskStatus::Stopped) if id == vmid => {
                Some(CloseReason::StartStopped)
            }
            (TaskKind::Stop(id), _) if id == vmid => Some(CloseReason::GuestStopped),
            _ if guest.ha.is_none() && self.ends_episodes(task) => {
                Some(CloseReason::BulkStartStopped)
            }
            _ => None,
        };
        let is_wanted =
            guest.should_run && (guest.may_be_deferred || entry.is_some_and(|e| e.by_person));
        let sharer = guest.sharers.iter().find(|it| it.runs || it.written >= Some(episode));
        let mut tasks = self.tasks.iter().filter(|task| task.begun >= episode);
        tasks
            .find_map(by_task)
            .or((!is_wanted).then_some(CloseReason::Unwanted))
            .or(sharer.map(|sharer| CloseReason::SharesDisk(sharer.vmid)))
            .or(guest.mapped.map(CloseReason::Mapped))
    }

    /// Whether a task is the boot's "Start all" or our own bulk start, and was stopped.
    pub fn ends_episodes(&self, task: &TaskFacts) -> bool {
        matches!((task.kind, &task.status), (TaskKind::BulkStart(_), TaskStatus::Stopped))
            && self.ledger.starter_at(task.begun) != Some(Starter::Person)
    }

    fn episode(&self, vmid: u32) -> Duration {
        self.ledger.entries.get(&vmid).map_or(Duration::ZERO, |entry| entry.episode)
    }

    /// Returns the guests that are waiting according to the ledger and still have no objection.
    pub fn waiting(&self) -> impl Iterator<Item = (u32, &WaitingGuest)> {
        self.ledger.entries.iter().filter_map(|(vmid, entry)| match &entry.state {
            EntryState::Waiting(waiting) if self.objection(*vmid).is_none() => {
                Some((*vmid, waiting))
            }
            _ => None,
        })
    }

    /// The guest's last start in its episode.
    pub fn last_start(&self, vmid: u32) -> Option<&TaskFacts> {
        let last = self.tasks.iter().rfind(|task| task.kind == TaskKind::Start(vmid));
        last.filter(|task| task.begun >= self.episode(vmid))
    }

    fn is_running(&self, kind: TaskKind) -> bool {
        self.tasks.iter().any(|task| task.kind == kind && task.status == TaskStatus::Running)
    }

    pub fn is_starting(&self, vmid: u32) -> bool {
        self.is_running(TaskKind::Start(vmid))
    }

    /// Whether a start would fail now, because of a task or of the QEMU that a failed one has left.
    pub fn is_busy(&self, vmid: u32) -> bool {
        self.is_held_by_task(vmid) || self.silent.contains(&vmid)
    }

    fn is_held_by_task(&self, vmid: u32) -> bool {
        self.is_starting(vmid)
            || match self.guests.get(&vmid).and_then(|guest| guest.lock) {
                Some(ConfigLock::Backup) => self.is_running(TaskKind::Backup),
                lock => lock.is_some(),
            }
    }

    /// Whether the guest runs, and not just for a backup, in a start that may still fail, or as a
    /// QEMU that does not answer after a failed one.
    pub fn runs(&self, vmid: u32) -> bool {
        self.guests.get(&vmid).is_some_and(|guest| {
            let is_sure = guest.lock != Some(ConfigLock::Backup)
                && !self.is_starting(vmid)
                && !self.silent.contains(&vmid);
            guest.has_process && (is_sure || self.has_started(vmid))
        })
    }

    /// Whether a start of the guest has succeeded in its episode.
    pub fn has_started(&self, vmid: u32) -> bool {
        let mut tasks = self.tasks.iter().filter(|task| task.begun >= self.episode(vmid));
        tasks.any(|task| task.kind == TaskKind::Start(vmid) && task.status == TaskStatus::Done)
    }

    /// The last bulk start that this starter asked for.
    pub fn bulk_start(&self, starter: Starter) -> Option<&TaskFacts> {
        let mut all = self.tasks.iter().filter(|task| matches!(task.kind, TaskKind::BulkStart(_)));
        all.rfind(|task| self.ledger.starter_at(task.begun) == Some(starter))
    }

    /// Whether this starter's bulk start will give each of its guests a turn. A stopped one will
    /// not, although it [may still start some](TaskFacts::may_start_guests).
    pub fn is_bulk_start_running(&self, starter: Starter) -> bool {
        self.bulk_start(starter).is_some_and(|task| task.status == TaskStatus::Running)
    }

    /// Returns the guests that should run but are stopped, unless Proxmox VE or HA is about to
    /// start them. Each comes with the objection that would remain if a user requested its start
    /// `now`.
    pub fn startable(mut self, now: Duration) -> Vec<(u32, Option<CloseReason>)> {
        let is_booting = self.is_bulk_start_running(Starter::Boot);
        let is_startable = |(vmid, guest): &(&u32, &GuestFacts)| {
            let has_had_turn = match guest.ha {
                Some(state) => state == HaState::GaveUp,
                None => !is_booting || self.last_start(**vmid).is_some(),
            };
            let is_down = !guest.has_process || self.silent.contains(vmid);
            guest.should_run && has_had_turn && is_down && !self.is_held_by_task(**vmid)
        };
        let vmids: Vec<u32> = self.guests.iter().filter(is_startable).map(|it| *it.0).collect();
        self.ledger.open_episodes(&vmids, now);
        vmids.into_iter().map(|vmid| (vmid, self.objection(vmid))).collect()
    }

    /// How the guests are doing. If the service does not run, no guest waits.
    pub fn status(&self, service_runs: bool) -> BootStatus {
        let mut status = BootStatus::default();
        let waiting = self.waiting().filter(|(vmid, _)| service_runs && !self.runs(*vmid));
        status.waiting = waiting.map(|(vmid, waiting)| (vmid, waiting.disks.clone())).collect();
        // If "Start all" is stopped or fails, the remaining guests never get their turn.
        let is_boot_cut_short = self
            .bulk_start(Starter::Boot)
            .is_some_and(|task| matches!(task.status, TaskStatus::Stopped | TaskStatus::Failed(_)));
        for (&vmid, guest) in self.guests.iter().filter(|(_, guest)| guest.should_run) {
            status.wanted += 1;
            status.running += usize::from(self.runs(vmid));
            let has_entry = self.ledger.entries.contains_key(&vmid);
            let is_left_out =
                is_boot_cut_short && guest.ha.is_none() && self.last_start(vmid).is_none();
            let close_reason = self.objection(vmid).filter(|_| has_entry || is_left_out);
            let has_run = self.has_started(vmid) || close_reason == Some(CloseReason::HasRun);
            let is_to_come = status.waiting.contains_key(&vmid)
                || self.is_starting(vmid)
                || guest.ha == Some(HaState::Active);
            let was_due = has_entry || is_left_out || self.last_start(vmid).is_some();
            if was_due && !has_run && !is_to_come && !self.runs(vmid) {
                status.down.insert(vmid, close_reason);
            }
            let is_listed = status.waiting.contains_key(&vmid) || status.down.contains_key(&vmid);
            if is_listed && self.silent.contains(&vmid) {
                status.silent.insert(vmid);
            }
        }
        status
    }
}

/// Records the initiator of each bulk start. A task that ended before its initiator could be read
/// is attributed to the service or the boot, if their bulk start has not been seen yet.
fn record_bulk_starts(ledger: &mut Ledger, tasks: &[TaskFacts]) {
    let mut unread = Vec::new();
    for task in tasks {
        match task.kind {
            TaskKind::BulkStart(_) if ledger.starter_at(task.begun).is_some() => {}
            TaskKind::BulkStart(Some(starter)) => ledger.bulk_starts.push((task.begun, starter)),
            TaskKind::BulkStart(None) => unread.push(task),
            _ => {}
        }
    }
    let is_known =
        |starter, since| ledger.bulk_starts.iter().any(|it| it.0 >= since && it.1 == starter);
    let asked = ledger.asked.filter(|asked| !is_known(Starter::Deferred, *asked));
    let lacks_boot = !ledger.is_start_all_over && !is_known(Starter::Boot, Duration::ZERO);
    ledger.bulk_starts.extend(unread.iter().map(|task| match asked {
        // A successful task changes nothing, and must not mask a bulk start that is still to come.
        _ if task.status == TaskStatus::Done => (task.begun, Starter::Person),
        Some(asked) if task.begun >= asked => (task.begun, Starter::Deferred),
        _ if lacks_boot => (task.begun, Starter::Boot),
        _ => (task.begun, Starter::Person),
    }));
}
