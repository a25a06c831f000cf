//! If no start follows the hook, the disks that it mapped are unmapped, so that another node can
//! open them at once.

use crate::assert_said;
use crate::common::kernel::{Disk, KRBD, Kernel, on_the_kernel};
use crate::common::node::DEFAULT;
use crate::common::wait_until;
use std::time::Duration;

const WITH_STAND_IN: &str = "PATH=/run/lab-path:$PATH";

/// Creates a guest on pve1 with two disks. Instead of mapping the second, `rbd` runs `instead`.
fn second_disk_fails(kernel: &Kernel, instead: &str) -> (u32, Vec<Disk>) {
    let node = kernel.node(1);
    let (vmid, disks) = node.guest_with(&[(KRBD, DEFAULT), (KRBD, DEFAULT)]);
    node.stand_in(
        "rbd",
        &format!(
            "case \" $* \" in *' map '*{}*) {instead};; esac\nexec /usr/bin/rbd \"$@\"",
            disks[1].image
        ),
    );
    (vmid, disks)
}

/// Moves the guest to the other node as the HA manager would, and asserts that it starts there.
fn assert_starts_on_the_other_node(kernel: &Kernel, vmid: u32, disks: &[Disk]) {
    let (here, there) = (kernel.node(1), kernel.node(2));
    assert!(here.mapped().is_empty(), "{:?}", here.mapped());
    let config = here.must(&format!("cat /etc/pve/nodes/pve1/qemu-server/{vmid}.conf"));
    here.must(&format!(
        "cd /etc/pve/nodes && mkdir -p pve2/qemu-server && mv pve1/qemu-server/{vmid}.conf \
            pve2/qemu-server/"
    ));
    there.guest(vmid, &config);
    let ran = there.hook(vmid);
    assert_said(&ran, 0, &["continuing with the start"]);
    assert!(!ran.stderr.contains("checking again for"), "the disks were free: {ran:#?}");
    there.assert_ready(disks);
    there.unmap(disks);
}

#[test]
fn after_a_refusal() {
    on_the_kernel(|kernel| {
        let node = kernel.node(1);
        let (vmid, disks) =
            second_disk_fails(kernel, "echo 'rbd: map failed: (22) Invalid argument' >&2; exit 22");
        let ran = node.run(&format!("{WITH_STAND_IN} rbd-preflight hook {vmid} pre-start"));
        assert_said(&ran, 3, &["map-failed", "done: unmap /dev/rbd"]);
        assert_starts_on_the_other_node(kernel, vmid, &disks);
    });
}

#[test]
#[ignore = "nightly: tests/run kernel"]
fn after_a_deadline() {
    on_the_kernel(|kernel| {
        let node = kernel.node(1);
        let (vmid, disks) = second_disk_fails(kernel, "exec sleep 98765");
        node.put("/etc/rbd-preflight/config.yaml", "deadline: 30\ncommand_timeout: 8\n");
        let ran = node.run(&format!("{WITH_STAND_IN} rbd-preflight hook {vmid} pre-start"));
        assert_ne!(ran.code, 0, "{ran:#?}");
        assert_starts_on_the_other_node(kernel, vmid, &disks);
    });
}

/// The guest's own script runs before anything is mapped. Proxmox VE sees its output and its exit
/// code.
#[test]
#[ignore = "nightly: tests/run kernel"]
fn after_an_earlier_hookscript_that_fails() {
    on_the_kernel(|kernel| {
        let node = kernel.node(1);
        let (vmid, disks) = node.guest_with(&[(KRBD, DEFAULT), (KRBD, DEFAULT)]);
        node.put("/var/lib/vz/snippets/old.sh", "#!/bin/sh\necho \"why: $*\"\nexit 7\n");
        node.must("chmod 755 /var/lib/vz/snippets/old.sh");
        let ran = node.preflight(&format!("hook --earlier local:snippets/old.sh {vmid} pre-start"));
        node.must("rm /var/lib/vz/snippets/old.sh");
        assert_eq!(
            (ran.code, ran.stdout.trim()),
            (7, format!("why: {vmid} pre-start").as_str()),
            "{ran:#?}"
        );
        assert_starts_on_the_other_node(kernel, vmid, &disks);
    });
}

/// Starts a hook that maps the first disk and hangs on the second, then sends it a signal.
fn ended_by(kernel: &Kernel, signal: &str) -> (u32, Vec<Disk>) {
    let node = kernel.node(1);
    let (vmid, disks) = second_disk_fails(kernel, "exec sleep 98765");
    let hook = node.spawn(&format!(
        "{WITH_STAND_IN} rbd-preflight hook {vmid} pre-start & echo $! >/run/lab-hook; wait $!"
    ));
    wait_until("the first disk is mapped", Duration::from_mins(1), || node.mapped().len() == 1);
    node.must(&format!("kill -{signal} $(cat /run/lab-hook)"));
    let ran = hook.join().unwrap();
    assert!(ran.code > 128, "{ran:#?}");
    (vmid, disks)
}

#[test]
#[ignore = "nightly: tests/run kernel"]
fn after_a_signal() {
    on_the_kernel(|kernel| {
        let (vmid, disks) = ended_by(kernel, "TERM");
        assert_starts_on_the_other_node(kernel, vmid, &disks);
    });
}

/// The next run on the node finds the device through the killed run's record, even if the guest has
/// moved to another node by then.
#[test]
#[ignore = "nightly: tests/run kernel"]
fn after_a_kill_and_another_run() {
    on_the_kernel(|kernel| {
        let node = kernel.node(1);
        let (vmid, disks) = ended_by(kernel, "KILL");
        assert_eq!(node.mapped().len(), 1);
        let (other, _) = node.guest_with(&[(KRBD, DEFAULT)]);
        assert_said(&node.hook(other), 0, &["done: unmap /dev/rbd"]);
        let mapped = node.mapped();
        assert!(
            mapped.iter().all(|mapping| !disks.iter().any(|disk| disk.spec() == mapping.spec)),
            "{mapped:?}"
        );
        // The other guest is not started after its hook either.
        let ran = node.preflight("repair --all --yes");
        assert!(ran.stderr.contains("done: unmap /dev/rbd"), "{ran:#?}");
        assert_starts_on_the_other_node(kernel, vmid, &disks);
    });
}
