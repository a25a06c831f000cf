//! The hook as Proxmox VE calls it: the real binary and the real snippet.

mod snippet_endings;

use crate::ceph_facts::example;
use crate::common::node::{DEFAULT, Node, PATIENT, Ran, new_vmid};
use crate::common::{HANG, Lab, executable, wait_until};
use rbd_preflight::flow::deadlines::RUN_LOCK_WAIT;
use std::process::{Command, Stdio};
use std::time::Duration;

fn hook(node: &Node, vmid: u32) -> Ran {
    node.run(["hook", &vmid.to_string(), "pre-start"])
}

/// Repeats a run until it `is_complete`. On a migration target and after a start or stop, the hook
/// has a few seconds that no setting extends, and on a busy machine it may run out of them. Every
/// run has to succeed, and the first one may be incomplete only if it was slow.
fn until_complete(run: impl Fn() -> Ran, is_complete: impl Fn(&Ran) -> bool) -> Ran {
    const SHORTEST_TIMEOUT: Duration = Duration::from_secs(1);
    let mut runs = Vec::new();
    wait_until("a run that has enough time", HANG, || {
        let ran = run();
        assert_eq!((ran.code, ran.stdout.as_str()), (0, ""), "{ran:?}");
        let is_complete = is_complete(&ran);
        if !is_complete {
            assert!(ran.took >= SHORTEST_TIMEOUT || !runs.is_empty(), "{ran:?}");
            println!("incomplete: {ran:?}");
        }
        runs.push(ran);
        is_complete
    });
    runs.pop().unwrap()
}

/// Runs the hook as the target of a migration does.
fn hook_on_target(node: &Node, vmid: u32) -> Ran {
    let mut command = node.command(["hook", &vmid.to_string(), "pre-start"]);
    command.env("PVE_MIGRATED_FROM", "pve2");
    Ran::of(command)
}

#[test]
fn a_healthy_guest_gets_one_line_on_stderr() {
    let (node, vmid, _) = Node::with_vm(DEFAULT);
    node.assert_healthy(vmid);
    let ran = hook(&node, vmid);
    assert_eq!((ran.code, ran.stdout.as_str(), ran.stderr.lines().count()), (0, "", 1), "{ran:?}");
}

#[test]
fn the_log_says_who_starts_the_guest_what_is_waited_for_and_why_the_check_ends() {
    let (node, vmid, spec) = Node::with_vm(DEFAULT);
    node.write("/etc/rbd-preflight/config.yaml", "watcher_grace: 5\n");
    let _writer = node.lab.writer(&spec);
    let ran = node.run(["--log", "info", "hook", &vmid.to_string(), "pre-start"]);
    let prefix = format!("rbd-preflight: info: guest {vmid}: ");
    let lines: Vec<&str> = ran.stderr.lines().filter_map(|it| it.strip_prefix(&prefix)).collect();
    let expected = [
        r"^started by a person; the hook has \d+ s",
        r"^waiting up to [45] s for another client to let go of a disk \[in-use-elsewhere\]$",
        r"^the check ends as refused after [\d.]+ s: the time to wait for another client .* is over",
        r"^start refused$",
    ];
    assert_eq!(lines.len(), expected.len(), "{ran:?}");
    for (line, pattern) in lines.iter().zip(expected) {
        assert!(regex::Regex::new(pattern).unwrap().is_match(line), "{pattern}: {ran:?}");
    }
}

#[test]
fn what_is_safe_to_fix_is_fixed_before_the_start() {
    let (node, vmid, spec) = Node::with_vm("layering,exclusive-lock,journaling");
    let ran = hook(&node, vmid);
    assert_eq!(ran.code, 0, "{ran:?}");
    assert!(ran.stderr.contains("done: disable journaling") && ran.stdout.is_empty(), "{ran:?}");
    assert_eq!(node.features(&spec), ["layering", "exclusive-lock", "object-map", "fast-diff"]);
}

#[test]
fn a_start_that_is_certain_to_fail_is_stopped_with_the_reason_unless_that_is_ignored() {
    let (node, vmid) = (Node::new(), new_vmid());
    node.vm(vmid, &format!("scsi0: ceph-krbd:vm-{vmid}-disk-0\n"));
    let ran = hook(&node, vmid);
    assert_eq!(ran.code, 3, "{ran:?}");
    assert!(
        ran.stderr.contains("[image-missing]") && !ran.stderr.contains("ignore"),
        "ignoring it cannot help: {ran:?}"
    );
    node.write(
        "/etc/rbd-preflight/config.yaml",
        &format!("guests: {{ {vmid}: {{ ignore: [image-missing] }} }}\n"),
    );
    let ran = hook(&node, vmid);
    assert_eq!(ran.code, 0, "{ran:?}");
    assert!(ran.stderr.contains("ignored by the settings"), "{ran:?}");
}

#[test]
fn other_phases_do_nothing() {
    let (node, vmid, spec) = Node::with_vm("layering,exclusive-lock,journaling");
    for phase in ["post-start", "pre-stop", "post-stop"] {
        until_complete(
            || node.run(["hook", &vmid.to_string(), phase]),
            |ran| ran.stderr.is_empty(),
        );
    }
    assert!(node.features(&spec).contains(&"journaling".to_owned()));
}

#[test]
fn arguments_are_checked() {
    let node = Node::new();
    for arguments in [["hook", "abc", "pre-start"], ["hook", "99", "pre-start"]] {
        assert_eq!(node.run(arguments).code, 2, "{arguments:?}");
    }
    let later = node.run(["hook", "516", "pre-something"]);
    assert_eq!(
        (later.code, later.stderr.as_str()),
        (0, ""),
        "a phase that only a later Proxmox VE knows is left alone"
    );
}

/// Uses `strace` to see from the outside which libraries the process opens.
#[test]
fn a_guest_without_rbd_disks_loads_no_ceph() {
    let (node, vmid) = (Node::new(), new_vmid());
    node.vm(vmid, "scsi0: local:516/vm-516-disk-0.qcow2\nide2: none,media=cdrom\n");
    let trace = node.path("/trace");
    let run = |vmid: u32| {
        let inner = node.command(["hook", &vmid.to_string(), "pre-start"]);
        let mut command = Command::new("strace");
        command
            .args(["-f", "-e", "trace=openat,execve", "-o"])
            .arg(&trace)
            .arg(inner.get_program());
        command.args(inner.get_args());
        command.envs(inner.get_envs().filter_map(|(name, value)| Some((name, value?))));
        let ran = Ran::of(command);
        (ran, std::fs::read_to_string(&trace).unwrap())
    };
    let (ran, opened) = run(vmid);
    assert_eq!((ran.code, ran.stderr.as_str()), (0, ""), "{ran:?}");
    assert!(!opened.contains("librados") && !opened.contains("librbd"), "{opened}");
    assert_eq!(opened.matches("execve(").count(), 1, "no other program is run: {opened}");

    let other = new_vmid();
    node.image(&format!("rbd/vm-{other}-disk-0"), DEFAULT);
    node.vm(other, &format!("scsi0: ceph-krbd:vm-{other}-disk-0\n"));
    let (_, opened) = run(other);
    assert!(opened.contains("librados") && opened.contains("librbd"), "the trace would show them");
}

/// Failures of rbd-preflight or of its environment never keep a healthy guest from starting.
#[test]
fn faults_of_the_tool_do_not_stop_a_start() {
    let (node, vmid, _) = Node::with_vm(DEFAULT);
    node.write("/etc/rbd-preflight/config.yaml", "mode: repair\nnewer_key: 1\n");
    let ran = hook(&node, vmid);
    assert_eq!(ran.code, 0, "{ran:?}");
    assert!(ran.stderr.contains("config.yaml") && ran.stderr.contains("newer_key"), "{ran:?}");

    let ran = hook(&node, new_vmid());
    assert_eq!(ran.code, 0, "no such guest: {ran:?}");
    assert!(ran.stderr.contains("there is no guest"), "{ran:?}");

    let ran = Ran::of({
        let mut command = Node::new().command(["hook", "516", "pre-start"]);
        command.env("RBD_PREFLIGHT_ROOT", "/nonexistent");
        command
    });
    assert_eq!(ran.code, 0, "no /etc/pve: {ran:?}");
    assert!(!ran.stderr.is_empty());
}

#[test]
fn without_rbd_a_healthy_guest_starts_and_a_broken_one_is_told_what_is_missing() {
    let (node, vmid, _) = Node::with_vm(DEFAULT);
    // Run the hook in a private mount namespace in which `rbd` is not executable.
    let without = |vmid: u32| {
        let inner = node.command(["hook", &vmid.to_string(), "pre-start"]);
        let mut command = Command::new("unshare");
        command.args([
            "-m",
            "sh",
            "-c",
            "mount --bind /dev/null \"$(command -v rbd)\" && exec \"$@\"",
            "sh",
        ]);
        command.arg(inner.get_program()).args(inner.get_args());
        command.envs(inner.get_envs().filter_map(|(name, value)| Some((name, value?))));
        Ran::of(command)
    };
    assert_eq!(without(vmid).code, 0);
    let broken = new_vmid();
    node.image(&format!("rbd/vm-{broken}-disk-0"), "layering,exclusive-lock,journaling");
    node.vm(broken, &format!("scsi0: ceph-krbd:vm-{broken}-disk-0\n"));
    let ran = without(broken);
    assert_eq!(ran.code, 3, "{ran:?}");
    assert!(ran.stderr.contains("rbd") && ran.stderr.contains("ceph-common"), "{ran:?}");
}

/// The guest is still running on the source node. The hook changes nothing, prints nothing on
/// stdout, and lets the migration continue.
#[test]
fn a_migration_target_changes_nothing() {
    let (node, vmid, spec) = Node::with_vm("layering,exclusive-lock,journaling");
    let at = |n| node.path(&format!("/etc/pve/nodes/{n}/qemu-server/{vmid}.conf"));
    std::fs::rename(at("pve1"), at("pve2")).unwrap();
    let has_checked = |ran: &Ran| ran.stderr.contains("journaling-on-krbd");
    let ran = until_complete(|| hook_on_target(&node, vmid), has_checked);
    assert!(ran.stderr.contains("checking only"), "{ran:?}");
    assert!(node.features(&spec).contains(&"journaling".to_owned()));
    assert!(node.journal().is_empty());
}

/// Proxmox VE applies no pending changes when it resumes a VM, and none after the hook.
#[test]
fn the_disks_that_start_are_checked_and_not_the_pending_ones() {
    let (node, vmid, spec) = Node::with_vm_on("ceph-librbd", "rbd", DEFAULT);
    node.write("/etc/rbd-preflight/config.yaml", "watcher_grace: 0\n");
    let with_pending = |lock: &str, pending: &str| {
        let disk = format!("scsi0: ceph-librbd:vm-{vmid}-disk-0");
        node.vm(vmid, &format!("{lock}\n{disk}\n\n[PENDING]\n{pending}\n"));
    };
    let check = || node.run(["check", &vmid.to_string()]);
    with_pending("lock: suspended", &format!("scsi1: ceph-librbd:vm-{vmid}-disk-9"));
    for ran in [hook(&node, vmid), check()] {
        assert_eq!(ran.code, 0, "{ran:?}");
    }
    let writer = node.lab.writer(&spec);
    // If the guest is not locked, a pending change is one that Proxmox VE has failed to apply.
    for lock in ["lock: suspended", ""] {
        with_pending(lock, "delete: scsi0");
        let ran = hook(&node, vmid);
        assert!(ran.code == 4 && ran.stderr.contains("in-use-elsewhere"), "{lock}: {ran:?}");
    }
    writer.stop();
}

/// Runs the shipped snippet as Proxmox VE would on this node. `tool` stands in for rbd-preflight,
/// and `limits` are shell commands that run first, such as `ulimit`.
fn snippet(node: &Node, vmid: u32, tool: &str, limits: &str) -> Ran {
    called(node, SNIPPET, vmid, tool, limits)
}

pub const SNIPPET: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/hooks/rbd-preflight");

/// Like `snippet`, but runs the snippet at the given path.
fn called(node: &Node, snippet: &str, vmid: u32, tool: &str, limits: &str) -> Ran {
    let mut command = Command::new("sh");
    command.args([
        "-c",
        &format!("{limits} exec \"$@\""),
        "sh",
        snippet,
        &vmid.to_string(),
        "pre-start",
    ]);
    command
        .env("RBD_PREFLIGHT", tool)
        .env("RBD_PREFLIGHT_ROOT", node.path("/"))
        .stdin(Stdio::null());
    Ran::of(command)
}

/// Writes an executable with this text on the node, and returns its path.
fn program(node: &Node, name: &str, text: &str) -> String {
    let path = node.path(name);
    executable(&path, text);
    path.to_str().unwrap().to_owned()
}

const TOOL: &str = env!("CARGO_BIN_EXE_rbd-preflight");

#[test]
fn the_snippet_lets_a_guest_start_when_the_tool_is_gone() {
    let node = Node::new();
    let gone = snippet(&node, 516, "/nonexistent/rbd-preflight", "");
    assert_eq!((gone.code, gone.stderr.lines().count()), (0, 1), "{gone:?}");
    assert!(gone.stderr.contains("not installed") && gone.stderr.contains("516"), "{gone:?}");
    // Only rbd-preflight itself can tell which guest these files belong to.
    for file in ["chain", "snapshots"] {
        node.write(&format!("/etc/pve/rbd-preflight/{file}/516"), "local:snippets/old.sh\n");
        let gone = snippet(&node, 516, "/nonexistent/rbd-preflight", "");
        assert!(gone.code == 0 && gone.stderr.contains(&format!("{file}/516 names")), "{gone:?}");
    }
}

/// A crash, a signal or a missing library is not a refusal, and the guest's own script still runs.
#[test]
fn whatever_becomes_of_the_tool_the_guest_starts_unless_a_refusal_was_meant() {
    let node = Node::new();
    let tools =
        program(&node, "/pvesm", &format!("#!/bin/sh\necho {}\n", node.path("/old.sh").display()));
    let tools = std::path::Path::new(&tools).parent().unwrap();
    let path = format!("PATH={}:$PATH;", tools.display());
    program(
        &node,
        "/old.sh",
        &format!("#!/bin/sh\necho \"$@\" >>{}\n", node.path("/calls").display()),
    );
    let name = "rbd-preflight+local+old.sh";
    program(&node, &format!("/{name}"), &std::fs::read_to_string(SNIPPET).unwrap());
    for end in ["exit 1", "exit 101", "kill -ABRT $$", "kill -KILL $$", "exec /nonexistent"] {
        let tool = program(&node, "/tool", &format!("#!/bin/sh\n{end}\n"));
        let ran = called(&node, node.path(name).to_str().unwrap(), 516, &tool, &path);
        assert_eq!(ran.code, 0, "{end}: {ran:?}");
        assert!(ran.stderr.contains("rbd-preflight itself failed"), "{end}: {ran:?}");
        assert_eq!(
            std::fs::read_to_string(node.path("/calls")).unwrap(),
            "516 pre-start\n",
            "{end}"
        );
        std::fs::remove_file(node.path("/calls")).unwrap();
    }
    let meant = program(
        &node,
        "/tool",
        "#!/bin/sh\necho out; echo meant >&$RBD_PREFLIGHT_VERDICT; exit 4\n",
    );
    let ran = snippet(&node, 516, &meant, &path);
    assert_eq!((ran.code, ran.stdout.as_str(), ran.stderr.as_str()), (4, "out\n", ""), "{ran:?}");
}

#[test]
fn a_real_refusal_passes_the_snippet_and_a_real_crash_does_not() {
    let (node, vmid, _) = Node::with_vm(DEFAULT);
    let healthy = snippet(&node, vmid, TOOL, "");
    assert_eq!((healthy.code, healthy.stderr.lines().count()), (0, 1), "{healthy:?}");
    for limits in ["ulimit -n 12;", "ulimit -v 300000;", "ulimit -v 900000;"] {
        let ran = snippet(&node, vmid, TOOL, limits);
        assert_eq!(ran.code, 0, "{limits} {ran:?}");
        assert!(
            !ran.stderr.contains("cluster-unreachable") && !ran.stderr.contains("stopped"),
            "{limits} {ran:?}"
        );
    }
    let absent = new_vmid();
    node.vm(absent, &format!("scsi0: ceph-krbd:vm-{absent}-disk-0\n"));
    let refused = snippet(&node, absent, TOOL, "");
    assert_eq!(refused.code, 3, "{refused:?}");
    node.write("/etc/rbd-preflight/config.yaml", "on_error: block\n");
    assert_ne!(snippet(&node, vmid, TOOL, "ulimit -v 300000;").code, 0, "the settings ask for it");
}

/// A migrating guest is still running on the source node and is waiting for this one. The post-stop
/// phase has no start to block.
#[test]
fn with_on_error_block_a_fault_stops_a_start_and_no_migration() {
    let (node, vmid, _) = Node::with_vm(DEFAULT);
    node.write("/etc/pve/rbd-preflight.yaml", "on_error: block\n");
    // With some of these limits Ceph's library aborts the process.
    for memory in [300_000, 600_000] {
        let crash = format!("ulimit -v {memory};");
        let ran = snippet(&node, vmid, TOOL, &crash);
        println!("{memory}: {ran:?}");
        // The higher limit is sometimes enough for the whole check.
        let is_checked = memory > 300_000 && ran.stderr.contains("1 RBD disk checked, continuing");
        assert!(ran.code != 0 || is_checked, "{memory}: {ran:?}");
        let migrated =
            snippet(&node, vmid, TOOL, &format!("export PVE_MIGRATED_FROM=pve2; {crash}"));
        assert_eq!(migrated.code, 0, "{memory}: {migrated:?}");
    }

    // An unreadable guest config counts as an error too.
    let config = node.path(&format!("/etc/pve/nodes/pve1/qemu-server/{vmid}.conf"));
    let aside = config.with_extension("aside");
    std::fs::rename(&config, &aside).unwrap();
    std::fs::create_dir(&config).unwrap();
    let ran = hook(&node, vmid);
    assert!(ran.code == 1 && ran.stderr.contains("`on_error: block`"), "{ran:?}");
    std::fs::remove_dir(&config).unwrap();
    std::fs::rename(&aside, &config).unwrap();

    // So does an unreadable settings file. The settings in the other file still apply.
    std::fs::create_dir_all(node.path("/etc/rbd-preflight/config.yaml")).unwrap();
    let run = |phase: &str, from: &str| {
        let mut command = node.command(["hook", &vmid.to_string(), phase]);
        command.env("PVE_MIGRATED_FROM", from);
        Ran::of(command)
    };
    let start = run("pre-start", "");
    assert!(start.code == 1 && start.stderr.contains("`on_error: block`"), "{start:?}");
    for other in [run("pre-start", "pve2"), run("post-stop", "")] {
        assert_eq!(other.code, 0, "{other:?}");
        assert!(
            other.stderr.contains("config.yaml") && !other.stderr.contains("the start"),
            "{other:?}"
        );
    }
    let off = format!("on_error: block\nguests: {{{vmid}: {{mode: off}}}}\n");
    node.write("/etc/pve/rbd-preflight.yaml", &off);
    assert_eq!(run("pre-start", "").code, 0, "nothing stops a guest that the tool leaves alone");
}

#[test]
fn one_wrong_line_is_named_in_the_task_log_and_the_others_hold() {
    let (node, vmid) = (Node::new(), new_vmid());
    node.vm(vmid, &format!("scsi0: ceph-krbd:vm-{vmid}-disk-0\n"));
    node.write(
        "/etc/rbd-preflight/config.yaml",
        "deadline: soon\nignore: [image-missing]\nlater: 1\n",
    );
    let ran = hook(&node, vmid);
    assert_eq!(ran.code, 0, "{ran:?}");
    let lines: Vec<&str> =
        ran.stderr.lines().filter(|line| line.contains("settings: /etc")).collect();
    assert!(
        lines.len() == 1 && lines[0].contains("config.yaml:1: ") && lines[0].contains("1 more"),
        "{ran:?}"
    );
}

/// If the hook's stderr is a closed pipe, it still does its work and reports the result through its
/// exit code.
#[test]
fn nobody_has_to_listen() {
    let (node, vmid, _) = Node::with_vm(DEFAULT);
    let mut command = Command::new("bash");
    let script = "set -o pipefail; exec 2> >(exec true); wait $!; \"$0\" hook \"$1\" pre-start";
    command.args(["-c", script, TOOL, &vmid.to_string()]).env("RBD_PREFLIGHT_ROOT", node.path("/"));
    let ran = Ran::of(command);
    assert_eq!(ran.code, 0, "{ran:?}");
}

/// Proxmox VE opens the cloud-init image before it calls the hook, so that image can only be fixed
/// after the preceding stop.
#[test]
fn after_a_stop_the_cloud_init_image_is_fixed_and_the_rest_is_left_to_the_next_start() {
    let (node, vmid, data) = Node::with_vm("layering,exclusive-lock,journaling");
    let cloudinit = format!("rbd/vm-{vmid}-cloudinit");
    node.image(&cloudinit, "layering,exclusive-lock,journaling");
    let config = format!("/etc/pve/nodes/pve1/qemu-server/{vmid}.conf");
    node.append(&config, &format!("ide2: ceph-krbd:vm-{vmid}-cloudinit,media=cdrom\n"));
    let stop = || node.run(["hook", &vmid.to_string(), "post-stop"]);
    let journaled = |spec: &str| node.features(spec).contains(&"journaling".to_owned());

    let at = |n| node.path(&format!("/etc/pve/nodes/{n}/qemu-server/{vmid}.conf"));
    std::fs::rename(at("pve1"), at("pve2")).unwrap();
    let ran = stop();
    assert!(
        ran.code == 0 && journaled(&cloudinit),
        "a failed migration calls it on the target: {ran:?}"
    );
    std::fs::rename(at("pve2"), at("pve1")).unwrap();

    let writer = node.lab.writer(&cloudinit);
    assert_eq!(stop().code, 0);
    assert!(journaled(&cloudinit) && writer.alive());
    writer.stop();

    let ran = until_complete(stop, |_| !journaled(&cloudinit));
    assert!(journaled(&data), "{ran:?}");
    // Repairs that do not fit into the few seconds after one stop are made after the next.
    wait_until("nothing to do, nothing to say", HANG, || {
        let again = stop();
        assert_eq!(again.code, 0, "{again:?}");
        again.stderr.is_empty()
    });
}

/// Runs the real binary on real config files, with each of these guest locks.
#[test]
fn every_situation_changes_what_it_may_and_no_more() {
    // Columns: config lines, whether the hook may make changes, exit code.
    for (line, changes, code) in [
        ("", true, 0),
        ("lock: backup\n", true, 0),
        ("lock: suspended\n", true, 0),
        ("lock: migrate\n", false, 0),
        ("lock: create\n", false, 0),
        // Proxmox VE refuses these before it calls the hook. A manual call changes nothing either.
        ("lock: rollback\n", false, 3),
        ("lock: backup\ntemplate: 1\n", false, 3),
    ] {
        let (node, vmid, spec) = Node::with_vm("layering,exclusive-lock,journaling");
        node.append(&format!("/etc/pve/nodes/pve1/qemu-server/{vmid}.conf"), line);
        let ran = hook(&node, vmid);
        assert_eq!((ran.code, ran.stdout.as_str()), (code, ""), "{line:?}: {ran:?}");
        assert_eq!(
            !node.features(&spec).contains(&"journaling".to_owned()),
            changes,
            "{line:?}: {ran:?}"
        );
    }
}

/// `qm start --skiplock` gets past a lock that an interrupted migration or restore has left.
#[test]
fn a_left_over_lock_does_not_make_a_start_a_migration() {
    let (node, vmid, spec) = Node::with_vm_on("ceph-librbd", "rbd", DEFAULT);
    node.write("/etc/rbd-preflight/config.yaml", "watcher_grace: 2\n");
    let hook = |lock: &str, task| {
        node.vm(vmid, &format!("lock: {lock}\nscsi0: ceph-librbd:vm-{vmid}-disk-0\n"));
        Ran::of(node.hook_in_task(vmid, task, Some("pvedaemon worker")))
    };
    assert_eq!(hook("migrate", "qmstart").code, 0);
    let writer = node.lab.writer(&spec);
    for (lock, own_task) in [("migrate", "qmtunnel"), ("create", "qmrestore")] {
        let ran = hook(lock, "qmstart");
        assert!(ran.code == 4 && ran.stderr.contains("[in-use-elsewhere]"), "{ran:?}");
        let ran = hook(lock, own_task);
        assert!(ran.code == 0 && ran.stderr.contains("checking only"), "{ran:?}");
    }
    // A node that dies during a migration leaves the image's lock too. QEMU breaks it.
    writer.signal("KILL");
    let is_gone = || node.lab.rbd_json(&["status", &spec])["watchers"] == serde_json::json!([]);
    wait_until("the watch is dropped", HANG, is_gone);
    let ran = hook("migrate", "qmstart");
    assert_eq!(ran.code, 0, "{ran:?}");
}

/// The saved memory of a hibernated guest is checked like any other disk.
#[test]
fn a_hibernated_guests_memory_is_looked_at() {
    let (node, vmid, _) = Node::with_vm(DEFAULT);
    let state = format!("vm-{vmid}-state-suspend-2026-11-23");
    node.append(
        &format!("/etc/pve/nodes/pve1/qemu-server/{vmid}.conf"),
        &format!("lock: suspended\nvmstate: ceph-krbd:{state}\n"),
    );
    let ran = hook(&node, vmid);
    assert!(ran.code == 3 && ran.stderr.contains(&state), "{ran:?}");
    node.image(&format!("rbd/{state}"), "layering,exclusive-lock,journaling");
    assert_eq!(hook(&node, vmid).code, 0);
    assert!(!node.features(&format!("rbd/{state}")).contains(&"journaling".to_owned()));
}

/// A container's volumes always use krbd, regardless of the storage's `krbd` option.
#[test]
fn a_containers_volumes_are_made_fit_for_the_kernel() {
    let (node, vmid) = (Node::new(), new_vmid());
    node.append("/etc/pve/storage.cfg", "\nrbd: ct\n\tcontent rootdir\n\tpool rbd\n");
    std::fs::copy(
        node.path("/etc/pve/priv/ceph/ceph-krbd.keyring"),
        node.path("/etc/pve/priv/ceph/ct.keyring"),
    )
    .unwrap();
    let spec = format!("rbd/vm-{vmid}-disk-0");
    node.image(&spec, "layering,exclusive-lock,journaling");
    node.write(
        &format!("/etc/pve/nodes/pve1/lxc/{vmid}.conf"),
        &format!("rootfs: ct:vm-{vmid}-disk-0,size=8M\n"),
    );
    let ran = hook(&node, vmid);
    assert_eq!(ran.code, 0, "{ran:?}");
    assert!(!node.features(&spec).contains(&"journaling".to_owned()), "{ran:?}");
}

/// The cluster is responsive; only the node is slow.
#[test]
fn a_slow_node_is_given_more_time_and_takes_no_cluster_for_dead() {
    let (node, vmid, _) = Node::with_vm(DEFAULT);
    node.write(
        "/etc/rbd-preflight/config.yaml",
        "connect_timeout: 1\ncheck_deadline: 60\ndeadline: 240\n",
    );
    let mut command = node.command(["hook", &vmid.to_string(), "pre-start"]);
    command.env("LD_PRELOAD", example("libslow_send.so"));
    let ran = Ran::of(command);
    assert!(ran.code == 0 && ran.stderr.contains("continuing with the start"), "{ran:?}");
    assert!(ran.took > Duration::from_secs(2), "it was not slow: {ran:?}");
}

/// On a migration target the hook returns in time even if Ceph does not answer at all.
#[test]
fn a_migration_does_not_wait_for_a_dead_cluster() {
    let (node, vmid) = (Node::on(Lab::own(&[])), new_vmid());
    node.image(&format!("rbd/vm-{vmid}-disk-0"), DEFAULT);
    node.vm(vmid, &format!("scsi0: ceph-krbd:vm-{vmid}-disk-0\n"));
    node.write("/etc/rbd-preflight/config.yaml", PATIENT);
    node.lab.pause("all");
    // Two seconds are too short to conclude that the cluster is unreachable.
    let has_given_up = |ran: &Ran| ran.stderr.contains("cluster-not-asked");
    let ran = until_complete(|| hook_on_target(&node, vmid), has_given_up);
    node.lab.resume("all");
    assert!(ran.took < HANG, "{ran:?}");
}

/// Returns a guest with `disks` librbd disks of the given size, all with invalid object maps.
fn with_invalid_object_maps(disks: u32, size: &str) -> (Node, u32) {
    let (node, vmid) = (Node::new(), new_vmid());
    let mut config = String::new();
    for disk in 0..disks {
        let spec = format!("rbd/vm-{vmid}-disk-{disk}");
        node.lab.rbd(&[
            "create",
            &spec,
            "--size",
            size,
            "--image-feature",
            "layering,exclusive-lock",
        ]);
        // An object map that is enabled on an existing image is invalid until it is rebuilt.
        node.lab.rbd(&["feature", "enable", &spec, "object-map"]);
        config += &format!("scsi{disk}: ceph-librbd:vm-{vmid}-disk-{disk}\n");
    }
    node.vm(vmid, &config);
    (node, vmid)
}

/// Proxmox VE holds the guest's lock during post-stop, so the hook has only seconds. If it had to
/// kill a rebuild, the next start would wait for that client's watch and then for its lock.
#[test]
fn after_a_stop_no_map_is_rebuilt_however_small_it_is() {
    let (node, vmid) = with_invalid_object_maps(2, "1M");
    let ran = node.run(["hook", &vmid.to_string(), "post-stop"]);
    assert_eq!((ran.code, ran.stderr.as_str()), (0, ""), "{ran:?}");
    assert!(node.journal().is_empty(), "a rebuild was begun: {ran:?}");

    let ran = node.run(["hook", &vmid.to_string(), "pre-start"]);
    assert_eq!(ran.stderr.matches("done: rebuild the object map").count(), 2, "{ran:?}");
}

/// A storage with `mode: off` is not contacted, so its unreachable cluster neither delays nor
/// blocks the start.
#[test]
fn a_storage_that_is_off_is_left_alone() {
    let (node, vmid, _) = Node::with_vm(DEFAULT);
    node.storage("away", "monhost 127.0.0.1:1; pool rbd");
    node.append(
        &format!("/etc/pve/nodes/pve1/qemu-server/{vmid}.conf"),
        &format!("scsi1: away:vm-{vmid}-disk-1\n"),
    );
    node.write("/etc/rbd-preflight/config.yaml", "storages: { away: { mode: off } }\n");
    let ran = hook(&node, vmid);
    assert_eq!((ran.code, ran.stderr.lines().count()), (0, 1), "{ran:?}");
    assert!(ran.stderr.contains("1 RBD disk checked"), "{ran:?}");
    let ignored = "storages: { away: { ignore: [cluster-unreachable] } }\n";
    node.write("/etc/rbd-preflight/config.yaml", ignored);
    let ran = hook(&node, vmid);
    assert_eq!(ran.code, 0, "{ran:?}");
    assert!(ran.stderr.contains("ignored by the settings"), "{ran:?}");
}

/// The rebuilds of all disks share one time budget, and a rebuild that is cut short does not make
/// the start fail.
#[test]
fn rebuilds_that_do_not_fit_are_left_and_the_guest_starts() {
    let (node, vmid) = with_invalid_object_maps(4, "3G");
    // Each image has 768 objects, so each rebuild is estimated at 3 s, with the start of `rbd`.
    node.write("/etc/rbd-preflight/config.yaml", "rebuild_deadline: 7\n");
    let ran = hook(&node, vmid);
    assert_eq!(ran.code, 0, "{ran:?}");
    let left =
        (0..4).filter(|disk| !node.flags(&format!("rbd/vm-{vmid}-disk-{disk}")).is_empty()).count();
    // How many fit depends on the machine, but one is left only if the others have used its time.
    let journal = node.journal();
    let spent: u64 = journal.iter().filter_map(|record| record["duration_ms"].as_u64()).sum();
    assert!(left == 0 || spent + 3000 >= 6900, "{left} left after {spent} ms: {ran:?}");
}

/// The rebuild is skipped: if its `rbd` had to be killed, the image would stay in use for longer
/// than the start can wait.
#[test]
fn the_log_says_what_there_was_no_time_for() {
    let (node, vmid) = with_invalid_object_maps(1, "8M");
    node.write("/etc/rbd-preflight/config.yaml", "watcher_grace: 120\ndeadline: 120\n");
    let ran = hook(&node, vmid);
    assert_eq!(ran.code, 0, "{ran:?}");
    assert!(!node.flags(&format!("rbd/vm-{vmid}-disk-0")).is_empty(), "{ran:?}");
    let line = "not done automatically: there was no time for it before the start";
    assert_eq!(ran.stderr.matches(line).count(), 1, "{ran:?}");
}

/// A killed `rbd` leaves a watch behind, but no lock if it had not acquired one yet. The watch soon
/// expires, so a change that is withheld until then is no reason to refuse the start right away.
#[test]
fn a_dead_watch_is_waited_for_although_a_change_is_withheld_for_it() {
    let (node, vmid, spec) =
        Node::with_vm_on("ceph-krbd", "rbd", "layering,exclusive-lock,journaling");
    // `rbd watch` exits when its stdin is closed, so keep a pipe open.
    let mut watch = Command::new("rbd");
    watch
        .args(["-c", &node.lab.conf(), "watch", &spec])
        .stdin(Stdio::piped())
        .stdout(Stdio::null());
    let mut watch = watch.spawn().unwrap();
    let watchers = || node.lab.rbd_json(&["status", &spec])["watchers"].as_array().unwrap().len();
    wait_until("somebody watches", HANG, || watchers() == 1);
    let said = node.path("/said");
    let mut command = node.command(["hook", &vmid.to_string(), "pre-start"]);
    let mut hook = command.stderr(std::fs::File::create(&said).unwrap()).spawn().unwrap();
    let text = || std::fs::read_to_string(&said).unwrap();
    // The client lives until the hook has seen its watch, which might expire before that.
    wait_until("the hook waits or ends", HANG, || {
        text().contains("checking again for") || hook.try_wait().unwrap().is_some()
    });
    watch.kill().unwrap();
    watch.wait().unwrap();
    assert_eq!(hook.wait().unwrap().code(), Some(0), "{}", text());
    assert!(!node.features(&spec).contains(&"journaling".to_owned()), "{}", text());
}

/// The hook has seen a live writer and is waiting for it to disconnect. If the hook then cannot
/// check again, for whatever reason, the guest must not start.
#[test]
fn a_writer_that_was_seen_and_not_seen_gone_stops_the_start() {
    let settings = "watcher_grace: 15\ndeadline: 25\n";
    let seen = |what: &str, act: &(dyn Fn(&Node, u32) + Sync), own: bool| {
        let node = if own { Node::on(Lab::own(&[])) } else { Node::new() };
        let vmid = new_vmid();
        let spec = format!("rbd/vm-{vmid}-disk-0");
        node.image(&spec, DEFAULT);
        node.vm(vmid, &format!("scsi0: ceph-librbd:vm-{vmid}-disk-0\n"));
        node.write("/etc/rbd-preflight/config.yaml", settings);
        let _writer = node.lab.writer(&spec);
        let said = node.path("/said");
        let mut command = node.command(["hook", &vmid.to_string(), "pre-start"]);
        command.stderr(std::fs::File::create(&said).unwrap());
        let mut hook = command.spawn().unwrap();
        let text = || std::fs::read_to_string(&said).unwrap();
        wait_until("it has seen the writer", HANG, || text().contains("checking again for"));
        act(&node, vmid);
        let code = hook.wait().unwrap().code();
        if own {
            node.lab.resume("all");
        }
        assert_eq!(code, Some(4), "{what}: {}", text());
    };
    let config = |node: &Node, vmid: u32, of: &str| {
        node.path(&format!("/etc/pve/nodes/{of}/qemu-server/{vmid}.conf"))
    };
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let empty =
                |node: &Node, vmid| std::fs::remove_file(config(node, vmid, "pve1")).unwrap();
            seen("an empty /etc/pve", &empty, false);
        });
        scope.spawn(|| {
            let moved = |node: &Node, vmid| {
                std::fs::rename(config(node, vmid, "pve1"), config(node, vmid, "pve2")).unwrap();
            };
            seen("a config that was moved to another node", &moved, false);
        });
        scope.spawn(|| {
            seen("an OSD that fell silent", &|node: &Node, _| node.lab.pause("osd"), true)
        });
    });
}

/// While `repair` rebuilds an object map, its `rbd` has the image open. That does not count as
/// another client.
#[test]
fn our_own_rebuild_keeps_no_guest_from_starting() {
    let (node, vmid) = with_invalid_object_maps(1, "400G");
    let spec = format!("rbd/vm-{vmid}-disk-0");
    let mut repair =
        node.command(["repair", &vmid.to_string(), "--yes"]).stdout(Stdio::null()).spawn().unwrap();
    let watchers = || node.lab.rbd_json(&["status", &spec])["watchers"].as_array().unwrap().len();
    wait_until("the rebuild is at work", HANG, || watchers() == 1);
    let ran = hook(&node, vmid);
    let still = repair.try_wait().unwrap().is_none();
    repair.kill().unwrap();
    repair.wait().unwrap();
    assert!(still, "the rebuild was over before the hook: {ran:?}");
    assert!(ran.code == 0 && !ran.stderr.contains("checking again for"), "{ran:?}");
    let whole_wait = format!("waited {} s", RUN_LOCK_WAIT.as_secs());
    assert!(!ran.stderr.contains(&whole_wait), "{ran:?}");
}
