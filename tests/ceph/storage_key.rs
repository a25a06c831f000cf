//! Starts in which QEMU reaches a disk in another way than `rbd` does, above all with another key.
//! Each VM is started twice by the stand-in for `qm`, with a real QEMU: as a twin without the hook,
//! and with it. The hook must refuse only what fails anyway.

mod by_conf;
mod monitor_down;

use crate::advice::{lab_without_cephx, run_all};
use crate::common::guest::rom;
use crate::common::node::{DEFAULT, Node, Ran, finding, new_vmid, program};
use crate::common::{HANG, Lab, executable, wait_until};
use regex::Regex;

const KEYRING: &str = "/etc/pve/priv/ceph/ceph-librbd.keyring";
const NEW: &str = "machine: pc-i440fx-10.0\n";
const OLD: &str = "machine: pc-i440fx-9.2\n";
const HOOK: &str = "hookscript: local:snippets/hook\n";
/// Proxmox VE's own check accepts this keyring, but Ceph cannot decode its key.
const UNREADABLE: &str = "[client.admin]\n\tkey = abcd==\n";
const WARNING: &str = "the key of the storage ceph-librbd is missing or rejected, so backups \
    and snapshots will fail";

/// Returns a node whose ceph.conf finds keys where Proxmox VE's does.
fn node_on(lab: Lab) -> Node {
    let node = Node::on(lab);
    let conf = std::fs::read_to_string(node.lab.conf()).unwrap();
    let of_lab = format!("{}/keyring.$id", node.lab.directory().display());
    let of_node = node.path("/etc/pve/priv/$cluster.$name.keyring");
    node.write("/etc/pve/ceph.conf", &conf.replace(&of_lab, of_node.to_str().unwrap()));
    node.write("/etc/rbd-preflight/config.yaml", "watcher_grace: 0\n");
    std::os::unix::fs::symlink(rom(), node.path("/fakes.rom")).unwrap();
    let hook = format!("#!/bin/sh\nexec {} hook \"$@\"\n", program());
    executable(&node.path("/var/lib/vz/snippets/hook"), &hook);
    node
}

/// Returns a keyring for a user, with a key that the cluster does not have for that user.
fn old_key(node: &Node, user: &str) -> String {
    let other = std::fs::read_to_string(node.lab.keyring("reader")).unwrap();
    other.replace("client.reader", &format!("client.{user}"))
}

fn node_with_old_key() -> Node {
    let node = node_on(Lab::shared());
    node.write(KEYRING, &old_key(&node, "admin"));
    node
}

fn node_without_keyring() -> Node {
    let node = node_on(Lab::shared());
    std::fs::remove_file(node.path(KEYRING)).unwrap();
    node
}

fn install_pve_storage(node: &Node, version: &str) {
    let status = format!("Package: libpve-storage-perl\nVersion: {version}\n");
    node.write("/var/lib/dpkg/status", &status);
}

/// A VM, which is stopped when this is dropped.
struct Vm<'a> {
    node: &'a Node,
    vmid: u32,
}

impl<'a> Vm<'a> {
    /// `rest` follows the line of scsi0. Each `IMAGE-NAME` in it stands for an image of the VM.
    fn new(node: &'a Node, storage: &str, rest: &str) -> Self {
        let vmid = new_vmid();
        let config = format!("scsi0: {storage}:IMAGE-disk-0\n{rest}");
        let config = config.replace("IMAGE", &format!("vm-{vmid}"));
        for image in Regex::new(&format!(r"vm-{vmid}-[\w-]+")).unwrap().find_iter(&config) {
            node.image(&format!("rbd/{}", image.as_str()), DEFAULT);
        }
        node.vm(vmid, &config);
        Self { node, vmid }
    }

    fn hooked(node: &'a Node, storage: &str, rest: &str) -> Self {
        Self::new(node, storage, &format!("{rest}{HOOK}"))
    }

    fn image(&self) -> String {
        format!("rbd/vm-{}-disk-0", self.vmid)
    }

    /// Returns the output of `qm`, which must succeed.
    #[track_caller]
    fn start(&self) -> String {
        let Ran { code, stdout, stderr, .. } = self.node.qm("start", self.vmid);
        assert_eq!(code, 0, "{stdout}{stderr}");
        stdout + &stderr
    }

    /// Starts the VM, and waits until its guest has written. Returns the output of `qm`.
    #[track_caller]
    fn assert_starts(&self) -> String {
        let output = self.start();
        let file = self.node.path(&format!("/run/lab-guest.{}", self.vmid));
        let log = || std::fs::read_to_string(&file).unwrap();
        wait_until("the guest to write", HANG, || log().lines().count() > 3);
        assert!(!log().contains("error"), "{}", log());
        output
    }

    fn hook(&self) -> Ran {
        self.node.run(["hook", &self.vmid.to_string(), "pre-start"])
    }
}

impl Drop for Vm<'_> {
    fn drop(&mut self) {
        // This also ends a VM whose config is still locked.
        self.node.qm("unlock", self.vmid);
        self.node.qm("stop", self.vmid);
    }
}

/// Asserts that such a VM starts with and without the hook, which only warns with this code.
#[track_caller]
fn assert_both_start(node: &Node, storage: &str, rest: &str, code: &str) {
    Vm::new(node, storage, rest).assert_starts();
    let vm = Vm::hooked(node, storage, rest);
    let log = vm.assert_starts();
    let warning = WARNING.replace("ceph-librbd", storage);
    assert!(log.contains(&warning) && log.contains(code), "{rest}{log}");
    assert!(!log.contains("checking again"), "{rest}{log}");
}

/// Asserts that such a VM fails without the hook, and that the hook refuses it with this code.
#[track_caller]
fn assert_both_fail(node: &Node, storage: &str, rest: &str, code: &str) {
    let vm = Vm::new(node, storage, rest);
    let hook = vm.hook();
    assert!(hook.code == 3 && hook.stderr.contains(code), "{rest}{hook:?}");
    let twin = node.qm("start", vm.vmid);
    let is_of_ceph = twin.stderr.contains("rbd error") || twin.stdout.contains("error connecting");
    assert!(twin.code != 0 && is_of_ceph, "{rest}{twin:?}");
}

#[test]
fn a_vm_whose_qemu_finds_another_key_starts_with_a_warning() {
    let node = node_with_old_key();
    assert_both_start(&node, "ceph-librbd", NEW, "cluster-auth-failed");
    // Without OVMF, nothing opens the EFI disk.
    let unused = format!("{NEW}efidisk0: ceph-librbd:IMAGE-disk-1\n");
    assert_both_start(&node, "ceph-librbd", &unused, "cluster-auth-failed");
    // The tool does not read which machine version such a VM gets.
    let windows = "ostype: win11\nmeta: creation-qemu=10.0.2,ctime=1\n";
    assert_both_start(&node, "ceph-librbd", windows, "fails too if the VM's machine version");

    node.write(KEYRING, &old_key(&node, "other"));
    assert_both_start(&node, "ceph-librbd", NEW, "keyring-without-user");
    node.write(KEYRING, UNREADABLE);
    assert_both_start(&node, "ceph-librbd", NEW, "keyring-unreadable");
}

#[test]
fn without_a_keyring_qemu_is_the_administrator_with_every_machine_version() {
    let node = node_without_keyring();
    node.append("/etc/pve/storage.cfg", "rbd: vms\n\tcontent images\n\tusername nobody\n");
    for machine in [NEW, OLD] {
        assert_both_start(&node, "ceph-librbd", machine, "keyring-missing");
        assert_both_start(&node, "vms", machine, "keyring-missing");
    }

    let conf = std::fs::read_to_string(node.path("/etc/pve/ceph.conf")).unwrap();
    let monitors = Regex::new(r"(?m)^\s*mon.host.*$").unwrap();
    let line = monitors.find(&conf).unwrap().as_str();
    let conf = format!("{}\n[client.admin]\n{line}\n", monitors.replace(&conf, ""));
    node.write("/etc/pve/ceph.conf", &conf);
    assert_both_start(&node, "vms", NEW, "monitors-not-named");
}

/// Proxmox VE makes `rbd` insist on cephx if the storage has a keyring. QEMU goes by ceph.conf.
#[test]
fn a_keyring_that_was_left_when_cephx_was_turned_off_does_not_stop_qemu() {
    let node = node_on(lab_without_cephx());
    for machine in [NEW, OLD] {
        assert_both_start(&node, "ceph-librbd", machine, "cluster-auth-failed");
    }
}

#[test]
fn a_hibernation_state_is_opened_with_the_storages_key() {
    let node = node_on(Lab::shared());
    node.append("/etc/pve/storage.cfg", "rbd: states\n\tcontent images\n\tusername poor\n");
    let key = std::fs::read_to_string(node.lab.keyring("poor")).unwrap();
    node.write("/etc/pve/priv/ceph/states.keyring", &key);
    let hibernated =
        "lock: suspended\nrunningmachine: pc-i440fx-10.0\nvmstate: states:IMAGE-state\n";
    Vm::new(&node, "ceph-librbd", hibernated).assert_starts();
    Vm::hooked(&node, "ceph-librbd", hibernated).assert_starts();
    assert_both_fail(&node, "states", NEW, "qemu-key-missing");
}

#[test]
fn a_name_in_which_qemu_finds_a_snapshot_or_a_namespace_is_not_missing() {
    let node = node_on(Lab::shared());
    let base = Vm::new(&node, "ceph-librbd", OLD);
    let namespace = format!("of-{}", base.vmid);
    node.lab.rbd(&["snap", "create", &format!("{}@monday", base.image())]);
    node.lab.rbd(&["namespace", "create", &format!("rbd/{namespace}")]);
    node.image(&format!("rbd/{namespace}/vm-{}-disk-0", base.vmid), DEFAULT);
    node.append("/etc/pve/storage.cfg", &format!("rbd: team\n\tpool rbd/{namespace}\n"));
    let snapshot = format!("ceph-librbd:vm-{}-disk-0@monday,ro=1", base.vmid);
    let in_namespace = format!("team:vm-{}-disk-0", base.vmid);
    for (disk, code) in [(&snapshot, "image-missing"), (&in_namespace, "pool-missing")] {
        let vm = |rest: &str| {
            let vmid = new_vmid();
            node.vm(vmid, &format!("scsi0: {disk}\n{rest}"));
            Vm { node: &node, vmid }
        };
        // A snapshot cannot be written.
        let start = |vm: Vm| if *disk == snapshot { vm.start() } else { vm.assert_starts() };
        start(vm(OLD));
        let log = start(vm(&format!("{OLD}{HOOK}")));
        assert!(log.contains("image-unreadable") && !log.contains("checking again"), "{log}");

        let new = vm(NEW);
        let hook = new.hook();
        assert!(hook.code == 3 && hook.stderr.contains(code), "{hook:?}");
        assert_ne!(node.qm("start", new.vmid).code, 0);
    }
}

#[test]
fn an_efi_disk_is_no_reason_to_refuse_unless_proxmox_ve_is_known_to_fail_for_it() {
    let node = node_with_old_key();
    let ovmf = format!("{NEW}bios: ovmf\nefidisk0: ceph-librbd:IMAGE-disk-1\n");
    let unknown = Vm::new(&node, "ceph-librbd", &ovmf).hook();
    assert!(unknown.code == 0 && unknown.stderr.contains("this VM may still start"), "{unknown:?}");

    install_pve_storage(&node, "9.1.24");
    assert_both_start(&node, "ceph-librbd", &ovmf, "this VM may still start");
}

#[test]
fn a_start_that_needs_the_storages_key_stays_refused() {
    let node = node_with_old_key();
    install_pve_storage(&node, "9.1.23");
    for rest in [
        OLD.to_owned(),
        format!("{NEW}bios: ovmf\nefidisk0: ceph-librbd:IMAGE-disk-1\n"),
        format!("{NEW}tpmstate0: ceph-librbd:IMAGE-disk-1\n"),
        format!("{NEW}ide2: ceph-librbd:IMAGE-cloudinit,media=cdrom\n"),
        "lock: suspended\nrunningmachine: pc-i440fx-10.0\nvmstate: ceph-librbd:IMAGE-state\n"
            .into(),
    ] {
        assert_both_fail(&node, "ceph-librbd", &rest, "cluster-auth-failed");
    }
    node.write("/etc/pve/priv/ceph/ceph-krbd.keyring", &old_key(&node, "admin"));
    assert_both_fail(&node, "ceph-krbd", NEW, "cluster-auth-failed");

    node.write("/etc/pve/priv/ceph.client.admin.keyring", &old_key(&node, "admin"));
    assert_both_fail(&node, "ceph-librbd", NEW, "cluster-auth-failed");
}

#[test]
fn qemu_finds_another_key_of_an_external_cluster_only_where_its_conf_says_so() {
    let node = node_on(Lab::shared());
    // On the lab's unusual ports, a client with `-m` does not give up on a key that is rejected.
    node.write(
        "/etc/pve/priv/ceph/ceph-poor.keyring",
        UNREADABLE.replace("admin", "poor").as_str(),
    );
    assert_both_fail(&node, "ceph-poor", NEW, "keyring-unreadable");
    let conf = format!("[global]\nkeyring = {}\n", node.lab.keyring("poor"));
    node.write("/etc/pve/priv/ceph/ceph-poor.conf", &conf);
    assert_both_start(&node, "ceph-poor", NEW, "keyring-unreadable");
    assert_eq!(Vm::new(&node, "ceph-poor", OLD).hook().code, 3);
}

#[test]
fn disks_that_are_read_with_qemus_key_are_protected_but_never_changed() {
    let node = node_with_old_key();
    node.append("/etc/rbd-preflight/config.yaml", "on_error: block\n");
    let vm = Vm::hooked(&node, "ceph-librbd", NEW);
    let (vmid, image) = (vm.vmid.to_string(), vm.image());

    let check = node.run(["check", &vmid]);
    println!("{}", check.stdout);
    assert!(check.code == 0 && check.stdout.lines().next().unwrap().contains(WARNING), "{check:?}");
    let metrics = node.run(["check", "--all", "--prometheus"]).stdout;
    let is_set = |line: &&str| line.contains("verdict=\"blocked\"") && !line.ends_with(" 0");
    assert_eq!(metrics.lines().find(is_set), None);

    let writer = node.lab.writer(&image);
    let hook = vm.hook();
    assert!(hook.code == 4 && hook.stderr.contains("in-use-elsewhere"), "{hook:?}");
    writer.stop();

    // An object map that is enabled later is invalid until it is rebuilt.
    node.lab.rbd(&["feature", "disable", &image, "object-map", "fast-diff"]);
    node.lab.rbd(&["feature", "enable", &image, "object-map", "fast-diff"]);
    node.run(["repair", &vmid, "--yes"]);
    vm.assert_starts();
    assert!(node.flags(&image).contains(&"object map invalid".to_owned()));
    assert_eq!(node.lab.rbd(&["image-meta", "list", &image]).matches("rbd-preflight").count(), 0);
    assert_eq!(node.journal().len(), 0);

    run_all(&node, finding(&node.check(vm.vmid), "cluster-auth-failed"));
    assert!(!node.run(["check", &vmid]).stdout.contains("cluster-auth-failed"));
}

#[test]
fn the_lock_of_a_killed_qemu_is_judged_with_qemus_key_and_left_to_qemu() {
    let node = node_with_old_key();
    let vm = Vm::hooked(&node, "ceph-librbd", NEW);
    node.lab.writer(&vm.image()).kill();
    let is_unwatched = || node.lab.rbd(&["status", &vm.image()]).contains("Watchers: none");
    wait_until("the watch to expire", HANG, is_unwatched);
    let report = node.check(vm.vmid).to_string();
    assert!(report.contains("lock-stale") && !report.contains("not looked into"), "{report}");
    assert!(!report.contains("no storage led to"), "{report}");
    vm.assert_starts();
    assert_eq!(node.journal().len(), 0);
}

#[test]
fn a_reader_that_runs_with_qemus_key_is_no_second_writer() {
    let node = node_with_old_key();
    let vm = Vm::hooked(&node, "ceph-librbd", NEW);
    let reader = Vm { node: &node, vmid: new_vmid() };
    node.vm(reader.vmid, &format!("{NEW}scsi0: ceph-librbd:vm-{}-disk-0,ro=1\n", vm.vmid));
    assert_eq!(node.qm("start", reader.vmid).code, 0);
    let hook = vm.hook();
    assert!(hook.code == 0 && hook.stderr.contains(WARNING), "{hook:?}");
}

#[test]
fn the_stand_in_gives_qemu_the_options_that_proxmox_ve_does() {
    let hashes = Regex::new(r#""([ef])[0-9a-f]{30}""#).unwrap();
    let node = Node::new();
    let root = node.path("/").display().to_string();
    let recorded = include_str!("../fixtures/qemu/showcmd.txt").lines();
    for line in recorded.filter(|line| !line.starts_with('#')) {
        let fields: Vec<&str> = line.split('|').collect();
        let [machine, storage, options, has_keyring, of_disk, expected] = fields[..] else {
            panic!("{line}")
        };
        node.write("/etc/pve/storage.cfg", &format!("rbd: {storage}\n\tpool rbd\n\t{options}\n"));
        node.write("/etc/pve/priv/ceph/ext.conf", "");
        let keyring = format!("/etc/pve/priv/ceph/{storage}.keyring");
        node.write(&keyring, "");
        if has_keyring == "no" {
            std::fs::remove_file(node.path(&keyring)).unwrap();
        }
        let disk = format!("scsi0: {storage}:vm-100-disk-0{of_disk}");
        node.vm(100, &format!("machine: pc-i440fx-{machine}\n{disk}\n"));
        let shown = node.qm("showcmd", 100).stdout.replace(&root, "/");
        let shown = shlex::split(&hashes.replace_all(&shown, "\"$1\"")).unwrap();
        let expected = shlex::split(expected).unwrap();
        assert!(shown.windows(2).any(|pair| pair == expected), "{line}\n{shown:?}");
    }
}
