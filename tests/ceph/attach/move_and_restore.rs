//! An attached guest starts on a node that was down, after a restore, and with any script of its
//! own that Proxmox VE can run.

use super::{DISK, OURS, SHIPPED, Tree, WITH_OLD, life, noting, on_node, timer_command, write};
use crate::common::executable;
use crate::common::node::finding;
use std::fs::{Permissions, remove_file, set_permissions};
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

const OLD: &str = "/var/lib/vz/snippets/old.sh";
const ONLY_ROOT_MOUNTED: &str = "22 1 8:1 / / rw - ext4 /dev/sda1 rw\n";

impl Tree {
    fn paste(&self, lines: &str) {
        let program = "rbd-preflight() { \"$RBD_PREFLIGHT\" \"$@\"; }";
        self.good("bash", &["-ec", &format!("{program}\n{lines}")]);
    }

    fn add_storage(&self, section: &str) {
        let file = "/etc/pve/storage.cfg";
        write(&self.path(file), &format!("{}\n{section}", self.read(file)));
    }

    /// Returns the commands in the advice of `check` for a missing hookscript.
    fn advice(&self, vmid: u32) -> Vec<String> {
        write(&self.path("/proc/net/unix"), "");
        let report = self.json(&["check", &vmid.to_string(), "--json"]);
        let text = finding(&report, "hookscript-missing")["remedy"]["text"].as_str().unwrap();
        text.split('`').skip(1).step_by(2).map(str::to_owned).collect()
    }
}

/// Returns the manual's block of commands that has this beginning, for this guest.
fn manual(beginning: &str, tool: &str, vmid: u32) -> String {
    let page = include_str!("../../../docs/move-and-restore.md");
    let block = page.split("```sh\n").find(|block| block.starts_with(beginning)).unwrap();
    let commands = block.split("```").next().unwrap();
    commands.replace("516", &vmid.to_string()).replace("qm", tool).replace("own.sh", "old.sh")
}

#[test]
fn the_limits_are_named_once_before_a_change_but_not_by_the_timer() {
    let tree = Tree::new();
    let named = |arguments: &[&str]| {
        let ran = tree.run("rbd-preflight", arguments);
        [ran.stdout, ran.stderr].map(|text| text.matches("move-and-restore.md").count())
    };
    assert_eq!(named(&["attach", "516", "517", "--dry-run"]), [1, 0]);
    assert_eq!(named(&["attach", "516", "517", "--yes"]), [0, 1]);
    assert_eq!(named(&["attach", "516", "517", "--yes"]), [0, 0]);
    tree.guest("pve1/qemu-server/518", DISK);
    assert_eq!(named(&timer_command()), [0, 0]);
    assert!(tree.config(518).contains(OURS));

    tree.paste(&manual("rbd-preflight detach", "qm", 517));
    assert!(!tree.config(517).contains("hookscript"));
}

#[test]
fn the_manuals_steps_start_a_restored_guest() {
    for (tool, place, vmid) in [("qm", "qemu-server", 516), ("pct", "lxc", 520)] {
        for (script, block, calls) in [
            (OURS, "rbd-preflight attach", 0),
            (WITH_OLD, "rbd-preflight attach", 4),
            (WITH_OLD, "qm set 516 --hookscript", 4),
            (OURS, "qm set 516 --delete", 0),
        ] {
            let tree = Tree::new();
            tree.guest(&format!("pve1/{place}/{vmid}"), &format!("hookscript: {script}\n"));
            let ran = tree.run(tool, &["start", &vmid.to_string()]);
            assert!(ran.stderr.contains(&format!("script '{script}' does not exist")), "{ran:?}");
            tree.paste(&manual(block, tool, vmid));
            assert_eq!(life(&tree, tool, vmid).0.len(), calls, "{tool} {script} {block}");
        }
    }
}

#[test]
fn check_names_the_command_that_writes_a_restored_guests_copy() {
    for (storage, command) in [("local", 0), ("nas", 0), ("removed", 1)] {
        let tree = Tree::new();
        tree.add_storage("dir: nas\n\tpath /mnt\n\tshared 1\n");
        std::fs::create_dir(tree.path("/mnt")).unwrap();
        let config = format!("hookscript: {storage}:snippets/rbd-preflight+local+old.sh\n");
        tree.guest("pve1/qemu-server/517", &config);
        tree.paste(&(tree.advice(517).remove(command) + ["", " --yes"][command]));
        assert_eq!(life(&tree, "qm", 517).0.len(), 4, "{storage}");
    }
}

/// The node learns of the new hookscript only when it joins its cluster again.
#[test]
fn a_node_that_was_down_writes_its_copies_at_boot_in_any_mode() {
    let tree = Tree::new();
    write(&tree.path("/etc/rbd-preflight/config.yaml"), "mode: off\n");
    tree.add_storage("dir: far\n\tpath /far\n\ndir: disk\n\tpath /disk\n\tis_mountpoint 1\n");
    let mounts = format!("{ONLY_ROOT_MOUNTED}30 22 0:40 / /far rw - nfs4 s:/e rw\n");
    write(&tree.path("/proc/self/mountinfo"), &mounts);
    for (vmid, storage) in [(601, "far"), (602, "disk")] {
        std::fs::create_dir(tree.path(storage)).unwrap();
        let config = format!("hookscript: {storage}:snippets/rbd-preflight\n");
        tree.guest(&format!("pve2/lxc/{vmid}"), &config);
    }
    let (local, link) = (tree.path("/etc/pve/local"), tree.path("/etc/pve/link"));
    std::fs::rename(&local, &link).unwrap();
    write(&local, "");
    set_permissions(&local, Permissions::from_mode(0o555)).unwrap();

    let unit = include_str!("../../../packaging/rbd-preflight-boot.service");
    let line =
        unit.lines().find_map(|it| it.strip_prefix("ExecStartPre=-/usr/sbin/rbd-preflight "));
    let arguments: Vec<&str> = line.unwrap().split(' ').collect();
    let mut boot = on_node(tree.0.path(), "rbd-preflight", &arguments).spawn().unwrap();
    std::thread::sleep(Duration::from_secs(1));
    tree.guest("pve2/qemu-server/600", &format!("hookscript: {WITH_OLD}\n"));
    std::fs::rename(&link, &local).unwrap();
    assert!(boot.wait().unwrap().success());

    assert!(!tree.path("/far/snippets").exists() && !tree.path("/disk/snippets").exists());
    tree.move_vm(600, "pve2", "pve1");
    assert_eq!(life(&tree, "qm", 600).0.len(), 4);
}

#[test]
fn the_advice_for_a_deleted_script_leads_to_a_guest_that_starts() {
    let tree = Tree::new();
    tree.good("rbd-preflight", &["attach", "517", "520", "--yes"]);
    remove_file(tree.path(OLD)).unwrap();
    tree.paste(&(tree.advice(517).join("\n") + " --yes"));
    assert!(tree.config(517).contains(&format!("{OURS}\n")));
    life(&tree, "qm", 517);

    let report = tree.json(&["detach", "520", "--yes", "--json"]);
    tree.paste(report["guests"][0]["text"].as_str().unwrap().rsplit(": ").next().unwrap());
    life(&tree, "pct", 520);
}

#[test]
fn the_task_log_says_how_to_start_without_a_deleted_script() {
    for (tool, vmid) in [("qm", 517), ("pct", 520)] {
        let (tree, id) = (Tree::new(), vmid.to_string());
        write(&tree.path("/proc/net/unix"), "");
        write(&tree.path("/etc/rbd-preflight/config.yaml"), "mode: report\n");
        let attached = tree.good("rbd-preflight", &["attach", &id, "--yes"]);
        assert!(attached.stderr.contains("its uninstaller no longer finds"), "{attached:?}");
        remove_file(tree.path(OLD)).unwrap();
        let log = tree.run(tool, &["start", &id]).stdout;
        let command = log.split('`').nth(1).unwrap_or_else(|| panic!("{log}"));
        println!("{log}");

        // Once the script is back, the command leaves it alone.
        executable(&tree.path(OLD), "#!/bin/sh\n");
        tree.paste(&format!("{command} || true"));
        assert!(tree.config(vmid).contains(WITH_OLD));
        remove_file(tree.path(OLD)).unwrap();
        tree.paste(command);
        assert!(tree.config(vmid).contains(&format!("{OURS}\n")));
        assert!(tree.good(tool, &["status", &id]).stdout.contains("running"));
        tree.good(tool, &["stop", &id]);
    }

    let tree = Tree::new();
    tree.add_storage("dir: disk\n\tpath /d\n\tis_mountpoint 1\n");
    write(&tree.path("/proc/self/mountinfo"), ONLY_ROOT_MOUNTED);
    executable(&tree.path("/var/lib/vz/snippets/rbd-preflight+disk+own.sh"), SHIPPED);
    tree.guest("pve1/qemu-server/517", &format!("hookscript: {OURS}+disk+own.sh\n"));
    let ran = tree.run("qm", &["start", "517"]);
    assert!(ran.code != 0 && !ran.stdout.contains("--delete"), "it is only not mounted: {ran:?}");
}

#[test]
fn the_advice_at_the_removal_of_the_package_keeps_a_guests_own_script() {
    let tree = Tree::new();
    tree.good("rbd-preflight", &["attach", "516", "517", "--yes"]);
    let prerm = include_str!("../../../packaging/debian/rbd-preflight.prerm");
    let prerm =
        prerm.replace("/etc/pve/local", &tree.path("/etc/pve/nodes/pve1").to_string_lossy());
    let said = tree.good("sh", &["-c", &prerm, "prerm", "remove"]).stdout;
    assert!(said.contains("guests 516 517") && !said.contains("--delete"), "{said}");
    let command = said.lines().find_map(|line| line.split_once("run: ")).unwrap().1;
    tree.paste(&format!("{command} --yes"));
    assert!(!tree.config(516).contains("hookscript"));
    assert!(tree.config(517).contains("hookscript: local:snippets/old.sh\n"));
}

#[test]
fn the_manuals_step_after_a_downgrade_lets_attach_work_again() {
    let tree = Tree::new();
    tree.good("rbd-preflight", &["attach", "517", "--yes"]);
    for name in ["rbd-preflight", "rbd-preflight+local+old.sh"] {
        let later = format!("{SHIPPED}# A later release.\n");
        executable(&tree.path(&format!("/var/lib/vz/snippets/{name}")), &later);
    }
    assert_eq!(life(&tree, "qm", 517).0.len(), 4, "guests still start");
    assert_eq!(tree.run("rbd-preflight", &["attach", "516", "--yes"]).code, 1);
    let page = include_str!("../../../docs/upgrade.md");
    let step = page.lines().find(|line| line.starts_with("find /var/lib/vz/snippets")).unwrap();
    let step = step.replace("/var/lib/vz", &tree.path("/var/lib/vz").to_string_lossy());
    tree.paste(&step.replace("/usr/share/rbd-preflight", env!("CARGO_MANIFEST_DIR")));
    tree.good("rbd-preflight", &["attach", "516", "517", "520", "--yes"]);
    assert_eq!(life(&tree, "qm", 517).0.len(), 4);
}

#[test]
fn the_task_log_names_a_guests_own_script_once_and_with_its_phase() {
    let tree = Tree::new();
    tree.good("rbd-preflight", &["attach", "517", "--yes"]);
    let (calls, log) = life(&tree, "qm", 517);
    let ours = Vec::from_iter(log.lines().filter(|line| line.starts_with("rbd-preflight: ")));
    assert!(
        calls.len() == 4 && ours.len() == 1 && ours[0].ends_with("old.sh (pre-start)"),
        "{log}"
    );
}

/// Proxmox VE 9.3 calls this phase for each PCI device. A failure stops the start, unless the last
/// line on stderr is the one with which its former example script rejects a phase.
#[test]
fn a_script_that_rejects_a_new_phase_has_the_last_word() {
    let tree = Tree::new();
    let script =
        "#!/bin/sh\necho \"$PVE_HOOK_ID\"\necho \"got unknown phase '$2'\" >&2\nexit 255\n";
    executable(&tree.path(OLD), script);
    tree.good("rbd-preflight", &["attach", "517", "--yes"]);
    let snippet = tree.path("/var/lib/vz/snippets/rbd-preflight+local+old.sh");
    let call = ["PVE_HOOK_ID=hostpci0", snippet.to_str().unwrap(), "517", "post-pci-prepare"];
    let ran = tree.run("env", &call);
    assert_eq!(
        (ran.code, ran.stdout.as_str(), ran.stderr.as_str()),
        (255, "hostpci0\n", "got unknown phase 'post-pci-prepare'\n")
    );
}

#[test]
fn a_script_that_cannot_be_located_is_left_alone_but_runs_if_our_snippet_calls_it() {
    let tree = Tree::new();
    tree.add_storage("moosefs: moose\n\tpath /moose\n\ndir: disk\n\tpath /d\n\tis_mountpoint 1\n");
    write(&tree.path("/proc/self/mountinfo"), ONLY_ROOT_MOUNTED);
    for storage in ["moose", "disk"] {
        let config = format!("hookscript: {storage}:snippets/own.sh\n{DISK}");
        tree.guest("pve1/qemu-server/517", &config);
        for command in
            [&["attach", "517", "--yes"][..], &["attach", "--all", "--yes"], &timer_command()[..]]
        {
            let ran = tree.run("rbd-preflight", command);
            assert!(ran.code == 4 && ran.stdout.contains("cannot be located"), "{ran:?}");
            assert!(!ran.stdout.contains("--delete") && tree.config(517) == config, "{ran:?}");
        }
    }
    let unit = include_str!("../../../packaging/rbd-preflight-attach.service");
    assert!(unit.lines().any(|line| line == "SuccessExitStatus=4"), "the timer's unit would fail");
    executable(&tree.path("/moose/snippets/own.sh"), &noting(tree.0.path()));
    executable(&tree.path("/var/lib/vz/snippets/rbd-preflight+moose+own.sh"), SHIPPED);
    tree.guest("pve1/qemu-server/517", &format!("hookscript: {OURS}+moose+own.sh\n"));
    assert_eq!(life(&tree, "qm", 517).0.len(), 4);
}

#[test]
fn windows_line_endings_matter_only_if_the_script_fails() {
    let tree = Tree::new();
    executable(&tree.path(OLD), "#!/usr/bin/perl -w\r\nprint \"perl in $ARGV[1]\\n\";\r\n");
    tree.good("rbd-preflight", &["attach", "517", "--yes"]);
    tree.good("rbd-preflight", &["check", "517"]);
    assert!(life(&tree, "qm", 517).1.contains("perl in pre-start"));

    executable(&tree.path(OLD), "#!/usr/bin/env bash\r\n");
    let ran = tree.run("qm", &["start", "517"]);
    assert!(ran.stderr.contains("code 127") && ran.stdout.contains("Windows line"), "{ran:?}");
}

#[test]
fn no_snippet_is_written_beneath_a_mount_point_that_is_not_mounted() {
    let tree = Tree::new();
    tree.add_storage("dir: disk\n\tpath /disk\n\tis_mountpoint 1\n");
    let attach = |what| tree.run("rbd-preflight", &["attach", what, "--storage", "disk", "--yes"]);
    let mounts = |node: &str| tree.path(&format!("{node}/proc/self/mountinfo"));
    for node in ["", "/pve2"] {
        std::fs::create_dir(tree.path(&format!("{node}/disk"))).unwrap();
        write(&mounts(node), ONLY_ROOT_MOUNTED);
    }
    assert_eq!(attach("--snippet-only").code, 1);
    for node in ["", "/pve2"] {
        let ran = attach("516");
        assert!(ran.code != 0 && format!("{ran:?}").contains("mount"), "{ran:?}");
        assert!(!tree.path(&format!("{node}/disk/snippets")).exists(), "{ran:?}");
        assert!(!tree.config(516).contains("hookscript"));
        write(&mounts(node), &format!("{ONLY_ROOT_MOUNTED}30 22 8:2 / /disk rw - xfs /dev/b rw\n"));
    }
    assert_eq!(attach("516").code, 0);
    assert_eq!(tree.read("/pve2/disk/snippets/rbd-preflight"), SHIPPED);
}
