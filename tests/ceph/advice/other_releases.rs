//! What other releases of Proxmox VE and Ceph write, and do.

use crate::common::Lab;
use crate::common::node::{DEFAULT, Node, finding, new_vmid};

#[test]
fn a_drive_with_an_unknown_choice_is_refused_only_beside_a_second_writer() {
    let (node, vmid, spec) = Node::with_vm("layering,exclusive-lock,journaling");
    let hook_with = |options: &str| {
        node.vm(vmid, &format!("scsi0: ceph-krbd:vm-{vmid}-disk-0,{options}\n"));
        node.run(["hook", &vmid.to_string(), "pre-start"])
    };
    let alone = hook_with("aio=newmode");
    assert_eq!(alone.code, 0, "{alone:?}");
    assert_eq!(node.journal().len(), 0, "it is neither repaired nor mapped: {alone:?}");

    node.lab.rbd(&["feature", "disable", &spec, "journaling"]);
    node.write("/etc/rbd-preflight/config.yaml", "watcher_grace: 1\n");
    let writer = node.lab.writer(&spec);
    for options in ["aio=newmode", "newoption=1"] {
        let beside = hook_with(options);
        assert!(beside.code == 4 && beside.stderr.contains("[in-use-elsewhere]"), "{beside:?}");
        let told = node.run(["check", &vmid.to_string()]).stdout;
        assert!(told.contains("a newer one may accept it"), "{told}");
    }
    assert_eq!(hook_with("aio=newmode,size=8m").code, 0, "no release accepts that size");
    assert!(writer.alive());
}

/// Ceph 16 prints such an option as a bare `inf`, as later releases do a pool's read balance score.
#[test]
fn a_number_that_is_not_finite_spoils_no_answer() {
    // Such a lab has a manager, and does not wait for its modules, which do not load on trixie.
    let node = Node::on(Lab::own(&["--hosts", "pve1=mon,osd pve2=osd pve3=osd"]));
    let vmid = new_vmid();
    node.image(&format!("rbd/vm-{vmid}-disk-0"), DEFAULT);
    node.vm(vmid, &format!("scsi0: ceph-librbd:vm-{vmid}-disk-0\n"));
    node.lab.ceph(&["osd", "pool", "set", "pool2", "target_size_ratio", "inf"]);
    let renewal = node.run(["keys", "renew", "ceph-librbd", "--dry-run"]);
    let leave = node.run(["leave", "--json"]);
    for ran in [&renewal, &leave] {
        assert!(!format!("{ran:?}").contains("not understood"), "{ran:?}");
    }
    assert_eq!(renewal.code, 0, "{renewal:?}");
    assert!(leave.stdout.contains("may_go_down"), "{leave:?}");
}

#[test]
fn a_windows_guest_shares_a_dead_client_unless_proxmox_ve_passes_rxbounce() {
    let (node, vmid, spec) = Node::with_vm(DEFAULT);
    node.append(&format!("/etc/pve/nodes/pve1/qemu-server/{vmid}.conf"), "ostype: win11\n");
    // The same options as the dead client's, whatever this release of `rbd` has by default.
    node.lab.rbd(&["config", "image", "set", &spec, "rbd_default_map_options", "ms_mode=legacy"]);
    let neighbour = format!("rbd/vm-{}-disk-0", new_vmid());
    node.image(&neighbour, DEFAULT);
    node.mapped(&neighbour);
    node.append("/proc/self/mountinfo", "30 22 252:0 / /mnt rw - ext4 /dev/rbd0 rw\n");
    let address = format!("127.0.0.9:0/{vmid}");
    node.write("/sys/bus/rbd/devices/0/client_addr", &format!("{address}\n"));
    node.lab.ceph(&["osd", "blocklist", "add", &address, "600"]);
    let check_with = |plugin: &str| {
        node.write("/usr/share/perl5/PVE/Storage/RBDPlugin.pm", plugin);
        node.check(vmid)
    };
    let since = check_with("my @options = ('--options', 'rxbounce');\n");
    assert_eq!(since["verdict"], "ready", "{since:#}");
    let before = check_with("my @options = ();\n");
    assert_eq!(finding(&before, "not-mapped")["severity"], "blocker", "{before:#}");
}
