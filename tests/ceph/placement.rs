//! Images that cannot be opened although the monitors answer. rbd-preflight then asks the monitors
//! where the images' objects are placed.

mod half_broken;
mod outages;

use crate::advice::{paste, run_all};
use crate::common::node::{DEFAULT, Node, Ran, alarms, codes, finding, new_vmid};
use crate::common::{HANG, Lab, link, succeed, tool, unique, wait_until};
use serde_json::Value;
use std::process::Command;
use std::time::Duration;

const HOSTS: &str = "pve1=mon,osd pve2=osd pve3=osd";

/// Returns a guest whose pool has a replica on each of three hosts.
fn node_on_three_hosts() -> (Node, u32) {
    node_with(&[])
}

/// Like `node_on_three_hosts`, with further options for the lab.
fn node_with(options: &[&str]) -> (Node, u32) {
    let (node, vmid) = (Node::on(Lab::own(&[&["--hosts", HOSTS], options].concat())), new_vmid());
    node.image(&format!("rbd/vm-{vmid}-disk-0"), DEFAULT);
    node.vm(vmid, &format!("scsi0: ceph-librbd:vm-{vmid}-disk-0,size=8M\n"));
    node.assert_healthy(vmid);
    (node, vmid)
}

/// Returns the summary and detail of the blocker with this code. Also asserts that the cluster is
/// not reported as unreachable, since its monitors answer.
fn why_stopped(report: &Value, code: &str) -> (String, String) {
    assert!(!codes(report).contains(&"cluster-unreachable".to_owned()), "{report:#}");
    let found = finding(report, code);
    assert_eq!(found["severity"], "blocker", "{report:#}");
    let text = |key: &str| found[key].as_str().unwrap().to_owned();
    (text("summary"), text("detail"))
}

/// Returns the first report that is not `ready`. The OSDs take a moment to learn of a change.
fn check_once_stopped(node: &Node, vmid: u32) -> Value {
    let mut report = Value::Null;
    wait_until("the OSDs have heard of it", HANG, || {
        report = node.check(vmid);
        report["verdict"] != "ready"
    });
    report
}

/// Asserts that the guest is ready at once, and that all warnings go away. Ceph's health is seconds
/// behind the OSDs. It may also call a group that has only just moved "stuck inactive".
fn assert_recovers(node: &Node, vmid: u32) {
    wait_until("no warning is left", HANG, || {
        let report = node.check(vmid);
        assert_eq!(report["verdict"], "ready", "{report:#}");
        alarms(&report).is_empty()
    });
}

/// No data is lost, and no OSD has to be brought back.
#[test]
fn a_pool_whose_rule_finds_too_few_osds_is_named_with_what_it_lacks() {
    let (node, vmid) = node_on_three_hosts();
    let ceph = |line: &str| node.lab.ceph(&line.split(' ').collect::<Vec<_>>());

    // The administrator gives all OSDs a device class that the pool's CRUSH rule does not select.
    let set_class = |class: &str| {
        ceph("osd crush rm-device-class 0 1 2");
        ceph(&format!("osd crush set-device-class {class} 0 1 2"));
    };
    set_class("ssd");
    ceph("osd crush rule create-replicated fast default host ssd");
    ceph("osd pool set rbd crush_rule fast");
    assert_recovers(&node, vmid);
    set_class("nvme");
    let (summary, detail) =
        why_stopped(&check_once_stopped(&node, vmid), "placement-groups-inactive");
    assert!(summary.contains("pool rbd finds no OSD of class ssd"), "{summary}");
    assert!(detail.contains("has no OSD"), "{detail}");
    set_class("ssd");
    assert_recovers(&node, vmid);

    // All OSDs are on one host, as on a single node, and a new pool has Proxmox VE's usual rule.
    for osd in ["osd.1", "osd.2"] {
        ceph(&format!("osd crush set {osd} 1 root=default host=pve1"));
    }
    ceph("osd pool create vms 8");
    node.storage("vms", "krbd 0; pool vms");
    let vmid = new_vmid();
    node.vm(vmid, &format!("scsi0: vms:vm-{vmid}-disk-0,size=8M\n"));
    let report = node.check(vmid);
    let (summary, _) = why_stopped(&report, "placement-groups-inactive");
    assert!(summary.contains("pool vms wants copies on 3 hosts, but only 1 has OSDs"), "{summary}");
    let remedy = &finding(&report, "placement-groups-inactive")["remedy"];
    for command in remedy["commands"].as_array().unwrap() {
        let ran = paste(&node, command.as_str().unwrap());
        assert_eq!(ran.code, 0, "{ran:?}");
    }
    node.image(&format!("vms/vm-{vmid}-disk-0"), DEFAULT);
    assert_recovers(&node, vmid);
}

#[test]
fn an_image_that_waits_for_one_osd_says_for_which() {
    let (node, vmid) = node_on_three_hosts();
    let ceph = |line: &str| node.lab.ceph(&line.split(' ').collect::<Vec<_>>());
    let host = |what: &str, name: &str| {
        succeed(tool("ceph").arg(what).arg(node.lab.directory()).args([name, "osd"]));
    };

    // An OSD hangs, and the others do not report it.
    let object = format!("osd map rbd rbd_id.vm-{vmid}-disk-0 --format json");
    let map: Value = serde_json::from_str(&ceph(&object)).unwrap();
    let first = map["acting_primary"].as_u64().unwrap();
    let name = if first == 0 { "osd".to_owned() } else { format!("osd.{first}") };
    let pid_file = node.lab.directory().join(format!("run/{name}.pid"));
    let pid = std::fs::read_to_string(pid_file).unwrap();
    let pid = pid.split_whitespace().next().unwrap();
    let signal = |signal: &str| succeed(Command::new("kill").args([signal, pid]));
    ceph("osd set nodown");
    signal("-STOP");
    let report = node.check(vmid);
    signal("-CONT");
    ceph("osd unset nodown");
    let (summary, _) = why_stopped(&report, "osds-silent");
    let expected = format!("is waiting for osd.{first} on pve{}", first + 1);
    assert!(summary.contains(&expected), "{summary}");
    let command = finding(&report, "osds-silent")["remedy"]["commands"][0].as_str().unwrap();
    // The manager makes a pool of its own soon after it starts. Until an OSD has reported that
    // pool's group, Ceph gives neither a yes nor a no.
    let mut code = libc::EAGAIN;
    wait_until("the manager knows every group", HANG, || {
        code = paste(&node, command).code;
        code != libc::EAGAIN
    });
    assert_eq!(code, 0, "the others have the data too: {command}");
    assert_recovers(&node, vmid);

    // Data that was written while two hosts were down exists only on the third, which then goes
    // down.
    ceph("osd pool set rbd min_size 1");
    for flag in ["norecover", "nobackfill", "noout"] {
        ceph(&format!("osd set {flag}"));
    }
    ["pve2", "pve3"].iter().for_each(|name| host("host-down", name));
    let later = new_vmid();
    node.image(&format!("rbd/vm-{later}-disk-0"), DEFAULT);
    node.vm(later, &format!("scsi0: ceph-librbd:vm-{later}-disk-0,size=8M\n"));
    ["pve2", "pve3"].iter().for_each(|name| host("host-up", name));
    let is_up = || ceph("osd stat").contains("3 up");
    wait_until("all OSDs are up", HANG, is_up);
    host("host-down", "pve1");
    let is_reported = || ceph("health detail").contains("OBJECT_UNFOUND");
    wait_until("the manager reports it", HANG, is_reported);
    let report = node.check(later);
    let (summary, _) = why_stopped(&report, "osds-silent");
    assert!(summary.contains("is missing until osd.0 on pve1 is back"), "{summary}");
    let text = finding(&report, "osds-silent")["remedy"]["text"].as_str().unwrap();
    assert!(text.contains("Never run `mark_unfound_lost` before"), "{text}");
    host("host-up", "pve1");
    let is_ready = || node.check(later)["verdict"] == "ready";
    wait_until("the OSD is back", HANG, is_ready);
}

/// A primary OSD serves reads without its replicas for 16 s, as by default, not for five minutes.
const USUAL_LEASE: [&str; 2] = ["--osd-option", "osd_pool_default_read_lease_ratio = 0.8"];

/// Kills a replica of the guest's image, and asserts that it is named and its primary is not.
/// Returns the finding, and the command in its text that marks the replica down.
fn kill_replica(node: &Node, vmid: u32) -> (Value, String) {
    let object = format!("rbd_id.vm-{vmid}-disk-0");
    let map = node.lab.ceph(&["osd", "map", "rbd", &object, "--format", "json"]);
    let map: Value = serde_json::from_str(&map).unwrap();
    // Not osd.0, whose files in the lab have other names.
    let replicas = map["acting"].as_array().unwrap()[1..].iter();
    let dead = replicas.filter_map(Value::as_u64).max().unwrap();
    let pid = std::fs::read_to_string(node.lab.directory().join(format!("run/osd.{dead}.pid")));
    succeed(Command::new("kill").args(["-KILL", pid.unwrap().split_whitespace().next().unwrap()]));
    let mut report = Value::Null;
    // Until then, the image may only wait for an object in another group.
    wait_until("the primary's lease has run out", HANG, || {
        report = node.check(vmid);
        report.to_string().contains(&format!("{object} is in placement group"))
    });
    let (summary, _) = why_stopped(&report, "osds-silent");
    assert!(summary.contains(&format!("osd.{dead} on pve{}", dead + 1)), "{report:#}");
    assert!(!report.to_string().contains("systemctl restart"), "{report:#}");
    let (found, down) = (finding(&report, "osds-silent").clone(), format!("ceph osd down {dead}"));
    assert!(found["remedy"]["text"].as_str().unwrap().contains(&format!("`{down}`")), "{found:#}");
    // A script must not mark down an OSD that only this node cannot reach.
    assert!(!found["remedy"]["commands"].to_string().contains("osd down"), "{found:#}");
    (found, down)
}

fn assert_cured_by(node: &Node, vmid: u32, line: &str) {
    assert_eq!(paste(node, line).code, 0, "{line}");
    let is_ready = || node.check(vmid)["verdict"] == "ready";
    wait_until("the other OSDs have taken over", HANG, is_ready);
}

#[test]
fn a_dead_replica_that_nodown_keeps_up_is_named() {
    let (node, vmid) = node_with(&USUAL_LEASE);
    node.lab.ceph(&["osd", "set", "nodown"]);
    let (found, down) = kill_replica(&node, vmid);
    run_all(&node, &found);
    assert!(!node.lab.ceph(&["osd", "dump"]).contains("nodown"), "{found:#}");
    assert_cured_by(&node, vmid, &down);
}

/// A host that has lost power refuses no connection, so its peers do not report it at once.
#[test]
fn a_dead_replica_that_too_few_report_is_named() {
    let as_without_power = ["--osd-option", "osd_fast_fail_on_connection_refused = false"];
    let (node, vmid) = node_with(&[USUAL_LEASE, as_without_power].concat());
    node.lab.ceph(&["config", "set", "mon", "mon_osd_min_down_reporters", "13"]);
    let (_, down) = kill_replica(&node, vmid);
    assert_cured_by(&node, vmid, &down);
}

#[test]
fn no_osd_is_blamed_while_the_network_between_them_is_down() {
    let network = unique("rbd-preflight-ceph");
    let own = ["--hosts", HOSTS, "--netns", &network, "--osd-option", "cluster_addr = 127.0.0.2"];
    let (node, vmid) = (Node::on(Lab::own(&[&own[..], &USUAL_LEASE].concat())), new_vmid());
    let inside = |words: &[&str]| {
        let mut command = tool("ceph");
        command.arg("exec").arg(node.lab.directory()).args(words);
        command.env("RBD_PREFLIGHT_ROOT", node.path("/"));
        Ran::of(command)
    };
    let run = |line: &str| assert_eq!(inside(&Vec::from_iter(line.split(' '))).code, 0, "{line}");
    let check = || inside(&[&crate::common::node::program(), "check", &vmid.to_string()]);
    link::image(&node.lab, &format!("rbd/vm-{vmid}-disk-0"));
    node.vm(vmid, &format!("scsi0: ceph-librbd:vm-{vmid}-disk-0,size=8M\n"));
    run("ceph config set mon mon_pg_stuck_threshold 5");
    // Each OSD reports the other two. A busy monitor would read all reports at once and mark all
    // three down, so that no group peers. This lets it mark only the first.
    run("ceph config set mon mon_osd_min_up_ratio 0.7");
    run("ip route add blackhole 127.0.0.2/32 table local");
    let mut told = String::new();
    wait_until("the groups are reported as peering", Duration::from_mins(4), || {
        told = check().stdout;
        assert!(!told.to_lowercase().contains("restart it") && !told.contains("ok-to-"), "{told}");
        told.contains("current state peering") && told.contains("[osds-silent]")
    });
    assert!(told.contains("it is not known which of them is at fault"), "{told}");
    assert!(told.contains("`cluster_network`") && !told.contains("Bring back"), "{told}");
}

/// The case `placement-groups-inactive-since-the-osds-refuse-more` of `tests/golden` has the same
/// facts.
#[test]
#[ignore = "nightly: tests/run slow"]
fn groups_that_the_osds_refuse_are_one_finding_and_a_higher_limit_helps() {
    let (node, vmid) = (Node::on(Lab::own(&["--hosts", HOSTS])), new_vmid());
    let ceph = |line: &str| node.lab.ceph(&line.split(' ').collect::<Vec<_>>());
    ceph("osd pool set rbd size 2");
    ceph("osd pool set pool2 size 2");
    // Enough disks that some of them are in placement groups that have to move.
    let mut config = String::new();
    for disk in 0..8 {
        node.image(&format!("rbd/vm-{vmid}-disk-{disk}"), DEFAULT);
        config += &format!("scsi{disk}: ceph-librbd:vm-{vmid}-disk-{disk},size=8M\n");
    }
    node.vm(vmid, &config);
    ceph("config set global osd_max_pg_per_osd_hard_ratio 1");
    ceph("config set global mon_max_pg_per_osd 12");
    node.assert_healthy(vmid);
    ceph("osd out 2");
    let wait_for = |question: &str, answer: &str| {
        wait_until(answer, HANG, || ceph(question).contains(answer));
    };
    let assert_one_finding = || {
        let report = node.check(vmid);
        assert_eq!(alarms(&report), ["placement-groups-inactive"], "{report:#}");
        let (summary, detail) = why_stopped(&report, "placement-groups-inactive");
        assert!(summary.contains("the OSDs refuse to take more placement groups"), "{summary}");
        assert!(detail.contains("takes at most 12"), "{detail}");
        finding(&report, "placement-groups-inactive").clone()
    };
    // Check both before and after `ceph health` reports the placement groups.
    wait_for("pg stat", "activating");
    assert_one_finding();
    wait_for("health detail", "PG_AVAILABILITY");
    wait_for("health detail", "SLOW_OPS");
    let found = assert_one_finding();
    println!("{}\n{found:#}", ceph("health detail"));
    run_all(&node, &found);
    let is_ready = || node.check(vmid)["verdict"] == "ready";
    wait_until("the groups are active", HANG, is_ready);
}
