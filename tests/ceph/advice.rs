//! The printed advice works and does no harm. Each command that a finding shows is pasted unchanged
//! on a node that has the fault, and the finding must then be gone.

mod living_clients;
mod other_releases;

use super::caps::new_user;
use crate::common::node::{DEFAULT, Node, Ran, codes, finding, new_vmid, program};
use crate::common::{HANG, Lab, unique, wait_until};
use rbd_preflight::rbd::findings::Code;
use regex::Regex;
use serde_json::{Value, json};
use std::process::Command;
use std::sync::Mutex;
use std::time::Instant;

/// Each case creates a fault, runs the commands shown for it, and checks again.
/// `tests/unit/proofs.rs` lists which case covers which finding. The cases run side by side, so
/// they lift the time limits: a guard whose check runs out of time refuses.
const RUNS: &[(&str, fn())] = &[
    ("a_guest_whose_saved_memory_is_gone_boots", a_guest_whose_saved_memory_is_gone_boots),
    ("an_image_comes_back_from_the_trash", an_image_comes_back_from_the_trash),
    ("a_command_leaves_out_the_nodes_defaults", a_command_leaves_out_the_nodes_defaults),
    ("one_of_two_in_the_trash_comes_back", one_of_two_in_the_trash_comes_back),
    ("a_lost_name_leads_to_its_image_again", a_lost_name_leads_to_its_image_again),
    ("a_storage_is_enabled", a_storage_is_enabled),
    ("a_wrong_key_is_replaced_and_kept", a_wrong_key_is_replaced_and_kept),
    ("without_cephx_the_keyring_is_moved_away", without_cephx_the_keyring_is_moved_away),
    (
        "a_keyring_that_ceph_does_not_read_is_written_anew",
        a_keyring_that_ceph_does_not_read_is_written_anew,
    ),
    (
        "a_keyring_that_proxmox_refuses_is_written_anew",
        a_keyring_that_proxmox_refuses_is_written_anew,
    ),
    (
        "a_storage_gets_a_user_with_a_key_of_another_type",
        a_storage_gets_a_user_with_a_key_of_another_type,
    ),
    ("the_resolver_is_asked_for_a_monitors_name", the_resolver_is_asked_for_a_monitors_name),
    ("monhost_is_written_as_proxmox_takes_it", monhost_is_written_as_proxmox_takes_it),
    ("a_missing_keyring_is_written", a_missing_keyring_is_written),
    (
        "a_keyring_of_another_user_is_replaced_and_kept",
        a_keyring_of_another_user_is_replaced_and_kept,
    ),
    ("qemu_is_told_of_the_keyring", qemu_is_told_of_the_keyring),
    ("what_concerns_the_whole_cluster", what_concerns_the_whole_cluster),
    ("features_and_object_maps_are_changed_by_hand", features_and_object_maps_are_changed_by_hand),
    ("a_demoted_image_is_promoted", a_demoted_image_is_promoted),
    ("a_migration_is_finished", a_migration_is_finished),
    ("a_persistent_cache_elsewhere_is_named", a_persistent_cache_elsewhere_is_named),
    ("a_clone_is_flattened", a_clone_is_flattened),
    ("a_user_may_blocklist", a_user_may_blocklist),
    (
        "who_has_an_image_open_is_shown_and_can_be_shut_out",
        who_has_an_image_open_is_shown_and_can_be_shut_out,
    ),
    ("a_lock_that_was_set_by_hand_is_removed", a_lock_that_was_set_by_hand_is_removed),
    ("a_lock_of_the_config_is_taken_off", a_lock_of_the_config_is_taken_off),
    ("a_mounted_container_is_unmounted", a_mounted_container_is_unmounted),
    ("a_guest_that_ha_gave_up_is_started", a_guest_that_ha_gave_up_is_started),
    ("a_hookscript_is_taken_out", a_hookscript_is_taken_out),
    ("a_drive_is_left_empty", a_drive_is_left_empty),
    ("a_detached_disk_is_attached", a_detached_disk_is_attached),
];

/// Matches a command in running text that is meant to be pasted, such as one that names a guest or
/// a file.
const WHOLE_COMMAND: &str =
    r"`((?:ceph|rbd|rados|qm|pct|pvesm|if) [^`]*(?:/|\d{3})[^`]*|[^`]* --still-advised [^`]*)`";

#[test]
fn what_is_printed_is_run_and_the_finding_is_gone() {
    let (left, failed) = (Mutex::new(RUNS.to_vec()), Mutex::new(Vec::new()));
    std::thread::scope(|scope| {
        for _ in 0..6 {
            scope.spawn(|| {
                while let Some((name, run)) = { left.lock().unwrap().pop() } {
                    let begun = Instant::now();
                    if std::panic::catch_unwind(run).is_err() {
                        failed.lock().unwrap().push(name);
                    }
                    eprintln!("{name}: {:.1} s", begun.elapsed().as_secs_f32());
                }
            });
        }
    });
    assert_eq!(failed.into_inner().unwrap(), [""; 0], "what they said stands above");
}

/// Runs a line as an administrator of the node would paste it: /etc/pve, /etc/ceph and /root are
/// the node's, and Proxmox VE's programs are those of `tests/fakes`.
pub fn paste(node: &Node, line: &str) -> Ran {
    const AS_NODE: &str = r#"
        mkdir -p "$RBD_PREFLIGHT_ROOT/root" "$RBD_PREFLIGHT_ROOT/mnt" "$RBD_PREFLIGHT_ROOT/fakes"
        # This repository may be below /root.
        mount --bind "$2" "$RBD_PREFLIGHT_ROOT/fakes"
        mkdir -p "$RBD_PREFLIGHT_ROOT/pasted" && : >>"$RBD_PREFLIGHT_ROOT/pasted/rbd-preflight"
        mount --bind "$3" "$RBD_PREFLIGHT_ROOT/pasted/rbd-preflight"
        PATH=$RBD_PREFLIGHT_ROOT/fakes:$RBD_PREFLIGHT_ROOT/pasted:$PATH
        mount -t tmpfs etc "$RBD_PREFLIGHT_ROOT/mnt" && cd "$RBD_PREFLIGHT_ROOT/mnt" && mkdir up work
        mount -t overlay -o "lowerdir=/etc,upperdir=$PWD/up,workdir=$PWD/work" etc /etc
        mkdir -p /etc/pve /etc/ceph && rm -f /etc/ceph/ceph.conf
        [ ! -L "$RBD_PREFLIGHT_ROOT/etc/ceph/ceph.conf" ] || ln -s ../pve/ceph.conf /etc/ceph/
        mount --bind "$RBD_PREFLIGHT_ROOT/etc/pve" /etc/pve
        mount --bind "$RBD_PREFLIGHT_ROOT/root" /root
        cd /root && exec timeout 120 bash -c "$1""#;
    let fakes = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fakes");
    let mut command = Command::new("unshare");
    command.args(["--mount", "bash", "-euc", AS_NODE, "paste", line, fakes, &program()]);
    command
        .env("RBD_PREFLIGHT_ROOT", node.path("/"))
        .env("FAKE_PEERS", node.path("/peers"))
        .env_remove("CEPH_CONF")
        .env_remove("CEPH_ARGS");
    Ran::of(command)
}

/// Returns the line within `bash -c '…'`, or else the command itself.
pub fn line_within(command: &str) -> String {
    match shlex::split(command).as_deref() {
        Some([bash, _, line]) if bash == "bash" => line.clone(),
        _ => command.to_owned(),
    }
}

/// Returns the `--still-advised` guard at the start of a command.
pub fn guard_of(command: &str) -> String {
    let line = line_within(command);
    let (test, _) = line.split_once(" && ").unwrap_or_default();
    assert!(test.starts_with("rbd-preflight ") && test.contains(" --still-advised "), "{line}");
    test.to_owned()
}

/// Returns the steps that follow the guard.
pub fn steps_of(command: &str) -> String {
    line_within(command).replacen(&format!("{} && ", guard_of(command)), "", 1)
}

/// Pastes a line whose condition no longer holds, and asserts that it fails and says it did
/// nothing.
pub fn paste_too_late(node: &Node, line: &str) {
    let ran = paste(node, line);
    assert!(ran.code != 0 && ran.stderr.contains("nothing was done: "), "{line}: {ran:?}");
}

/// Returns a finding's commands, including those in its text that name a guest or a file.
fn commands(found: &Value) -> Vec<String> {
    let shown = found["remedy"]["commands"]
        .as_array()
        .unwrap()
        .iter()
        .map(|line| line.as_str().unwrap().to_owned());
    let in_text = Regex::new(WHOLE_COMMAND).unwrap();
    let text = found["remedy"]["text"].as_str().unwrap();
    let named = in_text.captures_iter(text).map(|found| found[1].to_owned());
    let is_whole = |line: &String| in_text.is_match(&format!("`{}`", without_connection(line)));
    shown.chain(named.filter(is_whole)).collect()
}

/// Removes the options that direct `ceph` commands to an external cluster.
fn without_connection(text: &str) -> String {
    let options = Regex::new(r"\bceph( (-[cmn]|--keyring|--auth_client_required) \S+)+").unwrap();
    options.replace_all(text, "ceph").into_owned()
}

/// Runs all commands of a finding and returns their standard output.
pub fn run_all(node: &Node, found: &Value) -> String {
    let commands = commands(found);
    assert!(!commands.is_empty(), "no command: {found:#}");
    let run = |line: &String| {
        let ran = paste(node, line);
        assert_eq!(ran.code, 0, "{line}: {ran:?}");
        ran.stdout
    };
    commands.iter().map(run).collect()
}

/// Runs the commands of the guest's finding `code` and asserts that the finding is gone. Commands
/// guarded by `--still-advised` must do nothing when they are pasted again.
pub fn cure(node: &Node, vmid: u32, code: Code) -> Value {
    let found = finding(&node.check(vmid), code.name()).clone();
    run_all(node, &found);
    let report = node.check(vmid);
    assert!(!codes(&report).contains(&code.name().to_owned()), "{found:#}: {report:#}");
    let is_rechecked = |line: &&String| line.contains(" --still-advised ");
    commands(&found).iter().filter(is_rechecked).for_each(|line| paste_too_late(node, line));
    found
}

/// Returns a node on the shared lab cluster, with a healthy guest whose disk QEMU opens itself.
fn healthy() -> (Node, u32, String) {
    let (node, vmid, spec) = Node::with_vm_on("ceph-librbd", "rbd", DEFAULT);
    node.lift_time_limits();
    node.keyring_check(false);
    (node, vmid, spec)
}

const KEYRING: &str = "/etc/pve/priv/ceph/ceph-librbd.keyring";

fn read(node: &Node, path: &str) -> String {
    std::fs::read_to_string(node.path(path)).unwrap()
}

fn config(vmid: u32) -> String {
    format!("/etc/pve/nodes/pve1/qemu-server/{vmid}.conf")
}

/// The snapshot's own `vmstate` must stay in the config.
fn a_guest_whose_saved_memory_is_gone_boots() {
    let (node, vmid, _) = healthy();
    let more = format!(
        "lock: suspended\nvmstate: ceph-librbd:vm-{vmid}-state-suspend-2026-11-23\n\n[s]\nvmstate: \
            ceph-librbd:vm-{vmid}-state-s\n"
    );
    node.append(&config(vmid), &more);
    cure(&node, vmid, Code::ImageMissing);
    node.assert_healthy(vmid);
    let left = read(&node, &config(vmid));
    assert!(!left.contains("suspend") && left.contains("-state-s\n"), "{left}");
    assert!(read(&node, &format!("/root/{vmid}.conf")).contains("lock: suspended"));
}

fn an_image_comes_back_from_the_trash() {
    let (node, vmid, spec) = healthy();
    node.lab.rbd(&["trash", "mv", &spec]);
    cure(&node, vmid, Code::ImageInTrash);
    node.assert_healthy(vmid);
}

fn a_command_leaves_out_the_nodes_defaults() {
    let (node, vmid, spec) = healthy();
    let id = node.lab.rbd_json(&["info", &spec])["id"].as_str().unwrap().to_owned();
    node.lab.rbd(&["trash", "mv", &spec]);
    let advised = |environment: &str| {
        // As on a real node, the link points to the exact path that rbd-preflight reads (here below
        // its root).
        let link = r#"ln -sfn "$RBD_PREFLIGHT_ROOT/etc/pve/ceph.conf" /etc/ceph/ceph.conf"#;
        let ran = paste(&node, &format!("{link} && {environment} rbd-preflight check {vmid}"));
        let line = ran.stdout.lines().find(|line| line.contains(" trash restore "));
        line.unwrap_or_else(|| panic!("{ran:?}")).trim().to_owned()
    };
    assert!(advised("CEPH_CONF=/root/other.conf").contains(" --keyring "));
    let short = advised("");
    assert_eq!(short, format!("rbd -p rbd trash restore {id}"));
    assert_eq!(paste(&node, &short).code, 0);
    node.assert_healthy(vmid);
}

/// The guest's disk is the older image. The one created later under the same name is empty.
fn one_of_two_in_the_trash_comes_back() {
    let (node, vmid, spec) = healthy();
    let id = node.lab.rbd_json(&["info", &spec])["id"].as_str().unwrap().to_owned();
    node.lab.rbd(&["trash", "mv", &spec]);
    node.lab.rbd(&["create", "--size", "4M", &spec]);
    node.lab.rbd(&["trash", "mv", &spec]);
    let found = finding(&node.check(vmid), "image-in-trash").clone();
    let shown = commands(&found);
    assert_eq!(shown.len(), 2, "{found:#}");
    assert_eq!(paste(&node, shown.iter().find(|line| line.ends_with(&id)).unwrap()).code, 0);
    node.assert_healthy(vmid);
    assert_eq!(node.lab.rbd_json(&["info", &spec])["id"], id);
}

/// `qm template` renames the image before it writes the config. Both directions of the rename are
/// tested.
#[test]
fn an_image_that_was_renamed_by_half_gets_its_name_back() {
    for storage in ["ceph-librbd", "ceph-ns"] {
        let pool = if storage == "ceph-ns" { "pool2/tenant" } else { "rbd" };
        let (node, vmid, _) = Node::with_vm_on(storage, pool, DEFAULT);
        node.keyring_check(false);
        node.assert_healthy(vmid);
        let named = |kind: &str| format!("{pool}/{kind}-{vmid}-disk-0");
        for (from, to) in [("vm", "base"), ("base", "vm")] {
            let file = config(vmid);
            let lines = read(&node, &file).replace(&format!(":{to}-"), &format!(":{from}-"));
            node.write(&file, &lines);
            node.lab.rbd(&["rename", &named(from), &named(to)]);
            let found = cure(&node, vmid, Code::ImageMissing);
            let seen = format!("the pool has {to}-{vmid}-disk-0");
            assert!(found["detail"].as_str().unwrap().contains(&seen), "{found:#}");
            node.assert_healthy(vmid);
            node.lab.rbd(&["rename", &named(from), &named(to)]);
        }
    }
}

/// An image that another guest's config references, or that a client has open, is not a lost disk.
#[test]
fn a_missing_images_namesakes_are_told_and_none_is_taken_from_another_guest() {
    let (node, vmid, spec) = healthy();
    let other = format!("rbd/vm-{vmid}-disk-3");
    node.lab.rbd(&["rename", &spec, &other]);
    let found = finding(&node.check(vmid), "image-missing").clone();
    assert!(found["detail"].as_str().unwrap().contains(&format!("has vm-{vmid}-disk-3")));
    assert!(found["remedy"]["text"].as_str().unwrap().contains("`qm disk rescan`"), "{found:#}");
    assert_eq!(found["remedy"]["commands"], json!([]), "whether it is the disk, nobody knows");

    let renamed = format!("rbd/base-{vmid}-disk-0");
    node.lab.rbd(&["rename", &other, &renamed]);
    let writer = node.lab.writer(&renamed);
    let found = finding(&node.check(vmid), "image-missing").clone();
    assert!(found["detail"].as_str().unwrap().contains("(a client may have it open)"), "{found:#}");
    assert_eq!(found["remedy"]["commands"], json!([]), "somebody has it open");
    drop(writer);

    let clone = new_vmid();
    node.vm(clone, &format!("scsi0: ceph-librbd:base-{vmid}-disk-0/vm-{clone}-disk-0\n"));
    let found = finding(&node.check(vmid), "image-missing").clone();
    assert!(!found["detail"].as_str().unwrap().contains("base"), "{found:#}");
}

/// `rbd ls` still lists a partly removed image, and `rbd ls -l` fails on it.
#[test]
fn a_removal_that_broke_off_is_told_and_its_end_is_not_advised_alone() {
    let (node, vmid, _) = healthy();
    let spec = format!("rbd/vm-{vmid}-disk-1");
    // The image has so many objects that `rbd rm` is killed before it can finish.
    node.lab.rbd(&["create", "--size", "1T", "--image-feature", "layering", &spec]);
    node.append(&config(vmid), &format!("scsi1: ceph-librbd:vm-{vmid}-disk-1\n"));
    node.assert_healthy(vmid);
    let mut remove = Command::new("timeout");
    remove.args(["-s", "KILL", "2", "rbd", "-c"]).arg(node.lab.conf());
    assert!(!remove.args(["rm", "--no-progress", &spec]).status().unwrap().success());
    let report = node.check(vmid);
    let told = finding(&report, Code::ImageInTrash.name());
    assert!(told["detail"].as_str().unwrap().contains("being removed"), "{report:#}");
    assert!(told["remedy"]["commands"].as_array().is_none_or(Vec::is_empty), "{report:#}");
}

fn a_lost_name_leads_to_its_image_again() {
    let (node, vmid, spec) = healthy();
    let (id, name) =
        (node.lab.rbd_json(&["info", &spec])["id"].clone(), spec.split('/').nth(1).unwrap());
    node.lab.rados(&["-p", "rbd", "rm", &format!("rbd_id.{name}")]);
    assert_eq!(node.run(["hook", &vmid.to_string(), "pre-start"]).code, 3);
    cure(&node, vmid, Code::ImageNameLost);
    node.assert_healthy(vmid);
    assert_eq!(node.lab.rbd_json(&["info", &spec])["id"], id);
}

fn a_storage_is_enabled() {
    let (node, vmid, _) = healthy();
    node.storage("off", "pool rbd; disable");
    node.vm(vmid, &format!("scsi0: off:vm-{vmid}-disk-0\n"));
    cure(&node, vmid, Code::StorageDisabled);
    node.assert_healthy(vmid);
}

fn a_wrong_key_is_replaced_and_kept() {
    let (node, vmid, _) = healthy();
    let wrong = std::fs::read_to_string(node.lab.keyring("vms"))
        .unwrap()
        .replace("client.vms", "client.admin");
    node.write(KEYRING, &wrong);
    // The cluster may not answer when the line is pasted later. The keyring must then stay
    // unchanged.
    let found = finding(&node.check(vmid), "cluster-auth-failed").clone();
    let write = commands(&found).pop().unwrap().replace("ceph auth get-key", "false");
    assert_eq!((paste(&node, &write).code, read(&node, KEYRING)), (1, wrong.clone()), "{write}");
    cure(&node, vmid, Code::ClusterAuthFailed);
    node.assert_healthy(vmid);
    assert_eq!(read(&node, "/root/ceph-librbd.keyring"), wrong, "what was there is lost");
}

/// No Ceph release accepts a byte order mark in a keyring, and 16.2.15 aborts any process that
/// reads one.
fn a_keyring_that_ceph_does_not_read_is_written_anew() {
    let (node, vmid, _) = healthy();
    let good = read(&node, KEYRING);
    node.write(KEYRING, &format!("\u{feff}{good}"));
    cure(&node, vmid, Code::KeyringUnreadable);
    node.assert_healthy(vmid);
}

fn a_keyring_that_proxmox_refuses_is_written_anew() {
    let (node, vmid, _) = healthy();
    let good = read(&node, KEYRING);
    node.write(KEYRING, &good.replace("]\n", "]\n\tcaps mon = \"allow *\"\n"));
    cure(&node, vmid, Code::KeyringRefusedByPve);
    node.assert_healthy(vmid);
}

/// The old user and its key stay unchanged, because running clients may use them. Older Ceph
/// releases cannot create keys of this type.
fn a_storage_gets_a_user_with_a_key_of_another_type() {
    if !Lab::shared().ceph(&["auth", "get-key", "client.vms"]).starts_with("Ag") {
        crate::common::not_tested("the advice for a key of type aes256k needs Ceph 20");
        return;
    }
    let lab = Lab::own(&[]);
    lab.ceph(&["mon", "set", "auth_allowed_ciphers", "aes256k"]);
    let (node, vmid) = (Node::on(lab), new_vmid());
    node.lift_time_limits();
    node.keyring_check(false);
    node.image(&format!("rbd/vm-{vmid}-disk-0"), DEFAULT);
    node.vm(vmid, &format!("scsi0: ceph-krbd:vm-{vmid}-disk-0\n"));
    node.write("/proc/sys/kernel/osrelease", "6.14.8-2-pve\n");
    let old = node.lab.ceph(&["auth", "get", "client.admin"]);
    // If the new user cannot be created, the storage keeps the user that it has a key for.
    let storages = read(&node, "/etc/pve/storage.cfg");
    for line in commands(finding(&node.check(vmid), "key-type-unsupported")) {
        assert_ne!(paste(&node, &line).code, 0, "{line}");
    }
    assert_eq!(read(&node, "/etc/pve/storage.cfg"), storages);
    node.lab.ceph(&["mon", "set", "auth_allowed_ciphers", "aes,aes256k"]);
    node.lab.ceph(&["config", "set", "mon", "mon_auth_allow_insecure_key", "true"]);
    let found = cure(&node, vmid, Code::KeyTypeUnsupported);
    assert!(!found.to_string().contains("rotate"), "{found:#}");
    assert_eq!(node.check(vmid)["verdict"], "ready");
    assert_eq!(node.lab.ceph(&["auth", "get", "client.admin"]), old);
    assert!(read(&node, "/etc/pve/priv/ceph/ceph-krbd.keyring").contains("[client.admin]"));
}

fn the_resolver_is_asked_for_a_monitors_name() {
    let (node, vmid, _) = healthy();
    let good = read(&node, "/etc/pve/ceph.conf");
    let named = Regex::new("mon_host = .*").unwrap().replace(&good, "mon_host = localhost.invalid");
    node.write("/etc/pve/ceph.conf", &named);
    let found = finding(&node.check(vmid), "monitor-name-unresolved").clone();
    assert_eq!(found["remedy"]["commands"], json!(["getent ahosts localhost.invalid"]));
    let line = found["remedy"]["commands"][0].as_str().unwrap();
    assert_eq!(paste(&node, line).code, 2, "{line}: the name is not known");
    node.write("/etc/pve/ceph.conf", &good);
    node.assert_healthy(vmid);
}

fn monhost_is_written_as_proxmox_takes_it() {
    let (node, vmid, _) = healthy();
    let monitors = node.lab.ceph(&["mon", "dump", "-f", "json"]);
    let monitors: Value = serde_json::from_str(&monitors).unwrap();
    let address = monitors["mons"][0]["public_addrs"]["addrvec"][0]["addr"].as_str().unwrap();
    node.storage("far", &format!("krbd 0; monhost [v2:{address}/0]"));
    node.vm(vmid, &format!("scsi0: far:vm-{vmid}-disk-0\n"));
    cure(&node, vmid, Code::MonhostDropped);
    let written = read(&node, "/etc/pve/storage.cfg");
    assert!(written.contains(&format!("\tmonhost {address}\n")), "{written}");
}

pub fn lab_without_cephx() -> Lab {
    const SWITCH_OFF: &str = r#"
        "$0" osd-down "$1"
        pid=$(cut -d' ' -f1 "$1/run/mon.pid")
        kill "$pid"
        while [ -e "/proc/$pid" ]; do sleep 0.1; done
        sed -i 's/\(auth_.*_required\) = cephx/\1 = none/' "$1/ceph.conf"
        ceph-mon -i a -c "$1/ceph.conf"
        "$0" osd-up "$1""#;
    let lab = Lab::own(&[]);
    let mut bash = Command::new("timeout");
    bash.args([
        "120",
        "bash",
        "-euc",
        SWITCH_OFF,
        concat!(env!("CARGO_MANIFEST_DIR"), "/tests/lab/ceph"),
    ]);
    let ran = Ran::of({
        bash.arg(lab.directory());
        bash
    });
    assert_eq!(ran.code, 0, "{ran:?}");
    lab
}

/// Authentication is disabled, but Proxmox VE offers a key as long as the storage has a keyring.
fn without_cephx_the_keyring_is_moved_away() {
    let (node, vmid) = (Node::on(lab_without_cephx()), new_vmid());
    node.lift_time_limits();
    node.image(&format!("rbd/vm-{vmid}-disk-0"), DEFAULT);
    node.vm(vmid, &format!("scsi0: ceph-librbd:vm-{vmid}-disk-0\n"));
    let found = cure(&node, vmid, Code::ClusterAuthFailed);
    assert!(found["detail"].as_str().unwrap().contains("cephx"), "{found:#}");
    node.assert_healthy(vmid);
    assert!(read(&node, "/root/ceph-librbd.keyring").contains("client.admin"), "it is kept");
}

fn a_missing_keyring_is_written() {
    let (node, vmid, _) = healthy();
    std::fs::remove_file(node.path(KEYRING)).unwrap();
    cure(&node, vmid, Code::KeyringMissing);
    node.assert_healthy(vmid);
}

fn a_keyring_of_another_user_is_replaced_and_kept() {
    let (node, vmid, _) = healthy();
    std::fs::copy(node.lab.keyring("poor"), node.path(KEYRING)).unwrap();
    cure(&node, vmid, Code::KeyringWithoutUser);
    node.assert_healthy(vmid);
    assert!(read(&node, "/root/ceph-librbd.keyring").contains("client.poor"));
}

fn qemu_is_told_of_the_keyring() {
    let (node, vmid, _) = healthy();
    node.write(
        "/var/lib/dpkg/status",
        "Package: pve-qemu-kvm\nStatus: install ok installed\nVersion: 10.0.2-4\n\n",
    );
    std::fs::remove_file(node.path("/etc/pve/priv/ceph/ceph-poor.conf")).unwrap();
    node.vm(vmid, &format!("scsi0: ceph-poor:vm-{vmid}-disk-0\n"));
    let found = finding(&node.check(vmid), "qemu-key-missing").clone();
    run_all(&node, &found);
    // Connect the way QEMU does: with a user, monitors and a ceph.conf.
    let config = read(&node, "/etc/pve/storage.cfg");
    let monitors = Regex::new(r"monhost (\S+)").unwrap().captures(&config).unwrap()[1].to_owned();
    let conf = "/etc/pve/priv/ceph/ceph-poor.conf";
    let ran = paste(&node, &format!("rbd -c {conf} -n client.poor -m {monitors} ls rbd"));
    assert_eq!(ran.code, 0, "{ran:?}");
}

/// Uses its own Ceph cluster, because all of these faults affect the whole cluster.
fn what_concerns_the_whole_cluster() {
    let (node, vmid) = (Node::on(Lab::own(&[])), new_vmid());
    node.lift_time_limits();
    node.image(&format!("rbd/vm-{vmid}-disk-0"), DEFAULT);
    node.vm(vmid, &format!("scsi0: ceph-librbd:vm-{vmid}-disk-0\n"));
    for who in ["global", "client"] {
        node.lab.ceph(&["config", "set", who, "rbd_blocklist_expire_seconds", "60"]);
    }
    cure(&node, vmid, Code::BlocklistExpireSet);

    let settings = "/etc/rbd-preflight/config.yaml";
    node.write(settings, "connect_timeout: 3\ncheck_deadline: 5\ndeadline: 8\n");
    node.lab.ceph(&["osd", "set", "pause"]);
    let found = finding(&node.check(vmid), "cluster-health").clone();
    assert!(run_all(&node, &found).contains("pause"));
    node.lab.ceph(&["osd", "unset", "pause"]);
    std::fs::remove_file(node.path(settings)).unwrap();
    node.assert_healthy(vmid);
    // These commands are read-only. The faults that they inspect are created in tests/ceph/ready.rs
    // and tests/ceph/manager.rs. `ceph osd df` needs a manager.
    for line in ["ceph df", "ceph osd tree"] {
        assert_eq!(paste(&node, line).code, 0, "{line}");
    }

    // Blocklisting one daemon's address affects no other client. Port 0 with nonce 0 blocks the
    // whole host.
    node.lab.ceph(&["osd", "blocklist", "add", "127.0.0.1:6800/0", "600"]);
    node.lab.rbd(&["ls", "rbd"]);
    node.assert_healthy(vmid);
    node.lab.ceph(&["osd", "blocklist", "add", "127.0.0.1:0/0", "600"]);
    let found = finding(&node.check(vmid), "node-blocklisted").clone();
    assert!(run_all(&node, &found).contains("127.0.0.1:0/0"));
    node.lab.ceph(&["osd", "blocklist", "rm", "127.0.0.1:0/0"]);

    // Caps that no daemon can parse put the cluster in HEALTH_ERR, which must not affect other
    // guests.
    let other = new_vmid();
    node.vm(other, &format!("scsi0: ceph-librbd:vm-{vmid}-disk-0\n"));
    let broken = ("osd", "profile rbd pool=rbd, osd blacklist");
    with_user(&node, vmid, &[("mon", "profile rbd"), broken]);
    wait_until("the monitors have seen it", HANG, || {
        node.lab.ceph(&["health"]).contains("HEALTH_ERR")
    });
    let report = node.check(other);
    assert_eq!(finding(&report, "cluster-health")["severity"], "note", "{report:#}");
    // Since Ceph 18, this user's requests time out, after three quarters of `connect_timeout`. On a
    // busy machine, connecting can take the whole last quarter of the default.
    node.write(settings, "connect_timeout: 40\ncheck_deadline: 120\n");
    let found = cure(&node, vmid, Code::RightsMissing);
    assert!(found["remedy"]["text"].as_str().unwrap().contains("osd 'osd blacklist'"), "{found:#}");

    let broken = ("mgr", "osd blacklist");
    with_user(&node, vmid, &[("mon", "allow r"), ("osd", "profile rbd pool=rbd"), broken]);
    let found = cure(&node, vmid, Code::BlocklistNotPermitted);
    assert!(found["remedy"]["text"].as_str().unwrap().contains("mgr 'osd blacklist'"), "{found:#}");
}

/// `repair` makes these changes itself. If the settings forbid that, the administrator gets the
/// commands.
fn features_and_object_maps_are_changed_by_hand() {
    let (node, vmid, spec) = Node::with_vm("layering,exclusive-lock,deep-flatten,journaling");
    node.lift_time_limits();
    node.write(
        "/etc/rbd-preflight/config.yaml",
        "change: { features: false, journaling: false, object_map: false }\n",
    );
    cure(&node, vmid, Code::JournalingOnKrbd);
    cure(&node, vmid, Code::LockFeaturesMissing);
    node.assert_healthy(vmid);
    assert!(node.flags(&spec).is_empty(), "the object map was rebuilt");
    node.lab.rbd(&["feature", "disable", &spec, "object-map", "fast-diff"]);
    node.lab.rbd(&["feature", "enable", &spec, "object-map", "fast-diff"]);
    cure(&node, vmid, Code::ObjectMapInvalid);
    node.write("/sys/bus/rbd/supported_features", "0x9f\n");
    cure(&node, vmid, Code::FeaturesUnsupported);
}

/// Enabling features while a kernel client has the image open loses the guest's writes.
#[test]
fn lines_that_change_features_do_nothing_once_the_image_is_in_use_or_replaced() {
    let (node, vmid, spec) = Node::with_vm("layering");
    let script = node.run(["repair", &vmid.to_string(), "--dry-run"]).stdout;
    let line = commands(finding(&node.check(vmid), "lock-features-missing")).join("\n");
    let writer = node.lab.writer(&spec);
    paste_too_late(&node, &line);
    paste_too_late(&node, &script);
    assert_eq!(node.features(&spec), ["layering"]);
    node.lab.rbd(&["rename", &spec, &format!("{spec}-old")]);
    node.image(&spec, "layering");
    paste_too_late(&node, &line);
    assert_eq!(node.features(&spec), ["layering"]);
    writer.kill();
}

/// By the time the line is pasted, /dev/rbd0 may belong to another guest and have the same
/// features, while this guest's new device uses the object map.
#[test]
fn an_object_map_is_turned_off_only_under_the_device_that_was_seen() {
    let (node, vmid, spec) = Node::with_vm(DEFAULT);
    assert_eq!(node.qm("start", vmid).code, 0);
    node.mapped(&spec);
    node.write("/sys/bus/rbd/devices/0/features", "0x0000000000000001\n");
    let line = commands(finding(&node.check(vmid), "object-map-incomplete")).remove(0);
    let line = line.replace(" /sys/", &format!(" {}", node.path("/sys/").display()));
    let (file, has_map) = ("/sys/bus/rbd/devices/0/image_id", || node.features(&spec).len() == 5);
    let id = read(&node, file);
    node.write(file, "0123456789ab\n");
    paste_too_late(&node, &line);
    assert!(has_map());
    node.write(file, &id);
    assert_eq!((paste(&node, &line).code, has_map()), (0, false), "{line}");
    assert_eq!(node.qm("stop", vmid).code, 0);
}

/// An image that is mapped twice has to be unmapped by device, and device numbers are reused.
#[test]
fn a_device_is_unmapped_by_its_number_only_while_it_has_that_image() {
    let (node, vmid, spec) = Node::with_vm(DEFAULT);
    node.mapped(&spec);
    let devices = node.path("/sys/bus/rbd/devices");
    let copy = Command::new("cp").args(["-r", "0", "1"]).current_dir(devices).status();
    assert!(copy.unwrap().success());
    let report = node.check(vmid);
    let mut lines = report["findings"].as_array().unwrap().iter().flat_map(commands);
    let line = lines.find(|line| line.contains("rbd unmap /dev/rbd0")).unwrap();
    // This machine has no such device.
    let line = line.replace("rbd unmap", "echo");
    let line = line.replace(" /sys/", &format!(" {}", node.path("/sys/").display()));
    assert_eq!(paste(&node, &line).stdout, "/dev/rbd0\n");
    node.write("/sys/bus/rbd/devices/0/image_id", "0123456789ab\n");
    paste_too_late(&node, &line);
}

#[test]
fn the_test_of_advice_never_runs_a_command_that_changes_something() {
    let (node, vmid, spec) = Node::with_vm("layering");
    let ran = node.run(["repair", &vmid.to_string(), "--yes", "--still-advised", "0a1b2c3d"]);
    assert_eq!((ran.code, node.features(&spec).len()), (2, 1), "{ran:?}");
}

fn a_demoted_image_is_promoted() {
    let (node, vmid, spec) = Node::with_mirrored_vm();
    node.lift_time_limits();
    node.lab.rbd(&["mirror", "image", "demote", &spec]);
    cure(&node, vmid, Code::ImageNonPrimary);
}

fn a_migration_is_finished() {
    let (node, vmid, spec) = healthy();
    node.lab.rbd(&["migration", "prepare", &spec, &spec]);
    cure(&node, vmid, Code::ImageMigrating);
    node.lab.rbd(&["migration", "prepare", &spec, &spec]);
    node.lab.rbd(&["migration", "execute", &spec, "--no-progress"]);
    cure(&node, vmid, Code::ImageMigrating);
    node.assert_healthy(vmid);
}

/// Sets or clears the feature `dirty-cache`, as librbd does while it uses a persistent write log.
pub fn set_dirty_cache(node: &Node, spec: &str, is_set: bool) {
    const SET_FEATURE: &str = "import rados, struct, sys\n\
        cluster = rados.Rados(conffile=sys.argv[1], rados_id='admin')\ncluster.connect()\n\
        pool, *namespace, _ = sys.argv[2].split('/')\n\
        place = cluster.open_ioctx(pool)\nplace.set_namespace(''.join(namespace))\n\
        bits = struct.pack('<QQ', int(sys.argv[4]), 0x800)\n\
        place.execute('rbd_header.' + sys.argv[3], 'rbd', 'set_features', bits)\n";
    let id = node.lab.rbd_json(&["info", spec])["id"].as_str().unwrap().to_owned();
    let mut python = Command::new("/usr/bin/python3");
    let bits = if is_set { "2048" } else { "0" };
    python.args(["-c", SET_FEATURE, &node.lab.conf(), spec, &id, bits]);
    let ran = Ran::of(python);
    assert_eq!(ran.code, 0, "{ran:?}");
}

/// Fakes the state that librbd leaves (`src/librbd/cache/pwl`), because Debian does not build the
/// plugin. The test therefore shows that the command is valid, but not that it flushes a cache.
fn a_persistent_cache_elsewhere_is_named() {
    let (node, vmid, spec) = healthy();
    set_dirty_cache(&node, &spec, true);
    let report = node.check(vmid);
    assert_eq!(
        finding(&report, "unwritten-cache")["severity"],
        "unknown",
        "its state is not there: {report:#}"
    );
    for key in [".rbd_persistent_cache_state", ".librbd/persistent_cache_state"] {
        let state = |host: &str, clean: bool| {
            let state = format!(
                r#"{{"present":true,"empty":false,"clean":{clean},"host":"{host}","path":"/mnt/c","size":1073741824,"mode":"ssd"}}"#
            );
            node.lab.rbd(&["image-meta", "set", &spec, key, &state]);
        };
        state("pve2", false);
        let report = node.check(vmid);
        let found = finding(&report, "unwritten-cache").clone();
        assert_eq!(
            (&found["severity"], &report["verdict"]),
            (&"unsafe".into(), &"refused".into()),
            "{report:#}"
        );
        assert!(found["detail"].as_str().unwrap().contains("pve2"), "{found:#}");
        let hook = node.run(["hook", &vmid.to_string(), "pre-start"]);
        assert!(hook.code == 4 && hook.stderr.contains("unwritten-cache"), "{hook:?}");
        run_all(&node, &found);
        state("pve1", false);
        node.assert_healthy(vmid);
        state("pve2", true);
        node.assert_healthy(vmid);
        node.lab.rbd(&["image-meta", "remove", &spec, key]);
    }
    set_dirty_cache(&node, &spec, false);
}

fn a_clone_is_flattened() {
    let (node, vmid) = (Node::new(), new_vmid());
    node.lift_time_limits();
    let parent = format!("rbd/base-{vmid}-disk-0");
    node.lab.rbd(&["create", &parent, "--size", "8M", "--data-pool", "pool2"]);
    node.lab.rbd(&["snap", "create", &format!("{parent}@s"), "--no-progress"]);
    let clone = format!("rbd/vm-{vmid}-disk-0");
    node.lab.rbd(&["clone", "--rbd-default-clone-format", "2", &format!("{parent}@s"), &clone]);
    node.vm(vmid, &format!("scsi0: ceph-krbd:vm-{vmid}-disk-0\n"));
    node.write("/sys/bus/rbd/supported_features", "0x3f\n");
    cure(&node, vmid, Code::ParentUnsupported);
}

/// Puts the guest's disk on a separate storage whose user has these caps. `ceph auth import`
/// accepts caps that `ceph auth caps` rejects.
pub fn with_user(node: &Node, vmid: u32, caps: &[(&str, &str)]) {
    let user = new_user(&node.lab, &[("mon", "profile rbd"), ("osd", "profile rbd")]);
    let keyring = std::fs::read_to_string(node.lab.keyring(&user)).unwrap();
    let caps = caps.iter().map(|(service, text)| format!("\tcaps {service} = \"{text}\"\n"));
    node.write("/caps", &format!("{keyring}\n{}", caps.collect::<String>()));
    node.lab.ceph(&["auth", "import", "-i", node.path("/caps").to_str().unwrap()]);
    node.storage("mine", &format!("krbd 0; username {user}"));
    std::fs::copy(node.lab.keyring(&user), node.path("/etc/pve/priv/ceph/mine.keyring")).unwrap();
    node.vm(vmid, &format!("scsi0: mine:vm-{vmid}-disk-0\n"));
}

fn a_user_may_blocklist() {
    let (node, vmid, _) = healthy();
    with_user(&node, vmid, &[("mon", "allow r"), ("osd", "profile rbd pool=rbd")]);
    cure(&node, vmid, Code::BlocklistNotPermitted);
}

fn who_has_an_image_open_is_shown_and_can_be_shut_out() {
    let (node, vmid, spec) = healthy();
    let writer = node.lab.writer(&spec);
    let found = finding(&node.check(vmid), "in-use-elsewhere").clone();
    assert!(run_all(&node, &found).contains("watcher=127.0.0.1:0/"), "{found:#}");
    assert!(writer.alive(), "what was pasted has harmed it");
    // The hook suggests no override, because a setting that allows this start would allow all later
    // ones too.
    let hook = node.run(["hook", &vmid.to_string(), "pre-start"]);
    assert_eq!((hook.code, hook.stderr.contains("If you are sure")), (4, false), "{hook:?}");
    // This command is shown when the client is on another host, but this lab has only one host.
    let detail = found["detail"].as_str().unwrap();
    let address = Regex::new(r" at (\S+:0/\d+)").unwrap().captures(detail).unwrap()[1].to_owned();
    assert_eq!(paste(&node, &format!("ceph osd blocklist add {address}")).code, 0);
    let report = node.check(vmid);
    assert!(!codes(&report).contains(&"in-use-elsewhere".to_owned()), "{report:#}");
    // The OSD may keep the client's watch for a while.
    if codes(&report).contains(&"lock-dying".to_owned()) {
        run_all(&node, finding(&report, "lock-dying"));
    }
    writer.kill();
}

fn a_lock_that_was_set_by_hand_is_removed() {
    let (node, vmid, spec) = healthy();
    for id in ["the backup's", "-nightly"] {
        node.lab.rbd(&["lock", "add", "--", &spec, id]);
        cure(&node, vmid, Code::LockExternal);
        node.assert_healthy(vmid);
    }
}

/// On 20.2.4, `rbd map` fails with error 2 if the monitors only have msgr1. A monitor only gets an
/// msgr2 address if it uses Ceph's default port.
#[test]
fn monitors_get_an_address_of_msgr2() {
    let network = format!("advice{}", std::process::id());
    let lab = Lab::own(&["--netns", &network]);
    let inside = |line: &str| {
        let mut command = Command::new("ip");
        command
            .args(["netns", "exec", &network, "timeout", "60", "bash", "-c", line])
            .env("CEPH_CONF", lab.conf());
        let ran = Ran::of(command);
        assert_eq!(ran.code, 0, "{line}: {ran:?}");
        ran.stdout
    };
    let vmid = new_vmid();
    inside(&format!("rbd create rbd/vm-{vmid}-disk-0 --size 8M"));
    inside("rbd config pool set rbd rbd_default_map_options ms_mode=prefer-crc");
    // From now on, clients that are sent to an msgr2 address hang. That includes this command if
    // the reply comes late.
    inside("timeout 10 ceph mon set-addrs a '[v1:10.77.0.1:6789]' || [ $? = 124 ]");
    let conf = std::fs::read_to_string(lab.conf()).unwrap();
    let conf = Regex::new("mon_host = .*")
        .unwrap()
        .replace(&conf, "mon_host = 10.77.0.1:6789")
        .into_owned();
    std::fs::write(lab.conf(), conf).unwrap();
    let node = Node::on(lab);
    node.vm(vmid, &format!("scsi0: ceph-krbd:vm-{vmid}-disk-0\n"));
    let check = || -> Value {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &network, &program(), "check", &vmid.to_string(), "--json"]);
        let ran = Ran::of({
            command.env("RBD_PREFLIGHT_ROOT", node.path("/"));
            command
        });
        serde_json::from_str(&ran.stdout).unwrap_or_else(|error| panic!("{error}: {ran:?}"))
    };
    qemu_is_given_the_port_of_msgr1(&node, vmid, &network, &check);
    let found = finding(&check(), "ms-mode-mismatch").clone();
    assert_eq!(found["remedy"]["commands"], json!(["ceph mon enable-msgr2"]));
    let inside = |line: &str| {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &network, "timeout", "60", "bash", "-c", line]);
        assert_eq!(
            Ran::of({
                command.env("CEPH_CONF", node.lab.conf());
                command
            })
            .code,
            0,
            "{line}"
        );
    };
    inside(found["remedy"]["commands"][0].as_str().unwrap());
    wait_until("the monitor has both addresses", HANG, || {
        !codes(&check()).contains(&"ms-mode-mismatch".to_owned())
    });
}

/// Tests an external cluster in `network` whose monitor has no msgr2.
fn qemu_is_given_the_port_of_msgr1(
    node: &Node,
    vmid: u32,
    network: &str,
    check: &dyn Fn() -> Value,
) {
    let config_before = read(node, &config(vmid));
    let in_network = |program: &str| {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", network, program]).env("RBD_PREFLIGHT_ROOT", node.path("/"));
        command
    };
    // Starts QEMU as Proxmox VE does. The timeout is shorter where it is expected to fail.
    let qemu_opens = |port: &str, seconds: &str| {
        let disk = json!({ "driver": "rbd", "node-name": "disk", "pool": "rbd", "user": "poor",
            "image": format!("vm-{vmid}-disk-0"), "read-only": true,
            "conf": node.path("/etc/pve/priv/ceph/ceph-poor.conf"),
            "server": [{ "host": "10.77.0.1", "port": port }] });
        let mut qemu = in_network("bash");
        let line = "echo quit | timeout -s KILL $0 qemu-system-x86_64 -M none -nodefaults \
            -display none -monitor stdio -blockdev \"$1\"";
        qemu.args(["-c", line, seconds, &disk.to_string()]);
        Ran::of(qemu).code == 0
    };
    assert!(qemu_opens("6789", "60") && !qemu_opens("3300", "3"));
    let with_machine = |machine: &str| {
        node.vm(vmid, &format!("machine: {machine}\nscsi0: ceph-poor:vm-{vmid}-disk-0\n"));
        check()
    };
    assert!(!codes(&with_machine("pc-q35-9.2")).contains(&"monitor-port-wrong".to_owned()));
    let report = with_machine("pc-q35-10.0");
    assert_eq!(report["verdict"], "blocked", "{report:#}");
    let mut hook = in_network(&program());
    hook.args(["hook", &vmid.to_string(), "pre-start"]);
    let hook = Ran::of(hook);
    assert!(hook.code == 0 && hook.stderr.contains("[monitor-port-wrong]"), "{hook:?}");
    let line = &commands(finding(&report, "monitor-port-wrong"))[0];
    let ran = paste(node, &format!("nsenter --net=/run/netns/{network} {line}"));
    assert_eq!(ran.code, 0, "{line}: {ran:?}");
    assert!(read(node, "/etc/pve/storage.cfg").contains("monhost 10.77.0.1:6789"));
    assert_eq!(check()["verdict"], "ready");
    node.vm(vmid, &config_before);
}

fn a_lock_of_the_config_is_taken_off() {
    let (node, vmid, _) = healthy();
    node.append(&config(vmid), "lock: backup\n");
    let found = finding(&node.check(vmid), "guest-locked").clone();
    let unlock = format!("qm unlock {vmid}");
    assert!(commands(&found).contains(&unlock), "{found:#}");
    assert_eq!(paste(&node, &unlock).code, 0);
    node.assert_healthy(vmid);
    // When the tasks of all nodes are known, the line first checks again for a task that set the
    // lock.
    node.write("/etc/pve/.members", r#"{"nodename": "pve1", "version": 1}"#);
    node.append(&config(vmid), "lock: backup\n");
    let report = paste(&node, &format!("rbd-preflight check {vmid} --json")).stdout;
    let report: Value = serde_json::from_str(&report).unwrap();
    let unlock_left = commands(finding(&report, "guest-locked")).remove(0);
    assert_eq!(steps_of(&unlock_left), unlock);
    assert_eq!(paste(&node, &unlock_left).code, 0);
    paste_too_late(&node, &unlock_left);
}

fn a_mounted_container_is_unmounted() {
    let (node, vmid, _) = healthy();
    std::fs::remove_file(node.path(&config(vmid))).unwrap();
    let rootfs = format!("rootfs: ceph-librbd:vm-{vmid}-disk-0,size=1G\n");
    node.write(
        &format!("/etc/pve/nodes/pve1/lxc/{vmid}.conf"),
        &format!("{rootfs}lock: mounted\n"),
    );
    let found = finding(&node.check(vmid), "guest-locked").clone();
    let unmount = format!("pct unmount {vmid}");
    assert!(commands(&found).contains(&unmount), "{found:#}");
    assert_eq!(paste(&node, &unmount).code, 0);
    assert!(!codes(&node.check(vmid)).contains(&"guest-locked".to_owned()));
}

/// `disabled` is the only state that the HA manager accepts for a guest in the error state.
fn a_guest_that_ha_gave_up_is_started() {
    let (node, vmid, _) = healthy();
    let service = format!("vm:{vmid}");
    node.write("/etc/pve/ha/resources.cfg", &format!("vm: {vmid}\n\tstate started\n"));
    let status = json!({ "service_status": { &service: { "node": "pve1", "state": "error" } } });
    node.write("/etc/pve/ha/manager_status", &status.to_string());
    let found = cure(&node, vmid, Code::HaError);
    wait_until("the HA manager has started the guest", HANG, || {
        codes(&node.check(vmid)).contains(&"guest-running".to_owned())
    });
    // `disabled` would now shut down a running guest.
    paste_too_late(&node, &commands(&found)[0]);
    assert!(read(&node, "/etc/pve/ha/resources.cfg").contains("state started"));
    paste(&node, &format!("qm stop {vmid}"));
}

fn a_hookscript_is_taken_out() {
    let (node, vmid, _) = healthy();
    node.append(&config(vmid), &format!("hookscript: local:snippets/{}.sh\n", unique("gone")));
    cure(&node, vmid, Code::HookscriptMissing);
    node.append(
        &config(vmid),
        &format!(
            "ide2: ceph-librbd:vm-{vmid}-cloudinit,media=cdrom\ncicustom: \
                user=local:snippets/u.yaml\n"
        ),
    );
    let found = finding(&node.check(vmid), "cicustom-missing").clone();
    assert!(run_all(&node, &found).contains("cicustom: user=local:snippets/u.yaml"));
    node.write("/var/lib/vz/snippets/u.yaml", "#cloud-config\n");
    assert!(!codes(&node.check(vmid)).contains(&"cicustom-missing".to_owned()));
}

fn a_detached_disk_is_attached() {
    let (node, vmid, _) = healthy();
    let attached = read(&node, &config(vmid));
    node.write(&config(vmid), &attached.replace("scsi0:", "unused0:"));
    cure(&node, vmid, Code::DiskDetached);
    let now = read(&node, &config(vmid));
    assert!(now.contains("boot: order=scsi0\n") && !now.contains("unused0"), "{now}");
    assert_eq!(node.check(vmid)["disks"].as_array().unwrap().len(), 1);
}

fn a_drive_is_left_empty() {
    let (node, vmid, _) = healthy();
    node.append(&config(vmid), "ide2: local:iso/gone.iso,media=cdrom\n");
    cure(&node, vmid, Code::IsoMissing);
    assert_eq!(node.qm("start", vmid).code, 0);
}

/// For other users, a file that only root can read is unknown. It must not be reported as missing,
/// and no command may overwrite it.
#[test]
fn what_another_user_may_not_read_is_not_called_missing() {
    use std::os::unix::fs::PermissionsExt;
    let (node, vmid, _) = healthy();
    let mode = |path: &str, mode| {
        std::fs::set_permissions(node.path(path), std::fs::Permissions::from_mode(mode)).unwrap();
    };
    mode("/", 0o755);
    // The temporary directory may be private to this test run.
    let above = std::fs::metadata(std::env::temp_dir()).unwrap().permissions().mode();
    std::fs::set_permissions(std::env::temp_dir(), std::fs::Permissions::from_mode(above | 0o011))
        .unwrap();
    std::fs::copy(env!("CARGO_BIN_EXE_rbd-preflight"), node.path("/rbd-preflight")).unwrap();
    for (directory, keyring) in [(0o700, 0o644), (0o755, 0o600)] {
        mode("/etc/pve/priv", directory);
        mode(KEYRING, keyring);
        let mut command = Command::new("setpriv");
        command
            .args(["--reuid=65534", "--regid=65534", "--clear-groups"])
            .arg(node.path("/rbd-preflight"));
        command
            .args(["check", &vmid.to_string(), "--json"])
            .env("RBD_PREFLIGHT_ROOT", node.path("/"));
        let ran = Ran::of(command);
        let report: Value =
            serde_json::from_str(&ran.stdout).unwrap_or_else(|error| panic!("{error}: {ran:?}"));
        let found = finding(&report, "cluster-not-asked");
        assert_eq!((&found["severity"], ran.code), (&"unknown".into(), 1), "{report:#}");
        assert!(found["remedy"]["text"].as_str().unwrap().contains("as root"), "{found:#}");
        assert_eq!(found["remedy"]["commands"], json!([]));
    }
}

/// Ceph 16.2.15 aborts any process that reads such a file. If the installed release accepts the
/// file, there is no finding.
#[test]
fn a_character_that_ends_cephs_programs_is_named_and_ends_nobody() {
    let (node, vmid, _) = healthy();
    let other = new_vmid();
    node.image(&format!("rbd/vm-{other}-disk-0"), DEFAULT);
    node.vm(other, &format!("scsi0: ceph-poor:vm-{other}-disk-0\n"));
    let conf = "/etc/pve/priv/ceph/ceph-poor.conf";
    let good = read(&node, conf);
    let lines = good.lines().count();
    for (line, what) in [
        ("log_file = /var/log/köln", "`ö` (U+00F6)"),
        ("\u{a0}host = a", "no-break space (U+00A0)"),
    ] {
        node.write(conf, &format!("{good}{line}\n"));
        let mut reader = Command::new("ceph-conf");
        let aborts = Ran::of({
            reader.arg("-c").arg(node.path(conf)).args(["--lookup", "fsid"]);
            reader
        })
        .code
            == -1;
        let report = node.check(other);
        if aborts {
            let found = finding(&report, "ceph-conf-invalid");
            let detail = found["detail"].as_str().unwrap();
            let expected = format!("ceph-poor.conf: line {}: it has ", lines + 1);
            assert!(detail.contains(&expected) && detail.contains(what), "{detail}");
        } else {
            node.assert_healthy(other);
        }
        // One storage's broken file does not affect guests on other storages.
        let all = node.run(["check", "--all"]);
        assert!(all.code >= 0 && all.stdout.contains(&vmid.to_string()), "{all:?}");
        node.assert_healthy(vmid);
    }
    node.write(conf, &format!("{good}# köln\nhost = \"köln\"\n"));
    node.assert_healthy(other);
}
