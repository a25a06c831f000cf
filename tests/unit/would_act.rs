//! What `mode: report` says that it would do is what the repair loop does first.

use crate::cases::{base, cases};
use anyhow::Result;
use rbd_preflight::base::exit::Exit;
use rbd_preflight::facts::boot::Starter;
use rbd_preflight::facts::run_id::RunId;
use rbd_preflight::facts::survey::Survey;
use rbd_preflight::flow::deadlines::{Deadlines, Patience};
use rbd_preflight::flow::deferred_starts::ledger::DiskState;
use rbd_preflight::flow::repair::RepairRun;
use rbd_preflight::flow::world::{ChangeBatch, Clock, GuestWorld, RunEvent, SurveyLimits};
use rbd_preflight::flow::would_act::{FirstStep, WouldAct};
use rbd_preflight::node::world::disk_state;
use rbd_preflight::rbd::action::{Action, ActionReport, ActionResult, Change};
use rbd_preflight::rbd::spec::Spec;
use rbd_preflight::settings::policy::Policy;
use rbd_preflight::settings::trigger::Trigger;
use rbd_preflight::settings::{Mode, OnError};
use std::cell::{Cell, RefCell};
use std::collections::HashSet;
use std::mem::discriminant;
use std::time::Duration;

/// A guest whose survey is always the same. It notes the first thing that a run sets out to do.
struct FrozenGuest<'a> {
    survey: &'a Survey,
    now: Cell<Duration>,
    first: RefCell<Option<FirstStep>>,
}

impl Clock for FrozenGuest<'_> {
    fn now(&self) -> Duration {
        self.now.get()
    }

    fn sleep(&self, time: Duration) {
        // Nothing changes here, so one more check is enough.
        self.now.set(self.now() + time.max(Duration::from_mins(10)));
    }
}

impl GuestWorld for FrozenGuest<'_> {
    type Locks = ();

    fn survey(&self, _: Option<&Spec>, _: SurveyLimits) -> Result<Survey> {
        Ok(self.survey.clone())
    }

    fn report(&self, event: RunEvent<'_>) {
        let step = match event {
            RunEvent::Planned(planned) => {
                let is_repair =
                    |it: &&Action| !matches!(it.change, Change::Map { noshare: false, .. });
                let repairs: Vec<Action> = planned.iter().filter(is_repair).cloned().collect();
                (!repairs.is_empty()).then_some(FirstStep::Repair(repairs))
            }
            RunEvent::Waits(report, _) => {
                let reason = report.start_verdict().wait_reason(&report.survey).unwrap();
                Some(FirstStep::Wait { reason, then_refuses: false })
            }
            _ => None,
        };
        self.first.replace_with(|first| first.take().or(step));
    }

    /// A run that is ending plans its changes, but makes none.
    fn is_ending(&self) -> bool {
        true
    }

    fn survey_node(&self, _: &Survey) -> Result<Option<Survey>> {
        unreachable!("nothing is changed")
    }

    fn lock(&self, _: &[Action], _: Duration) -> Result<(), ActionResult> {
        unreachable!("nothing is changed")
    }

    fn change(&self, (): (), _: &ChangeBatch<'_>, _: &Survey) -> Vec<ActionReport> {
        unreachable!("nothing is changed")
    }

    fn new_run_id(&self) -> RunId {
        RunId("run".to_owned())
    }

    fn jitter(&self) -> Duration {
        Duration::ZERO
    }

    fn overlaps_outage(&self, work: impl FnOnce()) -> bool {
        work();
        false
    }
    fn load_module(&self) {}
    fn unmap_leftovers(&self) {}
    fn remove_outdated_records(&self, _: &Survey, _: SurveyLimits) {}
    fn hold_signals(&self) -> impl Sized {}
}

/// Runs the loop as the hook does, with the service for deferred starts running.
fn first_step_of_repair(survey: &Survey, policy: &Policy) -> FirstStep {
    let starter = policy.starter;
    let guest = FrozenGuest { survey, now: Cell::default(), first: RefCell::default() };
    let patience = if starter == Starter::Boot { Patience::Brief } else { Patience::Deadline };
    let deadlines = Deadlines::of_hook(Duration::ZERO, policy);
    let report = RepairRun::new(&guest, policy, deadlines).repair(patience).unwrap();
    let refuses = report.start_verdict().exit_of_hook(policy) != Exit::Ready;
    match guest.first.take() {
        Some(FirstStep::Wait { reason, .. }) => FirstStep::Wait { reason, then_refuses: refuses },
        Some(step) => step,
        None if starter == Starter::Boot && disk_state(&report) != DiskState::Ready => {
            FirstStep::Defer
        }
        None if refuses => FirstStep::Refuse,
        None => FirstStep::Nothing,
    }
}

#[test]
fn for_every_golden_case_it_agrees_with_mode_repair() {
    let (base, mut kinds) = (base(), HashSet::new());
    for case in cases() {
        // A run's first check has made no changes yet.
        let survey = Survey { history: Vec::new(), ..case.survey(&base) };
        let policy = Policy { is_acting: false, ..case.policy(&survey) }.on(Trigger::BeforeStart);
        let with =
            |new| policy.clone().with_disk_modes(|old| if old == Mode::Off { old } else { new });
        let (mut reporting, mut repairing) = (with(Mode::Report), with(Mode::Repair));
        for (starter, on_error, grace) in [
            (Starter::Person, OnError::Allow, 40),
            (Starter::Person, OnError::Block, 0),
            (Starter::Program, OnError::Allow, 40),
            (Starter::Boot, OnError::Allow, 40),
        ] {
            for policy in [&mut reporting, &mut repairing] {
                policy.starter = starter;
                policy.settings.on_error = on_error;
                policy.settings.watcher_grace = Duration::from_secs(grace);
            }
            let said = WouldAct::of(survey.clone(), &reporting, true, false).step;
            let done = first_step_of_repair(&survey, &repairing);
            assert_eq!(said, done, "{}, started by {starter}, {on_error}", case.name);
            kinds.insert(discriminant(&said));
        }
    }
    assert_eq!(kinds.len(), 5, "every kind of step has a case");
}

#[test]
fn a_guest_whose_script_has_run_would_not_be_deferred_only_for_lack_of_ceph() {
    let step = |name: &str, on_error| {
        let case = cases().into_iter().find(|case| case.name == name).unwrap();
        let survey = case.survey(&base());
        let mut policy = case.policy(&survey).on(Trigger::BeforeStart);
        (policy.starter, policy.settings.on_error) = (Starter::Boot, on_error);
        WouldAct::of(survey, &policy, true, true).step
    };
    for name in ["osds-silent", "cluster-paused", "cluster-full"] {
        assert_eq!(step(name, OnError::Allow), FirstStep::Nothing, "{name}");
        assert_eq!(step(name, OnError::Block), FirstStep::Defer, "{name}");
    }
    assert_eq!(step("in-use-elsewhere", OnError::Allow), FirstStep::Defer);
}

/// Such a start would be refused at once if it were not deferred.
#[test]
fn a_start_that_also_waits_for_a_client_is_not_left_to_proxmox_ve() {
    let mut report = would_act_in("cluster-full").report;
    assert!(report.may_leave_wait_to_pve(&Policy::default()));
    report.findings.extend(would_act_in("in-use-elsewhere").report.findings);
    assert!(disk_state(&report).is_away() && !report.may_leave_wait_to_pve(&Policy::default()));
}

fn would_act_in(name: &str) -> WouldAct {
    let case = cases().into_iter().find(|case| case.name == name).unwrap();
    let survey = case.survey(&base());
    let policy = case.policy(&survey);
    WouldAct::of(survey, &policy, true, false)
}

#[test]
fn more_time_might_help_with_silent_osds_but_not_with_a_paused_cluster() {
    assert!(would_act_in("osds-silent").may_differ_with_more_time());
    assert!(!would_act_in("cluster-paused").may_differ_with_more_time());
    assert!(!would_act_in("image-missing").may_differ_with_more_time());
}

#[test]
fn a_start_is_deferred_for_the_image_and_not_for_osds_that_accept_connections() {
    let name = "osds-silent-since-they-restarted-under-noup-and-nodown";
    let state = disk_state(&would_act_in(name).report);
    let DiskState::Away(reason) = state else { panic!("{state:?}") };
    assert!(reason.starts_with("the image does not answer"), "{reason}");
}
