//! One of three monitors is down during each reboot and failover. librados then reports a timeout
//! for a key that the other two reject. The cause and the verdict must stay the same.

use super::*;
use crate::common::node::codes;
use crate::common::{succeed, tool};

const QEMUS_KEYRING: &str = "/etc/pve/priv/ceph.client.admin.keyring";

fn node_with_three_monitors() -> Node {
    node_on(Lab::own(&["--monitors", "3"]))
}

/// Its port then refuses connections.
fn stop_last_monitor(lab: &Lab) {
    succeed(tool("ceph").arg("host-down").arg(lab.directory()).args(["mon3", "mon"]));
    wait_for_quorum_of_two(lab);
}

fn wait_for_quorum_of_two(lab: &Lab) {
    wait_until("the other monitors to have a quorum", HANG, || {
        let status: serde_json::Value =
            serde_json::from_str(&lab.ceph(&["quorum_status"])).unwrap();
        status["quorum"].as_array().unwrap().len() == 2
    });
}

#[test]
fn an_old_storage_key_is_named_and_only_a_second_writer_is_refused() {
    let node = node_with_three_monitors();
    // A frozen monitor is silent, like one on a node without power.
    node.lab.pause("mon");
    wait_for_quorum_of_two(&node.lab);
    node.write(KEYRING, &old_key(&node, "admin"));
    assert_both_start(&node, "ceph-librbd", NEW, "cluster-auth-failed");

    let vm = Vm::hooked(&node, "ceph-librbd", NEW);
    let writer = node.lab.writer(&vm.image());
    let by_ha = Ran::of(node.hook_in_task(vm.vmid, "qmstart", Some("pve-ha-lrm")));
    for hook in [by_ha, vm.hook()] {
        assert!(hook.code == 4 && hook.stderr.contains("in-use-elsewhere"), "{hook:?}");
    }
    assert!(writer.alive());
}

#[test]
fn keys_and_rights_are_judged_as_with_all_monitors() {
    let cluster = node_with_three_monitors();
    let vm = Vm::new(&cluster, "ceph-librbd", NEW);
    let case = |machine: &str, spoil: &dyn Fn(&Node)| {
        let node = node_on(cluster.lab.borrowed());
        node.vm(vm.vmid, &format!("{machine}scsi0: ceph-librbd:vm-{}-disk-0\n", vm.vmid));
        spoil(&node);
        node
    };
    let old = old_key(&cluster, "admin");
    let of_reader = std::fs::read_to_string(cluster.lab.keyring("reader")).unwrap();
    let cases = [
        ("ready", case(NEW, &|_| ())),
        ("ready", case(NEW, &|node| node.write(KEYRING, &old))),
        ("blocked", case(OLD, &|node| node.write(KEYRING, &old))),
        ("blocked", case(NEW, &|node| node.write(QEMUS_KEYRING, &old))),
        ("ready", case(NEW, &|node| std::fs::remove_file(node.path(KEYRING)).unwrap())),
        (
            "blocked",
            case(OLD, &|node| {
                node.write("/etc/pve/storage.cfg", "rbd: ceph-librbd\n\tusername reader\n");
                node.write(KEYRING, &of_reader);
            }),
        ),
    ];
    let causes = || {
        cases.each_ref().map(|(verdict, node)| {
            let report = node.check(vm.vmid);
            assert_eq!(report["verdict"], *verdict, "{report:#}");
            codes(&report)
        })
    };
    let with_all = causes();
    stop_last_monitor(&cluster.lab);
    assert_eq!(causes(), with_all);
}
