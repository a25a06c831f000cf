//! One run on one guest: reads, judges, changes, and reads again, until nothing is left to do.
//!
//! What `diagnose` leaves unrepaired is never planned. A change that was planned is not made if
//!
//! - the run has no time for it, has been told to end, or has failed at the same image before
//!   ([`RepairRun::carry_out`]);
//! - another run works on the image, Proxmox VE works on the guest, or the fresh reading fails
//!   ([`Executor::make_all`]);
//! - that reading no longer asks for it, or the image's client may be alive ([`Executor`]'s
//!   `judge`);
//! - the journal cannot be written ([`crate::journal::permit::Request::make`]).

use super::carry_out::{Executor, report_all};
use super::permitted::RbdRunner;
use super::run_rbd::TimeLimit;
use super::session::GuestSession;
use super::urgency::{Urgency, put_back, urgency};
use super::{marks, own_maps};
use crate::diagnose::finding::{Finding, RemedyKind};
use crate::diagnose::{budget, device};
use crate::journal::RunId;
use crate::observe::lock_owner::{self, Life};
use crate::observe::survey::Survey;
use crate::plan::assessment::GuestReport;
use crate::plan::change_source::{ChangeSource, RepairFindings};
use crate::plan::earlier_reasons::EarlierReasons;
use crate::plan::left_to_start::leave_locks;
use crate::plan::order::plan;
use crate::rbd::action::{Action, ActionReport, ActionResult, is_same_image};
use crate::rbd::features::Features;
use crate::rbd::findings::{Advice, Severity};
use crate::rbd::spec::Spec;
use crate::settings::Mode;
use crate::sys::time;
use crate::sys::{ending, progress};
use anyhow::Result;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// How often a run reads and changes at most. Four rounds fix all that can be fixed, and three more
/// are for repeated maps. If more are needed, another program undoes the changes.
const MAX_ROUNDS: usize = 8;
/// How long one object map's rebuild may take; terabytes take minutes.
const REBUILD_LIMIT: Duration = Duration::from_secs(3600);
/// How old a reading of the images may be when this run maps them. It is older after a wait for
/// another run at the same image.
const BEFORE_MAPS: Duration = Duration::from_secs(2);
/// How old it may be after maps that all succeeded: another reading would tell nothing new.
const AFTER_MAPS: Duration = Duration::from_secs(30);
/// The time that is kept for the last reading; a quarter of a short limit.
const LAST_LOOK: Duration = Duration::from_secs(12);
/// How much later than due a second look is taken: the first was noted in whole seconds.
const CLOCKS: Duration = Duration::from_millis(1100);
/// Do not start a change with less time left than this.
const SHORTEST: Duration = Duration::from_secs(1);

/// What a run says while it is at work.
#[derive(Debug, Clone, Copy)]
pub enum RunEvent<'a> {
    /// This finding is going to be repaired.
    Found(&'a Finding),
    /// A change was made, or why it was not.
    Changed(&'a ActionReport),
    /// The next change waits so long for a second look at a client that seems dead.
    Waits(Duration),
    /// The reasons against the start after each reading.
    Reasons(&'a [Finding]),
}

/// A reading of the guest and all its images.
struct TimedSurvey {
    at: Instant,
    survey: Survey,
    /// Only maps have succeeded since.
    only_mapped: bool,
}

pub struct RepairRun<'a> {
    session: &'a GuestSession,
    source: Box<dyn ChangeSource + 'a>,
    id: RunId,
    tell: Box<dyn FnMut(RunEvent<'_>) + 'a>,
    /// When the run is over.
    end: Option<Instant>,
    /// When its last change is over.
    deadline: Option<Instant>,
    /// How long to wait for a cluster. Doubles if one did not answer: node or network may be slow.
    patience: Duration,
    /// The last reading, while no image was changed since.
    seen: Option<TimedSurvey>,
    /// Images of which a second look is due, and when.
    due: Vec<(Spec, Instant)>,
    /// The rebuilds of object maps that this run has tried.
    rebuilds: Vec<ActionReport>,
    /// Whether the start that follows is to break what locks it can.
    leaves_locks: bool,
}

impl<'a> RepairRun<'a> {
    /// A run of `limit` at most. Its last change ends before that, in time for a last reading.
    pub fn new(
        session: &'a GuestSession,
        limit: Option<Duration>,
        tell: impl FnMut(RunEvent<'_>) + 'a,
    ) -> Self {
        let begun = Instant::now();
        let policy = &session.policy;
        if policy.settings.mode == Mode::Repair && policy.occasion.forbids().is_none() {
            let starting = policy.occasion.starts().then_some(session.guest.vmid);
            own_maps::clear_left(&session.root, starting, session.is_called_by_pve());
        }
        Self {
            session,
            source: Box::new(RepairFindings(&session.policy)),
            id: RunId::begin(),
            tell: Box::new(tell),
            end: limit.map(|limit| begun + limit),
            deadline: limit.map(|limit| begun + limit - LAST_LOOK.min(limit / 4)),
            patience: session.policy.settings.connect_timeout,
            seen: None,
            due: Vec::new(),
            rebuilds: Vec::new(),
            leaves_locks: false,
        }
    }

    /// Leaves to the start that follows the locks that it breaks by itself.
    #[must_use]
    pub fn leaving_locks(self, leaves_locks: bool) -> Self {
        Self { leaves_locks, ..self }
    }

    #[must_use]
    pub fn by_source(self, source: impl ChangeSource + 'a) -> Self {
        Self { source: Box::new(source), ..self }
    }

    /// Moves the end of the run; its last change ends in time for a last reading.
    pub fn end_at(&mut self, end: Instant) {
        let left = end.saturating_duration_since(Instant::now());
        self.end = Some(end);
        self.deadline = Some(end - LAST_LOOK.min(left / 4));
    }

    /// Gives each cluster all of `check_deadline` to answer.
    pub fn be_patient(&mut self) {
        self.patience = self.patience.max(self.session.policy.settings.check_deadline);
    }

    pub fn id(&self) -> &RunId {
        &self.id
    }

    /// Repairs what can be repaired. `standing` keeps the reasons against a start between readings.
    pub fn repair(&mut self, standing: &mut EarlierReasons) -> Result<GuestReport> {
        let policy = &self.session.policy;
        let mut history: Vec<ActionReport> = Vec::new();
        let mut told = BTreeSet::new();
        let mut round = 0;
        loop {
            let survey = Survey { history: history.clone(), ..self.observe()? };
            let mut findings = standing.judge(&survey, policy);
            if self.leaves_locks {
                leave_locks(&survey, &mut findings);
            }
            (self.tell)(RunEvent::Reasons(&standing.reasons()));
            let planned = plan(&findings, policy);
            if planned.is_empty() || round == MAX_ROUNDS || !self.has_time() || ending::has_begun()
            {
                marks::remove_outdated_marks(self.session, &survey);
                return Ok(GuestReport { survey, findings, actions: history });
            }
            let repaired = |f: &&Finding| {
                f.remedy.kind == RemedyKind::Automatic && f.severity > Severity::Note
            };
            for finding in findings.iter().filter(repaired) {
                if told.insert((finding.code, finding.disk.clone())) {
                    (self.tell)(RunEvent::Found(finding));
                }
            }
            let urgency = |action: &Action, history: &[ActionReport]| {
                urgency(&survey, &findings, &planned, action, history)
            };
            self.carry_out(&planned, &urgency, &mut history);
            round += 1;
        }
    }

    /// Makes the changes that the source asks for, once: the reading afterwards, and the changes.
    pub fn once(&mut self) -> Result<(Survey, Vec<ActionReport>)> {
        let survey = self.observe()?;
        let planned = self.source.wanted(&survey);
        let mut history = Vec::new();
        self.carry_out(&planned, &|_, _| Urgency::Required(Duration::ZERO), &mut history);
        Ok((self.observe()?, history))
    }

    /// Carries out a plan: all unmaps at once, then change after change, then all maps at once.
    fn carry_out(
        &mut self,
        planned: &[Action],
        urgency: &dyn Fn(&Action, &[ActionReport]) -> Urgency,
        history: &mut Vec<ActionReport>,
    ) {
        // No signal ends this process between "off" and "on".
        let _at_work =
            planned.iter().any(|action| put_back(planned, action).is_some()).then(ending::at_work);
        let (maps, rest): (Vec<Action>, Vec<Action>) =
            planned.iter().cloned().partition(Action::is_map);
        let (unmaps, changes): (Vec<Action>, Vec<Action>) =
            rest.into_iter().partition(Action::is_kernels);
        let single = changes.into_iter().map(|action| vec![action]);
        let batches = std::iter::once(unmaps).chain(single).chain([maps]);
        let mut failed: Vec<Action> = Vec::new();
        for mut batch in batches {
            // An image's next change was planned on the belief that the one before it succeeds.
            batch.retain(|action| !failed.iter().any(|other| is_same_image(other, action)));
            let Some(first) = batch.first() else { continue };
            let urgency = urgency(first, history);
            if urgency != Urgency::Owed && (ending::has_begun() || !self.has_time()) {
                continue;
            }
            let tried = |report: &&ActionReport| !report.done() && batch.contains(&report.action);
            let failures = history.iter().filter(tried).count();
            if failures > 0 {
                let seconds = Duration::from_secs(1 << failures.min(4));
                std::thread::sleep(left(self.deadline, seconds + time::jitter()));
            }
            for report in self.apply(&batch, (urgency, put_back(planned, first)), history) {
                if !report.done() {
                    failed.push(report.action.clone());
                }
                history.push(report);
            }
        }
    }

    fn observe(&mut self) -> Result<Survey> {
        if self.seen.as_mut().is_some_and(|seen| std::mem::take(&mut seen.only_mapped)) {
            if let Some(survey) = node_again(self.session, self.seen.as_ref(), AFTER_MAPS)? {
                return Ok(survey);
            }
        }
        let most = self.session.policy.settings.check_deadline;
        let survey = self.session.observe_some(None, left(self.end, most), self.patience)?;
        if survey.is_unanswered() {
            self.patience = (self.patience * 2).min(most).max(self.patience);
        }
        let at = Instant::now();
        self.due = due(&survey).map(|(spec, wait)| (spec, at + wait + CLOCKS)).collect();
        self.seen = Some(TimedSurvey { at, survey: survey.clone(), only_mapped: false });
        Ok(survey)
    }

    /// Makes one change, or several maps or unmaps at once, after a fresh reading of their images.
    /// `back` are the features that it takes off for a moment, `history` is what this run has done.
    fn apply(
        &mut self,
        batch: &[Action],
        (urgency, back): (Urgency, Option<Features>),
        history: &[ActionReport],
    ) -> Vec<ActionReport> {
        let Some(time) = self.await_second_look(batch, urgency) else {
            // The finding, which stays, says so.
            return report_all(batch, &ActionResult::withheld(Advice::RepairMakesIt.text()));
        };
        let only_maps = batch.iter().all(Action::is_map);
        let last = self.seen.take().filter(|_| only_maps);
        // No change can be judged without a reading: this one may use the time kept for the last.
        let end = self.end.filter(|_| urgency != Urgency::Owed);
        let (session, patience) = (self.session, self.patience);
        let observe = || {
            let survey = match node_again(session, last.as_ref(), BEFORE_MAPS)? {
                Some(survey) => survey,
                None => observe_targets(session, batch, end, patience)?,
            };
            Ok(Survey { history: history.to_vec(), ..survey })
        };
        let executor = Executor {
            session,
            run: &self.id,
            source: &*self.source,
            runner: RbdRunner::SYSTEM,
            time,
            back,
        };
        let long = batch.iter().find(|action| action.may_take_long());
        let what = |action: &Action| format!("rebuilding the object map of {}", action.target.spec);
        let bar = progress::bar("{pos} %", long.map(|action| (100, what(action))));
        let reports = executor.make_all(batch, &observe, &|percent| bar.set_position(percent));
        bar.finish_and_clear();

        if only_maps && reports.iter().all(ActionReport::done) {
            self.seen = last.map(|seen| TimedSurvey { only_mapped: true, ..seen });
        }
        let rebuilds = reports.iter().filter(|report| report.action.may_take_long());
        self.rebuilds.extend(rebuilds.cloned());
        reports.iter().for_each(|report| (self.tell)(RunEvent::Changed(report)));
        reports
    }

    /// Waits for the second look that the changes need, if there is time. Returns how long they may
    /// then take; `None` if they are not to be made.
    fn await_second_look(&mut self, batch: &[Action], urgency: Urgency) -> Option<TimeLimit> {
        let wait = self.until_second_look(batch);
        self.time_for(batch, urgency, wait)?;
        let ends_in_time = self.deadline.is_none_or(|end| Instant::now() + wait + SHORTEST <= end);
        if ends_in_time && !wait.is_zero() {
            (self.tell)(RunEvent::Waits(wait));
            std::thread::sleep(wait);
        }
        self.time_for(batch, urgency, Duration::ZERO)
    }

    /// How long it takes until the second look that a change needs.
    fn until_second_look(&self, batch: &[Action]) -> Duration {
        let is_of = |spec: &Spec| batch.iter().any(|action| action.target.spec == *spec);
        let due = self.due.iter().filter(|(spec, _)| is_of(spec)).map(|(_, at)| *at).max();
        due.map_or(Duration::ZERO, |due| due.saturating_duration_since(Instant::now()))
    }

    /// The time for changes that begin after `wait`; `None` if they are not to be made.
    fn time_for(&self, batch: &[Action], urgency: Urgency, wait: Duration) -> Option<TimeLimit> {
        let usual = self.usual_limit(batch);
        let (spared, least) = match urgency {
            Urgency::Owed => return Some(TimeLimit { limit: usual, cut: false }),
            Urgency::Required(least) => (Duration::ZERO, least),
            Urgency::Optional(takes) if self.may_delay_start(batch) => {
                (wait + self.session.policy.settings.watcher_grace, takes.max(SHORTEST))
            }
            Urgency::Optional(_) => (Duration::ZERO, Duration::ZERO),
        };
        let limit = left(self.deadline, usual + spared).saturating_sub(spared);
        let is_too_late = limit.is_zero() && batch.iter().any(Action::may_take_long);
        (limit >= least && !is_too_late).then_some(TimeLimit { limit, cut: limit < usual })
    }

    /// How long these changes may take where nothing waits for them.
    fn usual_limit(&self, batch: &[Action]) -> Duration {
        let policy = &self.session.policy;
        if !batch.iter().any(Action::may_take_long) {
            return policy.settings.command_timeout;
        }
        let budget = budget::left_after(&self.rebuilds, policy);
        budget.map_or(REBUILD_LIMIT, |budget| budget.min(REBUILD_LIMIT))
    }

    /// A client that is killed keeps its image in use for half a minute (`watcher_grace`). A change
    /// that the start does not need ends that long before the last reading.
    fn may_delay_start(&self, batch: &[Action]) -> bool {
        self.session.policy.occasion.starts() && !batch.iter().all(Action::is_kernels)
    }

    fn has_time(&self) -> bool {
        self.deadline.is_none_or(|end| Instant::now() + SHORTEST < end)
    }
}

fn left(deadline: Option<Instant>, limit: Duration) -> Duration {
    deadline.map_or(limit, |end| limit.min(end.saturating_duration_since(Instant::now())))
}

/// The images whose lock's owner or device's watch needs a second look, and after how long.
fn due(survey: &Survey) -> impl Iterator<Item = (Spec, Duration)> {
    survey.disks.iter().filter_map(|disk| {
        let owner = match lock_owner::life(survey, disk) {
            Some(Life::NotYet(seconds)) => Some(seconds),
            _ => None,
        };
        let seconds = owner.max(device::second_look_in(disk))?;
        Some((disk.spec()?, Duration::from_secs(seconds)))
    })
}

/// Reads the images of these changes, right before they are made.
fn observe_targets(
    session: &GuestSession,
    batch: &[Action],
    end: Option<Instant>,
    patience: Duration,
) -> Result<Survey> {
    let only = match batch {
        [action] if !action.is_kernels() => Some(&action.target.spec),
        _ => None,
    };
    let limit = left(end, session.policy.settings.check_deadline);
    session.observe_some(only, limit, patience)
}

/// The earlier reading, the node read again; `None` if older than `holds` or of another config.
fn node_again(
    session: &GuestSession,
    seen: Option<&TimedSurvey>,
    holds: Duration,
) -> Result<Option<Survey>> {
    match seen {
        Some(seen) if seen.at.elapsed() < holds => session.observe_node(&seen.survey),
        _ => Ok(None),
    }
}
