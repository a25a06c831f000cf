//! What keeps a change from being made, and from being called done. No test here reaches a Ceph.

use super::*;
use crate::base::command::Command;
use crate::base::reading::{Failure, Reading};
use crate::change::tests::{Asks, add_device, ended, node, seen};
use crate::facts::ceph::image::{ImageFacts, ImageReading};
use crate::facts::survey::DisabledFeatures;
use crate::flow::deadlines::TimeLimit;
use crate::flow::world::SurveyLimits;
use crate::journal::{self, new_run_id};
use crate::rbd::features::Features;
use crate::read::krbd::sysfs;
use crate::read::pve::guest_flock;
use crate::samples::{action, owner};
use crate::settings::Settings;
use crate::settings::trigger::Trigger;
use crate::sys::process::{Outcome, Runner, Status, Stream};
use crate::sys::root::Root;
use crate::sys::time::now;
use crate::testing::own_process::{in_own_process, output_of_own_process};
use crate::testing::{HANG, failing_connection, make_unreadable, put, wait_until};
use anyhow::anyhow;
use nix::sys::signal::{Signal, raise};
use std::assert_matches;
use std::os::unix::process::ExitStatusExt as _;
use std::sync::Mutex;

const DISABLE: Change = Change::DisableFeatures { features: Features::EXCLUSIVE_LOCK };
const ENABLE: Change = Change::EnableFeatures { features: Features::EXCLUSIVE_LOCK };
const FLAG: Change = Change::InvalidateObjectMap { snapshot: None };
const MAP: Change = Change::Map { noshare: false, rxbounce: false };
const UNMAP: Change = Change::Unmap { device: 0 };

fn break_lock() -> Change {
    Change::BreakLock { owner: owner(), readers: Vec::new() }
}

fn add_noshare() -> Change {
    Change::AddNoshare { from: None, to: "noshare".to_owned() }
}

/// A run for guest 516, whose image `a` is mapped at /dev/rbd0. It also stands in for `rbd`.
struct Run {
    _directory: tempfile::TempDir,
    root: Root,
    survey: Survey,
    trigger: Trigger,
    limit: Duration,
    puts_back: Option<Features>,
    is_still_wanted: bool,
    rbd: fn() -> Result<Status>,
    commands: Mutex<Vec<Command>>,
}

impl Runner for Run {
    fn run_watched(&self, command: &Command, _: &mut dyn FnMut(Stream, &[u8])) -> Result<Outcome> {
        self.commands.lock().unwrap().push(command.clone());
        Ok(ended(command, (self.rbd)()?, ""))
    }
}

impl Run {
    fn new() -> Self {
        let (_directory, root) = node("a");
        link_to(&root, 0);
        let mut survey = seen();
        survey.forget_task(516);
        let storage = survey.storages.get_mut("ceph-vm").unwrap();
        storage.connection = failing_connection(&root);
        let storage = storage.clone();
        survey.storages.insert("s".to_owned(), storage);
        Self {
            _directory,
            root,
            survey,
            trigger: Trigger::ByHand,
            limit: HANG,
            puts_back: None,
            is_still_wanted: true,
            rbd: || Ok(Status::Exit(0)),
            commands: Mutex::default(),
        }
    }

    fn session(&self) -> GuestSession {
        GuestSession::with(&self.root, seen().guest, &Settings::default())
            .with_trigger(self.trigger.clone())
    }

    fn lock(&self, actions: &[Action]) -> Result<BatchLocks, ActionResult> {
        lock_batch(&self.session(), actions, Duration::ZERO)
    }

    fn make(&self, change: Change) -> ActionReport {
        let locks = self.lock(&[action("a", change.clone())]).unwrap();
        self.make_under(locks, change)
    }

    fn make_under(&self, locks: BatchLocks, change: Change) -> ActionReport {
        let actions = &[action("a", change)];
        let batch = ChangeBatch {
            actions,
            source: &Asks(if self.is_still_wanted { actions.to_vec() } else { Vec::new() }),
            run: new_run_id(),
            time: TimeLimit { limit: self.limit, cut: false },
            puts_back: self.puts_back,
            recheck: SurveyLimits { end: Duration::MAX, connect_timeout: HANG },
        };
        let (session, runner) = (&self.session(), RbdRunner::fake(self));
        Executor { session, batch: &batch, survey: &self.survey, runner }
            .make_all(locks, &|_| ())
            .remove(0)
    }

    #[track_caller]
    fn assert_withholds(&self, change: Change, words: &str) {
        let result = self.make(change).result;
        assert_matches!(&result, ActionResult::Withheld { why } if why.contains(words));
        assert_eq!(*self.commands.lock().unwrap(), []);
    }
}

/// Does what udev does after a map.
fn link_to(root: &Root, device: u32) {
    std::fs::create_dir_all(root.path("/dev/rbd-pve/f/rbd")).unwrap();
    std::os::unix::fs::symlink(format!("../../../rbd{device}"), root.path("/dev/new")).unwrap();
    std::fs::rename(root.path("/dev/new"), root.path("/dev/rbd-pve/f/rbd/a")).unwrap();
}

fn survey_with(change: impl FnOnce(&mut ImageFacts)) -> Result<Survey> {
    let mut survey = seen();
    let Some(ImageReading::Found(facts)) = &mut survey.disks[0].reading else { unreachable!() };
    change(facts);
    Ok(survey)
}

#[test]
fn an_image_that_has_changed_since_the_plan_is_left_alone() {
    Run { is_still_wanted: false, ..Run::new() }.assert_withholds(DISABLE, "a fresh check");
}

#[test]
fn an_image_that_another_run_may_be_changing_is_left_alone() {
    let run = Run::new();
    let report = run.make_under(run.lock(&[action("b", DISABLE)]).unwrap(), DISABLE);
    assert!(!report.done() && run.commands.lock().unwrap().is_empty(), "{report:?}");
}

#[test]
fn only_a_start_may_take_the_images_lock_from_a_rebuild() {
    let run = Run::new();
    let rebuild = action("a", Change::RebuildObjectMap { snapshot: None });
    let holder = LockHolder { pid: 1, vmid: Some(600) };
    let _rebuild = RunLock::acquire_all(&run.root, lock_names(&rebuild), holder, HANG).unwrap();
    assert_matches!(run.lock(&[action("a", MAP)]).err(), Some(ActionResult::Busy { .. }));
}

#[test]
fn no_change_gets_past_a_running_task_together_with_map_options() {
    let run = Run::new();
    let _task = guest_flock::hold(&run.root, 516).unwrap().unwrap();
    assert!(run.lock(&[action("a", add_noshare())]).is_ok());
    assert!(run.lock(&[action("a", add_noshare()), action("b", DISABLE)]).is_err());
}

#[test]
fn features_stay_on_if_no_other_node_could_restore_them() {
    let run = Run { puts_back: Some(Features::EXCLUSIVE_LOCK), ..Run::new() };
    run.assert_withholds(DISABLE, "cannot");
    assert!(Run::new().make(DISABLE).done());
}

#[test]
fn a_broken_journal_does_not_leave_an_image_without_its_exclusive_lock() {
    let mut run = Run::new();
    put(&run.root, journal::DIRECTORY, "");
    run.assert_withholds(ENABLE, "journal");
    run.survey.disks[0].disabled_features =
        Some(DisabledFeatures { run: "r".into(), features: Features::EXCLUSIVE_LOCK, node: None });
    assert!(run.make(ENABLE).done());
}

#[test]
fn a_device_stays_while_it_is_the_only_sign_that_the_object_map_lacks_writes() {
    let mut run = Run::new();
    // The device was mapped when the image had only `layering`.
    put(&run.root, "/sys/bus/rbd/devices/0/features", "0x1");
    run.survey.node.kernel.mappings = sysfs::mappings(&run.root);
    run.assert_withholds(UNMAP, "cannot");
}

#[test]
fn a_device_that_may_be_another_images_by_now_is_not_unmapped() {
    let run = Run::new();
    make_unreadable(&run.root, "/sys/bus/rbd/devices/0/image_id");
    run.assert_withholds(UNMAP, "cannot be read again");
}

#[test]
fn a_start_maps_nothing_that_a_refusal_could_not_unmap() {
    let run = Run { trigger: Trigger::BeforeStart, ..Run::new() };
    make_unreadable(&run.root, "/sys/bus/rbd/devices");
    run.assert_withholds(MAP, "/sys/bus/rbd/devices");
}

#[test]
fn a_device_that_somebody_maps_after_our_own_map_has_failed_is_not_unmapped() {
    in_own_process(|programs| {
        let run =
            Run { trigger: Trigger::BeforeStart, rbd: || Ok(Status::Exit(108)), ..Run::new() };
        assert!(!run.make(MAP).done());
        // A device's age is known to the second.
        let ended = now().as_secs();
        wait_until("a later second", || now().as_secs() > ended + 1);
        add_device(&run.root, 1, "a");
        put(&run.root, "/dev/rbd1", "");
        own_maps::unmap_all();
        assert_eq!(programs.calls(), [""; 0]);
    });
}

#[test]
fn a_guest_is_not_given_the_old_link_to_another_image_of_the_same_name() {
    let run = Run::new();
    add_device(&run.root, 1, "b");
    link_to(&run.root, 1);
    let (report, reported) = std::sync::mpsc::channel();
    std::thread::scope(|scope| {
        scope.spawn(|| report.send(run.make(MAP)).unwrap());
        wait_until("the map", || !run.commands.lock().unwrap().is_empty());
        assert!(reported.recv_timeout(Duration::from_secs(1)).is_err());
        link_to(&run.root, 0);
        assert!(reported.recv().unwrap().done());
    });
}

#[test]
fn a_signal_does_not_end_the_process_in_the_middle_of_a_change() {
    let output = output_of_own_process(|_| {
        let run = Run::new();
        let locks = run.lock(&[action("a", ENABLE)]).unwrap();
        raise(Signal::SIGTERM).unwrap();
        // The change takes this long.
        std::thread::sleep(Duration::from_secs(1));
        println!("the change is complete");
        drop(locks);
        wait_until("the signal ends the process", || false);
    });
    assert_eq!(output.status.signal(), Some(libc::SIGTERM), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stdout).contains("is complete"), "{output:?}");
}

/// `sys::process` has the tests of what these two marks do.
#[test]
fn a_signal_cuts_off_neither_a_change_of_features_nor_the_kernels_requests() {
    let command_for = |change| {
        let run = Run::new();
        run.make(change);
        run.commands.lock().unwrap().remove(0)
    };
    assert!(!command_for(DISABLE).can_be_cut_off && !command_for(ENABLE).can_be_cut_off);
    assert!(command_for(MAP).finishes_system_call && command_for(UNMAP).finishes_system_call);
}

#[test]
fn no_object_map_is_flagged_by_a_run_that_is_about_to_exit() {
    in_own_process(|_| {
        shutdown::begin();
        Run::new().assert_withholds(FLAG, "no time");
    });
}

#[test]
fn a_change_that_has_not_reached_ceph_is_not_called_done() {
    for change in [FLAG, break_lock(), add_noshare()] {
        let report = Run::new().make(change);
        assert_matches!(report.result, ActionResult::Failed { .. }, "{report:?}");
    }
}

#[test]
fn a_change_whose_command_has_not_run_is_not_called_done() {
    let failures: [fn() -> Result<Status>; 2] =
        [|| Err(anyhow!("there is no program `rbd` here")), || panic!("a bug")];
    for rbd in failures {
        let report = Run { rbd, ..Run::new() }.make(UNMAP);
        assert!(!report.done(), "{report:?}");
    }
}

#[test]
fn a_change_that_timed_out_is_not_called_done_unless_the_image_shows_it() {
    let timeout = ActionResult::Failed { errno: Some(110), message: String::new() };
    let is_done =
        |change, survey| took_effect_despite_error(&action("a", change), &timeout, || survey);
    let without_lock = || survey_with(|image| image.features = Features::LAYERING);
    assert!(is_done(DISABLE, without_lock()) && is_done(ENABLE, Ok(seen())));
    assert!(!is_done(DISABLE, Ok(seen())));
    assert!(!is_done(ENABLE, without_lock()));
    assert!(!is_done(ENABLE, Err(anyhow!("/etc/pve is not mounted"))));
    assert!(!is_done(ENABLE, survey_with(|image| image.id = "another".to_owned())));
    let unread = Reading::Unknown(Failure::late("read the lock"));
    assert!(!is_done(break_lock(), survey_with(|image| image.lock = unread)));
}

#[test]
fn no_other_run_gets_an_image_whose_lock_may_still_be_broken() {
    let run = Run { limit: Duration::ZERO, ..Run::new() };
    // The connection hangs when it opens its ceph.conf.
    let conf = failing_connection(&run.root).conf.unwrap();
    nix::unistd::mkfifo(conf.as_str(), nix::sys::stat::Mode::S_IRWXU).unwrap();
    assert!(!run.make(break_lock()).done());
    assert_matches!(run.lock(&[action("a", MAP)]).err(), Some(ActionResult::Busy { .. }));
}
