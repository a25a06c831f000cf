//! What keeps a step of `keys` from leaving a storage or its VMs without a working key.

use super::{guest, node, run, starts, user, with_pve};
use crate::common::node::{Node, new_vmid};
use crate::common::{HANG, Lab, executable, unique, wait_until};
use crate::moments::set_quorum;
use rbd_preflight::change::ceph_conf::{self, CONF};
use rbd_preflight::change::steps::key_step::KeyStep;
use rbd_preflight::facts::ceph::caps::Caps;
use rbd_preflight::journal::{Intent, new_run_id};
use rbd_preflight::sys::root::Root;
use rbd_preflight::tools::keys::change::storage::KeyStorage;
use rbd_preflight::tools::keys::change::{change_keys, may_put_away};
use std::fs;
use std::io::{Read as _, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::Stdio;
use std::time::Duration;

const OWN: &str = "/etc/pve/priv/ceph/shop.keyring";
const COPY: &str = "/etc/pve/priv/ceph.client.vms.keyring";
const ADMIN: &str = "/etc/pve/priv/ceph.client.admin.keyring";
const JOURNAL: &str = "/var/lib/rbd-preflight/journal.jsonl";
const RENEW: [&str; 4] = ["keys", "renew", "shop", "--yes"];

fn node_on(lab: Lab) -> Node {
    let node = node(lab);
    fs::create_dir(node.path("/root")).unwrap();
    node
}

fn path(node: &Node, file: &str) -> String {
    node.path(file).display().to_string()
}

fn read(node: &Node, file: &str) -> String {
    fs::read_to_string(node.path(file)).unwrap()
}

/// Returns a keyring with a key that Ceph rejects for this user.
fn wrong_keyring(node: &Node, user: &str) -> String {
    let keyring = fs::read_to_string(node.lab.keyring("poor")).unwrap();
    keyring.replace("client.poor", &format!("client.{user}"))
}

fn name_keyring(node: &Node, user: &str, file: &str) {
    node.append(CONF, &format!("\n[client.{user}]\n\tkeyring = {}\n", path(node, file)));
}

/// Makes a step for the storage `shop`, and returns why it has failed.
#[track_caller]
fn failure_of(node: &Node, step: &KeyStep, limit: Duration) -> String {
    let root = Root::new(node.path("/"));
    let storage = KeyStorage::read(&root, "shop", limit).unwrap();
    let administrator = node.lab.connection("admin");
    let result =
        change_keys(&storage, Some(&administrator), step, &new_run_id(), Intent::default());
    format!("{:#}", result.unwrap_err())
}

fn lead_qemu(node: &Node) -> KeyStep {
    let (conf, keyring) = (path(node, CONF), path(node, OWN));
    KeyStep::LeadQemu { storage: "shop".into(), user: "pve-shop".into(), conf, keyring }
}

#[track_caller]
fn assert_conf_stays(node: &Node, limit: Duration, words: &str) {
    let before = read(node, CONF);
    let why = failure_of(node, &lead_qemu(node), limit);
    assert!(why.contains(words) && read(node, CONF) == before, "{why}");
}

#[track_caller]
fn assert_repair_refuses(node: &Node, storage: &str, words: &str) {
    let ran = run(node, &["keys", "repair", storage, "--yes"]);
    assert!(ran.code == 4 && ran.stderr.contains(words) && node.journal().is_empty(), "{ran:?}");
}

#[test]
fn no_node_gets_a_ceph_conf_that_was_not_seen_to_work() {
    let node = node_on(Lab::shared());
    node.write(OWN, &wrong_keyring(&node, "vms"));
    assert_conf_stays(&node, HANG, "Ceph refuses");
    node.write(CONF, "[global]\nmon_host = 127.0.0.1:1\n");
    assert_conf_stays(&node, Duration::from_secs(1), "would not work with the new line");
}

#[test]
fn ceph_conf_is_not_written_while_proxmox_ve_changes_it() {
    let node = node_on(Lab::shared());
    let _task = ceph_conf::lock(&Root::new(node.path("/"))).unwrap();
    assert_conf_stays(&node, HANG, "another task has locked");
}

#[test]
fn ceph_conf_is_not_written_by_a_node_that_lost_its_quorum_while_it_waited() {
    let node = node_on(Lab::shared());
    let task = ceph_conf::lock(&Root::new(node.path("/"))).unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| assert_conf_stays(&node, HANG, "no quorum"));
        let journal = node.path(JOURNAL);
        wait_until("the step has begun", HANG, || journal.exists());
        set_quorum(&node, false);
        drop(task);
    });
}

#[test]
fn a_keyring_that_qemu_would_not_read_is_not_called_repaired() {
    let node = node_on(Lab::shared());
    node.append(CONF, "\n[client.pve-shop]\n\tkeyfile = /etc/ceph/secret\n");
    let why = failure_of(&node, &lead_qemu(&node), HANG);
    assert!(why.contains("QEMU would still not read"), "{why}");
}

#[test]
fn a_copy_whose_key_may_be_the_only_one_that_works_is_not_moved_away() {
    let node = node_on(Lab::shared());
    let (right, wrong) = (read(&node, OWN), wrong_keyring(&node, "vms"));
    let (file, to) = (path(&node, COPY), path(&node, "/root/"));
    let step = KeyStep::MoveCopy { storage: "shop".into(), user: "vms".into(), file, to };
    node.write(OWN, &wrong);
    node.write(COPY, &right);
    assert!(failure_of(&node, &step, HANG).contains("may still be needed"));

    // What an external cluster rejects may be the key for the node's own.
    node.write(OWN, &right);
    node.write(COPY, &wrong);
    let root = Root::new(node.path("/"));
    let mut storage = KeyStorage::read(&root, "shop", HANG).unwrap();
    assert!(may_put_away(&storage, "vms", &path(&node, COPY), false));
    storage.section.monhost = Some("127.0.0.1".to_owned());
    assert!(!may_put_away(&storage, "vms", &path(&node, COPY), false));
}

#[test]
fn a_storage_does_not_get_a_user_that_somebody_else_has_just_created() {
    let node = node_on(Lab::shared());
    let caps = Caps([("osd".to_owned(), "profile rbd pool=rbd".to_owned())].into());
    let step =
        KeyStep::CreateUser { storage: "shop".into(), user: "reader".into(), caps, key_type: None };
    assert!(failure_of(&node, &step, HANG).contains("did not create the user"));
}

#[test]
fn a_storage_does_not_get_a_user_with_which_its_vms_would_not_start() {
    let node = node_on(Lab::shared());
    guest(&node, new_vmid(), "shop");
    let new = unique("new");
    // It may read and write the images' data, but not look up their IDs.
    let objects = ["rbd_data", "rbd_header", "rbd_directory", "rbd_info"];
    let osd = objects.map(|prefix| format!("allow rwx object_prefix {prefix}")).join(", ");
    let entity = format!("client.{new}");
    let create = ["auth", "get-or-create", &entity, "mon", "profile rbd", "osd", &osd];
    node.append(OWN, &node.lab.ceph(&create));
    let root = Root::new(node.path("/"));
    let assert_refused = |words: &str| {
        let storage = KeyStorage::read(&root, "shop", HANG).unwrap();
        let why = format!("{:#}", storage.try_out(&new, true).unwrap_err());
        assert!(why.contains(words), "{why}");
    };
    assert_refused("QEMU does not find the key");
    node.write(&format!("/etc/pve/priv/ceph.{entity}.keyring"), &wrong_keyring(&node, &new));
    assert_refused("QEMU finds another key");
    name_keyring(&node, &new, OWN);
    assert_refused("cannot open rbd/vm-");
}

#[test]
fn qemu_is_not_led_from_a_working_key_to_a_rejected_one() {
    let node = node_on(Lab::shared());
    node.write(COPY, &read(&node, OWN));
    name_keyring(&node, "vms", COPY);
    node.write(OWN, &wrong_keyring(&node, "vms"));
    assert_repair_refuses(&node, "shop", "Ceph refuses the key");
}

#[test]
fn the_admin_key_that_proxmox_ve_is_just_changing_is_not_replaced() {
    let node = node_on(Lab::shared());
    node.write(ADMIN, &wrong_keyring(&node, "admin"));
    let staged = r#"{"staged":{"client.admin":{"key":"f"}}}"#;
    node.write("/etc/pve/priv/cephx-key-migration.json", staged);
    assert_repair_refuses(&node, "ceph-vm", "Proxmox VE is changing Ceph's keys itself");
}

#[test]
fn a_keyring_that_belongs_to_one_node_is_not_replaced() {
    let node = node_on(Lab::shared());
    node.write("/etc/ceph/admin.keyring", &wrong_keyring(&node, "admin"));
    name_keyring(&node, "admin", "/etc/ceph/admin.keyring");
    assert_repair_refuses(&node, "ceph-vm", "belongs to this node only");
}

/// After a renewal, the administrator removes the old user from Ceph.
#[test]
fn neither_a_renewal_nor_its_undo_mistakes_the_storages_user() {
    let node = node_on(Lab::own(&[]));
    executable(&node.path("/bin/pvesm"), "#!/bin/sh\n");
    let ran = run(&node, &RENEW);
    assert!(ran.code == 1 && ran.stderr.contains("still connects as client.vms"), "{ran:?}");

    fs::remove_file(node.path("/bin/pvesm")).unwrap();
    assert_eq!(run(&node, &RENEW).code, 0);
    let first = node.journal().pop().unwrap();
    assert_eq!(run(&node, &RENEW).code, 0);
    let ran = run(&node, &["undo", first["run"].as_str().unwrap(), "--yes"]);
    assert_eq!((ran.code, user(&node).as_deref()), (4, Some("pve-shop-2")), "{ran:?}");
}

#[test]
fn the_undo_of_an_interrupted_renewal_does_not_take_the_storages_working_key() {
    let node = node_on(Lab::own(&[]));
    guest(&node, 101, "shop");
    // An earlier user of this name was removed from Ceph.
    node.append(OWN, &wrong_keyring(&node, "pve-shop"));
    let before = read(&node, OWN);
    // The renewal replaces that key, and then fails to lock ceph.conf.
    fs::remove_dir(node.path("/etc/pve/priv/lock")).unwrap();
    node.write("/etc/pve/priv/lock", "");
    assert_eq!(run(&node, &RENEW).code, 1);
    assert!(read(&node, "/root/shop.keyring.old-1") == before);
    let interrupted = node.journal().pop().unwrap();

    fs::remove_file(node.path("/etc/pve/priv/lock")).unwrap();
    assert_eq!(run(&node, &RENEW).code, 0);
    let ran = run(&node, &["undo", interrupted["run"].as_str().unwrap(), "--yes"]);
    assert!(ran.stdout.contains("nothing to undo") && starts(&node, 101), "{ran:?}");
}

/// Runs a renewal, and calls `between` after its first step. Returns the exit code, and the output
/// followed by the run's records in the journal.
fn renew_and(node: &Node, between: impl FnOnce()) -> (i32, String) {
    // The socket is full, so the run stops when it prints that its first step is done.
    let (mut stdout, mut reader) = UnixStream::pair().unwrap();
    stdout.set_nonblocking(true).unwrap();
    while stdout.write(b" ").is_ok() {}
    stdout.set_nonblocking(false).unwrap();
    let earlier = node.journal().len();
    let mut renewal = with_pve(node, &RENEW)
        .stdout(OwnedFd::from(stdout))
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    wait_until("the first step to be done", HANG, || {
        let journal = fs::read_to_string(node.path(JOURNAL)).unwrap_or_default();
        journal.matches('\n').count() == earlier + 2 || renewal.try_wait().unwrap().is_some()
    });
    between();
    let mut said = String::new();
    reader.read_to_string(&mut said).unwrap();
    let output = renewal.wait_with_output().unwrap();
    said += &String::from_utf8(output.stderr).unwrap();
    said.extend(node.journal()[earlier..].iter().map(|record| format!("{record}\n")));
    assert!(said.trim_start().starts_with("done: create the user"), "{said}");
    (output.status.code().unwrap(), said.trim_start().to_owned())
}

#[test]
fn a_renewal_that_is_disturbed_between_two_steps_says_what_is_true() {
    let node = node_on(Lab::own(&[]));
    let rename = |from, to| fs::rename(node.path(from), node.path(to)).unwrap();
    let mut faults = Vec::new();
    let mut expect = |code: i32, words: &str, (actual, said): (i32, String)| {
        let is_false = said.contains("no longer exists") || said.contains("nothing was changed");
        if actual != code || !said.contains(words) || is_false {
            faults.push(format!("expected {code} and `{words}`, but got {actual}:\n{said}"));
        }
    };

    expect(1, "ceph.conf", renew_and(&node, || rename(CONF, "/ceph.conf")));
    rename("/ceph.conf", CONF);

    expect(4, "no quorum", renew_and(&node, || set_quorum(&node, false)));
    set_quorum(&node, true);

    // pmxcfs restarts during the last step.
    let pvesm = "#!/bin/sh\necho '\"starttime\": 101,' >\"$RBD_PREFLIGHT_ROOT/etc/pve/.version\"\n";
    executable(&node.path("/bin/pvesm"), pvesm);
    expect(1, "the step was interrupted: pmxcfs", renew_and(&node, || ()));
    fs::remove_file(node.path("/bin/pvesm")).unwrap();

    let after_outage = std::thread::scope(|scope| {
        renew_and(&node, || {
            rename("/etc/pve", "/etc/pve.away");
            scope.spawn(|| {
                std::thread::sleep(Duration::from_secs(2));
                rename("/etc/pve.away", "/etc/pve");
            });
        })
    });
    expect(0, "done: let shop connect as client.pve-shop\n", after_outage);
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}
