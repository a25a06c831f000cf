//! `start` while vzdump backs up the stopped VM, with a real QEMU that has never run the guest.

use super::endings::{give_to_ha, healthy, start, summary};
use super::{fails, in_shell, quoted, stop};
use crate::common::guest::rom;
use crate::common::node::Node;
use crate::common::{HANG, executable, wait_until};

fn with_real_qemu() -> (Node, u32) {
    let (node, vmid) = healthy();
    std::os::unix::fs::symlink(rom(), node.path("/fakes.rom")).unwrap();
    (node, vmid)
}

fn succeeds(node: &Node, line: &str) {
    let ran = in_shell(node, &format!("{line} >/dev/null 2>$RBD_PREFLIGHT_ROOT/said"));
    assert_eq!(ran.code, 0, "{line}: {:?}", std::fs::read_to_string(node.path("/said")));
}

fn count_calls(node: &Node, call: &str) -> usize {
    std::fs::read_to_string(node.path("/fakes.log")).unwrap_or_default().matches(call).count()
}

#[test]
fn a_stopped_vm_is_started_only_after_its_backup() {
    let (node, vmid) = with_real_qemu();
    succeeds(&node, &format!("vzdump {vmid}"));
    let mut refusals = vec![start(&node, vmid, "--yes"), start(&node, vmid, "--yes --json")];
    node.write("/etc/pve/rbd-preflight.yaml", "mode: report");
    refusals.push(start(&node, vmid, "--yes"));
    succeeds(&node, &format!("vzdump {vmid} --end"));
    for ran in &refusals {
        assert!(ran.code == 4 && ran.stderr.contains("is locked (backup)"), "{ran:?}");
        assert!(!ran.stdout.contains("\"started\": true"), "{ran:?}");
    }
    assert_eq!(count_calls(&node, "qm start"), 0);

    let again = quoted(&refusals[0], "rbd-preflight start");
    succeeds(&node, &format!("{again} --yes"));
    stop(&node, vmid);
}

#[test]
fn a_vm_that_runs_during_its_backup_is_running() {
    let (node, vmid) = with_real_qemu();
    succeeds(&node, &format!("vzdump {vmid}"));
    succeeds(&node, &format!("qm start {vmid}"));
    let resumed = start(&node, vmid, "--yes");
    stop(&node, vmid);
    assert!(resumed.code == 0 && resumed.stdout.contains("is already running"), "{resumed:?}");
}

#[test]
fn a_backup_that_begins_between_two_tries_ends_them() {
    for mode in ["mode: repair", "mode: report"] {
        let (node, vmid) = with_real_qemu();
        node.write("/etc/pve/rbd-preflight.yaml", mode);
        fails(&node, vmid, 1, "", "got timeout");
        let qm = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fakes/qm");
        let script =
            format!("#!/bin/sh\n{qm} \"$@\" && exit\nvzdump {vmid} >/dev/null 2>&1\nexit 255\n");
        executable(&node.path("/tools/qm"), &script);
        let ran = start(&node, vmid, "--yes");
        stop(&node, vmid);
        assert_eq!((ran.code, count_calls(&node, "qm start")), (3, 1), "{ran:?}");
        let [why] = summary(&ran.stdout)[..] else { panic!("{ran:?}") };
        assert!(why.contains("is locked (backup)") && !why.contains("Fix that"), "{ran:?}");
    }
}

#[test]
fn a_backup_is_not_taken_for_the_start_by_ha() {
    let (node, vmid) = with_real_qemu();
    give_to_ha(&node, vmid, "stopped");
    node.write("/fakes.ha-waits", "");
    let ran = std::thread::scope(|scope| {
        let starting = scope.spawn(|| start(&node, vmid, "--yes --deadline 15"));
        wait_until("the request", HANG, || count_calls(&node, "ha-manager set") == 1);
        succeeds(&node, &format!("vzdump {vmid}"));
        starting.join().unwrap()
    });
    stop(&node, vmid);
    assert!(ran.code == 124 && ran.stdout.contains("HA still has the request"), "{ran:?}");
}
