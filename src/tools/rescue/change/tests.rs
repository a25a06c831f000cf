//! The steps of a rescue, with a stand-in for QEMU and without a Ceph. `tests/ceph/rescue.rs` has
//! whole rescues.

use super::*;
use crate::base::reading::Reading;
use crate::change::tests::node;
use crate::facts::ceph::image::Flags;
use crate::facts::pve::block_graph::BlockJob;
use crate::journal;
use crate::samples::{action, sample_survey};
use crate::settings::Settings;
use crate::sys::root::Root;
use crate::testing::fake_qemu::FakeQemu;
use crate::testing::own_process::in_own_process;
use crate::testing::{AnyTarget, make_unreadable, permit_for, put};
use std::assert_matches;

/// A rescue that holds the guest's lock, and those of these images.
fn run_with(session: &GuestSession, images: Vec<RunLock>) -> RescueRun<'_> {
    let _guest = GuestLock::take(&session.root, 516, WorkLength::Rescue).unwrap();
    RescueRun { session, id: new_run_id(), images, _guest, tell: &|_| () }
}

fn scene_without_qemu(survey: Survey) -> RescueScene {
    RescueScene {
        survey,
        machine: QemuBlockGraph::default(),
        unasked: None,
        earlier: Vec::new(),
        invalidated: Vec::new(),
    }
}

/// Why a rescue of a stopped guest does not make a step while it has locked the image `locked`.
fn refusal(step: &RescueStep, locked: &str) -> String {
    let (_directory, root) = node("b");
    let survey = sample_survey();
    let session = GuestSession::with(&root, survey.guest.clone(), &Settings::default());
    let locked = action(locked, Change::Unmap { device: 0 }).target;
    let (names, holder) = (LockName::image(locked.identity()), LockHolder { pid: 1, vmid: None });
    let run =
        run_with(&session, RunLock::acquire_all(&root, names, holder, Duration::ZERO).unwrap());
    let look = scene_without_qemu(survey);
    let refusal = run.make(step, &look).unwrap_err().to_string();
    assert_eq!(Journal::open(&root).read_all().unwrap().0.len(), 0, "{refusal}");
    refusal
}

#[test]
fn a_step_that_the_rules_do_not_ask_for_is_not_begun() {
    for step in [RescueStep::Resume, RescueStep::Unmap(action("a", Change::Unmap { device: 0 }))] {
        let why = refusal(&step, "a");
        assert!(why.contains("the guest is not running on this node"), "{why}");
    }
}

#[test]
fn the_lock_of_a_disks_image_covers_its_device_also_after_the_pool_was_renamed() {
    let (_directory, root) = node("a");
    let mut survey = json!(sample_survey());
    survey["disks"][1]["reading"]["found"]["pool_id"] = json!(3);
    let mut survey: Survey = serde_json::from_value(survey).unwrap();
    let image = survey.identity(&survey.disks[1]).unwrap();
    let holder = LockHolder { pid: 1, vmid: None };
    let images = RunLock::acquire_all(&root, LockName::image(image), holder, Duration::ZERO);
    let device = serde_json::from_value(json!({
        "id": 0, "pool": "earlier", "pool_id": 3, "namespace": null, "image": image.name,
        "image_id": image.id, "snapshot": null, "fsid": image.fsid, "options": null,
        "client_address": "10.0.0.11:0/5", "client": 5,
    }))
    .unwrap();
    let unmap = crate::diagnose::kernel::unmapping::unmap(&device);
    survey.node.kernel.mappings = Reading::Known(vec![device].into());
    let look = scene_without_qemu(survey);
    let turn = Turn { images: &images.unwrap(), step: &RescueStep::Resume, look: &look };
    assert!(turn.covers(&unmap));
    let is_locked = |key: &str| turn.has_disk(|disk| disk.disk.key == key);
    assert_eq!(["scsi0", "scsi1"].map(is_locked), [false, true]);
}

/// The locks are taken by an earlier reading, and a disk may have been plugged in since.
#[test]
fn an_image_that_the_rescue_has_not_locked_is_left_alone() {
    let why = refusal(&RescueStep::Unmap(action("a", Change::Unmap { device: 0 })), "other");
    assert!(why.contains("this run has not locked what it would change"), "{why}");
}

const CONFIG: &str = "/etc/pve/nodes/pve1/qemu-server/516.conf";
/// /etc/pve counts as away while this file cannot be read.
const VERSION_FILE: &str = "/etc/pve/.version";

/// VM 516, which runs with a krbd disk. Its cluster cannot be read.
struct Vm {
    _directory: tempfile::TempDir,
    root: Root,
    qemu: FakeQemu,
    session: GuestSession,
}

impl Vm {
    fn new() -> Self {
        let (_directory, root) = node("a");
        let storages = "rbd: ceph-krbd\n\tpool vms\n\tkrbd 1\n\nrbd: ceph-vm\n\tpool vms\n";
        put(&root, "/etc/pve/storage.cfg", storages);
        put(&root, CONFIG, "scsi1: ceph-krbd:vm-516-disk-1\n");
        make_unreadable(&root, "/etc/pve/priv");
        let qemu = FakeQemu::start(&root, 516);
        qemu.answer("query-jobs", [job("ready", None), job("concluded", None)]);
        let session = GuestSession::open(&root, 516).unwrap();
        Self { _directory, root, qemu, session }
    }

    fn run(&self) -> RescueRun<'_> {
        run_with(&self.session, Vec::new())
    }

    /// Returns the scene from a moment at which the cluster could still be read.
    fn scene(&self) -> Result<RescueScene> {
        let mut survey = Survey { guest: self.session.guest.clone(), ..sample_survey() };
        survey.node.running = Reading::Known(true);
        RescueScene::of(&self.session, survey)
    }

    fn swap(&self) -> Result<(), Failure> {
        self.run().swap(&permit_for(swap()), &QemuBlockGraph::default())
    }

    /// Returns the options with which QEMU was told to open the disk anew.
    fn new_disk(&self) -> Value {
        let mirror = self.qemu.received("drive-mirror").remove(0);
        serde_json::from_str(mirror["target"].as_str().unwrap().strip_prefix("json:").unwrap())
            .unwrap()
    }

    /// Unmaps /dev/rbd0, while QEMU has an unused node for it and one for /dev/rbd7.
    fn unmap(&self) -> ActionResult {
        let node = |name: &str| Unused { name: name.into(), file: Some(format!("/dev/{name}")) };
        let machine =
            QemuBlockGraph { unused: ["rbd7", "rbd0"].map(node).into(), ..Default::default() };
        std::fs::create_dir_all(self.root.path("/dev/rbd-pve/f/rbd")).unwrap();
        std::os::unix::fs::symlink("../../../rbd1", self.root.path("/dev/rbd-pve/f/rbd/a"))
            .unwrap();
        self.run().unmap(&permit_for(action("a", Change::Unmap { device: 0 })), &machine)
    }

    /// Writes a step of an earlier rescue to the journal.
    fn journal(&self, vmid: u32, action: Value, result: ActionResult) {
        let before = json!({ DEAD: reopen().dead });
        let intent = Intent { action, guest: Some(vmid), before, ..Intent::default() };
        let (journal, run) = (&Journal::open(&self.root), &new_run_id());
        let request =
            Request { journal, run, lock: &AnyTarget, change: (), intent, is_owed: false };
        let _ = request.make(|()| Ok(()), |_| result);
    }
}

fn job(status: &str, error: Option<&str>) -> Value {
    json!([{ "id": "rescue-scsi1", "type": "mirror", "status": status, "error": error }])
}

fn swap() -> Swap {
    let drive = QemuDrive { uncached: Some(true), ..QemuDrive::default() };
    Swap { key: "scsi1".into(), device: Some(1), drive }
}

fn reopen() -> Reopen {
    let Swap { key, drive, .. } = swap();
    let target =
        Target { storage: "ceph-vm".into(), ..action("a", Change::Unmap { device: 0 }).target };
    Reopen { key, target, dead: "10.0.0.11:0/7".into(), drive, size: None }
}

fn invalidation() -> RescueStep {
    let Reopen { key, target, .. } = reopen();
    let flags = Flags { object_map_invalid: true, fast_diff_invalid: true };
    RescueStep::Invalidate(InvalidateMap { key, target, flags })
}

#[test]
fn a_disk_that_was_plugged_in_meanwhile_is_not_changed_beside_another_run() {
    for step in [RescueStep::Reopen(reopen()), RescueStep::Swap(swap()), invalidation()] {
        let why = refusal(&step, "other");
        assert!(why.contains("this run has not locked what it would change"), "{why}");
    }
}

#[test]
fn a_guest_is_not_resumed_out_of_turn() {
    let vm = Vm::new();
    let scene = vm.scene().unwrap();
    assert_eq!(scene.steps(&vm.session), Ok(Vec::new()));
    assert!(vm.run().make(&RescueStep::Resume, &scene).is_err());
    assert!(vm.qemu.received("cont").is_empty());
}

#[test]
fn a_guest_with_an_unreadable_image_is_neither_frozen_nor_called_healthy() {
    let vm = Vm::new();
    put(&vm.root, CONFIG, "scsi0: ceph-vm:vm-516-disk-0\n");
    assert!(vm.scene().unwrap().steps(&vm.session).is_err());
    assert!(vm.qemu.received("query-block").is_empty());
}

/// Another client may have written to an image while a step took its time.
#[test]
fn no_guest_is_resumed_and_no_lock_is_taken_on_an_old_reading_of_ceph() {
    let vm = Vm::new();
    let keeps_old_reading = |step: &RescueStep, next: &RescueStep| {
        let scene = vm.scene().unwrap().after(&vm.session, step, Some(next)).unwrap();
        scene.survey.disks[0].facts().is_some()
    };
    let swap = RescueStep::Swap(swap());
    assert!(keeps_old_reading(&swap, &swap));
    assert!(!keeps_old_reading(&swap, &RescueStep::Resume));
    assert!(!keeps_old_reading(&invalidation(), &RescueStep::Reopen(reopen())));
}

#[test]
fn no_step_rests_on_a_reading_of_ceph_from_before_a_wait_for_etc_pve() {
    let vm = Vm::new();
    let scene = vm.scene().unwrap();
    make_unreadable(&vm.root, VERSION_FILE);
    let swap = RescueStep::Swap(swap());
    let scene = std::thread::scope(|scope| {
        scope.spawn(|| {
            std::thread::sleep(Duration::from_secs(2));
            std::fs::rename(vm.root.path(VERSION_FILE), vm.root.path("/crashed")).unwrap();
        });
        scene.after(&vm.session, &swap, Some(&swap)).unwrap()
    });
    assert!(scene.survey.disks[0].facts().is_none());
}

/// Another client may have taken a disk while /etc/pve was away.
#[test]
fn a_step_that_has_failed_in_an_outage_is_not_repeated_on_the_old_reading() {
    let vm = Vm::new();
    let mut scene = vm.scene().unwrap();
    scene.survey.disks.clear();
    scene.machine = QemuBlockGraph { status: "io-error".into(), ..QemuBlockGraph::default() };
    assert_eq!(scene.steps(&vm.session), Ok(vec![RescueStep::Resume]));
    vm.qemu.refuse("cont", "it was made to fail");
    make_unreadable(&vm.root, VERSION_FILE);
    let end_outage =
        |_: &str| drop(std::fs::rename(vm.root.path(VERSION_FILE), vm.root.path("/a")));
    let outcome = RescueRun { tell: &end_outage, ..vm.run() }.make_all(scene, &|_| true);
    assert!(outcome.is_ok());
    assert_eq!(vm.qemu.received("cont").len(), 1);
}

/// The guest would go on, and its discards would free no space until its next start.
#[test]
fn a_disk_does_not_lose_its_options_to_an_outage_of_etc_pve() {
    let vm = Vm::new();
    std::fs::remove_file(vm.root.path(CONFIG)).unwrap();
    make_unreadable(&vm.root, VERSION_FILE);
    assert!(vm.swap().is_err() && vm.qemu.received("drive-mirror").is_empty());
}

#[test]
fn a_rescue_does_not_go_on_with_the_disks_of_an_outdated_config() {
    let vm = Vm::new();
    let scene = vm.scene().unwrap();
    put(&vm.root, CONFIG, "scsi1: ceph-krbd:vm-516-disk-7\n");
    assert!(scene.after(&vm.session, &RescueStep::Swap(swap()), None).is_err());
}

#[test]
fn a_guest_that_pauses_again_is_not_resumed_on_the_flags_of_its_first_error() {
    let vm = Vm::new();
    for (step, flags_count) in [(RescueStep::Swap(swap()), true), (RescueStep::Resume, false)] {
        let scene = RescueScene { invalidated: vec!["scsi0".into()], ..vm.scene().unwrap() };
        let scene = scene.after(&vm.session, &step, None).unwrap();
        assert_eq!(scene.invalidated == ["scsi0"], flags_count, "{step:?}");
    }
}

/// Only the journal shows that a disk had the lock before an earlier rescue replaced its client.
#[test]
fn no_guest_is_rescued_without_knowing_what_earlier_rescues_did() {
    let vm = Vm::new();
    make_unreadable(&vm.root, journal::DIRECTORY);
    assert!(vm.scene().is_err());
}

#[test]
fn the_writes_of_another_guests_client_do_not_count_as_the_guests_own() {
    let vm = Vm::new();
    vm.journal(600, json!({ "change": "reopen", "target": reopen().target }), ActionResult::done());
    assert_eq!(vm.scene().unwrap().earlier, []);
}

/// Until then, its pending writes could still arrive if its blocklist entry expired.
#[test]
fn a_dead_client_does_not_count_as_closed_before_the_guest_was_resumed() {
    let vm = Vm::new();
    vm.journal(516, json!({ "change": "reopen", "target": reopen().target }), ActionResult::done());
    for (result, is_closed) in
        [(failed(&Failure::late("resume")), false), (ActionResult::done(), true)]
    {
        vm.journal(516, json!({ "change": RESUME_CHANGE }), result);
        assert_eq!(vm.scene().unwrap().earlier[0].resumed, is_closed);
    }
}

#[test]
fn a_new_device_gets_no_cache_that_would_lose_writes_at_the_next_fence() {
    let vm = Vm::new();
    vm.swap().unwrap();
    assert_eq!(vm.new_disk()["file"]["cache"], json!({ "direct": true, "no-flush": false }));
}

#[test]
fn a_new_client_gets_neither_a_cache_nor_the_image_of_another_namespace() {
    let vm = Vm::new();
    let mut reopen = reopen();
    reopen.target.spec.namespace = Some("tenant".into());
    let scene = RescueScene { machine: QemuBlockGraph::default(), ..vm.scene().unwrap() };
    vm.run().reopen(&permit_for(reopen), &scene).unwrap();
    assert_eq!(vm.new_disk()["cache"], json!({ "direct": true, "no-flush": false }));
    assert_eq!(vm.new_disk()["file"]["namespace"], "tenant");
}

#[test]
fn a_disk_that_is_still_on_its_dead_device_is_not_called_switched() {
    for jobs in [job("concluded", Some("Input/output error")), json!([])] {
        let vm = Vm::new();
        vm.qemu.answer("query-jobs", [jobs.clone()]);
        assert!(vm.swap().is_err(), "{jobs}");
    }
}

#[test]
fn a_slow_switch_does_not_leave_the_dead_device_open() {
    let vm = Vm::new();
    vm.qemu.answer("query-jobs", ["ready", "ready", "concluded"].map(|status| job(status, None)));
    vm.swap().unwrap();
    assert_eq!(vm.qemu.received("job-complete").len(), 1);
}

#[test]
fn the_switch_that_a_killed_rescue_began_is_finished_without_a_second_client() {
    let vm = Vm::new();
    let begun = BlockJob { id: "rescue-scsi1".into(), status: "ready".into(), error: None };
    let machine = QemuBlockGraph { jobs: vec![begun], ..QemuBlockGraph::default() };
    vm.run().swap(&permit_for(swap()), &machine).unwrap();
    assert_eq!(["drive-mirror", "job-complete"].map(|it| vm.qemu.received(it).len()), [0, 1]);
}

#[test]
fn a_guest_whose_requests_fail_again_is_not_called_resumed() {
    let vm = Vm::new();
    vm.qemu.answer("query-status", [json!({ "status": "io-error" })]);
    assert!(vm.run().resume(&permit_for(ResumeGuest)).is_err());
}

#[test]
fn only_the_dead_device_is_taken_from_qemu() {
    in_own_process(|programs| {
        let vm = Vm::new();
        assert_matches!(vm.unmap(), ActionResult::Done { .. });
        assert_eq!(vm.qemu.received("blockdev-del"), [json!({ "node-name": "rbd0" })]);
        assert_eq!(programs.calls(), ["rbd unmap /dev/rbd0"]);
    });
}

#[test]
fn a_device_that_qemu_still_uses_is_not_unmapped() {
    in_own_process(|programs| {
        let vm = Vm::new();
        vm.qemu.refuse("blockdev-del", "Node rbd0 is in use");
        assert_matches!(vm.unmap(), ActionResult::Failed { .. });
        assert_eq!(programs.calls(), [""; 0]);
    });
}

#[test]
fn another_image_that_has_got_the_dead_devices_number_is_not_unmapped() {
    in_own_process(|programs| {
        let vm = Vm::new();
        put(&vm.root, "/sys/bus/rbd/devices/0/image_id", "b");
        assert_matches!(vm.unmap(), ActionResult::Withheld { .. });
        assert_eq!(programs.calls(), [""; 0]);
    });
}
