//! The I/O interfaces of `flow`: to the node ([`World`]), to one guest's disks ([`GuestWorld`]),
//! and to its start ([`StartWorld`]). Every call blocks, and other processes may run between any
//! two calls.

use crate::base::reading::Failure;
use crate::diagnose::finding::Finding;
use crate::facts::activity::{Activity, Terminal};
use crate::facts::boot::{GuestFacts, TaskFacts, Units};
use crate::facts::claims::DeviceMount;
use crate::facts::run_id::RunId;
use crate::facts::survey::Survey;
use crate::flow::deadlines::TimeLimit;
use crate::flow::deferred_starts::ledger::{
    CloseReason, DiskState, HookNote, Ledger, PersonRequest,
};
use crate::plan::assessment::GuestReport;
use crate::plan::change_source::ChangeSource;
use crate::plan::skipped_resets::SkippedReset;
use crate::plan::start_output::StartOutput;
use crate::plan::tries::{OwnScriptRun, RetryStage, StartFailureCause};
use crate::rbd::action::{Action, ActionReport, ActionResult};
use crate::rbd::features::Features;
use crate::rbd::spec::Spec;
use anyhow::Result;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

pub trait Clock {
    /// The time since the boot, like all times in `flow`.
    fn now(&self) -> Duration;
    fn sleep(&self, time: Duration);
}

/// The mounts of each guest's devices.
pub type MountScan = Result<BTreeMap<u32, Vec<DeviceMount>>, Failure>;

/// The node's files. Reading them changes nothing.
pub trait NodeReader {
    /// The tasks of this boot that start, stop or back up guests, the oldest first.
    fn tasks(&self) -> Vec<TaskFacts>;
    fn notes(&self) -> Result<BTreeMap<u32, HookNote>>;
    fn request(&self) -> Result<Option<PersonRequest>>;
    /// All guests of this node. An empty /etc/pve is an error.
    fn guests(&self) -> Result<BTreeMap<u32, GuestFacts>>;
    /// Those of the guests that are VMs, and whose QEMU does not answer `query-status`.
    fn silent_vms(&self, vmids: &[u32]) -> BTreeSet<u32>;
    /// The mounts of each guest's devices, which are given by path.
    fn mounts(&self, devices: &BTreeMap<u32, Vec<&str>>) -> MountScan;
    fn ledger(&self) -> Result<Ledger>;
    fn service_runs(&self) -> bool;
}

/// The node, for deferred starts.
pub trait World: Clock {
    fn node(&self) -> &impl NodeReader;
    fn units(&self) -> Result<Units>;
    fn activity(&self) -> Activity;
    /// The part of [`Self::activity`] that needs no quorum.
    fn terminals(&self) -> Result<Vec<Terminal>, Failure>;
    /// Asks Ceph, and gives it `check_deadline` to answer. This is the slow call. It fails only if
    /// /etc/pve is away, and does not wait for its return: a slow call means a slow Ceph.
    fn check_disks(&self, vmids: &[u32]) -> Result<BTreeMap<u32, DiskState>>;

    fn write_note(&self, vmid: u32, note: &HookNote) -> Result<()>;
    fn write_ledger(&self, ledger: &Ledger) -> Result<()>;
    /// Has systemd start the service, if it is enabled and does not run.
    fn start_service(&self) -> Result<()>;
    /// Asks Proxmox VE for a bulk start, and does not wait for it.
    fn start_guests(&self, vmids: &[u32]) -> Result<()>;
    /// Asks HA to retry a guest in the `error` state, without waiting. The guest is then reported
    /// as active until HA gives up on it again.
    fn hand_back_to_ha(&self, vmid: u32);
    fn report(&self, event: FlowEvent<'_>);
}

/// One guest and its disks, for a run that repairs them.
pub trait GuestWorld: Clock {
    /// Locks the images against other runs, and the guest against Proxmox VE tasks, until dropped.
    type Locks;

    /// Reads the guest, the node, and all its images or `only` one. Anything Ceph does not return
    /// in time is marked unknown. An error means that the guest's own files cannot be read. It is
    /// a [`crate::facts::outage::Outage`] if /etc/pve was away at any time during the survey.
    fn survey(&self, only: Option<&Spec>, limits: SurveyLimits) -> Result<Survey>;
    /// Reads the guest and the node again, but no image; `None` if the config has changed.
    fn survey_node(&self, last: &Survey) -> Result<Option<Survey>>;
    /// Does the work, and returns whether /etc/pve was away at any time during it.
    fn overlaps_outage(&self, work: impl FnOnce()) -> bool;

    /// Loads the kernel's rbd module if a disk needs it. Later surveys say if that failed.
    fn load_module(&self);
    /// Unmaps devices that earlier runs on this node mapped for starts that never happened.
    fn unmap_leftovers(&self);
    /// Takes the locks, waiting up to `patience` for other runs. An error applies to all actions.
    fn lock(&self, actions: &[Action], patience: Duration) -> Result<Self::Locks, ActionResult>;
    /// Makes those changes that [`crate::plan::change_source::allow_now`] allows by a survey taken
    /// under the locks, each with a record in the journal before and after.
    fn change(
        &self,
        locks: Self::Locks,
        batch: &ChangeBatch<'_>,
        survey: &Survey,
    ) -> Vec<ActionReport>;
    /// Removes the image metadata of runs that have ended. It surveys those images again under
    /// their locks, and is done by the end of `limits`.
    fn remove_outdated_records(&self, survey: &Survey, limits: SurveyLimits);

    /// Until the result is dropped, only SIGKILL ends the process.
    fn hold_signals(&self) -> impl Sized;
    /// Until the result is dropped, a signal does not cut off the rebuild of this image's object
    /// map either, however long that takes.
    fn finish_rebuild_first(&self, _image: Spec) -> impl Sized {}
    /// Whether a signal or the watchdog is ending the process.
    fn is_ending(&self) -> bool;
    fn new_run_id(&self) -> RunId;
    /// A random delay of up to 0.5 s, so that guests that fail together do not retry together.
    fn jitter(&self) -> Duration;
    fn report(&self, event: RunEvent<'_>);
}

/// Proxmox VE, as `start` uses it for one guest.
pub trait StartWorld {
    /// Describes what a user has done to cancel the start since the first attempt began. Until
    /// Proxmox VE is asked for the start, stopping the guest has no other effect.
    fn stop_by_a_person(&self) -> Option<String>;
    /// Asks Proxmox VE or HA for the start, and waits for it. Returns `None` if the guest runs.
    fn start_guest(&self, request: StartRequest<'_>) -> Result<Option<StartOutput>>;
    /// Describes how somebody has taken back the request that HA got from us, if that was read.
    fn withdrawal_from_ha(&self) -> Option<String> {
        None
    }
    /// Whether HA makes the start. It takes a refusal by the hook for a failure of the node.
    fn is_by_ha(&self) -> bool {
        false
    }
    /// Finds out whether a start has failed for lack of a repair that the guest's mode forbids.
    /// This reads the disks again, including those with `mode: report`, and reports what it finds.
    fn find_cause_in_unrepaired_disks(&self, _failure: &StartOutput) -> StartFailureCause {
        StartFailureCause::Unknown
    }
    /// Leaves the devices that this process mapped to Proxmox VE, once the guest is running.
    fn hand_over_maps(&self);
    fn unmap_own_maps(&self);
    fn report(&self, event: StartEvent<'_>);
}

#[derive(Debug, Clone, Copy)]
pub struct StartRequest<'a> {
    /// The last survey before the start.
    pub survey: &'a Survey,
    /// When to stop waiting for the start.
    pub deadline: Duration,
    pub script: OwnScriptRun,
    /// Whether no earlier try has got past its check.
    pub is_first: bool,
}

#[derive(Debug, Clone, Copy)]
pub struct SurveyLimits {
    /// The survey's deadline. A survey never takes longer than `check_deadline` either way.
    pub end: Duration,
    /// How long each cluster has to answer.
    pub connect_timeout: Duration,
}

/// Changes that are made after one survey: one change of an image, all flags of its object maps, or
/// several maps, unmaps or changes of map options.
pub struct ChangeBatch<'a> {
    pub actions: &'a [Action],
    /// Must still ask for them after a fresh survey.
    pub source: &'a dyn ChangeSource,
    pub run: RunId,
    pub time: TimeLimit,
    /// The features that this change disables and the next one re-enables.
    pub puts_back: Option<Features>,
    /// Limits for the survey before the change, and for the one after an ambiguous failure.
    pub recheck: SurveyLimits,
}

impl ChangeBatch<'_> {
    /// Returns the image if it is the only one that must be surveyed to validate the batch.
    pub fn only_image(&self) -> Option<&Spec> {
        match self.actions {
            [action] if !action.is_map_or_unmap() => Some(&action.target.spec),
            [first, ..] if self.sets_flags() => Some(&first.target.spec),
            _ => None,
        }
    }

    /// Whether the batch flags object maps. That is done in order, and ends at the first failure.
    /// The changes of any other batch are made in parallel.
    pub fn sets_flags(&self) -> bool {
        self.actions.iter().all(Action::is_invalidation)
    }
}

/// Progress events of a repair run.
#[derive(Debug, Clone, Copy)]
pub enum RunEvent<'a> {
    /// The reasons against the start, after each survey and each change.
    Reasons(&'a [Finding]),
    /// A survey of the whole guest, and its findings.
    Diagnosed(&'a Survey, &'a [Finding]),
    /// The changes that are still to be made, after each survey.
    Planned(&'a [Action]),
    /// These findings are going to be repaired.
    Found(&'a [&'a Finding]),
    /// The next change waits this long to recheck a client that seems dead.
    SecondLook(Duration),
    /// A change was made, or why it was not.
    Changed(&'a ActionReport),
    /// The run starts waiting, for at most this long, for the problems in the report to clear.
    Waits(&'a GuestReport, Duration),
    /// The run starts waiting, for at most this long, for a survey to succeed after this error.
    WaitsForFiles(&'a anyhow::Error, Duration),
    /// A later check has failed, so the last one still holds.
    NotChecked(&'a anyhow::Error),
}

/// Progress events of `start`.
#[derive(Debug, Clone, Copy)]
pub enum StartEvent<'a> {
    /// A try begins, counted from 1.
    Try(u32, RetryStage),
    /// The try that resets features has left an image alone.
    NotReset(&'a SkippedReset),
    Checked(&'a GuestReport),
    /// A try has ended for this reason before Proxmox VE was asked.
    Failed(&'a str),
    /// Proxmox VE was asked, and the guest does not run.
    NotStarted(&'a StartOutput),
    /// Another try would not help.
    SameFailure,
}

/// How the guests that should run are doing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BootStatus {
    pub wanted: usize,
    pub running: usize,
    /// The guests that the service is going to start, each with the state of its disks.
    pub waiting: BTreeMap<u32, DiskState>,
    /// The guests that are neither running nor waiting, each with this tool's reason, if any.
    pub down: BTreeMap<u32, Option<CloseReason>>,
    /// Those of the waiting and the down guests whose failed start has left a QEMU that does not
    /// answer.
    pub silent: BTreeSet<u32>,
    /// Those of them whose own hookscript has not run yet.
    pub unrun_scripts: BTreeSet<u32>,
    /// What may be promised to each waiting guest.
    pub outlooks: BTreeMap<u32, StartOutlook>,
}

impl BootStatus {
    /// Returns the guests that wait for a person, each with the reason.
    pub fn left_to_person(&self) -> impl Iterator<Item = (u32, &CloseReason)> {
        let reasons = self.down.iter().filter_map(|(vmid, why)| Some((*vmid, why.as_ref()?)));
        reasons.filter(|(_, why)| why.waits_for_person())
    }
}

/// Under which condition the service is going to start a waiting guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum StartOutlook {
    /// Unless the guest is held up for longer than this, and somebody steps in.
    Unattended(Duration),
    /// Unless it is held up for longer than this. Somebody has stepped in already.
    Attended(Duration),
    /// Both have happened, so only a start that is under way can still succeed.
    LastTry,
}

/// Events of deferred starts that are reported to the administrator.
#[derive(Debug, Clone, Copy)]
pub enum FlowEvent<'a> {
    /// The hook cannot guarantee a later start of its guest.
    NotDeferred(u32, &'a CloseReason),
    /// The set of waiting guests, or a reason for waiting, has changed.
    Waiting(&'a BootStatus),
    /// Guests have been waiting for so long that root gets a mail.
    WaitingLong(&'a BootStatus),
    Starting(&'a [u32]),
    HandingBack(u32),
    /// A try has failed, and there will be another.
    TryFailed(u32, Option<&'a str>),
    /// Root gets a mail about those that need attention, unless they wait for a person.
    Closed(&'a [(u32, CloseReason)], &'a BootStatus),
    /// Root and the open terminals are told of all guests that wait for a person.
    LeftToPerson(&'a BootStatus),
    /// These guests are ready, but something that could forbid their start cannot be read.
    InDoubt(&'a BTreeMap<u32, Failure>),
    /// That has lasted for so long that root gets a mail.
    InDoubtForLong(&'a BTreeMap<u32, Failure>),
    /// No guest waits any more. The flag says whether root is owed a last mail.
    Finished(&'a BootStatus, bool),
    Error(&'a anyhow::Error),
}
