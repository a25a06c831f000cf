//! A snapshot of the node's tasks, guests and deferred starts. Querying it does no I/O.

use crate::facts::boot::{
    ConfigLock, GuestFacts, HaState, Starter, TaskFacts, TaskKind, TaskStatus,
};
use crate::flow::deferred_starts::ledger::{
    CloseReason, EntryState, HookNote, Ledger, LedgerEntry, PersonRequest, RequestTime, StartDelay,
    WaitingGuest,
};
use crate::flow::world::{BootStatus, MountScan, NodeReader, StartOutlook};
use crate::settings::{GuestSettings, Mode};
use anyhow::Result;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Restricts what may be done for a guest to what its settings allow.
pub fn apply_settings(facts: &mut GuestFacts, settings: &GuestSettings) {
    facts.should_run &= settings.mode != Mode::Off;
    facts.may_be_deferred = settings.mode.acts() && !settings.late_start.is_zero();
    facts.leave_to_person_after = Some(settings.leave_to_person_after);
    for disk in &mut facts.claims.disks {
        disk.is_listed_as_shared = settings.shared_disks.contains(&disk.key);
    }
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
    /// The service's ledger, with the request, notes and bulk starts that it has not seen yet.
    pub ledger: Ledger,
    /// The VMs whose failed start has left a QEMU that does not answer. Only
    /// [`NodeReading::read_with_qemus`] looks for them.
    pub silent: BTreeSet<u32>,
    /// The mounts of the devices of those guests for which [`NodeReading::read_mounts`] has looked.
    pub mounts: MountScan,
}

impl NodeReading {
    /// Reads each writer before its output: the service's ledger, then the tasks it requested, then
    /// the notes from their hooks. So if a task is seen as finished, all its notes are seen too.
    pub fn read(reader: &impl NodeReader) -> Result<Self> {
        let mut ledger = reader.ledger()?;
        if ledger.command_seen.is_some() && !reader.service_runs() {
            ledger.close_after_command();
        }
        let tasks = reader.tasks();
        let notes = reader.notes()?;
        let guests = reader.guests()?;
        if let Some(request) = reader.request()? {
            ledger.open_episodes(&request);
        }
        record_bulk_starts(&mut ledger, &tasks);
        let (silent, mounts) = (BTreeSet::new(), Ok(BTreeMap::new()));
        let mut node = Self { tasks, notes, guests, ledger, silent, mounts };
        for (&vmid, note) in &node.notes {
            if let Some(entry) = node.entry_opened_by(vmid, note) {
                node.ledger.entries.insert(vmid, entry);
            }
        }
        Ok(node)
    }

    /// Returns the guest's new entry, if the note opens an episode.
    fn entry_opened_by(&self, vmid: u32, note: &HookNote) -> Option<LedgerEntry> {
        let earlier = self.ledger.entries.get(&vmid);
        if earlier.is_some_and(|it| it.episode >= note.episode) || self.waits_for_person(vmid) {
            return None;
        }
        let mut entry = LedgerEntry::waiting(note.episode, note.reason.clone());
        // Each of HA's tries has an episode of its own, but they are all in the same outage.
        if let Some(earlier) = earlier
            && let EntryState::Waiting(before) = &earlier.state
            && let EntryState::Waiting(waiting) = &mut entry.state
            && !self.has_started(vmid)
        {
            (waiting.delay, waiting.allowed_delay) = (before.delay, before.allowed_delay);
            (entry.by_person, entry.request_time) = (earlier.by_person, earlier.request_time);
        }
        Some(entry)
    }

    /// Whether the service has left the guest to a person, and it has not been started since.
    pub fn waits_for_person(&self, vmid: u32) -> bool {
        match self.ledger.entries.get(&vmid).map(|entry| &entry.state) {
            Some(EntryState::Closed { close_reason, .. }) => {
                close_reason.waits_for_person() && !self.has_started(vmid)
            }
            _ => false,
        }
    }

    /// Returns for how long a waiting guest may be held up. A changed setting applies until that
    /// time is over.
    pub fn allowed_delay(&self, vmid: u32, waiting: &WaitingGuest) -> Duration {
        match self.guests.get(&vmid).and_then(|guest| guest.leave_to_person_after) {
            Some(by_settings) if waiting.delay != StartDelay::Long => {
                self.ledger.request_time(vmid).allowed_delay(by_settings)
            }
            _ => waiting.allowed_delay,
        }
    }

    fn outlook(&self, vmid: u32, waiting: &WaitingGuest) -> StartOutlook {
        let allowed_delay = self.allowed_delay(vmid, waiting);
        match self.ledger.attendance.sign {
            None => StartOutlook::Unattended(allowed_delay),
            Some(_) if waiting.delay == StartDelay::Long => StartOutlook::LastTry,
            Some(_) => StartOutlook::Attended(allowed_delay),
        }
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
        if node.silent.len() == vmids.len() {
            return Ok(node);
        }
        // An answer may come from a QEMU that a backup has started since the guests were read. The
        // backup locks the guest first.
        let later = reader.guests()?;
        for (vmid, guest) in &mut node.guests {
            if guest.lock.is_none()
                && let Some(later) = later.get(vmid)
            {
                guest.lock = later.lock;
            }
        }
        Ok(node)
    }

    /// Looks for mounts of these guests' devices. That reads the files of every process, so it is
    /// only done for guests that are about to be started.
    pub fn read_mounts(&mut self, reader: &impl NodeReader, vmids: &[u32]) {
        let mut devices = BTreeMap::new();
        for (&vmid, guest) in &self.guests {
            if vmids.contains(&vmid) && !guest.claims.devices().is_empty() {
                devices.insert(vmid, guest.claims.devices());
            }
        }
        if !devices.is_empty() {
            self.mounts = reader.mounts(&devices);
        }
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
        for task in self.tasks.iter().filter(|task| task.begun >= episode) {
            if let Some(objection) = self.objection_by_task(vmid, guest, task) {
                return Some(objection);
            }
        }
        let is_wanted = guest.should_run && (guest.may_be_deferred || self.is_by_person(vmid));
        if !is_wanted {
            return Some(CloseReason::Unwanted);
        }
        // Two guests that both start unattended share a disk on purpose, and Ceph shows its user.
        for sharer in guest.sharers.iter().filter(|sharer| !sharer.starts_unattended) {
            if sharer.runs || sharer.written.is_some_and(|written| written >= episode) {
                return Some(CloseReason::SharesDisk(sharer.vmid));
            }
        }
        guest.mapped.map(CloseReason::Mapped)
    }

    /// Whether a person has asked for the guest's start.
    pub fn is_by_person(&self, vmid: u32) -> bool {
        self.ledger.entries.get(&vmid).is_some_and(|entry| entry.by_person)
    }

    /// Returns the objection, if any, that follows from a task in the guest's episode.
    fn objection_by_task(
        &self,
        vmid: u32,
        guest: &GuestFacts,
        task: &TaskFacts,
    ) -> Option<CloseReason> {
        match (task.kind, &task.status) {
            (TaskKind::Start(id), TaskStatus::Done) if id == vmid => Some(CloseReason::HasRun),
            (TaskKind::Start(id), TaskStatus::Stopped) if id == vmid => {
                Some(CloseReason::StartStopped)
            }
            (TaskKind::Stop(id), _) if id == vmid => Some(CloseReason::GuestStopped),
            // A bulk start leaves HA's guests to HA.
            _ if guest.ha.is_none() && self.ends_episodes(task) => {
                Some(CloseReason::BulkStartStopped)
            }
            _ => None,
        }
    }

    /// Whether a task is the boot's "Start all" or our own bulk start, and was stopped.
    pub fn ends_episodes(&self, task: &TaskFacts) -> bool {
        matches!((task.kind, &task.status), (TaskKind::BulkStart(_), TaskStatus::Stopped))
            && self.ledger.starter_at(task.begun) != Some(Starter::Person)
    }

    pub(super) fn episode(&self, vmid: u32) -> Duration {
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

    /// The guest's first start in its episode.
    pub fn first_start(&self, vmid: u32) -> Option<&TaskFacts> {
        let episode = self.episode(vmid);
        self.tasks.iter().find(|task| task.kind == TaskKind::Start(vmid) && task.begun >= episode)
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
        if self.is_starting(vmid) {
            return true;
        }
        match self.guests.get(&vmid).and_then(|guest| guest.lock) {
            Some(ConfigLock::Backup) => self.is_running(TaskKind::Backup),
            Some(ConfigLock::Other) => true,
            None => false,
        }
    }

    /// Whether the guest runs, and not just for a backup, in a start that may still fail, or as a
    /// QEMU that does not answer after a failed one.
    pub fn runs(&self, vmid: u32) -> bool {
        let Some(guest) = self.guests.get(&vmid) else { return false };
        let is_sure = guest.lock != Some(ConfigLock::Backup)
            && !self.is_starting(vmid)
            && !self.silent.contains(&vmid);
        guest.has_process && (is_sure || self.has_started(vmid))
    }

    /// Whether a start of the guest has succeeded in its episode.
    pub fn has_started(&self, vmid: u32) -> bool {
        self.has_started_since(vmid, self.episode(vmid))
    }

    pub(super) fn has_started_since(&self, vmid: u32, since: Duration) -> bool {
        let mut tasks = self.tasks.iter().filter(|task| task.begun >= since);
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
    /// start them. Each comes with the reason, if any, that would keep it down if a user requested
    /// its start `now`.
    pub fn startable(
        mut self,
        reader: &impl NodeReader,
        now: Duration,
    ) -> Vec<(u32, Option<CloseReason>)> {
        let is_boot_at_work = self.is_bulk_start_running(Starter::Boot)
            || (reader.service_runs() && self.is_start_all_to_come());
        let mut vmids = Vec::new();
        for (&vmid, guest) in &self.guests {
            if self.is_startable(vmid, guest, is_boot_at_work) {
                vmids.push(vmid);
            }
        }
        let time = RequestTime::default();
        self.ledger.open_episodes(&PersonRequest { at: now, vmids: vmids.clone(), time });
        self.read_mounts(reader, &vmids);
        let mut startable = Vec::new();
        for (vmid, occupant) in self.occupants(&vmids) {
            // What cannot be read now is read again before the start.
            let occupant = occupant.known().cloned().flatten();
            startable.push((vmid, self.objection(vmid).or(occupant)));
        }
        startable
    }

    fn is_start_all_to_come(&self) -> bool {
        !self.ledger.is_start_all_over && self.bulk_start(Starter::Boot).is_none()
    }

    /// Whether the guest should run but is down, and neither the boot nor HA is going to start it.
    /// A guest that waits for the service or for a person counts even while they are still trying.
    fn is_startable(&self, vmid: u32, guest: &GuestFacts, is_boot_at_work: bool) -> bool {
        let is_waiting = self.ledger.entries.contains_key(&vmid) && self.objection(vmid).is_none();
        if is_waiting || self.waits_for_person(vmid) {
            return guest.should_run && !self.runs(vmid);
        }
        let has_had_turn = match guest.ha {
            Some(state) => state == HaState::GaveUp,
            None => !is_boot_at_work || self.last_start(vmid).is_some(),
        };
        let is_down = !guest.has_process || self.silent.contains(&vmid);
        guest.should_run && has_had_turn && is_down && !self.is_held_by_task(vmid)
    }

    /// How the guests are doing. If the service does not run, no guest waits.
    pub fn status(&self, service_runs: bool) -> BootStatus {
        let mut status = BootStatus::default();
        for (vmid, waiting) in self.waiting() {
            if service_runs && !self.runs(vmid) {
                status.waiting.insert(vmid, waiting.disks.clone());
                status.outlooks.insert(vmid, self.outlook(vmid, waiting));
            }
        }
        for (&vmid, guest) in self.guests.iter().filter(|(_, guest)| guest.should_run) {
            status.wanted += 1;
            if self.runs(vmid) {
                status.running += 1;
                continue;
            }
            if !status.waiting.contains_key(&vmid) {
                if !self.stays_down(vmid, guest) {
                    continue;
                }
                status.down.insert(vmid, self.own_objection(vmid, guest));
            }
            if self.silent.contains(&vmid) {
                status.silent.insert(vmid);
            }
            if self.has_unrun_script(vmid) {
                status.unrun_scripts.insert(vmid);
            }
        }
        status
    }

    /// Whether the guest's last start was deferred before its own hookscript could run.
    fn has_unrun_script(&self, vmid: u32) -> bool {
        let Some(note) = self.notes.get(&vmid) else { return false };
        let is_later_start =
            |it: &TaskFacts| it.kind == TaskKind::Start(vmid) && it.begun > note.at;
        note.is_before_script && !self.tasks.iter().any(is_later_start)
    }

    /// Whether a guest that neither runs nor waits was due to start, has not run, and is not about
    /// to be started by Proxmox VE or HA. One that waits for a person counts until it runs.
    fn stays_down(&self, vmid: u32, guest: &GuestFacts) -> bool {
        let was_due = self.is_accounted_for(vmid, guest) || self.last_start(vmid).is_some();
        let has_run =
            self.has_started(vmid) || self.own_objection(vmid, guest) == Some(CloseReason::HasRun);
        let is_to_come = self.is_starting(vmid) || guest.ha == Some(HaState::Active);
        (was_due && !has_run && !is_to_come) || self.waits_for_person(vmid)
    }

    /// Returns the objection to a guest if that is why it is down. A start that has failed without
    /// this tool has its reason in Proxmox VE's task log.
    fn own_objection(&self, vmid: u32, guest: &GuestFacts) -> Option<CloseReason> {
        if self.is_accounted_for(vmid, guest) { self.objection(vmid) } else { None }
    }

    /// Whether this tool answers for the guest: it is in the ledger, or it never had its turn
    /// because "Start all" was stopped or has failed.
    fn is_accounted_for(&self, vmid: u32, guest: &GuestFacts) -> bool {
        if self.ledger.entries.contains_key(&vmid) {
            return true;
        }
        let Some(start_all) = self.bulk_start(Starter::Boot) else { return false };
        matches!(start_all.status, TaskStatus::Stopped | TaskStatus::Failed(_))
            && guest.ha.is_none()
            && self.last_start(vmid).is_none()
    }
}

/// Records the starter of each bulk start.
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
    // These are only added afterwards, so that one presumption does not rest on another.
    let mut presumed = Vec::new();
    for task in unread {
        presumed.push((task.begun, presumed_starter(ledger, task)));
    }
    ledger.bulk_starts.extend(presumed);
}

/// Attributes a bulk start that ended before its starter could be read: to the service or the boot
/// if their bulk start has not been seen yet, and otherwise to a person.
fn presumed_starter(ledger: &Ledger, task: &TaskFacts) -> Starter {
    // A successful task changes nothing, and must not mask a bulk start that is still to come.
    if task.status == TaskStatus::Done {
        return Starter::Person;
    }
    if let Some(asked) = ledger.asked
        && task.begun >= asked
        && !has_bulk_start(ledger, Starter::Deferred, asked)
    {
        return Starter::Deferred;
    }
    if !ledger.is_start_all_over && !has_bulk_start(ledger, Starter::Boot, Duration::ZERO) {
        return Starter::Boot;
    }
    Starter::Person
}

/// Whether the ledger has a bulk start of this starter that began at `since` or later.
fn has_bulk_start(ledger: &Ledger, starter: Starter, since: Duration) -> bool {
    ledger.bulk_starts.iter().any(|(begun, of)| *begun >= since && *of == starter)
}
