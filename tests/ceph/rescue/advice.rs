//! What `check` and the watcher say of a real QEMU's disks, and whether that holds.

use super::Guest;
use crate::common::guest::{Started, USUAL};
use crate::common::node::{finding, new_vmid};
use crate::common::watch_unit::SEES_QEMUS_CLIENTS;
use crate::common::{HANG, wait_until};
use crate::watch::Watcher;
use serde_json::{Value, json};
use std::process::Stdio;
use std::time::UNIX_EPOCH;

impl Guest {
    fn wait_until_unwatched(&self, image: &str) {
        wait_until("Ceph to drop its watch", HANG, || {
            self.node.lab.rbd_json(&["status", image])["watchers"] == json!([])
        });
    }

    /// Returns the remedies of the dead disks.
    fn remedies(&self) -> Vec<Value> {
        let report = self.node.check(self.vmid);
        // If no disk is dead, this fails and shows the report.
        finding(&report, "disk-dead");
        let findings = report["findings"].as_array().unwrap().iter();
        findings.filter(|it| it["code"] == "disk-dead").map(|it| it["remedy"].clone()).collect()
    }
}

/// Its EFI disk alone could be rescued, but the guest has seen the errors of the other.
#[test]
fn a_guest_that_does_not_pause_is_not_told_to_pause_for_its_efi_disk() {
    let guest = Guest::start(1, Started { errors: "default", ..USUAL });
    guest.node.lift_time_limits();
    guest.fence();
    [&guest.images[0], &guest.efi].iter().for_each(|image| guest.wait_until_unwatched(image));
    wait_until("the guest to see an error", HANG, || guest.log().contains("error"));
    let remedies = guest.remedies();
    assert!(remedies.len() == 2 && remedies[0] == remedies[1], "{remedies:#?}");
    assert!(remedies[0]["text"].as_str().unwrap().starts_with("shut the guest down"));
    assert_eq!(remedies[0]["commands"], json!([]));

    guest.ask("stop", json!({}));
    guest.assert_refused("the guest has seen the errors");
    assert_eq!(guest.remedies(), remedies);
}

/// A live disk move leaves Proxmox's filter `zeroinit` above the image, and its child is not called
/// `file`. Neither is that of `blkdebug`, which Debian's QEMU has.
#[test]
fn a_disk_below_a_filter_is_rescued() {
    let guest = Guest::start(1, Started { form: "filtered", ..USUAL });
    guest.fence_until_paused();
    guest.wait_until_unwatched(&guest.images[0]);
    let report = guest.node.check(guest.vmid);
    let commands = &finding(&report, "guest-paused")["remedy"]["commands"];
    assert_eq!(*commands, json!([format!("rbd-preflight rescue {}", guest.vmid)]));
    guest.assert_rescued();
    guest.assert_whole();
}

/// Another program of this node has the data disk open too, as a backup would.
#[test]
fn the_watcher_reports_a_guest_that_was_fenced_before_its_first_look() {
    let guest = Guest::start(1, USUAL);
    guest.fence_until_paused();
    [&guest.images[0], &guest.efi].iter().for_each(|image| guest.wait_until_unwatched(image));
    let owner = guest.node.lab.rbd_json(&["lock", "ls", &guest.images[0]])[0]["address"].clone();
    // `rbd watch` exits when its stdin is closed.
    let mut other = guest.node.lab.command("rbd");
    other.args(["--conf", &guest.node.lab.conf(), "watch", &guest.images[0]]);
    let mut other = other.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
    wait_until("the other program's watch", HANG, || {
        guest.node.lab.rbd_json(&["status", &guest.images[0]])["watchers"] != json!([])
    });
    assert_eq!(guest.remedies().len(), 2);

    // As shipped, the watcher cannot tell that program's watch from QEMU's. docs/monitoring.md
    // names this gap, and the drop-in that closes it.
    let shipped = Watcher::with(&guest.node, "1", &[]);
    shipped.tells("disk-dead", 1);
    shipped.looks(2);
    assert_eq!(shipped.tells("disk-dead", 1)[0]["disk"], "efidisk0");
    shipped.end();

    let watcher = Watcher::with_drop_in(&guest.node, "1", SEES_QEMUS_CLIENTS);
    let dead = watcher.tells("disk-dead", 2);
    let of_data = dead.iter().find(|event| event["disk"] == "scsi0").unwrap();
    assert_eq!(of_data["client"], owner, "{dead:#?}");
    drop(other.stdin.take());
    other.wait().unwrap();

    // The EFI disk's lock stays with its fenced client, because the guest does not write there.
    guest.assert_rescued();
    watcher.tells("disk-dead", 4);
    watcher.looks(3);
    watcher.tells("disk-dead", 4);
}

/// The source's QEMU writes the disk of the clone, whose config is locked meanwhile.
#[test]
fn the_target_of_a_live_clone_is_told_to_wait_for_its_task() {
    let source = Guest::start(1, USUAL);
    let (node, clone) = (&source.node, new_vmid());
    let volume = source.images[0].replace("rbd/", "ceph-librbd:");
    node.vm(clone, &format!("lock: clone\nscsi0: {volume}\n"));
    // Any living process can stand for the task's worker.
    let pid = source.pid().unwrap();
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
    let started = stat.rsplit_once(") ").unwrap().1.split(' ').nth(19).unwrap();
    let started: u64 = started.parse().unwrap();
    let upid =
        format!("UPID:pve1:{pid:08X}:{started:08X}:67000000:qmclone:{}:root@pam:", source.vmid);
    let metrics = || node.run(["check", "--all", "--prometheus"]).stdout;

    node.write("/var/log/pve/tasks/active", &format!("{upid} 0\n"));
    let report = node.check(clone);
    let remedy = &finding(&report, "in-use-elsewhere")["remedy"];
    let advice =
        format!("wait for the task `qmclone` of guest {} to end, and check again", source.vmid);
    assert_eq!((&remedy["text"], &remedy["commands"]), (&json!(advice), &json!([])), "{report:#}");
    assert_eq!(report["verdict"], "refused");
    assert!(
        metrics()
            .contains(&format!(r#"vmid="{clone}",node="pve1",kind="qemu",code="task-running""#))
    );
    let repair = node.run(["repair", &clone.to_string(), "--yes"]);
    assert!(repair.stdout.contains(&advice), "{repair:#?}");

    // The task has ended just now, or while the node's clock was eight hours ahead.
    for ahead in [0, 8 * 3600] {
        let end = UNIX_EPOCH.elapsed().unwrap().as_secs() + ahead;
        node.write("/var/log/pve/tasks/active", &format!("{upid} 1 {end:08X} OK\n"));
        let report = node.check(clone);
        assert_ne!(finding(&report, "in-use-elsewhere")["remedy"]["text"], advice, "{ahead}");
        assert!(!metrics().contains("task-running"));
    }
    source.assert_whole();
}
