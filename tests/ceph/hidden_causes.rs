//! One mistake in a storage's configuration can cause several findings. Every answer of one line
//! has to name the mistake, and not one of its consequences.

use crate::advice::paste;
use crate::common::node::{DEFAULT, Node, new_vmid};

const STORAGES: &str = "/etc/pve/storage.cfg";
const MISMATCH: &str = "the storage's keyring has no key for the storage's user";

/// Returns a node with one healthy VM, whose QEMU is not given the keyring of its storage. The
/// storage `shop` is in the node's own cluster, whose ceph.conf names that storage's keyring.
fn node_with_new_machine(storage: &str) -> (Node, u32) {
    let (node, vmid) = (Node::new(), new_vmid());
    node.storage("shop", "username vms");
    let keyring = node.path("/etc/pve/priv/ceph/shop.keyring");
    std::fs::copy(node.lab.keyring("vms"), &keyring).unwrap();
    edit(&node, "/etc/pve/ceph.conf", &node.lab.keyring("$id"), keyring.to_str().unwrap());
    node.image(&format!("rbd/vm-{vmid}-disk-0"), DEFAULT);
    node.vm(vmid, &format!("machine: pc-i440fx-10.0\nscsi0: {storage}:vm-{vmid}-disk-0\n"));
    node.assert_healthy(vmid);
    (node, vmid)
}

fn edit(node: &Node, file: &str, old: &str, new: &str) {
    let text = std::fs::read_to_string(node.path(file)).unwrap();
    assert!(text.contains(old), "{text}");
    node.write(file, &text.replace(old, new));
}

/// Asserts that `check`, `check --all` and `start` all name the cause.
#[track_caller]
fn assert_named(node: &Node, vmid: u32, cause: &str) {
    let check = node.run(["check", &vmid.to_string()]).stdout;
    let all = node.run(["check", "--all"]).stdout;
    let start = paste(node, &format!("rbd-preflight start {vmid} --yes 2>&1")).stdout;
    for line in [
        check.lines().next(),
        all.lines().find(|line| line.starts_with(&format!("VM {vmid} "))),
        all.lines().find(|line| line.contains("Cannot start: ")),
        start.lines().find(|line| line.contains("was not started: ")),
    ] {
        assert!(line.is_some_and(|line| line.contains(cause)), "{line:?}\n{check}{all}{start}");
    }
}

#[test]
fn a_username_that_is_not_in_the_keyring() {
    let (node, vmid) = node_with_new_machine("shop");
    edit(&node, STORAGES, "username vms", "username reader");
    assert_named(&node, vmid, MISMATCH);

    // ceph.conf names the keyring already.
    let check = node.run(["check", &vmid.to_string()]).stdout;
    assert!(check.lines().next().unwrap().ends_with(MISMATCH), "{check}");
    for report in [check, node.run(["doctor"]).stdout] {
        assert!(report.contains("qemu-key") && !report.contains("set `keyring"), "{report}");
    }
    edit(&node, STORAGES, "username reader", "username vms");
    node.assert_healthy(vmid);
}

#[test]
fn a_ceph_conf_whose_line_for_the_keyring_is_broken() {
    let (node, vmid) = node_with_new_machine("ceph-poor");
    edit(&node, "/etc/pve/priv/ceph/ceph-poor.conf", "keyring = ", "keyring ");
    assert_named(&node, vmid, "the storage's ceph.conf has a line that Ceph cannot parse");
}

/// The ceph.conf of the node's own cluster does not lead QEMU to the storage's key.
#[test]
fn a_monhost_that_proxmox_ve_ignores() {
    let (node, vmid) = node_with_new_machine("ceph-poor");
    edit(&node, STORAGES, "monhost ", "monhost v2:");
    assert_named(&node, vmid, "Proxmox VE ignores the storage's `monhost` line");
}

#[test]
fn an_empty_line_that_cuts_off_the_rest_of_a_storage() {
    let (node, vmid) = node_with_new_machine("shop");
    edit(&node, STORAGES, "\tusername vms", "\n\tusername vms");
    assert_named(&node, vmid, "Proxmox VE ignores or misreads a line of storage.cfg");

    // An ignored line is not blamed for a value that the storage does have.
    edit(&node, STORAGES, "\n\tusername vms", "\tusername reader\n\n\tkrbd 0");
    let check = node.run(["check", &vmid.to_string()]).stdout;
    assert!(check.lines().next().unwrap().contains(MISMATCH), "{check}");
}
