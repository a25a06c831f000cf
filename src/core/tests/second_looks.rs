//! Tests what the loop does when the survey before a change differs from the one that planned it.

use crate::facts::run_id::RunId;
use crate::facts::survey::Survey;
use crate::flow::deadlines::{Deadlines, FIRST_PAUSE, Patience};
use crate::flow::repair::RepairRun;
use crate::flow::world::{ChangeBatch, Clock, GuestWorld, RunEvent, SurveyLimits};
use crate::plan::change_source::allow_now;
use crate::rbd::action::{Action, ActionReport, ActionResult};
use crate::rbd::spec::Spec;
use crate::samples::sample_survey;
use crate::settings::policy::Policy;
use crate::settings::trigger::Trigger;
use anyhow::Result;
use serde_json::{Value, json};
use std::cell::Cell;
use std::time::Duration;

/// A guest whose krbd disk has a device that lost its watch long ago, until it is unmapped.
struct LostWatch {
    now: Cell<Duration>,
    surveys: Cell<u32>,
    unmapped_at: Cell<Option<Duration>>,
    /// Alters a survey, given its number and the time in seconds.
    alter: fn(&mut Value, u32, u64),
}

impl Clock for LostWatch {
    fn now(&self) -> Duration {
        self.now.get()
    }

    fn sleep(&self, time: Duration) {
        self.now.set(self.now() + time);
    }
}

impl GuestWorld for LostWatch {
    type Locks = ();

    fn survey(&self, _: Option<&Spec>, _: SurveyLimits) -> Result<Survey> {
        let healthy = sample_survey();
        if self.unmapped_at.get().is_some() {
            return Ok(healthy);
        }
        let image = healthy.identity(&healthy.disks[1]).unwrap();
        let mut survey = json!(healthy);
        survey["node"]["kernel"]["mappings"] = json!({ "known": [{
            "id": 0, "pool": image.pool, "image": image.name, "fsid": image.fsid,
            "client_address": "10.0.0.11:0/5", "client": 5, "image_id": image.id, "options": "",
        }] });
        survey["node"]["mapping_users"]["0"] = json!({ "holders": { "known": [] }, "guests": {} });
        survey["disks"][1]["unwatched_for"] = json!(60);
        self.surveys.set(self.surveys.get() + 1);
        (self.alter)(&mut survey, self.surveys.get(), self.now().as_secs());
        Ok(serde_json::from_value(survey)?)
    }

    fn survey_node(&self, _: &Survey) -> Result<Option<Survey>> {
        Ok(None)
    }

    fn lock(&self, _: &[Action], _: Duration) -> Result<(), ActionResult> {
        Ok(())
    }

    fn change(&self, (): (), batch: &ChangeBatch<'_>, survey: &Survey) -> Vec<ActionReport> {
        let wanted = batch.source.wanted(survey);
        let report = |result| vec![ActionReport::new(batch.actions[0].clone(), result)];
        if let Err(why) = allow_now(batch.source, &wanted, survey, &batch.actions[0]) {
            return report(ActionResult::withheld(why.to_string()));
        }
        self.unmapped_at.set(Some(self.now()));
        report(ActionResult::done())
    }

    fn is_ending(&self) -> bool {
        false
    }

    fn new_run_id(&self) -> RunId {
        RunId("run".to_owned())
    }

    fn jitter(&self) -> Duration {
        Duration::ZERO
    }

    fn remove_outdated_records(&self, _: &Survey, _: SurveyLimits) {}
    fn overlaps_outage(&self, work: impl FnOnce()) -> bool {
        work();
        false
    }
    fn load_module(&self) {}
    fn unmap_leftovers(&self) {}
    fn hold_signals(&self) -> impl Sized {}
    fn report(&self, _: RunEvent<'_>) {}
}

/// Returns whether the guest can start after a run with this limit, and how long the run took.
fn run(trigger: Trigger, limit: u64, alter: fn(&mut Value, u32, u64)) -> (bool, Duration) {
    let (now, surveys, unmapped_at) = Default::default();
    let world = LostWatch { now, surveys, unmapped_at, alter };
    let mut policy = Policy::default().on(trigger);
    policy.settings.map = false;
    let deadlines = Deadlines::within(Duration::ZERO, Duration::from_secs(limit));
    let report = RepairRun::new(&world, &policy, deadlines).repair(Patience::Deadline).unwrap();
    (!report.start_verdict().stops(), world.now())
}

const ONE_WAIT: Duration = Duration::from_millis(11_100);

fn lost_after_the_plan(survey: &mut Value, number: u32, now: u64) {
    if number > 1 {
        survey["disks"][1]["unwatched_for"] = json!(now);
    }
}

#[test]
fn a_second_look_that_the_plan_did_not_foresee_is_waited_for() {
    for trigger in [Trigger::BeforeStart, Trigger::ByHand] {
        assert_eq!(run(trigger, 120, lost_after_the_plan), (true, ONE_WAIT));
    }
}

#[test]
fn no_run_waits_for_a_second_look_beyond_its_deadline_or_for_ever() {
    assert_eq!(run(Trigger::ByHand, 10, lost_after_the_plan), (false, Duration::ZERO));
    let flaps = |survey: &mut Value, _, _| survey["disks"][1]["unwatched_for"] = json!(0);
    assert_eq!(run(Trigger::ByHand, 1 << 30, flaps), (false, ONE_WAIT * 3));
}

#[test]
fn a_start_is_not_refused_for_a_change_that_was_never_tried() {
    let fails = |survey: &mut Value, number, _| {
        if number == 2 {
            *survey = Value::Null;
        }
    };
    let objects = |survey: &mut Value, number, _| {
        survey["node"]["mapping_users"]["0"]["locked"] = json!({ "600": { "known": number == 2 } });
    };
    assert_eq!(run(Trigger::BeforeStart, 120, fails), (true, FIRST_PAUSE));
    assert_eq!(run(Trigger::BeforeStart, 120, objects), (true, FIRST_PAUSE));
    let fails_for_long = |survey: &mut Value, number, now| {
        if number > 1 && now < 20 {
            *survey = Value::Null;
        }
    };
    assert!(run(Trigger::BeforeStart, 120, fails_for_long).0);
}
