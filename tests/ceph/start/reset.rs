//! The images that the last try of `start` leaves alone.

use crate::common::fault::Spoiled;
use crate::common::node::{DEFAULT, Node, Ran, new_vmid};
use crate::common::{HANG, Lab, executable, succeed, wait_until};
use crate::unfinished::{all_there, start, start_by};
use std::process::Command;

/// A VM whose starts all fail at its disk, which has data and a valid object map.
struct Vm {
    node: Node,
    vmid: u32,
    spec: String,
}

impl Vm {
    /// A rebuild takes as long for each object, whatever its size. So 4G have as many objects here
    /// as a usual disk of 4 TiB.
    fn on(lab: Lab, size: &str) -> Self {
        let (node, vmid) = (Node::on(lab), new_vmid());
        let spec = format!("rbd/vm-{vmid}-disk-0");
        let options = ["--size", size, "--object-size", "4K", "--image-feature", DEFAULT];
        node.lab.rbd(&[&["create", &spec][..], &options].concat());
        node.vm(vmid, &format!("scsi0: ceph-librbd:vm-{vmid}-disk-0\n"));
        let vm = Self { node, vmid, spec };
        vm.qemu_io(&["write -P 7 1M 64k"]);
        vm
    }

    fn qemu_io(&self, requests: &[&str]) {
        let mut command = Command::new("qemu-io");
        command.args(["-f", "raw", &format!("rbd:{}:conf={}", self.spec, self.node.lab.conf())]);
        for request in requests {
            command.args(["-c", request]);
        }
        succeed(&mut command);
    }

    fn snap(&self, verb: &str) {
        self.node.lab.rbd(&["snap", verb, "--no-progress", &format!("{}@old", self.spec)]);
    }

    fn start(&self, deadline: &str) -> Ran {
        start(&self.node, self.vmid, deadline, &Spoiled::new(None))
    }

    /// Asserts that `start` has changed nothing, and has said why.
    #[track_caller]
    fn assert_left_alone(&self, ran: &Ran, why: &str) {
        assert!(self.node.journal().is_empty(), "{ran:#?}");
        let said = ran.stdout.split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(said.contains(&format!("scsi0 ({}) is not reset: {why}", self.spec)), "{ran:#?}");
    }
}

/// The deadline is too short for the estimate of a rebuild, as the default is for a disk of 4 TiB.
#[test]
fn a_disk_reads_its_data_after_the_last_try_a_rebuild_by_hand_and_a_rollback() {
    let vm = Vm::on(Lab::shared(), "2M");
    vm.snap("create");
    let ran = vm.start("45");
    vm.node.lab.rbd(&["object-map", "rebuild", "--no-progress", &vm.spec]);
    vm.snap("rollback");
    // librbd uses the object map from the first write on. `qemu-io` fails if it reads other data.
    vm.qemu_io(&["write 0 4k", "read -P 7 1M 64k"]);
    vm.assert_left_alone(&ran, "it has snapshots");
    vm.assert_left_alone(&vm.start("600"), "it has snapshots");
}

#[test]
fn a_disk_whose_rebuild_would_take_too_long_is_not_reset() {
    let vm = Vm::on(Lab::shared(), "4G");
    vm.assert_left_alone(&vm.start("600"), "there is not enough time left");
    assert!(vm.node.flags(&vm.spec).is_empty());
}

#[test]
fn a_reset_that_just_fits_is_followed_by_its_rebuild() {
    let vm = Vm::on(Lab::shared(), "2M");
    vm.node.write("/etc/rbd-preflight/config.yaml", "watcher_grace: 600\n");
    let ran = vm.start("600");
    assert!(!vm.node.journal().is_empty() && !ran.stdout.contains("is not reset"), "{ran:#?}");
    assert!(vm.node.flags(&vm.spec).is_empty(), "{ran:#?}");
}

#[test]
fn each_other_reason_to_leave_a_disk_alone_is_named() {
    let vm = Vm::on(Lab::shared(), "2M");
    vm.node.lab.rbd(&["feature", "enable", &vm.spec, "journaling"]);
    vm.assert_left_alone(&vm.start("600"), "it has journaling");

    let features = "journaling,fast-diff,object-map,exclusive-lock";
    vm.node.lab.rbd(&["feature", "disable", &vm.spec, features]);
    vm.assert_left_alone(&vm.start("600"), "it has no feature");

    vm.node.lab.rbd(&["feature", "enable", &vm.spec, "exclusive-lock"]);
    vm.node.write("/etc/rbd-preflight/config.yaml", "ignore: [in-use-elsewhere]\n");
    let _writer = vm.node.lab.writer(&vm.spec);
    vm.assert_left_alone(&vm.start("600"), "client.");
}

/// Another client opens the image between the reset and the check after it.
#[test]
fn a_disk_that_was_reset_before_a_wait_is_not_said_to_be_left_alone() {
    let vm = Vm::on(Lab::shared(), "2M");
    vm.node.lab.rbd(&["feature", "disable", &vm.spec, "fast-diff,object-map"]);
    vm.node.write("/etc/rbd-preflight/config.yaml", "watcher_grace: 5\n");
    let (reset, opened) = (vm.node.path("/reset"), vm.node.path("/opened"));
    let rbd = format!(
        "#!/bin/sh\n/usr/bin/rbd \"$@\" || exit\ncase $* in *'feature enable'*)\n\
            touch {}; until [ -e {} ]; do sleep 0.1; done\nesac\n",
        reset.display(),
        opened.display()
    );
    executable(&vm.node.path("/bin/rbd"), &rbd);
    let ran = std::thread::scope(|scope| {
        let start = scope.spawn(|| start_by(&vm.node, vm.vmid, "600", 9, |_| ()));
        wait_until("the reset", HANG, || reset.exists());
        let _writer = vm.node.lab.writer(&vm.spec);
        std::fs::write(&opened, "").unwrap();
        start.join().unwrap()
    });
    assert!(ran.code == 4 && ran.stdout.contains("checking again"), "{ran:#?}");
    assert!(!ran.stdout.contains("is not reset"), "{ran:#?}");
}

/// A signal that is ignored stays so, as SIGHUP is if the tests run under `nohup`.
fn heed_signals(command: &mut Command) {
    let mut env = Command::new("env");
    env.arg("--default-signal").arg(command.get_program()).args(command.get_args());
    env.envs(command.get_envs().filter_map(|(name, value)| Some((name, value?))));
    *command = env;
}

/// Otherwise the snapshot would inherit an empty map, and the disk read zeros after the rollback.
#[test]
fn a_signal_lets_the_rebuild_after_a_reset_finish() {
    for (signal, when) in
        [("INT", "object-map rebuild"), ("TERM", "feature disable"), ("HUP", "feature enable")]
    {
        let vm = Vm::on(Lab::shared(), "2M");
        let rbd = format!(
            "#!/bin/sh\ncase $* in *'{when}'*) kill -{signal} $PPID; sleep 1; esac\n\
                exec /usr/bin/rbd \"$@\"\n"
        );
        executable(&vm.node.path("/bin/rbd"), &rbd);
        let ran = start_by(&vm.node, vm.vmid, "600", 9, heed_signals);
        assert!(all_there(&vm.node, &vm.spec) && vm.node.flags(&vm.spec).is_empty(), "{ran:#?}");
        assert!(ran.code == -1 && ran.stderr.contains("finishes the rebuild"), "{ran:#?}");
        let calls = std::fs::read_to_string(vm.node.path("/fakes.log")).unwrap();
        assert_eq!(calls.matches("qm start").count(), 1, "no start follows the signal: {calls}");

        vm.snap("create");
        vm.node.lab.rbd(&["object-map", "rebuild", "--no-progress", &vm.spec]);
        vm.snap("rollback");
        vm.qemu_io(&["write 0 4k", "read -P 7 1M 64k"]);
    }
}
