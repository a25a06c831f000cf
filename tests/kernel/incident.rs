//! The incident: this node's kernel client is on the blocklist, and every attempt to map an image
//! fails.

use crate::assert_said;
use crate::common::kernel::{KRBD, disk, on_the_kernel};
use crate::common::node::{DEFAULT, codes, finding};

/// The whole incident, with another guest that keeps the dead client in use.
#[test]
fn another_guest_sits_on_the_dead_client() {
    on_the_kernel(|kernel| {
        let node = kernel.node(1);
        let (other, others) = node.guest_with(&[(KRBD, DEFAULT)]);
        let (vmid, disks) = node.guest_with(&[(KRBD, DEFAULT), (KRBD, DEFAULT)]);
        node.assert_healthy(vmid);
        assert_eq!(node.pve_start(&[&others[..], &disks].concat()), [0, 0, 0]);
        let qemu = node.run_guest(other, &others[0]);
        let dead = node.blocklist_client_of(&disks[0]);
        let ((), said) = node.hear(|| node.unmap(&disks));
        assert!(said.contains("failed to unlock header: -108"), "{said}");

        // What the operator saw: the guest does not start, even with the features disabled.
        assert_eq!(node.pve_start(&disks), [108, 108]);
        for disk in &disks {
            let all = ["fast-diff", "object-map", "exclusive-lock", "deep-flatten"];
            kernel.rbd(&[&["feature", "disable", &disk.spec()], &all[..]].concat());
        }
        assert_eq!(node.pve_start(&disks), [108, 108]);

        let report = node.check(vmid);
        let found = finding(&report, "node-client-blocklisted").to_string();
        assert!(found.contains(&dead) && found.contains(&other.to_string()), "{found}");

        let ran = node.hook(vmid);
        assert_said(&ran, 0, &["node-client-blocklisted", &dead, &other.to_string()]);
        node.assert_ready(&disks);
        assert_eq!(node.pve_start(&disks), [0, 0]);
        for disk in &disks {
            assert_eq!(
                kernel.features(disk),
                ["layering", "exclusive-lock", "object-map", "fast-diff"]
            );
            assert_eq!(kernel.flags(&disk.spec()), [""; 0]);
            assert_ne!(node.client_of(disk), dead);
        }
        assert_eq!(node.client_of(&others[0]), dead, "what a running guest uses is never unmapped");
        node.must(&format!("kill -0 {qemu}"));

        // A second run has nothing left to do.
        assert_said(&node.hook(vmid), 0, &[&other.to_string()]);
        node.assert_ready(&disks);
    });
}

/// No other guest uses the dead client, so its leftover mappings are removed and the kernel creates
/// a new client.
#[test]
#[ignore = "nightly: tests/run kernel"]
fn leftovers_of_the_dead_client_are_unmapped() {
    on_the_kernel(|kernel| {
        let node = kernel.node(1);
        let (_, others) = node.guest_with(&[(KRBD, DEFAULT)]);
        let (vmid, disks) = node.guest_with(&[(KRBD, DEFAULT), (KRBD, DEFAULT)]);
        assert_eq!(node.pve_start(&[&others[..], &disks].concat()), [0, 0, 0]);
        let dead = node.blocklist_client_of(&disks[0]);
        // The worst case: the start succeeds, but the first write fails.
        assert_eq!(node.pve_start(&disks), [0, 0]);

        let report = node.check(vmid);
        let codes = codes(&report);
        assert!(codes.contains(&"mapping-dead".to_owned()), "{codes:?}");
        assert_eq!(node.preflight(&format!("check {vmid}")).code, 3);

        let ran = node.hook(vmid);
        assert_said(&ran, 0, &[]);
        node.assert_ready(&disks);
        let mapped = node.mapped();
        assert!(mapped.iter().all(|mapping| mapping.client != dead), "{mapped:?}");
        let options: Vec<_> = disks
            .iter()
            .map(|disk| mapped.iter().find(|m| m.spec == disk.spec()).unwrap())
            .collect();
        assert!(options.iter().all(|mapping| !mapping.options.contains("noshare")), "{mapped:?}");
        assert_eq!(
            options[0].client, options[1].client,
            "one client for all, as Proxmox VE has it"
        );
        // The task log must name the cause for anyone who reads it later.
        assert_said(&ran, 0, &["node-client-blocklisted", &dead]);
    });
}

/// A device that is open is never unmapped, whether its client is dead or alive.
#[test]
fn busy_leftovers_are_named_and_left_alone() {
    on_the_kernel(|kernel| {
        let node = kernel.node(1);
        let (vmid, disks) = node.guest_with(&[(KRBD, DEFAULT), (KRBD, DEFAULT)]);
        assert_eq!(node.pve_start(&disks), [0, 0]);
        let holder = node.writer(&disks[0], "mount");
        let before = node.client_of(&disks[0]);
        assert_said(&node.hook(vmid), 4, &["mapping-busy", &holder.to_string(), "python3"]);
        assert!(node.writes(holder));

        let dead = node.blocklist_client_of(&disks[1]);
        assert_eq!(before, dead);
        assert_said(&node.hook(vmid), 3, &["mapping-dead", &holder.to_string(), "python3"]);
        assert_eq!(node.client_of(&disks[0]), before);
        node.must(&format!("kill -0 {holder}"));

        // Once the process has exited, the hook can fix everything.
        node.kill(holder);
        assert_said(&node.hook(vmid), 0, &[]);
        node.assert_ready(&disks);
    });
}

/// Proxmox VE maps a cloud-init image on krbd before it calls the hook, but a manual `repair` runs
/// early enough.
#[test]
#[ignore = "nightly: tests/run kernel"]
fn the_cloudinit_image_is_mapped_before_the_hook() {
    on_the_kernel(|kernel| {
        let node = kernel.node(1);
        let (other, others) = node.guest_with(&[(KRBD, DEFAULT)]);
        let (vmid, mut disks) = node.guest_with(&[(KRBD, DEFAULT)]);
        disks.insert(0, disk(KRBD, format!("vm-{vmid}-cloudinit")));
        kernel.image(&disks[0], DEFAULT);
        node.guest(
            vmid,
            &format!(
                "ide2: ceph-krbd:vm-{vmid}-cloudinit,media=cdrom\nscsi0: \
                    ceph-krbd:vm-{vmid}-disk-0\n"
            ),
        );
        assert_eq!(node.pve_start(&others), [0]);
        node.run_guest(other, &others[0]);
        node.blocklist_client_of(&others[0]);
        assert_eq!(node.pve_start(&disks), [108, 108]);
        let check = node.preflight(&format!("check {vmid}"));
        assert!(check.code == 3 && check.stdout.contains("cloudinit-before-hook"), "{check:#?}");
        let ran = node.preflight(&format!("repair {vmid} --yes"));
        assert_eq!(ran.code, 0, "{ran:#?}");
        // Proxmox VE maps the cloud-init image, then the hook runs, then Proxmox VE uses the disks.
        assert_eq!(node.pve_start(&disks[..1]), [0]);
        assert_said(&node.hook(vmid), 0, &[]);
        node.assert_ready(&disks);
    });
}
