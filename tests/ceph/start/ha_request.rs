//! What `start` says of a request that HA has not carried out, or that somebody has withdrawn.

use super::endings::{TOO_LARGE, give_to_ha, healthy, start, summary};
use super::{fails, in_shell, quoted, stop};
use crate::common::node::{Node, Ran};
use crate::common::{HANG, executable, wait_until};
use serde_json::{Value, json};
use std::fs;
use std::process::Command;

const RESOURCES: &str = "/etc/pve/ha/resources.cfg";
const WAITS: &str = "/fakes.ha-waits";
const QUEUED: &str = "HA still has the request, and may start the guest at any time";

/// Returns a stopped guest whose requests stay queued.
fn with_slow_ha() -> (Node, u32) {
    let (node, vmid) = healthy();
    give_to_ha(&node, vmid, "stopped");
    set_status(&node, vmid, "stopped");
    node.write(WAITS, "");
    (node, vmid)
}

/// Lets HA work again, and waits until it has dealt with the queued requests. The stand-in has a
/// process for each, which could otherwise overtake the next request.
fn end_queue(node: &Node, vmid: u32) {
    fs::remove_file(node.path(WAITS)).unwrap();
    let manager = format!("local-manager vm:{vmid} ");
    wait_until("HA's queue to be empty", HANG, || {
        Command::new("pgrep").args(["-f", &manager]).output().unwrap().stdout.is_empty()
    });
}

fn set_status(node: &Node, vmid: u32, state: &str) {
    let services = json!({ format!("vm:{vmid}"): { "node": "pve1", "state": state } });
    node.write("/etc/pve/ha/manager_status", &json!({ "service_status": services }).to_string());
}

fn is_requested(node: &Node) -> bool {
    fs::read_to_string(node.path(RESOURCES)).unwrap().contains("state started")
}

fn count_requests(node: &Node, vmid: u32) -> usize {
    let calls = fs::read_to_string(node.path("/fakes.log")).unwrap();
    calls.matches(&format!("ha-manager set vm:{vmid} --state started")).count()
}

/// Runs `start`, and calls `meanwhile` once HA has the request.
fn start_and(node: &Node, vmid: u32, options: &str, meanwhile: impl FnOnce()) -> Ran {
    std::thread::scope(|scope| {
        let starting = scope.spawn(|| start(node, vmid, options));
        wait_until("HA to have the request", HANG, || is_requested(node));
        meanwhile();
        starting.join().unwrap()
    })
}

fn changed_to(state: &str) -> String {
    format!("its requested HA state was changed to `{state}` in the meantime")
}

#[test]
fn a_request_that_is_still_queued_can_be_seen_and_withdrawn() {
    let (node, vmid) = with_slow_ha();
    let ran = start(&node, vmid, "--yes --deadline 10");
    assert!(ran.code == 124 && ran.stdout.contains(QUEUED), "{ran:?}");
    assert!(!ran.stdout.contains("not started") && !ran.stdout.contains("Fix that"), "{ran:?}");
    let status = in_shell(&node, &quoted(&ran, "ha-manager status"));
    assert!(status.stdout.contains(&format!("vm:{vmid} (pve1, starting)")), "{status:?}");
    let withdraw = quoted(&ran, "if qm status");
    assert_eq!(in_shell(&node, &withdraw).code, 0);
    assert!(!is_requested(&node));

    // Once HA has started the guest, the same line leaves it alone.
    end_queue(&node, vmid);
    assert_eq!(start(&node, vmid, "--yes --deadline 60").code, 0);
    let late = in_shell(&node, &withdraw);
    stop(&node, vmid);
    assert!(late.code == 1 && late.stderr.contains("nothing was done"), "{late:?}");
    assert!(is_requested(&node));
}

#[test]
fn json_has_no_field_for_a_queued_request_so_stderr_names_it() {
    let (node, vmid) = with_slow_ha();
    let ran = start(&node, vmid, "--yes --deadline 10 --tries 1 --json");
    let report: Value = serde_json::from_str(&ran.stdout).unwrap();
    assert_eq!((ran.code, &report["started"]), (3, &json!(false)), "{ran:?}");
    assert!(ran.stderr.contains(QUEUED), "{ran:?}");
}

#[test]
fn a_failure_is_quoted_while_ha_still_tries() {
    let (node, vmid) = with_slow_ha();
    fails(&node, vmid, 1, "", TOO_LARGE);
    let ran = start_and(&node, vmid, "--yes --deadline 12", || {
        in_shell(&node, &format!("FAKE_HA=1 qm start {vmid}"));
    });
    let (_, end) = ran.stdout.split_once(QUEUED).expect(&ran.stdout);
    assert!(ran.code == 124 && end.contains(TOO_LARGE), "{ran:?}");
}

/// Neither command leaves a task on this node, and HA's own status stays `started`.
#[test]
fn a_stop_through_ha_ends_the_wait() {
    for (command, state) in [
        ("crm-command stop SID 0", "stopped"),
        ("set SID --state stopped", "stopped"),
        ("set SID --state disabled", "disabled"),
    ] {
        let (node, vmid) = with_slow_ha();
        let ran = start_and(&node, vmid, "--yes --deadline 30", || {
            set_status(&node, vmid, "started");
            let command = command.replace("SID", &format!("vm:{vmid}"));
            assert_eq!(in_shell(&node, &format!("ha-manager {command}")).code, 0);
        });
        assert_eq!((ran.code, summary(&ran.stdout)), (3, vec![changed_to(state).as_str()]));
        assert_eq!(count_requests(&node, vmid), 1);
    }
}

#[test]
fn a_guest_that_is_taken_out_of_ha_is_not_started_directly() {
    let (node, vmid) = with_slow_ha();
    let ran = start_and(&node, vmid, "--yes --deadline 30", || give_to_ha(&node, vmid, "ignored"));
    let why = "it was taken out of HA in the meantime";
    assert_eq!((ran.code, summary(&ran.stdout)), (3, vec![why]));
}

/// Each try repairs the disks before it asks for the start, and may reset their features.
#[test]
fn no_further_try_begins_after_a_request_was_withdrawn() {
    let (node, vmid) = with_slow_ha();
    let ran = start_and(&node, vmid, "--yes --deadline 120 --json", || {
        give_to_ha(&node, vmid, "stopped");
    });
    let report: Value = serde_json::from_str(&ran.stdout).unwrap();
    assert_eq!((ran.code, report["tries"].as_array().unwrap().len()), (3, 1), "{ran:?}");
}

/// HA shuts the guest down as soon as that start has ended.
#[test]
fn a_start_that_is_under_way_does_not_outweigh_a_stop() {
    let (node, vmid) = healthy();
    give_to_ha(&node, vmid, "stopped");
    let script = "#!/bin/sh\ncd $RBD_PREFLIGHT_ROOT; [ $2 = pre-start ] || exit 0; touch begun\n\
        while [ -e begun ]; do sleep 0.1; done; exit 1\n";
    executable(&node.path("/var/lib/vz/snippets/slow.sh"), script);
    let config = format!("/etc/pve/nodes/pve1/qemu-server/{vmid}.conf");
    node.append(&config, "hookscript: local:snippets/slow.sh\n");
    let began = std::time::Instant::now();
    let ran = start_and(&node, vmid, "--yes --deadline 60", || {
        wait_until("the start to begin", HANG, || node.path("/begun").exists());
        give_to_ha(&node, vmid, "stopped");
    });
    fs::remove_file(node.path("/begun")).unwrap();
    assert_eq!((ran.code, summary(&ran.stdout)), (3, vec![changed_to("stopped").as_str()]));
    assert!(began.elapsed().as_secs() < 60, "it has waited for the start");
}

/// Disabling the guest clears HA's error, so the next check finds nothing against a new request.
#[test]
fn a_guest_that_is_disabled_between_two_tries_stays_disabled() {
    let (node, vmid) = healthy();
    give_to_ha(&node, vmid, "stopped");
    fails(&node, vmid, 1, "", TOO_LARGE);
    let line = format!(
        "cd $RBD_PREFLIGHT_ROOT; rbd-preflight start {vmid} --yes >said &
        until grep -qs 'it said' said; do kill -0 $! || break; sleep 0.02; done
        kill -STOP $!; ha-manager set vm:{vmid} --state disabled
        while ha-manager status | grep -q error; do sleep 0.1; done
        kill -CONT $!; wait $!; code=$?; cat said; exit $code"
    );
    let ran = in_shell(&node, &line);
    if ran.code == 0 {
        stop(&node, vmid);
    }
    assert_eq!((ran.code, count_requests(&node, vmid)), (3, 1), "{ran:?}");
    assert_eq!(summary(&ran.stdout), [changed_to("disabled")]);
}

/// The file is missing while pmxcfs restarts.
#[test]
fn a_requested_state_that_cannot_be_read_is_no_stop() {
    let (node, vmid) = with_slow_ha();
    let ran = start_and(&node, vmid, "--yes --deadline 10", || {
        fs::remove_file(node.path(RESOURCES)).unwrap();
    });
    assert!(ran.code == 124 && ran.stdout.contains(QUEUED), "{ran:?}");
}
