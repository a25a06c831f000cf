//! The tool starts no change that it cannot finish or revert. These tests cover interrupted
//! changes, and Proxmox VE tasks that arrive during a change.

use crate::common::fault::{Fault, Spoiled};
use crate::common::node::{DEFAULT, Node, Ran, codes, finding};
use crate::common::{HANG, executable, wait_until};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

/// Installs an `rbd` wrapper whose rebuilds run until they are killed, and returns a `PATH` that
/// finds it. Like a real rebuild, they keep the image open and hold its lock.
pub fn endless_rebuilds(node: &Node) -> String {
    let real = Command::new("sh").args(["-c", "command -v rbd"]).output().unwrap().stdout;
    let real = String::from_utf8(real).unwrap();
    let script = format!(
        r#"#!/bin/bash
case " $* " in
*' object-map rebuild '*) exec {0} "${{@:1:$#-3}}" bench --io-type write --io-size 4K --io-threads 1 --io-total 1T "${{@: -1}}" >/dev/null ;;
esac
exec {0} "$@"
"#,
        real.trim()
    );
    executable(&node.path("/path/rbd"), &script);
    format!("{}:{}", node.path("/path").display(), std::env::var("PATH").unwrap())
}

/// Creates a VM with a librbd disk whose object map is flagged invalid.
pub fn with_invalid_map() -> (Node, u32, String) {
    let (node, vmid, spec) = Node::with_vm_on("ceph-librbd", "rbd", "layering,exclusive-lock");
    // An object map that is enabled after the image was created is invalid until it is rebuilt.
    node.lab.rbd(&["feature", "enable", &spec, "object-map"]);
    (node, vmid, spec)
}

/// QEMU is killed, and the hook starts a rebuild that never finishes. The watch that the aborted
/// rebuild leaves behind must expire before the hook decides.
#[test]
fn a_rebuild_that_is_cut_off_does_not_keep_the_guest_from_starting() {
    let (node, vmid, spec) = with_invalid_map();
    // The last check may come 5 s before the grace period ends, and the lab's watch timeout is
    // 10 s.
    node.write("/etc/rbd-preflight/config.yaml", "deadline: 66\nwatcher_grace: 20\n");
    node.lab.writer(&spec).kill();
    let mut hook = node.command(["hook", &vmid.to_string(), "pre-start"]);
    hook.env("PATH", endless_rebuilds(&node));
    let ran = Ran::of(hook);
    assert_eq!(ran.code, 0, "{ran:#?}");
    assert!(ran.stderr.contains("continuing with the start"), "{ran:#?}");
}

/// Runs `start` with the fake Proxmox VE programs, so that its last try resets features.
pub fn start(node: &Node, vmid: u32, deadline: &str, spoiled: &Spoiled) -> Ran {
    start_by(node, vmid, deadline, 9, |command| spoiled.before(command))
}

/// Like `start`, but the guest fails to start `often` times, and `find_rbd` puts the `rbd` to use
/// in `PATH`.
pub fn start_by(
    node: &Node,
    vmid: u32,
    deadline: &str,
    often: u32,
    find_rbd: impl FnOnce(&mut Command),
) -> Ran {
    let printed =
        format!("kvm: -drive file=rbd:rbd/vm-{vmid}-disk-0,id=drive-scsi0: error opening\n");
    node.write(
        &format!("/fakes.fail/{vmid}"),
        &format!("{often}\n{printed}---\nstart failed: QEMU exited with code 1\n"),
    );
    let fakes = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fakes");
    let mut command =
        node.command(["start", &vmid.to_string(), "--yes", "--tries", "2", "--deadline", deadline]);
    find_rbd(&mut command);
    let path = command.get_envs().find(|(name, _)| *name == "PATH").unwrap().1.unwrap().to_owned();
    command.env("PATH", format!("{fakes}:{}", path.to_str().unwrap()));
    Ran::of(command)
}

pub fn all_there(node: &Node, spec: &str) -> bool {
    node.features(spec) == DEFAULT.split(',').collect::<Vec<_>>()
}

/// The first command of the last try disables the features. They are re-enabled no matter what ends
/// the try after that.
#[test]
fn features_that_are_taken_off_come_back_at_a_deadline() {
    let (node, vmid, spec) = Node::with_vm_on("ceph-librbd", "rbd", DEFAULT);
    let ran = start(&node, vmid, "30", &Spoiled::new(Some((1, Fault::HangsAfter))));
    assert!(all_there(&node, &spec), "{:?}: {ran:#?}", node.features(&spec));
}

#[test]
fn features_that_are_taken_off_come_back_before_a_signal_ends_the_run() {
    let (node, vmid, spec) = Node::with_vm_on("ceph-librbd", "rbd", DEFAULT);
    let ran = start(&node, vmid, "300", &Spoiled::new(Some((1, Fault::TerminateAfter))));
    assert_eq!(ran.code, -1, "the signal ended it: {ran:#?}");
    assert!(all_there(&node, &spec), "{:?}: {ran:#?}", node.features(&spec));
}

/// The run is killed between disabling and re-enabling the features. The next run of any kind
/// learns of that from the image metadata.
#[test]
fn features_that_a_killed_run_has_taken_off_are_put_back_by_the_next_one() {
    for next in ["hook", "repair", "nobody"] {
        let (node, vmid, spec) = Node::with_vm_on("ceph-librbd", "rbd", DEFAULT);
        let ran = start(&node, vmid, "300", &Spoiled::new(Some((1, Fault::KillAfter))));
        assert_eq!(node.features(&spec), ["layering", "deep-flatten"], "{ran:#?}");
        let report = node.check(vmid);
        let detail = finding(&report, "lock-features-missing")["detail"].as_str().unwrap();
        assert!(detail.contains("exclusive-lock") && detail.contains("; run "), "{report:#}");
        let id = vmid.to_string();
        match next {
            "hook" => assert_eq!(node.run(["hook", &id, "pre-start"]).code, 0),
            "repair" => assert_eq!(node.run(["repair", &id, "--yes"]).code, 0),
            _ => {
                // An administrator has changed the features since then.
                node.lab.rbd(&["feature", "disable", &spec, "deep-flatten"]);
                assert!(!codes(&node.check(vmid)).contains(&"lock-features-missing".to_owned()));
                assert_eq!(node.run(["repair", &id, "--yes"]).code, 0);
                assert_eq!(node.features(&spec), ["layering"]);
                continue;
            }
        }
        assert!(all_there(&node, &spec), "{next}: {:?}", node.features(&spec));
        assert_eq!(node.flags(&spec), Vec::<String>::new());
        node.assert_healthy(vmid);
    }
}

/// Spawns a fake Proxmox VE task that takes the guest's lock as a real one does, waiting up to
/// `patience` seconds. Its exit status shows whether it got the lock.
fn task(node: &Node, vmid: u32, kind: &str, patience: u32) -> Child {
    const LOCKS: &str = "import fcntl, signal, sys
signal.alarm(int(sys.argv[2]))
fcntl.flock(open(sys.argv[1], 'a'), fcntl.LOCK_EX)";
    let file: PathBuf = node.path(&format!("/var/lock/qemu-server/lock-{vmid}.conf"));
    std::fs::create_dir_all(file.parent().unwrap()).unwrap();
    let title = format!("task UPID:pve1:0000ABCD:00000001:67000000:{kind}:{vmid}:root@pam:");
    let mut command = Command::new("/usr/bin/python3");
    command.args(["-c", LOCKS]).arg(file).args([&patience.to_string(), &title]).spawn().unwrap()
}

/// `qm destroy` removes the config even if Ceph refuses to remove the image because it is open.
#[test]
fn a_removal_waits_for_a_rebuild_and_a_start_does_not() {
    let (node, vmid, spec) = with_invalid_map();
    std::fs::remove_dir_all(node.path("/proc")).unwrap_or_default();
    std::os::unix::fs::symlink("/proc", node.path("/proc")).unwrap();
    std::fs::create_dir_all(node.path("/var/lock/qemu-server")).unwrap();
    let mut repair = node.command(["repair", &vmid.to_string(), "--yes"]);
    repair.env("PATH", endless_rebuilds(&node)).stdout(Stdio::piped()).stderr(Stdio::piped());
    let repair = repair.spawn().unwrap();
    let watchers = || node.lab.rbd_json(&["status", &spec])["watchers"].as_array().unwrap().len();
    wait_until("the object map is being rebuilt", HANG, || watchers() == 1);
    let mut removal = task(&node, vmid, "qmdestroy", 4);
    assert!(!removal.wait().unwrap().success(), "it got the lock while the image was open");
    assert!(
        task(&node, vmid, "qmstart", 10).wait().unwrap().success(),
        "a start has to wait for a rebuild"
    );
    assert_eq!(watchers(), 1, "the rebuild goes on");
    assert!(Command::new("kill").arg(repair.id().to_string()).status().unwrap().success());
    let ended = repair.wait_with_output().unwrap();
    let said = String::from_utf8(ended.stderr).unwrap();
    assert!(said.contains("the task qmdestroy has to wait"), "{said}");
}
