//! Outages of a whole cluster, in which the first line has to name the cause.

use super::node_with;
use crate::advice::paste;
use crate::ceph_facts::example;
use crate::common::node::{DEFAULT, Node, codes, finding, new_vmid};
use crate::common::{HANG, Lab, succeed, tool, wait_until};
use std::process::Command;

/// Returns the command that takes a host's daemons of one kind down, or brings them up.
fn daemons(node: &Node, action: &str, host: &str, kind: &str) -> Command {
    let mut command = tool("ceph");
    command.arg(action).arg(node.lab.directory()).args([host, kind]);
    command
}

fn wait_for(node: &Node, question: &[&str], answer: &str) {
    wait_until(answer, HANG, || node.lab.ceph(question).contains(answer));
}

/// Returns what `check` prints, and its first line.
fn check(node: &Node, vmid: u32) -> (String, String) {
    let told = node.run(["check", &vmid.to_string()]).stdout;
    println!("{told}");
    let first = told.lines().next().unwrap().to_owned();
    (told, first)
}

#[test]
fn osds_that_go_down_in_turn_are_the_cause_and_come_back_without_talk_of_loss() {
    let (node, vmid) = node_with(&super::USUAL_LEASE);
    node.lab.ceph(&["config", "set", "global", "mon_pg_stuck_threshold", "3"]);
    succeed(&mut daemons(&node, "host-down", "pve1", "osd"));
    // The other two OSDs go on without the first.
    node.lab.rbd(&["bench", "--io-type=write", "--io-total=1M", &format!("vm-{vmid}-disk-0")]);
    for host in ["pve2", "pve3"] {
        succeed(&mut daemons(&node, "host-down", host, "osd"));
    }
    wait_for(&node, &["osd", "stat"], ": 0 up");
    wait_for(&node, &["health"], "Reduced data availability");
    let (told, first) = check(&node, vmid);
    assert!(first.ends_with("3 of 3 OSDs are down, so the image cannot be read"), "{told}");
    assert_eq!(told.matches("Start the OSDs that are down").count(), 1, "{told}");
    assert!(told.contains("[placement-groups-inactive]") && told.contains("[osds-silent]"));

    // The first OSD alone lacks the latest writes. The manager then gets no further reports, so
    // its states stay older than the monitors' map, as they are for seconds after a power cut.
    succeed(&mut daemons(&node, "host-up", "pve1", "osd"));
    wait_for(&node, &["pg", "ls-by-pool", "rbd"], " down ");
    wait_for(&node, &["health", "detail"], "is down");
    node.lab.ceph(&["config", "set", "osd", "mgr_connect_retry_interval", "100000"]);
    let osds = ["pve2", "pve3"].map(|host| daemons(&node, "host-up", host, "osd"));
    node.lab.ceph(&["config", "set", "mgr", "mgr_stats_period", "100000"]);
    // Each OSD sends the one report that it had already scheduled.
    std::thread::sleep(std::time::Duration::from_secs(6));
    for mut start in osds {
        succeed(&mut start);
    }
    wait_for(&node, &["osd", "stat"], ": 3 up");
    node.lab.rbd(&["export", "--no-progress", &format!("vm-{vmid}-disk-0"), "-"]);
    let report = node.check(vmid);
    let found = finding(&report, "placement-groups-inactive");
    let advice = found["remedy"]["text"].as_str().unwrap();
    assert!(advice.starts_with("Check again in a minute"), "{found:#}");
    assert!(advice.contains("an OSD that was rebuilt"), "{found:#}");
    assert!(!check(&node, vmid).1.contains("no OSD of the cluster has"));
}

#[test]
fn a_leading_monitor_whose_clock_is_hours_behind_leads_to_the_clocks() {
    let hosts = "pve1=mon,osd pve2=mon,osd pve3=mon,osd";
    let (node, vmid) = (Node::on(Lab::own(&["--hosts", hosts])), new_vmid());
    node.image(&format!("rbd/vm-{vmid}-disk-0"), DEFAULT);
    node.vm(vmid, &format!("scsi0: ceph-librbd:vm-{vmid}-disk-0\n"));
    for kind in ["osd", "mon"] {
        for host in ["pve1", "pve2", "pve3"] {
            succeed(&mut daemons(&node, "host-down", host, kind));
        }
    }
    let behind = example("libclock_behind.so");
    succeed(daemons(&node, "host-up", "pve1", "mon").env("LD_PRELOAD", behind));
    for host in ["pve2", "pve3"] {
        succeed(&mut daemons(&node, "host-up", host, "mon"));
    }

    // Ceph picks a monitor at random, and not each of them may answer which clock is off.
    wait_until("the clocks to be named", 3 * HANG, || {
        let (told, first) = check(&node, vmid);
        assert!(!first.contains("monitors answer, but"), "{told}");
        let is_named = first.contains("the monitors' clocks differ by");
        if is_named || first.contains("requests to them and to the image time out") {
            assert_eq!(told.matches("Compare the clocks").count(), 1, "{told}");
        }
        is_named
    });
}

#[test]
fn printed_commands_work_on_a_node_without_a_default_ceph_conf() {
    let (node, vmid) = (Node::on(Lab::own(&[])), new_vmid());
    node.image(&format!("rbd/vm-{vmid}-disk-0"), DEFAULT);
    node.vm(vmid, &format!("scsi0: ceph-librbd:vm-{vmid}-disk-0\n"));
    node.lab.ceph(&["osd", "pause"]);
    let command = || {
        let told = paste(&node, &format!("rbd-preflight check {vmid} --json")).stdout;
        let report = serde_json::from_str(&told).unwrap();
        finding(&report, "cluster-paused")["remedy"]["commands"][0].as_str().unwrap().to_owned()
    };
    assert_eq!(command(), "ceph osd unpause");
    std::fs::remove_file(node.path("/etc/ceph/ceph.conf")).unwrap();
    assert_ne!(paste(&node, "ceph osd stat").code, 0);
    let ran = paste(&node, &command());
    assert_eq!(ran.code, 0, "{ran:?}");
    assert!(!codes(&node.check(vmid)).contains(&"cluster-paused".to_owned()));
}
