//! Tests what `doctor` reports about a node, on a real Ceph.

use super::advice::{paste, paste_too_late, steps_of};
use crate::attach::{FIRST_SNIPPET, WRAPPER, with_second_node};
use crate::common::node::{Node, new_vmid};
use crate::common::{HANG, Lab, executable, wait_until};
use serde_json::Value;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

const SNIPPET: &str = "/var/lib/vz/snippets/rbd-preflight";
const NAMER: &str = "/usr/libexec/ceph-rbdnamer-pve";

/// Returns a fully set up node that has only storages whose user has all the required caps.
fn healthy() -> Node {
    let node = Node::new();
    let storages = std::fs::read_to_string(node.path("/etc/pve/storage.cfg")).unwrap();
    node.write("/etc/pve/storage.cfg", storages.split("rbd: ceph-poor").next().unwrap());
    node.write("/usr/lib/udev/rules.d/50-rbd-pve.rules", "");
    node.write("/dev/kmsg", "");
    node.keyring_check(false);
    executable(&node.path(NAMER), "#!/bin/sh\n");
    executable(&node.path(SNIPPET), OURS);
    for unit in ["watch", "late-start"] {
        node.write(&format!("{WANTS}/rbd-preflight-{unit}.service"), "");
    }
    node
}

/// The directory where systemd links enabled units.
const WANTS: &str = "/etc/systemd/system/multi-user.target.wants";

/// The snippet that this version ships.
const OURS: &str = include_str!("../../hooks/rbd-preflight");

/// `doctor --json`: the exit code and the checks.
fn doctor(node: &Node) -> (i32, Vec<Value>) {
    let ran = node.run(["doctor", "--json"]);
    let told: Value =
        serde_json::from_str(&ran.stdout).unwrap_or_else(|error| panic!("{error}: {ran:?}"));
    assert_eq!(told["schema"], 1);
    (ran.code, told["checks"].as_array().unwrap().clone())
}

/// The state, detail and remedy of one check.
fn check(checks: &[Value], name: &str) -> (String, String, String) {
    let check = checks.iter().find(|check| check["name"] == name);
    let check = check.unwrap_or_else(|| panic!("no {name} in {checks:#?}"));
    let text = |key: &str| check[key].as_str().unwrap_or_default().to_owned();
    (text("state"), text("detail"), text("remedy"))
}

/// An interrupted `rbd rm` is enough to cause this.
#[test]
fn an_image_that_hides_all_others_of_its_storage_is_named() {
    let (node, vmid) = (healthy(), new_vmid());
    let pool = format!("list{vmid}");
    node.lab.ceph(&["osd", "pool", "create", &pool, "8"]);
    node.lab.ceph(&["osd", "pool", "application", "enable", &pool, "rbd"]);
    node.storage("mine", &format!("krbd 0; pool {pool}"));
    let image = |number: u32| format!("{pool}/vm-{vmid}-disk-{number}");
    node.lab.rbd(&["create", "--size", "8M", &image(0)]);
    node.lab.rbd(&["create", "--size", "4G", "--image-feature", "layering", &image(1)]);
    let told = || {
        let checks = doctor(&node).1;
        let found = checks.iter().any(|check| check["name"] == "listing:mine");
        found.then(|| check(&checks, "listing:mine"))
    };
    assert_eq!(told(), None);
    let mut remove = Command::new("rbd");
    remove.arg("-c").arg(node.lab.conf()).args(["rm", "--no-progress", &image(1)]);
    // Objects are removed one at a time and with a delay, so `rbd` is killed long before it
    // finishes.
    remove.args(["--rbd-concurrent-management-ops=1", "--ms-inject-delay-type=osd"]);
    remove.args(["--ms-inject-delay-probability=1", "--ms-inject-delay-max=0.1"]);
    let mut remove = remove.spawn().unwrap();
    // `rbd rm` first moves the image to the trash. Removing it from the directory is the last step
    // of that move.
    wait_until("the image has left the directory", HANG, || {
        let mut listed = Command::new("rados");
        listed.arg("-c").arg(node.lab.conf()).args(["-p", &pool, "listomapkeys", "rbd_directory"]);
        let keys = String::from_utf8(listed.output().unwrap().stdout).unwrap();
        keys.contains("-disk-0") && !keys.contains("-disk-1")
    });
    remove.kill().unwrap();
    remove.wait().unwrap();
    let (state, detail, remedy) = told().unwrap();
    assert_eq!(state, "warn");
    assert!(detail.contains("(rbd: listing images failed: (2) No such file or directory)"));
    assert!(
        detail.ends_with(&format!("): vm-{vmid}-disk-1: its removal was begun, but not finished")),
        "{detail}"
    );
    let (_, end) = remedy.rsplit_once(": ").unwrap();
    wait_until("Ceph has forgotten the killed client", HANG, || paste(&node, end).code == 0);
    assert_eq!(told(), None);
    // A new disk has reused the name.
    node.lab.rbd(&["create", "--size", "8M", &image(1)]);
    paste_too_late(&node, end);
}

#[test]
fn a_node_whose_starts_at_boot_nobody_makes_up_for_is_told_so() {
    let node = healthy();
    let told = || doctor(&node).1.into_iter().find(|check| check["name"] == "late-start");
    assert_eq!(told(), None, "no guest has the hook");
    node.vm(new_vmid(), "hookscript: local:snippets/rbd-preflight\n");
    assert_eq!(told().unwrap()["state"], "ok");
    let unit = "rbd-preflight-late-start.service";
    std::fs::remove_file(node.path(&format!("{WANTS}/{unit}"))).unwrap();
    let missing = told().unwrap();
    assert_eq!(missing["state"], "warn");
    assert_eq!(missing["remedy"], format!("systemctl enable --now {unit}"));
    node.write("/etc/pve/rbd-preflight.yaml", "late_start: 0\n");
    assert_eq!(told(), None, "it is switched off");
}

#[test]
fn a_node_with_another_release_is_named() {
    let node = healthy();
    with_second_node(&node.path("/"));
    // `doctor` queries other nodes to check what this node's guests need there.
    node.vm(new_vmid(), "hookscript: local:snippets/rbd-preflight\n");
    let is_named = || doctor(&node).1.iter().any(|check| check["name"] == "release:pve2");
    assert!(!is_named(), "it has this release");
    let program = node.path("/pve2/usr/sbin/rbd-preflight");
    std::fs::remove_file(&program).unwrap();
    assert!(!is_named(), "a missing program has its own check");
    for (script, expected, words) in [
        ("echo 'rbd-preflight 9.0.0 (1a2b3c4d5e6f)'", "warn", "pve2 has rbd-preflight 9.0.0, and"),
        ("echo rbd-preflight 0.2.0", "warn", "pve2 has rbd-preflight 0.2.0, and"),
        ("exit 127", "unknown", "prints no release on pve2"),
    ] {
        executable(&program, &format!("#!/bin/sh\n{script}\n"));
        let (code, checks) = doctor(&node);
        let (state, detail, remedy) = check(&checks, "release:pve2");
        assert_eq!((code, state.as_str()), (0, expected), "{checks:#?}");
        assert!(detail.contains(words) && remedy.contains("release on pve2"), "{detail}: {remedy}");
    }
}

#[test]
fn metrics_do_not_wait_for_a_node_that_does_not_answer() {
    let (node, vmid) = (healthy(), new_vmid());
    node.vm(vmid, "hookscript: local:snippets/rbd-preflight\n");
    executable(&node.path("/peers/pve2"), "#!/bin/sh\nexec sleep 1000\n");
    let ran = node.run(["check", "--all", "--prometheus", "--deadline", "3"]);
    assert!(ran.code == 0 && !ran.stdout.contains("target=\"pve2\""), "{ran:?}");
    assert!(ran.took < HANG, "{ran:?}");
}

#[test]
fn rules_of_ha_that_its_manager_does_not_see_are_named() {
    let node = healthy();
    let rule = |id: &str| format!("node-affinity: {id}\n\tresources vm:100\n\tnodes pve1\n");
    node.write("/etc/pve/ha/rules.cfg", &format!("{}\n{}", rule("near"), rule("far")));
    assert_eq!(doctor(&node).0, 0);
    assert!(!doctor(&node).1.iter().any(|check| check["name"] == "rules.cfg"));
    node.write("/etc/pve/ha/rules.cfg", &format!("{}{}", rule("near"), rule("far")));
    let (state, detail, _) = check(&doctor(&node).1, "rules.cfg");
    assert_eq!(state, "warn");
    assert!(detail.starts_with("/etc/pve/ha/rules.cfg:4: ") && detail.contains("near"), "{detail}");
}

#[test]
fn a_healthy_node_fails_nothing() {
    let node = healthy();
    let (code, checks) = doctor(&node);
    assert_eq!(code, 0, "{checks:#?}");
    // The lab has no manager, and its health status reports that.
    let not_ok = checks
        .iter()
        .filter(|c| c["state"] != "ok" && !c["name"].as_str().unwrap().starts_with("health:"))
        // Other tests leave images that cannot be opened in the lab's pools.
        .filter(|c| !c["name"].as_str().unwrap().starts_with("listing:"));
    assert_eq!(not_ok.count(), 0, "{checks:#?}");
    for name in [
        "rbd",
        "librbd",
        "kernel-module",
        "udev-rule",
        "storage:ceph-ns",
        "key:ceph-ns",
        "caps:ceph-krbd",
        "snippet",
    ] {
        assert_eq!(check(&checks, name).0, "ok");
    }
    assert_eq!(node.journal(), Vec::<Value>::new());
    assert!(!node.path("/var/lib/rbd-preflight").exists(), "looking creates nothing");
}

#[test]
fn a_wrong_key_is_told_with_the_command_that_gives_the_right_one() {
    let node = healthy();
    let key = std::fs::read_to_string(node.lab.keyring("vms")).unwrap();
    node.write(
        "/etc/pve/priv/ceph/ceph-ns.keyring",
        &key.replace("[client.vms]", "[client.admin]"),
    );
    let (code, checks) = doctor(&node);
    let (state, detail, remedy) = check(&checks, "storage:ceph-ns");
    assert_eq!((code, state.as_str()), (1, "fail"), "{detail}");
    assert!(detail.contains("the monitors reject client.admin with its key"), "{detail}");
    let copy = "cp --backup=numbered /etc/pve/priv/ceph/ceph-ns.keyring /root/ && ";
    assert!(steps_of(&remedy).starts_with(copy), "{remedy}");
    assert!(remedy.contains("ceph auth get-key client.admin"), "{remedy}");
    assert_eq!(check(&checks, "storage:ceph-krbd").0, "ok");
    assert_eq!(paste(&node, &remedy).code, 0, "{remedy}");
    paste_too_late(&node, &remedy);
}

#[test]
fn a_pool_or_namespace_that_is_not_there_is_told() {
    let node = healthy();
    node.storage("nopool", "krbd 1; pool no-such-pool");
    node.storage("nons", "krbd 1; pool pool2; namespace none");
    node.storage("elsewhere", "krbd 1; pool no-such-pool; nodes pve2");
    node.storage("off", "krbd 1; pool no-such-pool; disable 1");
    let (code, checks) = doctor(&node);
    assert_eq!(code, 1);
    let (state, detail, _) = check(&checks, "storage:nopool");
    assert_eq!((state.as_str(), detail.as_str()), ("fail", "the cluster has no pool no-such-pool"));
    let (state, detail, remedy) = check(&checks, "storage:nons");
    assert_eq!((state.as_str(), detail.as_str()), ("fail", "the pool pool2 has no namespace none"));
    assert!(
        remedy.ends_with("namespace create") && remedy.contains("--namespace none"),
        "{remedy}"
    );
    for other in ["storage:elsewhere", "storage:off"] {
        assert!(!checks.iter().any(|check| check["name"] == other), "{other} is not this node's");
    }
}

#[test]
fn a_user_that_may_not_break_locks_is_told_with_the_whole_line() {
    let node = healthy();
    node.append(
        "/etc/pve/storage.cfg",
        "\nrbd: ceph-poor\n\tcontent images\n\tpool rbd\n\tusername poor\n",
    );
    std::fs::copy(node.lab.keyring("poor"), node.path("/etc/pve/priv/ceph/ceph-poor.keyring"))
        .unwrap();
    let (code, checks) = doctor(&node);
    let (state, detail, remedy) = check(&checks, "caps:ceph-poor");
    assert_eq!((code, state.as_str()), (1, "fail"), "{detail}");
    let caps = "ceph auth caps client.poor mon 'profile rbd' osd 'profile rbd'";
    assert_eq!(steps_of(&remedy), caps);
    assert_eq!(paste(&node, remedy.split(" && ").next().unwrap()).code, 0, "{remedy}");
    assert_eq!(check(&checks, "storage:ceph-poor").0, "ok");
}

#[test]
fn a_blocklist_expiry_is_told() {
    let node = healthy();
    let conf = std::fs::read_to_string(node.path("/etc/pve/ceph.conf")).unwrap();
    node.write(
        "/etc/pve/ceph.conf",
        &conf.replace("[client]", "[client]\nrbd_blocklist_expire_seconds = 60"),
    );
    let (code, checks) = doctor(&node);
    let (state, detail, remedy) = check(&checks, "blocklist-expiry");
    assert_eq!((code, state.as_str()), (1, "fail"), "{detail}");
    assert!(
        detail.contains("ceph-krbd (60)") && remedy.contains("ceph config rm"),
        "{detail}: {remedy}"
    );
}

#[test]
fn what_does_not_hold_in_the_settings_is_named_with_file_and_line() {
    let node = healthy();
    for (text, code, state, part) in [
        (
            "mode: check\ndeadline: soon\n",
            0,
            "warn",
            "config.yaml:2: `deadline: soon` is not understood",
        ),
        ("mode: check\ndeadline: 'soon\n", 1, "fail", "config.yaml:3: the file is not valid YAML"),
        ("vm100: off\n", 1, "fail", "config.yaml:1: this release does not know the setting"),
        ("mode: check\ndeadlin: 5\n", 0, "warn", "config.yaml:2: there is no setting `deadlin`"),
        (
            "ignore: [later-code]\n",
            0,
            "warn",
            "config.yaml:1: this release does not know the finding `later-code`",
        ),
        (
            "storages: {cephkrbd: off}\n",
            1,
            "fail",
            "no storage `cephkrbd` in storage.cfg; did you mean `ceph-krbd`?",
        ),
        ("guests: {99999999: off}\n", 0, "warn", "no guest of the cluster has the VMID 99999999"),
    ] {
        node.write("/etc/rbd-preflight/config.yaml", text);
        let (exit, checks) = doctor(&node);
        let (found, detail, remedy) = check(&checks, "settings");
        assert_eq!((exit, found.as_str()), (code, state), "{text}: {detail}");
        assert!(detail.contains(part), "{text}: {detail}");
        assert_eq!(remedy, "editor /etc/rbd-preflight/config.yaml");
    }
}

#[test]
fn a_missing_snippet_is_grave_once_a_guest_names_it() {
    let (node, vmid) = (healthy(), new_vmid());
    std::fs::remove_file(node.path(SNIPPET)).unwrap();
    let (code, checks) = doctor(&node);
    assert_eq!((code, check(&checks, "snippet").0.as_str()), (0, "warn"));
    node.vm(
        vmid,
        &format!("hookscript: local:snippets/rbd-preflight\nscsi0: ceph-krbd:vm-{vmid}-disk-0\n"),
    );
    let (code, checks) = doctor(&node);
    let (state, detail, remedy) = check(&checks, "snippet");
    assert_eq!((code, state.as_str()), (1, "fail"), "{detail}");
    assert!(detail.contains(&format!("Proxmox VE will not start guest {vmid}")), "{detail}");
    assert_eq!(remedy, format!("rbd-preflight attach {vmid}"));
    node.write(SNIPPET, "#!/bin/sh\n");
    std::fs::set_permissions(node.path(SNIPPET), std::fs::Permissions::from_mode(0o644)).unwrap();
    assert_eq!(check(&doctor(&node).1, "snippet").2, format!("chmod 755 {SNIPPET}"));
}

/// `cargo install --root` can put the binary anywhere.
#[test]
fn a_program_that_the_hook_does_not_find_is_grave_once_a_guest_is_attached() {
    let node = healthy();
    std::fs::remove_file(node.path("/usr/sbin/rbd-preflight")).unwrap();
    let (code, checks) = doctor(&node);
    let (state, _, remedy) = check(&checks, "hook-program");
    assert!(
        remedy.starts_with("install ") && remedy.ends_with(" /usr/sbin/rbd-preflight"),
        "{remedy}"
    );
    assert_eq!((code, state.as_str()), (0, "warn"));
    node.vm(new_vmid(), "hookscript: local:snippets/rbd-preflight\n");
    assert_eq!(doctor(&node).0, 1);
}

#[test]
fn a_snippet_of_another_version_is_told() {
    let node = healthy();
    executable(&node.path(SNIPPET), WRAPPER);
    let (state, detail, remedy) = check(&doctor(&node).1, "snippet");
    assert!(state == "warn" && detail.contains("has been edited") && remedy.is_empty(), "{detail}");
    executable(&node.path(SNIPPET), FIRST_SNIPPET);
    let (code, checks) = doctor(&node);
    let (state, detail, remedy) = check(&checks, "snippet");
    assert_eq!(
        (code, state.as_str(), remedy.as_str()),
        (0, "warn", "rbd-preflight attach --update"),
        "{detail}"
    );
}

/// `doctor` checks each snippet name that a guest references, and the guest's own script encoded in
/// that name.
#[test]
fn a_guest_with_a_script_needs_our_snippet_by_its_name_and_the_script_that_it_calls() {
    let (node, vmid) = (healthy(), new_vmid());
    let name = "local:snippets/rbd-preflight+local+old.sh";
    node.vm(vmid, &format!("hookscript: {name}\nscsi0: ceph-krbd:vm-{vmid}-disk-0\n"));
    let (code, checks) = doctor(&node);
    let (state, detail, remedy) = check(&checks, &format!("snippet:{name}"));
    assert_eq!((code, state.as_str()), (1, "fail"), "{detail}");
    assert!(detail.contains(&format!("Proxmox VE will not start guest {vmid}")), "{detail}");
    assert_eq!(remedy, format!("rbd-preflight attach {vmid}"));
    let (state, detail, _) = check(&checks, &format!("earlier-hookscript:{vmid}"));
    assert!(
        state == "fail" && detail.contains("script 'local:snippets/old.sh' does not exist"),
        "{detail}"
    );
    assert_eq!(check(&checks, "guests-without-hook").0, "ok", "it is attached");
    assert!(
        !checks.iter().any(|check| check["name"] == "snippet"),
        "nobody needs it by the plain name"
    );

    executable(&node.path(&format!("{SNIPPET}+local+old.sh")), OURS);
    executable(&node.path("/var/lib/vz/snippets/old.sh"), "#!/bin/sh\n");
    let (code, checks) = doctor(&node);
    assert_eq!(
        (code, check(&checks, &format!("snippet:{name}")).0.as_str()),
        (0, "ok"),
        "{checks:#?}"
    );
    assert!(!checks.iter().any(|check| check["name"] == format!("earlier-hookscript:{vmid}")));
}

/// Legacy records by VMID and hookscripts in snapshots are reported to the administrator, who knows
/// which guest they belong to.
#[test]
fn hookscripts_that_were_lost_or_left_behind_are_told() {
    let (node, plain, other, gone) = (healthy(), new_vmid(), new_vmid(), new_vmid());
    let remember = |vmid: u32| {
        node.write(&format!("/etc/pve/rbd-preflight/chain/{vmid}"), "local:snippets/old.sh\n");
    };
    [plain, other, gone].iter().for_each(|vmid| remember(*vmid));
    node.vm(plain, "hookscript: local:snippets/rbd-preflight\n");
    node.vm(other, "name: x\n");
    let elsewhere = new_vmid();
    remember(elsewhere);
    node.write(&format!("/etc/pve/nodes/pve2/lxc/{elsewhere}.conf"), "");
    let snapshots = new_vmid();
    node.vm(
        snapshots,
        "hookscript: local:snippets/rbd-preflight\n\n[a]\nhookscript: \
            local:snippets/rbd-preflight+nas+x\n\n\
         [b]\nhookscript: local:snippets/y\n\n[c]\nhookscript: local:snippets/rbd-preflight\n",
    );
    let (code, checks) = doctor(&node);
    assert_eq!(code, 0, "{checks:#?}");
    for (vmid, why, remedy) in [
        (plain, "the hook runs it", "rbd-preflight attach --update".to_owned()),
        (
            other,
            "names another hookscript, or none",
            format!("rm /etc/pve/rbd-preflight/chain/{other}"),
        ),
        (gone, "there is no such guest", format!("rm /etc/pve/rbd-preflight/chain/{gone}")),
    ] {
        let told = check(&checks, &format!("earlier-hookscript:{vmid}"));
        assert!(told.0 == "warn" && told.1.contains(why) && told.2.contains(&remedy), "{told:?}");
    }
    let forget = check(&checks, &format!("earlier-hookscript:{gone}")).2;
    assert_eq!(paste(&node, &forget).code, 0, "{forget}");
    paste_too_late(&node, &forget);
    assert!(!checks.iter().any(|check| check["name"] == format!("earlier-hookscript:{elsewhere}")));
    let (state, detail, _) = check(&checks, &format!("hookscript-in-snapshots:{snapshots}"));
    assert!(state == "unknown" && detail.contains("local:snippets/y, nas:snippets/x"), "{detail}");
}

#[test]
fn guests_without_the_hook_and_disks_that_come_before_it_are_told() {
    let (node, vmid, other) = (healthy(), new_vmid(), new_vmid());
    node.vm(vmid, &format!("ide2: ceph-krbd:vm-{vmid}-cloudinit,media=cdrom\n"));
    node.vm(other, "scsi0: local:100/disk.raw\n");
    let (code, checks) = doctor(&node);
    let (state, detail, remedy) = check(&checks, "guests-without-hook");
    assert_eq!((code, state.as_str()), (0, "warn"), "{detail}");
    assert_eq!(remedy, format!("rbd-preflight attach {vmid}"), "no other guest has RBD disks");
    let (state, detail, remedy) = check(&checks, "disks-before-hook");
    assert_eq!(
        (state.as_str(), remedy.as_str()),
        ("warn", "systemctl enable rbd-preflight-boot.service")
    );
    assert!(detail.contains(&format!("{vmid} ide2 (cloud-init)")), "{detail}");
    node.write("/etc/systemd/system/multi-user.target.wants/rbd-preflight-boot.service", "");
    assert_eq!(check(&doctor(&node).1, "disks-before-hook").0, "ok");
}

/// Covers each stage, from adding the options to the config until the running QEMU has them.
#[test]
fn guests_that_pause_at_an_error_are_named_and_so_is_what_keeps_them_from_it() {
    let (node, vmid) = (healthy(), new_vmid());
    let disk = format!("scsi0: ceph-krbd:vm-{vmid}-disk-0");
    let told = || check(&doctor(&node).1, "pause-on-error");
    node.vm(vmid, &format!("{disk}\nscsi1: ceph-krbd:vm-{vmid}-disk-1\n"));
    assert!(told().0 == "ok" && told().1.contains("guests see I/O errors"), "{:?}", told());
    let pausing = ",werror=stop,rerror=stop\n";
    node.vm(vmid, &format!("{disk}{pausing}scsi1: ceph-krbd:vm-{vmid}-disk-1\n"));
    assert_eq!(told().2, format!("rbd-preflight attach {vmid} --pause-on-error"));
    node.vm(vmid, &format!("{disk}{pausing}"));
    assert!(told().0 == "ok" && told().1.ends_with(&format!("save them: {vmid}")), "{:?}", told());
    // The guest was started before the options were added.
    node.write(&format!("/var/run/qemu-server/{vmid}.pid"), "77\n");
    for (options, state) in [("", "warn"), (",werror=stop,rerror=stop", "ok")] {
        let command =
            format!("kvm\0-id\0{vmid}\0-drive\0file=/dev/rbd0,if=none,id=drive-scsi0{options}\0");
        node.write("/proc/77/cmdline", &command);
        assert_eq!(told().0, state, "{:?}", told());
    }
}

/// A node that joined later, or was offline when guests were attached, lacks the snippet. This
/// node's attached guests could not start there.
#[test]
fn another_node_without_the_snippet_is_told_with_the_way_out() {
    let (node, vmid) = (healthy(), new_vmid());
    with_second_node(&node.path("/"));
    node.vm(vmid, "hookscript: local:snippets/rbd-preflight\n");
    let ask = || check(&doctor(&node).1, "snippet:pve2");
    let (state, detail, remedy) = ask();
    assert!(
        state == "warn" && detail.contains("can neither start on that node nor migrate to it"),
        "{detail}"
    );
    assert!(remedy.starts_with("rbd-preflight attach --update"), "{remedy}");
    assert_eq!(node.run(["attach", "--update", "--yes"]).code, 0);
    assert_eq!(ask().0, "ok");
    std::fs::remove_file(node.path("/pve2/usr/sbin/rbd-preflight")).unwrap();
    let (state, _, remedy) = ask();
    assert!(state == "warn" && remedy.contains("is not installed there"), "{remedy}");
    let members = std::fs::read_to_string(node.path("/etc/pve/.members")).unwrap();
    node.write(
        "/etc/pve/.members",
        &members.replace("\"id\": 2, \"online\": 1", "\"id\": 2, \"online\": 0"),
    );
    let (state, detail, _) = ask();
    assert!(state == "unknown" && detail.contains("offline"), "{detail}");
}

#[test]
fn a_cluster_that_does_not_answer_holds_nobody_up() {
    let node = Node::on(Lab::own(&[]));
    node.lab.pause("all");
    let ran = node.run(["doctor"]);
    assert_eq!(ran.code, 1, "{ran:?}");
    let told =
        ran.stdout.lines().find(|line| line.starts_with("FAIL     storage:ceph-krbd")).unwrap();
    assert!(told.contains(": the Ceph cluster does not answer"), "{ran:?}");
    assert!(!ran.stdout.contains("caps:"), "{ran:?}");
    assert!(ran.took < HANG, "{ran:?}");
    node.lab.resume("all");
}

#[test]
fn a_check_without_an_answer_is_in_the_first_line() {
    let node = healthy();
    let image = format!("rbd/vm-{}-disk-0", new_vmid());
    node.image(&image, "layering");
    node.mapped(&image);
    assert!(node.run(["doctor"]).stdout.starts_with("This node has what it needs"));
    // No storage leads to this cluster, so its blocklist cannot be read.
    node.write("/sys/bus/rbd/devices/0/cluster_fsid", "11111111-2222-3333-4444-555555555555");
    let ran = node.run(["doctor"]);
    let first = ran.stdout.lines().next().unwrap();
    assert!(first.starts_with("This node could not be checked in full"), "{ran:?}");
    assert!(ran.code == 0 && first.contains("0 failed and 1 had no answer"), "{ran:?}");
}

#[test]
fn further_storages_with_the_same_key_cost_no_connection() {
    let node = healthy();
    let connections = || {
        let (doctor, log) = (node.command(["doctor"]), node.path("/connections"));
        let mut traced = Command::new("strace");
        traced.args(["-f", "--seccomp-bpf", "-e", "trace=connect", "-o"]).arg(&log);
        traced.arg(doctor.get_program()).args(doctor.get_args());
        traced.envs(doctor.get_envs().filter_map(|(name, value)| Some((name, value?))));
        crate::common::succeed(&mut traced);
        std::fs::read_to_string(log).unwrap().matches("AF_INET").count()
    };
    let before = connections();
    (0..12).for_each(|number| node.storage(&format!("more{number}"), "pool rbd; krbd 1"));
    // A busy machine may need a second try.
    let after = connections();
    assert!(before > 0 && after < before + 12, "{before}, then {after}");
}

/// Each answer comes in time, but all of them together take longer than `connect_timeout`.
#[test]
#[ignore = "nightly: it waits for delayed answers"]
fn a_slow_storage_does_not_fail() {
    let node = healthy();
    node.write("/etc/pve/rbd-preflight.yaml", "connect_timeout: 3\ncheck_deadline: 120\n");
    let delay = "ms_inject_delay_type = osd\nms_inject_delay_probability = 1\n\
        ms_inject_delay_max = 1.2\n";
    node.append("/etc/pve/ceph.conf", &format!("[client.admin]\n{delay}"));
    let (_, checks) = doctor(&node);
    for name in ["storage:ceph-krbd", "storage:ceph-librbd", "storage:ceph-ns"] {
        assert_eq!(check(&checks, name).0, "ok", "{checks:#?}");
    }
}

/// Follows docs/first-hour.md from `mode: report` to the first repairs.
#[test]
fn a_guest_that_ran_before_repairs_were_turned_on_is_named_until_it_has_its_record() {
    let (node, vmid, spec) = Node::with_vm(crate::common::node::DEFAULT);
    node.write("/proc/sys/kernel/random/boot_id", "first\n");
    assert_eq!(node.qm("start", vmid).code, 0);
    node.mapped(&spec);
    node.write("/sys/bus/rbd/devices/0/features", "0x3d\n");
    let name = "guests-without-record";
    let is_named = || doctor(&node).1.iter().any(|check| check["name"] == name);
    assert!(!is_named(), "it is not attached");
    node.write("/etc/pve/rbd-preflight.yaml", "mode: report\n");
    executable(&node.path(SNIPPET), OURS);
    let config = format!("/etc/pve/nodes/pve1/qemu-server/{vmid}.conf");
    node.append(&config, "hookscript: local:snippets/rbd-preflight\n");
    assert!(!is_named(), "`attach --update` would record nothing");

    node.write("/etc/pve/rbd-preflight.yaml", "");
    let (state, detail, remedy) = check(&doctor(&node).1, name);
    assert!(state == "warn" && detail.ends_with(&format!(": {vmid}")), "{detail}");
    assert_eq!(remedy, "rbd-preflight attach --update");
    let ran = node.run(["attach", "--update"]);
    assert!(ran.code == 0 && ran.stdout.contains("Recorded"), "{ran:?}");
    assert!(!is_named());
}
