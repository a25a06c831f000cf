//! The retry loop of `start`. Each attempt is a [`RepairRun`] followed by a start by Proxmox VE.

use crate::base::exit::Exit;
use crate::diagnose::own_hookscript::is_worth_a_start;
use crate::diagnose::start_verdict::Needs;
use crate::facts::survey::{DiskFacts, Survey};
use crate::flow::deadlines::{Deadlines, Patience};
use crate::flow::repair::RepairRun;
use crate::flow::world::{GuestWorld, StartEvent, StartWorld};
use crate::plan::assessment::GuestReport;
use crate::plan::earlier_reasons::EarlierReasons;
use crate::plan::start_output::StartOutput;
use crate::plan::tries::{OwnScriptRun, RetryStage, disks_to_reset, pause_before, retry_stage};
use crate::rbd::action::ActionReport;
use crate::settings::policy::Policy;
use crate::settings::trigger::Trigger;
use anyhow::Result;
use std::time::Duration;

#[derive(Debug, Clone, Copy)]
pub struct TryOptions {
    pub tries: u32,
    /// No further try begins after this time.
    pub limit: Duration,
    /// Whether our hook runs the guest's own hookscript, and then checks the disks itself.
    pub hook_decides: bool,
}

#[derive(Debug)]
pub struct Try {
    pub number: u32,
    pub stage: RetryStage,
    pub actions: Vec<ActionReport>,
    /// Why it failed; `None` if the guest runs.
    pub failure: Option<String>,
    /// The line which says that an image could not be opened or mapped.
    pub by_a_disk: Option<String>,
}

/// Starts the guest. If it does not run in the end, what was mapped for it is unmapped.
pub fn start_with_tries(
    world: &impl GuestWorld,
    pve: &impl StartWorld,
    policy: &Policy,
    options: TryOptions,
) -> Result<(Vec<Try>, Exit)> {
    let mut tries = Vec::new();
    let end = try_until_it_runs(world, pve, policy, options, &mut tries);
    match end {
        Ok(Exit::Ready) => pve.hand_over_maps(),
        _ => pve.unmap_own_maps(),
    }
    Ok((tries, end?))
}

/// Retries until the guest runs, there is nothing left to try, or the time limit is reached.
fn try_until_it_runs(
    world: &impl GuestWorld,
    pve: &impl StartWorld,
    policy: &Policy,
    options: TryOptions,
    tries: &mut Vec<Try>,
) -> Result<Exit> {
    let end = world.now().saturating_add(options.limit);
    let mut reasons = EarlierReasons::default();
    let mut may_reset = false;
    let mut last_failure = None::<StartOutput>;
    let mut script_retry = ScriptRetry::NotNeeded;
    for number in 1..=options.tries {
        let pause = if number > 1 { pause_before(number) + world.jitter() } else { Duration::ZERO };
        if world.now() + pause >= end {
            return Ok(Exit::Deadline);
        }
        world.sleep(pause);
        let stage = retry_stage(number, options.tries, may_reset);
        pve.report(StartEvent::Try(number, stage));

        let policy = policy.clone().on(Trigger::Start { reset: stage == RetryStage::FeatureReset });
        let now = world.now();
        let mut run =
            RepairRun::new(world, &policy, Deadlines::within(now, end.saturating_sub(now)));
        run.reasons = reasons;
        // Waiting is pointless for a client that only the guest's hookscript will stop.
        let patience = if options.hook_decides { Patience::Brief } else { Patience::Deadline };
        let mut report = run.repair(patience)?;
        let is_left_to_hook = |it: &GuestReport| {
            options.hook_decides && is_worth_a_start(&it.survey, &it.findings, pve.is_by_ha())
        };
        if options.hook_decides && !is_left_to_hook(&report) && report.start_verdict().stops() {
            let mut actions = report.actions;
            report = run.repair(Patience::Deadline)?;
            actions.append(&mut report.actions);
            report.actions = actions;
        }
        reasons = run.reasons;
        pve.report(StartEvent::Checked(&report));

        let mut record = |failure, by_a_disk| {
            tries.push(Try { number, stage, actions: report.actions.clone(), failure, by_a_disk });
        };
        let start_verdict = report.start_verdict();
        if let Some(refusal) = start_verdict.exit_by_reasons().filter(|_| !is_left_to_hook(&report))
        {
            record(Some(start_verdict.reasons_in_short()), None);
            // Waiting has not helped, or would not.
            if start_verdict.needs() > Needs::Repair {
                return Ok(refusal);
            }
            continue;
        }
        if let Some(owed) = owed_features(&report.survey) {
            pve.report(StartEvent::Failed(&owed));
            record(Some(owed), None);
            continue;
        }
        if let Some(stop) = pve.stop_by_a_person() {
            pve.report(StartEvent::Failed(&stop));
            record(Some(stop), None);
            return Ok(Exit::Stopped);
        }

        let script = script_retry.in_try(number == options.tries);
        let Some(failure) = pve.start_guest(&report.survey, end, script)? else {
            pve.report(StartEvent::Started);
            record(None, None);
            return Ok(Exit::Ready);
        };
        let by_a_disk = failure.by_a_disk(&report.survey);
        let disks = report.survey.disks.iter().map(|facts| &facts.disk);
        may_reset = by_a_disk.is_some() && !disks_to_reset(disks, &policy).is_empty();
        pve.report(StartEvent::NotStarted(&failure));
        record(Some(failure.told()), by_a_disk.clone());
        let expected = start_verdict.exit_by_reasons();
        if let Some(refusal) = expected.and_then(|expected| failure.refusal_by_hook(expected)) {
            return Ok(refusal);
        }
        if !failure.may_pass() && pve.needs_withheld_repair(&failure) {
            return Ok(Exit::Stopped);
        }
        // Further tries would skip the script again, and fail as before.
        if script == OwnScriptRun::Again && failure.is_by_hookscript() {
            return Ok(Exit::Stopped);
        }
        let is_final =
            by_a_disk.is_none() && last_failure.is_some_and(|last| failure.is_final(&last));
        // Our request cannot reach a start that HA makes.
        let may_need_script =
            failure.has_skipped_script() && by_a_disk.is_none() && !pve.is_by_ha();
        script_retry = script_retry.after_failure(script, may_need_script, is_final);
        if is_final && script_retry != ScriptRetry::Next {
            pve.report(StartEvent::SameFailure);
            return Ok(Exit::Stopped);
        }
        last_failure = Some(failure);
    }
    Ok(Exit::Stopped)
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
    let of_disk = |disk: &DiskFacts| {
        let features = disk.disabled_features.as_ref()?.features;
        Some(format!("{}: {features} could not be put back", disk.disk.key))
    };
    let owed: Vec<String> = survey.disks.iter().filter_map(of_disk).collect();
    (!owed.is_empty())
        .then(|| format!("{}; the guest is not started without them", owed.join("; ")))
}
