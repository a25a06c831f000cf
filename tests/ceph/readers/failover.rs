//! HA recovers a VM from pve2, whose clients reach Ceph from another address.

use super::*;
use crate::common::link::{self, Link, beside_ceph};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// Writes the files that pve-ha-manager leaves once it has fenced pve2.
fn fence_pve2(node: &Node, vmid: u32) {
    let failed = SystemTime::now() - Duration::from_secs(130);
    let members = json!({ "nodename": "pve1", "cluster": { "quorate": 1 }, "nodelist": {
        "pve1": { "id": 1, "online": 1, "ip": "10.77.0.1" },
        "pve2": { "id": 2, "online": 0, "ip": "10.79.0.2" } } });
    let manager = json!({ "node_status": { "pve1": "online", "pve2": "unknown" } });
    let lrm = json!({ "state": "active", "mode": "active", "results": {},
        "timestamp": failed.duration_since(UNIX_EPOCH).unwrap().as_secs() });
    node.write("/etc/pve/.members", &members.to_string());
    node.write("/etc/pve/ha/manager_status", &manager.to_string());
    node.write("/etc/pve/nodes/pve2/lrm_status", &lrm.to_string());
    node.write("/etc/pve/ha/resources.cfg", &format!("vm: {vmid}\n\tstate started\n"));
    let resources = std::fs::File::open(node.path("/etc/pve/ha/resources.cfg")).unwrap();
    resources.set_modified(failed - Duration::from_secs(3600)).unwrap();
}

#[test]
fn after_a_failover_the_lock_is_left_to_qemu_but_a_person_waits_for_the_second_check() {
    let node = node_on(Link::lab());
    let (lost, link) = (node_on(node.lab.borrowed()), Link::to(&node.lab, &["0"]));
    let here = |command: Command| beside_ceph(&node.lab, &command);
    let hook_below = |parent, vmid| Ran::of(here(node.hook_in_task(vmid, "qmstart", Some(parent))));
    let images = [(); 3].map(|()| new_name());
    for image in &images {
        link::image(&node.lab, image);
        let mut vm = Vm::new(&lost, image, "");
        vm.run_qemu_by(Open::Writing, |qemu| link.within(&qemu));
        vm.writes();
        signal(vm.qemu.take().unwrap(), Signal::SIGKILL);
    }
    let is_watched = |image: &String| {
        succeed(here(node.lab.command("rbd")).args(["status", image])).contains("watcher=")
    };
    wait_until("the watches to end", HANG, || !images.iter().any(is_watched));

    for (image, has_hook) in images.iter().zip([false, true]) {
        let mut vm = Vm::new(&node, image, "");
        fence_pve2(&node, vm.vmid);
        let begun = Instant::now();
        if has_hook {
            let hook = hook_below("pve-ha-lrm", vm.vmid);
            vm.assert_allowed(&hook);
            assert!(hook.stderr.contains("it was on pve2, which HA has fenced"), "{hook:?}");
        }
        vm.run_qemu_by(Open::Writing, here);
        vm.writes();
        println!("with the hook: {has_hook}; the guest wrote after {:.2?}", begun.elapsed());
    }
    let vm = Vm::new(&node, &images[2], "");
    let hook = hook_below("pvedaemon worker", vm.vmid);
    assert!(hook.code == 0 && hook.stderr.contains("one check is not enough"), "{hook:?}");
}
