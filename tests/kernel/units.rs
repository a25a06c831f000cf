//! Tests the package's units under a real systemd, with their full sandbox.

use crate::common::kernel::{KRBD, KernelNode, LIBRBD, on_the_kernel};
use crate::common::node::DEFAULT;
use crate::common::watch_unit::drop_in;
use crate::common::{succeed, tool, wait_until};
use rbd_preflight::flow::deferred_starts::ledger::HookNote;
use std::time::Duration;

const REPOSITORY: &str = env!("CARGO_MANIFEST_DIR");
const WATCH: &str = "rbd-preflight-watch.service";
const SOON: Duration = Duration::from_mins(4);

/// Makes systemd the node's PID 1 and installs the units where the package puts them. The test must
/// crash the node at the end.
pub fn install(node: &KernelNode<'_>) {
    node.with_systemd();
    node.must(&format!(
        "ln -sf /usr/local/bin/rbd-preflight /usr/sbin/
         cp {REPOSITORY}/packaging/*.service {REPOSITORY}/packaging/*.timer /lib/systemd/system/
         systemctl daemon-reload"
    ));
}

/// Starts the watcher with the override from docs/monitoring.md that contains `word`.
pub fn start_watcher(node: &KernelNode<'_>, word: &str) {
    // No mail can leave the lab.
    let lines = drop_in(word).replace("admin@example.org", "root");
    node.put(&format!("/etc/systemd/system/{WATCH}.d/override.conf"), &lines);
    node.must(&format!("systemctl daemon-reload && systemctl start {WATCH}"));
}

/// Asserts that the watcher has never restarted: neither a limit nor its sandbox has killed it.
pub fn assert_watches(node: &KernelNode<'_>) {
    let state =
        node.must(&format!("systemctl is-active {WATCH}; systemctl show -P NRestarts {WATCH}"));
    assert_eq!(state, "active\n0\n", "{}", node.must(&format!("journalctl --no-pager -u {WATCH}")));
}

/// The hook has deferred a guest's start. The service asks Proxmox VE to start the guest, and stays
/// active until Proxmox VE has finished starting all guests. The guest outlives both units.
fn start_what_waited_for_ceph(node: &KernelNode<'_>) {
    let (vmid, _) = node.guest_with(&[(LIBRBD, DEFAULT)]);
    let config = node.must(&format!("cat /etc/pve/qemu-server/{vmid}.conf"));
    node.guest(vmid, &format!("{config}onboot: 1\n"));
    let unit = "rbd-preflight-late-start.service";
    for program in ["qm", "pvesh"] {
        let fake = format!("{REPOSITORY}/tests/fakes/{program}");
        let text = format!("#!/bin/sh\nRBD_PREFLIGHT_ROOT=/./ exec {fake} \"$@\"\n");
        node.put(&format!("/usr/sbin/{program}"), &text);
    }
    // As early in a boot, the job for pve-guests.service is queued and waits for another unit.
    let oneshot = "[Service]\nType=oneshot\nRemainAfterExit=yes\nExecStart=/bin/sh -c";
    let gate = format!("{oneshot} 'until test -e /run/gate; do sleep 1; done'\n");
    node.put("/etc/systemd/system/gate.service", &gate);
    let start_all = format!("[Unit]\nWants=gate.service\nAfter=gate.service\n{oneshot} true\n");
    node.put("/etc/systemd/system/pve-guests.service", &start_all);
    let note = serde_json::json!({ "note": HookNote::default() });
    node.must(&format!(
        "systemctl daemon-reload
         chmod +x /usr/sbin/qm /usr/sbin/pvesh
         mkdir -p /run/rbd-preflight /var/log/pve/tasks/0
         echo '{note}' >/run/rbd-preflight/put-off,{vmid}
         systemctl start --no-block pve-guests.service
         systemctl start {unit}"
    ));
    let said = || node.must(&format!("journalctl --no-pager -u {unit}"));
    wait_until("the guest's start", SOON, || said().contains(&format!("guest {vmid} is running")));
    std::thread::sleep(Duration::from_secs(10));
    node.must(&format!("systemctl is-active {unit} && touch /run/gate"));
    wait_until("the unit's end", SOON, || {
        node.run(&format!("systemctl is-active {unit}")).stdout.trim() == "inactive"
    });
    node.must(&format!("kill -9 $(cat /var/run/qemu-server/{vmid}.pid)"));
}

#[test]
fn units_do_under_systemd_what_they_are_for() {
    on_the_kernel(|kernel| {
        let node = kernel.node(1);
        install(&node);

        // The repair at boot: krbd cannot map an image with journaling.
        let (vmid, disks) = node.guest_with(&[(KRBD, &format!("{DEFAULT},journaling"))]);
        let config = node.must(&format!("cat /etc/pve/qemu-server/{vmid}.conf"));
        node.guest(vmid, &format!("{config}onboot: 1\n"));
        node.must("systemctl start rbd-preflight-boot.service");
        assert!(!kernel.features(&disks[0]).contains(&"journaling".to_owned()));

        start_what_waited_for_ceph(&node);

        let collector = "/var/lib/prometheus/node-exporter";
        node.must(&format!(
            "mkdir -p {collector} && systemctl start rbd-preflight-metrics.service"
        ));
        let ready =
            format!("grep 'vmid=\"{vmid}\".*verdict=\"ready\"}} 1' {collector}/rbd-preflight.prom");
        node.must(&ready);

        // Postfix, as on Proxmox VE: its sendmail switches to another group and writes below /var.
        succeed(tool("mail").arg("install"));
        node.must(&format!(
            ". /etc/os-release; tar -xf {REPOSITORY}/target/mail-$VERSION_CODENAME/files.tar \
                -C / --numeric-owner --keep-directory-symlink && postfix start"
        ));
        assert_eq!(node.pve_start(&disks), [0]);
        node.run_guest(vmid, &disks[0]);
        start_watcher(&node, "RBD_PREFLIGHT_MAIL");
        wait_until("the watcher's first look", SOON, || {
            node.run(&format!("test -s {collector}/rbd-preflight-watch.prom")).code == 0
        });
        kernel.blocklist(&node.client_of(&disks[0]));
        wait_until("the journal to have it", SOON, || {
            node.must("journalctl -q -t rbd-preflight CODE=disk-dead -o cat")
                .contains(&vmid.to_string())
        });
        wait_until("the mail", SOON, || node.run("grep '^Subject: pve1: ' /var/mail/*").code == 0);
        assert_watches(&node);
        node.must(&format!("systemctl stop {WATCH}"));
        node.crash();
    });
}
