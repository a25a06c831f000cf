//! Starts beside other users of a disk that need a real kernel, or a host that is not a node.

use crate::assert_said;
use crate::common::guest::{TOOLS, rom};
use crate::common::kernel::{KRBD, KernelNode, LIBRBD, disk, on_the_kernel, say};
use crate::common::node::{DEFAULT, PATIENT};
use crate::common::{HANG, wait_until};

const PCT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/lab/pct");
const SETTINGS: &str = "/etc/rbd-preflight/config.yaml";

fn assert_allowed(node: KernelNode, vmid: u32) {
    let hook = node.hook(vmid);
    say(&format!("the hook took {:.1?}", hook.took));
    assert!(hook.code == 0 && !hook.stderr.contains("checking again"), "{hook:?}");
}

#[test]
#[ignore = "nightly: tests/run kernel"]
fn two_vms_share_a_cd_image_with_one_writer() {
    on_the_kernel(|kernel| {
        let (node, rom) = (kernel.node(1), rom());
        node.put(SETTINGS, &format!("{PATIENT}watcher_grace: 0\n"));
        let (owner, disks) = node.guest_with(&[(KRBD, DEFAULT)]);
        let (device, volid) = (node.device(&disks[0]), format!("{}:{}", KRBD.id, disks[0].image));
        let cd = (format!("ide2: {volid},media=cdrom\n"), ",media=cdrom");
        let writer = (format!("scsi0: {volid}\n"), "");
        for (config, option) in [&cd, &cd, &writer] {
            let vmid = kernel.new_vmid();
            node.guest(vmid, config);
            assert_allowed(node, vmid);
            assert_eq!(node.pve_start(&disks), [0]);
            // Proxmox VE's QEMU does not lock its files.
            node.must(&format!(
                "LAB_QEMU='qemu-system-x86_64 -S' {TOOLS}/run {vmid} {rom} drive none default \
                    {device}{option},file.locking=off && \
                    cat /var/run/qemu-server/{vmid}.pid >>/run/lab-holders"
            ));
        }
        assert_said(&node.hook(owner), 4, &["mapping-busy"]);
    });
}

#[test]
#[ignore = "nightly: tests/run kernel"]
fn a_container_and_its_node_share_one_file_system() {
    on_the_kernel(|kernel| {
        let (node, ctid) = (kernel.node(1), kernel.new_vmid());
        let volume = disk(KRBD, format!("vm-{ctid}-disk-0"));
        kernel.image_with(&volume, DEFAULT, "ext4");
        node.container(ctid, &format!("rootfs: {}:{},size=8M\n", KRBD.id, volume.image));
        node.put(SETTINGS, &format!("{PATIENT}watcher_grace: 0\n"));
        let (map, device) = (volume.rbd("map"), node.device(&volume));
        let first = node.must(&map).trim().to_owned();
        node.must(&format!("mkdir -p /mnt/node && mount {first} /mnt/node"));
        assert_allowed(node, ctid);
        node.must(&format!("{PCT} start {ctid}"));
        // Each sees the other's writes at once. A lock is never on the disk, so both must have the
        // same inode in memory.
        let init = node.must(&format!("lxc-info -n {ctid} -pH"));
        let inside = format!("/proc/{}/root", init.trim());
        node.must(&format!(
            "test -s /mnt/node/records && echo hello >/mnt/node/note && \
                grep -q hello {inside}/note"
        ));
        let locked = node.run(&format!("flock /mnt/node/note flock -nE 9 {inside}/note true"));
        assert_eq!(locked.code, 9, "{locked:?}");
        node.must(&format!("{PCT} stop {ctid}"));
        let unit = format!("kill -0 $(cat /run/lab-container.{ctid}.unit)");
        wait_until("the container to stop", HANG, || node.run(&unit).code != 0);

        // Without its link, Proxmox VE would map a second device, with a file system of its own.
        node.must(&format!("udevadm settle && rm {device}"));
        assert_said(&node.hook(ctid), 4, &["mapping-busy", "mounted at /mnt/node"]);
        node.must(&format!("umount /mnt/node && e2fsck -fn {first}"));
    });
}

/// The Ceph host stands in for a backup server.
#[test]
#[ignore = "nightly: tests/run kernel"]
fn a_host_in_readers_is_admitted_until_it_writes() {
    on_the_kernel(|kernel| {
        let node = kernel.node(1);
        let (vmid, disks) = node.guest_with(&[(LIBRBD, DEFAULT)]);
        let directory = tempfile::tempdir().unwrap();
        let script = "import os, rados, rbd, sys, time\n\
            with rados.Rados(conffile='') as c, rbd.Image(c.open_ioctx('rbd'), sys.argv[1]):\n\
            \twhile os.path.exists(sys.argv[2]): time.sleep(0.2)";
        let background = "/usr/bin/python3 -c \"$@\" >/dev/null 2>&1 &";
        let path = directory.path().to_str().unwrap();
        kernel.host("sh", &["-c", background, "sh", script, &disks[0].image, path]);
        wait_until("the image to be open", HANG, || !kernel.watchers(&disks[0]).is_empty());

        let setting = "readers: [10.77.0.1]";
        node.put(SETTINGS, &format!("{PATIENT}watcher_grace: 0\n"));
        assert_said(&node.hook(vmid), 4, &["in-use-elsewhere", setting]);
        node.put(SETTINGS, &format!("{PATIENT}watcher_grace: 0\n{setting}\n"));
        assert_allowed(node, vmid);
        let writer = kernel.live_writer(&disks[0]);
        assert_said(&node.hook(vmid), 4, &["in-use-elsewhere"]);
        writer.stop();
    });
}
