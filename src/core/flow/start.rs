//! The retry loop of `start`. Each attempt is a [`RepairRun`] followed by a start by Proxmox VE.

use crate::base::exit::Exit;
use crate::diagnose::guests::own_hookscript::is_worth_a_start;
use crate::diagnose::start_verdict::Needs;
use crate::facts::survey::Survey;
use crate::flow::deadlines::{Deadlines, Patience};
use crate::flow::repair::RepairRun;
use crate::flow::world::{GuestWorld, StartEvent, StartRequest, StartWorld};
use crate::plan::assessment::GuestReport;
use crate::plan::earlier_reasons::EarlierReasons;
use crate::plan::skipped_resets::skipped_resets;
use crate::plan::start_output::StartOutput;
use crate::plan::tries::{
    OwnScriptRun, RetryStage, StartFailureCause, disks_to_reset, pause_before,
    refuse_during_backup, retry_stage,
};
use crate::settings::policy::Policy;
use crate::settings::trigger::Trigger;
use anyhow::Result;
use std::time::Duration;

#[derive(Debug, Clone, Copy)]
pub struct TryOptions {
    pub tries: u32,
    /// After this time, no further try begins, and the current one stops waiting.
    pub limit: Duration,
    /// Whether our hook runs the guest's own hookscript, and then checks the disks itself.
    pub hook_decides: bool,
}

#[derive(Debug)]
pub struct Try {
    pub number: u32,
    pub stage: RetryStage,
    /// The repairs of this try, and the check after them.
    pub report: GuestReport,
    pub result: TryResult,
}

/// What came of one try. In the last three cases, Proxmox VE was not asked for the start, or
/// somebody has taken the request back.
#[derive(Debug)]
pub enum TryResult {
    Started,
    Failed(Box<FailedStart>),
    /// The check has found a reason against the start, which has this exit code.
    Blocked(Exit),
    /// Features that the tool has turned off are still off. The text names them.
    FeaturesOwed(String),
    /// Somebody has stopped or replaced the guest, or has begun to back it up. The text says which.
    CalledOff(String),
}

/// A request to Proxmox VE or HA after which the guest does not run. HA may still have it queued.
#[derive(Debug)]
pub struct FailedStart {
    pub output: StartOutput,
    pub script: OwnScriptRun,
    /// The line which says that an image could not be opened or mapped.
    pub by_a_disk: Option<String>,
    pub cause: StartFailureCause,
}

impl FailedStart {
    /// Whether a hookscript has stopped the start in which the guest's own script ran again.
    pub fn is_by_script_rerun(&self) -> bool {
        self.script == OwnScriptRun::Again && self.output.is_by_hookscript()
    }
}

/// Why there is no further try.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TriesEnd {
    Running,
    /// A check or the hook has found a reason that no further try removes. The exit code is
    /// [`Exit::Refused`] if the start would be unsafe, and otherwise [`Exit::Stopped`].
    Blocked(Exit),
    /// All tries are used up, or another one would not help.
    GaveUp,
    /// Tries are left, but the next one would begin after the time limit.
    TimeUp,
}

impl TriesEnd {
    /// Returns the exit code of `start`.
    pub fn exit(self) -> Exit {
        match self {
            Self::Running => Exit::Ready,
            Self::Blocked(exit) => exit,
            Self::GaveUp => Exit::Stopped,
            Self::TimeUp => Exit::Deadline,
        }
    }
}

enum AfterTry {
    TryAgain,
    End(TriesEnd),
}

/// Starts the guest. If it does not run in the end, what was mapped for it is unmapped.
pub fn start_with_tries(
    world: &impl GuestWorld,
    pve: &impl StartWorld,
    policy: &Policy,
    options: TryOptions,
) -> Result<(Vec<Try>, TriesEnd)> {
    let mut run = StartRun {
        world,
        pve,
        policy,
        options,
        deadline: world.now().saturating_add(options.limit),
        tries: Vec::new(),
        reasons: EarlierReasons::default(),
        script_retry: ScriptRetry::NotNeeded,
    };
    let end = run.try_until_it_runs();
    match end {
        Ok(TriesEnd::Running) => pve.hand_over_maps(),
        _ => pve.unmap_own_maps(),
    }
    Ok((run.tries, end?))
}

/// What the tries of one `start` share.
struct StartRun<'a, W, P> {
    world: &'a W,
    pve: &'a P,
    policy: &'a Policy,
    options: TryOptions,
    deadline: Duration,
    /// The tries before the current one.
    tries: Vec<Try>,
    reasons: EarlierReasons,
    script_retry: ScriptRetry,
}

impl<W: GuestWorld, P: StartWorld> StartRun<'_, W, P> {
    fn try_until_it_runs(&mut self) -> Result<TriesEnd> {
        for number in 1..=self.options.tries {
            let mut pause = pause_before(number);
            if number > 1 {
                pause += self.world.jitter();
            }
            if self.world.now() + pause >= self.deadline {
                return Ok(TriesEnd::TimeUp);
            }
            self.world.sleep(pause);

            let stage = retry_stage(number, self.options.tries, self.may_reset_features());
            self.pve.report(StartEvent::Try(number, stage));
            let report = self.repair_disks(stage)?;
            if stage == RetryStage::FeatureReset {
                for skipped in skipped_resets(&report, self.policy) {
                    self.pve.report(StartEvent::NotReset(&skipped));
                }
            }
            self.pve.report(StartEvent::Checked(&report));
            let result = self.start_unless_blocked(number, &report)?;

            let next = self.decide_after_try(&report, &result);
            self.tries.push(Try { number, stage, report, result });
            if let AfterTry::End(end) = next {
                return Ok(end);
            }
        }
        Ok(TriesEnd::GaveUp)
    }

    /// Checks and repairs the disks. It waits until the deadline for reasons that may pass.
    fn repair_disks(&mut self, stage: RetryStage) -> Result<GuestReport> {
        let reset = stage == RetryStage::FeatureReset;
        let policy = self.policy.clone().on(Trigger::Start { reset });
        let now = self.world.now();
        let deadlines = Deadlines::within(now, self.deadline.saturating_sub(now));
        let mut run = RepairRun::new(self.world, &policy, deadlines);
        run.reasons = std::mem::take(&mut self.reasons);

        // Waiting is pointless for a client that only the guest's hookscript will stop.
        let hook_decides = self.options.hook_decides;
        let patience = if hook_decides { Patience::Brief } else { Patience::Deadline };
        let mut report = run.repair(patience)?;
        if hook_decides && !self.is_left_to_hook(&report) && report.start_verdict().stops() {
            let mut actions = report.actions;
            report = run.repair(Patience::Deadline)?;
            actions.append(&mut report.actions);
            report.actions = actions;
        }
        self.reasons = run.reasons;
        Ok(report)
    }

    /// Whether the guest's own hookscript may remove the reasons against the start.
    fn is_left_to_hook(&self, report: &GuestReport) -> bool {
        self.options.hook_decides
            && is_worth_a_start(&report.survey, &report.findings, self.pve.is_by_ha())
    }

    fn start_unless_blocked(&self, number: u32, report: &GuestReport) -> Result<TryResult> {
        if let Some(exit) = report.start_verdict().exit_by_reasons()
            && !self.is_left_to_hook(report)
        {
            return Ok(TryResult::Blocked(exit));
        }
        if let Some(owed) = owed_features(&report.survey) {
            self.pve.report(StartEvent::Failed(&owed));
            return Ok(TryResult::FeaturesOwed(owed));
        }
        if let Some(why) = refuse_during_backup(&report.survey) {
            return Ok(TryResult::CalledOff(why));
        }
        if let Some(stop) = self.pve.stop_by_a_person() {
            self.pve.report(StartEvent::Failed(&stop));
            return Ok(TryResult::CalledOff(stop));
        }

        let script = self.script_retry.in_try(number == self.options.tries);
        let request = StartRequest {
            survey: &report.survey,
            deadline: self.deadline,
            script,
            is_first: self.tries.iter().all(|it| matches!(it.result, TryResult::Blocked(_))),
        };
        let Some(output) = self.pve.start_guest(request)? else {
            return Ok(TryResult::Started);
        };
        if let Some(withdrawal) = self.pve.withdrawal_from_ha() {
            return Ok(TryResult::CalledOff(withdrawal));
        }
        self.pve.report(StartEvent::NotStarted(&output));
        let by_a_disk = output.by_a_disk(&report.survey);
        let cause = self.find_cause(report, &output);
        Ok(TryResult::Failed(Box::new(FailedStart { output, script, by_a_disk, cause })))
    }

    fn find_cause(&self, report: &GuestReport, output: &StartOutput) -> StartFailureCause {
        if let Some(expected) = report.start_verdict().exit_by_reasons()
            && let Some(exit) = output.refusal_by_hook(expected)
        {
            return StartFailureCause::RefusedByHook(exit);
        }
        if output.may_pass() {
            return StartFailureCause::Unknown;
        }
        self.pve.find_cause_in_unrepaired_disks(output)
    }

    fn decide_after_try(&mut self, report: &GuestReport, result: &TryResult) -> AfterTry {
        match result {
            TryResult::Started => AfterTry::End(TriesEnd::Running),
            TryResult::Failed(failed) => self.decide_after_failure(failed),
            // No repair that the settings allow would help, and the check has waited already.
            TryResult::Blocked(exit) if report.start_verdict().needs() > Needs::Repair => {
                AfterTry::End(TriesEnd::Blocked(*exit))
            }
            // A repair has failed, and may succeed next time.
            TryResult::Blocked(_) | TryResult::FeaturesOwed(_) => AfterTry::TryAgain,
            TryResult::CalledOff(_) => AfterTry::End(TriesEnd::GaveUp),
        }
    }

    fn decide_after_failure(&mut self, failed: &FailedStart) -> AfterTry {
        match failed.cause {
            StartFailureCause::RefusedByHook(exit) => {
                return AfterTry::End(TriesEnd::Blocked(exit));
            }
            StartFailureCause::RepairWithheld(_) => return AfterTry::End(TriesEnd::GaveUp),
            StartFailureCause::Found(_)
            | StartFailureCause::DisksLookHealthy
            | StartFailureCause::Unknown => {}
        }
        // Further tries would skip the script again, and fail as before.
        if failed.is_by_script_rerun() {
            return AfterTry::End(TriesEnd::GaveUp);
        }
        let FailedStart { output, script, by_a_disk, .. } = failed;
        let is_final = match self.last_failure() {
            Some((_, last)) => by_a_disk.is_none() && output.is_final(&last.output),
            None => false,
        };
        // Our request cannot reach a start that HA makes.
        let may_need_script =
            output.has_skipped_script() && by_a_disk.is_none() && !self.pve.is_by_ha();
        self.script_retry = self.script_retry.after_failure(*script, may_need_script, is_final);
        if is_final && self.script_retry != ScriptRetry::Next {
            self.pve.report(StartEvent::SameFailure);
            return AfterTry::End(TriesEnd::GaveUp);
        }
        AfterTry::TryAgain
    }

    /// Whether the latest failed start could not open or map an image, and the settings allow a
    /// reset of features.
    fn may_reset_features(&self) -> bool {
        let Some((survey, failed)) = self.last_failure() else { return false };
        let disks = survey.disks.iter().map(|facts| &facts.disk);
        failed.by_a_disk.is_some() && !disks_to_reset(disks, self.policy).is_empty()
    }

    /// Returns the latest failed start of the earlier tries, with the survey from just before it.
    fn last_failure(&self) -> Option<(&Survey, &FailedStart)> {
        for earlier in self.tries.iter().rev() {
            if let TryResult::Failed(failed) = &earlier.result {
                return Some((&earlier.report.survey, failed));
            }
        }
        None
    }
}

/// When `start` makes its one try that runs the guest's own hookscript again. Many scripts cannot
/// run twice, so that try comes as late as possible.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ScriptRetry {
    NotNeeded,
    Last,
    /// `start` would give up otherwise.
    Next,
    Made,
}

impl ScriptRetry {
    fn in_try(self, is_last_try: bool) -> OwnScriptRun {
        match self {
            Self::Next => OwnScriptRun::Again,
            Self::Last if is_last_try => OwnScriptRun::Again,
            Self::Last | Self::NotNeeded | Self::Made => OwnScriptRun::Once,
        }
    }

    fn after_failure(self, script: OwnScriptRun, may_need_script: bool, is_final: bool) -> Self {
        if self == Self::Made || script == OwnScriptRun::Again {
            Self::Made
        } else if !may_need_script {
            Self::NotNeeded
        } else if is_final {
            Self::Next
        } else {
            Self::Last
        }
    }
}

/// Describes the features that this tool disabled and has not been able to re-enable. Without
/// exclusive-lock two clients could write at once, so the guest is not started.
fn owed_features(survey: &Survey) -> Option<String> {
    let mut owed = Vec::new();
    for disk in &survey.disks {
        if let Some(disabled) = &disk.disabled_features {
            owed.push(format!("{}: {} could not be put back", disk.disk.key, disabled.features));
        }
    }
    if owed.is_empty() {
        return None;
    }
    Some(format!("{}; the guest is not started without them", owed.join("; ")))
}
