//! The promises of docs/deferred-starts.md, held against what really happened. Nothing here reads
//! the notes or the ledger.
//!
//! 1. A guest that was told "start deferred" runs in the end, unless a person objected, its pool
//!    stays dead, its disk stays in use, a short `late_start` is over, or it failed three times for
//!    another reason. So does a guest that failed for want of Ceph before the hook was called.
//! 2. No guest starts against a wish that was made before the hook's last check. No guest starts
//!    that has already run. None is handed back to HA twice. The service asks for no start while
//!    the node has no quorum or shuts down.
//! 3. "The guest stays down" stays true, and is said of every guest that the service gives up.
//!    "The guest is running" is only said of one that has run.
//! 4. No guest overtakes a deferred one of the same pool, unless its own script has run in the
//!    boot's "Start all", or the deferred one was left to a person.
//! 5. With a healthy Ceph nothing is deferred. There is one bulk start at a time. The service ends,
//!    at the latest with `late_start`. So do the tries of a guest that keeps failing, and the wait
//!    for a living client.
//! 6. Every guest that Proxmox VE alone starts safely also starts with the tool, unless a person
//!    objected.
//! 7. Every start has the yes of the guest's own script from that same start.
//! 8. Once that script has run, the start is only deferred after a wait for a client that may be
//!    dead. If the first guest's script cannot run twice, that guest starts whenever Proxmox VE
//!    alone starts it, unless a lock, the loss of quorum or its own QEMU makes it fail.
//! 9. The service asks for no start of a guest whose disk outside Ceph somebody has taken, or whose
//!    script would meet a rival.
//! 10. Once Ceph has held a guest up for five minutes, the service does not ask for its start if
//!     somebody has taken its place, even in a way that the tool cannot see. It leaves a guest to a
//!     person only after those five minutes, and only if a person has been at work. A guest that
//!     has only waited for its turn is not left to one. `leave_to_person_after` may lengthen that
//!     time, and `start --all --onboot` begins it anew.
//!
//! Besides those in invariant 1, there are these exceptions. [`crate::excuses`] counts them all.
//!
//! - A guest that was held up for five minutes stays down after a person's harmless work too.
//! - A guest is held back if another guest's config, of unknown age, names one of its disks.
//! - A guest stays down if only its own script can open the way to its storage, and that script has
//!   not done so. The service never sees such a storage come back, so it asks for no start.
//!   This is no excuse if Proxmox VE alone starts the guest.
//! - A guest stays down if its own script fails in each of the service's tries, because it says no
//!   by then, or cannot run twice.
//! - Ceph may serve a disk only for the time in which the hook waits for a dead client's watch.
//!   Proxmox VE alone ignores that watch, and starts the guest before the next outage.
//! - A start may fail in an outage that is too short for the service to notice. It may also fail
//!   for a reason other than Ceph, which a start at a slightly different time would not have met.
//! - After HA has run a guest once, a start that fails before the hook is left to HA.
//! - Without the hook, nothing can call a start off once the service has asked for it.

use super::HORIZON;
use super::machine::{Guest, Machine, Task};
use super::scenario::{FIRST, LONG_LATE_START, OtherConfig};
use super::scripts::Script;
use crate::chance::{NEVER, seconds};
use crate::excuses::{self, Excuse};
use crate::scheduler::Pid;
use rbd_preflight::facts::boot::{Starter, TaskKind, TaskStatus};
use rbd_preflight::flow::deferred_starts::hook::HookAnswer;
use rbd_preflight::flow::deferred_starts::ledger::{CloseReason, DiskState, PersonRequest};
use rbd_preflight::flow::deferred_starts::service::ServiceEnd;
use rbd_preflight::flow::world::FlowEvent;
use rbd_preflight::settings::GuestSettings;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

/// How long it may take from the service's reading of the node to its request, if every call
/// stalls.
const STALLS: Duration = seconds(20);
/// The service learns of an outage from its own checks. It can miss one that is this short.
const SHORT_OUTAGE: Duration = seconds(15);
/// A client that keeps a disk open for so many times `watcher_grace` counts as alive.
const ALIVE_AFTER: u32 = 5;
/// How long the service may take to notice that `late_start` is over.
const LAST_ROUNDS: Duration = seconds(150);

#[derive(Debug, Default)]
pub struct Outcome {
    pub violations: BTreeSet<String>,
    pub excuses: BTreeSet<Excuse>,
    /// The guests whose pool came back, against which nobody objected, and that had no fault of
    /// their own. Those of them that stayed down are counted by the reason: a doubtful config held
    /// them back, their own script has failed, anything else, or a person has stepped in.
    pub guests: u64,
    pub held_back: u64,
    pub failed_by_script: u64,
    pub left_down: u64,
    pub left_to_person: u64,
    /// The guests that have never run, for whatever reason, if no administrator was at work.
    pub down_unattended: u64,
    /// Whether somebody has taken the place of a guest that was then held up for long.
    pub has_replaced_guest: bool,
    /// The same after `start --all --onboot` was given for that guest.
    pub has_replaced_guest_of_command: bool,
    /// From when the first deferred guest's disks could be opened, to its start.
    pub delay: Option<Duration>,
}

/// Why a start failed.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Cause {
    CephAway {
        from: Duration,
        until: Duration,
    },
    QemuExited,
    Refused,
    /// The guest's own script has failed at its second pre-start in a row.
    ScriptRanTwice,
    /// The guest's own script does not want it to start.
    ScriptRefused,
    /// No quorum, a lock, or a guest that already runs.
    Other,
}

impl Cause {
    pub fn error(self) -> &'static str {
        match self {
            Self::CephAway { .. } => "got timeout",
            Self::QemuExited => "QEMU exited with code 1",
            Self::Refused | Self::ScriptRanTwice | Self::ScriptRefused => "hookscript error",
            Self::Other => "locked, running, or no quorum",
        }
    }
}

/// What a person has done against a start.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Wish {
    Stop,
    OnbootOff,
    AttachDisk,
    MapDisk,
    TakeLocalDisk,
    MountDisk,
    Move,
    StopStart,
    StopBulkStart,
    StopService,
}

/// What has happened to one guest in its episode.
#[derive(Debug, Clone, Default)]
pub struct History {
    /// Somebody has started it by hand or backed it up, which takes it out of the order.
    pub is_disturbed: bool,
    episode: Duration,
    wishes: Vec<(Wish, Duration)>,
    /// Whether a person has ever objected, in any episode.
    was_objected_to: bool,
    /// When somebody began to start a guest with the same graphics card.
    rival_since: Option<Duration>,
    /// When its first start in this outage began or a person last asked for it, and which it was.
    pub first_start: Option<Duration>,
    is_by_person: bool,
    /// When a bulk start that had it was first aborted.
    passed_over: Option<Duration>,
    /// When somebody took its place in a way that the tool cannot see.
    pub replaced_at: Option<Duration>,
    /// When it was first told "start deferred".
    deferred_at: Option<Duration>,
    /// Whether the service has to look after it without such a promise.
    has_missed_ceph: bool,
    has_missed_short_outage: bool,
    is_left_to_ha: bool,
    /// Whether a start has failed because its own script cannot run twice, or has said no.
    has_run_script_twice: bool,
    was_refused_by_script: bool,
    has_run: bool,
    started: Duration,
    /// Until when later guests have to wait after its deferred start (`up=`).
    holds_up_until: Duration,
    has_ever_run: bool,
    /// Whether Proxmox VE or HA started it by themselves, and no living client had its disk open.
    has_started_safely: bool,
    /// When its hook last heard from Ceph, and whether the disks were not ready in some check.
    checked: Duration,
    was_late_at_boot: Option<Duration>,
    /// When its hook first found another client on its disk.
    first_saw_client: Option<Duration>,
    /// Starts that failed for another reason than Ceph and the guest itself.
    other_failures: u32,
    /// Deferred starts that failed: all, those that may count as tries, and those of QEMU itself.
    deferred_failures: u32,
    tries: u32,
    pub deferred_qemu_exits: u32,
    pub handed_back: Option<Duration>,
    said: Option<CloseReason>,
    said_at: Duration,
    /// Since when each check of the service has found its disk in use, with nothing else going on.
    in_use_since: Option<Duration>,
    /// Whether a short `late_start` has ended before it ran.
    is_out_of_time: bool,
}

impl History {
    pub fn object(&mut self, wish: Wish, now: Duration) {
        self.wishes.push((wish, now));
        self.was_objected_to = true;
    }

    fn wish_before(&self, time: Duration) -> Option<Wish> {
        self.wishes.iter().find(|(_, at)| *at < time).map(|(wish, _)| *wish)
    }

    fn begin_episode(&mut self, at: Duration) {
        let lasts = |wish: &Wish| {
            use Wish::{MapDisk, MountDisk, Move, OnbootOff, TakeLocalDisk};
            matches!(wish, OnbootOff | MapDisk | MountDisk | TakeLocalDisk | Move)
        };
        let mut wishes = std::mem::take(&mut self.wishes);
        wishes.retain(|(wish, since)| *since >= at || lasts(wish));
        let Self { was_objected_to, has_ever_run, rival_since, .. } = *self;
        *self = Self {
            episode: at,
            wishes,
            was_objected_to,
            has_ever_run,
            rival_since,
            ..Self::default()
        };
        (self.is_disturbed, self.has_missed_ceph) = (true, true);
    }

    /// HA's tries are in one outage, until the guest has run or the service has given it up.
    fn begin_try_of_ha(&mut self, at: Duration) {
        let is_before_request = self.is_by_person && at < self.episode;
        if is_before_request || (self.is_left_to_person() && !self.has_run) {
            return;
        }
        let Self { first_start, is_by_person, replaced_at, .. } = *self;
        let is_same_outage = !self.has_run && self.said.is_none();
        self.begin_episode(at);
        self.first_start = Some(at);
        if is_same_outage {
            (self.first_start, self.is_by_person, self.replaced_at) =
                (first_start, is_by_person, replaced_at);
        }
    }

    fn is_left_to_person(&self) -> bool {
        self.said.as_ref().is_some_and(CloseReason::waits_for_person)
    }

    pub fn replace_if_asked_for(&mut self, now: Duration) {
        if self.is_by_person && !self.has_run {
            self.replaced_at = Some(now);
        }
    }
}

impl Machine {
    fn violation(&mut self, what: impl Into<String>) {
        let what = what.into();
        if self.is_traced {
            println!("VIOLATION of {what}");
        }
        self.outcome.violations.insert(what);
    }

    pub fn record_check(&mut self, vmid: u32, starter: Starter, disks: &DiskState, now: Duration) {
        let history = &mut self.guest(vmid).history;
        history.checked = now;
        if starter == Starter::Boot && *disks != DiskState::Ready {
            history.was_late_at_boot.get_or_insert(now);
        }
    }

    pub fn record_client(&mut self, vmid: u32, now: Duration) {
        self.guest(vmid).history.first_saw_client.get_or_insert(now);
    }

    pub fn record_answer(
        &mut self,
        vmid: u32,
        starter: Starter,
        answer: &HookAnswer<()>,
        disks: &DiskState,
        now: Duration,
    ) {
        if matches!(answer, HookAnswer::Deferred(_)) {
            if starter == Starter::Boot {
                self.check_wait_after_script(vmid, disks, now);
            }
            self.record_deferral(vmid, starter, now);
        }
        if starter == Starter::Program && matches!(disks, DiskState::Away(_)) {
            let task = self.tasks.iter().rfind(|task| task.kind == TaskKind::Start(vmid));
            let (begun, is_stopped) =
                (task.map_or(now, |task| task.begun), self.is_service_stopped);
            let history = &mut self.guest(vmid).history;
            history.begin_try_of_ha(begun);
            if is_stopped {
                history.object(Wish::StopService, begun);
            }
        }
    }

    pub fn record_deferral(&mut self, vmid: u32, starter: Starter, now: Duration) {
        if starter == Starter::Boot {
            self.check_ceph_was_late();
        }
        self.guest(vmid).history.deferred_at.get_or_insert(now);
    }

    pub fn record_person_episode(&mut self, request: &PersonRequest) {
        let PersonRequest { at, ref vmids, time } = *request;
        self.last_request = Some((at, time.end));
        self.unread_request.clone_from(vmids);
        for vmid in vmids {
            let Guest { history, has_process, .. } = self.guest(*vmid);
            // A start that has just launched the guest may still have its task.
            let runs = history.has_run && *has_process;
            history.begin_episode(at);
            (history.is_by_person, history.has_run) = (true, runs);
            history.first_start = Some(time.begin);
        }
    }

    /// No start is owed any more, and the command's own guests must not be started.
    pub fn record_killed_command(&mut self, now: Duration) {
        for Guest { history, .. } in &mut self.guests {
            history.was_objected_to = true;
            if history.is_by_person && !history.has_run && history.said.is_none() {
                (history.said, history.said_at) = (Some(CloseReason::CommandEnded), now);
            }
        }
    }

    /// The command is a service too, so it goes on with what a stopped one has left.
    pub fn record_service_by_hand(&mut self) {
        for guest in &mut self.guests {
            guest.history.wishes.retain(|(wish, _)| *wish != Wish::StopService);
            guest.history.is_disturbed = true;
        }
    }

    pub fn record_failure(&mut self, vmid: u32, starter: Starter, cause: Cause, begun: Duration) {
        let two_checks = self.scenario.settings.check_deadline * 2;
        let history = &mut self.guest(vmid).history;
        history.other_failures += u32::from(cause == Cause::Other);
        history.has_run_script_twice |= cause == Cause::ScriptRanTwice;
        history.was_refused_by_script |= cause == Cause::ScriptRefused;
        let mut counts = cause != Cause::Refused;
        if let Cause::CephAway { from, until } = cause
            && starter != Starter::Person
        {
            let is_long = until >= from + SHORT_OUTAGE;
            // After HA has run it once, nobody looks after a start that fails before the hook.
            history.has_missed_ceph |= is_long && !history.has_ever_run;
            history.has_missed_short_outage |= !is_long;
            history.is_left_to_ha |= is_long && history.has_ever_run;
            // An outage that is shorter than two checks may not show as one, and use up a try.
            counts = until < begun + two_checks;
        }
        if starter == Starter::Program && history.handed_back.is_some() {
            // HA's start may also have been refused for a client that its own first try has left.
            history.tries += u32::from(counts || cause == Cause::Refused);
        }
        history.tries += u32::from(starter == Starter::Person);
        if starter == Starter::Deferred {
            history.deferred_failures += 1;
            history.tries += u32::from(counts);
            history.deferred_qemu_exits += u32::from(cause == Cause::QemuExited);
            let exits = history.deferred_qemu_exits.saturating_sub(history.is_disturbed.into());
            // An outage during a try makes it void, and so may the end of the service.
            let outages = self.outages(vmid).len().saturating_sub(1) as u32;
            if exits > 3 + outages + self.service_kills {
                self.violation("5: a guest whose QEMU exits is tried again and again");
            }
        }
    }

    pub fn has_had_turn(&self, vmid: u32) -> bool {
        let is_over = |task: &Task| matches!(task.status, TaskStatus::Failed(_));
        self.tasks.iter().rfind(|task| task.kind == TaskKind::Start(vmid)).is_some_and(is_over)
    }

    pub fn record_rival(&mut self, vmid: u32, now: Duration) {
        let Guest { plan, history, local_disk_given, .. } = self.guest(vmid);
        if local_disk_given.is_some() {
            history.object(Wish::TakeLocalDisk, now);
        }
        if plan.script.is_some() {
            (history.rival_since, history.was_objected_to) = (Some(now), true);
        }
    }

    /// The service asks for the guest's start, or hands it back to HA.
    pub fn check_place_is_free(&mut self, vmid: u32, now: Duration) {
        let was_held_up_long = self.was_held_up_long(vmid, now);
        let history = &self.guest(vmid).history;
        let read = now.saturating_sub(STALLS);
        let is_taken = |(wish, at): &(Wish, Duration)| {
            matches!(wish, Wish::TakeLocalDisk | Wish::MountDisk) && *at < read
        };
        if history.wishes.iter().any(is_taken) {
            self.violation("9: a start is asked for although a disk outside Ceph is taken");
        } else if history.rival_since.is_some_and(|at| at < read) {
            self.violation("9: a start is asked for beside a rival");
        } else if was_held_up_long && history.replaced_at.is_some_and(|at| at < read) {
            self.violation("10: a late start is asked for although the guest's place is taken");
        }
    }

    /// Whether Ceph has been away for longer than the service can miss, five minutes or more after
    /// the guest's first start.
    fn was_held_up_long(&self, vmid: u32, now: Duration) -> bool {
        let Some(first) = self.guests[(vmid - FIRST) as usize].history.first_start else {
            return false;
        };
        let two_checks = self.scenario.settings.check_deadline * 2;
        let allowed = self.scenario.settings.leave_to_person_after;
        self.outages(vmid).iter().any(|outage| {
            let end = outage.end.min(now);
            end > first + allowed + STALLS && end > outage.start.max(first) + two_checks
        })
    }

    /// The service says that it leaves the guest to a person.
    fn check_may_leave_to_person(&mut self, vmid: u32, now: Duration) {
        let is_given_a_disk =
            |it: &Guest| it.local_disk_given.or(it.shared_since) > Some(Duration::ZERO);
        let has_traces = !self.traces.is_empty() || self.last_request.is_some();
        if !has_traces && !self.guests.iter().any(is_given_a_disk) {
            self.violation("10: a guest is left to a person, but nobody has been at work");
        }
        let Guest { plan, history, has_route, .. } = &self.guests[(vmid - FIRST) as usize];
        let Some(first) = history.first_start.into_iter().chain(history.passed_over).min() else {
            return;
        };
        // A dead client or a hung QEMU can hold the guest up for this long after an outage.
        let aftermath = self.scenario.settings.watcher_grace * 2 + seconds(60);
        let allowed = self.scenario.settings.leave_to_person_after;
        let has_only_waited =
            self.outages(vmid).iter().all(|it| it.end + aftermath < first + allowed)
                && *has_route
                && !plan.by_ha
                && plan.in_use_until.is_zero()
                && history.deferred_failures == 0
                && !history.is_disturbed
                && self.scenario.no_quorum.start > now;
        if now < first + allowed {
            self.violation("10: a guest is left to a person before five minutes are over");
        } else if has_only_waited {
            self.violation("10: a guest that only waits for its turn is left to a person");
        }
    }

    /// A bulk start has lost the quorum.
    pub fn record_abort(&mut self, starter: Starter, vmids: &[u32], now: Duration) {
        for &vmid in vmids {
            self.record_failure(vmid, starter, Cause::Other, Duration::ZERO);
            self.guest(vmid).history.passed_over.get_or_insert(now);
        }
    }

    pub fn record_stopped_task(&mut self, pid: Pid, now: Duration) {
        let task = self.tasks.iter().find(|task| task.pid == pid).expect("it is running");
        let Task { kind, starter, begun, .. } = *task;
        match kind {
            // A person who has asked for the guest since only clears the way.
            TaskKind::Start(vmid)
                if begun < self.guests[(vmid - FIRST) as usize].history.episode => {}
            TaskKind::Start(vmid) => self.guest(vmid).history.object(Wish::StopStart, now),
            _ if starter == Starter::Person && task.was_seen_running => {}
            _ => {
                let is_meant = |it: &&mut Guest| !it.plan.by_ha && it.history.episode <= begun;
                for guest in self.guests.iter_mut().filter(is_meant) {
                    if starter == Starter::Person {
                        // The service may have to take it for the one that it was waiting for.
                        guest.history.was_objected_to = true;
                    } else {
                        guest.history.object(Wish::StopBulkStart, now);
                    }
                }
            }
        }
    }

    pub fn record_report(&mut self, event: FlowEvent<'_>, now: Duration) {
        match event {
            FlowEvent::Closed(closed, _) => {
                for (vmid, close_reason) in closed {
                    // That is about the guest's earlier episode, which a person has just ended.
                    if self.unread_request.contains(vmid) {
                        continue;
                    }
                    if let CloseReason::LeftToPerson { .. } = close_reason {
                        self.check_may_leave_to_person(*vmid, now);
                    }
                    let history = &mut self.guest(*vmid).history;
                    (history.said, history.said_at) = (Some(close_reason.clone()), now);
                    if *close_reason == CloseReason::HasRun && !history.has_ever_run {
                        self.violation("3: called running, but it has never run");
                    }
                }
            }
            FlowEvent::Finished(status, _) => {
                for vmid in status.down.keys() {
                    let guest = self.guest(*vmid);
                    let is_up_to_ha =
                        guest.history.wishes.is_empty() && !guest.history.is_left_to_person();
                    if guest.plan.by_ha && !guest.ha_gave_up && is_up_to_ha {
                        self.violation("3: called down before HA has tried it");
                    }
                }
            }
            _ => {}
        }
    }

    /// Starts that are under way go on, but none is owed any more.
    pub fn record_shutdown(&mut self, now: Duration) {
        self.shutting_down_since.get_or_insert(now);
        self.guests.iter_mut().for_each(|guest| guest.history.was_objected_to = true);
    }

    pub fn record_service_begin(&mut self, due: Duration) {
        self.service_due = due;
        self.guests.iter_mut().for_each(|guest| guest.history.in_use_since = None);
    }

    /// `due` is when `late_start` is over. Without quorum, the service cannot give a guest up, nor
    /// while a bulk start may still start it.
    pub fn check_service_end(&mut self, end: ServiceEnd, due: Duration, now: Duration) {
        let GuestSettings { check_deadline, late_start, .. } = self.scenario.settings;
        let gaps = [&self.scenario.no_quorum, &self.scenario.no_etc_pve];
        let quorate = gaps.iter().filter(|gap| gap.start < now).map(|gap| gap.end);
        let asked_until = self.last_request.map_or(due, |(_, end)| end.max(due));
        if now
            > quorate.fold(asked_until.max(self.bulk_start_end), Duration::max)
                + check_deadline * 2
                + STALLS
        {
            self.violation("5: the service outlives `late_start`");
        }
        if end == ServiceEnd::TimedOut && now < due {
            self.violation("1: the service gives up before `late_start` is over");
        }
        if end == ServiceEnd::TimedOut && late_start < LONG_LATE_START {
            self.guests.iter_mut().for_each(|guest| guest.history.is_out_of_time = true);
        }
    }

    /// The service asks Proxmox VE or HA for a start.
    pub fn check_may_ask(&mut self, now: Duration) {
        let read = now.saturating_sub(STALLS);
        if self.shutting_down_since.is_some_and(|since| since < read) {
            self.violation("2: a start is asked for while the node shuts down");
        }
        if [read, now].iter().all(|time| self.scenario.no_quorum.contains(time)) {
            self.violation("2: a start is asked for without quorum");
        }
    }

    /// The service has checked these disks.
    pub fn check_wait_for_clients(&mut self, disks: &BTreeMap<u32, DiskState>, now: Duration) {
        let GuestSettings { watcher_grace, check_deadline, .. } = self.scenario.settings;
        // After a try that has failed, the service pauses for one more `watcher_grace`.
        let longest = watcher_grace * (ALIVE_AFTER + 1) + check_deadline * 2 + STALLS;
        let has_quorum = self.has_quorum(now);
        for (&vmid, disks) in disks {
            let Guest { locked_by, is_backed_up, history, .. } = self.guest(vmid);
            let is_waiting = history.deferred_at.is_some() && locked_by.is_none() && !*is_backed_up;
            if !(is_waiting && has_quorum && matches!(disks, DiskState::InUse(_))) {
                history.in_use_since = None;
            } else if now > *history.in_use_since.get_or_insert(now) + longest {
                self.violation("5: a living client is waited for too long");
            }
        }
    }

    /// The hook defers a start at boot.
    fn check_wait_after_script(&mut self, vmid: u32, disks: &DiskState, now: Duration) {
        let Some(agreed) = self.guest(vmid).script_agreed else { return };
        if !matches!(disks, DiskState::InUse(_)) {
            self.violation("8: a guest whose script has run is not left to Proxmox VE");
        } else if now < agreed + self.scenario.settings.watcher_grace {
            self.violation("8: a guest whose script has run is deferred without a wait");
        }
    }

    /// Proxmox VE launches the guest, in a start that has had the guest's lock since `locked`.
    pub fn check_script_has_agreed(&mut self, vmid: u32, locked: Duration) {
        let Guest { plan, script_agreed, .. } = self.guest(vmid);
        if matches!(plan.script, Some(Script::RefusesFrom(time)) if time <= locked) {
            self.violation("7: a guest is launched although its script would say no");
        } else if plan.script.is_some() && script_agreed.is_none_or(|at| at < locked) {
            self.violation("7: a guest is launched without its script's yes from this start");
        }
    }

    pub fn check_ceph_was_late(&mut self) {
        // A restarted service cannot know that Ceph was healthy, and repeats failed starts.
        let is_quiet =
            self.service_kills == 0 && self.guests.iter().all(|guest| !guest.history.is_disturbed);
        if self.scenario.is_ceph_healthy() && is_quiet {
            self.violation("5: a start was deferred although Ceph was healthy");
        }
    }

    pub fn check_bulk_start_has_ended(&mut self, pid: Pid) {
        let task = self.tasks.iter().find(|task| task.pid == pid);
        if task.is_none_or(|task| task.status == TaskStatus::Running) {
            self.violation("5: two bulk starts at once");
        }
    }

    pub fn check_hand_back(&mut self, vmid: u32, now: Duration) {
        let earlier = self.guest(vmid).history.handed_back.replace(now);
        let history = self.guest(vmid).history.clone();
        // A start by HA that finds no disks begins a new episode.
        let mut outages = self.outages(vmid).iter();
        if earlier.is_some_and(|at| !outages.any(|it| it.end > at && it.start < now)) {
            self.violation("2: handed back to HA twice");
        }
        self.check_is_wanted(&history, now.saturating_sub(STALLS), "handed back");
        self.check_place_is_free(vmid, now);
    }

    fn check_is_wanted(&mut self, history: &History, checked: Duration, what: &str) {
        if let Some(wish) = history.wish_before(checked) {
            self.violation(format!("2: {what} against the wish {wish:?}"));
        } else if history.has_run {
            self.violation(format!("2: {what} after it had run"));
        } else if let Some(said) = &history.said {
            self.violation(format!("3: {what} after it was given up: {said:?}"));
        }
    }

    pub fn record_start(&mut self, vmid: u32, starter: Starter, now: Duration) {
        let task = self.tasks.iter().rfind(|task| task.kind == TaskKind::Start(vmid));
        let begun = task.map_or(now, |task| task.begun);
        let guest = self.guest(vmid);
        let (plan, mut history, watched) = (guest.plan, guest.history.clone(), guest.watched_until);
        (guest.history.has_run, guest.history.has_ever_run) = (true, true);
        guest.history.started = now;
        guest.history.has_started_safely |= starter != Starter::Person && now >= plan.in_use_until;
        if starter == Starter::Deferred {
            guest.history.holds_up_until = begun + plan.up;
        }
        if !self.has_tool {
            return;
        }
        // Proxmox VE counts a delay from the beginning of the task, give or take a few seconds.
        let started = now.max(begun + seconds(10));
        let keeps_order =
            starter == Starter::Deferred || starter == Starter::Boot && plan.script.is_none();
        if keeps_order && self.overtakes(vmid, &history, started) {
            self.violation(format!("4: a start by {starter:?} overtook a deferred guest"));
        }
        let was_stopped = |at| history.wishes.iter().any(|it| it.0 == Wish::Stop && it.1 < at);
        let is_served = self.service.is_some() && self.service_kills == 0 && !history.is_disturbed;
        if starter == Starter::Boot
            && is_served
            && history.was_late_at_boot.is_some_and(was_stopped)
        {
            self.violation("2: the hook waited for Ceph, and started a guest that was stopped");
        }
        if starter != Starter::Deferred {
            return;
        }
        // Without the hook, nothing can stop a start once the service has asked for it.
        let bulk = self
            .tasks
            .iter()
            .rfind(|it| it.starter == starter && it.kind == TaskKind::BulkStart(None));
        let asked = bulk.map_or(begun, |task| task.begun).saturating_sub(STALLS);
        // A start that still hangs goes on, as root's mail says.
        if history.is_left_to_person() && begun < history.said_at {
            history.said = None;
        }
        if plan.has_hook {
            self.check_is_wanted(&history, history.checked, "started");
        } else if history.started < asked {
            self.check_is_wanted(&history, asked, "started");
        }
        if !plan.has_hook && (history.wish_before(begun).is_some() || history.has_run) {
            self.outcome.excuses.insert(excuses::NO_HOOK_TO_CALL_OFF);
        }
        if self.outcome.delay.is_none()
            && let Some(deferred_at) = history.deferred_at
        {
            let served =
                self.outages(vmid).iter().map(|outage| outage.end).filter(|end| *end <= now).max();
            let ready =
                [served, watched, Some(deferred_at), Some(plan.in_use_until)].into_iter().max();
            self.outcome.delay = Some(begun.saturating_sub(ready.flatten().unwrap_or_default()));
        }
    }

    /// Whether an earlier guest of the same pool still waits, with no trouble of its own. Proxmox
    /// VE goes on with a bulk start if one guest fails, and only the hook can hold a guest back.
    fn overtakes(&mut self, vmid: u32, own: &History, started: Duration) -> bool {
        let plan = self.guest(vmid).plan;
        let waits = |Guest { plan: other, history, .. }: &Guest| {
            let has_trouble = !other.in_use_until.is_zero()
                || history.deferred_failures > 0
                || history.is_disturbed
                || history.was_objected_to
                || history.is_left_to_person();
            let is_before = other.pool == plan.pool && other.order < plan.order;
            let is_through = history.has_run && history.holds_up_until <= started;
            is_before && history.deferred_at.is_some() && !is_through && !has_trouble
        };
        let is_queued = plan.has_hook
            && plan.other_config != Some(OtherConfig::OfUnknownAge)
            && !own.was_objected_to
            && !own.is_disturbed;
        is_queued && self.guests.iter().any(waits)
    }

    /// Whether "Start all" begins with this guest, whose script cannot run twice, and nothing but
    /// its hook has come between it and its start.
    fn has_only_one_chance(&mut self, vmid: u32, alone: &History) -> bool {
        let in_order = (FIRST..).zip(&self.scenario.guests).filter(|(_, plan)| !plan.by_ha);
        let first = in_order.min_by_key(|(vmid, plan)| (plan.order, *vmid));
        let is_first = first.is_some_and(|(first, _)| first == vmid);
        let Guest { plan, history, .. } = self.guest(vmid);
        is_first
            && plan.script == Some(Script::CannotRunTwice)
            && !history.is_disturbed
            && !alone.is_disturbed
    }

    /// Judges a boot that is over, beside the same boot without the tool.
    pub fn judge(mut self, without_tool: &Self) -> Outcome {
        for (vmid, alone) in self.vmids().zip(&without_tool.guests) {
            let is_unattended = self.scenario.events.is_empty();
            let History { has_ever_run, replaced_at, is_by_person, .. } = self.guest(vmid).history;
            self.outcome.down_unattended += u64::from(is_unattended && !has_ever_run);
            let is_replaced = replaced_at.is_some() && self.guest(vmid).history.is_left_to_person();
            self.outcome.has_replaced_guest |= is_replaced;
            self.outcome.has_replaced_guest_of_command |= is_replaced && is_by_person;
            let is_pool_dead = self.outages(vmid).iter().any(|outage| outage.end >= NEVER);
            let Guest { plan, history, has_route, .. } = self.guest(vmid);
            let (plan, history, has_route) = (*plan, history.clone(), *has_route);
            let is_owed = history.deferred_at.is_some() || history.has_missed_ceph;
            let is_down = !history.has_run && history.wishes.is_empty() && !history.was_objected_to;
            if is_down && is_owed && history.said.is_none() && history.deferred_at.is_some() {
                self.violation("3: a deferred guest stays down, and nobody is told");
            }
            let is_in_use = plan.in_use_until > self.scenario.settings.watcher_grace * ALIVE_AFTER;
            if is_pool_dead || history.was_objected_to {
                continue;
            }
            let has_fault = self.scenario.guests[(vmid - FIRST) as usize].own_failures > 0
                || history.other_failures > 0
                || !plan.in_use_until.is_zero();
            let is_held_back = plan.other_config == Some(OtherConfig::OfUnknownAge);
            if !has_fault && plan.pool.is_some() && !history.is_out_of_time {
                self.outcome.guests += 1;
                let count = if history.is_left_to_person() {
                    &mut self.outcome.left_to_person
                } else if is_held_back {
                    &mut self.outcome.held_back
                } else if history.was_refused_by_script || history.has_run_script_twice {
                    &mut self.outcome.failed_by_script
                } else {
                    &mut self.outcome.left_down
                };
                *count += u64::from(!history.has_ever_run);
            }
            if history.has_run {
                continue;
            }
            if history.is_left_to_person() {
                self.outcome.excuses.insert(excuses::LEFT_TO_PERSON);
                continue;
            }
            let starts_alone = alone.history.has_started_safely && !history.has_ever_run;
            if starts_alone && self.has_only_one_chance(vmid, &alone.history) && !has_fault {
                let has_waited_into = |outage: &Range<Duration>| {
                    history.first_saw_client.is_some_and(|at| {
                        (at..at + self.scenario.settings.watcher_grace).contains(&outage.start)
                    })
                };
                if self.outages(vmid).iter().any(has_waited_into) {
                    self.outcome.excuses.insert(excuses::CEPH_LEAVES_DURING_WAIT);
                } else {
                    self.violation("8: the first guest's script has cost it its start");
                }
            }
            let verdict = if history.deferred_at.is_some() {
                Err("1: promised, and never started")
            } else if history.has_missed_ceph && has_route {
                Err("1: failed for want of Ceph, and never started")
            } else if starts_alone && history.was_refused_by_script {
                // The script's answer has changed between the two starts.
                Ok(excuses::SCRIPT_SAYS_NO)
            } else if starts_alone && has_fault {
                // A start that comes a second later may meet a lock or the loss of quorum.
                Ok(excuses::OTHER_FAULT)
            } else if starts_alone && history.has_missed_short_outage {
                Ok(excuses::SHORT_OUTAGE_MISSED)
            } else if starts_alone {
                Err("6: it starts without the tool, but not with it")
            } else if history.has_missed_ceph {
                Ok(excuses::NO_ROUTE)
            } else {
                if history.is_left_to_ha {
                    self.outcome.excuses.insert(excuses::LEFT_TO_HA);
                }
                continue;
            };
            // HA gets one more chance, not three.
            let tries = if plan.by_ha { 1 } else { 3 };
            let verdict = if history.tries >= tries && history.was_refused_by_script {
                Ok(excuses::SCRIPT_SAYS_NO)
            } else if history.tries >= tries && history.has_run_script_twice {
                Ok(excuses::SCRIPT_CANNOT_RUN_TWICE)
            } else if history.is_out_of_time {
                Ok(excuses::OUT_OF_TIME)
            } else if is_in_use {
                Ok(excuses::DISK_STAYS_IN_USE)
            } else if is_held_back {
                Ok(excuses::HELD_BACK)
            } else if history.tries >= tries {
                Ok(excuses::TRIES_USED_UP)
            } else {
                verdict
            };
            match verdict {
                Ok(excuse) => self.outcome.excuses.extend([excuse]),
                Err(violation) => self.violation(violation),
            }
        }
        // HA restarts a VM for as long as its pool is dead, and each start may begin a new service.
        let is_restarted = |vmid: u32| {
            self.guests[(vmid - FIRST) as usize].plan.by_ha && self.next_up(vmid, HORIZON) >= NEVER
        };
        let is_new = self.vmids().any(is_restarted) && self.service_due + LAST_ROUNDS > HORIZON;
        if self.service.is_some() && !is_new {
            self.violation("5: the service does not end");
        }
        self.outcome
    }
}
