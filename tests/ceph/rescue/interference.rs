//! Something happens after the decision to rescue or resume a guest.

use super::Guest;
use crate::common::guest::USUAL;
use rbd_preflight::change::session::GuestSession;
use rbd_preflight::facts::run_id::LockHolder;
use rbd_preflight::journal::run_lock::{LockName, RunLock};
use rbd_preflight::plan::rescue::RescueStep;
use rbd_preflight::sys::root::Root;
use rbd_preflight::tools::rescue::change::{RescueOutcome, RescueScene, rescue};
use rbd_preflight::tools::rescue::command::resume;
use std::cell::{Cell, RefCell};
use std::collections::HashSet;
use std::fs::rename;
use std::mem::discriminant;
use std::thread::Scope;
use std::time::Duration;

/// Returns a fenced guest, and the scene that shows that it can be rescued.
fn fenced_guest() -> (Guest, GuestSession, RescueScene) {
    let guest = Guest::start(1, USUAL);
    guest.fence_until_paused();
    let session = GuestSession::open(&Root::new(guest.node.path("/")), guest.vmid).unwrap();
    let scene = RescueScene::take(&session).unwrap();
    assert_ne!(scene.steps(&session).unwrap(), []);
    (guest, session, scene)
}

fn assert_untouched(guest: &Guest) {
    assert_eq!((guest.status().as_str(), guest.node.journal()), ("io-error", Vec::new()));
}

/// The watcher has seen only a timeout, and the guest was fenced just afterwards.
#[test]
fn an_automatic_resume_does_not_undo_a_fence() {
    let (guest, session, _) = fenced_guest();
    assert!(!resume(&session.root, guest.vmid).unwrap());
    assert_untouched(&guest);
}

#[test]
fn a_writer_that_came_while_rescue_waited_for_a_yes_is_not_disturbed() {
    let (guest, session, scene) = fenced_guest();
    let other = guest.node.lab.writer(&guest.images[0]);
    let outcome = rescue(&session, &scene.survey, &|_| true, &|_| ()).unwrap();
    assert!(matches!(outcome, RescueOutcome::Refused(_)) && other.alive());
    assert_untouched(&guest);
}

#[test]
fn a_rescue_does_not_take_an_image_from_another_run() {
    let (guest, session, RescueScene { survey, .. }) = fenced_guest();
    let names = LockName::image(survey.identity(&survey.disks[0]).unwrap());
    let holder = LockHolder { pid: std::process::id(), vmid: Some(600) };
    let _other_run = RunLock::acquire_all(&session.root, names, holder, Duration::ZERO).unwrap();
    let ran = guest.rescue();
    assert_eq!(ran.code, 75, "{ran:?}");
    assert_untouched(&guest);
}

/// Takes /etc/pve away, and brings it back a second later.
fn begin_outage<'a>(scope: &'a Scope<'a, '_>, guest: &'a Guest) {
    let (mounted, away) = (guest.node.path("/etc/pve"), guest.node.path("/etc/pve.away"));
    rename(&mounted, &away).unwrap();
    scope.spawn(move || {
        std::thread::sleep(Duration::from_secs(1));
        rename(away, mounted).unwrap();
    });
}

#[test]
fn a_rescue_is_finished_although_etc_pve_goes_after_each_step() {
    let (guest, session, scene) = fenced_guest();
    let outcome = std::thread::scope(|scope| {
        rescue(&session, &scene.survey, &|_| true, &|_| begin_outage(scope, &guest))
    });
    assert!(matches!(outcome.unwrap(), RescueOutcome::Done));
    guest.writes_on();
    guest.assert_whole();
}

/// `may` is asked after each reading, just before the step that rests on it.
#[test]
fn a_step_that_has_failed_for_lack_of_etc_pve_is_planned_again() {
    let (guest, session, scene) = fenced_guest();
    let interrupted = RefCell::new(HashSet::new());
    let is_first_of_plan = Cell::new(true);
    let lines = RefCell::new(String::new());
    let outcome = std::thread::scope(|scope| {
        let may = |step: &RescueStep| {
            let is_next = is_first_of_plan.replace(false);
            if is_next && interrupted.borrow_mut().insert(discriminant(step)) {
                begin_outage(scope, &guest);
            }
            true
        };
        let tell = |line: &str| {
            is_first_of_plan.set(true);
            lines.borrow_mut().push_str(line);
        };
        rescue(&session, &scene.survey, &may, &tell)
    });
    let lines = lines.take();
    assert!(matches!(outcome.unwrap(), RescueOutcome::Done), "{lines}");
    assert!(lines.contains("trying again, because /etc/pve was away"), "{lines}");
    guest.writes_on();
    guest.assert_whole();
}
