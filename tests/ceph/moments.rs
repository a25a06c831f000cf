//! Brief outages before a start: of the quorum, of /etc/pve, or of Ceph. The hook must not refuse a
//! start that would succeed without it, or that a repair could save.

use crate::common::link::wrapped;
use crate::common::node::{DEFAULT, Node, Ran, new_vmid};
use crate::common::{HANG, Lab, wait_until};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

fn hook_begins(node: &Node, vmid: u32) -> Child {
    let mut command = node.command(["hook", &vmid.to_string(), "pre-start"]);
    command.stderr(std::fs::File::create(node.path("/said")).unwrap()).stdout(Stdio::null());
    command.spawn().unwrap()
}

/// Makes this process, which is the hook's parent, look like a Proxmox VE task of this kind.
fn is_started_by(node: &Node, kind: &str) {
    let parent = format!("/proc/{}", std::process::id());
    node.write(&format!("{parent}/stat"), &format!("1 (worker) S 0{}", " 1".repeat(48)));
    let title = format!("task UPID:pve1:0000ABCD:00000001:67000000:{kind}:root@pam:");
    node.write(&format!("{parent}/cmdline"), &title);
}

fn said(node: &Node) -> String {
    std::fs::read_to_string(node.path("/said")).unwrap()
}

pub fn set_quorum(node: &Node, quorate: bool) {
    let members = node.path("/etc/pve/.members");
    let text = std::fs::read_to_string(&members).unwrap();
    let (from, to) = if quorate { (0, 1) } else { (1, 0) };
    let changed = text.replace(&format!("\"quorate\": {from}"), &format!("\"quorate\": {to}"));
    assert_ne!(changed, text);
    std::fs::write(members, changed).unwrap();
}

#[test]
fn a_repair_waits_for_quorum_that_is_away_for_a_moment() {
    let (node, vmid, spec) =
        Node::with_vm_on("ceph-krbd", "rbd", "layering,exclusive-lock,journaling");
    set_quorum(&node, false);
    let mut hook = hook_begins(&node, vmid);
    wait_until("it waits", HANG, || {
        said(&node).contains("checking again for") || hook.try_wait().unwrap().is_some()
    });
    set_quorum(&node, true);
    assert_eq!(hook.wait().unwrap().code(), Some(0), "{}", said(&node));
    assert!(!node.features(&spec).contains(&"journaling".to_owned()), "{}", said(&node));
}

/// Empties /etc/pve for as long as `meanwhile` runs, as a restart of `pve-cluster` does.
fn without_etc_pve<T>(node: &Node, meanwhile: impl FnOnce() -> T) -> T {
    let (mounted, away) = (node.path("/etc/pve"), node.path("/etc/pve-away"));
    std::fs::rename(&mounted, &away).unwrap();
    std::fs::create_dir(&mounted).unwrap();
    let result = meanwhile();
    // This replaces the empty directory in one step.
    std::fs::rename(&away, &mounted).unwrap();
    result
}

/// `pve-cluster` restarts while a client on another node writes to the disk.
#[test]
fn an_empty_etc_pve_hides_no_second_writer() {
    let (node, vmid, spec) = Node::with_vm(DEFAULT);
    node.write("/etc/rbd-preflight/config.yaml", "watcher_grace: 2\n");
    let writer = node.lab.writer(&spec);
    let mut hook = without_etc_pve(&node, || {
        let mut hook = hook_begins(&node, vmid);
        // A restart takes at least this long. A hook that is slower than this to begin finds
        // /etc/pve back in place.
        std::thread::sleep(Duration::from_secs(2));
        assert!(hook.try_wait().unwrap().is_none(), "it did not wait: {}", said(&node));
        hook
    });
    assert_eq!(hook.wait().unwrap().code(), Some(4), "{}", said(&node));
    assert!(writer.alive());
}

/// Runs the hook, and restarts `pve-cluster` right after the hook's first access to `file`. The
/// restart lasts until the hook waits for it, or has ended. Returns the hook's exit code.
fn hook_with_restart_after(node: &Node, vmid: u32, file: &str) -> Option<i32> {
    let trace = node.path("/trace");
    let mut strace = Command::new("strace");
    // With `-D`, the child is the hook itself.
    strace.args(["-D", "-e", "trace=%file", "-e", "inject=%file:signal=STOP:when=1"]);
    strace.arg("-P").arg(node.path(file)).arg("-o").arg(&trace);
    let mut command = wrapped(strace, &node.command(["hook", &vmid.to_string(), "pre-start"]));
    command.env("RBD_PREFLIGHT_LOG", "info");
    command.stderr(std::fs::File::create(node.path("/said")).unwrap()).stdout(Stdio::null());
    let mut hook = command.spawn().unwrap();
    wait_until("it has come to the file", HANG, || {
        std::fs::read_to_string(&trace).is_ok_and(|trace| trace.contains("stopped by SIGSTOP"))
    });
    let pid = Pid::from_raw(hook.id().try_into().unwrap());
    // strace counts each kind of call for itself, and so may stop the hook again.
    let has_ended = |hook: &mut Child| {
        let has_ended = hook.try_wait().unwrap().is_some();
        if !has_ended {
            kill(pid, Signal::SIGCONT).unwrap();
        }
        has_ended
    };
    without_etc_pve(node, || {
        wait_until("it waits for /etc/pve", HANG, || {
            has_ended(&mut hook) || said(node).contains("waiting up to 15 s for /etc/pve")
        });
    });
    wait_until("it ends", HANG, || has_ended(&mut hook));
    hook.wait().unwrap().code()
}

/// The survey has read the guests' configs, and finds neither ceph.conf nor a keyring after that.
#[test]
fn a_restart_of_pve_cluster_during_the_survey_hides_no_second_writer() {
    let (node, vmid, spec) = Node::with_vm(DEFAULT);
    node.write("/etc/rbd-preflight/config.yaml", "watcher_grace: 2\n");
    let writer = node.lab.writer(&spec);
    // Only the survey reads the configs of other guests.
    let neighbour = new_vmid();
    node.vm(neighbour, "name: neighbour\n");
    let config = format!("/etc/pve/nodes/pve1/qemu-server/{neighbour}.conf");
    assert_eq!(hook_with_restart_after(&node, vmid, &config), Some(4), "{}", said(&node));
    assert!(said(&node).contains("in-use-elsewhere"), "{}", said(&node));
    assert!(writer.alive());
}

/// The survey has seen the keyring, but librados finds no ceph.conf.
#[test]
fn a_restart_of_pve_cluster_during_the_survey_keeps_no_healthy_guest_down() {
    let (node, vmid, _) = Node::with_vm_on("ceph-librbd", "rbd", DEFAULT);
    let keyring = "/etc/pve/priv/ceph/ceph-librbd.keyring";
    assert_eq!(hook_with_restart_after(&node, vmid, keyring), Some(0), "{}", said(&node));
    assert!(said(&node).contains("the check ends as ready"), "{}", said(&node));
}

/// Without its keyring, the storage's connection is not known, and Ceph is not even asked.
#[test]
fn a_second_writer_is_not_forgotten_when_the_keyring_cannot_be_looked_for_any_more() {
    let (node, vmid, spec) = Node::with_vm(DEFAULT);
    node.write("/etc/rbd-preflight/config.yaml", "watcher_grace: 10\n");
    let writer = node.lab.writer(&spec);
    let mut hook = hook_begins(&node, vmid);
    wait_until("it waits", HANG, || said(&node).contains("checking again for"));
    // A link to itself takes the keyring's place in one step.
    let link = node.path("/etc/pve/priv/ceph/link");
    std::os::unix::fs::symlink("ceph-krbd.keyring", &link).unwrap();
    std::fs::rename(link, node.path("/etc/pve/priv/ceph/ceph-krbd.keyring")).unwrap();
    assert_eq!(hook.wait().unwrap().code(), Some(4), "{}", said(&node));
    assert!(writer.alive());
}

/// A node lost power and came back at once, so its client from before the reboot still watches the
/// disk for some seconds. By the time that watch should have expired, Ceph does not answer.
#[test]
fn a_dead_client_is_not_held_against_a_start_while_nobody_can_say_whether_it_is_gone() {
    let (node, vmid) = (Node::on(Lab::own(&[])), new_vmid());
    let spec = format!("rbd/vm-{vmid}-disk-0");
    node.image(&spec, DEFAULT);
    node.vm(vmid, &format!("scsi0: ceph-librbd:vm-{vmid}-disk-0,size=8M\n"));
    node.write(
        "/etc/rbd-preflight/config.yaml",
        "connect_timeout: 10\ncheck_deadline: 5\nwatcher_grace: 15\n",
    );
    drop(node.lab.writer(&spec));
    let mut hook = hook_begins(&node, vmid);
    wait_until("it waits", HANG, || said(&node).contains("checking again for"));
    assert!(said(&node).contains("in-use-elsewhere"), "{}", said(&node));
    node.lab.pause("osd");
    std::thread::sleep(Duration::from_secs(20));
    node.lab.resume("osd");
    assert_eq!(hook.wait().unwrap().code(), Some(0), "{}", said(&node));
}

/// Nothing retries a start that was refused at boot, whereas the administrator can retry a manual
/// one.
#[test]
fn at_boot_a_silent_cluster_is_left_to_proxmox_ve_and_a_person_gets_an_answer() {
    let (node, vmid) = (Node::new(), new_vmid());
    node.storage("away", "monhost 127.0.0.1:1; pool rbd; krbd 1");
    node.vm(vmid, &format!("scsi0: away:vm-{vmid}-disk-0,size=8M\n"));
    node.write(
        "/etc/rbd-preflight/config.yaml",
        "connect_timeout: 2\ndeadline: 8\nwatcher_grace: 1\n",
    );
    let task = |kind| is_started_by(&node, kind);
    let hook = || Ran::of(node.command(["hook", &vmid.to_string(), "pre-start"]));
    task("startall:");
    let ran = hook();
    assert_eq!(ran.code, 0, "{ran:?}");
    assert!(ran.stderr.contains("Proxmox VE continues with the start"), "{ran:?}");
    node.write(
        "/etc/rbd-preflight/config.yaml",
        "connect_timeout: 2\ndeadline: 8\non_error: block\n",
    );
    assert_eq!(hook().code, 3, "the settings ask for it");
    node.write("/etc/rbd-preflight/config.yaml", "connect_timeout: 2\ndeadline: 8\n");
    task(&format!("qmstart:{vmid}"));
    let ran = hook();
    assert_eq!(ran.code, 3, "{ran:?}");
    assert!(ran.stderr.contains("cluster-unreachable"), "{ran:?}");
}

/// After a power cut, each guest's previous client is dead. QEMU breaks that client's lock, so no
/// guest has to wait for a second check of the client.
#[test]
fn at_boot_the_start_itself_breaks_a_lock_that_this_node_has_left() {
    let (node, vmid, spec) = Node::with_vm_on("ceph-librbd", "rbd", DEFAULT);
    drop(node.lab.writer(&spec));
    is_started_by(&node, "startall:");
    let ran = Ran::of(node.command(["hook", &vmid.to_string(), "pre-start"]));
    assert_eq!(ran.code, 0, "{ran:?}");
    assert!(ran.stderr.contains("QEMU breaks the lock when it first writes"), "{ran:?}");
    assert!(!ran.stderr.contains("checking again in"), "{ran:?}");
    assert!(node.lab.writer(&spec).alive(), "whoever writes next has the lock");
}
