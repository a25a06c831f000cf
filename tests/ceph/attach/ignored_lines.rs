//! `qm set` and `pct set` delete the lines that Proxmox VE ignores. None goes without a word.

use super::{OURS, Tree, write};
use crate::common::node::PVE_9_3;

const DISK: &str = "scsi0: ceph:vm-516-disk-0,size=8M\n";

#[test]
fn attach_and_its_timer_leave_such_a_guest_alone_and_name_the_lines() {
    for (place, line) in [
        ("qemu-server/516", "GPU_RESET=1"),
        ("qemu-server/516", "scsi1: ceph:vm-516-disk-1,size=32g"),
        ("qemu-server/516", "cpu_pins: 1-4"),
        ("lxc/520", "GPU_RESET=1"),
    ] {
        let tree = Tree::new();
        write(&tree.path("/var/lib/dpkg/status"), PVE_9_3);
        let vmid = &place[place.len() - 3..];
        let disk = if vmid == "520" { "rootfs: ceph:vm-520-disk-0\n" } else { DISK };
        let config = format!("{disk}{line}\n");
        tree.guest(&format!("pve1/{place}"), &config);
        for arguments in [&["attach", vmid, "--yes"][..], &["attach", "--all", "--new", "--yes"]] {
            let ran = tree.run("rbd-preflight", arguments);
            assert!(ran.code == 4 && ran.stdout.contains(&format!("line 2, `{line}`")), "{ran:#?}");
            assert_eq!(tree.config(vmid.parse().unwrap()), config);
        }
        // The advice: as a comment, the line is one of the guest's notes.
        tree.guest(&format!("pve1/{place}"), &format!("{disk}#{line}\n"));
        tree.good("rbd-preflight", &["attach", vmid, "--yes"]);
        assert!(tree.config(vmid.parse().unwrap()).contains(line));
    }
}

#[test]
fn a_line_that_a_newer_version_may_accept_only_gets_a_warning() {
    let tree = Tree::new();
    write(&tree.path("/var/lib/dpkg/status"), "Package: qemu-server\nVersion: 10.0.0\n");
    tree.guest("pve1/qemu-server/516", "cores: 1\nlater: 1\n");
    let ran = tree.good("rbd-preflight", &["attach", "516", "--yes"]);
    assert!(
        ran.stderr.contains("line 2, `later: 1`") && tree.config(516).contains(OURS),
        "{ran:#?}"
    );
}

#[test]
fn detach_goes_on_and_prints_the_lines() {
    let tree = Tree::new();
    tree.guest("pve1/qemu-server/516", &format!("hookscript: {OURS}\nGPU_RESET=1\nvga: big\n"));
    let ran = tree.good("rbd-preflight", &["detach", "516", "--yes"]);
    assert_eq!(tree.config(516), "");
    for line in ["line 2, `GPU_RESET=1`", "line 3, `vga: big`"] {
        assert_eq!(ran.stdout.matches(line).count(), 1, "{ran:#?}");
    }
}
