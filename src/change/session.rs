//! A guest together with its settings, and the functions that survey it.

use crate::base::reading::{Reading, error_text};
use crate::change::permitted::run_for_outcome;
use crate::diagnose::safety::HARMLESS_LOCKS;
use crate::facts::outage::Outage;
use crate::facts::pve::config_lock;
use crate::facts::pve::guest::{Guest, RbdDriver};
use crate::facts::survey::Survey;
use crate::flow::world::SurveyLimits;
use crate::journal::Intent;
use crate::journal::permit::Permit;
use crate::journal::unrecorded::DelegatedTask;
use crate::rbd::spec::Spec;
use crate::read::gather::{GuestSurveyOptions, resurvey_node, survey_guest};
use crate::read::pve::active_tasks::TasksBeforeSurvey;
use crate::read::pve::load::{PinnedConfig, load};
use crate::read::pve::start_trigger::is_below_ha;
use crate::read::pve::storage;
use crate::read::pve::{cluster_tasks, hookscript};
use crate::read::settings::{load_settings, warn_of};
use crate::read::{exclusive_open, krbd};
use crate::settings::policy::Policy;
use crate::settings::trigger::Trigger;
use crate::settings::{Problem, Settings};
use crate::sys::pmxcfs::OutageCheck;
use crate::sys::process::{Outcome, Status};
use crate::sys::root::Root;
use crate::sys::time::since_boot;
use anyhow::{Context, Result};
use serde_json::Value;
use std::sync::OnceLock;
use std::time::Duration;

/// The time limit for searching the pools' images, possibly thousands, for the owner of a lock.
const SEARCH: Duration = Duration::from_secs(30);

pub struct GuestSession {
    pub root: Root,
    pub guest: Guest,
    pub policy: Policy,
    pub settings_problems: Vec<Problem>,
    /// Whether the guest's images are about to be changed, so that all their records are read.
    pub changes: bool,
    /// The config that a VM starts with, if its own hookscript may have changed the files since.
    pub pinned: Option<PinnedConfig>,
    load_failure: OnceLock<Option<String>>,
}

impl GuestSession {
    /// Reads a guest's config and the settings, and names problems of the settings on stderr.
    pub fn open(root: &Root, vmid: u32) -> Result<Self> {
        let session = Self::with(root, guest(root, vmid)?, &load_settings(root)?);
        warn_of(&session.settings_problems);
        Ok(session)
    }

    pub fn with(root: &Root, guest: Guest, settings: &Settings) -> Self {
        let (policy, settings_problems) = Policy::of(settings, &guest);
        Self {
            root: root.clone(),
            guest,
            policy,
            settings_problems,
            changes: false,
            pinned: None,
            load_failure: OnceLock::new(),
        }
    }

    /// The same session with another trigger.
    #[must_use]
    pub fn with_trigger(mut self, trigger: Trigger) -> Self {
        self.policy.settings.map &= self.uses_krbd();
        self.changes = trigger.forbids().is_none();
        self.policy.trigger = trigger;
        self
    }

    /// The same session for a run that acts ([`Policy::is_acting`]).
    #[must_use]
    pub fn acting(self) -> Self {
        Self { policy: self.policy.acting(), ..self }
    }

    fn uses_krbd(&self) -> bool {
        let mut disks =
            self.guest.disks.iter().filter(|it| !self.policy.skips_storage(&it.storage));
        self.root.is_system() && disks.any(|disk| disk.access == RbdDriver::Krbd)
    }

    /// Loads the kernel's rbd module if a disk needs it; a session tries that once.
    pub fn load_module(&self) {
        self.load_failure.get_or_init(|| {
            let is_needed = self.uses_krbd() && !krbd::gather(&self.root).module_loaded;
            is_needed.then(|| modprobe(&self.root))?.err().map(|error| error_text(&error))
        });
    }

    /// Why Proxmox VE refuses every start of the guest because of its hookscript.
    pub fn hookscript_refuses(&self) -> Option<String> {
        let storages = storage::load(&self.root).ok()?;
        hookscript::refusal(
            &self.root,
            &storages,
            &self.guest.node,
            self.guest.hookscript.as_deref()?,
        )
    }

    /// Reads the guest and all its images, in at most `limit`. It does not wait for /etc/pve, but
    /// reads again after an outage that is over.
    pub fn survey_within(&self, limit: Duration) -> Result<Survey> {
        let end = since_boot().saturating_add(limit);
        match self.survey_once(limit) {
            Err(error) if Outage::is_over(&error) => {
                self.survey_once(end.saturating_sub(since_boot()))
            }
            result => result,
        }
    }

    /// The same for a caller that repeats a larger reading after an outage.
    pub fn survey_once(&self, limit: Duration) -> Result<Survey> {
        self.take_survey(None, limit, self.policy.settings.connect_timeout)
    }

    /// Reads the guest again, but not its images; `None` if its config has changed.
    pub fn resurvey_node(&self, seen: &Survey) -> Result<Option<Survey>> {
        let check = OutageCheck::begin_if_mounted(&self.root)?;
        let result = self.read_node_again(seen);
        match check.end() {
            Ok(()) => result,
            Err(outage) => Err(outage.during(result.ok().flatten()).into()),
        }
    }

    fn read_node_again(&self, seen: &Survey) -> Result<Option<Survey>> {
        let survey = resurvey_node(&self.root, seen, self.policy.start, self.pinned.as_ref())?;
        let Some(mut survey) = survey else { return Ok(None) };
        // The images were read while these tasks ran.
        survey.node.running_tasks.clone_from(&seen.node.running_tasks);
        Ok(Some(self.in_situation(survey)))
    }

    /// Reads the guest and all its images, or `only` one.
    pub fn survey_until(&self, only: Option<&Spec>, limits: SurveyLimits) -> Result<Survey> {
        let limit =
            self.policy.settings.check_deadline.min(limits.end.saturating_sub(since_boot()));
        self.take_survey(only, limit, limits.connect_timeout)
    }

    /// Each cluster has `patience` to answer, which is `connect_timeout` or more.
    fn take_survey(
        &self,
        only: Option<&Spec>,
        limit: Duration,
        patience: Duration,
    ) -> Result<Survey> {
        let check = OutageCheck::begin_if_mounted(&self.root)?;
        let result = self.read_guest_and_images(only, limit, patience);
        match check.end() {
            Ok(()) => result,
            Err(outage) => Err(outage.during(result.ok()).into()),
        }
    }

    fn read_guest_and_images(
        &self,
        only: Option<&Spec>,
        limit: Duration,
        patience: Duration,
    ) -> Result<Survey> {
        let usual = self.policy.settings.connect_timeout;
        let off = |storage: &str| self.policy.skips_storage(storage);
        let options = GuestSurveyOptions {
            start: self.policy.start,
            pinned: self.pinned.as_ref(),
            only,
            limit: limit.min(patience),
            search_limit: limit.min(patience.max(SEARCH)),
            changes: self.changes,
            is_start_by_ha: self.policy.trigger == Trigger::BeforeStart
                && is_below_ha(&self.root, std::os::unix::process::parent_id()),
            is_by_hand: self.policy.trigger == Trigger::ByHand,
            off: &off,
        };
        let tasks = match self.policy.trigger {
            Trigger::ByHand => Some(TasksBeforeSurvey::read(&self.root)),
            _ => None,
        };
        let mut survey = self.in_situation(survey_guest(&self.root, self.guest.vmid, &options)?);
        // Under such a lock nothing is repaired anyway, so the tasks can only change the advice.
        let forbids_changes =
            self.task_lock(&survey).is_some_and(|lock| !HARMLESS_LOCKS.contains(&lock));
        if let Some(tasks) = tasks
            && forbids_changes
        {
            tasks.add_running_tasks(&self.root, &mut survey);
        }
        // A timeout shorter than `connect_timeout` does not prove that the cluster is down.
        Ok(if limit < usual { survey.timeouts_are_ours() } else { survey })
    }

    /// Whether Proxmox VE has called this run and keeps its other tasks off the guest meanwhile.
    pub fn is_called_by_pve(&self) -> bool {
        self.policy.keeps_tasks_away(self.guest.kind)
    }

    /// Adds what only this run knows: a failure to load the module, and that the task working on
    /// the guest is this run. Only then is it known which devices may be probed.
    pub fn in_situation(&self, mut survey: Survey) -> Survey {
        if let Some(Some(failure)) = self.load_failure.get() {
            survey.node.kernel.load_failure = Some(failure.clone());
        }
        if self.is_called_by_pve() {
            survey.forget_task(self.guest.vmid);
        }
        exclusive_open::probe_exclusive_opens(&self.root, std::slice::from_mut(&mut survey));
        let lock = self.task_lock(&survey);
        survey.node.lock_task =
            lock.map(|lock| cluster_tasks::find_lock_task(&self.root, &survey.guest, lock));
        survey
    }

    /// Returns the lock in the guest's config, if a task sets it and it stops a start to come.
    fn task_lock<'a>(&self, survey: &'a Survey) -> Option<&'a str> {
        let to_come =
            self.policy.trigger.foresees_pve() && survey.node.running != Reading::Known(true);
        survey.guest.locked().filter(|lock| to_come && config_lock::is_of_task(lock))
    }
}

pub fn guest(root: &Root, vmid: u32) -> Result<Guest> {
    Ok(load(root, vmid)?.0)
}

/// The journal's record of a change that is about to be made for a guest.
pub fn intent(guest: &Guest, action: Value, command: String) -> Intent {
    Intent {
        action,
        guest: Some(guest.vmid),
        guest_uuid: guest.uuid.clone(),
        guest_uid: guest.uid.clone(),
        command: Some(command),
        ..Intent::default()
    }
}

/// Loads the kernel's rbd module; harmless if it is loaded. `rbd map` does the same, but names no
/// cause if that fails. Only a run that is about to map does that, never one that reads.
fn modprobe(root: &Root) -> Result<()> {
    judge_modprobe(run_for_outcome(root, &Permit::for_task(DelegatedTask::LoadModule)))
}

/// # Errors
/// `modprobe` failed. If it cannot be run or times out, that says nothing about the module and is
/// only logged.
fn judge_modprobe(ran: Result<Outcome>) -> Result<()> {
    match ran {
        Ok(outcome) if matches!(outcome.status, Status::Exit(_)) => {
            outcome.check().context("the kernel's rbd module cannot be loaded")?;
        }
        Ok(outcome) => log::warn!("{}: {}", outcome.command, outcome.status),
        Err(error) => log::warn!("{error:#}"),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::command::Command;
    use crate::change::tests::ended;

    fn after(status: Status) -> Result<()> {
        let command = Command::new("modprobe").arg("rbd");
        judge_modprobe(Ok(ended(&command, status, "modprobe: FATAL: Module rbd not found\n")))
    }

    #[test]
    fn only_what_modprobe_says_itself_is_an_error() {
        assert!(after(Status::Exit(0)).is_ok());
        assert!(after(Status::TimedOut).is_ok());
        let said = format!("{:#}", after(Status::Exit(1)).unwrap_err());
        let expected = "the kernel's rbd module cannot be loaded: modprobe rbd: exit 1: modprobe: \
            FATAL: Module rbd not found";
        assert_eq!(said, expected);
    }
}
