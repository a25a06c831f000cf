//! A guest in a real QEMU reads its data after a rollback, however far a repair has come.

mod snapshots;

use crate::advice::paste;
use crate::common::fault::{Fault, Spoiled};
use crate::common::node::{DEFAULT, Node, Ran, finding, new_vmid};
use crate::common::succeed;
use serde_json::json;
use std::process::Command;

const NONE: [&str; 0] = [];

/// A stopped VM with a librbd disk.
struct Vm {
    node: Node,
    vmid: String,
    spec: String,
}

impl Vm {
    /// The disk has data, and no object map.
    fn on(node: Node) -> Self {
        let vmid = new_vmid();
        let spec = format!("rbd/vm-{vmid}-disk-0");
        node.image(&spec, "layering,deep-flatten");
        let disk = format!("scsi0: ceph-librbd:vm-{vmid}-disk-0,size=8M");
        node.vm(vmid, &format!("name: web\n{disk}\n"));
        let vm = Self { node, vmid: vmid.to_string(), spec };
        vm.qemu(&["write -P 7 4M 64k"]);
        vm
    }

    /// The disk had data and the snapshots `old` and `new` before it got an object map.
    fn new() -> Self {
        let vm = Self::on(Node::new());
        vm.snap("create", "old");
        vm.snap("create", "new");
        vm.enable_maps();
        vm
    }

    /// The same after the usual rebuild by hand and a rollback. A later snapshot has the wrong map
    /// too, and no flag.
    fn rolled_back() -> Self {
        let vm = Self::new();
        vm.node.lab.rbd(&["object-map", "rebuild", "--no-progress", &vm.spec]);
        vm.snap("rollback", "new");
        vm.snap("create", "later");
        assert!(!vm.reads_its_data(), "librbd no longer has this fault");
        vm
    }

    fn enable_maps(&self) {
        self.node.lab.rbd(&[
            "feature",
            "enable",
            &self.spec,
            "exclusive-lock,object-map,fast-diff",
        ]);
    }

    fn snap(&self, verb: &str, name: &str) {
        self.node.lab.rbd(&["snap", verb, "--no-progress", &format!("{}@{name}", self.spec)]);
    }

    /// Starts a QEMU, has it make these requests to the disk, and returns its output.
    fn qemu(&self, requests: &[&str]) -> String {
        let lines = requests.iter().map(|request| format!("qemu-io disk \"{request}\"\n"));
        let drive = format!("if=none,id=disk,format=raw,cache=none,file=rbd:{}", self.spec);
        let script = "printf '%squit\n' \"$0\" | qemu-system-x86_64 -machine none -nodefaults \
            -display none -monitor stdio -drive \"$1\" 2>&1";
        let drive = format!("{drive}:conf={}", self.node.lab.conf());
        succeed(Command::new("sh").args(["-c", script, &String::from_iter(lines), &drive]))
    }

    /// librbd uses the object map from the guest's first write on.
    fn reads_its_data(&self) -> bool {
        let said = self.qemu(&["write 0 4k", "read -P 7 4M 64k"]);
        assert!(said.contains("read 65536/65536 bytes"), "{said}");
        !said.contains("Pattern verification failed")
    }

    fn start(&self) -> Ran {
        self.node.write("/etc/rbd-preflight/config.yaml", "rebuild_deadline: 0\n");
        let ran = self.node.run(["hook", &self.vmid, "pre-start"]);
        assert_eq!(ran.code, 0, "{ran:#?}");
        ran
    }

    fn repair(&self, fault: Option<(usize, Fault)>) -> usize {
        let (rbd, mut repair) =
            (Spoiled::new(fault), self.node.command(["repair", &self.vmid, "--yes"]));
        rbd.before(&mut repair);
        Ran::of(repair);
        rbd.calls().len()
    }

    /// Asserts that no map is flagged, that nothing is left to repair, and that all maps are right.
    fn assert_cured(&self) {
        let records = self.node.journal().len();
        self.repair(None);
        assert_eq!(self.node.journal().len(), records);
        assert_eq!(self.node.flags(&self.spec), NONE);
        self.node.assert_healthy(self.vmid.parse().unwrap());
        assert!(self.reads_its_data());
        self.snap("rollback", "later");
        assert!(self.reads_its_data());
    }
}

#[test]
fn after_half_a_repair_and_a_rollback_the_guest_reads_its_data() {
    for fault in [(2, Fault::KillBefore), (3, Fault::KillBefore), (2, Fault::Fails(5))] {
        let vm = Vm::new();
        assert!(vm.repair(Some(fault)) >= fault.0);
        vm.start();
        vm.snap("rollback", "new");
        assert!(vm.reads_its_data(), "{fault:?}");
    }
}

#[test]
fn one_start_cures_a_disk_that_was_rolled_back_before() {
    let vm = Vm::rolled_back();
    let ran = vm.start();
    println!("{}", ran.stderr);
    assert!(vm.reads_its_data(), "{ran:#?}");
    assert!(ran.stderr.contains("Fast-diff is off"), "{ran:#?}");
    assert_eq!(vm.node.flags(&format!("{}@later", vm.spec)).len(), 2);
    assert_eq!(vm.repair(None), 4);
    vm.assert_cured();
}

/// Another warning comes first here, as on a guest with several disks.
#[test]
fn the_first_line_of_check_says_that_a_disk_may_read_zeros() {
    let vm = Vm::rolled_back();
    let other = format!("vm-{}-disk-1", vm.vmid);
    vm.node.image(&format!("rbd/{other}"), "layering,exclusive-lock");
    vm.node.lab.rbd(&["feature", "enable", &format!("rbd/{other}"), "object-map"]);
    let disks = format!("scsi0: ceph-librbd:{other}\nscsi1: ceph-librbd:vm-{}-disk-0\n", vm.vmid);
    vm.node.vm(vm.vmid.parse().unwrap(), &disks);
    let ran = vm.node.run(["check", &vm.vmid]);
    let first_line = ran.stdout.lines().next().unwrap();
    assert!(first_line.contains("repairable, but a disk may read zeros: scsi1"), "{ran:#?}");
    assert!(ran.code == 0 && !ran.stdout.contains("unmap"), "{ran:#?}");
}

#[test]
fn the_printed_commands_cure_it_too() {
    let vm = Vm::rolled_back();
    let script = vm.node.run(["repair", &vm.vmid, "--dry-run"]).stdout;
    assert_eq!(paste(&vm.node, &script).code, 0, "{script}");
    vm.assert_cured();

    let vm = Vm::rolled_back();
    vm.node.write("/etc/rbd-preflight/config.yaml", "change:\n  object_map: false\n");
    let report = vm.node.check(vm.vmid.parse().unwrap());
    let commands = finding(&report, "object-map-invalid")["remedy"]["commands"].as_array().unwrap();
    assert_eq!(paste(&vm.node, commands.last().unwrap().as_str().unwrap()).code, 0);
    vm.assert_cured();
}

/// The guide's steps for a disk whose flags were all removed by rebuilding its snapshots' maps.
#[test]
fn the_manual_cures_a_disk_without_flags() {
    let vm = Vm::rolled_back();
    for snapshot in ["old", "new"] {
        vm.node.lab.rbd(&["object-map", "rebuild", &format!("{}@{snapshot}", vm.spec)]);
    }
    assert!(!vm.reads_its_data());
    let follow = |command: &str| {
        let guide = include_str!("../../docs/when-a-guest-does-not-start.md");
        let mut quoted = guide.split_once("### The disk was rolled back").unwrap().1.split('`');
        let line = quoted.find(|code| code.starts_with(command)).unwrap();
        vm.node.lab.rbd(&Vec::from_iter(line.replace("POOL/IMAGE", &vm.spec).split(' ').skip(1)));
    };
    follow("rbd object-map check");
    assert!(vm.node.flags(&vm.spec).contains(&"object map invalid".to_owned()));
    follow("rbd feature disable");
    assert!(vm.reads_its_data());
    follow("rbd feature enable");
    assert_eq!(vm.repair(None), 4);
    assert_eq!(vm.node.features(&vm.spec).join(","), DEFAULT);
    vm.assert_cured();
}

/// The twins excuse these two faults, and the safety rules name them. The tool never runs here.
#[test]
fn librbd_has_two_faults_with_maps_that_were_always_valid() {
    let (node, vmid, spec) = Node::with_vm_on("ceph-librbd", "rbd", DEFAULT);
    let vm = Vm { node, vmid: vmid.to_string(), spec };
    let lab = &vm.node.lab;
    vm.qemu(&["write -P 7 4M 64k"]);
    ["base", "old"].iter().for_each(|name| vm.snap("create", name));
    vm.qemu(&["write -P 8 4M 64k"]);
    vm.snap("create", "new");
    vm.snap("rollback", "old");
    let has_changed = |option: &[&str]| {
        lab.rbd_json(&[&["diff", "--from-snap", "new", &vm.spec], option].concat()) != json!([])
    };
    assert!(has_changed(&[]) && !has_changed(&["--whole-object"]));

    let [base, clone, snapshot, copy] =
        ["@base", "-clone", "-clone@a", "-copy"].map(|suffix| format!("{}{suffix}", vm.spec));
    lab.rbd(&["snap", "protect", &base]);
    lab.rbd(&["clone", "--image-feature", DEFAULT, &base, &clone]);
    lab.rbd(&["snap", "create", "--no-progress", &snapshot]);
    lab.rbd(&["cp", "--no-progress", &snapshot, &copy]);
    let has_data = |spec: &str| lab.rbd(&["export", "--no-progress", spec, "-"]).contains('\x07');
    assert!(has_data(&snapshot) && !has_data(&copy));
}
