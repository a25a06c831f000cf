//! Since 9.3, Proxmox VE leaves the authentication on the node's own cluster to ceph.conf.

use super::{KEYRING, Vm, assert_both_fail, node_on, node_without_keyring};
use crate::advice::{lab_without_cephx, run_all};
use crate::common::node::{Node, finding};
use rbd_preflight::rbd::findings::Code;

const CLOUDINIT: &str = "ide2: ceph-librbd:IMAGE-cloudinit,media=cdrom\n";

/// Asserts that a VM with cloud-init fails on 9.2 and starts on 9.3, with and without the hook. A
/// command that is printed for its disk works there too.
fn assert_only_9_3_starts(node: &Node, code_on_9_2: &str) {
    assert_both_fail(node, "ceph-librbd", CLOUDINIT, code_on_9_2);
    node.upgrade_to_9_3();
    Vm::new(node, "ceph-librbd", CLOUDINIT).assert_starts();
    let log = Vm::hooked(node, "ceph-librbd", CLOUDINIT).assert_starts();
    assert!(!log.contains("key"), "{log}");

    let vm = Vm::new(node, "ceph-librbd", CLOUDINIT);
    node.lab.rbd(&["trash", "mv", &vm.image()]);
    let found = finding(&node.check(vm.vmid), "image-in-trash").clone();
    assert!(!found.to_string().contains("auth_client_required"), "{found:#}");
    run_all(node, &found);
    node.assert_healthy(vm.vmid);
}

#[test]
fn a_storage_without_a_keyring_uses_the_key_that_ceph_conf_names() {
    let node = node_without_keyring();
    assert_only_9_3_starts(&node, "keyring-missing");

    std::fs::remove_file(node.path("/etc/pve/priv/ceph.client.admin.keyring")).unwrap();
    assert_both_fail(&node, "ceph-librbd", CLOUDINIT, "keyring-missing");
}

#[test]
fn a_storages_keyring_does_no_harm_where_cephx_is_off() {
    let node = node_on(lab_without_cephx());
    assert!(node.path(KEYRING).exists());
    assert_only_9_3_starts(&node, "cluster-auth-failed");
    assert_conf_is_blamed(&node, "none", "cephx");
}

#[test]
fn a_conf_without_cephx_is_blamed_where_the_cluster_requires_it() {
    let node = node_on(crate::common::Lab::shared());
    node.upgrade_to_9_3();
    assert_conf_is_blamed(&node, "cephx", "none");
}

fn assert_conf_is_blamed(node: &Node, right: &str, wrong: &str) {
    let conf = std::fs::read_to_string(node.path("/etc/pve/ceph.conf")).unwrap();
    let line = |value: &str| format!("auth_client_required = {value}");
    node.write("/etc/pve/ceph.conf", &conf.replace(&line(right), &line(wrong)));
    let vm = Vm::new(node, "ceph-librbd", CLOUDINIT);
    let report = node.check(vm.vmid);
    let remedy = &finding(&report, Code::ClusterAuthFailed.name())["remedy"];
    assert!(remedy["text"].as_str().unwrap().contains(&line(right)), "{report:#}");
    assert_ne!(node.qm("start", vm.vmid).code, 0);
    node.write("/etc/pve/ceph.conf", &conf);
    node.assert_healthy(vm.vmid);
}
