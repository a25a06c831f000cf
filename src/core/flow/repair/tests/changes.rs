//! Which changes the loop makes, in which batches, and when it stops making them.

use super::*;
use crate::tests::noshare::beside_dead_client;
use std::assert_matches;

#[test]
fn only_a_run_before_a_start_loads_the_module_and_only_one_that_repairs_unmaps_leftovers() {
    for (trigger, expected) in [
        (Trigger::BeforeStart, [1, 1]),
        (Trigger::ByHand, [0, 1]),
        (Trigger::LookOnly(String::new()), [0, 0]),
    ] {
        let world = Scripted::always(sample_survey());
        world.repair(&before_start().on(trigger.clone()));
        let counts = [Call::LoadModule, Call::UnmapLeftovers].map(|call| world.count(call));
        assert_eq!(counts, expected, "{trigger:?}");
    }
}

#[test]
fn a_plan_is_made_in_batches_and_only_the_flags_of_one_image_share_one() {
    let flag = |image, snapshot: &str| {
        action(image, Change::InvalidateObjectMap { snapshot: Some(snapshot.to_owned()) })
    };
    let planned = [
        action("a", Change::Unmap { device: 0 }),
        action("a", RESTORE),
        flag("a", "old"),
        flag("a", "new"),
        flag("b", "old"),
        action("b", REBUILD),
        action("a", MAP),
        action("b", Change::Unmap { device: 1 }),
        action("c", REBUILD),
        action("c", RESTORE),
        action("c", MAP),
    ];
    let position = |action: &Action| planned.iter().position(|other| other == action).unwrap();
    let positions = |batch: &Vec<Action>| Vec::from_iter(batch.iter().map(position));
    let expected: [&[usize]; 7] = [&[1, 9], &[0, 7], &[2, 3], &[4], &[5], &[8], &[6, 10]];
    assert_eq!(Vec::from_iter(batches(&planned).iter().map(positions)), expected);
}

#[test]
fn after_a_failed_change_its_image_is_left_alone_and_the_others_are_not() {
    let planned = [action("a", REBUILD), action("a", MAP), action("b", MAP)];
    let tried = |result| {
        let (world, policy) =
            (Scripted { result, ..Scripted::always(sample_survey()) }, before_start());
        let reports = world.new_run(&policy).make(&planned, &RepairFindings(&policy));
        Vec::from_iter(reports.into_iter().map(|report| report.action))
    };
    assert_eq!(tried(ActionResult::done()), planned);
    assert_eq!(tried(failure()), [planned[0].clone(), planned[2].clone()]);
}

#[test]
fn a_change_that_another_program_keeps_undoing_is_announced_once_and_given_up() {
    let (world, mut policy) = (Scripted::always(with_journaling()), before_start());
    policy.settings.map = true;
    let report = world.repair(&policy);
    let disables = |it: &&ActionReport| matches!(it.action.change, Change::DisableFeatures { .. });
    assert_eq!(report.actions.iter().filter(disables).count(), MAX_PLANS);
    assert_eq!(world.found.take(), [Code::JournalingOnKrbd]);
}

#[test]
fn an_ordinary_map_is_not_announced_as_a_repair() {
    let (world, mut policy) = (Scripted::always(sample_survey()), before_start());
    policy.settings.map = true;
    assert!(world.repair(&policy).actions[0].action.is_map());
    assert_eq!(world.found.take(), []);
}

#[test]
fn no_change_is_begun_while_the_process_ends_or_after_the_time_for_changes() {
    let policy = before_start();
    let ending = Scripted { is_ending: true, ..Scripted::always(with_journaling()) };
    let late = Scripted::always(with_journaling());
    late.sleep(policy.settings.deadline - seconds(1));
    for world in [ending, late] {
        let mut run = world.new_run(&policy);
        run.check(None).unwrap();
        assert_eq!(run.make(&[action("a", MAP)], &RepairFindings(&policy)), []);
        assert_eq!(world.calls.take(), [Call::Survey]);
    }
}

#[test]
fn while_the_process_ends_only_a_map_that_its_reset_has_emptied_is_rebuilt() {
    let policy = before_start();
    let reset = action("a", Change::DisableFeatures { features: Features::EXCLUSIVE_LOCK });
    let is_tried = |image: &str, spent: Duration| {
        let world = Scripted { is_ending: true, ..Scripted::always(sample_survey()) };
        let mut run = world.new_run(&policy);
        world.sleep(spent);
        let changes = vec![ActionReport::new(reset.clone(), ActionResult::done())];
        let mut check = CheckProgress { changes, ..CheckProgress::default() };
        run.carry_out(&[action(image, REBUILD)], &RepairFindings(&policy), None, &mut check);
        check.changes.len() > 1
    };
    assert!(is_tried("a", Duration::ZERO));
    assert!(!is_tried("b", Duration::ZERO) && !is_tried("a", policy.settings.deadline));
}

#[test]
fn a_signal_waits_from_a_reset_until_its_rebuild_and_for_no_other_change() {
    let features = Features::EXCLUSIVE_LOCK;
    let (off, on) = (Change::DisableFeatures { features }, Change::EnableFeatures { features });
    let reset = [off, on, REBUILD].map(|change| action("a", change));
    let guarded = |planned: &[Action]| {
        let (world, policy) = (Scripted::always(sample_survey()), before_start());
        world.new_run(&policy).make(planned, &RepairFindings(&policy));
        world.guarded.take()
    };
    let a = || Some("a".to_owned());
    for later in [action("a", MAP), action("b", REBUILD)] {
        assert_eq!(guarded(&[&reset[..], &[later]].concat()), [a(), a(), a(), None]);
    }
    assert_eq!(guarded(&reset[2..]), [None]);
    assert_eq!(guarded(&[&reset[..2], &[action("b", REBUILD)]].concat()), [None, None, None]);
}

#[test]
fn a_change_without_time_is_left_to_repair_unless_it_is_a_reset() {
    let report = |urgency| {
        let (world, policy) = (Scripted::always(sample_survey()), before_start());
        world.sleep(policy.settings.deadline);
        let (planned, source) = ([action("a", REBUILD)], RepairFindings(&policy));
        let mut check = CheckProgress::default();
        let mut run = world.new_run(&policy);
        run.change_when_due(&planned, &source, urgency, None, &mut check).remove(0).result
    };
    let left_to_repair = ActionResult::withheld(Advice::RepairMakesIt.text());
    assert_eq!(report(Urgency::Optional(seconds(1))), left_to_repair);
    assert_eq!(report(Urgency::Reset(seconds(1))), ActionResult::withheld(NO_TIME_FOR_RESET));
}

#[test]
fn noshare_is_added_after_the_deadline_too_until_the_process_ends() {
    let policy = before_start().on(Trigger::AfterStop);
    let late = || {
        let state = Scripted::always(beside_dead_client());
        Scripted { survey_takes: seconds(10), result: failure(), ..state }
    };
    let world = late();
    let report = world.repair(&policy);
    assert_matches!(report.actions[0].action.change, Change::AddNoshare { .. });
    assert_eq!(world.limits.borrow()[1].end, Duration::MAX, "its own survey has no limit");
    assert_eq!(Scripted { is_ending: true, ..late() }.repair(&policy).actions, []);
}

#[test]
fn only_a_change_that_has_failed_itself_is_preceded_by_a_pause() {
    let (own, other) = (action("a", MAP), action("b", MAP));
    let pause = |history: &[(&Action, ActionResult)]| {
        let (world, policy) = (Scripted::always(sample_survey()), before_start());
        let report = |(action, result): (&Action, _)| ActionReport::new(action.clone(), result);
        let history = Vec::from_iter(history.iter().cloned().map(report));
        let urgency = Urgency::Required(Duration::ZERO);
        world.new_run(&policy).pause_before_retry(std::slice::from_ref(&own), urgency, &history);
        world.now()
    };
    assert_eq!(pause(&[(&own, ActionResult::done()), (&other, failure())]), Duration::ZERO);
    assert_eq!(pause(&[(&own, failure())]), seconds(2) + JITTER);
    assert_eq!(pause(&[(&own, failure()), (&own, failure())]), seconds(4) + JITTER);
}

#[test]
fn removing_outdated_records_never_takes_a_run_past_its_deadline() {
    let mut policy = before_start();
    policy.settings.deadline = seconds(20);
    for (survey_takes, cleanups) in [(1, 1), (12, 1), (19, 0)] {
        let survey_takes = seconds(survey_takes);
        let world =
            Scripted { survey_takes, cleanup_hangs: true, ..Scripted::always(sample_survey()) };
        world.repair(&policy);
        assert!(world.now() <= seconds(20), "{survey_takes:?}: {:?}", world.now());
        assert_eq!(world.count(Call::RemoveRecords), cleanups, "{survey_takes:?}");
    }
}

#[test]
fn a_change_that_has_failed_for_good_is_not_tried_again() {
    let world = Scripted { result: failure(), ..Scripted::always(with_journaling()) };
    assert!(world.repair(&before_start()).start_verdict().stops());
    assert_eq!(world.count(Call::Change), 1);
}
