//! What the hook would do first if the disks with `mode: report` had `mode: repair`. No I/O.
//!
//! This has to agree with the first check of [`super::repair`]. `tests/unit/would_act.rs` compares
//! the two for every golden case.

use crate::base::exit::Exit;
use crate::diagnose::diagnose;
use crate::diagnose::finding::Finding;
use crate::diagnose::start_verdict::{StartVerdict, WaitReason};
use crate::facts::boot::Starter;
use crate::facts::survey::Survey;
use crate::flow::deadlines::longest_wait;
use crate::plan::assessment::GuestReport;
use crate::plan::locks_left_to_start::leave_locks;
use crate::plan::next_start::obstacles;
use crate::plan::order::plan;
use crate::rbd::action::{Action, Change};
use crate::rbd::findings::Code;
use crate::settings::policy::Policy;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FirstStep {
    /// The start goes on. Mapping its disks is part of every start, and does not count.
    Nothing,
    Repair(Vec<Action>),
    /// `then_refuses` is whether the start is refused if waiting does not help.
    Wait {
        reason: WaitReason,
        then_refuses: bool,
    },
    Defer,
    Refuse,
}

#[derive(Debug, Clone)]
pub struct WouldAct {
    pub step: FirstStep,
    /// The findings as `mode: repair` has them.
    pub report: GuestReport,
}

impl WouldAct {
    /// `service_runs` is whether the service for deferred starts could make this start later, and
    /// `has_script_run` whether the guest's own hookscript has run in it.
    pub fn of(survey: Survey, policy: &Policy, service_runs: bool, has_script_run: bool) -> Self {
        let policy = &policy.as_if_acting();
        let mut findings = diagnose(&survey, policy);
        leave_locks(&survey, &mut findings);
        let report = GuestReport { survey, findings, actions: Vec::new() };
        let can_defer = matches!(policy.starter, Starter::Boot | Starter::Deferred)
            && service_runs
            && !policy.settings.late_start.is_zero();
        let mut step = first_step(&report, policy, can_defer);
        let avoids_deferring = has_script_run && policy.starter == Starter::Boot;
        if step == FirstStep::Defer && avoids_deferring && report.may_leave_wait_to_pve(policy) {
            step = FirstStep::Nothing;
        }
        Self { step, report }
    }

    /// Whether Ceph might still have answered. A paused cluster does not, however long we wait.
    pub fn may_differ_with_more_time(&self) -> bool {
        self.report.survey.is_unanswered() && self.report.finding(Code::ClusterPaused).is_none()
    }
}

/// What the hook would do after a stop.
#[derive(Debug, Clone)]
pub struct WouldActAfterStop {
    pub repairs: Vec<Action>,
    /// What is in the way of the next start without those repairs.
    pub obstacles: Vec<Finding>,
    /// The findings behind both, and their possible causes.
    pub reasons: Vec<Finding>,
}

impl WouldActAfterStop {
    /// Returns `None` if the hook would neither change nor say anything.
    pub fn of(survey: &Survey, policy: &Policy) -> Option<Self> {
        let policy = &policy.as_if_acting();
        let findings = diagnose(survey, policy);
        let repairs = plan(&findings, policy);
        let obstacles = obstacles(survey, &findings, policy);
        if repairs.is_empty() && obstacles.is_empty() {
            return None;
        }
        let repaired = findings.iter().filter(|it| !it.remedy.actions.is_empty());
        let mut reasons = Vec::new();
        for finding in StartVerdict::of(&findings).causes().chain(&obstacles).chain(repaired) {
            if !reasons.contains(finding) {
                reasons.push(finding.clone());
            }
        }
        Some(Self { repairs, obstacles, reasons })
    }
}

fn first_step(report: &GuestReport, policy: &Policy, can_defer: bool) -> FirstStep {
    let GuestReport { survey, findings, .. } = report;
    let start_verdict = report.start_verdict();
    let settings = &policy.settings;
    let mut repairs = plan(findings, policy);
    repairs.retain(|action| !matches!(action.change, Change::Map { noshare: false, .. }));
    if !repairs.is_empty() {
        return FirstStep::Repair(repairs);
    }
    if can_defer && start_verdict.may_be_ready_later(survey) {
        return FirstStep::Defer;
    }
    let refuses = start_verdict.exit_of_hook(policy) != Exit::Ready;
    let has_time = |reason: &WaitReason| !longest_wait(*reason, 1, report, settings).is_zero();
    match start_verdict.wait_reason(survey).filter(has_time) {
        Some(reason) => FirstStep::Wait { reason, then_refuses: refuses },
        None if refuses => FirstStep::Refuse,
        None => FirstStep::Nothing,
    }
}
