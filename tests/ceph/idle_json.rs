//! A command with `--json` prints its usual report even if it has nothing to do.

use crate::advice::paste;
use crate::common::node::{DEFAULT, Node};
use crate::examples::faults;
use serde_json::{Value, json};

/// Runs a command, and compares its output with a `definition` in the schema.
fn report(node: &Node, command: &str, definition: &str) -> Value {
    let ran = paste(node, &format!("rbd-preflight {command} --json"));
    let report = serde_json::from_str(&ran.stdout).unwrap_or_else(|_| panic!("{command}: {ran:?}"));
    assert_eq!(faults("docs/report.schema.json", definition, &report), "", "{command}");
    report
}

#[test]
fn a_guest_that_already_runs_is_started_without_a_try() {
    let (node, vmid, _) = Node::with_vm_on("ceph-librbd", "rbd", DEFAULT);
    assert_eq!(node.qm("start", vmid).code, 0);
    let ran = node.run(["start", &vmid.to_string(), "--yes", "--json"]);
    node.qm("stop", vmid);
    let expected = json!({ "schema": 1, "vmid": vmid, "started": true, "tries": [] });
    assert_eq!(faults("docs/report.schema.json", "start", &expected), "");
    assert_eq!((ran.code, serde_json::from_str(&ran.stdout).ok()), (0, Some(expected)), "{ran:?}");
}

#[test]
fn a_key_that_needs_no_repair_has_no_steps() {
    let node = Node::new();
    for (option, state) in [("--dry-run", "planned"), ("--yes", "done")] {
        assert_eq!(
            report(&node, &format!("keys repair ceph-poor {option}"), "renewal"),
            json!({ "schema": 1, "storage": "ceph-poor", "state": state, "run": null, "steps": [] })
        );
    }
}

#[test]
fn an_update_without_the_cluster_file_system_has_no_guests() {
    let node = Node::new();
    std::fs::remove_dir_all(node.path("/etc/pve")).unwrap();
    std::fs::create_dir(node.path("/etc/pve")).unwrap();
    assert_eq!(report(&node, "attach --update --yes", "attach")["guests"], json!([]));
}

#[test]
fn a_node_without_rbd_disks_gets_every_report() {
    let node = Node::new();
    node.write("/etc/pve/storage.cfg", "dir: local\n\tpath /var/lib/vz\n\tcontent snippets\n");
    for (command, definition) in [
        ("check --all", "checks"),
        ("repair --all --yes", "checks"),
        ("attach --all --yes", "attach"),
        ("attach --all --new --yes", "attach"),
        ("attach --update --yes", "attach"),
        ("detach --all --yes", "attach"),
        ("rehearse", "rehearsal"),
        ("leave", "leave"),
        ("history", "history"),
        ("defaults", "defaults"),
        ("keys", "keys"),
        ("doctor", "doctor"),
    ] {
        report(&node, command, definition);
    }
    node.vm(516, "name: web\n");
    for (command, definition) in
        [("disks 516", "disks"), ("repair 516 --yes", "check"), ("detach 516 --yes", "attach")]
    {
        report(&node, command, definition);
    }
}
