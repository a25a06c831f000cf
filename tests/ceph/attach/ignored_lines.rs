//! `qm set` and `pct set` delete the lines that Proxmox VE ignores. None goes without a word, and
//! none gives a secret away.

use super::{FAKES, OURS, Tree, created, noted, on_node, write};
use crate::common::executable;
use crate::common::node::{PVE_9_3, Ran};

const DISK: &str = "scsi0: ceph:vm-516-disk-0,size=8M\n";
const VM: &str = "pve1/qemu-server/516";
const CONTAINER: &str = "pve1/lxc/520";

impl Tree {
    /// Returns a node with this version of qemu-server and of pve-container.
    fn with_version(version: &str) -> Self {
        let tree = Self::new();
        let package = |name| format!("Package: {name}\nVersion: {version}\n\n");
        let status = package("qemu-server") + &package("pve-container");
        write(&tree.path("/var/lib/dpkg/status"), &status);
        tree
    }

    /// Gives a guest this config, and runs `attach --yes` for it. Returns its config afterwards.
    fn attach_with(&self, place: &str, config: &str) -> (Ran, String) {
        let vmid = &place[place.len() - 3..];
        self.guest(place, config);
        (self.run("rbd-preflight", &["attach", vmid, "--yes"]), self.config(vmid.parse().unwrap()))
    }
}

#[test]
fn attach_and_its_timer_leave_such_a_guest_alone_and_name_the_lines() {
    for (place, key, rest) in [
        (VM, "GPU_RESET", "=1"),
        (VM, "scsi1", ": ceph:vm-516-disk-1,size=32g"),
        (VM, "cpu_pins", ": 1-4"),
        (CONTAINER, "GPU_RESET", "=1"),
        (CONTAINER, "lxc.hook.start-host", ": /root/up.sh"),
        (CONTAINER, "lxc.cap.add", " = sys_time"),
        (CONTAINER, "lxc.apparmor.profil", ": unconfined"),
    ] {
        let tree = Tree::new();
        write(&tree.path("/var/lib/dpkg/status"), PVE_9_3);
        let vmid = &place[place.len() - 3..];
        let disk = if place == CONTAINER { "rootfs: ceph:vm-520-disk-0\n" } else { DISK };
        let line = format!("{key}{rest}");
        let config = format!("{disk}{line}\n");
        tree.guest(place, &config);
        for arguments in [&["attach", vmid, "--yes"][..], &["attach", "--all", "--new", "--yes"]] {
            let ran = tree.run("rbd-preflight", arguments);
            assert_eq!(tree.config(vmid.parse().unwrap()), config);
            assert!(ran.code == 4 && ran.stdout.contains(&format!("line 2 (`{key}`)")), "{ran:#?}");
        }
        // The advice: as a comment, the line is one of the guest's notes.
        let (ran, config) = tree.attach_with(place, &format!("{disk}#{line}\n"));
        assert!(ran.code == 0 && config.contains(&line), "{ran:#?}");
    }
}

#[test]
fn an_upgrade_leaves_such_a_guest_alone_too() {
    let tree = Tree::new();
    // Release 0.1.0 has attached the VM, and `--update` has to put its own script into the config.
    let config = format!("GPU_RESET=1\nhookscript: {OURS}\n{}", created(-9));
    tree.guest(VM, &config);
    noted(&tree, 516, "local:snippets/old.sh");
    let ran = tree.run("rbd-preflight", &["attach", "--update", "--yes"]);
    assert_eq!(tree.config(516), config);
    assert!(ran.code == 4 && ran.stdout.contains("line 1 (`GPU_RESET`)"), "{ran:#?}");
}

#[test]
fn a_line_that_a_newer_version_may_accept_only_gets_a_warning() {
    let tree = Tree::with_version("10.0.0");
    let (ran, config) = tree.attach_with(VM, "cores: 1\nlater:hunter2\n");
    assert!(ran.stderr.contains("line 2 (`later`)") && config.contains(OURS), "{ran:#?}");
    assert!(config.contains("hunter2") && !format!("{ran:?}").contains("hunter2"), "{ran:#?}");
}

#[test]
fn a_line_of_a_container_that_vanishes_all_the_same_is_printed() {
    let kept = "lxc.cap.drop = mknod\nlxc.idmap: u 0 100000 65536\n";
    for (version, line) in [("7.0.0", "lxc.hook.start-host: /up"), ("5.3.6", "lxc.init.uid = 33")] {
        let tree = Tree::with_version(version);
        let (ran, config) = tree.attach_with(CONTAINER, &format!("{line}\n{kept}"));
        assert!(ran.code == 0 && config.matches("lxc.").count() == 2, "{ran:#?}");
        assert!(ran.stdout.contains(&format!("has deleted line 1, `{line}`")), "{ran:#?}");
        assert_eq!(ran.stdout.matches("has deleted").count(), 1, "{ran:#?}");
    }
}

#[test]
fn a_line_is_no_obstacle_in_the_versions_that_keep_it() {
    let args = "args: -name snapstate: prepare\n";
    for (place, line, keeping, dropping) in [
        (CONTAINER, "pins: 1-4\n", ["6.1.11", "6.1.19"], "6.1.20"),
        (VM, args, ["9.2.16", "9.2.26"], "9.2.15"),
    ] {
        for version in [keeping[0], keeping[1], dropping] {
            let tree = Tree::with_version(version);
            let (ran, config) = tree.attach_with(place, line);
            assert_eq!(ran.code, if version == dropping { 4 } else { 0 }, "{version}: {ran:#?}");
            assert!(config.contains(line) && !ran.stdout.contains("has deleted"), "{ran:#?}");
            if place == VM {
                let checked = tree.run("rbd-preflight", &["check", "516", "--verbose"]).stdout;
                assert_eq!(checked.contains("516.conf:1"), version == dropping, "{checked}");
            }
        }
    }
}

#[test]
fn detach_goes_on_and_prints_the_lines() {
    let tree = Tree::new();
    let lines = ["GPU_RESET=1", "vga: big", "cores: 2", &format!("PINS={}", "1,".repeat(400))];
    tree.guest(VM, &format!("hookscript: {OURS}\n{}\ncores: 4\n", lines.join("\n")));
    let ran = tree.good("rbd-preflight", &["detach", "516", "--yes"]);
    assert_eq!(tree.config(516), "cores: 4\n");
    for (number, line) in (2..).zip(lines) {
        assert_eq!(ran.stdout.matches(&format!("line {number}, `{line}`")).count(), 1, "{ran:#?}");
    }
}

#[test]
fn after_a_failed_command_a_line_is_printed_unless_it_is_still_there() {
    for (before_failing, words) in [
        ("true", None),
        (&format!("{FAKES}/qm \"$@\""), Some("VE has deleted line 2")),
        ("rm $RBD_PREFLIGHT_ROOT/etc/pve/local/*/516.conf", Some("may have deleted line 2")),
    ] {
        let tree = Tree::new();
        tree.guest(VM, &format!("hookscript: {OURS}\nGPU_RESET=1\n cipassword: {PASSWORD}\n"));
        // Proxmox VE 9.2 quotes each line that it cannot parse.
        let warn = format!("echo 'vm 516 - unable to parse config:  cipassword: {PASSWORD}' >&2");
        executable(
            &tree.path("/tools/qm"),
            &format!("#!/bin/sh\n{warn}\n{before_failing}\nexit 2"),
        );
        let mut detach = on_node(tree.0.path(), "rbd-preflight", &["detach", "516", "--yes"]);
        let path = std::env::var("PATH").unwrap();
        detach.env("PATH", format!("{}:{FAKES}:{path}", tree.path("/tools").display()));
        let ran = Ran::of(detach);
        assert!(ran.code == 1 && !format!("{ran:?}").contains(PASSWORD), "{ran:#?}");
        assert_eq!(ran.stdout.contains("`GPU_RESET=1`"), words.is_some(), "{ran:#?}");
        assert!(ran.stdout.contains(words.unwrap_or_default()), "{ran:#?}");
    }
}

const PASSWORD: &str = "hunter2";
/// A key that opens nothing. Each part of its secret has [`OF_SECRET`].
const KEY: &str = "AQBaWlpaWl/aWhAAZq7xk/Zq7xk+Zq7xkZq7xQ==";
const OF_SECRET: &str = "Zq7x";

/// Returns configs of attached guests, each of which has a secret in lines that Proxmox VE ignores.
fn configs_with_secrets() -> Vec<(&'static str, String)> {
    let mut configs = Vec::new();
    for line in [" cipassword: ", "cipassword=", "CIPASSWORD ", "onboot: 1cipassword: "] {
        configs.push((VM, format!("{line}{PASSWORD}\n")));
    }
    let in_url = KEY.replace('/', "%2F").replace('+', "%2B").replace('=', "%3D");
    let in_json = KEY.replace('/', r"\/").replace('+', r"\u002B").replace('=', r"\u003d");
    for key in [&KEY.replace('/', r"\/"), &in_json, &in_url, &KEY[1..]] {
        let of_both = "KEY\nCEPH=KEY\nceph: KEY\n{\"ceph\":\"KEY\"}\ndelete: KEY\n";
        let of_vm = "onboot: KEY\nnet0: virtio,tag=KEY\nscsi1: local:516/a.raw,cache=KEY\n\
            scsi2: local:516/a.raw,KEY\nvmstate: KEY\n[\"KEY\"]\n";
        let of_container = "lxc.ceph: KEY\nmp0: local:520/a.raw,mp=/a,ro=KEY\n";
        configs.push((VM, format!("{of_both}{of_vm}").replace("KEY", key)));
        configs.push((CONTAINER, format!("{of_both}{of_container}").replace("KEY", key)));
    }
    configs
}

#[test]
fn no_command_shows_a_secret_of_an_ignored_line() {
    let mut leaks = Vec::new();
    for (place, config) in configs_with_secrets() {
        let tree = Tree::new();
        write(&tree.path("/var/lib/dpkg/status"), PVE_9_3);
        let vmid = &place[place.len() - 3..];
        let survey = tree.path("/survey.json");
        let mut said = String::new();
        let mut run = |command: &str| {
            let line = command.replace("VMID", vmid).replace("FILE", survey.to_str().unwrap());
            let ran = tree.run("rbd-preflight", &Vec::from_iter(line.split(' ')));
            said += &format!("{}{}", ran.stdout, ran.stderr);
        };
        tree.guest(place, &config);
        run("attach VMID --yes");
        run("attach VMID --dry-run --json");
        run("check VMID --verbose --save-survey FILE");
        run("disks VMID --json");
        run("hook VMID pre-start");
        run("rehearse --node pve1");
        tree.guest(place, &format!("hookscript: {OURS}\n{config}"));
        run("detach VMID --dry-run");
        run("detach VMID --yes");
        assert!(!tree.config(vmid.parse().unwrap()).contains(OURS), "{said}");
        said += &std::fs::read_to_string(survey).unwrap();
        let has_secret = |line: &&str| line.contains(PASSWORD) || line.contains(OF_SECRET);
        leaks.extend(said.lines().filter(has_secret).map(str::to_owned));
    }
    assert!(leaks.is_empty(), "{}", leaks.join("\n"));
}

#[test]
fn a_value_is_quoted_only_once_its_line_is_deleted() {
    let tree = Tree::new();
    let lines = "DB_LOGIN=swordfish\n cipassword: hunter2\nswordfish\n";
    let (refused, _) = tree.attach_with(VM, lines);
    tree.guest(VM, &format!("{lines}hookscript: {OURS}\n"));
    let checked = tree.run("rbd-preflight", &["check", "516", "--verbose"]);
    let planned = tree.good("rbd-preflight", &["detach", "516", "--dry-run"]);
    for Ran { stdout, .. } in [refused, checked, planned] {
        assert!(stdout.contains("`DB_LOGIN`") && stdout.contains("`cipassword`"), "{stdout}");
        assert!(!stdout.contains("swordfish"), "{stdout}");
    }
    let notes = tree.json(&["detach", "516", "--yes", "--json"])["notes"].to_string();
    for line in ["1, `DB_LOGIN=swordfish`", "2, ` cipassword: ***`", "3, `swordfish`"] {
        assert!(notes.contains(&format!("has deleted line {line}")), "{notes}");
    }
}
