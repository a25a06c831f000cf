//! Timeouts and deadlines: what a run waits for, for how long, and what happens on expiry. No I/O.
//!
//! Names in backticks are settings, with their defaults in brackets. A *survey* reads the guest and
//! its images once. A *check* surveys and repairs until nothing is left to change.
//!
//! # What the hook waits for before a start
//!
//! It repairs what it can, refuses at once what needs an administrator, and waits for what passes
//! by itself ([`longest_wait`]):
//!
//! | it waits for | at most |
//! |---|---|
//! | Ceph to answer, or a full pool to get room | `deadline` (120 s) |
//! | another client to close the image, or Ceph to drop a dead one | `watcher_grace` (40 s) |
//! | the same in a start by HA, unless `watcher_grace` is set | 70 s |
//! | quorum or a reading that a repair needs | `watcher_grace` |
//! | the guest's own last process to exit | 20 s |
//! | another process to close the disk's device | 10 s |
//! | a failed reading to succeed | three checks |
//!
//! It checks again every second while it waits for a client, and otherwise at least every 5 s
//! ([`longest_pause`]), and a last time at the limit. A new cause gets its own time.
//! Within a check it also waits
//!
//! - for each cluster: `connect_timeout`, twice as long each time that one did not answer, and for
//!   the whole survey at most `check_deadline`;
//! - before it calls a client dead, to look at it a second time: 30 s after the first look if its
//!   lock is to be broken, 10 s if its device is to be unmapped;
//! - for its changes: `command_timeout` each, `rebuild_deadline` for all rebuilds of object maps
//!   ([`Deadlines::time_for`]), and a pause before one that has failed ([`pause_after`]);
//! - 20 s for another run at the same image, and 15 s for /etc/pve while `pve-cluster` restarts.
//!
//! At boot it waits neither for Ceph nor for another client, if the service for deferred starts can
//! make the start later ([`crate::flow::deferred_starts::hook`]). Otherwise it waits as in any
//! start. If the guest's own hookscript has run, another client gets its usual time, and the wait
//! for Ceph is left to Proxmox VE.
//!
//! # For how long in all
//!
//! Until `deadline` after the hook began. If it is not a person who starts the guest (HA, the boot,
//! a backup), the waits for a client, a process or a repair may take `watcher_grace` longer, which
//! makes 160 s in all. On the target of a migration, the hook has 5 s, changes nothing and never
//! refuses ([`Deadlines::of_hook`]). The same holds for disks with `mode: report` ([`WOULD_ACT`]).
//!
//! # What happens at the deadline
//!
//! 1. 12 s before it no further change is begun, except the second half of turning features off and
//!    on again.
//! 2. The last check decides, as it does when the time for one cause is over. A reason that still
//!    stands refuses the start, and what the run has mapped is unmapped. The start goes on if a
//!    reading merely failed, or if Ceph is merely late and it is not a person who starts the guest.
//! 3. If the hook still has not answered 2 s later, a watchdog ends it, and decides the same way by
//!    the reasons that were seen last.
//!
//! With `on_error: block`, only a check that has succeeded lets the start go on. A hook that cannot
//! even read its settings within 30 s lets the start go on. A hookscript that the guest had before
//! runs before all this, and has no time limit. If it has ended more than 2 s before the hook lets
//! the start go on, a last look at the node's other guests can take up to 5 s more.
//!
//! # After a stop, and after a start
//!
//! Proxmox VE holds the guest's lock, for which its next task waits only 10 s. So the hook ends 5 s
//! after a stop, and 7 s after a start. There is one exception, for a guest with a disk that is
//! mapped without the hook, on a node with a dead kernel client. Its next start fails anyway unless
//! the hook gets its work done, so a slow node has `check_deadline` to ask Ceph, and `deadline` in
//! all.

use crate::diagnose::finding::Finding;
use crate::diagnose::images::rebuild_budget;
use crate::diagnose::kernel::mapping::has_old_process;
use crate::diagnose::start_verdict::WaitReason;
use crate::facts::boot::Starter;
use crate::facts::pve::guest::Guest;
use crate::plan::assessment::GuestReport;
use crate::plan::urgency::Urgency;
use crate::rbd::action::{Action, ActionReport};
use crate::settings::GuestSettings;
use crate::settings::policy::{Policy, time_for_changes};
use crate::settings::trigger::Trigger;
use std::time::Duration;

/// The first pause between two checks. It doubles each time, up to [`longest_pause`].
pub const FIRST_PAUSE: Duration = Duration::from_millis(500);
/// How long a run that has time waits for /etc/pve to return.
pub const PMXCFS_WAIT: Duration = Duration::from_secs(15);
/// How long a change waits for another run to unlock its image.
pub const RUN_LOCK_WAIT: Duration = Duration::from_secs(20);
/// The hook's time limit until it has read `deadline` from the settings.
pub const UNTIL_SETTINGS: Duration = Duration::from_secs(30);
/// The time limit in post-start for finding the Ceph clients that the guest uses.
const AFTER_START: Duration = Duration::from_secs(5);
/// The time limit for checking the disks with `mode: report`. The rest of the 5 s that are promised
/// is for the process to start and to exit.
pub const WOULD_ACT: Duration = Duration::from_millis(4500);
/// The part of that time which is kept for reading the node and for the answer.
pub const WOULD_ACT_ANSWER: Duration = Duration::from_millis(1200);
/// How long the hook waits for the service for deferred starts while systemd restarts it.
pub const SERVICE_RESTART: Duration = Duration::from_secs(10);
/// If the hook ends later than this after the guest's own hookscript, it first looks for a guest
/// that has been started in the meantime.
pub const SCRIPT_ANSWER_HOLDS: Duration = Duration::from_secs(2);
/// The time limit for that look. It also applies after the deadline, when /etc/pve may hang.
pub const LAST_LOOK: Duration = Duration::from_secs(5);
/// No change is begun with less time left.
const SHORTEST_CHANGE: Duration = Duration::from_secs(1);
/// The minimum time to disable and re-enable features: two commands with a survey in between.
const SHORTEST_RESET: Duration = Duration::from_secs(20);
/// The time limit for one manually requested object map rebuild. Terabytes take minutes.
const LONGEST_REBUILD: Duration = Duration::from_hours(1);
/// How long a start waits for the guest's last process to exit. Proxmox VE waits as long for its
/// scope (`PVE::Systemd::wait_for_unit_removed`).
const OLD_PROCESS_WAIT: Duration = Duration::from_secs(20);
/// How long it waits for any other process to close a disk's device.
const HOLDER_WAIT: Duration = Duration::from_secs(10);
/// The number of checks if the only problem is a failed read.
const READINGS: u32 = 3;

/// Returns how long a run waits for a cause, from when it first saw it. `checks` is the number of
/// checks so far.
pub fn longest_wait(
    reason: WaitReason,
    checks: u32,
    report: &GuestReport,
    settings: &GuestSettings,
) -> Duration {
    match reason {
        WaitReason::Answer => settings.deadline,
        WaitReason::Watcher if report.survey.node.client_evidence.is_start_by_ha => {
            settings.watcher_grace_of_ha
        }
        // An unmap has to wait for the device's holder, whose time no setting shortens.
        WaitReason::Repair if report.findings.iter().any(Finding::is_held_briefly) => {
            let holder =
                if has_old_process(&report.survey) { OLD_PROCESS_WAIT } else { HOLDER_WAIT };
            settings.watcher_grace.max(holder)
        }
        // Ceph drops the watch of a dead client within 30 s.
        WaitReason::Watcher | WaitReason::Repair => settings.watcher_grace,
        WaitReason::OldProcess => OLD_PROCESS_WAIT,
        WaitReason::Holder => HOLDER_WAIT,
        // Time for all tries, and the pauses between them.
        WaitReason::Reading if checks < READINGS => {
            settings.connect_timeout * READINGS + Duration::from_secs(4)
        }
        WaitReason::Reading => Duration::ZERO,
    }
}

/// Returns the longest pause between two checks. Without the hook, QEMU writes as soon as a dead
/// client's watch is gone, so a longer pause for that would make the start later than without us.
pub fn longest_pause(reason: WaitReason) -> Duration {
    Duration::from_secs(if reason == WaitReason::Watcher { 1 } else { 5 })
}

/// Returns the backoff before retrying a failed change: 2 s, doubling up to 16 s.
pub fn pause_after(failures: usize) -> Duration {
    Duration::from_secs(1 << failures.min(4))
}

/// How long a run waits for Ceph, and for clients that may be dead. Before a start, the first two
/// variants are for starts that can be deferred. Other waits are the same for all three.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Patience {
    /// Ceph is asked once, and has `connect_timeout` to answer.
    Brief,
    /// Ceph is asked once, and has `check_deadline` to answer.
    OneCheck,
    /// Ceph is retried until the deadline.
    Deadline,
}

impl Patience {
    /// After a stop, Ceph is asked only once. If the next start may depend on its answer, a slow
    /// node gets more than `connect_timeout`. The watchdog still ends the hook early unless a
    /// client is dead ([`Deadlines::after_stop`]).
    pub fn after_stop(guest: &Guest) -> Self {
        if guest.has_disk_mapped_without_hook() { Self::OneCheck } else { Self::Brief }
    }
}

/// The deadlines of one run, as times since the boot. [`Duration::MAX`] is never.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Deadlines {
    /// Changes end by then, in time for the last survey.
    changes: Duration,
    /// Surveys end by then.
    surveys: Duration,
    /// The wait for Ceph ends by then.
    pub ceph: Duration,
    /// The run answers by then.
    pub answer: Duration,
    /// The watchdog terminates a hook that is still running at this time.
    pub watchdog: Duration,
}

/// How long a command may take.
#[derive(Debug, Clone, Copy)]
pub struct TimeLimit {
    pub limit: Duration,
    /// Whether that is less than the settings give a command.
    pub cut: bool,
}

impl Deadlines {
    /// For a run that has `limit` from `now`.
    pub fn within(now: Duration, limit: Duration) -> Self {
        let end = now.saturating_add(limit);
        Self {
            changes: now.saturating_add(time_for_changes(limit)),
            surveys: end,
            ceph: end,
            answer: end,
            watchdog: end.saturating_add(Duration::from_secs(2)),
        }
    }

    /// Returns the deadlines for a hook that started at `begun`.
    pub fn of_hook(begun: Duration, policy: &Policy) -> Self {
        let settings = &policy.settings;
        let seconds = Duration::from_secs;
        match policy.trigger {
            // Proxmox VE holds the guest's lock meanwhile, and a start waits 10 s for that
            // (`PVE::QemuConfig`, `lock_config`).
            Trigger::AfterStop => {
                let usual = Self::within(begun, settings.deadline.min(seconds(4)));
                Self { watchdog: usual.answer + seconds(1), ..usual }
            }
            // The guest is alive on another node, and its migration waits for this one.
            Trigger::LookOnly(_) => {
                let usual = Self::within(begun, seconds(5));
                Self { watchdog: usual.answer, ..usual }
            }
            _ if policy.starter == Starter::Person => Self::within(begun, settings.deadline),
            // A cluster that comes back at the last moment still lists the clients that died with
            // it. Automated starts are not retried, so the hook waits until those watchers expire.
            _ => {
                let usual = Self::within(begun, settings.deadline);
                let longer = Self::within(begun, settings.deadline + settings.watcher_grace);
                Self { answer: longer.answer, watchdog: longer.watchdog, ..usual }
            }
        }
    }

    /// Returns the deadlines after a stop, and how long the watchdog may wait on a node with a dead
    /// kernel client.
    pub fn after_stop(begun: Duration, policy: &Policy, guest: &Guest) -> (Self, Duration) {
        let usual = Self::of_hook(begun, policy);
        match usual.beside_dead_client(begun, policy, guest) {
            Some(latest) => (usual.with_surveys_until(latest), latest),
            None => (usual, usual.watchdog),
        }
    }

    /// Returns the same two values for the hook after a start.
    pub fn after_start(begun: Duration, policy: &Policy, guest: &Guest) -> (Self, Duration) {
        let usual = Self::within(begun, AFTER_START);
        let longer = begun + AFTER_START.max(policy.settings.check_deadline);
        match usual.beside_dead_client(begun, policy, guest) {
            Some(latest) => (usual.with_surveys_until(longer), latest),
            None => (usual, usual.watchdog),
        }
    }

    /// Returns the same two values for the hook before a stop. It has as long as a check, because
    /// without the record that it writes then, the guest would read zeros after its next start.
    pub fn before_stop(begun: Duration, policy: &Policy) -> (Self, Duration) {
        let usual = Self::within(begun, policy.settings.check_deadline);
        (usual, usual.watchdog)
    }

    /// Returns the longer deadline, if the guest has a disk that is mapped without the hook.
    fn beside_dead_client(
        &self,
        begun: Duration,
        policy: &Policy,
        guest: &Guest,
    ) -> Option<Duration> {
        if !guest.has_disk_mapped_without_hook() {
            return None;
        }
        Some(self.watchdog.max(begun + policy.settings.deadline))
    }

    /// Lets surveys go on until `end`. Changes and the watchdog keep their times.
    #[must_use]
    pub fn with_surveys_until(self, end: Duration) -> Self {
        Self { surveys: end, ..self }
    }

    /// Ceph has answered, so the checks that follow may take until the run has to answer.
    pub fn ceph_has_answered(&mut self, now: Duration) {
        let rest = Self::within(now, self.answer.saturating_sub(now));
        self.changes = rest.changes;
        self.surveys = rest.surveys;
    }

    /// When the wait for a cause ends at the latest.
    pub fn end_of_wait(&self, reason: WaitReason) -> Duration {
        match reason {
            WaitReason::Answer | WaitReason::Reading => self.ceph,
            _ => self.answer,
        }
    }

    /// Returns the deadline for a survey. There is none before re-enabling features (`is_owed`).
    pub fn end_of_survey(&self, is_owed: bool) -> Duration {
        if is_owed { Duration::MAX } else { self.surveys }
    }

    /// Whether a change may be begun at that time.
    pub fn has_time(&self, at: Duration) -> bool {
        at + SHORTEST_CHANGE < self.changes
    }

    /// What is left for changes.
    pub fn left_for_changes(&self, now: Duration) -> Duration {
        self.changes.saturating_sub(now)
    }

    /// Returns the time limit for changes that begin after `wait`, or `None` if they must be
    /// skipped. `rebuilds` are the object map rebuilds that the run has already tried.
    pub fn time_for(
        &self,
        batch: &[Action],
        urgency: Urgency,
        now: Duration,
        wait: Duration,
        rebuilds: &[ActionReport],
        policy: &Policy,
    ) -> Option<TimeLimit> {
        let is_rebuild = batch.iter().any(Action::may_take_long);
        let budget = rebuild_budget::left_after(rebuilds, policy);
        let usual = match budget {
            _ if !is_rebuild => policy.settings.command_timeout,
            Some(budget) => budget.min(LONGEST_REBUILD),
            None => LONGEST_REBUILD,
        };
        // An `rbd` that is killed keeps its image in use for `watcher_grace`. So a change that the
        // start does not need ends that long before the last survey.
        let may_delay_start = policy.trigger.starts() && !batch.iter().all(Action::is_map_or_unmap);
        let (reserved, minimum) = match urgency {
            Urgency::Owed => return Some(TimeLimit { limit: usual, cut: false }),
            Urgency::Required(minimum) => (Duration::ZERO, minimum),
            Urgency::Reset(rebuild) if rebuild > LONGEST_REBUILD => return None,
            Urgency::Reset(rebuild) => (rebuild, SHORTEST_RESET),
            Urgency::Optional(takes) if may_delay_start => {
                (wait + policy.settings.watcher_grace, takes.max(SHORTEST_CHANGE))
            }
            Urgency::Optional(takes) if budget.is_some() => (Duration::ZERO, takes),
            // The estimate is for a slow cluster, so it must not keep `repair` from a large disk.
            Urgency::Optional(_) => (Duration::ZERO, Duration::ZERO),
        };
        let limit = usual.min(self.left_for_changes(now).saturating_sub(reserved));
        if limit < minimum {
            return None;
        }
        Some(TimeLimit { limit, cut: limit < usual })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::facts::pve::guest::Disk;
    use crate::rbd::action::Change;
    use crate::rbd::features::Features;
    use crate::samples::action;

    fn seconds(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn before_start() -> Policy {
        let mut policy = Policy::default().on(Trigger::BeforeStart);
        (policy.settings.deadline, policy.settings.watcher_grace) = (seconds(100), seconds(40));
        policy.settings.command_timeout = seconds(30);
        policy
    }

    #[test]
    fn only_a_program_waits_past_the_deadline_and_only_once_ceph_has_answered() {
        let of = |starter| Deadlines::of_hook(seconds(1000), &Policy { starter, ..before_start() });
        let ends = |deadlines: Deadlines| {
            [WaitReason::Answer, WaitReason::Watcher].map(|it| deadlines.end_of_wait(it).as_secs())
        };
        assert_eq!(ends(of(Starter::Person)), [1100, 1100]);
        assert_eq!(of(Starter::Person).watchdog, seconds(1102));
        let mut by_ha = of(Starter::Program);
        assert_eq!((ends(by_ha), by_ha.watchdog), ([1100, 1140], seconds(1142)));
        assert!(!by_ha.has_time(seconds(1090)));
        by_ha.ceph_has_answered(seconds(1090));
        assert!(by_ha.has_time(seconds(1090)));
        assert_eq!(by_ha.end_of_survey(false), seconds(1140));
    }

    #[test]
    fn after_a_stop_and_on_a_migration_target_the_hook_ends_within_five_seconds() {
        for trigger in [Trigger::AfterStop, Trigger::LookOnly(String::new())] {
            let policy = before_start().on(trigger.clone());
            for starter in [Starter::Person, Starter::Program] {
                let deadlines =
                    Deadlines::of_hook(seconds(1000), &Policy { starter, ..policy.clone() });
                assert_eq!(deadlines.watchdog, seconds(1005), "{trigger:?}");
            }
        }
    }

    #[test]
    fn only_a_disk_that_is_mapped_without_the_hook_is_worth_a_longer_wait() {
        let (begun, policy) = (seconds(1000), before_start().on(Trigger::AfterStop));
        let survey = crate::samples::sample_survey();
        let guest = |before_hook| {
            let disks = vec![Disk { before_hook, ..survey.disks[1].disk.clone() }];
            Guest { disks, ..survey.guest.clone() }
        };
        let ends = |before_hook| {
            [Deadlines::after_stop, Deadlines::after_start].map(|phase| {
                let (usual, latest) = phase(begun, &policy, &guest(before_hook));
                [usual.surveys, usual.watchdog, latest].map(|end| (end - begun).as_secs())
            })
        };
        assert_eq!(ends(false), [[4, 5, 5], [5, 7, 7]]);
        assert_eq!(ends(true), [[100, 5, 100], [30, 7, 100]]);
        let patience = [false, true].map(|it| Patience::after_stop(&guest(it)));
        assert_eq!(patience, [Patience::Brief, Patience::OneCheck]);
    }

    #[test]
    fn the_table_above_has_the_defaults() {
        let GuestSettings { deadline, watcher_grace, .. } = GuestSettings::default();
        let (deadline, grace) = (deadline.as_secs(), watcher_grace.as_secs());
        let all = deadline + grace;
        let text = include_str!("deadlines.rs");
        for said in [
            format!("`deadline` ({deadline} s)"),
            format!("` ({grace} s)"),
            format!("{all} s in all"),
        ] {
            assert!(text.contains(&said), "{said}");
        }
    }

    #[test]
    fn the_later_it_is_the_more_urgent_a_change_has_to_be() {
        let (policy, deadlines) = (before_start(), Deadlines::within(seconds(0), seconds(100)));
        let batch = [action("a", Change::EnableFeatures { features: Features::EXCLUSIVE_LOCK })];
        let urgencies =
            [Urgency::Optional(seconds(0)), Urgency::Required(seconds(20)), Urgency::Owed];
        let limits = |now| {
            urgencies.map(|urgency| {
                let limit =
                    deadlines.time_for(&batch, urgency, seconds(now), Duration::ZERO, &[], &policy);
                limit.map(|it| it.limit.as_secs())
            })
        };
        assert_eq!(limits(0), [Some(30), Some(30), Some(30)]);
        assert_eq!(limits(40), [Some(8), Some(30), Some(30)]);
        assert_eq!(limits(60), [None, Some(28), Some(30)]);
        assert_eq!(limits(200), [None, None, Some(30)]);
    }

    #[test]
    fn no_reset_begins_whose_rebuild_would_be_cut_off() {
        let batch = [action("a", Change::DisableFeatures { features: Features::EXCLUSIVE_LOCK })];
        let policy = before_start().on(Trigger::Start { reset: true });
        let begins = |limit, rebuild| {
            let deadlines = Deadlines::within(Duration::ZERO, seconds(limit));
            let urgency = Urgency::Reset(seconds(rebuild));
            deadlines.time_for(&batch, urgency, seconds(8), Duration::ZERO, &[], &policy).is_some()
        };
        assert!(begins(600, 560) && !begins(600, 561));
        assert!(begins(100_000, 3600) && !begins(100_000, 3601));
    }

    #[test]
    fn at_boot_no_rebuild_begins_that_the_deadline_would_cut_off() {
        let batch = [action("a", Change::RebuildObjectMap { snapshot: None })];
        let begins = |trigger, limit, takes| {
            let (policy, urgency) = (before_start().on(trigger), Urgency::Optional(seconds(takes)));
            let deadlines = Deadlines::within(Duration::ZERO, limit);
            deadlines.time_for(&batch, urgency, seconds(80), Duration::ZERO, &[], &policy).is_some()
        };
        let at_boot = Trigger::AtBoot { rebuilds: seconds(60) };
        assert!(begins(at_boot.clone(), seconds(100), 8));
        assert!(!begins(at_boot, seconds(100), 9));
        assert!(begins(Trigger::ByHand, Duration::MAX, 100_000));
    }
}
