//! The context of a run: its settings, and everything about why it runs.
//!
//! # `mode: report`
//!
//! To *act* is to affect a start, or to change a disk without being asked to. The modes `check` and
//! `repair` allow that ([`Mode::acts`]). With `report`, the tool only says that it *would act*. One
//! guest can have disks in several modes, so a run sees them in one of three ways:
//!
//! | the run | its policy | disks with `mode: report` are |
//! |---|---|---|
//! | acts: the hook, `start`, the boot | [`Policy::acting`] | not even read |
//! | says what the hook would do | [`Policy::would_act`] | the only ones that are read |
//! | is any other command | as it is | read, and never changed |
//!
//! The second judges its survey with [`Policy::as_if_acting`]. After a start has failed, `start`
//! also reads the disks in the third way, to see whether they need a repair.

use crate::facts::boot::Starter;
use crate::facts::pve::config_types::Kind;
use crate::facts::pve::guest::Guest;
use crate::rbd::findings::Code;
use crate::settings::repair_setting::RepairSetting;
use crate::settings::trigger::{Trigger, WhichStart};
use crate::settings::{DiskSettings, GuestSettings, Mode, Problem, Settings};
use std::collections::BTreeSet;
use std::time::Duration;

/// What a run is given besides the survey. Its deadlines, its exit code and what happens after a
/// fault all follow from this.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Policy {
    /// The settings for this guest and its storages.
    pub settings: GuestSettings,
    pub trigger: Trigger,
    /// The starter of the guest, which is a person except in the pre-start hook.
    pub starter: Starter,
    /// The start for which the guest's config is read.
    pub start: WhichStart,
    /// The codes of `start --ignore`, as they were given.
    pub ignore_once: Vec<Code>,
    /// Whether this run may affect a start, or change a disk without being asked to. It then skips
    /// the disks with `mode: report`, because even reading them could delay the start.
    pub is_acting: bool,
    /// Whether the task that stops a container holds its lock until this run, its post-stop hook,
    /// has ended.
    pub is_locked_by_stop: bool,
    /// Where to give the guest `mode: repair`, if it has another mode.
    pub repair_setting: RepairSetting,
}

impl Policy {
    /// Creates the policy for a manual command.
    pub fn new(settings: GuestSettings) -> Self {
        Self { settings, ..Self::default() }
    }

    /// Whether a run may remove what earlier runs have left behind.
    pub fn may_clean_up(&self) -> bool {
        self.settings.mode == Mode::Repair && self.trigger.forbids().is_none()
    }

    /// Returns the policy for a guest, and the problems in the settings that affect it.
    pub fn of(settings: &Settings, guest: &Guest) -> (Self, Vec<Problem>) {
        let storages: Vec<&str> = guest.disks.iter().map(|disk| disk.storage.as_str()).collect();
        let problems = settings.problems_of(guest.vmid, &storages);
        let repair_setting = RepairSetting::of(settings, guest.vmid, &storages);
        (Self { repair_setting, ..Self::new(settings.for_guest(guest.vmid, storages)) }, problems)
    }

    /// Returns the same policy with a different trigger.
    #[must_use]
    pub fn on(self, trigger: Trigger) -> Self {
        Self { trigger, ..self }
    }

    /// Returns the same policy with `mode: check` in place of `mode: off`, so that all disks are
    /// read.
    #[must_use]
    pub fn reading_all_disks(self) -> Self {
        self.with_disk_modes(|mode| mode.max(Mode::Check))
    }

    /// Returns the same policy with the mode of each disk replaced.
    #[must_use]
    pub fn with_disk_modes(mut self, replace: impl Fn(Mode) -> Mode) -> Self {
        let settings = &mut self.settings;
        for disks in settings.storages.values_mut().chain([&mut settings.general]) {
            disks.mode = replace(disks.mode);
        }
        self
    }

    /// Returns the same policy for a run that acts ([`Self::is_acting`]).
    #[must_use]
    pub fn acting(self) -> Self {
        Self { is_acting: true, ..self }
    }

    /// Returns the same policy for a run that reads only the disks with `mode: report`.
    #[must_use]
    pub fn would_act(&self) -> Self {
        let only_report = |mode| if mode == Mode::Report { mode } else { Mode::Off };
        Self { is_acting: false, ..self.clone() }.with_disk_modes(only_report)
    }

    /// Returns the same policy with `mode: repair` in place of `mode: report`. It is for finding
    /// out what the tool would do, never for doing it.
    #[must_use]
    pub fn as_if_acting(&self) -> Self {
        self.clone().with_disk_modes(|mode| if mode == Mode::Report { Mode::Repair } else { mode })
    }

    /// Returns the same policy with `mode: repair` for each disk that this run reads. It is for
    /// finding out what the mode withholds, never for doing it.
    #[must_use]
    pub fn as_if_repairing(&self) -> Self {
        self.clone().with_disk_modes(|mode| if self.skips(mode) { mode } else { Mode::Repair })
    }

    /// Whether this run leaves out a guest or a disk that has this mode.
    pub fn skips(&self, mode: Mode) -> bool {
        mode == Mode::Off || mode == Mode::Report && self.is_acting
    }

    pub fn skips_storage(&self, storage: &str) -> bool {
        self.skips(self.disk(storage).mode)
    }

    /// Whether a task of Proxmox VE waits for this run, and keeps other tasks off the guest.
    pub fn keeps_tasks_away(&self, kind: Kind) -> bool {
        self.trigger.keeps_tasks_away(kind) || self.is_locked_by_stop
    }

    /// Whether this run maps krbd disks.
    pub fn maps(&self) -> bool {
        self.settings.map && self.trigger.starts()
    }

    /// How long rebuilding object maps may take; `None` is without limit.
    pub fn rebuild_budget(&self) -> Option<Duration> {
        self.trigger.rebuild_budget(self.settings.rebuild_deadline)
    }

    pub fn disk(&self, storage: &str) -> &DiskSettings {
        self.settings.disk(storage)
    }

    /// Checks whether images on this storage may be changed.
    ///
    /// # Errors
    /// The reason why the settings or the trigger forbid changes.
    pub fn allow(&self, storage: &str) -> Result<(), String> {
        if let Some(why) = self.trigger.forbids() {
            return Err(why.to_owned());
        }
        if let Some(place) = &self.disk(storage).forbidden_by {
            return Err(format!("a mistake in the settings forbids changes ({place})"));
        }
        match self.disk(storage).mode {
            Mode::Repair => Ok(()),
            mode => Err(format!("the settings say `mode: {mode}`")),
        }
    }

    /// Returns the codes that must not block a start, for a storage's disks or (`None`) for the
    /// guest itself: those in `ignore`, and those that were split off from them.
    pub fn ignored(&self, storage: Option<&str>) -> BTreeSet<Code> {
        let settings = storage.map_or(&self.settings.general, |storage| self.disk(storage));
        settings
            .ignore
            .iter()
            .flat_map(|code| [*code].into_iter().chain(code.split_off().iter().copied()))
            .collect()
    }

    /// Whether `start --ignore` covers a code, in the same way as the settings would. It never
    /// covers one that can put data at risk.
    pub fn ignores_once(&self, code: Code) -> bool {
        let covers = |given: &Code| *given == code || given.split_off().contains(&code);
        !code.risks_data() && self.ignore_once.iter().any(covers)
    }
}

/// Returns how much of a run's time limit is for changes. The rest is reserved for the last survey.
pub fn time_for_changes(limit: Duration) -> Duration {
    const LAST_SURVEY: Duration = Duration::from_secs(12);
    limit - LAST_SURVEY.min(limit / 4)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn after_a_containers_stop_only_a_waiting_task_keeps_others_away() {
        let policy = Policy::default().on(Trigger::AfterStop);
        assert!(policy.keeps_tasks_away(Kind::Qemu) && !policy.keeps_tasks_away(Kind::Lxc));
        assert!(Policy { is_locked_by_stop: true, ..policy }.keeps_tasks_away(Kind::Lxc));
    }

    #[test]
    fn nothing_that_is_ignored_once_covers_a_code_that_risks_data() {
        let policy = Policy { ignore_once: Code::all().collect(), ..Policy::default() };
        for code in [Code::InUseElsewhere, Code::MappingBusy, Code::LockDying, Code::MappingDead] {
            assert!(!policy.ignores_once(code), "{code}");
        }
        let policy = Policy { ignore_once: vec![Code::MapFailed], ..Policy::default() };
        assert!(policy.ignores_once(Code::KernelTooOld) && !policy.ignores_once(Code::FsidWrong));
    }

    #[test]
    fn an_ignored_code_covers_what_was_split_off_from_it() {
        let ignored = |code| {
            let mut settings = GuestSettings::default();
            settings.general.ignore = vec![code];
            Policy::new(settings).ignored(None)
        };
        let refused = ignored(Code::ClusterAuthFailed);
        for code in
            ["cluster-auth-failed", "keyring-missing", "keyring-without-user", "ceph-conf-missing"]
        {
            assert!(refused.iter().any(|ignored| ignored.name() == code), "{code}");
        }
        let unreachable = ignored(Code::ClusterUnreachable);
        for code in [Code::MonitorNameUnresolved, Code::ClusterPaused, Code::ClusterFull] {
            assert!(unreachable.contains(&code), "{code}");
        }
        assert!(ignored(Code::ImageMissing).contains(&Code::ImageInTrash));
        assert_eq!(ignored(Code::KeyringMissing), [Code::KeyringMissing].into());
    }
}
