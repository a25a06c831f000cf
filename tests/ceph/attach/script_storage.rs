//! Proxmox VE 9.3 activates the storage of a hookscript, and 9.2 does not. Each guest is compared
//! with a twin that is not attached.

use super::{Tree, WITH_OLD, noting, on_node, write};
use crate::common::executable;
use crate::common::node::{PVE_9_3, Ran, codes, finding};
use std::os::unix::fs::PermissionsExt;

const LOCAL_OFF: &str = "dir: local\n\tpath /var/lib/vz\n\tdisable\n\n";
const BTRFS: &str = "btrfs: local-btrfs\n\tpath /var/lib/pve/local-btrfs\n\n";
const NAS: &str = "nfs: nas\n\tpath /mnt/pve/nas\n\tserver 127.0.0.9\n\texport /e\n\n";
const GUESTS: [(&str, &str, &str); 2] = [("qm", "516", "qemu-server"), ("pct", "520", "lxc")];

impl Tree {
    fn with_storages(sections: &[&str]) -> Self {
        let tree = Self::new();
        tree.storages(sections);
        for node in ["", "/pve2"] {
            std::fs::create_dir_all(tree.path(&format!("{node}/var/lib/pve/local-btrfs"))).unwrap();
        }
        write(&tree.path("/proc/self/mountinfo"), "22 1 8:1 / / rw - ext4 /dev/sda1 rw\n");
        tree.guest("pve1/lxc/520", "arch: amd64\n");
        tree.guest("pve1/qemu-server/516", "cores: 1\n");
        tree
    }

    fn storages(&self, sections: &[&str]) {
        write(&self.path("/etc/pve/storage.cfg"), &sections.concat());
    }

    fn upgrade_to_9_3(&self) {
        write(&self.path("/var/lib/dpkg/status"), PVE_9_3);
    }

    fn starts(&self, tool: &str, vmid: &str) -> bool {
        let starts = self.run(tool, &["start", vmid]).code == 0;
        self.run(tool, &["stop", vmid]);
        starts
    }

    /// Runs the first command in backticks, or the whole text if it has none.
    fn follow(&self, advice: &str) {
        let command = advice.split('`').nth(1).unwrap_or(advice);
        let command = command.replace(" /var/", &format!(" {}", self.path("/var/").display()));
        let words: Vec<&str> = command.split(' ').collect();
        self.good(words[0], &words[1..]);
    }

    /// Returns the summary and the remedy of what `check` says of a guest's hookscript.
    fn script_finding(&self, vmid: &str) -> (String, String) {
        let report = self.json(&["check", vmid, "--json"]);
        assert_eq!(report["verdict"], "blocked", "{report:#}");
        let found = finding(&report, "hookscript-missing");
        let text = |value: &serde_json::Value| value.as_str().unwrap().to_owned();
        (text(&found["summary"]), text(&found["remedy"]["text"]))
    }
}

#[test]
fn with_local_disabled_the_package_and_attach_choose_another_storage() {
    let tree = Tree::with_storages(&[LOCAL_OFF, NAS, BTRFS]);
    tree.upgrade_to_9_3();
    tree.good("rbd-preflight", &["attach", "--snippet-only", "--yes"]);
    assert!(tree.path("/var/lib/pve/local-btrfs/snippets/rbd-preflight").exists());
    for (tool, vmid, _) in GUESTS {
        tree.good("rbd-preflight", &["attach", vmid, "--yes"]);
        assert!(tree.config(vmid.parse().unwrap()).contains("local-btrfs:snippets/rbd-preflight"));
        assert!(tree.starts(tool, vmid));
    }
    assert!(tree.path("/pve2/var/lib/pve/local-btrfs/snippets/rbd-preflight").exists());
}

#[test]
fn without_such_a_storage_attach_stops_on_9_3_and_warns_before() {
    let tree = Tree::with_storages(&[LOCAL_OFF, NAS]);
    let warned = tree.good("rbd-preflight", &["attach", "516", "--yes"]);
    assert!(warned.stdout.contains("storage 'local' is disabled") && tree.starts("qm", "516"));
    tree.upgrade_to_9_3();
    for package in ["--snippet-only", "--update"] {
        tree.good("rbd-preflight", &["attach", package, "--yes"]);
    }
    let refused = tree.run("rbd-preflight", &["attach", "520", "--yes"]);
    assert!(refused.code == 4 && refused.stdout.contains("No directory storage"), "{refused:#?}");
    assert_eq!(tree.config(520), "arch: amd64\n");
    tree.follow(&tree.script_finding("516").1);
    assert!(tree.starts("qm", "516"));
}

#[test]
fn a_disk_that_may_be_away_or_is_only_for_backups_is_used_only_if_it_is_named() {
    for property in ["content backup", "is_mountpoint 1"] {
        let disk = format!("dir: usb\n\tpath /mnt/usb\n\t{property}\n");
        let tree = Tree::with_storages(&[LOCAL_OFF, &disk]);
        for node in ["", "/pve2"] {
            std::fs::create_dir_all(tree.path(&format!("{node}/mnt/usb"))).unwrap();
            let mounted = "23 22 8:17 / /mnt/usb rw - ext4 /dev/sdb1 rw\n";
            write(&tree.path(&format!("{node}/proc/self/mountinfo")), mounted);
        }
        tree.good("rbd-preflight", &["attach", "--snippet-only", "--yes"]);
        assert!(!tree.path("/mnt/usb/snippets").exists(), "{property}");
        let warned = tree.good("rbd-preflight", &["attach", "516", "--yes"]);
        assert!(warned.stdout.contains("storage 'local' is disabled"), "{warned:#?}");
        tree.storages(&[LOCAL_OFF, &disk, "\tdisable\n"]);
        assert!(tree.starts("qm", "516"));

        tree.storages(&[LOCAL_OFF, &disk]);
        tree.upgrade_to_9_3();
        let refused = tree.run("rbd-preflight", &["attach", "520", "--yes"]);
        assert!(refused.code == 4 && tree.config(520) == "arch: amd64\n", "{refused:#?}");
        let (_, remedy) = tree.script_finding("516");
        for advice in [&refused.stdout, &remedy, &tree.run("rbd-preflight", &["doctor"]).stdout] {
            assert!(advice.contains("pvesm set local") && !advice.contains("usb"), "{advice}");
        }
        tree.good("rbd-preflight", &["attach", "520", "--storage", "usb", "--yes"]);
        assert!(tree.config(520).contains("usb:snippets/") && tree.starts("pct", "520"));
        tree.follow(&remedy);
        assert!(tree.starts("qm", "516"));
    }
}

#[test]
fn a_guest_that_is_attached_on_a_storage_that_is_off_gets_a_command_that_works() {
    let elsewhere = "btrfs: local-btrfs\n\tpath /var/lib/pve/local-btrfs\n\tnodes pve2\n\n";
    for (storage, later, cause) in [
        ("local", [LOCAL_OFF, BTRFS], "is disabled"),
        ("local-btrfs", ["", elsewhere], "not available on"),
    ] {
        for (tool, vmid, directory) in GUESTS {
            let tree = Tree::with_storages(&[BTRFS]);
            tree.guest(&format!("pve1/{directory}/{vmid}"), "hookscript: local:snippets/old.sh\n");
            tree.good("rbd-preflight", &["attach", vmid, "--storage", storage, "--yes"]);
            tree.storages(&later);
            assert!(tree.starts(tool, vmid));
            assert_eq!(codes(&tree.json(&["check", vmid, "--json"])), [""; 0]);

            tree.upgrade_to_9_3();
            assert!(!tree.starts(tool, vmid));
            let (summary, remedy) = tree.script_finding(vmid);
            assert!(summary.contains(storage) && summary.contains(cause), "{summary}");
            let command = remedy.split('`').nth(1).unwrap();
            for asked in [&["doctor"][..], &["rehearse", "--node", "pve1"]] {
                let ran = tree.run("rbd-preflight", asked);
                assert!(ran.stdout.contains(cause) && ran.stdout.contains(command), "{ran:#?}");
            }
            tree.follow(&remedy);
            tree.calls();
            assert!(tree.starts(tool, vmid) && tree.calls().len() == 4);
        }
    }
}

/// Returns a node whose guests have their own script on a share that is not mounted.
fn with_unmounted_share(attached: bool) -> Tree {
    let tree = Tree::with_storages(&[NAS]);
    executable(&tree.path("/fakes.shares/nas/snippets/own.sh"), &noting(tree.0.path()));
    let script = if attached { "local:snippets/rbd-preflight+nas+" } else { "nas:snippets/" };
    for (_, vmid, directory) in GUESTS {
        tree.guest(&format!("pve1/{directory}/{vmid}"), &format!("hookscript: {script}own.sh\n"));
    }
    tree.good("rbd-preflight", &["attach", "--snippet-only", "--yes"]);
    tree
}

#[test]
fn a_script_on_a_share_that_is_not_mounted_runs_as_for_the_twin() {
    let server = std::net::TcpListener::bind("127.0.0.9:0").unwrap();
    let port = format!("\n\toptions port={}\n\n", server.local_addr().unwrap().port());
    for (tool, vmid, _) in GUESTS {
        for (attached, is_9_3) in [(false, false), (true, false), (false, true), (true, true)] {
            let tree = with_unmounted_share(attached);
            tree.storages(&[NAS.trim_end(), &port]);
            if is_9_3 {
                tree.upgrade_to_9_3();
            }
            let report = tree.json(&["check", vmid, "--json"]);
            let is_missing = |it: &serde_json::Value| {
                it["code"] == "hookscript-missing" && it["severity"] == "blocker"
            };
            assert_eq!(
                report["findings"].as_array().unwrap().iter().any(is_missing),
                !is_9_3,
                "{report:#}"
            );
            assert_eq!(tree.starts(tool, vmid), is_9_3, "{tool}, attached: {attached}");
            assert_eq!(tree.calls().len(), if is_9_3 { 4 } else { 0 });
        }
    }
}

#[test]
fn the_snippet_alone_has_the_share_mounted_too() {
    let tree = with_unmounted_share(true);
    tree.upgrade_to_9_3();
    let mut start = on_node(tree.0.path(), "qm", &["start", "516"]);
    start.env("RBD_PREFLIGHT", "/nonexistent");
    let ran = Ran::of(start);
    let calls = tree.calls();
    tree.run("qm", &["stop", "516"]);
    assert!(ran.code == 0 && calls.len() == 2, "{ran:#?}");
}

#[test]
fn a_share_that_cannot_be_mounted_fails_the_start_with_proxmox_ves_words() {
    let tree = with_unmounted_share(true);
    tree.upgrade_to_9_3();
    std::fs::remove_dir_all(tree.path("/fakes.shares")).unwrap();
    let ran = tree.run("qm", &["start", "516"]);
    assert!(ran.code != 0 && ran.stdout.contains("storage 'nas' is not online"), "{ran:#?}");
    assert!(!ran.stdout.contains("--delete"), "{ran:#?}");
}

#[test]
fn a_script_that_is_not_executable_gets_chmod_from_every_command() {
    for script in ["local:snippets/old.sh", WITH_OLD] {
        let tree = Tree::with_storages(&[]);
        tree.guest("pve1/qemu-server/516", &format!("hookscript: {script}\n"));
        tree.good("rbd-preflight", &["attach", "--snippet-only", "--yes"]);
        let read_only = std::fs::Permissions::from_mode(0o644);
        std::fs::set_permissions(tree.path("/var/lib/vz/snippets/old.sh"), read_only).unwrap();
        let (summary, remedy) = tree.script_finding("516");
        assert!(summary.contains("is not executable") && remedy.starts_with("chmod "), "{remedy}");
        let others = match script {
            WITH_OLD => {
                &["rbd-preflight doctor", "rbd-preflight detach 516 --yes", "qm start 516"][..]
            }
            _ => &["rbd-preflight attach 516 --yes"],
        };
        for line in others {
            let words: Vec<&str> = line.split(' ').collect();
            let ran = tree.run(words[0], &words[1..]);
            assert!(ran.stdout.contains(&remedy) && !ran.stdout.contains("--delete"), "{ran:#?}");
        }
        tree.follow(&remedy);
        assert!(tree.starts("qm", "516"));
    }
}

#[test]
fn a_script_outside_the_snippets_directory_is_to_be_moved() {
    for ((tool, vmid, directory), script) in
        GUESTS.into_iter().zip(["local:iso/old.sh", "/root/old.sh"])
    {
        let tree = Tree::with_storages(&[]);
        tree.guest(&format!("pve1/{directory}/{vmid}"), &format!("hookscript: {script}\n"));
        let (summary, remedy) = tree.script_finding(vmid);
        assert!(summary.contains("not in the snippets directory"), "{summary}");
        assert!(
            remedy.contains("STORAGE:snippets/NAME") && !remedy.contains("--delete"),
            "{remedy}"
        );
        tree.good(tool, &["set", vmid, "--hookscript", "local:snippets/old.sh"]);
        assert!(tree.starts(tool, vmid) && tree.calls().len() == 4);
    }
}
