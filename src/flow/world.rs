//! All that `flow` can do to the outside: to the node ([`World`]), to one guest's disks
//! ([`GuestWorld`]), and to its start ([`StartWorld`]). Every call blocks, and other processes run
//! between any two calls.

use super::deadlines::TimeLimit;
use crate::diagnose::finding::Finding;
use crate::journal::RunId;
use crate::journal::ledger::{Closure, DiskState, HookNote, Ledger};
use crate::observe::boot_facts::{GuestFacts, TaskFacts, Units};
use crate::observe::survey::Survey;
use crate::plan::assessment::GuestReport;
use crate::plan::change_source::ChangeSource;
use crate::plan::start_failure::StartFailure;
use crate::plan::tries::Rung;
use crate::rbd::action::{Action, ActionReport, ActionResult};
use crate::rbd::features::Features;
use crate::rbd::spec::Spec;
use anyhow::Result;
use std::collections::BTreeMap;
use std::time::Duration;

pub trait Clock {
    /// The time since the boot, like all times in `flow`.
    fn now(&self) -> Duration;
    fn sleep(&self, time: Duration);
}

/// The node's files. Reading them changes nothing.
pub trait NodeReader {
    /// The tasks of this boot that start, stop or back up guests, the oldest first.
    fn tasks(&self) -> Vec<TaskFacts>;
    fn notes(&self) -> Result<BTreeMap<u32, HookNote>>;
    /// All guests of this node. An empty /etc/pve is an error.
    fn guests(&self) -> Result<BTreeMap<u32, GuestFacts>>;
    fn ledger(&self) -> Result<Ledger>;
    fn service_runs(&self) -> bool;
}

/// The node, for deferred starts.
pub trait World: Clock {
    fn node(&self) -> &impl NodeReader;
    fn units(&self) -> Result<Units>;
    /// Asks Ceph, and gives it `check_deadline` to answer. This is the slow call.
    fn check_disks(&self, vmids: &[u32]) -> BTreeMap<u32, DiskState>;

    fn write_note(&self, vmid: u32, note: &HookNote) -> Result<()>;
    fn write_ledger(&self, ledger: &Ledger) -> Result<()>;
    /// Has systemd start the service, if it is enabled and does not run.
    fn start_service(&self) -> Result<()>;
    /// Asks Proxmox VE for a bulk start, and does not wait for it.
    fn start_guests(&self, vmids: &[u32]) -> Result<()>;
    /// Asks HA to try a guest again that it has given up, and does not wait for it. From now on the
    /// guest reads as active, until HA gives it up again.
    fn hand_back_to_ha(&self, vmid: u32);
    fn report(&self, event: FlowEvent<'_>);
}

/// One guest and its disks, for a run that repairs them.
pub trait GuestWorld: Clock {
    /// They keep other runs off images, and Proxmox VE's tasks off the guest, until dropped.
    type Locks;

    /// Reads the guest, the node, and all its images or `only` one. What Ceph does not tell in time
    /// is unknown in the survey; an error means that the guest's own files cannot be read.
    fn survey(&self, only: Option<&Spec>, limits: SurveyLimits) -> Result<Survey>;
    /// Reads the guest and the node again, but no image; `None` if the config has changed.
    fn survey_node(&self, last: &Survey) -> Result<Option<Survey>>;

    /// Loads the kernel's rbd module if a disk needs it. Later surveys say if that failed.
    fn load_module(&self);
    /// Unmaps what earlier runs on this node have mapped for starts that never came.
    fn unmap_leftovers(&self);
    /// Waits for other runs for as long as `patience`. The error is the result of all the actions.
    fn lock(&self, actions: &[Action], patience: Duration) -> Result<Self::Locks, ActionResult>;
    /// Makes those changes that [`crate::plan::change_source::allow_now`] allows by a survey taken
    /// under the locks, each with a record in the journal before and after.
    fn change(
        &self,
        locks: Self::Locks,
        batch: &ChangeBatch<'_>,
        survey: &Survey,
    ) -> Vec<ActionReport>;
    /// Removes the image metadata of runs that have ended.
    fn remove_outdated_marks(&self, survey: &Survey);

    /// Until the result is dropped, only SIGKILL ends the process.
    fn hold_signals(&self) -> impl Sized;
    /// Whether a signal or the watchdog is ending the process.
    fn is_ending(&self) -> bool;
    fn new_run_id(&self) -> RunId;
    /// Up to half a second by chance, so that guests that fail together do not retry together.
    fn jitter(&self) -> Duration;
    fn report(&self, event: RunEvent<'_>);
}

/// Proxmox VE, as `start` uses it for one guest.
pub trait StartWorld {
    /// What a person has done against the start since the first try began. Until Proxmox VE is
    /// asked for the start, stopping the guest has no other effect.
    fn stop_by_a_person(&self) -> Option<String>;
    /// Asks Proxmox VE or HA for the start, and waits for it until `end`. `None` if the guest runs.
    /// `survey` is the last one before it.
    fn start_guest(&self, survey: &Survey, end: Duration) -> Result<Option<StartFailure>>;
    /// The guest runs: the devices that this process has mapped are Proxmox VE's now.
    fn hand_over_maps(&self);
    fn unmap_own_maps(&self);
    fn report(&self, event: StartEvent<'_>);
}

#[derive(Debug, Clone, Copy)]
pub struct SurveyLimits {
    /// When it has to be over. It never takes longer than `check_deadline`.
    pub end: Duration,
    /// How long each cluster has to answer.
    pub connect_timeout: Duration,
}

/// Changes that are made at once: one change of an image, or several maps, or several unmaps.
pub struct ChangeBatch<'a> {
    pub actions: &'a [Action],
    /// Must still ask for them after a fresh survey.
    pub source: &'a dyn ChangeSource,
    pub run: RunId,
    pub time: TimeLimit,
    /// The features that the change takes off, and that the next one puts back.
    pub puts_back: Option<Features>,
    /// For the survey before the change, and for one after a failure that leaves a doubt.
    pub recheck: SurveyLimits,
}

impl ChangeBatch<'_> {
    /// The image, if no other has to be read to judge the batch.
    pub fn only_image(&self) -> Option<&Spec> {
        match self.actions {
            [action] if !action.is_kernels() => Some(&action.target.spec),
            _ => None,
        }
    }
}

/// What a run says while it is at work.
#[derive(Debug, Clone, Copy)]
pub enum RunEvent<'a> {
    /// The reasons against the start, after each survey and each change.
    Reasons(&'a [Finding]),
    /// This finding is going to be repaired.
    Found(&'a Finding),
    /// The next change waits so long for a second look at a client that seems dead.
    SecondLook(Duration),
    /// A change was made, or why it was not.
    Changed(&'a ActionReport),
    /// The run begins to wait, at most so long, for what this check has found.
    Waits(&'a GuestReport, Duration),
    /// A later check has failed, so the last one still holds.
    NotChecked(&'a anyhow::Error),
}

/// What `start` says of its tries.
#[derive(Debug, Clone, Copy)]
pub enum StartEvent<'a> {
    /// A try begins, counted from 1.
    Try(u32, Rung),
    Checked(&'a GuestReport),
    Failed(&'a str),
    /// Another try would not help.
    SameFailure,
    Started,
}

/// How the guests that should run are doing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BootStatus {
    pub wanted: usize,
    pub running: usize,
    /// The guests that the service is going to start, each with the state of its disks.
    pub waiting: BTreeMap<u32, DiskState>,
    /// The guests that have not come up and do not wait, each with the reason if it is ours.
    pub down: BTreeMap<u32, Option<Closure>>,
}

/// What people are told of deferred starts.
#[derive(Debug, Clone, Copy)]
pub enum FlowEvent<'a> {
    /// The hook cannot promise a later start of its guest.
    NoPromise(u32, &'a Closure),
    /// Other guests wait than before, or for another reason.
    Waiting(&'a BootStatus),
    /// Guests have been waiting for so long that root gets a mail.
    WaitingLong(&'a BootStatus),
    Starting(&'a [u32]),
    HandingBack(u32),
    /// A try has failed, and there will be another.
    TryFailed(u32, Option<&'a str>),
    /// Root gets a mail about those that need attention.
    Closed(&'a [(u32, Closure)]),
    /// No guest waits any more. The flag says whether root was told that they did.
    Finished(&'a BootStatus, bool),
    Error(&'a anyhow::Error),
}
