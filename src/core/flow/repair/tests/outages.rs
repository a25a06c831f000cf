//! What the loop does if /etc/pve goes away.

use super::*;
use crate::base::reading::Reading;
use crate::diagnose::start_verdict::Verdict;
use crate::facts::ceph::image::Flags;
use crate::rbd::findings::Code;
use crate::tests::values::{KERNEL, fence, map};
use anyhow::anyhow;

fn away() -> Outage {
    Outage::new("/etc/pve is not mounted")
}

fn interrupted(survey: Survey) -> Result<Survey> {
    Err(away().during(Some(survey)).into())
}

/// A world in which /etc/pve goes during the first survey, and returns at `back` seconds.
fn with_outage(first: Survey, back: u64, later: Survey) -> Scripted {
    let is_first = Cell::new(true);
    Scripted::new(move |now| {
        if is_first.replace(false) {
            return interrupted(first.clone());
        }
        anyhow::ensure!(now >= seconds(back), away());
        Ok(later.clone())
    })
}

/// Returns whether a run gets its survey, and when it ends.
fn outcome(trigger: Trigger, world: &Scripted) -> (bool, Duration) {
    let is_checked = world.new_run(&before_start().on(trigger)).repair(Patience::Brief).is_ok();
    (is_checked, world.now())
}

#[test]
fn every_run_but_that_after_a_stop_waits_for_etc_pve_and_not_for_long() {
    let back_at = |back| with_outage(sample_survey(), back, sample_survey());
    let at_boot = Trigger::AtBoot { rebuilds: Duration::ZERO };
    for trigger in [Trigger::BeforeStart, Trigger::Start { reset: true }, Trigger::ByHand, at_boot]
    {
        let world = back_at(3);
        world.new_run(&before_start().on(trigger.clone())).survey(&mut Default::default()).unwrap();
        assert_eq!((world.now(), world.file_waits.take()), (seconds(3), vec![PMXCFS_WAIT]));
        assert_eq!(outcome(trigger, &back_at(60)), (false, PMXCFS_WAIT));
    }
    assert_eq!(outcome(Trigger::AfterStop, &back_at(1)), (false, Duration::ZERO));
}

#[test]
fn the_wait_for_etc_pve_ends_before_the_deadline() {
    let mut policy = before_start();
    policy.settings.deadline = seconds(8);
    let world = with_outage(sample_survey(), 60, sample_survey());
    world.sleep(seconds(2));
    assert!(world.new_run(&policy).repair(Patience::Brief).is_err());
    assert_eq!(world.now(), seconds(8) - FIRST_PAUSE);
    assert_eq!(world.file_waits.take(), [seconds(6) - FIRST_PAUSE]);
}

#[test]
fn only_the_hook_waits_after_any_other_failure() {
    let edited = || {
        Scripted::new(|now| {
            anyhow::ensure!(now >= seconds(3), "cannot read /etc/pve/storage.cfg");
            Ok(sample_survey())
        })
    };
    assert_eq!(outcome(Trigger::BeforeStart, &edited()), (true, seconds(3)));
    assert_eq!(outcome(Trigger::ByHand, &edited()), (false, Duration::ZERO));
}

#[test]
fn after_an_outage_that_is_over_even_a_run_that_may_not_wait_surveys_again_once() {
    let surveys_of = |interruptions: usize| {
        let left = Cell::new(interruptions);
        let world = Scripted::new(move |_| match left.replace(left.get().saturating_sub(1)) {
            0 => Ok(sample_survey()),
            _ => Err(anyhow!(Outage { is_over: true, ..away() })),
        });
        (outcome(Trigger::AfterStop, &world), world.count(Call::Survey))
    };
    assert_eq!(surveys_of(1), ((true, Duration::ZERO), 2));
    assert_eq!(surveys_of(2), ((false, Duration::ZERO), 2));
}

#[test]
fn the_wait_for_etc_pve_begins_when_a_slow_survey_has_failed() {
    let mut world = Scripted::new(|now| {
        anyhow::ensure!(now != PMXCFS_WAIT, away());
        Ok(sample_survey())
    });
    world.survey_takes = PMXCFS_WAIT;
    assert!(world.new_run(&before_start()).repair(Patience::Brief).is_ok());
}

#[test]
fn a_later_check_waits_for_etc_pve_too_and_finds_the_second_writer() {
    let world = Scripted::new(|now| {
        if now == Duration::ZERO {
            let mut survey = sample_survey();
            image(&mut survey, LIBRBD).watchers = unread();
            return Ok(survey);
        }
        anyhow::ensure!(now >= seconds(3), away());
        Ok(watched())
    });
    assert_eq!(world.repair(&before_start()).verdict(), Verdict::Refused);
}

#[test]
fn a_writer_that_an_interrupted_survey_has_seen_stands_until_it_is_read_as_gone() {
    let mut unreadable = sample_survey();
    image(&mut unreadable, LIBRBD).watchers = unread();
    for (back, later, verdict) in [
        (3600, sample_survey(), Verdict::Refused),
        (3, unreadable, Verdict::Refused),
        (3, sample_survey(), Verdict::Ready),
        // The usual wait for a client goes on after that for /etc/pve.
        (40, sample_survey(), Verdict::Ready),
    ] {
        let report = with_outage(watched(), back, later).repair(&before_start());
        assert_eq!(report.verdict(), verdict, "back after {back} s");
    }
}

/// The hook may crash or be stuck while it waits.
#[test]
fn such_a_writer_is_reported_as_a_reason_before_the_wait_and_only_once() {
    let world = Scripted::new(|_| interrupted(watched()));
    let report = world.repair(&before_start());
    assert_eq!(world.reasons.take()[0], (Duration::ZERO, vec![Code::InUseElsewhere]));
    assert_eq!(report.findings.len(), 1);
}

#[test]
fn nothing_else_that_an_interrupted_survey_has_seen_refuses_a_start_or_is_repaired() {
    let world = Scripted::new(|_| interrupted(with_journaling()));
    assert!(world.new_run(&before_start()).repair(Patience::Deadline).is_err());
    assert_eq!((world.count(Call::Change), world.now()), (0, PMXCFS_WAIT));
}

#[test]
fn an_interrupted_survey_drops_no_reason() {
    let world = Scripted::new(|now| {
        if now == Duration::ZERO { Ok(watched()) } else { interrupted(sample_survey()) }
    });
    assert_eq!(world.repair(&before_start()).verdict(), Verdict::Refused);
}

#[test]
fn a_writer_that_only_the_survey_before_a_change_has_seen_stands_too() {
    let surveys = Cell::new(0);
    let world = Scripted::new(move |_| match surveys.replace(surveys.get() + 1) {
        0 => Ok(with_journaling()),
        1 => interrupted(watched()),
        _ => Err(away().into()),
    });
    let report = world.repair(&before_start());
    assert!(report.finding(Code::InUseElsewhere).is_some(), "{:?}", report.findings);
    assert_eq!(world.count(Call::Change), 0);
}

/// Only the result of the map shows this client, and no survey.
#[test]
fn a_writer_that_a_failed_map_has_met_stands_if_the_next_survey_is_interrupted() {
    let surveys = Cell::new(0);
    let mut world = Scripted::new(move |_| match surveys.replace(surveys.get() + 1) {
        // The survey that plans the map, and the reading of the node before it.
        0 | 1 => Ok(sample_survey()),
        2 => interrupted(sample_survey()),
        _ => Err(away().into()),
    });
    world.result = ActionResult::Failed { errno: Some(libc::EROFS), message: String::new() };
    let report = world.repair(&Policy::default().on(Trigger::BeforeStart));
    assert_eq!(world.count(Call::Change), 1);
    assert_eq!(report.verdict(), Verdict::Refused);
    assert!(report.finding(Code::InUseElsewhere).is_some(), "{:?}", report.findings);
}

#[test]
fn a_risk_whose_repair_was_never_tried_keeps_its_usual_wait() {
    let mut dead = sample_survey();
    map(&mut dead, KRBD).options = Some("name=admin,noshare".to_owned());
    fence(&mut dead, KERNEL);
    let surveys = Cell::new(0);
    let mut world = Scripted::new(move |now| match surveys.replace(surveys.get() + 1) {
        0 => Ok(dead.clone()),
        // The survey before the unmap does not ask for it.
        1 => Ok(sample_survey()),
        2 => interrupted(dead.clone()),
        _ if now < PMXCFS_WAIT + seconds(5) => Err(away().into()),
        _ => Ok(sample_survey()),
    });
    world.result = ActionResult::withheld("it is no longer needed");
    assert_eq!(world.repair(&before_start()).verdict(), Verdict::Ready);
    assert_eq!(world.found.take(), [Code::MappingDead]);
}

#[test]
fn a_change_that_has_failed_during_an_outage_is_made_again_and_any_other_is_not() {
    let changes = |outages| {
        let world = Scripted { result: failure(), ..Scripted::always(with_journaling()) };
        world.outages.set(outages);
        world.repair(&before_start());
        world.count(Call::Change)
    };
    assert_eq!([changes(0), changes(1)], [1, 2]);
}

#[test]
fn a_rebuild_that_has_failed_during_an_outage_is_made_again_unless_it_has_used_up_its_time() {
    let rebuilds = |result: ActionResult| {
        let mut survey = sample_survey();
        image(&mut survey, LIBRBD).flags =
            Reading::Known(Flags { object_map_invalid: true, fast_diff_invalid: true });
        let world = Scripted { result, ..Scripted::always(survey) };
        world.outages.set(1);
        world.repair(&before_start());
        world.count(Call::Change)
    };
    let failed = |errno| ActionResult::Failed { errno, message: String::new() };
    assert_eq!(rebuilds(failed(Some(libc::ENOENT))), 2);
    assert_eq!(rebuilds(ActionResult::withheld("the survey before it has failed")), 2);
    assert_eq!(rebuilds(failed(Some(libc::ETIMEDOUT))), 1);
    assert_eq!(rebuilds(failed(None)), 1);
}

#[test]
fn a_reset_that_has_turned_features_off_waits_for_etc_pve_as_long_as_it_has_time() {
    let policy = before_start().on(Trigger::Start { reset: true });
    let mut world = Scripted::new(|now| {
        // The survey that plans the reset and the one before its first change are over by then.
        anyhow::ensure!(now <= seconds(2) || now >= seconds(100), away());
        Ok(sample_survey())
    });
    world.survey_takes = seconds(1);
    world.outages.set(1);
    let deadlines = Deadlines::within(Duration::ZERO, seconds(600));
    let report = RepairRun::new(&world, &policy, deadlines).repair(Patience::Deadline).unwrap();
    let is_enable = |it: &ActionReport| matches!(it.action.change, Change::EnableFeatures { .. });
    assert!(world.now() >= seconds(100) && report.actions.iter().any(is_enable), "{report:?}");
}
