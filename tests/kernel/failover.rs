//! HA recovers a guest from a node that has lost power.

use crate::assert_said;
use crate::common::guest::{TOOLS, rom};
use crate::common::kernel::{Disk, KRBD, KernelNode, LIBRBD, on_the_kernel, say};
use crate::common::node::{DEFAULT, Ran};
use crate::common::wait_until;
use std::time::{Duration, Instant};

/// The timeout for an emulated guest in an emulated node.
const SOON: Duration = Duration::from_mins(4);

/// Starts QEMU on a krbd and a librbd disk, and waits until the guest has written to both.
fn run_qemu(node: KernelNode, vmid: u32, disks: &[Disk]) {
    let rom = rom();
    node.must(&format!(
        "{TOOLS}/run {vmid} {rom} drive none stop {} \
            rbd:{}:conf=/etc/pve/ceph.conf:id=admin:\
            keyring=/etc/pve/priv/ceph/ceph-librbd.keyring &&
         cat /var/run/qemu-server/{vmid}.pid >>/run/lab-holders",
        node.device(&disks[0]),
        disks[1].spec()
    ));
    wait_until("the guest to write", SOON, || {
        let log = node.must(&format!("cat /run/lab-guest.{vmid}"));
        log.contains("disk 0 ") && log.contains("disk 1 ")
    });
    // An emulated guest would take the node's only processor from the hook.
    node.must(&format!("{TOOLS}/ask {vmid} stop"));
}

/// Runs the hook below HA's resource manager.
fn hook_by_ha(node: KernelNode, vmid: u32) -> Ran {
    node.run(&format!(
        "bash -c 'exec -a pve-ha-lrm sh -c \"rbd-preflight hook {vmid} pre-start; exit\"'"
    ))
}

#[test]
fn only_a_start_by_ha_skips_the_second_check() {
    on_the_kernel(|kernel| {
        let (node, lost) = (kernel.node(1), kernel.node(2));
        for each in [node, lost] {
            // The long timeouts let even a slow machine read the images.
            let settings = "connect_timeout: 60\ncheck_deadline: 90\ndeadline: 280\n";
            each.put("/etc/rbd-preflight/config.yaml", settings);
        }
        let (vmid, disks) = node.guest_with(&[(KRBD, DEFAULT), (LIBRBD, DEFAULT)]);
        let (asked_for, other) = node.guest_with(&[(KRBD, DEFAULT)]);
        let (_, unattached) = node.guest_with(&[(KRBD, DEFAULT)]);
        for disk in [&other[0], &unattached[0]] {
            lost.must(&format!("{} --options noshare", disk.rbd("map")));
        }
        lost.guest(vmid, &node.must(&format!("cat /etc/pve/qemu-server/{vmid}.conf")));
        assert_eq!(lost.pve_start(&disks[..1]), [0]);
        run_qemu(lost, vmid, &disks);
        let owners = Vec::from_iter(disks.iter().map(|disk| kernel.lock_owner(disk).unwrap()));
        kernel.is_dead(&owners[1]);
        lost.crash();
        wait_until("the watches are gone", SOON, || {
            disks
                .iter()
                .chain(&other)
                .chain(&unattached)
                .all(|disk| kernel.watchers(disk).is_empty())
        });

        let ran = node.hook(asked_for);
        assert_said(&ran, 0, &["found: scsi0: a client that seems to be gone", "done: break"]);
        node.unmap(&other);

        let owner = kernel.lock_owner(&unattached[0]).unwrap();
        let begun = Instant::now();
        assert_eq!(node.pve_start(&unattached), [0]);
        let alone = begun.elapsed();
        assert!(kernel.blocklisted().contains(&owner), "a map without the hook fences it too");
        node.unmap(&unattached);

        // Ceph has a network of its own, and no image has a record.
        node.must("sed -i s/10.77.0.3/10.78.0.3/ /etc/pve/.members");
        let ran = hook_by_ha(node, vmid);
        say(&format!("the hook took {:.1?}, and the map without it {alone:.1?}", ran.took));
        assert_said(&ran, 0, &["1 mapped"]);
        for words in ["checking again", "second check", "a client that seems"] {
            assert!(!ran.stderr.contains(words), "{words}: {ran:#?}");
        }
        assert_eq!(kernel.lock_owner(&disks[0]), Some(node.client_of(&disks[0])), "{ran:#?}");
        assert_eq!(kernel.lock_owner(&disks[1]), None, "{ran:#?}");
        assert!(owners.iter().all(|owner| kernel.blocklisted().contains(owner)));
        run_qemu(node, vmid, &disks);
    });
}
