//! Devices that a guest must not be given, or that are already in use, tested on real krbd with
//! real writes.

use crate::assert_said;
use crate::common::kernel::{KRBD, Kernel, LIBRBD, on_the_kernel};
use crate::common::node::{DEFAULT, finding};
use crate::common::{HANG, wait_until};
use std::time::Duration;

/// A librbd disk was mounted on this node for recovery work, and never unmounted.
#[test]
#[ignore = "nightly: tests/run kernel"]
fn a_disk_of_librbd_that_this_node_has_mounted() {
    on_the_kernel(|kernel| {
        let node = kernel.node(1);
        let vmid = kernel.new_vmid();
        let disk = crate::common::kernel::disk(LIBRBD, format!("vm-{vmid}-disk-0"));
        kernel.image_with(&disk, DEFAULT, "ext4");
        node.guest(vmid, &format!("scsi0: {}:{},size=8M\n", disk.storage.id, disk.image));
        node.assert_healthy(vmid);
        node.must(&format!(
            "{} >/dev/null && mkdir -p /mnt/rescue && mount {} /mnt/rescue",
            disk.rbd("map"),
            node.device(&disk)
        ));
        node.put("/etc/rbd-preflight/config.yaml", "watcher_grace: 2\n");
        assert_said(&node.hook(vmid), 4, &["mapping-busy", "mounted at /mnt/rescue"]);
        assert_eq!(node.check(vmid)["verdict"], "refused");
        node.must("echo still mine >/mnt/rescue/file && sync && umount /mnt/rescue");
        // The device is no longer open, and QEMU does not use it. The hook leaves a very recent
        // mapping for a later run.
        wait_until("the guest may start, and the device is gone", Duration::from_mins(1), || {
            node.hook(vmid).code == 0 && node.mapped().is_empty()
        });
    });
}

/// The node's kernel client was fenced, and the blocklist entry has expired. Its writes succeed
/// again, without a watch or a lock.
#[test]
#[ignore = "nightly: tests/run kernel"]
fn a_leftover_whose_fence_has_expired() {
    on_the_kernel(|kernel| {
        let node = kernel.node(1);
        let (vmid, disks) = node.guest_with(&[(KRBD, DEFAULT), (KRBD, DEFAULT)]);
        node.assert_healthy(vmid);
        assert_eq!(node.pve_start(&disks), [0, 0]);
        node.assert_ready(&disks);
        let dead = node.client_of(&disks[0]);
        kernel.is_dead(&dead);
        kernel.ceph(&["osd", "blocklist", "add", &dead, "8"]);
        // Another client holds the second disk's lock for a while.
        let other = kernel.live_writer(&disks[1]);
        wait_until("the entry has expired", Duration::from_mins(1), || {
            !kernel.blocklisted().contains(&dead)
        });
        kernel.is_dead(&kernel.lock_owner(&disks[1]).unwrap());
        drop(other);
        wait_until("nobody watches the images", Duration::from_mins(1), || {
            disks.iter().all(|disk| kernel.watchers(disk).is_empty())
        });
        let write = |disk, word: &str| {
            node.run(&format!(
                "echo {word} | dd of={} bs=4k seek=4 conv=sync,notrunc oflag=direct status=none",
                node.device(disk)
            ))
        };
        assert_eq!(
            write(&disks[0], "without-a-lock").code,
            0,
            "the kernel lets it write: that is the danger"
        );

        // `check` reports a guest that is running on such a device.
        let running = node.run_guest(vmid, &disks[0]);
        let report = node.check(vmid);
        assert_eq!(finding(&report, "disk-dead")["disk"], "scsi0", "{report:#}");
        node.kill(running);
        node.must(&format!("rm /var/run/qemu-server/{vmid}.pid"));

        assert_said(&node.hook(vmid), 0, &["mapping-unwatched"]);
        node.assert_ready(&disks);
        for disk in &disks {
            assert_eq!(
                kernel.watchers(disk),
                [node.client_of(disk)],
                "the guest's device is watched"
            );
        }
        assert_eq!(write(&disks[0], "before").code, 0);
        kernel.rbd(&["snap", "create", "--no-progress", &format!("{}@now", disks[0].spec())]);
        assert_eq!(write(&disks[0], "after").code, 0);
        let snapshot = format!("{}@now", disks[0].spec());
        let kept = kernel.host(
            "sh",
            &[
                "-c",
                &format!(
                    "rbd export --no-progress {snapshot} - | dd bs=4k skip=4 count=1 status=none | \
                        tr -d '\\0'"
                ),
            ],
        );
        assert_eq!(kept.trim(), "before", "the snapshot stays as it was");
        kernel.rbd(&["snap", "rm", "--no-progress", &snapshot]);
    });
}

/// A large VM's old QEMU process takes a while to free its memory. In addition, a regular file
/// occupies another disk's device path.
#[test]
#[ignore = "nightly: tests/run kernel"]
fn an_old_process_that_ends_and_a_file_in_the_devices_place() {
    on_the_kernel(|kernel| {
        let node = kernel.node(1);
        let (vmid, disks) = node.guest_with(&[(KRBD, DEFAULT), (KRBD, DEFAULT)]);
        assert_eq!(node.pve_start(&disks[..1]), [0]);
        let old = node.writer(&disks[0], &format!("-id {vmid}"));
        let path = node.device(&disks[1]);
        node.must(&format!("mkdir -p $(dirname {path}) && echo precious >{path}"));
        let report = node.check(vmid);
        let taken = finding(&report, "device-path-taken");
        let command = taken["remedy"]["commands"][0].as_str().unwrap();
        assert_said(&node.hook(vmid), 4, &["device-path-taken", "regular file of 9 bytes"]);
        node.must(command);
        assert_eq!(node.must(&format!("cat /var/tmp/{}.from-dev", disks[1].image)), "precious\n");

        let ending = node.spawn(&format!("sleep 8; kill -9 {old}"));
        let ran = node.hook(vmid);
        assert_eq!(ending.join().unwrap().code, 0);
        assert_said(&ran, 0, &["mapping-busy"]);
        node.assert_ready(&disks);
    });
}

/// Exports a device through the kernel's iSCSI or NVMe target. No process, file system or stacked
/// device reveals such a use. `export_it iscsi DEVICE` and `export_it nvme DEVICE` start an export,
/// and `end_it` ends both.
const EXPORT: &str = r#"
    config=/sys/kernel/config
    iscsi=$config/target/core/iblock_0/lab nvme=$config/nvmet/subsystems/lab
    export_it() {
        modprobe target_core_mod && modprobe target_core_iblock && modprobe nvmet || return
        mountpoint -q $config || mount -t configfs none $config || return
        case $1 in
            iscsi) mkdir -p $iscsi && echo -n udev_path=$2 >$iscsi/control && echo 1 >$iscsi/enable ;;
            nvme) mkdir -p $nvme/namespaces/1 && echo -n $2 >$nvme/namespaces/1/device_path &&
                echo 1 >$nvme/namespaces/1/enable ;;
        esac
    }
    end_it() {
        [ ! -e $iscsi ] || rmdir $iscsi || return
        [ ! -e $nvme ] || rmdir $nvme/namespaces/1 $nvme
    }"#;

/// The kernel itself uses a disk: the guest would be the second writer.
#[test]
#[ignore = "nightly: tests/run kernel"]
fn a_device_that_the_kernel_exports() {
    on_the_kernel(|kernel| {
        let node = kernel.node(1);
        for (storage, export) in [(LIBRBD, "iscsi"), (KRBD, "iscsi"), (KRBD, "nvme")] {
            let (vmid, disks) = node.guest_with(&[(storage, DEFAULT)]);
            node.assert_healthy(vmid);
            assert_eq!(node.pve_start(&disks), [0]);
            node.must(&format!("{EXPORT}\nexport_it {export} {}", node.device(&disks[0])));
            let report = node.check(vmid);
            assert_eq!(report["verdict"], "refused", "{export} of {storage:?}: {report:#}");
            assert_said(&node.hook(vmid), 4, &["mapping-busy", "used inside the kernel"]);
            assert!(node.mapped().iter().any(|mapping| mapping.spec == disks[0].spec()));
            node.must(&format!("{EXPORT}\nend_it"));
            assert_said(&node.hook(vmid), 0, &["continuing with the start"]);
        }
    });
}

/// Starts a VM whose disk was mapped so many seconds ago, by a client that is blocklisted since.
fn start_on_blocklisted_device(kernel: &Kernel, age: u32) {
    let node = kernel.node(1);
    let (vmid, disks) = node.guest_with(&[(KRBD, DEFAULT)]);
    let device = node.device(&disks[0]);
    node.put("/etc/rbd-preflight/config.yaml", "connect_timeout: 30\n");
    assert_eq!(node.pve_start(&disks), [0]);
    node.blocklist_client_of(&disks[0]);
    wait_until("the watch is gone", HANG, || kernel.watchers(&disks[0]).is_empty());
    // All this takes longer than the lowest ages, so the node's clock is set back for the hook.
    let ran = node.run(&format!(
        "late=$(($(date +%s) - $(stat -L -c %W {device}) - {age}))
         [ $late -lt 600 ] && date -s \"$((-late)) seconds\" >/dev/null || exit 99
         rbd-preflight hook {vmid} pre-start; code=$?
         date -s \"$late seconds\" >/dev/null; exit $code"
    ));
    assert_said(&ran, 0, &["mapping-dead"]);
    assert!(
        !ran.stderr.contains("not done") && !ran.stderr.contains("one check is not"),
        "{ran:#?}"
    );
    node.assert_ready(&disks);
    let read = node.must(&format!(
        "echo age {age} | dd of={device} bs=4k seek=4 conv=sync,notrunc oflag=direct status=none &&
         dd if={device} bs=4k skip=4 count=1 iflag=direct status=none | tr -d '\\0'"
    ));
    assert_eq!(read, format!("age {age}\n"));
    node.unmap(&disks);
}

/// A device's watch is only checked once it is 5 s old, which it may become during the hook.
#[test]
#[ignore = "nightly: tests/run kernel"]
fn a_blocklisted_device_of_any_age_is_replaced_at_once() {
    on_the_kernel(|kernel| (1..=8).for_each(|age| start_on_blocklisted_device(kernel, age)));
}
