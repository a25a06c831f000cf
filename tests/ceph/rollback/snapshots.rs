//! Suspect object maps beside many snapshots, and beside those that `rbd snap ls` does not show or
//! that clones depend on.

use super::{NONE, Vm};
use crate::advice::paste;
use crate::common::node::{Node, finding, new_vmid};
use crate::common::{Lab, succeed, tool};
use crate::cost::answered;
use serde_json::Value;
use std::process::Command;

impl Vm {
    fn remedy(&self) -> Value {
        let report = self.node.check(self.vmid.parse().unwrap());
        finding(&report, "object-map-invalid")["remedy"].clone()
    }

    /// Runs `repair`, the hook before a start and the hook after a stop with the default settings.
    /// Returns what `repair` has said.
    fn run_all(&self) -> String {
        let repair = self.node.run(["repair", &self.vmid, "--yes"]);
        assert_eq!(repair.code, 0, "{repair:#?}");
        for phase in ["pre-start", "post-stop"] {
            assert_eq!(self.node.run(["hook", &self.vmid, phase]).code, 0);
        }
        repair.stdout
    }

    /// Puts the disk into a group of its own, and returns the name of that group's new snapshot.
    fn snapshot_as_group(&self) -> String {
        let (lab, group) = (&self.node.lab, format!("rbd/group-{}", self.vmid));
        lab.rbd(&["group", "create", &group]);
        lab.rbd(&["group", "image", "add", &group, &self.spec]);
        let snapshot = format!("{group}@all");
        lab.rbd(&["group", "snap", "create", &snapshot]);
        snapshot
    }

    /// Runs the command that `check` prints, and returns the advice that goes with it.
    fn follow_advice(&self) -> String {
        let remedy = self.remedy();
        let [command] = remedy["commands"].as_array().unwrap().as_slice() else {
            panic!("{remedy:#}")
        };
        let ran = paste(&self.node, command.as_str().unwrap());
        assert_eq!(ran.code, 0, "{ran:#?}");
        remedy["text"].as_str().unwrap().to_owned()
    }
}

/// Starts a VM whose disk has this many suspect snapshots, and returns the number of requests.
fn requests_of_a_start(node: &Node, snapshots: usize) -> u64 {
    let vmid = new_vmid();
    let image = format!("vm-{vmid}-disk-0");
    let mut create = Command::new("/usr/bin/python3");
    create.arg(tool("many_snapshots.py").get_program());
    succeed(create.args([&node.lab.conf(), "rbd", &image, &snapshots.to_string()]));
    node.vm(vmid, &format!("scsi0: ceph-librbd:{image}\n"));
    let (records, before) = (node.journal().len(), answered(&node.lab));
    let ran = node.run(["hook", &vmid.to_string(), "pre-start"]);
    let requests = answered(&node.lab) - before;
    assert_eq!(ran.code, 0, "{ran:#?}");

    let mut expected = Vec::new();
    let names = (0..snapshots).map(|number| Value::from(format!("daily{number}")));
    for map in [Value::Null].into_iter().chain(names) {
        expected.push((Value::from("intent"), map.clone(), Value::Null));
        expected.push((Value::from("outcome"), map, Value::from("done")));
    }
    let journaled = node.journal().into_iter().skip(records).map(|it| {
        (it["phase"].clone(), it["action"]["snapshot"].clone(), it["result"]["result"].clone())
    });
    assert_eq!(Vec::from_iter(journaled), expected);
    assert_eq!(node.flags(&format!("rbd/{image}@daily{}", snapshots - 1)).len(), 2);
    requests
}

#[test]
fn each_further_flag_costs_one_request() {
    let node = Node::on(Lab::own(&[]));
    let [few, more, many] = [5, 25, 45].map(|snapshots| requests_of_a_start(&node, snapshots));
    println!("requests to the OSD: {few}, {more} and {many} with 5, 25 and 45 snapshots");
    assert!(more <= few + 22 && many <= more + 22, "{few}, {more}, {many}");
}

#[test]
fn after_a_rollback_of_its_group_the_guest_reads_its_data() {
    let vm = Vm::on(Node::new());
    let snapshot = vm.snapshot_as_group();
    vm.enable_maps();
    vm.run_all();
    vm.node.lab.rbd(&["group", "snap", "rollback", "--no-progress", &snapshot]);
    assert!(vm.reads_its_data());
    assert_eq!(vm.node.journal(), [Value::Null; 0]);
    let remedy = vm.remedy();
    assert!(remedy["text"].as_str().unwrap().starts_with("Do not rebuild"), "{remedy:#}");

    vm.node.lab.rbd(&["group", "snap", "rm", &snapshot]);
    vm.run_all();
    assert_eq!(vm.node.flags(&vm.spec), NONE);
    assert!(vm.reads_its_data());
}

#[test]
fn one_start_cures_a_disk_whose_group_was_rolled_back() {
    let vm = Vm::on(Node::new());
    let snapshot = vm.snapshot_as_group();
    vm.enable_maps();
    vm.node.lab.rbd(&["object-map", "rebuild", "--no-progress", &vm.spec]);
    vm.node.lab.rbd(&["group", "snap", "rollback", "--no-progress", &snapshot]);
    assert!(!vm.reads_its_data(), "librbd no longer has this fault");
    vm.start();
    assert!(vm.reads_its_data());
}

/// librbd keeps only a few mirror snapshots. If it removes a flagged one, it flags the next.
#[test]
fn a_disk_that_is_mirrored_by_snapshots_comes_to_rest() {
    let node = Node::on(Lab::own(&[]));
    node.lab.rbd(&["mirror", "pool", "enable", "rbd", "image"]);
    node.lab.rbd(&["mirror", "pool", "peer", "add", "rbd", "client.peer@other-site"]);
    let vm = Vm::on(node);
    vm.snap("create", "old");
    vm.enable_maps();
    vm.node.lab.rbd(&["object-map", "rebuild", "--no-progress", &vm.spec]);
    vm.node.lab.rbd(&["mirror", "image", "enable", &vm.spec, "snapshot"]);
    let live = |day: &str| {
        vm.snap("create", day);
        for _ in 0..7 {
            vm.node.lab.rbd(&["mirror", "image", "snapshot", &vm.spec]);
        }
    };

    assert_eq!(vm.node.run(["hook", &vm.vmid, "pre-start"]).code, 0);
    live("monday");
    let said = vm.run_all();
    assert_eq!(vm.node.journal(), [Value::Null; 0]);
    assert!(said.contains("left alone, because the image is mirrored"), "{said}");

    assert!(!vm.follow_advice().contains("repair"));
    live("tuesday");
    vm.run_all();
    assert_eq!(vm.node.journal(), [Value::Null; 0]);
    assert_eq!(vm.node.flags(&vm.spec), NONE);
    vm.snap("rollback", "old");
    assert!(vm.reads_its_data());
}

#[test]
fn the_printed_commands_cure_a_disk_with_a_protected_snapshot() {
    let vm = Vm::rolled_back();
    vm.node.lab.rbd(&["snap", "protect", &format!("{}@old", vm.spec)]);
    let said = vm.run_all();
    assert!(said.contains("the object maps are left alone"), "{said}");
    assert!(!said.contains("rbd-preflight repair"), "{said}");
    assert_eq!(vm.node.journal(), [Value::Null; 0]);

    let advice = vm.follow_advice();
    assert!(advice.starts_with("Stop any clones") && !advice.contains("unmap"), "{advice}");
    vm.assert_cured();
}
