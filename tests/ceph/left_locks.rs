//! A start leaves the stale lock of this node's own client for QEMU to break, whoever asks for it.
//! Checking twice that the client is dead would make the start later than without the tool.

use crate::common::node::{DEFAULT, Node, Ran};
use serde_json::{Value, json};

/// Returns a node with a VM whose client was killed without the hook knowing it, as after a move of
/// its disk.
fn with_dead_client() -> (Node, u32, String) {
    let (node, vmid, spec) = Node::with_vm_on("ceph-librbd", "rbd", DEFAULT);
    node.lab.writer(&spec).kill();
    (node, vmid, spec)
}

fn assert_left_to_qemu(node: &Node, spec: &str, ran: &Ran) {
    assert_eq!(ran.code, 0, "{ran:?}");
    assert!(!format!("{ran:?}").contains("one check is not enough"), "{ran:?}");
    assert_ne!(node.lab.rbd_json(&["lock", "ls", spec]), json!([]), "{ran:?}");
    assert_eq!(node.journal(), Vec::<Value>::new());
    assert!(node.lab.writer(&spec).alive(), "the next writer gets the lock");
}

#[test]
fn the_hook_does_not_check_twice_for_a_person() {
    let (node, vmid, spec) = with_dead_client();
    let ran = Ran::of(node.hook_in_task(vmid, "qmstart", Some("pvedaemon worker")));
    assert_left_to_qemu(&node, &spec, &ran);
    assert!(ran.stderr.contains("QEMU breaks the lock when it first writes"), "{ran:?}");
}

#[test]
fn start_does_not_check_twice() {
    let (node, vmid, spec) = with_dead_client();
    let mut start = node.command(["start", &vmid.to_string(), "--yes"]);
    let fakes = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fakes");
    start.env("PATH", format!("{fakes}:{}", std::env::var("PATH").unwrap()));
    let ran = Ran::of(start);
    node.qm("stop", vmid);
    assert_left_to_qemu(&node, &spec, &ran);
}
