//! Manual starts with `start`. A fake `qm` maps the disks as Proxmox VE does: in order, with one
//! attempt each.

use crate::common::kernel::{Disk, KRBD, KernelNode, on_the_kernel};
use crate::common::node::DEFAULT;
use serde_json::Value;

/// Installs a fake `qm start` that maps on the real kernel, and fails with Proxmox VE's own message
/// if a map fails. The shell code in `before` runs first and can inject a failure.
fn qm(node: &KernelNode<'_>, vmid: u32, disks: &[Disk], before: &str) {
    let map = |disk: &Disk| {
        format!(
            "test -b {} || {} >/dev/null 2>&1 || {{ echo \"can't map rbd volume vm-516-disk-0: \
                rbd: sysfs write failed\" >&2; exit 255; }}",
            node.device(disk),
            disk.rbd("map")
        )
    };
    let maps: Vec<String> = disks.iter().map(map).collect();
    let guest = format!(
        "setsid /usr/bin/python3 -I -S /usr/local/lib/lab-holder.py {} -id {vmid} </dev/null \
            >/dev/null 2>&1 &
         echo $! | tee -a /run/lab-holders >/var/run/qemu-server/{vmid}.pid",
        node.device(&disks[0])
    );
    node.stand_in(
        "qm",
        &format!(
            "[ \"$1 $2\" = 'start {vmid}' ] || exit 2\n{before}\n{}\n{guest}",
            maps.join("\n")
        ),
    );
}

/// Runs `start` and returns its exit code and JSON report.
fn start(node: &KernelNode<'_>, vmid: u32, arguments: &str) -> (i32, Value) {
    let ran = node.run(&format!(
        "PATH=/run/lab-path:$PATH rbd-preflight start {vmid} --yes --json {arguments}"
    ));
    let told =
        serde_json::from_str(&ran.stdout).unwrap_or_else(|error| panic!("{error}: {ran:#?}"));
    (ran.code, told)
}

fn failures(told: &Value) -> Vec<Option<String>> {
    let tries = told["tries"].as_array().unwrap();
    tries.iter().map(|attempt| attempt["failure"].as_str().map(str::to_owned)).collect()
}

/// No hook is attached. `start` by itself works around the dead client that another guest keeps in
/// use.
#[test]
#[ignore = "nightly: tests/run kernel"]
fn start_ends_the_incident() {
    on_the_kernel(|kernel| {
        let node = kernel.node(1);
        let (other, others) = node.guest_with(&[(KRBD, DEFAULT)]);
        let (vmid, disks) = node.guest_with(&[(KRBD, DEFAULT), (KRBD, DEFAULT)]);
        node.assert_healthy(vmid);
        assert_eq!(node.pve_start(&[&others[..], &disks].concat()), [0, 0, 0]);
        node.run_guest(other, &others[0]);
        node.blocklist_client_of(&disks[0]);
        node.unmap(&disks);
        assert_eq!(node.pve_start(&disks), [108, 108]);
        qm(&node, vmid, &disks, "");
        let (code, told) = start(&node, vmid, "");
        assert_eq!(
            (code, &told["started"], failures(&told)),
            (0, &true.into(), vec![None]),
            "{told:#}"
        );
        let ran = node.preflight(&format!("start {vmid} --yes"));
        assert!(ran.code == 0 && ran.stdout.contains("is already running"), "{ran:#?}");
    });
}

/// A start that fails twice for unrelated reasons is retried, without any unnecessary changes.
#[test]
#[ignore = "nightly: tests/run kernel"]
fn start_tries_again() {
    on_the_kernel(|kernel| {
        let node = kernel.node(1);
        let (vmid, disks) = node.guest_with(&[(KRBD, DEFAULT)]);
        let spoil = "n=$(cat /run/tries 2>/dev/null || echo 0); echo $((n+1)) >/run/tries
             [ $n -ge 2 ] || { echo 'start failed: QEMU exited with code 1' >&2; exit 255; }";
        node.must("rm -f /run/tries");
        qm(&node, vmid, &disks, spoil);
        let (code, told) = start(&node, vmid, "--tries 4");
        assert_eq!(code, 0, "{told:#}");
        let failed = failures(&told);
        assert_eq!(failed.len(), 3, "{told:#}");
        assert!(
            failed[0].as_ref().is_some_and(|why| why.contains("QEMU exited with code 1")),
            "{told:#}"
        );
        assert_eq!(kernel.features(&disks[0]), DEFAULT.split(',').collect::<Vec<_>>());
    });
}

/// If the start can never succeed, `start` stops at once with the reason and changes nothing.
#[test]
#[ignore = "nightly: tests/run kernel"]
fn start_knows_when_to_stop() {
    on_the_kernel(|kernel| {
        let node = kernel.node(1);
        let (vmid, disks) =
            node.guest_with(&[(KRBD, "layering,exclusive-lock,object-map,fast-diff")]);
        kernel.rbd(&["lock", "add", &disks[0].spec(), "by-hand"]);
        qm(&node, vmid, &disks, "echo 'qm was called' >&2; exit 255");
        let (code, told) = start(&node, vmid, "");
        assert_eq!(code, 3, "{told:#}");
        assert_eq!(
            failures(&told),
            [Some("scsi0: lock-external".to_owned())],
            "qm was not even called: {told:#}"
        );
        assert_eq!(
            kernel.features(&disks[0]),
            ["layering", "exclusive-lock", "object-map", "fast-diff"]
        );
    });
}

/// Another node lost power while it ran the guest. `start` waits until it can break the lock, and
/// breaks it before calling `qm`.
#[test]
#[ignore = "nightly: tests/run kernel"]
fn start_after_a_node_crash() {
    on_the_kernel(|kernel| {
        let (node, lost) = (kernel.node(1), kernel.node(2));
        // The search for the owner runs `rados` for other images, which is slow in emulation.
        kernel.hide_earlier_images();
        let (vmid, disks) = node.guest_with(&[(KRBD, DEFAULT)]);
        assert_eq!(lost.pve_start(&disks), [0]);
        lost.writer(&disks[0], "live");
        let dead = lost.client_of(&disks[0]);
        lost.crash();
        lost.boot();
        assert_eq!(kernel.lock_owner(&disks[0]), Some(dead), "the lock stays");
        qm(&node, vmid, &disks, "");
        let (code, told) = start(&node, vmid, "");
        assert_eq!((code, &told["started"]), (0, &true.into()), "{told:#}");
        assert_eq!(kernel.lock_owner(&disks[0]), Some(node.client_of(&disks[0])));
    });
}
