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

/// Returns a block of commands from the manual, for this guest.
fn manual(block: usize, tool: &str, vmid: u32) -> String {
    let page = include_str!("../../../docs/move-and-restore.md");
    let commands = page.split("```sh").nth(block + 1).unwrap().split("```").next().unwrap();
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

    tree.paste(&manual(0, "qm", 517));
    assert!(!tree.config(517).contains("hookscript"));
}

#[test]
fn the_manuals_steps_start_a_restored_guest() {
    for (tool, place, vmid) in [("qm", "qemu-server", 516), ("pct", "lxc", 520)] {
        for (script, block, calls) in
            [(OURS, 1, 0), (WITH_OLD, 1, 4), (WITH_OLD, 2, 4), (OURS, 3, 0)]
        {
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
fn a_script_that_cannot_be_located_is_left_alone_but_runs_if_it_is_chained() {
    let tree = Tree::new();
    tree.add_storage("moosefs: moose\n\tpath /moose\n\ndir: disk\n\tpath /d\n\tis_mountpoint 1\n");
    write(&tree.path("/proc/self/mountinfo"), ONLY_ROOT_MOUNTED);
    for storage in ["moose", "disk"] {
        let config = format!("hookscript: {storage}:snippets/own.sh\n{DISK}");
        tree.guest("pve1/qemu-server/517", &config);
        for (guests, code) in [("517", 4), ("--all", 0)] {
            let ran = tree.run("rbd-preflight", &["attach", guests, "--yes"]);
            assert!(ran.code == code && ran.stdout.contains("cannot be located"), "{ran:?}");
            assert!(!ran.stdout.contains("--delete") && tree.config(517) == config, "{ran:?}");
        }
    }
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
