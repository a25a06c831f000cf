//! Two nodes on one Ceph: each must recognize what a run on the other is doing or has left behind.

use crate::common::fault::{Fault, Spoiled};
use crate::common::node::{DEFAULT, Node, Ran, codes, new_vmid};
use crate::common::{HANG, executable, succeed, tool, wait_until};
use crate::unfinished::{all_there, endless_rebuilds, start, start_by, with_invalid_map};
use std::process::Command;

/// Returns a node pve2 to which this guest of pve1 has been moved.
fn moved(node: &Node, vmid: u32) -> Node {
    let other = Node::new();
    succeed(tool("pve-tree").arg(other.lab.directory()).arg(other.path("/")).arg("pve2"));
    let config =
        std::fs::read_to_string(node.path(&format!("/etc/pve/nodes/pve1/qemu-server/{vmid}.conf")));
    other.write(&format!("/etc/pve/nodes/pve2/qemu-server/{vmid}.conf"), &config.unwrap());
    other
}

fn hook(node: &Node, vmid: u32) -> Ran {
    node.run(["hook", &vmid.to_string(), "pre-start"])
}

/// Returns the keys that rbd-preflight has written to the image's metadata. `rbd image-meta` would
/// watch the image, and a repair that runs at that moment would leave the image to that client.
fn marks(node: &Node, spec: &str) -> Vec<String> {
    let info = node.lab.rbd_json(&["info", spec]);
    let header = format!("rbd_header.{}", info["id"].as_str().unwrap());
    let keys = node.lab.rados(&["-p", "rbd", "listomapkeys", &header]);
    keys.lines().filter(|key| key.contains("rbd-preflight")).map(str::to_owned).collect()
}

/// The last attempt of `start` runs three commands: it disables the features, enables them again,
/// and rebuilds the object map.
#[test]
fn whatever_a_killed_start_has_left_is_put_right_on_another_node() {
    let cases = [
        (1, Fault::KillBefore, "hook"),
        (1, Fault::KillBefore, "repair"),
        (1, Fault::KillAfter, "hook"),
        (2, Fault::KillBefore, "repair"),
        (2, Fault::KillAfter, "hook"),
        (2, Fault::KillAfter, "repair"),
        (3, Fault::KillBefore, "hook"),
    ];
    std::thread::scope(|scope| {
        for (at, fault, next) in cases {
            scope.spawn(move || killed(at, fault, next));
        }
    });
}

/// Kills `start` on pve1 at command number `at`, and then runs `next` on pve2.
fn killed(at: usize, fault: Fault, next: &str) {
    let (node, vmid, spec) = Node::with_vm_on("ceph-librbd", "rbd", DEFAULT);
    let ran = start(&node, vmid, "300", &Spoiled::new(Some((at, fault))));
    assert_eq!(ran.code, -1, "it was killed: {ran:#?}");
    let other = moved(&node, vmid);
    let ran = match next {
        "hook" => hook(&other, vmid),
        _ => other.run(["repair", &vmid.to_string(), "--yes"]),
    };
    let case = format!("{next} after {fault:?} at command {at}: {ran:#?}");
    assert_eq!(ran.code, 0, "{case}");
    assert!(all_there(&other, &spec), "{:?}, {case}", other.features(&spec));
    assert_eq!((marks(&other, &spec), other.flags(&spec)), (vec![], vec![]), "{case}");
}

/// Returns a `PATH` with an `rbd` wrapper that runs the shell code `what` for commands that contain
/// `words`. In that code, `$real` is the real `rbd`.
fn rbd_that(node: &Node, words: &str, what: &str) -> String {
    let real =
        String::from_utf8(Command::new("which").arg("rbd").output().unwrap().stdout).unwrap();
    let script = format!(
        "#!/bin/bash\nreal={}\ncase \" $* \" in\n*' {words} '*) {what} ;;\nesac\nexec \"$real\" \
            \"$@\"\n",
        real.trim()
    );
    executable(&node.path("/path/rbd"), &script);
    format!("{}:{}", node.path("/path").display(), std::env::var("PATH").unwrap())
}

#[test]
fn features_come_back_though_the_journal_can_no_longer_be_written() {
    let (node, vmid, spec) = Node::with_vm_on("ceph-librbd", "rbd", DEFAULT);
    let journal = node.path("/var/lib/rbd-preflight/journal.jsonl");
    let spoil = format!("\"$real\" \"$@\"; mv {0} {0}.was; mkdir {0}; exit", journal.display());
    let path = rbd_that(&node, "feature disable", &spoil);
    let ran = start_by(&node, vmid, "300", 9, |command| _ = command.env("PATH", path));
    assert!(journal.is_dir(), "{ran:#?}");
    assert!(all_there(&node, &spec), "{:?}: {ran:#?}", node.features(&spec));
    assert_eq!(marks(&node, &spec), Vec::<String>::new());
}

/// Without exclusive-lock nothing keeps two clients from writing.
#[test]
fn no_start_follows_while_features_cannot_be_put_back() {
    let (node, vmid, spec) = Node::with_vm_on("ceph-librbd", "rbd", DEFAULT);
    let path = rbd_that(&node, "feature enable", "echo 'rbd: it was made to fail' >&2; exit 5");
    // The second start would succeed.
    let ran = start_by(&node, vmid, "300", 1, |command| _ = command.env("PATH", path));
    assert_eq!(ran.code, 3, "{ran:#?}");
    assert!(ran.stdout.contains("could not be put back"), "{ran:#?}");
    assert!(!node.path(&format!("/var/run/qemu-server/{vmid}.pid")).exists(), "{ran:#?}");
    assert_eq!(node.features(&spec), ["layering", "deep-flatten"], "{ran:#?}");
    // Without this field, the node would go by its journal, which misses what other nodes do.
    assert_eq!(node.journal()[0]["puts_back"][0], "exclusive-lock");
    let other = moved(&node, vmid);
    let report = other.run(["check", &vmid.to_string()]).stdout;
    assert!(
        report.contains("disabled features of the image") && report.contains("on node pve1"),
        "{report}"
    );
    assert_eq!(other.run(["repair", &vmid.to_string(), "--yes"]).code, 0);
    assert!(all_there(&other, &spec) && marks(&other, &spec).is_empty());
}

/// `rbd clone` copies an image's metadata.
#[test]
fn a_copied_mark_counts_for_nothing_and_goes() {
    let (node, vmid, spec) = Node::with_vm_on("ceph-librbd", "rbd", DEFAULT);
    start(&node, vmid, "300", &Spoiled::new(Some((1, Fault::KillAfter))));
    let clone = new_vmid();
    let copy = format!("rbd/vm-{clone}-disk-0");
    node.lab.rbd(&["snap", "create", "--no-progress", &format!("{spec}@s")]);
    let options = ["--rbd-default-clone-format", "2", "--image-feature", "layering,deep-flatten"];
    node.lab.rbd(&[&["clone", &format!("{spec}@s"), &copy], &options[..]].concat());
    node.vm(clone, &format!("scsi0: ceph-librbd:vm-{clone}-disk-0,size=8M\n"));
    assert_eq!(marks(&node, &copy).len(), 1);
    assert!(!codes(&node.check(clone)).contains(&"lock-features-missing".to_owned()));
    let ran = hook(&node, clone);
    assert_eq!((ran.code, marks(&node, &copy)), (0, vec![]), "{ran:#?}");
    assert_eq!(node.features(&copy), ["layering", "deep-flatten", "operations"]);
    // The parent gets its features back, although cloning has added `operations` to its features.
    let ran = hook(&node, vmid);
    assert_eq!((ran.code, marks(&node, &spec)), (0, vec![]), "{ran:#?}");
    assert!(node.features(&spec).contains(&"exclusive-lock".to_owned()), "{ran:#?}");
}

#[test]
fn a_rebuild_on_another_node_keeps_no_guest_from_starting() {
    let (node, vmid, spec) = with_invalid_map();
    let mut repair = node.command(["repair", &vmid.to_string(), "--yes"]);
    let mut repair = repair.env("PATH", endless_rebuilds(&node)).spawn().unwrap();
    let watchers = || node.lab.rbd_json(&["status", &spec])["watchers"].as_array().unwrap().len();
    wait_until("the rebuild is marked", HANG, || marks(&node, &spec).len() == 1);
    let other = moved(&node, vmid);
    let ran = hook(&other, vmid);
    let still = repair.try_wait().unwrap().is_none();
    repair.kill().unwrap();
    repair.wait().unwrap();
    assert!(still && ran.code == 0, "{ran:#?}");
    assert!(
        ran.stderr.contains("rbd-preflight on node pve1 is rebuilding the object map"),
        "{ran:#?}"
    );
    assert!(!ran.stderr.contains("end its process"), "{ran:#?}");
    // The metadata entry of a dead run does not excuse another client's watch.
    wait_until("Ceph has forgotten the rebuild", HANG, || watchers() == 0);
    let writer = node.lab.writer(&spec);
    other.write("/etc/rbd-preflight/config.yaml", "watcher_grace: 1\n");
    assert_eq!(hook(&other, vmid).code, 4);
    writer.stop();
    let ran = hook(&other, vmid);
    assert_eq!((ran.code, marks(&other, &spec)), (0, vec![]), "{ran:#?}");
    assert_eq!(other.flags(&spec), Vec::<String>::new());
}
