//! A VM starts while a silent client of pve2 owns its disk's lock. pve2 reaches Ceph from another
//! address. `tests/scripts/bench site` measures the times.

use super::*;
use crate::common::link::{self, Link, beside_ceph};
use crate::common::unique;
use crate::cost::{programs_of, requests_answered};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

const HA: &str = "pve-ha-lrm";

/// pve1, and pve2 behind a link. The fields are dropped in this order.
struct TwoNodes {
    link: Link,
    lost: Node,
    node: Node,
}

/// What HA's files say when it starts a guest of pve2.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Recovery {
    /// pve2 is back, and the guest has no record.
    BackWithoutRecord,
    /// Somebody has started another HA guest during the outage.
    AfterAnotherStart,
    /// pve2 has rejoined corosync, but its LRM has not begun.
    BeforeItsLrm,
    /// None of the cluster's files has pve2's address on Ceph's network, and there is no record.
    OwnNetwork,
    /// HA has fenced pve2.
    Fenced,
}

impl TwoNodes {
    fn new() -> Self {
        let network = unique("rbd-preflight-ceph");
        let node = node_on(Lab::own(&["--netns", &network, "--watch-timeout", "10"]));
        Self { link: Link::to(&node.lab, &["0"]), lost: node_on(node.lab.borrowed()), node }
    }

    fn here(&self, command: Command) -> Command {
        beside_ceph(&self.node.lab, &command)
    }

    fn rbd(&self, arguments: &[&str]) -> String {
        succeed(self.here(self.node.lab.command("rbd")).args(arguments))
    }

    fn hook_below(&self, parent: &str, vm: &Vm) -> Ran {
        Ran::of(self.here(self.node.hook_in_task(vm.vmid, "qmstart", Some(parent))))
    }

    /// Starts a VM on pve2 that writes to a new image.
    fn old_owner(&self) -> Vm<'_> {
        let image = new_name();
        link::image(&self.node.lab, &image);
        let mut vm = Vm::new(&self.lost, &image, "");
        vm.run_qemu_by(Open::Writing, |qemu| self.link.within(&qemu));
        vm.writes();
        vm
    }

    fn frozen_owner(&self) -> Frozen<'_> {
        Frozen::new(self.old_owner())
    }

    fn wait_for_silence(&self, owner: &Frozen) {
        let lock = self.rbd(&["lock", "ls", &owner.0.image, "--format=json"]);
        let lock: serde_json::Value = serde_json::from_str(&lock).unwrap();
        let address = lock[0]["address"].as_str().unwrap();
        wait_until("the owner's watch to end", HANG, || {
            !self.rbd(&["status", &owner.0.image]).contains(address)
        });
    }

    /// Writes the files that pve-ha-manager and pmxcfs have 130 s after pve2 has failed.
    fn write_ha_files(&self, vmid: u32, recovery: Recovery) {
        let (node, now) = (&self.node, SystemTime::now());
        let failed = now - Duration::from_secs(130);
        let seconds = |time: SystemTime| time.duration_since(UNIX_EPOCH).unwrap().as_secs();
        let is_back = recovery == Recovery::BackWithoutRecord;
        let is_online = is_back || recovery == Recovery::BeforeItsLrm;
        let address = if recovery == Recovery::OwnNetwork { "10.77.0.2" } else { "10.79.0.2" };
        let members = json!({ "nodename": "pve1", "cluster": { "quorate": 1 }, "nodelist": {
            "pve1": { "id": 1, "online": 1, "ip": "10.77.0.1" },
            "pve2": { "id": 2, "online": u8::from(is_online), "ip": address } } });
        let state = match recovery {
            _ if is_online => "online",
            Recovery::Fenced => "fence",
            _ => "unknown",
        };
        let manager = json!({ "node_status": { "pve1": "online", "pve2": state } });
        let (state, at) = if is_back { ("wait_for_agent_lock", now) } else { ("active", failed) };
        let lrm =
            json!({ "state": state, "mode": "active", "results": {}, "timestamp": seconds(at) });
        node.write("/etc/pve/.members", &members.to_string());
        node.write("/etc/pve/ha/manager_status", &manager.to_string());
        node.write("/etc/pve/nodes/pve2/lrm_status", &lrm.to_string());
        node.write("/etc/pve/ha/resources.cfg", &format!("vm: {vmid}\n\tstate started\n"));
        if recovery != Recovery::AfterAnotherStart {
            let resources = std::fs::File::open(node.path("/etc/pve/ha/resources.cfg")).unwrap();
            resources.set_modified(failed - Duration::from_hours(1)).unwrap();
        }
    }

    /// Starts the new guest paused, thaws the old one, and checks that this never writes again.
    fn assert_fenced(&self, old: &Frozen, mut new: Vm) {
        let content = || {
            let mut export = self.here(self.node.lab.command("rbd"));
            let export = export.args(["export", "--no-progress", &old.0.image, "-"]);
            let output = export.output().unwrap();
            assert!(output.status.success() && !output.stdout.is_empty());
            output.stdout
        };
        let log = || old.0.read(&format!("/run/lab-guest.{}", old.0.vmid));
        new.run_qemu_by(Open::Idle, |qemu| self.here(qemu));
        let (before, lines) = (content(), log().lines().count());
        signal(old.0.qemu.unwrap(), Signal::SIGCONT);
        wait_until("the old guest to try to write", HANG, || log().lines().count() > lines + 8);
        assert!(content() == before && log().contains("error"), "the old guest has written");
        succeed(new.tool("ask").arg("cont"));
        new.writes();
    }
}

/// A VM whose QEMU has been stopped with a signal, as if its node hung.
struct Frozen<'a>(Vm<'a>);

impl<'a> Frozen<'a> {
    fn new(vm: Vm<'a>) -> Self {
        signal(vm.qemu.unwrap(), Signal::SIGSTOP);
        Self(vm)
    }
}

impl Drop for Frozen<'_> {
    fn drop(&mut self) {
        signal(self.0.qemu.take().unwrap(), Signal::SIGKILL);
    }
}

#[track_caller]
fn assert_broken(hook: &Ran, has_waited: bool) {
    println!("the hook took {:.2?}:\n{}", hook.took, hook.stderr);
    assert!(hook.code == 0 && hook.stderr.contains("done: break the lock"), "{hook:?}");
    assert_eq!(hook.stderr.contains("one check is not enough"), has_waited, "{hook:?}");
}

#[test]
fn no_start_by_ha_waits_for_a_second_check_whatever_its_files_say() {
    use Recovery::{AfterAnotherStart, BackWithoutRecord, BeforeItsLrm, OwnNetwork};
    let nodes = TwoNodes::new();
    let recoveries = [BackWithoutRecord, AfterAnotherStart, BeforeItsLrm, OwnNetwork];
    let owners = recoveries.map(|_| nodes.frozen_owner());
    for (old, recovery) in owners.iter().zip(recoveries) {
        nodes.wait_for_silence(old);
        let mut vm = Vm::new(&nodes.node, &old.0.image, "");
        nodes.write_ha_files(vm.vmid, recovery);
        assert_broken(&nodes.hook_below(HA, &vm), false);
        vm.run_qemu_by(Open::Writing, |qemu| nodes.here(qemu));
        vm.writes();
    }
}

#[test]
fn a_failover_costs_the_same_however_many_images_the_cluster_has() {
    let nodes = TwoNodes::new();
    let [alone, beside_many, by_person] = [(); 3].map(|()| nodes.frozen_owner());
    let requests = || requests_answered(|ceph| nodes.here(ceph), &nodes.node.lab);
    let cost = |old: &Frozen| {
        nodes.wait_for_silence(old);
        let vm = Vm::new(&nodes.node, &old.0.image, "");
        let before = requests();
        let hook = nodes.node.hook_in_task(vm.vmid, "qmstart", Some(HA));
        let (hook, programs) = programs_of(&nodes.node, &nodes.here(hook));
        assert_broken(&hook, false);
        (requests() - before, programs.iter().filter(|program| *program == "rados").count())
    };
    let (few, rados) = cost(&alone);
    assert_eq!(rados, 0);
    let mut create = Command::new("/usr/bin/python3");
    create.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/lab/many_images.py"));
    create.args([&nodes.node.lab.conf(), "rbd", "1000", "50", "4"]);
    succeed(&mut nodes.here(create));
    let (many, rados) = cost(&beside_many);
    println!("requests to the OSD: {few} beside 2 other images, {many} beside 202");
    // The hook's own client pings its watch, so the number varies a little.
    assert!(rados == 0 && many <= few + 20, "{few} requests, then {many} and {rados} `rados`");

    // Outside HA, the lock of every image is read.
    nodes.wait_for_silence(&by_person);
    let vm = Vm::new(&nodes.node, &by_person.0.image, "");
    let before = requests();
    Ran::of(nodes.here(nodes.node.command(["check", &vm.vmid.to_string()])));
    assert!(requests() - before > 200);
}

/// HA believes that pve2 has reset itself, but its watchdog has failed and the guest runs on.
#[test]
fn a_fenced_node_that_still_watches_the_image_keeps_the_start_refused() {
    let nodes = TwoNodes::new();
    let alive = nodes.old_owner();
    let vm = Vm::new(&nodes.node, &alive.image, "");
    nodes.write_ha_files(vm.vmid, Recovery::Fenced);
    let lock = nodes.rbd(&["lock", "ls", &alive.image]);
    assert_refused(&nodes.hook_below(HA, &vm), "in-use-elsewhere");
    assert_eq!((nodes.rbd(&["lock", "ls", &alive.image]), nodes.node.journal().len()), (lock, 0));
    alive.writes();
}

#[test]
fn an_owner_that_thaws_after_the_hook_never_writes_again() {
    let nodes = TwoNodes::new();
    let cases = [(HA, false), (HA, true), ("pvedaemon worker", true)];
    let pairs = cases.map(|(_, has_reader)| {
        let old = nodes.old_owner();
        let mut reader = Vm::new(&nodes.node, &old.image, ",ro=1");
        if has_reader {
            reader.run_qemu_by(Open::ReadOnly, |qemu| nodes.here(qemu));
            let post_start = nodes.node.command(["hook", &reader.vmid.to_string(), "post-start"]);
            assert_eq!(Ran::of(nodes.here(post_start)).code, 0);
        }
        (Frozen::new(old), reader)
    });
    let alive = nodes.old_owner();
    let vm = Vm::new(&nodes.node, &alive.image, "");
    nodes.write_ha_files(vm.vmid, Recovery::OwnNetwork);
    assert_refused(&nodes.hook_below(HA, &vm), "in-use-elsewhere");
    alive.writes();
    drop(alive);

    for ((old, reader), (parent, has_reader)) in pairs.iter().zip(cases) {
        nodes.wait_for_silence(old);
        if !has_reader {
            // A start that does not need the lock leaves it alone.
            reader.assert_allowed(&nodes.hook_below(HA, reader));
        }
        let new = Vm::new(&nodes.node, &old.0.image, "");
        assert_broken(&nodes.hook_below(parent, &new), parent != HA);
        nodes.assert_fenced(old, new);
        if has_reader {
            reader.reads();
        }
    }
}
