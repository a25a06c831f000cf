//! Tests of how changes to images and devices are executed.

use crate::base::command::Command;
use crate::base::reading::Reading;
use crate::change::carry_out::{Executor, attribute, lock_batch, took_effect_despite_error};
use crate::change::permitted;
use crate::change::session::GuestSession;
use crate::facts::run_id::{LockHolder, RunId};
use crate::facts::survey::{MappingUsers, Survey};
use crate::flow::deadlines::TimeLimit;
use crate::flow::world::{ChangeBatch, SurveyLimits};
use crate::journal::Journal;
use crate::journal::run_lock::{LockName, RunLock};
use crate::plan::change_source::ChangeSource;
use crate::rbd::action::{Action, ActionReport, ActionResult, Change, Target};
use crate::rbd::features::Features;
use crate::rbd::lock::Locker;
use crate::read::krbd::kmsg::LogLine;
use crate::samples::{action, of_example, owner, sample_survey};
use crate::settings::Settings;
use crate::settings::trigger::Trigger;
use crate::sys::process::{Outcome, Runner, Status, Stream};
use crate::sys::root::Root;
use crate::testing::HANG;
use anyhow::Result;
use nix::fcntl::{Flock, FlockArg};
use serde_json::json;
use std::assert_matches;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::time::Duration;

/// A node on which /dev/rbd0 is the image of this id, and guest 516 names it.
pub fn node(image_id: &str) -> (tempfile::TempDir, Root) {
    let directory = tempfile::tempdir().unwrap();
    let root = Root::new(directory.path());
    add_device(&root, 0, image_id);
    std::fs::create_dir_all(root.path("/var/lock/qemu-server")).unwrap();
    std::fs::create_dir_all(root.path("/etc/pve/nodes/pve1/qemu-server")).unwrap();
    std::fs::write(root.path("/etc/pve/nodes/pve1/qemu-server/516.conf"), "").unwrap();
    std::fs::write(root.path("/etc/pve/storage.cfg"), "").unwrap();
    (directory, root)
}

/// Maps an image with the name `a` and this id.
pub fn add_device(root: &Root, number: u32, image_id: &str) {
    let device = [
        ("pool", "rbd"),
        ("name", "a"),
        ("current_snap", "-"),
        ("cluster_fsid", "f"),
        ("client_addr", "10.0.0.1:0/1"),
        ("client_id", "client1"),
        ("image_id", image_id),
    ];
    for (file, text) in device {
        let file = root.path(format!("/sys/bus/rbd/devices/{number}/{file}"));
        std::fs::create_dir_all(file.parent().unwrap()).unwrap();
        std::fs::write(file, text).unwrap();
    }
}

/// What was seen there before: no task works on the guests 516 and 600, which name the image.
pub fn seen() -> Survey {
    let stopped = || BTreeMap::from([516, 600].map(|vmid| (vmid, Reading::Known(false))));
    let holders = Reading::Known(Vec::new());
    let users = MappingUsers { holders, guests: stopped(), locked: stopped(), udev: false };
    // The guest's first disk is the image of `action("a", …)`.
    let Target { fsid, spec, id, .. } = of_example(Change::Unmap { device: 0 }).target;
    let text = json!(sample_survey()).to_string().replace(&fsid, "f");
    let text = text.replace(&spec.image, "a").replace(&json!(id).to_string(), r#""a""#);
    let mut survey: Survey = serde_json::from_str(&text).unwrap();
    survey.disks[0].disk.pool = "rbd".to_owned();
    survey.node.mapping_users.insert(0, users);
    survey
}

pub struct Asks(pub Vec<Action>);

impl ChangeSource for Asks {
    fn wanted(&self, _: &Survey) -> Vec<Action> {
        self.0.clone()
    }

    fn why_not(&self, _: &Survey, _: &Action) -> Option<String> {
        None
    }
}

/// Notes whether PVE could begin something with guest 516 while the command ran.
struct Notes<'a>(&'a Root, std::sync::Mutex<Vec<bool>>);

impl Runner for Notes<'_> {
    fn run_watched(&self, command: &Command, _: &mut dyn FnMut(Stream, &[u8])) -> Result<Outcome> {
        let file = File::open(self.0.path("/var/lock/qemu-server/lock-516.conf"));
        let pve = file.map(|file| Flock::lock(file, FlockArg::LockExclusiveNonblock).is_ok());
        self.1.lock().unwrap().push(pve.unwrap_or(true));
        Ok(ended(command, Status::Exit(0), ""))
    }
}

/// The end of a command.
pub(super) fn ended(command: &Command, status: Status, stderr: &str) -> Outcome {
    Outcome {
        command: command.display(),
        status,
        stdout: Vec::new(),
        stdout_truncated: false,
        stderr_tail: stderr.to_owned(),
        duration: Duration::ZERO,
        survived_kill: false,
    }
}

/// Makes a change for guest 516.
fn make(root: &Root, trigger: Trigger, action: Action, runner: &Notes) -> ActionResult {
    let session =
        GuestSession::with(root, seen().guest, &Settings::default()).with_trigger(trigger);
    let (run, source) = (RunId("r".into()), Asks(vec![action.clone()]));
    let time = TimeLimit { limit: 2 * HANG, cut: false };
    let runner = permitted::RbdRunner::fake(runner);
    let recheck = SurveyLimits { end: Duration::MAX, connect_timeout: time.limit };
    let batch =
        ChangeBatch { actions: &[action], source: &source, run, time, puts_back: None, recheck };
    let mut survey = seen();
    survey.forget_task(516);
    let executor = Executor { session: &session, batch: &batch, survey: &survey, runner };
    match lock_batch(&session, batch.actions, time.limit) {
        Ok(locks) => executor.make_all(locks, &|_| ()).remove(0).result,
        Err(refusal) => refusal,
    }
}

#[test]
fn flags_end_at_the_first_that_is_not_set_and_at_their_time_limit() {
    let flag = |name: Option<&str>| {
        action("a", Change::InvalidateObjectMap { snapshot: name.map(Into::into) })
    };
    let actions = &[flag(None), flag(Some("old")), flag(Some("new"))];
    // Without its storage, a flag fails before it connects.
    let survey = &Survey { storages: BTreeMap::new(), ..seen() };
    for (limit, why, records) in [(HANG, "storage.cfg", 2), (Duration::ZERO, "no time", 0)] {
        let (_directory, root) = node("a");
        let session = &GuestSession::with(&root, seen().guest, &Settings::default());
        let (source, run) = (&Asks(actions.to_vec()), RunId("r".into()));
        let time = TimeLimit { limit, cut: false };
        let recheck = SurveyLimits { end: Duration::MAX, connect_timeout: HANG };
        let batch = &ChangeBatch { actions, source, run, time, puts_back: None, recheck };
        let notes = Notes(&root, std::sync::Mutex::default());
        let executor =
            Executor { session, batch, survey, runner: permitted::RbdRunner::fake(&notes) };
        let reports = executor.make_all(lock_batch(session, actions, HANG).unwrap(), &|_| ());
        let [report] = reports.as_slice() else { panic!("{reports:?}") };
        assert!(
            report.action == actions[0] && report.failure().unwrap().1.contains(why),
            "{report:?}"
        );
        assert_eq!(Journal::open(&root).read_all().unwrap().0.len(), records);
    }
}

/// Unmaps /dev/rbd0 as the image 12ab; what came of it, and for each command whether PVE was shut
/// out meanwhile.
fn unmapped(root: &Root) -> (ActionResult, Vec<bool>) {
    let action = action("a", Change::Unmap { device: 0 });
    let runner = Notes(root, std::sync::Mutex::default());
    let result = make(root, Trigger::ByHand, action, &runner);
    (result, runner.1.into_inner().unwrap())
}

#[test]
fn a_device_whose_number_is_another_images_by_now_is_not_unmapped() {
    let (_directory, root) = node("34cd");
    let (result, commands) = unmapped(&root);
    assert_eq!(result, ActionResult::withheld("/dev/rbd0 now belongs to another image: rbd/a"));
    assert!(commands.is_empty());
    std::fs::remove_dir_all(root.path("/sys/bus/rbd/devices/0")).unwrap();
    assert_eq!(unmapped(&root).0, ActionResult::withheld("/dev/rbd0 is no longer mapped"));
    let (_directory, root) = node("a");
    assert_matches!(unmapped(&root).0, ActionResult::Done { .. });
}

#[test]
fn pve_begins_nothing_with_a_guest_whose_disk_is_being_unmapped() {
    let (_directory, root) = node("a");
    let (result, pve_could) = unmapped(&root);
    assert_matches!(result, ActionResult::Done { .. });
    assert_eq!(pve_could, [false], "nor the first task after a boot");
    for vmid in [516, 600] {
        let pve =
            File::create(root.path(format!("/var/lock/qemu-server/lock-{vmid}.conf"))).unwrap();
        let _pve = Flock::lock(pve, FlockArg::LockExclusiveNonblock).unwrap();
        let (result, commands) = unmapped(&root);
        let why = format!("another task is working on guest {vmid} (Proxmox VE holds its lock)");
        assert_eq!(result, ActionResult::Busy { why });
        assert!(commands.is_empty());
    }
}

#[test]
fn what_the_kernel_says_of_another_guests_disk_is_not_this_maps() {
    let line =
        |text: &str| LogLine { sequence: 0, since_boot: Duration::ZERO, text: text.to_owned() };
    let log = [
        line("rbd: rbd7: post-acquire action failed: -2"),
        line("rbd: rbd8: peer will not release lock"),
    ];
    let failed = |change| {
        let result = ActionResult::Failed { errno: Some(110), message: "".into() };
        ActionReport::new(action("a", change), result)
    };
    let map = failed(Change::Map { noshare: false, rxbounce: false });
    let mut reports = [map, failed(Change::Unmap { device: 7 })];
    attribute(&log, &BTreeSet::from([7]), &mut reports);
    assert_eq!(reports[0].kernel_log, ["rbd: rbd8: peer will not release lock"]);
    assert_eq!(reports[1].kernel_log.len(), 2);
}

#[test]
fn a_lock_is_broken_if_its_owner_is_gone_whatever_the_time_said() {
    let action = of_example(Change::BreakLock { owner: owner(), readers: Vec::new() });
    let broken = |errno: i32, lockers: &[Locker]| {
        let mut survey = json!(sample_survey());
        survey["disks"][0]["reading"]["found"]["lock"]["known"]["lockers"] = json!(lockers);
        let result = ActionResult::Failed { errno: Some(errno), message: "".into() };
        took_effect_despite_error(&action, &result, || Ok(serde_json::from_value(survey.clone())?))
    };
    assert!(broken(110, &[]));
    assert!(!broken(110, &[owner()]));
    assert!(!broken(13, &[]), "somebody else has freed it");
}

/// `repair` by hand rebuilds an object map while the guest starts.
#[test]
fn a_map_for_a_start_does_not_wait_for_a_rebuild_and_another_change_is_left() {
    let (_directory, root) = node("a");
    let map = action("a", Change::Map { noshare: false, rxbounce: false });
    let image = map.target.identity();
    // udev's link.
    std::fs::create_dir_all(root.path("/dev/rbd-pve/f/rbd")).unwrap();
    std::os::unix::fs::symlink("../../../rbd0", root.path("/dev/rbd-pve/f/rbd/a")).unwrap();
    let repair = LockHolder { pid: 1, vmid: Some(516) };
    let names = LockName::image(image).into_iter().chain([LockName::rebuild(image)]);
    let _repair = RunLock::acquire_all(&root, names, repair, Duration::from_secs(5)).unwrap();
    let enable = action("a", Change::EnableFeatures { features: Features::OBJECT_MAP });
    for (action, is_made) in [(map, true), (enable, false)] {
        let runner = Notes(&root, std::sync::Mutex::default());
        let begun = std::time::Instant::now();
        let result = make(&root, Trigger::BeforeStart, action, &runner);
        assert_eq!(matches!(result, ActionResult::Busy { .. }), !is_made, "{result:?}");
        assert_eq!(runner.1.into_inner().unwrap().len(), usize::from(is_made), "{result:?}");
        assert!(begun.elapsed() < HANG, "{:?}", begun.elapsed());
    }
}
