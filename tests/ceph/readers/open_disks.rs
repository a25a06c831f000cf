//! What a process has open may differ from its guest's config and from its own command line.

use super::{Job, Open, Vm, fill, new_name, node_with_image, signal, url, writers_record};
use crate::common::node::{DEFAULT, alarms, finding};
use crate::common::{HANG, succeed, wait_until};
use crate::watch::{Watcher, watchers};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use std::process::Command;

impl Vm<'_> {
    pub(super) fn ask(&self, command: &str, arguments: &Value) {
        succeed(self.tool("ask").args([command, &arguments.to_string()]));
    }

    fn add_line(&self, image: &str) {
        let config = format!("/etc/pve/nodes/pve1/qemu-server/{}.conf", self.vmid);
        let name = image.trim_start_matches("rbd/");
        self.node.append(&config, &format!("scsi1: ceph-librbd:{name}\n"));
    }

    /// Adds scsi1 to the config and to the running QEMU.
    fn hot_plug(&self, image: &str) {
        let name = image.trim_start_matches("rbd/");
        let file =
            json!({ "driver": "rbd", "pool": "rbd", "image": name, "conf": self.node.lab.conf() });
        let node = json!({ "driver": "raw", "node-name": "drive-scsi1", "file": file });
        self.ask("blockdev-add", &node);
        let device = json!({ "driver": "scsi-hd", "bus": "virtioscsi0.0", "scsi-id": 1,
            "drive": "drive-scsi1", "id": "scsi1", "werror": "stop", "rerror": "stop" });
        self.ask("device_add", &device);
        self.add_line(image);
    }

    /// Starts a slow copy of an image, and waits until it has opened the image.
    fn convert(&self, image: &str, arguments: &[&str]) -> Job {
        let before = watchers(self.node, image).len();
        let mut convert = Command::new("qemu-img");
        let job = Job::start(self.node, convert.args(["convert", "-r", "1k"]).args(arguments));
        wait_until("the copy to begin", HANG, || watchers(self.node, image).len() > before);
        job
    }

    /// Starts a slow export of an image.
    fn export(&self, image: &str) -> Job {
        let out = self.node.path("/out.vmdk");
        self.convert(image, &[&url(self.node, image), "-O", "vmdk", out.to_str().unwrap()])
    }

    fn filled_image(&self) -> String {
        let image = new_name();
        self.node.image(&image, DEFAULT);
        fill(self.node, &image);
        image
    }
}

#[test]
fn the_source_of_a_copy_is_a_reader_and_its_target_is_not() {
    let (node, target) = node_with_image(DEFAULT);
    let restored = Vm::new(&node, &target, "");
    let source = restored.filled_image();
    let (from, to) = (url(&node, &source), url(&node, &target));
    let mut copy = restored.convert(&target, &["-S", "0", &from, &to, "-n", "-O", "raw"]);
    restored.assert_refused("in-use-elsewhere");

    let mut exported = Vm::new(&node, &source, "");
    let hook = exported.hook("pre-start");
    exported.assert_allowed(&hook);
    assert!(hook.stderr.contains("will be inconsistent"), "{hook:?}");
    exported.run_and_use(Open::Writing);
    assert_eq!(copy.0.try_wait().unwrap(), None);
}

#[test]
fn a_disk_that_qemu_has_never_opened_is_not_dead() {
    let (node, image) = node_with_image(DEFAULT);
    let vm = Vm::new(&node, &image, "").start(Open::Writing);
    let added = vm.filled_image();
    vm.add_line(&added);
    let report = node.check(vm.vmid);
    assert_eq!(alarms(&report), ["disk-dropped"], "{report:#}");
    assert_eq!(finding(&report, "disk-dropped")["disk"], "scsi1");
    assert_eq!(node.run(["check", &vm.vmid.to_string()]).code, 0);

    // The watcher takes another program's client for QEMU's, and then that client is fenced.
    let copy = vm.export(&added);
    let watcher = Watcher::with(&node, "1", &[]);
    watcher.looks(2);
    let client = watchers(&node, &added).remove(0);
    drop(copy);
    wait_until("Ceph to drop the watch", HANG, || watchers(&node, &added).is_empty());
    watcher.looks(3);
    node.lab.ceph(&["osd", "blocklist", "add", &client, "60"]);
    watcher.looks(3);
    assert_eq!(watcher.told("disk-dead"), Vec::<Value>::new());

    // The line of a disk that QEMU has open now names another image.
    let other = new_name();
    node.image(&other, DEFAULT);
    node.vm(vm.vmid, &format!("scsi0: ceph-librbd:{}\n", other.trim_start_matches("rbd/")));
    assert_eq!(alarms(&node.check(vm.vmid)), ["disk-dropped"]);

    signal(vm.qemu.unwrap(), Signal::SIGSTOP);
    let silent = node.check(vm.vmid);
    signal(vm.qemu.unwrap(), Signal::SIGCONT);
    finding(&silent, "disk-dead");
}

#[test]
fn a_hot_plugged_disk_has_an_owner_and_can_be_dead() {
    let (node, image) = node_with_image(DEFAULT);
    let mut owner = Vm::new(&node, &image, "");
    owner.run_qemu(Open::Idle);
    let volume = owner.filled_image();
    owner.hot_plug(&volume);
    let stale = Vm::new(&node, &volume, "");
    stale.assert_refused(&format!("Guest {} on this node is using the disk", owner.vmid));
    stale.assert_refused(&format!("`scsi0` in the config of guest {} is stale", stale.vmid));

    let write = json!({ "command-line": "qemu-io -d scsi1 \"write -P 1 0 4k\"" });
    owner.ask("human-monitor-command", &write);
    node.lab.ceph(&["osd", "blocklist", "add", &watchers(&node, &volume)[0], "600"]);
    wait_until("Ceph to drop the watch", HANG, || watchers(&node, &volume).is_empty());
    assert_eq!(finding(&node.check(owner.vmid), "disk-dead")["disk"], "scsi1");

    // Another program's watch does not hide that.
    let mut nbd = Command::new("qemu-nbd");
    nbd.args(["-r", "-f", "raw", "-k"]).arg(node.path("/nbd")).arg(url(&node, &volume));
    let _reader = Job::start(&node, &mut nbd);
    wait_until("the reader to open the image", HANG, || !watchers(&node, &volume).is_empty());
    finding(&node.check(owner.vmid), "disk-dead");
}

#[test]
fn the_target_of_a_live_clone_belongs_to_the_vm_that_copies() {
    let (node, image) = node_with_image(DEFAULT);
    let source = Vm::new(&node, &image, "").start(Open::Writing);
    let target = new_name();
    node.image(&target, DEFAULT);
    let mirror = json!({ "device": "drive-scsi0", "target": url(&node, &target), "format": "raw",
        "mode": "existing", "sync": "full" });
    source.ask("drive-mirror", &mirror);
    Vm::new(&node, &target, "").assert_refused(&format!("guest {})", source.vmid));
    source.writes();
}

#[test]
fn a_hot_plugged_disk_is_recorded_with_its_process_and_stays_so() {
    let (node, image) = node_with_image(DEFAULT);
    let mut vm = Vm::new(&node, &image, "");
    vm.run_qemu(Open::Idle);
    let added = vm.filled_image();
    vm.hot_plug(&added);
    assert_eq!(vm.hook("post-start").code, 0);
    let record = writers_record(&node, &added);
    assert!(record.contains(&format!("\"pid\":{}", vm.qemu.unwrap())), "{record}");
    // QEMU is not asked a second time.
    std::fs::remove_file(node.path(&format!("/run/qemu-server/{}.qmp", vm.vmid))).unwrap();
    assert_eq!(vm.hook("post-start").code, 0);
    assert_eq!(writers_record(&node, &added), record);
}

#[test]
fn an_overlay_without_a_record_is_a_reader() {
    let (node, image) = node_with_image(DEFAULT);
    let mut overlay = Vm::new(&node, &image, ",snapshot=1\nmachine: pc-i440fx-9.2");
    overlay.run_qemu(Open::Overlay);
    Vm::new(&node, &image, "").start(Open::Writing);
    overlay.writes();
}

/// Only `query-block` could tell this edited line from a dead disk.
#[test]
fn no_disk_is_called_dead_because_qemu_was_not_asked() {
    let (node, image) = node_with_image(DEFAULT);
    let vm = Vm::new(&node, &image, "").start(Open::Writing);
    let pool = format!("silent{}", vm.vmid);
    let other = new_name();
    node.image(&other, DEFAULT);
    // Nothing listens on this port.
    node.storage(&pool, &format!("pool {pool}; monhost 127.0.0.1:1"));
    let edited = format!("scsi0: ceph-librbd:{}\n", other.trim_start_matches("rbd/"));
    node.vm(vm.vmid, &format!("{edited}scsi1: {pool}:vm-{}-disk-1\n", vm.vmid));
    let report = node.check(vm.vmid);
    let is_about_edit = |code: &&str| ["disk-dead", "disk-dropped"].contains(code);
    assert_eq!(alarms(&report).into_iter().find(is_about_edit), None, "{report:#}");
    node.vm(vm.vmid, &edited);
    let report = node.check(vm.vmid);
    assert_eq!(alarms(&report), ["disk-dropped"], "{report:#}");
}

/// A backup puts a filter on top of the drive, and QEMU opens that filter for writing.
#[test]
fn a_backup_makes_no_writer_of_a_reader_and_no_reader_of_a_writer() {
    for (open, rest, is_reader) in [
        (Open::ReadOnly, ",ro=1", true),
        (Open::ReadOnlyNode, ",ro=1", true),
        (Open::Overlay, ",snapshot=1\nmachine: pc-i440fx-9.2", true),
        // Its config was edited after the start.
        (Open::Idle, ",ro=1", false),
    ] {
        let (node, image) = node_with_image(DEFAULT);
        let mut other = Vm::new(&node, &image, rest);
        other.run_qemu(open);
        let job = json!({ "job-id": "j", "device": "drive-scsi0", "sync": "none", "format": "qcow2",
            "target": node.path("/backup.qcow2") });
        other.ask("drive-backup", &job);
        assert!(succeed(other.tool("ask").arg("query-block")).contains("copy-before-write"));
        let vm = Vm::new(&node, &image, "");
        if is_reader {
            vm.start(Open::Writing);
        } else {
            vm.assert_refused("in-use-elsewhere");
        }
    }
}
