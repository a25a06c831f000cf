//! A read that fails is never taken for an empty answer. A preloaded library makes single calls
//! into Ceph's libraries fail (`programs/failing_calls.rs`), which a real cluster does only by
//! chance.

use crate::advice::set_dirty_cache;
use crate::ceph_facts::{example, facts, lock_break};
use crate::common::node::{Node, Ran, new_vmid};
use crate::common::permit::with_permit;
use crate::common::{HANG, Lab};
use crate::watch::Watcher;
use rbd_preflight::change::break_stale_lock::break_stale_lock;
use rbd_preflight::read::ceph::watches::{Search, Watches, read_watches};
use serde_json::Value;
use std::assert_matches;
use std::process::Command;
use std::time::Duration;

fn with_failing(calls: &str, mut command: Command) -> Ran {
    command.env("LD_PRELOAD", example("libfailing_calls.so")).env("FAILING_CALLS", calls);
    Ran::of(command)
}

/// Checks a guest while the calls fail, and asserts that the survey has the failure to do `what`.
/// Returns the report.
#[track_caller]
fn check_with_failing(node: &Node, vmid: u32, calls: &str, what: &str) -> Value {
    let file = node.path(&format!("/survey {calls}"));
    let mut check = node.command(["check", &vmid.to_string(), "--json", "--save-survey"]);
    check.arg(&file);
    let ran = with_failing(calls, check);
    let survey: Value = serde_json::from_slice(&std::fs::read(file).unwrap()).unwrap();
    let disk = &survey["disks"][0]["reading"];
    assert!(disk.to_string().contains(&format!("\"what\":\"{what}")), "{calls}: {disk:#}");
    serde_json::from_str(&ran.stdout).unwrap()
}

fn plans_changes(report: &Value) -> bool {
    !report["actions"].as_array().unwrap().is_empty()
}

#[test]
fn an_image_is_not_changed_under_a_writer_whose_watch_cannot_be_read() {
    // Without exclusive-lock, only its watch shows the writer. The hook would enable that feature.
    let (node, vmid, spec) = Node::with_vm("layering");
    let settings = "map: false\nwatcher_grace: 0\ndeadline: 60\n";
    node.write("/etc/rbd-preflight/config.yaml", settings);
    let writer = node.lab.writer(&spec);
    let vmid = vmid.to_string();

    let repair = with_failing("rbd_watchers_list", node.command(["repair", &vmid, "--yes"]));
    assert_eq!(node.features(&spec), ["layering"], "{repair:?}");
    assert!(repair.code != 0 && repair.stdout.contains("in-use-unknown"), "{repair:?}");

    let hook = || with_failing("rbd_watchers_list", node.command(["hook", &vmid, "pre-start"]));
    let allowed = hook();
    assert!(allowed.code == 0 && allowed.stderr.contains("in-use-unknown"), "{allowed:?}");
    node.append("/etc/rbd-preflight/config.yaml", "on_error: block\n");
    let blocked = hook();
    assert!(blocked.code != 0 && blocked.stderr.contains("in-use-unknown"), "{blocked:?}");
    assert!(node.journal().is_empty() && writer.alive());
}

#[test]
fn each_failed_read_of_an_image_stays_unknown() {
    // A clone with a data pool and a snapshot, whose object maps need a rebuild.
    let (node, vmid) = (Node::new(), new_vmid());
    let (base, spec) = (format!("rbd/base-{vmid}-disk-0"), format!("rbd/vm-{vmid}-disk-0"));
    let features = "layering,exclusive-lock";
    node.image(&base, features);
    for line in [
        format!("snap create {base}@base"),
        format!("snap protect {base}@base"),
        format!("clone {base}@base {spec} --data-pool pool2 --image-feature {features}"),
        format!("snap create {spec}@monday"),
        format!("feature enable {spec} object-map fast-diff"),
    ] {
        node.lab.rbd(&Vec::from_iter(line.split(' ')));
    }
    node.vm(vmid, &format!("scsi0: ceph-krbd:vm-{vmid}-disk-0\n"));
    assert!(plans_changes(&node.check(vmid)));

    for (calls, what) in [
        ("rbd_open_read_only", "open"),
        ("rbd_stat", "read the size"),
        ("rbd_get_old_format", "read the format"),
        ("rbd_get_id", "read the id"),
        ("rbd_get_features", "read the features"),
        ("rbd_get_flags", "read the flags"),
        ("rbd_snap_list", "read the snapshots"),
        ("rbd_snap_get_namespace_type", "read the snapshots"),
        ("rbd_snap_is_protected", "read the snapshots"),
        ("rados_read_op_operate rados_exec:get_flags", "read the flags of snapshot monday"),
        ("rbd_list_lockers", "read the lock"),
        ("rbd_watchers_list", "read the watchers"),
        ("rados_stat:rbd_mirroring", "read the mirroring"),
    ] {
        let report = check_with_failing(&node, vmid, calls, what);
        assert!(!plans_changes(&report), "{calls}: {report:#}");
    }
    // The rebuild does not depend on these.
    for (calls, what) in [
        ("rbd_get_op_features", "read the op features"),
        ("rados_exec:metadata_list", "read the marks"),
        ("rbd_get_parent", "read the parent"),
        ("rados_exec:get_features rbd_open_by_id_read_only", "open the image of id"),
        ("rados_exec:get_features rbd_snap_set_by_id", "open the parent"),
        ("rbd_get_data_pool_id", "look for the data pool"),
        ("rados_stat:rbd_data", "read in the data pool"),
    ] {
        let report = check_with_failing(&node, vmid, calls, what);
        assert!(plans_changes(&report), "{calls}: {report:#}");
    }

    set_dirty_cache(&node, &spec, true);
    let what = "read the state of the persistent write-back cache";
    let report = check_with_failing(&node, vmid, "rados_exec:metadata_get", what);
    assert!(report.to_string().contains("EIO") && !plans_changes(&report), "{report:#}");
}

#[test]
fn journaling_is_not_turned_off_if_the_mirroring_cannot_be_read() {
    let (node, vmid, _) = Node::with_mirrored_vm();
    for call in ["rbd_mirror_image_get_info", "rbd_mirror_image_get_mode"] {
        let report = check_with_failing(&node, vmid, call, "read the mirroring");
        assert!(!plans_changes(&report), "{call}: {report:#}");
    }
}

#[test]
fn a_migration_whose_state_cannot_be_read_is_not_taken_for_finished() {
    let (node, vmid, spec) = Node::with_vm("layering");
    node.lift_time_limits();
    node.lab.rbd(&["migration", "prepare", &spec]);
    let report = check_with_failing(&node, vmid, "rbd_migration_status", "read the migration");
    node.lab.rbd(&["migration", "abort", &spec, "--no-progress"]);
    assert!(!plans_changes(&report), "{report:#}");
}

/// Runs a test of this file again in a process in which the calls return `result`, and asserts that
/// it passes. Returns whether this is that process.
fn is_process_with_failing(test: &str, calls: &str, result: i32) -> bool {
    if std::env::var_os("FAILING_CALLS").is_some() {
        return true;
    }
    let mut again = Command::new(std::env::current_exe().unwrap());
    again.args(["--exact", &format!("failed_reads::{test}")]);
    again.env("FAILING_CALLS_RETURN", result.to_string());
    let ran = with_failing(calls, again);
    assert!(ran.stdout.contains(" 1 passed"), "{}{}", ran.stdout, ran.stderr);
    false
}

#[test]
fn a_lock_is_not_taken_if_the_last_read_of_the_watchers_fails() {
    let test = "a_lock_is_not_taken_if_the_last_read_of_the_watchers_fails";
    if !is_process_with_failing(test, "rbd_watchers_list", -libc::EIO) {
        return;
    }
    let lab = Lab::shared();
    let image = lab.image("locked", &[]);
    let _writer = lab.writer(&image);
    let owner = facts(&lab, &image).lock.take().unwrap().lockers.remove(0);
    let result = with_permit(lock_break(&image, &owner), |permit| {
        break_stale_lock(permit, &lab.connection("admin"), None, HANG)
    });
    assert!(result.unwrap_err().to_string().contains("cannot read the watchers"));
}

/// Searches a new image for a client, and with `everywhere` all pools too.
fn search_new_image(everywhere: bool) -> Watches {
    let lab = Lab::shared();
    let image = lab.image("searched", &[]);
    let search = Search {
        pools: Vec::new(),
        everywhere,
        images: vec![(image.clone(), facts(&lab, &image).id)],
        known: [].into(),
        clients: vec![1],
        others: Duration::ZERO,
        finishes_others: false,
    };
    read_watches(&lab.connection("admin"), &search, HANG).take().unwrap()
}

#[test]
fn an_owner_is_not_taken_for_dead_if_the_pools_cannot_be_listed() {
    let test = "an_owner_is_not_taken_for_dead_if_the_pools_cannot_be_listed";
    if is_process_with_failing(test, "rados_pool_list", -libc::EIO) {
        let unread = search_new_image(true).unread;
        assert_matches!(&unread[..], [it] if it.what == "list the cluster's pools", "{unread:?}");
    }
}

#[test]
fn an_owner_is_not_taken_for_dead_if_a_lock_has_an_unknown_format() {
    let test = "an_owner_is_not_taken_for_dead_if_a_lock_has_an_unknown_format";
    // The call succeeds with an answer of no bytes.
    if is_process_with_failing(test, "rados_exec:get_info", 0) {
        let unread = search_new_image(false).unread;
        assert_matches!(&unread[..], [it] if it.message == "answer not understood", "{unread:?}");
    }
}

#[test]
fn a_file_that_cannot_be_read_is_named_once() {
    let node = Node::new();
    std::fs::create_dir_all(node.path("/etc/rbd-preflight/config.yaml")).unwrap();
    let told = Watcher::with(&node, "1", &[]).tells("pve-unreadable", 1)[0].to_string();
    assert_eq!(told.matches("cannot read the settings").count(), 1, "{told}");

    std::fs::remove_file(node.path("/etc/pve/storage.cfg")).unwrap();
    let doctor = node.run(["doctor"]).stdout;
    assert!(doctor.contains(" storages: cannot read "), "{doctor}");
}
