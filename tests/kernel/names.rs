//! Devices that are not what their name suggests, such as those left behind by `rbd rename`, and
//! devices that look unused but are about to be opened.

use crate::assert_said;
use crate::common::guest::READ_BACK;
use crate::common::kernel::{Disk, KRBD, Kernel, KernelNode, disk, on_the_kernel};
use crate::common::node::{DEFAULT, finding};
use crate::common::wait_until;
use serde_json::Value;
use std::time::Duration;

/// Returns a checksum of the image's content.
fn content(kernel: &Kernel, disk: &Disk) -> String {
    kernel.host(
        "bash",
        &[
            "-o",
            "pipefail",
            "-c",
            &format!("{READ_BACK} --leave-lock {} - | sha256sum", disk.spec()),
        ],
    )
}

/// Returns the ID of the image that the disk's link points to, according to the kernel.
fn id_at(node: &KernelNode<'_>, disk: &Disk) -> String {
    let device = node.device(disk);
    node.must(&format!(
        "n=$(readlink -f {device}); cat /sys/bus/rbd/devices/${{n#/dev/rbd}}/image_id"
    ))
    .trim()
    .to_owned()
}

/// Runs `rbd map A; rbd rename A B; rbd create A`, with B's data written through its device.
/// Returns the VMID, A (the guest's disk), B and, if `holds` is set, the PID of B's writer.
fn renamed(kernel: &Kernel, node: &KernelNode<'_>, holds: bool) -> (u32, Disk, Disk, Option<u32>) {
    let (vmid, disks) = node.guest_with(&[(KRBD, DEFAULT)]);
    let (new, old) = (disks[0].clone(), disk(KRBD, format!("vm-{vmid}-disk-9")));
    assert_eq!(node.pve_start(&disks), [0]);
    let device = node.device(&new);
    node.must(&format!(
        "yes another guest | head -c 1M | dd of={device} oflag=direct bs=64k iflag=fullblock \
            status=none"
    ));
    let holder = holds.then(|| node.writer(&new, "live"));
    kernel.rbd(&["rename", &new.spec(), &old.spec()]);
    kernel.image(&new, DEFAULT);
    (vmid, new, old, holder)
}

/// The guest gets its own image, and the other image is unchanged.
#[test]
fn a_device_of_the_disks_name_is_another_image() {
    on_the_kernel(|kernel| {
        let node = kernel.node(1);
        let (vmid, new, old, _) = renamed(kernel, &node, false);
        let (before, features) = (content(kernel, &old), kernel.features(&old));
        let (id, old_id) = (kernel.image_id(&new.spec()), kernel.image_id(&old.spec()));
        // Without the hook, Proxmox VE finds a device and starts the guest on it.
        assert_eq!(node.pve_start(std::slice::from_ref(&new)), [0]);
        assert_eq!(id_at(&node, &new), old_id, "the link leads to the other guest's data");

        // Wait until the mapping is too old to count as about to be opened.
        node.must("sleep 11");
        let report = node.check(vmid);
        let told = finding(&report, "mapping-other-image").to_string();
        assert!(told.contains(&id) && told.contains(&old_id), "{told}");
        let check = node.preflight(&format!("check {vmid}"));
        assert_eq!(check.code, 3, "{check:#?}");
        // The suggested command really prints the image's current name.
        let name = told.split('"').find(|text| text.contains("info --image-id")).unwrap();
        assert!(node.must(name).contains(&old.image), "{told}");

        let ran = node.hook(vmid);
        assert_said(&ran, 0, &["mapping-other-image", &old_id]);
        assert_eq!(id_at(&node, &new), id, "{ran:#?}");
        node.assert_ready(std::slice::from_ref(&new));
        assert_eq!(
            (content(kernel, &old), kernel.features(&old)),
            (before, features),
            "B is as it was"
        );
        assert_eq!(
            (kernel.watchers(&old), kernel.lock_owner(&old)),
            (vec![], None),
            "nobody has B any more"
        );
        assert_said(&node.hook(vmid), 0, &["continuing with the start"]);
    });
}

/// A process has the device open. The start is refused, and the process keeps writing.
#[test]
#[ignore = "nightly: tests/run kernel"]
fn a_device_of_the_disks_name_that_is_another_image_and_open() {
    on_the_kernel(|kernel| {
        let node = kernel.node(1);
        let (vmid, new, old, holder) = renamed(kernel, &node, true);
        let holder = holder.unwrap();
        let (id, old_id) = (kernel.image_id(&new.spec()), kernel.image_id(&old.spec()));
        let ran = node.hook(vmid);
        assert_said(&ran, 4, &["mapping-other-image", &old_id, &holder.to_string(), "python3"]);
        assert!(node.writes(holder), "whoever writes to B writes on");
        assert_eq!(
            (id_at(&node, &new), node.mapped().len()),
            (old_id, 1),
            "nothing was unmapped or mapped"
        );
        assert_eq!(kernel.watchers(&new), [""; 0]);
        node.kill(holder);
        assert_said(&node.hook(vmid), 0, &["mapping-other-image"]);
        assert_eq!(id_at(&node, &new), id);
    });
}

/// After Proxmox VE maps a disk and before QEMU opens it, no process has the device open, but
/// Proxmox VE holds the guest's lock.
#[test]
#[ignore = "nightly: tests/run kernel"]
fn a_guest_that_is_just_being_started_keeps_its_disks() {
    on_the_kernel(|kernel| {
        let node = kernel.node(1);
        let (vmid, disks) = node.guest_with(&[(KRBD, DEFAULT)]);
        let lock = format!("/var/lock/qemu-server/lock-{vmid}.conf");
        node.must(&format!("mkdir -p /var/lock/qemu-server; : >>{lock}"));
        let repair = || node.preflight(&format!("repair {vmid} --yes"));
        let mapped = || node.mapped().len();
        let now = || node.must("date +%s").trim().parse::<u64>().unwrap();
        let before = now();
        assert_eq!(node.pve_start(&disks), [0]);
        let after = now();
        node.must(&format!("rbd-preflight check {vmid} --save-survey /run/lab-survey >&2"));
        let survey: Value =
            serde_json::from_str(&node.must("cat /run/lab-survey; rm /run/lab-survey")).unwrap();
        let since = survey["node"]["kernel"]["mappings"]["known"][0]["made_at"].as_u64().unwrap();
        assert!((before..=after).contains(&since), "mapped from {before} to {after}, told {since}");

        // Wait until the mapping is too old to count as about to be opened.
        node.must("sleep 11");
        let pid = node.must(&format!(
            "setsid flock {lock} sleep 90 </dev/null >/dev/null 2>&1 & echo $! | tee -a \
                /run/lab-holders
             until ! flock -n {lock} true; do sleep 0.1; done"
        ));
        let ran = repair();
        assert!(ran.code == 0 && mapped() == 1, "somebody is at the guest: {ran:#?}");
        let told = node.preflight(&format!("check -v {vmid}")).stdout;
        assert!(told.contains(&format!("another task is working on guest {vmid}")), "{told}");

        node.must(&format!(
            "kill -9 -{0} {0} 2>/dev/null; until flock -n {lock} true; do sleep 0.1; done",
            pid.trim()
        ));
        let ran = repair();
        assert!(ran.code == 0 && mapped() == 0, "it is left over: {ran:#?}");
    });
}

/// Proxmox VE would use a device left over from `rbd map -o ro`, and QEMU could not write to it.
#[test]
#[ignore = "nightly: tests/run kernel"]
fn a_mapping_for_reading_only_is_mapped_anew() {
    on_the_kernel(|kernel| {
        let node = kernel.node(1);
        let (vmid, disks) = node.guest_with(&[(KRBD, DEFAULT)]);
        node.assert_healthy(vmid);
        node.must(&format!("{} -o ro", disks[0].rbd("map")));
        assert_eq!(node.pve_start(&disks), [0], "a device is there");
        assert_eq!(
            node.run(&format!(
                "dd if=/dev/zero of={} bs=4k count=1 oflag=direct",
                node.device(&disks[0])
            ))
            .code,
            1
        );
        let ran = node.hook(vmid);
        assert_said(&ran, 0, &["mapping-read-only"]);
        node.assert_ready(&disks);
    });
}

/// The pool had a different name when the disk was mapped. The device belongs to the right image,
/// but Proxmox VE does not find it.
#[test]
#[ignore = "nightly: tests/run kernel"]
fn a_disk_that_was_mapped_before_its_pool_was_renamed() {
    on_the_kernel(|kernel| {
        let node = kernel.node(1);
        let (vmid, disks) = node.guest_with(&[(KRBD, DEFAULT)]);
        let pool = disks[0].storage.place;
        kernel.ceph(&["osd", "pool", "rename", pool, "earlier"]);
        let ran = node.run(&disks[0].rbd("map").replace(&format!("-p {pool} "), "-p earlier "));
        kernel.ceph(&["osd", "pool", "rename", "earlier", pool]);
        assert_eq!(ran.code, 0, "{ran:#?}");
        assert!(node.mapped()[0].spec.starts_with("earlier/"), "{:?}", node.mapped());
        let ran = node.hook(vmid);
        assert_said(&ran, 0, &["done: unmap /dev/rbd"]);
        node.assert_ready(&disks);
    });
}

/// Creates a container on pve1 with one volume and `line` in its config. Returns its ID and volume.
fn container(kernel: &Kernel, line: &str) -> (u32, Disk) {
    let node = kernel.node(1);
    let ctid = kernel.new_vmid();
    let volume = disk(KRBD, format!("vm-{ctid}-disk-0"));
    kernel.image(&volume, DEFAULT);
    let config =
        format!("arch: amd64\n{line}\nrootfs: {}:{},size=8M\n", volume.storage.id, volume.image);
    node.container(ctid, &config);
    (ctid, volume)
}

/// A backup in stop mode maps a container's volumes after the container has stopped. It holds no
/// lock that the post-stop hook could detect; the only sign is `lock: backup` in the config.
#[test]
#[ignore = "nightly: tests/run kernel"]
fn a_container_that_is_backed_up_keeps_its_volumes() {
    on_the_kernel(|kernel| {
        let node = kernel.node(1);
        let (ctid, volume) = container(kernel, "lock: backup");
        // The hook has four seconds, which is not enough for an unmap on a busy machine.
        let ran = node.run(&format!(
            "for n in 1 2 3 4 5; do
               begun=$(date +%s); {map} >/dev/null || exit 1
               rbd-preflight hook {ctid} post-stop || exit 2
               took=$(($(date +%s) - begun)); echo \"$n: $took s\"
               test -b {device} && rbd unmap {device} || [ $took -ge 10 ] || exit 3
             done",
            map = volume.rbd("map"),
            device = node.device(&volume),
        ));
        assert_eq!(ran.code, 0, "3: what the backup has just mapped is gone: {ran:#?}");
    });
}

/// After a poweroff from inside no task waits for the post-stop hook, so the next start may
/// already have begun. On an emulated CPU with Ceph 16, the check alone takes nearly all of the
/// hook's four seconds.
#[test]
#[ignore = "nightly: tests/run kernel"]
fn a_container_that_starts_again_keeps_its_volumes() {
    on_the_kernel(|kernel| {
        let node = kernel.node(1);
        let (ctid, volume) = container(kernel, "hostname: a");
        let lock = format!("/run/lock/lxc/pve-config-{ctid}.lock");
        let start = node.must(&format!(
            "setsid flock {lock} sleep 300 </dev/null >/dev/null 2>&1 & echo $! | tee -a \
                /run/lab-holders
             while flock -n {lock} true; do sleep 0.1; done"
        ));
        assert_eq!(node.pve_start(std::slice::from_ref(&volume)), [0]);
        // Wait until the mapping is too old to count as about to be opened.
        node.must("sleep 11");
        let post_stop = || node.preflight(&format!("hook {ctid} post-stop"));
        let ran = post_stop();
        assert_eq!((ran.code, node.mapped().len()), (0, 1), "the start has it: {ran:#?}");
        node.must(&format!(
            "kill -9 -{0} {0} 2>/dev/null; until flock -n {lock} true; do sleep 0.1; done",
            start.trim()
        ));
        // The hook ends within five seconds, which may be too short for an unmap on a busy machine.
        wait_until("what is left over is unmapped", Duration::from_mins(1), || {
            assert_eq!(post_stop().code, 0);
            node.mapped().is_empty()
        });
    });
}
