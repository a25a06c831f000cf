//! Which devices are unmapped when no start follows. A device that stays keeps the image from other
//! nodes, and one that goes too early is missing for a guest or a task.

use super::*;
use crate::change::tests::{add_device, node, seen};
use crate::journal::new_run_id;
use crate::read::pve::guest_flock;
use crate::samples::action;
use crate::settings::Settings;
use crate::testing::own_process::in_own_process;
use crate::testing::{make_unreadable, permit_under, put, wait_until};
use nix::sys::signal::{SigSet, Signal};
use std::sync::mpsc::channel;
use std::time::Instant;

fn mapping(id: u32, image: (&str, &str), snapshot: Option<&str>, made_at: u64) -> Mapping {
    let mapping = json!({
        "id": id, "fsid": "f", "pool": "rbd", "namespace": null, "image": image.0,
        "image_id": image.1, "snapshot": snapshot, "made_at": made_at, "options": null,
        "client_address": "10.0.0.1:0/1", "client": 1,
    });
    serde_json::from_value(mapping).unwrap()
}

fn begun_at(begun: u64) -> MapRecord {
    let target = action("a", Change::Unmap { device: 0 }).target;
    let (run, kind) = (RunId("r".into()), Kind::Qemu);
    MapRecord { run, vmid: 516, kind, target, begun, ended: None, others: Vec::new() }
}

/// The record outlives a start that went on, and somebody may map the image after the stop.
#[test]
fn what_appears_after_the_end_of_a_map_is_not_its_device() {
    let has = |record: &MapRecord, at| record.is_of(&mapping(8, ("a", "a"), None, at));
    let mut record = begun_at(1000);
    record.end(&ActionResult::Failed { errno: None, message: "killed".into() }, 1060);
    record.try_again(begun_at(1070));
    assert!(has(&record, 1065), "a map may outlive its program");
    record.end(&ActionResult::done(), 1072);
    assert!(has(&record, 1072) && !has(&record, 1073));
    record.try_again(begun_at(1500));
    assert!(has(&record, 1501) && !has(&record, 1072));
}

#[test]
fn a_guest_that_cannot_be_looked_up_keeps_its_device() {
    let (_directory, root) = node("a");
    let file = File::create(root.path("/record")).unwrap();
    let file = Flock::lock(file, FlockArg::LockExclusiveNonblock).unwrap();
    let record = MapRecord { vmid: 600, ..begun_at(1000) };
    let map = OwnMap { root, file, name: String::new(), record, called_by_pve: false };
    assert!(!map.is_kept_active(), "there is no guest 600");
    make_unreadable(&map.root, "/etc/pve/nodes");
    assert!(map.is_kept_active());
}

/// After a refused start only that goes which the start's own map has made.
#[test]
fn what_others_have_mapped_in_the_same_minutes_is_not_this_maps() {
    let record = MapRecord { others: vec![7], ..begun_at(1000) };
    let own = ("a", "a");
    for (mapping, is_own) in [
        (mapping(8, own, None, 1000), true),
        (mapping(8, own, None, 1300), true),
        (mapping(8, ("b", "b"), None, 1001), false),
        (mapping(8, ("a", "b"), None, 1001), false),
        (mapping(8, own, Some("backup"), 1001), false),
        (mapping(7, own, None, 1001), false),
        (mapping(8, own, None, 990), false),
        (mapping(8, own, None, 1301), false),
    ] {
        assert_eq!(record.is_of(&mapping), is_own, "{mapping:?}");
    }
}

const CONFIG: &str = "/etc/pve/nodes/pve1/qemu-server/516.conf";
const PID_FILE: &str = "/var/run/qemu-server/516.pid";
pub const UNMAPPED: [&str; 1] = ["rbd unmap /dev/rbd1"];
const NOTHING: [&str; 0] = [];

fn map() -> Action {
    action("a", Change::Map { noshare: false, rxbounce: false })
}

fn begin_map(root: &Root) -> Result<()> {
    record(&GuestSession::with(root, seen().guest, &Settings::default()), &new_run_id(), &map())
}

fn create_device(root: &Root, number: u32) {
    add_device(root, number, "a");
    put(root, &format!("/dev/rbd{number}"), "");
}

/// A node on which this process has mapped /dev/rbd1 for guest 516. /dev/rbd0 is another image.
pub fn node_with_own_map() -> (tempfile::TempDir, Root) {
    let (directory, root) = node("b");
    begin_map(&root).unwrap();
    create_device(&root, 1);
    record_end(&map(), &ActionResult::done());
    (directory, root)
}

/// The same after that run has let the start go on.
fn node_with_left_map() -> (tempfile::TempDir, Root) {
    let node = node_with_own_map();
    keep_mapped();
    node
}

/// Does what the hook of another guest does first.
fn start_other_guest(root: &Root) {
    clear_left(root, Some(600), true);
}

/// Asserts that a leftover device stays while `path` is spoiled, and is unmapped afterwards.
fn assert_stays_while(path: &str, spoil: impl FnOnce(&Root, &str)) {
    in_own_process(|programs| {
        let (_directory, root) = node_with_left_map();
        // The guest's last QEMU is gone.
        put(&root, PID_FILE, "4711\n");
        std::fs::rename(root.path(path), root.path("/original")).unwrap();
        spoil(&root, path);
        start_other_guest(&root);
        assert_eq!(programs.calls(), NOTHING);
        std::fs::rename(root.path(path), root.path("/spoiled")).unwrap();
        std::fs::rename(root.path("/original"), root.path(path)).unwrap();
        start_other_guest(&root);
        assert_eq!(programs.calls(), UNMAPPED);
    });
}

#[test]
fn a_backup_keeps_the_device_of_its_stopped_guest() {
    assert_stays_while(CONFIG, |root, path| put(root, path, "lock: backup\n"));
}

#[test]
fn a_guest_whose_config_cannot_be_read_keeps_its_device() {
    assert_stays_while(CONFIG, |root, path| std::fs::create_dir(root.path(path)).unwrap());
}

#[test]
fn a_guest_that_may_be_running_keeps_its_device() {
    assert_stays_while(PID_FILE, |root, path| put(root, path, ""));
}

#[test]
fn a_device_is_not_left_behind_because_sysfs_could_not_be_read_once() {
    assert_stays_while("/sys/bus/rbd/devices", make_unreadable);
}

#[test]
fn a_running_guest_keeps_its_device() {
    in_own_process(|programs| {
        let (_directory, root) = node_with_left_map();
        put(&root, PID_FILE, "4711\n");
        put(&root, "/proc/4711/cmdline", ["kvm", "-id", "516"].join("\0"));
        start_other_guest(&root);
        assert_eq!(programs.calls(), NOTHING);
    });
}

#[test]
fn a_guest_that_proxmox_ve_is_starting_keeps_its_device() {
    in_own_process(|programs| {
        let (_directory, root) = node_with_left_map();
        let task = guest_flock::hold(&root, 516).unwrap().unwrap();
        start_other_guest(&root);
        assert_eq!(programs.calls(), NOTHING);
        drop(task);
        start_other_guest(&root);
        assert_eq!(programs.calls(), UNMAPPED);
    });
}

#[test]
fn a_run_that_is_still_preparing_its_start_keeps_its_device() {
    in_own_process(|programs| {
        let (_directory, root) = node_with_own_map();
        start_other_guest(&root);
        assert_eq!(programs.calls(), NOTHING);
    });
}

#[test]
fn a_signal_takes_no_device_from_a_start_that_was_let_through() {
    in_own_process(|programs| {
        let _node = node_with_left_map();
        end();
        assert_eq!(programs.calls(), NOTHING);
    });
}

#[test]
fn a_second_start_keeps_the_device_of_the_first_until_it_is_refused() {
    in_own_process(|programs| {
        let (_directory, root) = node_with_left_map();
        clear_left(&root, Some(516), true);
        assert_eq!(programs.calls(), NOTHING);
        unmap_all();
        assert_eq!(programs.calls(), UNMAPPED);
    });
}

#[test]
fn a_device_that_somebody_mapped_just_before_is_not_unmapped() {
    in_own_process(|programs| {
        let (_directory, root) = node("a");
        begin_map(&root).unwrap();
        // The device's age does not tell the two apart.
        put(&root, "/dev/rbd0", "");
        create_device(&root, 1);
        unmap_all();
        assert_eq!(programs.calls(), UNMAPPED);
    });
}

#[test]
fn a_device_that_appears_after_its_run_has_ended_is_not_left_behind() {
    in_own_process(|programs| {
        let (_directory, root) = node("b");
        begin_map(&root).unwrap();
        unmap_all();
        create_device(&root, 1);
        start_other_guest(&root);
        assert_eq!(programs.calls(), UNMAPPED);
    });
}

/// The record of the second try is shorter than that of the first.
#[test]
fn the_device_of_a_second_try_is_not_left_behind() {
    in_own_process(|programs| {
        let (_directory, root) = node("b");
        begin_map(&root).unwrap();
        record_end(&map(), &ActionResult::Failed { errno: Some(108), message: String::new() });
        begin_map(&root).unwrap();
        create_device(&root, 1);
        keep_mapped();
        start_other_guest(&root);
        assert_eq!(programs.calls(), UNMAPPED);
    });
}

#[test]
fn a_device_is_not_left_behind_because_one_unmap_has_failed() {
    in_own_process(|programs| {
        let (_directory, root) = node_with_own_map();
        programs.replace("rbd", "exit 5");
        unmap_all();
        start_other_guest(&root);
        assert_eq!(programs.calls(), UNMAPPED.repeat(2));
    });
}

#[test]
fn another_image_that_has_just_got_the_devices_number_is_not_unmapped() {
    in_own_process(|programs| {
        let (_directory, root) = node("b");
        begin_map(&root).unwrap();
        create_device(&root, 1);
        create_device(&root, 2);
        let second_image = root.path("/sys/bus/rbd/devices/2/image_id");
        programs.replace("rbd", &format!("echo c >'{}'", second_image.display()));
        unmap_all();
        assert_eq!(programs.calls(), UNMAPPED);
    });
}

#[test]
fn nothing_is_mapped_that_could_not_be_told_from_other_devices() {
    in_own_process(|_| {
        let (_directory, root) = node("a");
        make_unreadable(&root, "/sys/bus/rbd/devices");
        assert!(begin_map(&root).is_err());
    });
}

#[test]
fn nothing_is_mapped_that_a_full_disk_would_leave_without_a_record() {
    in_own_process(|_| {
        let (_directory, root) = node("b");
        // A limit on the size of files stands in for the full disk. Its signal must not be fatal.
        SigSet::from(Signal::SIGXFSZ).thread_block().unwrap();
        let pid = format!("--pid={}", std::process::id());
        let limited = std::process::Command::new("prlimit").args([&pid, "--fsize=0"]).status();
        assert!(limited.unwrap().success());
        let error = begin_map(&root).unwrap_err();
        assert!(error.to_string().starts_with("cannot write"), "{error:#}");
    });
}

#[test]
fn nothing_is_mapped_after_the_clean_up_has_begun() {
    in_own_process(|_| {
        let (_directory, root) = node("b");
        shutdown::begin();
        assert!(begin_map(&root).is_err());
    });
}

#[test]
fn a_signal_leaves_neither_a_device_nor_half_a_change_behind() {
    in_own_process(|programs| {
        let _node = node_with_own_map();
        let change = shutdown::delay_shutdown();
        let signalled = Instant::now();
        let (exit, has_exited) = channel();
        let clean_up = std::thread::spawn(move || {
            end();
            exit.send(()).unwrap();
        });
        wait_until("the unmap", || programs.calls() == UNMAPPED || clean_up.is_finished());
        assert_eq!(programs.calls(), UNMAPPED);
        assert!(signalled.elapsed() >= CHANGES_BEFORE_UNMAP, "a running map had no time to end");
        assert!(has_exited.recv_timeout(Duration::from_secs(1)).is_err(), "the change was cut off");
        drop(change);
        has_exited.recv().unwrap();
    });
}

#[test]
fn the_clean_up_cannot_change_an_image_that_another_run_has_locked() {
    assert!(permit_under(&TasksKeptAway::ByPve, map()).is_none());
}
