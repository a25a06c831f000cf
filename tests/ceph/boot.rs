//! Tests the boot unit's command. It waits for quorum as Proxmox VE does, then repairs the guests
//! that belong to this node at that point.

use crate::common::link::{self, Link};
use crate::common::node::{DEFAULT, Node, PATIENT, Ran, new_vmid, program};
use crate::common::{HANG, Lab, succeed, tool, wait_until};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use std::io::Write;
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

const UNIT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/packaging/rbd-preflight-boot.service");

/// Returns the arguments from the packaged unit's `ExecStart`.
fn unit_command() -> Vec<String> {
    let unit = std::fs::read_to_string(UNIT).unwrap();
    let line = unit
        .lines()
        .find_map(|line| line.strip_prefix("ExecStart=-/usr/sbin/rbd-preflight "))
        .unwrap();
    line.split(' ').map(str::to_owned).collect()
}

/// Makes the node look as if it is booting. /etc/pve/local becomes a directory, because the mode of
/// a symlink cannot be changed. The node's name therefore comes from the hostname, which is set in
/// a separate UTS namespace.
fn boots(node: &Node) {
    let local = node.path("/etc/pve/local");
    std::fs::remove_file(&local).unwrap();
    std::fs::create_dir(&local).unwrap();
    node.write("/etc/pve/corosync.conf", "totem {}\n");
    node.write("/etc/pve/.members", r#"{"nodename":"pve1","version":0}"#);
    mode(node, 0o555);
}

fn mode(node: &Node, mode: u32) {
    std::fs::set_permissions(node.path("/etc/pve/local"), std::fs::Permissions::from_mode(mode))
        .unwrap();
}

/// Simulates that Corosync is up and the node has joined its cluster.
fn has_quorum(node: &Node) {
    node.write(
        "/etc/pve/.members",
        r#"{"nodename":"pve1","version":3,"cluster":{"name":"lab","quorate":1}}"#,
    );
    mode(node, 0o755);
}

fn boot_command(node: &Node) -> Command {
    let mut command = Command::new("unshare");
    command.args(["--uts", "sh", "-c", r#"hostname pve1 && exec "$0" "$@""#]);
    command.arg(program()).args(unit_command());
    command.env("RBD_PREFLIGHT_ROOT", node.path("/")).stdin(Stdio::null());
    command
}

/// A run of the boot unit's command, killed when the test ends.
struct Boot {
    child: Child,
    log: PathBuf,
}

impl Drop for Boot {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Boot {
    fn begin(node: &Node) -> Self {
        let log = node.path("/boot.log");
        let file = std::fs::File::create(&log).unwrap();
        let mut command = boot_command(node);
        Self { child: command.stdout(file.try_clone().unwrap()).stderr(file).spawn().unwrap(), log }
    }

    /// Begins a run on a node without quorum, and returns once it says that it waits.
    fn begin_waiting(node: &Node) -> Self {
        let boot = Self::begin(node);
        wait_until("it waits for quorum", HANG, || boot.log().contains("waiting for quorum"));
        boot
    }

    fn log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap()
    }

    fn runs(&mut self) -> bool {
        self.child.try_wait().unwrap().is_none()
    }

    /// Waits for the command to exit on its own, and returns its output.
    fn said(mut self) -> String {
        wait_until("the end of the boot unit's command", HANG, || !self.runs());
        assert_eq!(self.child.wait().unwrap().code(), Some(0), "{}", self.log());
        self.log()
    }
}

/// Creates a guest that starts at boot and whose image needs a repair.
fn guest(node: &Node) -> (u32, String) {
    let vmid = new_vmid();
    let spec = format!("rbd/vm-{vmid}-disk-0");
    node.image(&spec, "layering,exclusive-lock,journaling");
    node.vm(vmid, &format!("onboot: 1\nscsi0: ceph-krbd:vm-{vmid}-disk-0,size=8M\n"));
    (vmid, spec)
}

/// Simulates that the node syncs a change from the others: the guest was moved while it was down.
fn moved(node: &Node, vmid: u32) {
    let at = |n| node.path(&format!("/etc/pve/nodes/{n}/qemu-server/{vmid}.conf"));
    std::fs::rename(at("pve1"), at("pve2")).unwrap();
}

fn state(node: &Node, spec: &str) -> (Value, Value) {
    let mut info = node.lab.rbd_json(&["info", spec]);
    info["access_timestamp"] = Value::Null;
    (info, node.lab.rbd_json(&["lock", "ls", spec]))
}

fn journaled(node: &Node, spec: &str) -> bool {
    node.features(spec).contains(&"journaling".to_owned())
}

#[test]
fn the_boot_unit_waits_for_quorum_and_repairs_the_guests_that_are_this_nodes_then() {
    let node = Node::new();
    let ((_, stays), (before, goes_before), (after, goes_after)) =
        (guest(&node), guest(&node), guest(&node));
    let untouched = (state(&node, &goes_before), state(&node, &goes_after));
    boots(&node);
    let mut boot = Boot::begin_waiting(&node);
    // This is longer than the command waits once it has quorum.
    std::thread::sleep(Duration::from_secs(4));
    assert!(boot.runs(), "it waits");
    assert!(journaled(&node, &stays), "nothing is changed without quorum");
    moved(&node, before);
    // pmxcfs has quorum a moment before it has synced the other nodes' changes. The command gives
    // it 3 s.
    let begun = Instant::now();
    has_quorum(&node);
    wait_until("it has quorum", HANG, || boot.log().contains(" s for quorum\n"));
    std::thread::sleep(Duration::from_millis(500));
    moved(&node, after);
    let journal = node.path("/var/lib/rbd-preflight/journal.jsonl");
    wait_until("its first change", HANG, || journal.exists() || !boot.runs());
    assert!(begun.elapsed() >= Duration::from_secs(3), "{}", boot.log());
    let said = boot.said();
    assert!(!journaled(&node, &stays), "{said}");
    assert_eq!(state(&node, &goes_before), untouched.0, "{said}");
    let changed: Vec<Value> = node.journal().iter().map(|record| record["image"].clone()).collect();
    assert!(changed.iter().all(|image| image.is_null() || image == &stays), "{changed:?}");
    assert_eq!(state(&node, &goes_after), untouched.1, "{said}");
}

#[test]
fn stopping_the_unit_ends_its_wait() {
    let node = Node::new();
    let (_, spec) = guest(&node);
    boots(&node);
    let mut boot = Boot::begin_waiting(&node);
    assert!(boot.runs(), "it waits");
    kill(Pid::from_raw(boot.child.id().try_into().unwrap()), Signal::SIGTERM).unwrap();
    wait_until("the end of what was told to end", HANG, || !boot.runs());
    assert!(journaled(&node, &spec));
}

/// Proxmox VE starts guests as soon as it has quorum, whatever else pmxcfs reports. The command
/// changes nothing while the cluster's state is unknown.
#[test]
fn nobody_waits_for_longer_than_proxmox_ve_would_and_what_is_not_known_changes_nothing() {
    let node = Node::new();
    let (_, spec) = guest(&node);
    boots(&node);
    mode(&node, 0o755);
    let mut boot = Boot::begin(&node);
    wait_until("the end of the boot unit's command", HANG, || !boot.runs());
    assert!(journaled(&node, &spec));
    assert!(node.journal().is_empty());
}

#[test]
fn without_a_guest_that_starts_at_boot_and_has_rbd_disks_nobody_waits() {
    let (node, absent) = (Node::new(), new_vmid());
    node.vm(new_vmid(), "onboot: 1\nscsi0: local:1/vm-1-disk-0.raw\n");
    node.vm(new_vmid(), &format!("scsi0: ceph-krbd:vm-{absent}-disk-0\n"));
    boots(&node);
    assert_eq!(Boot::begin(&node).said(), "", "there is no quorum, and nothing to wait for");
}

/// A rebuild at boot delays the start of every guest on the node.
#[test]
fn object_maps_that_take_too_long_are_left_to_the_hook() {
    let node = Node::new();
    let specs: Vec<String> = (0..3)
        .map(|_| {
            let vmid = new_vmid();
            let spec = format!("rbd/vm-{vmid}-disk-0");
            node.lab.rbd(&[
                "create",
                &spec,
                "--size",
                "6G",
                "--image-feature",
                "layering,exclusive-lock",
            ]);
            node.lab.rbd(&["feature", "enable", &spec, "object-map"]);
            node.vm(vmid, &format!("onboot: 1\nscsi0: ceph-librbd:vm-{vmid}-disk-0\n"));
            spec
        })
        .collect();
    // Each image has 1536 objects, for an estimated rebuild time of 3 s.
    node.write("/etc/rbd-preflight/config.yaml", "rebuild_deadline: 2\n");
    has_quorum_already(&node);
    let ran = Ran::of(boot_command(&node));
    assert!(ran.stdout.contains("it would take too long before a start"), "{ran:?}");
    for spec in &specs {
        assert!(node.flags(spec).contains(&"object map invalid".to_owned()), "{ran:?}");
    }
    node.write("/etc/rbd-preflight/config.yaml", "");
    let ran = Ran::of(boot_command(&node));
    assert_eq!(ran.code, 0, "{ran:?}");
    assert!(specs.iter().all(|spec| node.flags(spec).is_empty()), "what fits is rebuilt: {ran:?}");
}

/// Waiting to confirm that one lock's owner is dead would delay all guests. That guest's own hook
/// waits for the confirmation anyway.
#[test]
fn a_lock_of_which_it_is_not_known_yet_whether_its_owner_is_dead_is_left_to_the_hook() {
    let node = Node::new();
    let vmid = new_vmid();
    let spec = format!("rbd/vm-{vmid}-disk-0");
    node.image(&spec, DEFAULT);
    node.vm(vmid, &format!("onboot: 1\nscsi0: ceph-librbd:vm-{vmid}-disk-0\n"));
    has_quorum_already(&node);
    node.lab.writer(&spec).kill();
    let status = || node.lab.rbd_json(&["status", &spec]);
    wait_until("the dead writer's watch goes", HANG, || {
        status()["watchers"] == serde_json::json!([])
    });
    let locks = || node.lab.rbd_json(&["lock", "ls", &spec]);
    let lock = locks();
    let ran = Ran::of(boot_command(&node));
    assert!(ran.stdout.contains("the guest's start takes it over"), "{ran:?}");
    assert!(!ran.stdout.contains("to do:"), "{ran:?}");
    assert_eq!(locks(), lock, "{ran:?}");
    // The boot unit's observation counts for the hook and for a later repair.
    let gone = || Ran::of(boot_command(&node)).code == 0 && locks() == serde_json::json!([]);
    wait_until("the lock is broken by a later look", HANG, gone);
}

fn has_quorum_already(node: &Node) {
    boots(node);
    has_quorum(node);
}

/// Asserts that the unit's command skips the guests for this reason, and ends before /etc/pve has
/// settled, which takes 3 s. A busy machine can only make it slower, so the best run counts.
fn assert_ends_early(node: &Node, reason: &str) {
    wait_until(&format!("a run ends early because {reason}"), HANG, || {
        let ran = Ran::of(boot_command(node));
        println!("{ran:?}");
        let is_skipped = ran.stderr.contains(reason) && ran.stderr.contains("not checked now");
        is_skipped && ran.code == 3 && ran.took < Duration::from_secs(3)
    });
}

/// After a site-wide power failure, Ceph comes up later than the node.
#[test]
fn a_ceph_that_is_away_holds_guests_up_for_less_than_three_seconds() {
    let node = Node::on(Lab::own(&[]));
    let (_, spec) = guest(&node);
    has_quorum_already(&node);
    node.lab.pause("all");
    assert_ends_early(&node, "too few monitors for a quorum answered");
    node.lab.resume("mon");
    assert_ends_early(&node, "osd.0 did not answer");
    node.lab.resume("osd");
    assert!(journaled(&node, &spec));
    succeed(tool("ceph").arg("osd-down").arg(node.lab.directory()));
    assert_ends_early(&node, "too few of the pool's OSDs are up");
}

/// Starts a listener that sends a banner but accepts no client, like a monitor without quorum.
/// The channel gets a message for each connection.
fn monitor_without_quorum() -> (SocketAddr, Receiver<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let (sender, connections) = channel();
    std::thread::spawn(move || {
        let greet = |mut stream: TcpStream| stream.write_all(b"ceph v2\n").map(|()| stream);
        for stream in listener.incoming().flatten().flat_map(greet) {
            let _ = stream.shutdown(Shutdown::Write);
            let _ = sender.send(());
        }
    });
    (address, connections)
}

/// The second node that comes back brings quorum, and an election of the monitors. No OSD runs yet.
#[test]
fn a_cluster_is_judged_when_its_monitors_have_ended_their_election() {
    let (node, vmid) = (Node::on(Lab::own(&[])), new_vmid());
    let real = node.lab.ceph(&["mon", "dump", "--format", "json"]);
    let real: Value = serde_json::from_str(&real).unwrap();
    let real = real["mons"][0]["public_addrs"]["addrvec"][0]["addr"].as_str().unwrap();
    let [(one, connections), (other, _)] = [(); 2].map(|()| monitor_without_quorum());
    node.storage("electing", &format!("monhost {real} {one} {other}; pool rbd"));
    node.vm(vmid, &format!("onboot: 1\nscsi0: electing:vm-{vmid}-disk-0\n"));
    node.write("/etc/rbd-preflight/config.yaml", "connect_timeout: 40\ncheck_deadline: 40\n");
    has_quorum_already(&node);
    node.lab.pause("all");
    let mut boot = Boot::begin(&node);
    connections.recv_timeout(HANG).unwrap();
    // This is longer than a cluster has to show signs of life.
    std::thread::sleep(Duration::from_secs(3));
    node.lab.resume("mon");
    wait_until("the end of the boot unit's command", HANG, || !boot.runs());
    let skipped = format!("osd.0 did not answer within 2 s; guest {vmid} is not checked now\n");
    assert!(boot.log().ends_with(&skipped), "{}", boot.log());
}

/// The guests are not checked after that wait, which would double it.
#[test]
fn monitors_whose_election_does_not_end_are_waited_for_once() {
    let (node, vmid) = (Node::new(), new_vmid());
    let (monitor, _) = monitor_without_quorum();
    node.storage("electing", &format!("monhost {monitor}; pool rbd"));
    node.vm(vmid, &format!("onboot: 1\nscsi0: electing:vm-{vmid}-disk-0\n"));
    node.write("/etc/rbd-preflight/config.yaml", "connect_timeout: 1\n");
    has_quorum_already(&node);
    let ran = Ran::of(boot_command(&node));
    assert!(ran.stderr.contains("the monitors did not answer within 3 s"), "{ran:?}");
    assert_eq!((ran.code, ran.stdout.as_str()), (3, ""), "{ran:?}");
}

#[test]
fn one_monitor_of_three_is_a_ceph_that_is_away() {
    let node = Node::new();
    let (address, _) = monitor_without_quorum();
    node.storage("away", &format!("monhost {address} 127.0.0.2:1 127.0.0.3:1; pool rbd"));
    let vmid = new_vmid();
    node.vm(vmid, &format!("onboot: 1\nscsi0: away:vm-{vmid}-disk-0\n"));
    // This guest has `mode: off`, so it is no reason to wait either.
    let (off, _) = guest(&node);
    node.write("/etc/rbd-preflight/config.yaml", &format!("guests: {{{off}: {{mode: off}}}}\n"));
    has_quorum_already(&node);
    assert_ends_early(&node, "too few monitors for a quorum answered");
}

#[test]
fn a_ceph_that_is_away_holds_nobody_up_for_long_and_the_others_are_repaired() {
    let node = Node::new();
    node.storage("away", "monhost 127.0.0.1:1; pool rbd");
    node.write("/etc/rbd-preflight/config.yaml", PATIENT);
    let away = [new_vmid(), new_vmid()];
    for vmid in away {
        node.vm(vmid, &format!("onboot: 1\nscsi0: away:vm-{vmid}-disk-0\n"));
    }
    let (_, spec) = guest(&node);
    has_quorum_already(&node);
    let ran = Ran::of(boot_command(&node));
    let line = format!(
        "rbd-preflight: storage away is not available: too few monitors for a quorum answered \
            within 2 s; guests {}, {} are not checked now\n",
        away[0], away[1]
    );
    assert!(ran.stderr.contains(&line) && ran.code == 3, "{ran:?}");
    assert!(ran.took < HANG, "{ran:?}");
    assert!(!journaled(&node, &spec), "{ran:?}");
}

/// Over this link, authentication alone takes longer than the time that a cluster is given to
/// respond.
#[test]
fn a_ceph_that_answers_slowly_gets_the_repair() {
    let node = Node::on(Link::lab());
    let vmid = new_vmid();
    let spec = format!("rbd/vm-{vmid}-disk-0");
    let rbd = |words: &[&str]| {
        let mut rbd = tool("ceph");
        succeed(
            rbd.arg("exec").arg(node.lab.directory()).args(["rbd", "--id", "admin"]).args(words),
        )
    };
    link::image(&node.lab, &spec);
    rbd(&["feature", "disable", &spec, "fast-diff", "object-map"]);
    rbd(&["feature", "enable", &spec, "object-map"]);
    assert!(rbd(&["info", &spec]).contains("object map invalid"));
    node.vm(vmid, &format!("onboot: 1\nscsi0: ceph-librbd:vm-{vmid}-disk-0\n"));
    node.write("/etc/rbd-preflight/config.yaml", PATIENT);
    has_quorum_already(&node);
    let link = Link::to(&node.lab, &["200"]);
    let ran = Ran::of(link.within(&boot_command(&node)));
    assert!(ran.code == 0 && !rbd(&["info", &spec]).contains("invalid"), "{ran:?}");
}

/// systemd must run the unit after the services that provide quorum and before those that start
/// guests, without a timeout of its own.
#[test]
fn the_unit_is_ordered_between_the_cluster_and_the_guests() {
    let unit = std::fs::read_to_string(UNIT).unwrap();
    let words = |key: &str| -> Vec<&str> {
        unit.lines()
            .filter_map(|line| line.strip_prefix(key))
            .flat_map(|line| line.split(' '))
            .collect()
    };
    assert_eq!(words("Before="), ["pve-guests.service", "pve-ha-lrm.service"]);
    for needed in ["corosync.service", "pve-cluster.service"] {
        assert!(words("After=").contains(&needed), "{needed}");
    }
    assert_eq!((words("Type="), words("TimeoutStartSec=")), (vec!["oneshot"], vec!["infinity"]));
    let command = unit_command();
    for needed in ["--all", "--onboot", "--wait-quorum", "--yes", "--deadline"] {
        assert!(command.iter().any(|word| word == needed), "{needed}: {command:?}");
    }
}
