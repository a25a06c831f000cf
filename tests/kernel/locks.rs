//! Locks and watches: those of dead clients are removed, and those of live clients are left alone.

use crate::assert_said;
use crate::common::kernel::{KRBD, LIBRBD, POOR, on_the_kernel};
use crate::common::node::{DEFAULT, finding};
use crate::common::wait_until;
use std::time::Duration;

/// A node loses power while its guest runs, and the guest is started on the other node at once.
#[test]
fn a_crashed_node_left_its_lock() {
    on_the_kernel(|kernel| {
        let (node, lost) = (kernel.node(1), kernel.node(2));
        // The search for the owner runs `rados` for other images, which is slow in emulation.
        kernel.hide_earlier_images();
        let (vmid, disks) = node.guest_with(&[(KRBD, DEFAULT)]);
        node.assert_healthy(vmid);
        assert_eq!(lost.pve_start(&disks), [0]);
        lost.must(&format!(
            "echo written by pve2 | dd of={} bs=4k seek=1 conv=sync oflag=direct",
            lost.device(&disks[0])
        ));
        let dead = lost.client_of(&disks[0]);
        lost.crash();
        lost.boot();
        assert_eq!(kernel.lock_owner(&disks[0]), Some(dead.clone()), "the lock stays");
        assert_eq!(
            kernel.watchers(&disks[0]),
            std::slice::from_ref(&dead),
            "and so does the watch, for a while"
        );

        let (ran, said) = node.hear(|| node.hook(vmid));
        assert_said(&ran, 0, &[]);
        // While it waits, the hook reports that Ceph still considers the client alive. On a slow
        // machine, the watch has already expired by then.
        let told = ["lock-dying", "in-use-elsewhere", "has no watch on the image"];
        assert!(told.iter().any(|words| ran.stderr.contains(words)), "{ran:#?}");
        assert!(ran.took < Duration::from_secs(110), "{ran:#?}\n{said}");
        node.assert_ready(&disks);
        let text = node.must(&format!(
            "dd if={} bs=4k skip=1 count=1 iflag=direct 2>/dev/null | head -c 15",
            node.device(&disks[0])
        ));
        assert_eq!(text, "written by pve2");
        assert_eq!(kernel.lock_owner(&disks[0]), Some(node.client_of(&disks[0])));
    });
}

/// The whole site loses power while guests run. When the power returns, they all start at once.
#[test]
#[ignore = "nightly: tests/run kernel"]
fn a_power_cut_of_everything() {
    on_the_kernel(|kernel| {
        let node = kernel.node(1);
        // Each hook would run up to sixteen `rados` at once, on one emulated processor.
        kernel.hide_earlier_images();
        // The second and third images get their object map after their data, so the map is invalid
        // until it is rebuilt.
        let few = "layering,exclusive-lock";
        let guests =
            [(KRBD, DEFAULT), (KRBD, few), (LIBRBD, few)].map(|disk| node.guest_with(&[disk]));
        for (_, disks) in &guests[1..] {
            kernel.rbd(&["feature", "enable", &disks[0].spec(), "object-map"]);
        }
        for (_, disks) in &guests[..2] {
            assert_eq!(node.pve_start(disks), [0]);
            node.assert_ready(disks);
        }
        let qemu = kernel.live_writer(&guests[2].1[0]);
        kernel.is_dead(&kernel.lock_owner(&guests[2].1[0]).unwrap());
        let configs = guests.each_ref().map(|(vmid, _)| {
            node.must(&format!("cat /etc/pve/nodes/pve1/qemu-server/{vmid}.conf"))
        });
        kernel.without_the_osd(|| {
            drop(qemu);
            node.crash();
            node.come_up();
        });
        for ((vmid, _), config) in guests.iter().zip(&configs) {
            node.guest(*vmid, config);
        }
        let starts = guests
            .each_ref()
            .map(|(vmid, _)| node.spawn(&format!("rbd-preflight hook {vmid} pre-start")));
        for (start, (vmid, disks)) in starts.into_iter().zip(&guests) {
            let ran = start.join().unwrap();
            assert_said(&ran, 0, &["continuing with the start"]);
            assert!(ran.took < Duration::from_mins(2), "guest {vmid}: {ran:#?}");
            if disks[0].storage.id == KRBD.id {
                assert_said(&ran, 0, &["1 mapped"]);
                node.assert_ready(disks);
            }
        }
    });
}

/// A dead client has left its lock, and the Ceph user is not allowed to blocklist it. The hook
/// prints the exact command that grants the permission.
#[test]
#[ignore = "nightly: tests/run kernel"]
fn a_user_that_may_not_blocklist() {
    on_the_kernel(|kernel| {
        let node = kernel.node(1);
        let (vmid, disks) = node.guest_with(&[(POOR, DEFAULT)]);
        kernel.leave_lock(&disks[0]);
        let owner = kernel.lock_owner(&disks[0]);
        let (codes, said) = node.hear(|| node.pve_start(&disks));
        assert_eq!(codes, [13], "{said}");
        assert!(said.contains(": -13"), "{said}");

        let ran = node.hook(vmid);
        assert_said(&ran, 3, &["lock-break-not-permitted", "client.poor"]);
        assert_eq!(kernel.lock_owner(&disks[0]), owner);

        // Apply the fix, which is the same command that the hook prints.
        kernel.ceph(&["auth", "caps", "client.poor", "mon", "profile rbd", "osd", "profile rbd"]);
        let permitted = node.hook(vmid);
        kernel.ceph(&["auth", "caps", "client.poor", "mon", "allow r", "osd", "profile rbd"]);
        assert_said(&permitted, 0, &[]);
        node.assert_ready(&disks);
        let line = " auth caps client.poor mon 'profile rbd' osd 'profile rbd'";
        assert_said(&ran, 3, &[line]);
    });
}

/// The guest is already running on another node (krbd) and on another host (librbd). Without the
/// hook, it would start a second time.
#[test]
fn live_writers_are_not_disturbed() {
    on_the_kernel(|kernel| {
        let (node, other) = (kernel.node(1), kernel.node(2));
        let (vmid, disks) = node.guest_with(&[(KRBD, DEFAULT), (KRBD, DEFAULT)]);
        assert_eq!(other.pve_start(&disks[..1]), [0]);
        let krbd = other.writer(&disks[0], "live");
        let librbd = kernel.live_writer(&disks[1]);
        let owners: Vec<_> = disks.iter().map(|disk| kernel.lock_owner(disk).unwrap()).collect();
        // Longer than this test cluster takes to drop the watch of a dead client.
        node.put("/etc/rbd-preflight/config.yaml", "watcher_grace: 12\n");

        let ran = node.hook(vmid);
        assert_said(&ran, 4, &["in-use-elsewhere", &owners[0], &owners[1], "10.77.0.3", "pve2"]);
        assert!(other.writes(krbd) && librbd.alive());
        let still: Vec<_> = disks.iter().map(|disk| kernel.lock_owner(disk).unwrap()).collect();
        assert_eq!(still, owners, "nobody took a lock");
        assert!(node.mapped().is_empty(), "{:?}", node.mapped());
        kernel.assert_nobody_harmed();

        // Without the hook, Proxmox VE proceeds: each disk gets a second writer, with no warning.
        assert_eq!(node.pve_start(&disks), [0, 0]);
    });
}

/// A node is cut off twice until its watch expires, and each time the other node checks the disk.
/// These two checks do not prove that the client is dead: its guest keeps writing after both.
#[test]
#[ignore = "nightly: tests/run kernel"]
fn two_hitches_of_the_network_and_a_look_in_each() {
    on_the_kernel(|kernel| {
        let (node, other) = (kernel.node(1), kernel.node(2));
        let (vmid, disks) = node.guest_with(&[(KRBD, DEFAULT)]);
        assert_eq!(other.pve_start(&disks), [0]);
        let writer = other.writer(&disks[0], "live");
        let is_watched = || !kernel.watchers(&disks[0]).is_empty();
        // The long timeout lets even a slow machine read the image.
        node.put("/etc/rbd-preflight/config.yaml", "connect_timeout: 60\nwatcher_grace: 1\n");
        for hitch in 1..=2 {
            let report = other.without_ceph(|| {
                wait_until("the watch has run out", Duration::from_mins(2), || !is_watched());
                node.check(vmid)
            });
            let remedy = finding(&report, "lock-stale")["remedy"].to_string();
            assert!(remedy.contains("after a second check"), "hitch {hitch}: {remedy}");
            wait_until("the node watches again", Duration::from_mins(2), is_watched);
            assert!(other.writes(writer), "hitch {hitch}");
        }
        assert_said(&node.hook(vmid), 4, &["in-use-elsewhere", "pve2"]);
        assert!(other.writes(writer));
        other.kill(writer);
    });
}

/// An image is unmapped while its OSD is down, so the kernel can release neither the watch nor the
/// lock. The watch expires, but the lock remains. Its owner is the node's kernel client, which is
/// still alive because it serves another guest's disk.
#[test]
fn a_lock_that_this_nodes_living_client_could_not_give_back() {
    on_the_kernel(|kernel| {
        let node = kernel.node(1);
        let (vmid, disks) = node.guest_with(&[(KRBD, DEFAULT)]);
        let (_, others) = node.guest_with(&[(KRBD, DEFAULT)]);
        for disk in disks.iter().chain(&others) {
            node.must(&format!("{} --options osd_request_timeout=4", disk.rbd("map")));
        }
        node.assert_ready(&[disks[0].clone(), others[0].clone()]);
        let client = node.client_of(&others[0]);
        // udev reads a device after each write, and would keep it open while the OSD is down.
        node.must("udevadm settle");
        let (_, said) = node.hear(|| kernel.without_the_osd(|| node.run(&disks[0].rbd("unmap"))));
        assert!(said.contains("failed to unlock header: -110"), "{said}");
        wait_until("the watch has run out", Duration::from_mins(2), || {
            kernel.watchers(&disks[0]).is_empty()
        });
        assert_eq!(
            (kernel.lock_owner(&disks[0]), node.mapped().len()),
            (Some(client.clone()), 1),
            "{said}"
        );

        let writer = node.writer(&others[0], "live");
        let told = ["lock-owner-alive", &client, "this node's kernel client", &others[0].image];
        assert_said(&node.hook(vmid), 4, &told);
        for (command, code) in
            [(format!("repair {vmid} --yes"), 4), (format!("start {vmid} --yes"), 4)]
        {
            let ran = node.preflight(&command);
            assert!(
                ran.code == code && told.iter().all(|word| ran.stdout.contains(word)),
                "{ran:#?}"
            );
        }
        assert!(node.writes(writer), "the other guest writes on");
        assert_eq!(kernel.lock_owner(&disks[0]), Some(client));
        node.kill(writer);
    });
}

/// A manually set lock means that an administrator wants to prevent writes to the image.
#[test]
#[ignore = "nightly: tests/run kernel"]
fn a_lock_set_by_hand() {
    on_the_kernel(|kernel| {
        let node = kernel.node(1);
        let (vmid, disks) = node.guest_with(&[(KRBD, DEFAULT)]);
        kernel.rbd(&["lock", "add", &disks[0].spec(), "backup"]);
        let owner = kernel.lock_owner(&disks[0]);
        let (codes, said) = node.hear(|| node.pve_start(&disks));
        assert_eq!(codes, [16]);
        assert!(said.contains("locked by external mechanism"), "{said}");
        assert_said(&node.hook(vmid), 3, &["lock-external", "backup"]);
        assert_eq!(kernel.lock_owner(&disks[0]), owner);
        assert!(node.mapped().is_empty(), "{:?}", node.mapped());
    });
}
