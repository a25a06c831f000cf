//! An OSD times a dead client's watch anew after each peering. Where the nodes run Ceph, a crashed
//! node's OSDs may return in the middle of the failover.

use crate::common::node::{DEFAULT, Node, new_vmid};
use crate::common::{HANG, Lab, Writer, wait_until};
use std::path::PathBuf;
use std::process::Child;
use std::time::{Duration, Instant};

/// Returns a VM, and another client that writes to its disk.
fn vm_in_use(node: &Node) -> (u32, Writer) {
    let vmid = new_vmid();
    let spec = format!("rbd/vm-{vmid}-disk-0");
    node.image(&spec, DEFAULT);
    node.vm(vmid, &format!("scsi0: ceph-librbd:vm-{vmid}-disk-0,size=8M\n"));
    (vmid, node.lab.writer(&spec))
}

/// The hook in a start by HA, which has begun to wait.
struct WaitingHook {
    process: Child,
    log: PathBuf,
}

impl WaitingHook {
    fn of(node: &Node, vmid: u32) -> Self {
        let log = node.path(&format!("/hook-{vmid}.log"));
        let mut hook = node.hook_in_task(vmid, "qmstart", Some("pve-ha-lrm"));
        let process = hook.stderr(std::fs::File::create(&log).unwrap()).spawn().unwrap();
        let hook = Self { process, log };
        wait_until("the hook to wait", HANG, || hook.output().contains("checking again"));
        hook
    }

    fn output(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap()
    }

    #[track_caller]
    fn assert_exits_with(mut self, code: i32) {
        let status = self.process.wait().unwrap();
        println!("{}", self.output());
        assert_eq!(status.code(), Some(code));
    }
}

#[test]
fn a_start_by_ha_outwaits_a_prolonged_dead_watch_and_still_refuses_a_living_writer() {
    let node = Node::on(Lab::own(&[]));
    let (crashed, dead_writer) = vm_in_use(&node);
    let (running, living_writer) = vm_in_use(&node);
    let beside_living = WaitingHook::of(&node, running);
    let beside_dead = WaitingHook::of(&node, crashed);
    let begun = Instant::now();
    dead_writer.kill();
    std::thread::sleep(Duration::from_secs(12));
    // This makes the pool's placement groups peer, and unlike an OSD's boot it takes no time.
    node.lab.ceph(&["osd", "pool", "set", "rbd", "size", "2"]);

    beside_dead.assert_exits_with(0);
    assert!(begun.elapsed() > Duration::from_secs(40), "the peering has not prolonged the watch");
    beside_living.assert_exits_with(4);
    assert!(living_writer.alive());
}

#[test]
fn a_person_is_told_when_a_second_try_may_help() {
    let node = Node::new();
    node.write("/etc/rbd-preflight/config.yaml", "watcher_grace: 1\n");
    let (vmid, _writer) = vm_in_use(&node);
    let hook = node.run(["hook", &vmid.to_string(), "pre-start"]);
    println!("{}", hook.stderr);
    assert!(hook.code == 4 && hook.stderr.contains("try again in a minute"), "{hook:?}");
}
