//! What a start waits for, and for how long.

use super::*;
use crate::facts::boot::Starter;
use crate::facts::krbd::holders::{Holder, Process};
use crate::settings::Mode;
use crate::tests::values::{KERNEL, known, map, policy, users};

/// A guest whose device is open in a process, which may belong to a guest.
fn held_by(guest: Option<u32>) -> Survey {
    let mut survey = sample_survey();
    map(&mut survey, KRBD);
    watch(&mut survey, KRBD, KERNEL);
    let process = Process { pid: 7, command: "kvm".to_owned(), guest };
    let holder = Holder::Process { device: "rbd0".to_owned(), process };
    known(&mut users(&mut survey).holders).push(holder);
    survey
}

/// Returns after how long the hook refuses a start whose obstacle stays.
fn refused_after(survey: Survey, policy: &Policy) -> Duration {
    let world = Scripted::always(survey);
    assert!(world.repair(policy).start_verdict().stops());
    world.now()
}

#[test]
fn a_wait_ends_with_a_check_at_its_limit() {
    for (blocked, limit) in [(held_by(None), 10), (held_by(Some(516)), 20), (watched(), 40)] {
        assert_eq!(refused_after(blocked.clone(), &before_start()), seconds(limit));
        for survey_takes in [0, 1, 2, 3, 7].map(seconds) {
            // A survey shows the state at its beginning, and the wait begins when the first ends.
            let (blocked, free) = (blocked.clone(), sample_survey());
            let state = move |now| {
                let is_blocked = now - survey_takes < survey_takes + seconds(limit);
                Ok(if is_blocked { &blocked } else { &free }.clone())
            };
            let world = Scripted { survey_takes, ..Scripted::new(state) };
            let report = world.repair(&before_start());
            assert!(!report.start_verdict().stops(), "{limit} s, surveys of {survey_takes:?}");
        }
    }
}

#[test]
fn a_reading_that_has_itself_waited_past_the_limit_is_not_repeated() {
    let mut survey = sample_survey();
    image(&mut survey, LIBRBD).watchers = unread();
    let world = Scripted { survey_takes: seconds(35), ..Scripted::always(survey) };
    world.repair(&before_start());
    assert_eq!(world.count(Call::Survey), 2);
}

#[test]
fn a_short_grace_does_not_shorten_the_time_of_a_holder() {
    for (guest, grace, expected) in [(None, 0, 10), (Some(516), 0, 20), (None, 40, 40)] {
        let mut policy = before_start();
        policy.settings.watcher_grace = seconds(grace);
        // The hook then also waits for the unmap to become possible.
        let mut survey = held_by(guest);
        image(&mut survey, KRBD).lock = unread();
        assert_eq!(refused_after(survey, &policy), seconds(expected));
    }
}

#[test]
fn no_check_begins_at_the_hooks_deadline() {
    let mut policy = before_start();
    policy.settings.deadline = seconds(10);
    assert_eq!(refused_after(held_by(None), &policy), Duration::from_millis(7500));
}

#[test]
fn only_ha_waits_longer_for_a_watcher_and_only_if_no_grace_is_set() {
    for (settings, starter, is_start_by_ha, expected) in [
        ("", Starter::Program, true, 70),
        ("", Starter::Program, false, 40),
        ("", Starter::Person, false, 40),
        ("watcher_grace: 40", Starter::Program, true, 40),
        ("watcher_grace: 0", Starter::Program, true, 0),
        ("guests: {516: {watcher_grace: 90}}", Starter::Program, true, 90),
    ] {
        let mut survey = watched();
        survey.node.client_evidence.is_start_by_ha = is_start_by_ha;
        let policy = Policy { starter, ..policy(settings).on(Trigger::BeforeStart) };
        assert_eq!(refused_after(survey, &policy), seconds(expected), "{settings} {starter}");
    }
}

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
    let report = run.check(None).unwrap();
    world.sleep(policy.settings.watcher_grace);
    let waits_on = |reason, change, result| {
        let actions = vec![ActionReport::new(action("a", change), result)];
        let report = GuestReport { actions, ..report.clone() };
        let previous = CurrentWait {
            reason,
            since: Duration::ZERO,
            pause: FIRST_PAUSE,
            check_at: world.now(),
        };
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
fn the_report_has_each_change_from_before_a_wait_once() {
    for is_last_check_read in [true, false] {
        let surveys = Cell::new(0);
        let world = Scripted::new(move |now| match surveys.replace(surveys.get() + 1) {
            0 | 1 => Ok(with_journaling()),
            _ if now == Duration::ZERO || is_last_check_read => Ok(watched()),
            _ => Err(anyhow::anyhow!("the config is gone")),
        });
        let mut policy = before_start();
        policy.settings.deadline = seconds(30);
        let report = world.repair(&policy);
        assert!(!world.waits.borrow().is_empty());
        assert_eq!((world.count(Call::Change), report.actions.len()), (1, 1));
    }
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
