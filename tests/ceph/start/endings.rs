//! The last lines and the exit code of `start`, for each way in which it can end.

use super::{JOURNALED, fails, in_shell, stop};
use crate::common::node::{DEFAULT, Node, Ran};
use crate::common::{HANG, executable, wait_until};
use serde_json::Value;
use std::fs;

const SETTINGS: &str = "/etc/pve/rbd-preflight.yaml";
pub const TOO_LARGE: &str = "MAX 2 vcpus allowed per VM on this node";
const MAP_FAILS: &str = "can't map rbd volume: rbd: sysfs write failed";
const JOURNALING: &str = "scsi0: the image has the journaling feature, which no kernel supports";

pub fn healthy() -> (Node, u32) {
    let (node, vmid, _) = Node::with_vm_on("ceph-librbd", "rbd", DEFAULT);
    (node, vmid)
}

pub fn give_to_ha(node: &Node, vmid: u32, state: &str) {
    node.write("/etc/pve/ha/resources.cfg", &format!("vm: {vmid}\n\tstate {state}\n"));
}

pub fn start(node: &Node, vmid: u32, options: &str) -> Ran {
    let path = "PATH=$RBD_PREFLIGHT_ROOT/tools:$PATH";
    let ran = in_shell(node, &format!("{path} rbd-preflight start {vmid} {options}"));
    println!("{}{}", ran.stdout, ran.stderr);
    ran
}

/// Returns the lines from the reason on, why the guest was not started.
pub fn summary(output: &str) -> Vec<&str> {
    output.split_once(" was not started: ").expect(output).1.lines().collect()
}

fn allow_and_run(command: &str, vmid: u32) -> String {
    format!(
        "To allow repairs on all disks of this guest, add the line `guests: {{{vmid}: {{mode: \
            repair}}}}` to the end of {SETTINGS}. Then run `rbd-preflight {command} {vmid}`"
    )
}

#[test]
fn the_time_is_up() {
    let (node, vmid) = healthy();
    fails(&node, vmid, 99, "", "got timeout");
    let ran = start(&node, vmid, "--yes --tries 20 --deadline 6");
    let [why] = summary(&ran.stdout)[..] else { panic!("{ran:?}") };
    assert!(ran.code == 124 && why.contains(" (the time was up after "), "{ran:?}");
    assert!(why.ends_with(&format!("Fix that, and run `rbd-preflight start {vmid}` again")));
}

/// The task's worker outlives the `qm` that is killed at the deadline, and starts the guest.
#[test]
fn the_start_is_still_under_way_when_the_time_is_up() {
    for json in ["", "--json"] {
        let (node, vmid) = healthy();
        let script = "#!/bin/sh\ncd $RBD_PREFLIGHT_ROOT; while [ -e slow ]; do sleep 0.1; done\n";
        executable(&node.path("/var/lib/vz/snippets/slow.sh"), script);
        let config = format!("/etc/pve/nodes/pve1/qemu-server/{vmid}.conf");
        node.append(&config, "hookscript: local:snippets/slow.sh\n");
        node.write("/slow", "");
        let qm = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fakes/qm");
        let script = format!("#!/bin/sh\nsetsid {qm} \"$@\" >/dev/null 2>&1 &\nwait $!\n");
        executable(&node.path("/tools/qm"), &script);
        let ran = start(&node, vmid, &format!("--yes --deadline 10 {json}"));
        fs::remove_file(node.path("/slow")).unwrap();
        let status = || in_shell(&node, &format!("qm status {vmid}")).stdout;
        wait_until("the task to start the guest", HANG, || status().contains("running"));
        stop(&node, vmid);
        let said = if json.is_empty() { &ran.stdout } else { &ran.stderr };
        assert!(ran.code == 124 && said.contains("is still working on its start"), "{ran:?}");
        assert!(!said.contains("was not started"), "{ran:?}");
    }
}

#[test]
fn the_same_failure_comes_twice() {
    let (node, vmid) = healthy();
    fails(&node, vmid, 99, "", TOO_LARGE);
    let ran = start(&node, vmid, "--yes");
    let why = format!(
        "{TOO_LARGE} (gave up after 2 tries). Fix that, and run `rbd-preflight start {vmid}` again"
    );
    assert_eq!(summary(&ran.stdout), [why]);
    assert!(ran.code == 3 && ran.stdout.contains("failed twice with the same message"), "{ran:?}");
}

#[test]
fn somebody_stops_the_guest_between_two_tries() {
    let (node, vmid) = healthy();
    fails(&node, vmid, 1, "", TOO_LARGE);
    let qm = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fakes/qm");
    let script = format!("#!/bin/sh\n{qm} \"$@\"\n{qm} stop {vmid}\nexit 255\n");
    executable(&node.path("/tools/qm"), &script);
    let ran = start(&node, vmid, "--yes");
    let why = format!(
        "VM {vmid} \"web\" on pve1 was stopped or replaced since (task `qmstop`), and will not be \
            started"
    );
    assert_eq!((ran.code, summary(&ran.stdout)), (3, vec![why.as_str()]));
}

#[test]
fn a_check_finds_a_reason_against_the_start() {
    let (node, vmid, spec) = Node::with_vm_on("ceph-librbd", "rbd", DEFAULT);
    node.write(SETTINGS, "watcher_grace: 0\n");
    let _writer = node.lab.writer(&spec);
    let ran = start(&node, vmid, "--yes");
    assert!(ran.code == 4 && !ran.stdout.contains("try 2"), "{ran:?}");
    assert!(summary(&ran.stdout)[0].starts_with("scsi0: another client has the image open"));
}

#[test]
fn the_mode_forbids_a_repair() {
    let (node, vmid, _) = Node::with_vm(JOURNALED);
    fails(&node, vmid, 99, "", MAP_FAILS);
    let allow = allow_and_run("start", vmid);
    for mode in ["mode: report", "mode: check"] {
        node.write(SETTINGS, mode);
        let ran = start(&node, vmid, "--yes");
        assert_eq!((ran.code, summary(&ran.stdout)), (3, vec![JOURNALING, &allow]));

        let ran = start(&node, vmid, "--yes --json");
        assert_eq!((ran.code, summary(&ran.stderr)), (3, vec![JOURNALING, &allow]));
        let report: Value = serde_json::from_str(&ran.stdout).unwrap();
        assert_eq!(report["tries"].as_array().unwrap().len(), 1, "{report}");
    }
    // It does not ask whether to make a start that cannot succeed.
    let ran = start(&node, vmid, "");
    assert!(ran.code == 3 && ran.stdout.is_empty(), "{ran:?}");
    assert!(summary(&ran.stderr).contains(&allow.as_str()), "{ran:?}");
}

#[test]
fn only_mode_report_makes_a_start_that_needs_a_repair() {
    for (mode, options, starts) in [("check", "", 0), ("check", "--yes", 0), ("report", "--yes", 1)]
    {
        let (node, vmid, _) = Node::with_vm(JOURNALED);
        node.write(SETTINGS, &format!("mode: {mode}"));
        fails(&node, vmid, 99, "", MAP_FAILS);
        let ran = start(&node, vmid, options);
        let calls = fs::read_to_string(node.path("/fakes.log")).unwrap_or_default();
        assert_eq!((ran.code, calls.matches("qm start").count()), (3, starts), "{mode}: {ran:?}");
    }
}

#[test]
fn ha_gives_up_because_the_mode_forbids_a_repair() {
    let (node, vmid, _) = Node::with_vm(JOURNALED);
    node.write(SETTINGS, "mode: report");
    give_to_ha(&node, vmid, "stopped");
    fails(&node, vmid, 99, "", MAP_FAILS);
    let ran = start(&node, vmid, "--yes");
    let [why, allow, way_out] = summary(&ran.stdout)[..] else { panic!("{ran:?}") };
    assert_eq!((ran.code, why, allow), (3, MAP_FAILS, allow_and_run("repair", vmid).as_str()));
    assert!(way_out.starts_with("HA now has it in the state `error`"), "{ran:?}");
}

/// Ceph still lists the client of the QEMU that has failed on the other node. From here the guest
/// may be running, so `start` asks HA again, and HA refuses.
#[test]
fn ha_gives_up_after_it_has_moved_the_guest() {
    let (node, vmid, spec) = Node::with_vm_on("ceph-librbd", "rbd", DEFAULT);
    give_to_ha(&node, vmid, "stopped");
    fails(&node, vmid, 99, "", TOO_LARGE);
    let qm = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fakes/qm");
    let script = format!(
        "#!/bin/sh\n{qm} \"$@\"\ncd \"$RBD_PREFLIGHT_ROOT\"\ntouch failed\n\
            while [ -e failed ]; do sleep 0.1; done\nexit 255\n"
    );
    executable(&node.path("/tools/qm"), &script);
    let config = |name: &str| node.path(&format!("/etc/pve/nodes/{name}/qemu-server/{vmid}.conf"));
    let ran = std::thread::scope(|scope| {
        let starting = scope.spawn(|| start(&node, vmid, "--yes"));
        wait_until("HA's start has failed", HANG, || node.path("/failed").exists());
        let _client = node.lab.writer(&spec);
        fs::create_dir_all(config("pve2").parent().unwrap()).unwrap();
        fs::rename(config("pve1"), config("pve2")).unwrap();
        fs::remove_file(node.path("/failed")).unwrap();
        starting.join().unwrap()
    });
    assert!(ran.stdout.contains("must be disabled and fixed first"), "{ran:?}");
    let [why, way_out] = summary(&ran.stdout)[..] else { panic!("{ran:?}") };
    assert_eq!((ran.code, why), (3, TOO_LARGE));
    assert!(way_out.contains(&format!("`rbd-preflight check {vmid}` on node pve2")), "{ran:?}");
}

#[test]
fn a_template_or_a_locked_guest_gets_no_try() {
    for (line, why) in [("template: 1\n", "is a template"), ("lock: clone\n", "is locked (clone)")]
    {
        let (node, vmid) = healthy();
        node.append(&format!("/etc/pve/nodes/pve1/qemu-server/{vmid}.conf"), line);
        let ran = start(&node, vmid, "--yes");
        assert!(ran.code == 4 && ran.stdout.is_empty() && ran.stderr.contains(why), "{ran:?}");
    }
}
