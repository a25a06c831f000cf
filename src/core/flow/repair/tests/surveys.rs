//! When the loop reads the images again, and how long it gives Ceph to answer.

use super::*;
use crate::base::reading::{Failure, Reading};
use crate::facts::boot::Starter;
use crate::tests::values::map_neighbour;

fn without_ceph() -> Survey {
    let mut survey = sample_survey();
    survey.clusters[0] = Reading::Unknown(Failure::errno("connect to Ceph", libc::ETIMEDOUT));
    survey.disks.iter_mut().for_each(|disk| disk.reading = None);
    survey
}

/// Surveys the guest, makes the change `age` later, and surveys twice more. Returns all calls after
/// the first survey.
fn calls_around(world: &Scripted, change: Change, age: u64) -> Vec<Call> {
    let policy = before_start();
    let mut run = world.new_run(&policy);
    run.survey(&mut CheckProgress::default()).unwrap();
    world.calls.take();
    world.sleep(seconds(age));
    run.make(&[action("a", change)], &RepairFindings(&policy));
    run.survey(&mut CheckProgress::default()).unwrap();
    run.survey(&mut CheckProgress::default()).unwrap();
    world.calls.take()
}

#[test]
fn only_maps_and_map_options_go_by_an_earlier_survey_of_the_images_and_only_by_a_recent_one() {
    let before = |change, age| calls_around(&Scripted::always(sample_survey()), change, age)[0];
    assert_eq!([before(MAP, 1), before(RESTORE, 1)], [Call::SurveyNode; 2]);
    assert_eq!([before(MAP, 2), before(RESTORE, 2), before(REBUILD, 0)], [Call::Survey; 3]);
}

#[test]
fn only_the_first_survey_after_maps_that_have_succeeded_leaves_the_images_out() {
    let after = |change, result| {
        let world = Scripted { result, ..Scripted::always(sample_survey()) };
        calls_around(&world, change, 0).split_off(2)
    };
    assert_eq!(after(MAP, ActionResult::done()), [Call::SurveyNode, Call::Survey]);
    assert_eq!(after(MAP, failure()), [Call::Survey; 2]);
    assert_eq!(after(RESTORE, ActionResult::done()), [Call::Survey; 2]);
}

#[test]
fn the_images_are_read_again_if_a_device_has_been_unmapped_since() {
    let second_call = |mapped_until| {
        let world = Scripted::new(move |now| {
            let mut survey = sample_survey();
            if now < seconds(mapped_until) {
                map_neighbour(&mut survey);
            }
            Ok(survey)
        });
        calls_around(&world, MAP, 1)[1]
    };
    assert_eq!([second_call(9), second_call(1)], [Call::Change, Call::Survey]);
}

#[test]
fn ceph_gets_twice_as_long_after_each_silence_up_to_the_time_of_a_check() {
    let mut policy = before_start();
    (policy.settings.connect_timeout, policy.settings.check_deadline) = (seconds(5), seconds(30));
    let timeouts = |patience| {
        let world = Scripted::always(without_ceph());
        world.new_run(&policy).repair(patience).unwrap();
        Vec::from_iter(world.limits.take().iter().map(|it| it.connect_timeout.as_secs()))
    };
    assert_eq!(timeouts(Patience::Brief), [5]);
    assert_eq!(timeouts(Patience::OneCheck), [30]);
    assert_eq!(timeouts(Patience::Deadline)[..5], [5, 10, 20, 30, 30]);
}

#[test]
fn a_survey_of_a_start_by_ha_may_pass_the_deadline_only_once_ceph_has_answered() {
    let policy = Policy { starter: Starter::Program, ..before_start() };
    let second_end = |survey| {
        let world = Scripted::always(survey);
        world.repair(&policy);
        world.limits.take()[1].end
    };
    let settings = &policy.settings;
    assert_eq!(second_end(without_ceph()), settings.deadline);
    assert_eq!(second_end(watched()), settings.deadline + settings.watcher_grace);
}
