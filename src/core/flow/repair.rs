//! The repair loop for one guest: survey, diagnose, plan, change, wait, and return a verdict.
//!
//! [`RepairRun::repair`] is the loop behind the hook, `repair`, each attempt of `start`, and the
//! repair at boot. They differ in their [`Policy`] and their [`Deadlines`], whose module documents
//! every wait and its limit.
//!
//! What `diagnose` leaves unrepaired is never planned. A change that was planned is not made if
//!
//! - the run has no time for it, is being ended, or has just failed at the same image;
//! - another run works on the image, Proxmox VE works on the guest, or the fresh survey fails;
//! - that survey no longer allows it ([`crate::plan::change_source::allow_now`]);
//! - the journal cannot be written (`journal::permit::Request::make`).
//!
//! If that survey only says "not yet", the run releases its locks, waits, and surveys again.
//!
//! A survey fails if /etc/pve was away during it. The run then keeps the risks to data that this
//! survey has seen, and surveys again. `sys::pmxcfs` in the program's crate has the whole rule.

use crate::base::reading::error_text;
use crate::diagnose::finding::Finding;
use crate::diagnose::objection::Objection;
use crate::diagnose::start_verdict::WaitReason;
use crate::facts::outage::Outage;
use crate::facts::run_id::RunId;
use crate::facts::survey::Survey;
use crate::flow::deadlines::{
    Deadlines, FIRST_PAUSE, PMXCFS_WAIT, Patience, RUN_LOCK_WAIT, TimeLimit, longest_pause,
    longest_wait, pause_after,
};
use crate::flow::world::{ChangeBatch, GuestWorld, RunEvent, SurveyLimits};
use crate::plan::assessment::GuestReport;
use crate::plan::change_source::{ChangeSource, RepairFindings, allow_now};
use crate::plan::earlier_reasons::{EarlierReasons, postpone_repair};
use crate::plan::locks_left_to_start::leave_locks;
use crate::plan::order::{plan, until_next_survey};
use crate::plan::urgency::{self, Urgency, empties_object_map, put_back, refills_object_map};
use crate::rbd::action::{Action, ActionReport, ActionResult, Change, is_same_image};
use crate::rbd::features::Features;
use crate::rbd::findings::{Advice, Code, RemedyKind, Severity};
use crate::settings::policy::Policy;
use crate::settings::trigger::Trigger;
use anyhow::{Error, Result};
use std::collections::BTreeSet;
use std::time::Duration;

/// The most plans that one check executes. Four are enough for everything that can be fixed, and a
/// failed map is planned again. Reaching the limit means that another program is undoing the
/// changes.
const MAX_PLANS: usize = 8;
/// How often one change waits for a second look. Each sign of life starts the wait anew, and
/// `repair` has no deadline that would end it.
const MAX_SECOND_LOOKS: usize = 3;
/// The maximum age of the image survey when this run maps the images or writes their map options.
/// Waiting for another run on the same image can exceed it.
const BEFORE_MAPS: Duration = Duration::from_secs(2);
/// The maximum age of that survey after all maps have succeeded. Mapping does not change an image.
const AFTER_MAPS: Duration = Duration::from_secs(30);
/// Extra delay before a client is rechecked, because the first sighting is stored in whole seconds.
const ROUNDING: Duration = Duration::from_millis(1100);
const NO_TIME_FOR_RESET: &str = "there is not enough time left (`--deadline`) to turn its features \
    off and on, and to rebuild its object map if it has one";

pub struct RepairRun<'a, W> {
    world: &'a W,
    policy: &'a Policy,
    deadlines: Deadlines,
    pub id: RunId,
    /// The reasons to refuse the start that this run has found and not yet seen resolved.
    pub reasons: EarlierReasons,
    /// The timeout for each cluster. It doubles after a timeout, as the node or network may be
    /// slow.
    connect_timeout: Duration,
    /// The last survey, unless an image has been changed since.
    last_survey: Option<TimedSurvey>,
    /// The rebuilds of object maps that this run has tried.
    rebuilds: Vec<ActionReport>,
    /// The changes that were made in all checks, and that no final report has yet.
    made: Vec<ActionReport>,
}

struct TimedSurvey {
    at: Duration,
    survey: Survey,
    /// Whether maps have succeeded since, and nothing else was tried.
    is_mapped: bool,
}

/// The progress of one check. After a wait the next check starts from scratch, so it retries failed
/// changes.
#[derive(Default)]
struct CheckProgress {
    changes: Vec<ActionReport>,
    plans: usize,
    announced: BTreeSet<(Code, Option<String>)>,
    /// Whether a change was not tried because the survey before it failed or objected.
    has_untried_change: bool,
    /// The last survey that has seen a risk to data, although an outage has interrupted it.
    interrupted_survey: Option<Survey>,
}

impl CheckProgress {
    /// Forgets the changes from the index `first` on that were not made, so that they are planned
    /// again.
    fn forget_failures_from(&mut self, first: usize) {
        let recent = self.changes.split_off(first);
        self.changes.extend(recent.into_iter().filter(ActionReport::done));
    }

    /// Returns a report for the risks that only an interrupted survey has seen.
    fn interrupted_report(&self) -> Option<GuestReport> {
        let survey = self.interrupted_survey.clone()?;
        Some(GuestReport { survey, findings: Vec::new(), actions: self.changes.clone() })
    }

    /// A change that was never tried has not failed, so a start checks again before it gives up.
    fn postpone_untried_repairs(&self, findings: &mut [Finding], policy: &Policy) {
        if self.has_untried_change && policy.trigger.starts() {
            for finding in findings {
                finding.remedy.unrepaired_for_now = finding.remedy.unrepaired.is_some();
            }
        }
    }

    fn into_report(
        self,
        survey: Survey,
        mut findings: Vec<Finding>,
        policy: &Policy,
    ) -> GuestReport {
        self.postpone_untried_repairs(&mut findings, policy);
        GuestReport { survey, findings, actions: self.changes }
    }
}

/// The diagnosis that a plan was made from. It decides how urgent each change is.
#[derive(Clone, Copy)]
struct PlanBasis<'a> {
    survey: &'a Survey,
    findings: &'a [Finding],
    planned: &'a [Action],
}

impl PlanBasis<'_> {
    fn urgency_of(self, action: &Action, history: &[ActionReport]) -> Urgency {
        urgency::urgency(self.survey, self.findings, self.planned, action, history)
    }
}

/// What came of one attempt at a batch.
enum BatchOutcome {
    Ended(Vec<ActionReport>),
    /// Nothing was tried, because a second look is due after this time.
    NotYet(Duration),
}

/// What a run is waiting for.
#[derive(Clone, Copy)]
struct CurrentWait {
    reason: WaitReason,
    since: Duration,
    /// The usual delay before the next check. The last one of a wait may be shorter.
    pause: Duration,
    /// When that check begins.
    check_at: Duration,
}

impl CurrentWait {
    /// Returns until when the cause is known to have lasted, once the check has ended at `now`.
    fn seen_at(self, now: Duration) -> Duration {
        match self.reason {
            // Such a check has itself waited for the answer.
            WaitReason::Answer | WaitReason::Reading => now,
            // A client or a process may have gone while a slow check was reading something else.
            _ => self.check_at,
        }
    }
}

enum AfterCheck {
    Wait(CurrentWait),
    /// The run ends, with the reason for the log.
    Answer(String),
}

impl<'a, W: GuestWorld> RepairRun<'a, W> {
    pub fn new(world: &'a W, policy: &'a Policy, deadlines: Deadlines) -> Self {
        Self {
            world,
            policy,
            deadlines,
            id: world.new_run_id(),
            reasons: EarlierReasons::default(),
            connect_timeout: policy.settings.connect_timeout,
            last_survey: None,
            rebuilds: Vec::new(),
            made: Vec::new(),
        }
    }

    /// Repairs what it can and, before a start, waits for transient problems to clear. Returns the
    /// report of the last check, to which it adds the changes that the earlier ones have made.
    pub fn repair(&mut self, patience: Patience) -> Result<GuestReport> {
        let world = self.world;
        self.prepare_node();
        if patience == Patience::OneCheck {
            self.connect_timeout = self.connect_timeout.max(self.policy.settings.check_deadline);
        }
        let begun = world.now();
        let mut report = self.check(None)?;
        let mut checks = 1;
        let mut current_wait = None;
        loop {
            let wait = match self.wait_or_answer(&report, patience, checks, current_wait) {
                AfterCheck::Wait(wait) => wait,
                AfterCheck::Answer(why) => {
                    log_end(&report, &why, world.now() - begun);
                    return Ok(self.with_earlier_changes(report));
                }
            };
            world.sleep(wait.check_at.saturating_sub(world.now()));
            if !report.survey.is_unanswered() {
                self.deadlines.ceph_has_answered(world.now());
            }
            current_wait = Some(wait);
            report = self.check(Some(report))?;
            checks += 1;
        }
    }

    fn with_earlier_changes(&mut self, mut report: GuestReport) -> GuestReport {
        let mut changes = std::mem::take(&mut self.made);
        // The report has the latest ones already, in order with those that have failed.
        let reported = report.actions.iter().filter(|change| change.done()).count();
        changes.truncate(changes.len().saturating_sub(reported));
        changes.append(&mut report.actions);
        GuestReport { actions: changes, ..report }
    }

    /// Makes one check: surveys, diagnoses, plans and changes, until nothing is left to change.
    ///
    /// `last_report` is the result of the previous check, which still counts if a survey fails.
    fn check(&mut self, mut last_report: Option<GuestReport>) -> Result<GuestReport> {
        let policy = self.policy;
        let mut check = CheckProgress::default();
        loop {
            let survey = match self.survey(&mut check) {
                Ok(survey) => Survey { history: check.changes.clone(), ..survey },
                Err(error) => {
                    let last = last_report.or_else(|| check.interrupted_report());
                    let mut report = self.keep_refusal(last, error)?;
                    check.postpone_untried_repairs(&mut report.findings, policy);
                    return Ok(report);
                }
            };
            let findings = self.diagnose(&survey);
            let planned = plan(&findings, policy);
            self.world.report(RunEvent::Diagnosed(&survey, &findings));
            self.world.report(RunEvent::Planned(&planned));

            let has_time = self.may_change() || self.adds_noshare(&planned);
            if planned.is_empty() || check.plans == MAX_PLANS || !has_time {
                self.remove_outdated_records(&survey);
                return Ok(check.into_report(survey, findings, policy));
            }

            self.announce(&findings, &mut check);
            let due = until_next_survey(&planned);
            let basis = PlanBasis { survey: &survey, findings: &findings, planned: &planned };
            let earlier_changes = check.changes.len();
            let earlier_rebuilds = self.rebuilds.len();
            let world = self.world;
            let carry_out =
                || self.carry_out(&due, &RepairFindings(policy), Some(basis), &mut check);
            if world.overlaps_outage(carry_out) {
                // `rbd` needs ceph.conf and the keyring, so a failure says nothing about the image.
                check.forget_failures_from(earlier_changes);
                self.forget_failed_rebuilds_from(earlier_rebuilds);
            }
            // The survey before a change may have found a reason that is worth waiting for.
            if policy.trigger.starts() {
                let actions = check.changes.clone();
                last_report = Some(GuestReport { survey, findings, actions });
            }
        }
    }

    /// Forgets the rebuilds from the index `first` on that were not made, because each would count
    /// as having used up the time for rebuilds. One that has timed out has really done so. It has
    /// no errno if `rbd` was killed at its limit.
    fn forget_failed_rebuilds_from(&mut self, first: usize) {
        for report in self.rebuilds.split_off(first) {
            let has_timed_out = matches!(
                report.result,
                ActionResult::Failed { errno: None | Some(libc::ETIMEDOUT), .. }
            );
            if report.done() || has_timed_out {
                self.rebuilds.push(report);
            }
        }
    }

    /// Makes the changes that `source` asks for, once. Returns a new survey and their results.
    pub fn apply(&mut self, source: &dyn ChangeSource) -> Result<(Survey, Vec<ActionReport>)> {
        self.prepare_node();
        let planned = source.wanted(&self.survey(&mut CheckProgress::default())?);
        let changes = self.make(&planned, source);
        Ok((self.survey(&mut CheckProgress::default())?, changes))
    }

    /// Makes those of the `planned` changes that `source` still asks for after a fresh survey.
    pub fn make(&mut self, planned: &[Action], source: &dyn ChangeSource) -> Vec<ActionReport> {
        let mut check = CheckProgress::default();
        self.carry_out(planned, source, None, &mut check);
        check.changes
    }

    /// Removes image metadata that ended runs have left. No start needs that, so it gets only the
    /// time that is left for changes.
    fn remove_outdated_records(&self, survey: &Survey) {
        if self.policy.may_clean_up() && self.may_change() {
            let now = self.world.now();
            let connect_timeout = self.policy.settings.connect_timeout;
            let end = now + connect_timeout.min(self.deadlines.left_for_changes(now));
            self.world.remove_outdated_records(survey, SurveyLimits { end, connect_timeout });
        }
    }

    /// Loads the rbd kernel module before a start, and unmaps devices left over from earlier runs.
    fn prepare_node(&self) {
        if self.policy.trigger.comes_before_a_start() {
            self.world.load_module();
        }
        if self.policy.may_clean_up() {
            self.world.unmap_leftovers();
        }
    }

    /// Surveys the guest. If that fails, it tries again for as long as the run may wait.
    fn survey(&mut self, check: &mut CheckProgress) -> Result<Survey> {
        let mut result = self.try_survey(check);
        if result.as_ref().is_err_and(Outage::is_over) {
            result = self.try_survey(check);
        }
        let Err(error) = &result else { return result };
        let now = self.world.now();
        let last_chance = self.deadlines.ceph.saturating_sub(FIRST_PAUSE);
        let end = last_chance.min(now + self.wait_after(error, check));
        if now >= end {
            return result;
        }
        let longest = end - now;
        log::info!("waiting up to {} s for /etc/pve: {}", longest.as_secs(), error_text(error));
        self.world.report(RunEvent::WaitsForFiles(error, longest));
        while result.is_err() && self.world.now() < end {
            self.world.sleep(FIRST_PAUSE);
            result = self.try_survey(check);
        }
        result
    }

    fn try_survey(&mut self, check: &mut CheckProgress) -> Result<Survey> {
        self.survey_once().inspect_err(|error| self.keep_risks(error, check))
    }

    /// Returns how long to wait for a survey that succeeds, after one has failed with this error.
    fn wait_after(&self, error: &Error, check: &CheckProgress) -> Duration {
        match self.policy.trigger {
            // An editor may take a file away for a moment too, and this start would be unchecked.
            Trigger::BeforeStart => PMXCFS_WAIT,
            Trigger::AfterStop | Trigger::LookOnly(_) => Duration::ZERO,
            _ if !error.is::<Outage>() => Duration::ZERO,
            // The features must not stay off.
            Trigger::Start { reset: true } if !check.changes.is_empty() => {
                self.deadlines.left_for_changes(self.world.now()).max(PMXCFS_WAIT)
            }
            Trigger::Start { .. } | Trigger::ByHand | Trigger::AtBoot { .. } => PMXCFS_WAIT,
        }
    }

    /// Keeps the risks to data that a survey has seen, if it has failed only because of an outage.
    fn keep_risks(&mut self, error: &Error, check: &mut CheckProgress) {
        let Some(Outage { survey: Some(survey), .. }) = error.downcast_ref() else { return };
        let survey = Survey { history: check.changes.clone(), ..Survey::clone(survey) };
        if self.policy.trigger.starts() && self.reasons.add_risks(&survey, self.policy) {
            self.world.report(RunEvent::Reasons(&self.reasons.reasons()));
            check.interrupted_survey = Some(survey);
        }
    }

    fn survey_once(&mut self) -> Result<Survey> {
        // Mapping does not change an image, so after the maps only the node is read again.
        if let Some(last) = self.last_survey.take_if(|last| last.is_mapped) {
            let survey = self.survey_node(Some(&last), AFTER_MAPS)?;
            self.last_survey = Some(TimedSurvey { is_mapped: false, ..last });
            if let Some(survey) = survey {
                return Ok(survey);
            }
        }
        let survey = self.world.survey(None, self.survey_limits(false))?;
        if survey.is_unanswered() {
            let max_timeout = self.policy.settings.check_deadline.max(self.connect_timeout);
            self.connect_timeout = max_timeout.min(self.connect_timeout * 2);
        }
        let at = self.world.now();
        self.last_survey = Some(TimedSurvey { at, survey: survey.clone(), is_mapped: false });
        Ok(survey)
    }

    /// Reads only the node again. Returns `None` if the images have to be read too, for example
    /// because their survey is older than `max_age`.
    fn survey_node(&self, last: Option<&TimedSurvey>, max_age: Duration) -> Result<Option<Survey>> {
        let Some(last) = last else { return Ok(None) };
        if self.world.now() >= last.at + max_age {
            return Ok(None);
        }
        let Some(survey) = self.world.survey_node(&last.survey)? else { return Ok(None) };
        for earlier in last.survey.mappings() {
            // The watcher of a device that has been unmapped since would look like another client.
            if !survey.mappings().any(|mapping| mapping == earlier) {
                return Ok(None);
            }
        }
        Ok(Some(survey))
    }

    fn survey_limits(&self, is_owed: bool) -> SurveyLimits {
        let end = self.deadlines.end_of_survey(is_owed);
        SurveyLimits { end, connect_timeout: self.connect_timeout }
    }

    /// Handles a failed check. It does not prove that the reasons to refuse the start are gone, so
    /// this returns the `last` report with the unresolved reasons, or the error if there are none.
    fn keep_refusal(&self, last: Option<GuestReport>, error: Error) -> Result<GuestReport> {
        let Some(last) = last else { return Err(error) };
        let mut reasons = self.reasons.reasons();
        if reasons.is_empty() {
            return Err(error);
        }
        self.world.report(RunEvent::NotChecked(&error));
        for reason in &mut reasons {
            postpone_repair(reason);
            // A repair that the last check could not try is still worth waiting for.
            let earlier = last
                .findings
                .iter()
                .find(|finding| finding.code == reason.code && finding.disk == reason.disk);
            if earlier.is_some_and(|earlier| earlier.remedy.unrepaired_for_now) {
                reason.remedy.unrepaired_for_now = true;
            }
        }
        Ok(last.with_reasons(reasons))
    }

    fn diagnose(&mut self, survey: &Survey) -> Vec<Finding> {
        let mut findings = self.reasons.judge(survey, self.policy);
        if self.policy.trigger.starts() {
            leave_locks(survey, &mut findings);
        }
        self.world.report(RunEvent::Reasons(&self.reasons.reasons()));
        findings
    }

    /// Reports the findings that are about to be repaired, each only once in a check.
    fn announce(&self, findings: &[Finding], check: &mut CheckProgress) {
        let mut new = Vec::new();
        for finding in findings {
            let is_repaired =
                finding.remedy.kind == RemedyKind::Automatic && finding.severity > Severity::Note;
            if is_repaired && check.announced.insert((finding.code, finding.disk.clone())) {
                new.push(finding);
            }
        }
        self.world.report(RunEvent::Found(&new));
    }

    /// Executes a plan: all changes of map options in parallel, then all unmaps, then the other
    /// image changes in order, then all maps in parallel. Without a `basis`, the caller has asked
    /// for these very changes, so each of them is required.
    fn carry_out(
        &mut self,
        planned: &[Action],
        source: &dyn ChangeSource,
        basis: Option<PlanBasis<'_>>,
        check: &mut CheckProgress,
    ) {
        let world = self.world;
        check.plans += 1;
        // Block signals so that the process cannot exit between disabling and re-enabling features.
        let disables_features = planned.iter().any(|action| put_back(planned, action).is_some());
        let _signals = if disables_features { Some(world.hold_signals()) } else { None };
        let mut failed: Vec<Action> = Vec::new();
        // A reset empties the object map, and a later snapshot would inherit the empty one.
        let mut owed_rebuild = None;
        for mut actions in batches(planned) {
            // Later changes to an image assume that the earlier ones succeeded.
            actions.retain(|action| !failed.iter().any(|other| is_same_image(other, action)));
            let Some(first) = actions.first() else { continue };
            let urgency = match basis {
                Some(basis) => basis.urgency_of(first, &check.changes),
                None => Urgency::Required(Duration::ZERO),
            };
            if first.is_map() {
                owed_rebuild = None;
            }
            owed_rebuild.take_if(|(reset, _)| !is_same_image(reset, first));
            if empties_object_map(planned, first) {
                let guard = world.finish_rebuild_first(first.target.spec.clone());
                owed_rebuild = Some((first.clone(), guard));
            }
            let is_due = urgency == Urgency::Owed
                || refills_object_map(&check.changes, first)
                    && self.deadlines.has_time(world.now());
            if !is_due && !self.may_change() {
                continue;
            }
            self.pause_before_retry(&actions, urgency, &check.changes);
            let puts_back = put_back(planned, first);
            let reports = self.change_when_due(&actions, source, urgency, puts_back, check);
            for report in &reports {
                if report.done() {
                    self.made.push(report.clone());
                } else {
                    failed.push(report.action.clone());
                }
            }
            check.changes.extend(reports);
            self.reasons.drop_repaired(&check.changes);
            world.report(RunEvent::Reasons(&self.reasons.reasons()));
        }
    }

    /// Backs off if one of these changes has failed before in this check.
    fn pause_before_retry(&self, actions: &[Action], urgency: Urgency, history: &[ActionReport]) {
        let failures = history
            .iter()
            .filter(|report| !report.done() && actions.contains(&report.action))
            .count();
        // A pause is pointless before a change that there is no time for.
        if failures == 0 || self.time_for(actions, urgency, Duration::ZERO).is_none() {
            return;
        }
        let pause = pause_after(failures) + self.world.jitter();
        self.world.sleep(pause.min(self.deadlines.left_for_changes(self.world.now())));
    }

    /// Makes the changes of one batch, after any second look that they need and time allows.
    fn change_when_due(
        &mut self,
        actions: &[Action],
        source: &dyn ChangeSource,
        urgency: Urgency,
        puts_back: Option<Features>,
        check: &mut CheckProgress,
    ) -> Vec<ActionReport> {
        for waits in 0.. {
            let Some(time) = self.time_for(actions, urgency, Duration::ZERO) else { break };
            let recheck = self.survey_limits(urgency == Urgency::Owed);
            let run = self.id.clone();
            let batch = ChangeBatch { actions, source, run, time, puts_back, recheck };
            let wait = match self.change(&batch, waits < MAX_SECOND_LOOKS, check) {
                BatchOutcome::Ended(reports) => return reports,
                BatchOutcome::NotYet(wait) => wait,
            };
            // Do not wait for a change that there would be no time for afterwards.
            if self.time_for(actions, urgency, wait).is_none() {
                break;
            }
            let image = &actions[0].target.spec;
            let seconds = wait.as_secs_f32();
            log::info!("{image}: waiting {seconds:.0} s for a second look at its client");
            self.world.report(RunEvent::SecondLook(wait));
            self.world.sleep(wait);
        }
        // There is no time for it. The next survey finds the problem again.
        let why = match urgency {
            // `repair` resets nothing.
            Urgency::Reset(_) => NO_TIME_FOR_RESET.to_owned(),
            _ => Advice::RepairMakesIt.text(),
        };
        report_all(actions, &ActionResult::withheld(why))
    }

    fn time_for(&self, actions: &[Action], urgency: Urgency, wait: Duration) -> Option<TimeLimit> {
        let now = self.world.now();
        self.deadlines.time_for(actions, urgency, now, wait, &self.rebuilds, self.policy)
    }

    /// Makes one attempt at a batch, and reports the results.
    fn change(
        &mut self,
        batch: &ChangeBatch<'_>,
        may_wait: bool,
        check: &mut CheckProgress,
    ) -> BatchOutcome {
        let actions = batch.actions;
        let are_maps = actions.iter().all(Action::is_map);
        let mut last_survey = self.last_survey.take();
        // Maps can go by a recent survey of the images. So can map options, because the OSD itself
        // checks that they are still as they were read. Any other change needs a new one.
        if !are_maps && !actions.iter().all(Action::is_of_map_options) {
            last_survey = None;
        }
        let reports = match self.change_under_locks(batch, may_wait, &mut last_survey, check) {
            BatchOutcome::Ended(reports) => reports,
            BatchOutcome::NotYet(wait) => return BatchOutcome::NotYet(wait),
        };
        if are_maps && reports.iter().all(ActionReport::done) {
            self.last_survey = last_survey.map(|last| TimedSurvey { is_mapped: true, ..last });
        }
        for report in &reports {
            if report.action.may_take_long() {
                self.rebuilds.push(report.clone());
            }
            self.world.report(RunEvent::Changed(report));
        }
        BatchOutcome::Ended(reports)
    }

    /// Locks the images and the guest, surveys them again, and makes the changes that the new
    /// survey allows. If one of them needs a second look and the run `may_wait`, none is made.
    fn change_under_locks(
        &mut self,
        batch: &ChangeBatch<'_>,
        may_wait: bool,
        last_survey: &mut Option<TimedSurvey>,
        check: &mut CheckProgress,
    ) -> BatchOutcome {
        let locks = match self.world.lock(batch.actions, RUN_LOCK_WAIT.min(batch.time.limit)) {
            Ok(locks) => locks,
            Err(refusal) => return BatchOutcome::Ended(report_all(batch.actions, &refusal)),
        };
        let mut survey = match self.survey_for(batch, last_survey) {
            Ok(survey) => survey,
            Err(error) => {
                self.keep_risks(&error, check);
                check.has_untried_change = true;
                let withheld = ActionResult::withheld(error_text(&error));
                return BatchOutcome::Ended(report_all(batch.actions, &withheld));
            }
        };
        // The task that holds the guest's lock is this run, or has called it.
        survey.forget_task(survey.guest.vmid);
        survey.history.clone_from(&check.changes);
        // Update the reasons to refuse now, in case no later survey succeeds.
        self.diagnose(&survey);

        let objections = objections(batch, &survey);
        if may_wait && let Some(wait) = self.time_until_second_look(&objections) {
            return BatchOutcome::NotYet(wait);
        }
        if !objections.is_empty() {
            check.has_untried_change = true;
        }
        BatchOutcome::Ended(self.world.change(locks, batch, &survey))
    }

    /// Returns the time until the last second look that is due before the deadline, if any is.
    fn time_until_second_look(&self, objections: &[Objection]) -> Option<Duration> {
        objections
            .iter()
            .filter_map(Objection::due_in)
            .map(|seconds| Duration::from_secs(seconds) + ROUNDING)
            .filter(|wait| self.deadlines.has_time(self.world.now() + *wait))
            .max()
    }

    /// The fresh survey that each change needs. It may use the time reserved for the last survey.
    /// If it reads the images, it replaces `last`, so that no verdict goes by an older reading.
    fn survey_for(
        &self,
        batch: &ChangeBatch<'_>,
        last: &mut Option<TimedSurvey>,
    ) -> Result<Survey> {
        if let Some(survey) = self.survey_node(last.as_ref(), BEFORE_MAPS)? {
            return Ok(survey);
        }
        let survey = self.world.survey(batch.only_image(), batch.recheck)?;
        if let Some(last) = last {
            last.at = self.world.now();
            last.survey = survey.clone();
        }
        Ok(survey)
    }

    /// Decides whether to wait or finish after a check, and reports the start of a new wait.
    /// `checks` is the number of checks so far.
    fn wait_or_answer(
        &self,
        report: &GuestReport,
        patience: Patience,
        checks: u32,
        previous_wait: Option<CurrentWait>,
    ) -> AfterCheck {
        let start_verdict = report.start_verdict();
        let now = self.world.now();
        let Some(reason) = start_verdict.wait_reason(&report.survey) else {
            return AfterCheck::Answer("there is nothing to wait for".to_owned());
        };
        if !self.policy.trigger.starts() {
            return AfterCheck::Answer(format!("only a start waits for {reason}"));
        }
        if patience != Patience::Deadline && start_verdict.may_be_ready_later(&report.survey) {
            return AfterCheck::Answer(format!("a start at boot does not wait for {reason}"));
        }
        let pause = match previous_wait {
            Some(previous) => longest_pause(reason).min(previous.pause * 2),
            None => FIRST_PAUSE,
        };
        // Each cause is timed from when it was first seen, since an earlier rebuild may have been
        // slow. A change that may have left a watcher starts the time anew.
        let ongoing = previous_wait.filter(|previous| previous.reason == reason);
        let (since, seen_at) = match ongoing {
            Some(ongoing) if !may_have_left_watcher(report) => {
                (ongoing.since, ongoing.seen_at(now))
            }
            _ => (now, now),
        };
        let limit = since + longest_wait(reason, checks, report, &self.policy.settings);
        let deadline = self.deadlines.end_of_wait(reason);
        // A wait ends with a check at its limit. At the run's deadline there is no time for one.
        let check_at = limit.clamp(now, now + pause);
        if seen_at >= limit || check_at >= deadline {
            return AfterCheck::Answer(format!("the time to wait for {reason} is over"));
        }
        if ongoing.is_none() {
            let vmid = report.survey.guest.vmid;
            let longest = limit.min(deadline) - now;
            let seconds = longest.as_secs();
            log::info!("guest {vmid}: waiting up to {seconds} s for {reason} [{}]", codes(report));
            self.world.report(RunEvent::Waits(report, longest));
        }
        AfterCheck::Wait(CurrentWait { reason, since, pause, check_at })
    }

    fn may_change(&self) -> bool {
        self.deadlines.has_time(self.world.now()) && !self.world.is_ending()
    }

    /// Whether the plan adds `noshare`, which is worth doing until the process ends.
    fn adds_noshare(&self, planned: &[Action]) -> bool {
        planned.iter().any(|action| matches!(action.change, Change::AddNoshare { .. }))
            && !self.world.is_ending()
    }
}

/// Splits a plan into batches, each of which is made after one survey. An image may have hundreds
/// of object maps to flag, so its flags share a batch.
fn batches(planned: &[Action]) -> Vec<Vec<Action>> {
    let mut map_options = Vec::new();
    let mut unmaps = Vec::new();
    let mut image_changes = Vec::new();
    let mut maps = Vec::new();
    for action in planned.iter().cloned() {
        match action.change {
            Change::Map { .. } => maps.push(action),
            Change::Unmap { .. } => unmaps.push(action),
            _ if action.is_of_map_options() => map_options.push(action),
            _ => image_changes.push(action),
        }
    }
    let mut batches = vec![map_options, unmaps];
    for batch in image_changes.chunk_by(are_flags_of_one_image) {
        batches.push(batch.to_vec());
    }
    batches.push(maps);
    batches
}

fn are_flags_of_one_image(one: &Action, other: &Action) -> bool {
    one.is_invalidation() && other.is_invalidation() && one.target == other.target
}

/// Plans again by the fresh survey, and returns what speaks against the changes of the batch.
fn objections(batch: &ChangeBatch<'_>, survey: &Survey) -> Vec<Objection> {
    let wanted = batch.source.wanted(survey);
    let mut objections = Vec::new();
    for action in batch.actions {
        if let Err(objection) = allow_now(batch.source, &wanted, survey, action) {
            objections.push(objection);
        }
    }
    objections
}

fn report_all(actions: &[Action], result: &ActionResult) -> Vec<ActionReport> {
    actions.iter().map(|action| ActionReport::new(action.clone(), result.clone())).collect()
}

/// Whether a change of an image was tried. An `rbd` that is killed leaves its watcher behind for
/// 30 s, also if its change has taken effect.
fn may_have_left_watcher(report: &GuestReport) -> bool {
    report.actions.iter().any(|change| {
        let was_tried = change.done() || matches!(change.result, ActionResult::Failed { .. });
        was_tried && !change.action.is_map_or_unmap()
    })
}

/// Returns the finding codes of the reasons to refuse the start and of failed reads.
fn codes(report: &GuestReport) -> String {
    let codes = report.start_verdict().reasons_and_failures().map(|finding| finding.code.name());
    Vec::from_iter(codes.collect::<BTreeSet<_>>()).join(", ")
}

fn log_end(report: &GuestReport, reason: &str, elapsed: Duration) {
    let vmid = report.survey.guest.vmid;
    let verdict = report.verdict();
    let seconds = elapsed.as_secs_f32();
    let mut codes = codes(report);
    if !codes.is_empty() {
        codes = format!(" [{codes}]");
    }
    log::info!("guest {vmid}: the check ends as {verdict} after {seconds:.1} s: {reason}{codes}");
}

#[cfg(test)]
mod tests;
