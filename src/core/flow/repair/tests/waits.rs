//! What a start waits for, and for how long.

use super::*;
use crate::settings::Mode;

#[test]
fn a_start_goes_on_within_a_second_after_a_watch_is_gone() {
    for watched_until in (25..35).map(seconds) {
        let (watched, free) = (watched(), sample_survey());
        let world =
            Scripted::new(
                move |now| Ok(if now < watched_until { &watched } else { &free }.clone()),
            );
        assert!(!world.repair(&before_start()).start_verdict().stops());
        assert!(world.now() - watched_until <= seconds(1), "{:?}", world.now());
    }
}

#[test]
fn a_wait_is_announced_once_with_the_time_that_it_may_take() {
    let (world, policy) = (Scripted::always(watched()), before_start());
    world.sleep(seconds(7));
    assert!(world.repair(&policy).start_verdict().stops());
    assert_eq!(world.waits.take(), [policy.settings.watcher_grace]);
}

#[test]
fn a_reading_that_fails_is_tried_three_times() {
    let mut survey = sample_survey();
    image(&mut survey, LIBRBD).watchers = unread();
    let world = Scripted::always(survey);
    assert!(!world.repair(&before_start()).start_verdict().stops());
    assert_eq!(world.count(Call::Survey), 3);
}

#[test]
fn a_start_does_not_wait_for_a_repair_that_the_settings_forbid() {
    let world = Scripted::always(with_journaling());
    let report = world.repair(&before_start().with_disk_modes(|_| Mode::Check));
    assert!(report.start_verdict().stops());
    assert_eq!(world.now(), Duration::ZERO);
}

#[test]
fn a_wait_begins_anew_for_another_cause_and_after_a_change_that_may_have_left_a_watcher() {
    let (world, policy) = (Scripted::always(watched()), before_start());
    let mut run = world.new_run(&policy);
    let report = run.check(None, None).unwrap();
    world.sleep(policy.settings.watcher_grace);
    let waits_on = |reason, change, result| {
        let actions = vec![ActionReport::new(action("a", change), result)];
        let report = GuestReport { actions, ..report.clone() };
        let previous = CurrentWait { reason, since: Duration::ZERO, pause: FIRST_PAUSE };
        let next = run.wait_or_answer(&report, Patience::Deadline, 2, Some(previous));
        matches!(next, AfterCheck::Wait(_))
    };
    assert!(!waits_on(WaitReason::Watcher, MAP, ActionResult::done()));
    assert!(!waits_on(WaitReason::Watcher, REBUILD, ActionResult::withheld("no time")));
    assert!(waits_on(WaitReason::Watcher, REBUILD, ActionResult::done()));
    assert!(waits_on(WaitReason::Watcher, REBUILD, failure()));
    assert!(waits_on(WaitReason::Answer, MAP, ActionResult::done()));
}

#[test]
fn a_failed_check_does_not_end_the_wait_for_a_repair_that_was_never_tried() {
    let (world, policy) = (Scripted::always(sample_survey()), before_start());
    let mut run = world.new_run(&policy);
    let mut survey = with_journaling();
    let planned = plan(&run.diagnose(&survey), &policy);
    survey.history = report_all(&planned[..1], &ActionResult::withheld("it was not read"));
    let mut findings = run.diagnose(&survey);
    // Neither another finding of its disk nor the same one of another disk may stand in for it.
    let others = [(Code::ObjectMapInvalid, "scsi1"), (Code::JournalingOnKrbd, "scsi0")];
    for (code, disk) in others {
        findings.insert(0, Finding { disk: Some(disk.to_owned()), ..Finding::new(code, "") });
    }
    let check = CheckProgress { has_untried_change: true, ..CheckProgress::default() };
    let last = check.into_report(survey, findings, &policy);
    let report = run.keep_refusal(Some(last), anyhow::anyhow!("/etc/pve is gone")).unwrap();
    assert_eq!(report.start_verdict().wait_reason(&report.survey), Some(WaitReason::Repair));
}
