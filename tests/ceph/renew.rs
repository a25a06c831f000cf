//! `keys`: changing a key in place freezes every client that uses it, while giving a storage its
//! own user freezes none. The tests run the real binary with a stand-in for `pvesm`.

mod steps;

use super::advice::{guard_of, paste, run_all, steps_of};
use crate::common::node::{DEFAULT, Node, Ran, finding, new_vmid};
use crate::common::{HANG, Lab, Writer, succeed, wait_until};
use crate::examples::{assert_shown, faults};
use regex::Regex;
use serde_json::{Value, json};
use std::io::Write as _;
use std::process::{Command, Stdio};
use std::time::Duration;

const PAGE: &str = "docs/change-the-keys.md";
/// The ticket lifetime in these tests, in seconds. The default is an hour, and three days for
/// monitor tickets.
const TICKETS: u64 = 5;
/// Two storages in one pool: one uses client.admin, as Proxmox VE sets it up, and the other uses a
/// manually created user.
const STORAGES: &str = "rbd: ceph-vm\n\tcontent images\n\tpool rbd\n\nrbd: shop\n\tcontent \
    images\n\tpool rbd\n\tusername vms\n";

/// Returns a node with these storages. pve1 is the only node of its cluster.
pub fn node(lab: Lab) -> Node {
    let node = Node::on(lab);
    let private = node.path("/etc/pve/priv").display().to_string();
    node.write("/etc/pve/storage.cfg", STORAGES);
    std::fs::remove_dir_all(node.path("/etc/pve/priv/ceph")).unwrap();
    std::fs::remove_dir_all(node.path("/etc/pve/nodes/pve2")).unwrap();
    for (storage, user) in [("ceph-vm", "admin"), ("shop", "vms")] {
        let key = std::fs::read_to_string(node.lab.keyring(user)).unwrap();
        node.write(&format!("/etc/pve/priv/ceph/{storage}.keyring"), &key);
        if user == "admin" {
            node.write("/etc/pve/priv/ceph.client.admin.keyring", &key);
        }
    }
    // Point ceph.conf at the keyrings that QEMU reads, as Proxmox VE sets it up.
    let conf = std::fs::read_to_string(node.path("/etc/pve/ceph.conf")).unwrap();
    let own = node.lab.keyring("$id");
    assert!(conf.contains(&own));
    let conf = conf.replace(&own, &format!("{private}/$cluster.$name.keyring"));
    let vms = format!("\n[client.vms]\n\tkeyring = {private}/ceph/shop.keyring\n");
    node.write("/etc/pve/ceph.conf", &(conf + &vms));
    node.keyring_check(false);
    node
}

/// Creates a guest with a disk on this storage, and returns the disk's image spec.
pub fn guest(node: &Node, vmid: u32, storage: &str) -> String {
    let spec = format!("rbd/vm-{vmid}-disk-0");
    node.image(&spec, DEFAULT);
    node.vm(vmid, &format!("name: web\nscsi0: {storage}:vm-{vmid}-disk-0,size=8M\n"));
    spec
}

/// Returns a command for the real binary, with the stand-ins for Proxmox VE's programs in its
/// `PATH`.
fn with_pve(node: &Node, arguments: &[&str]) -> Command {
    let mut command = node.command([]);
    let fakes = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fakes");
    let path =
        format!("{}:{fakes}:{}", node.path("/bin").display(), std::env::var("PATH").unwrap());
    command.args(arguments).env("PATH", path);
    command
}

/// Runs the real binary, and asserts that no key appears in its output or in the journal.
pub fn run(node: &Node, arguments: &[&str]) -> Ran {
    let ran = Ran::of(with_pve(node, arguments));
    let journal = std::fs::read_to_string(node.path("/var/lib/rbd-preflight/journal.jsonl"))
        .unwrap_or_default();
    for file in std::fs::read_dir(node.path("/etc/pve/priv/ceph")).unwrap() {
        let keyring = std::fs::read_to_string(file.unwrap().path()).unwrap();
        for key in keyring.lines().filter_map(|line| line.trim().strip_prefix("key = ")) {
            let said = [&ran.stdout, &ran.stderr, &journal];
            assert!(!said.iter().any(|text| text.contains(&key[..24])), "a key is shown: {ran:?}");
        }
    }
    ran
}

/// Returns the JSON output of a run, after validating it against the schema.
pub fn json(node: &Node, definition: &str, arguments: &[&str]) -> Value {
    let ran = run(node, &[arguments, &["--json"]].concat());
    let value: Value =
        serde_json::from_str(&ran.stdout).unwrap_or_else(|error| panic!("{error}: {ran:?}"));
    assert_eq!(faults("docs/report.schema.json", definition, &value), "", "{value:#}");
    value
}

/// The user of the storage `shop`.
fn user(node: &Node) -> Option<String> {
    let config = std::fs::read_to_string(node.path("/etc/pve/storage.cfg")).unwrap();
    let (_, section) = config.split_once("rbd: shop").unwrap();
    section.lines().find_map(|line| line.trim().strip_prefix("username ")).map(str::to_owned)
}

/// Whether a real QEMU can open the disk of a guest on `shop`, with the options that Proxmox VE
/// passes from machine version 10.0 on.
fn starts(node: &Node, vmid: u32) -> bool {
    opens(&json!({
        "driver": "rbd", "pool": "rbd", "image": format!("vm-{vmid}-disk-0"),
        "node-name": "drive-scsi0",
        "conf": node.path("/etc/pve/ceph.conf"), "user": user(node),
    }))
}

/// Whether a real QEMU can open this `-blockdev`.
pub fn opens(disk: &Value) -> bool {
    let mut qemu = Command::new("timeout");
    qemu.args(["60", "qemu-system-x86_64", "-M", "none", "-nodefaults", "-display", "none", "-S"]);
    qemu.args(["-qmp", "stdio", "-blockdev", &disk.to_string()]);
    qemu.env_remove("CEPH_CONF")
        .env_remove("CEPH_ARGS")
        .stdin(Stdio::piped())
        .stdout(Stdio::null());
    let mut qemu = qemu.spawn().unwrap();
    // The write may fail, because QEMU has already exited if it could not open the disk.
    let _ = qemu
        .stdin
        .take()
        .unwrap()
        .write_all(b"{\"execute\":\"qmp_capabilities\"}\n{\"execute\":\"quit\"}\n");
    qemu.wait().unwrap().success()
}

/// Changes the key of the user of `shop` as Proxmox VE's key migration does: afterwards the old key
/// is gone, and only the storage's own keyring has the new one.
fn change_key(node: &Node) {
    let user = format!("client.{}", user(node).unwrap());
    let key = succeed(Command::new("ceph-authtool").arg("--gen-print-key"));
    let old = node.lab.ceph(&["auth", "export", &user]);
    let new =
        Regex::new("key = .*").unwrap().replace(&old, format!("key = {}", key.trim())).into_owned();
    node.write("/new.keyring", &new);
    node.lab.ceph(&["auth", "import", "-i", node.path("/new.keyring").to_str().unwrap()]);
    let key = node.lab.ceph(&["auth", "get-key", &user]);
    node.write("/etc/pve/priv/ceph/shop.keyring", &format!("[{user}]\n\tkey = {key}\n"));
}

/// What `doctor` says of the key that QEMU finds for `shop`.
fn doctor(node: &Node) -> Option<Value> {
    let told: Value = serde_json::from_str(&run(node, &["doctor", "--json"]).stdout).unwrap();
    told["checks"]
        .as_array()
        .unwrap()
        .iter()
        .find(|check| check["name"] == "qemu-key:shop")
        .cloned()
}

/// What `keys` says of client.vms.
fn old_user(node: &Node) -> Value {
    let told = json(node, "keys", &["keys"]);
    let users = told["storages"][1]["users"].as_array().unwrap();
    users.iter().find(|one| one["user"] == "vms").unwrap_or_else(|| panic!("{told:#}")).clone()
}

/// Formats the runs as `PAGE` shows them, without the parts that differ from run to run.
fn example(node: &Node, runs: &[(&str, &Ran)]) -> String {
    let shown: String = runs
        .iter()
        .map(|(words, ran)| format!("# rbd-preflight {words}\n{}", ran.stdout))
        .collect();
    let shown = shown.replace(node.path("/").to_str().unwrap(), "/");
    // Older Ceph releases support only one key type.
    let shown = shown.replace("with a new key (", "with a new key of type aes256k (");
    let shown = shown.replace("a key of type aes\n", "a key of type aes256k\n");
    Regex::new(r"undo \d\S+`").unwrap().replace_all(&shown, "undo RUN`").into_owned()
}

/// Whether no write succeeds for four seconds.
fn is_frozen(writer: &Writer) -> bool {
    let before = writer.writes();
    std::thread::sleep(Duration::from_secs(4));
    writer.writes() == before
}

/// Tickets expire after seconds here, instead of hours.
#[test]
fn a_key_changed_in_place_freezes_and_a_renewal_does_not() {
    let node = node(Lab::own(&["--watch-timeout", "10"]));
    let lab = &node.lab;
    for option in ["auth_service_ticket_ttl", "auth_mon_ticket_ttl"] {
        lab.ceph(&["config", "set", "mon", option, &TICKETS.to_string()]);
    }
    // As a control, change another user's key in place while a client is writing with it.
    let victim = lab.keyring("victim");
    let caps = ["mon", "profile rbd", "osd", "profile rbd"];
    lab.ceph(&[&["auth", "get-or-create", "client.victim"][..], &caps, &["-o", &victim]].concat());
    let control = lab.writer_as("victim", &lab.image("control", &[]));
    let (admins, spec) = (guest(&node, 101, "ceph-vm"), guest(&node, 102, "shop"));
    let (admins, shop) = (lab.writer_as("admin", &admins), lab.writer_as("vms", &spec));
    let new = format!("{victim}.new");
    let made = Command::new("ceph-authtool")
        .args(["--create-keyring", &new, "--gen-key", "-n", "client.victim"])
        .args(["--cap", "mon", "profile rbd", "--cap", "osd", "profile rbd"])
        .output();
    assert!(made.unwrap().status.success());
    lab.ceph(&["auth", "import", "-i", &new]);

    let renewed = run(&node, &["keys", "renew", "ceph-vm", "--yes"]);
    assert_eq!(renewed.code, 0, "{renewed:?}");
    assert_eq!(run(&node, &["keys", "renew", "shop", "--yes"]).code, 0);
    assert_eq!(user(&node).as_deref(), Some("pve-shop"));
    // Restart the monitor, because a client that stays connected can renew its tickets with an old
    // one.
    lab.restart_monitor();
    std::thread::sleep(Duration::from_secs(2 * TICKETS + 3));
    lab.restart_osd();
    assert!(admins.alive() && shop.alive(), "guests that have the old keys write on");
    assert!(is_frozen(&control), "a key that is changed in place does no harm any more");

    // Until the monitors have been up for a while, `keys` cannot tell which clients are gone.
    wait_until("the clients are known", HANG, || old_user(&node)["state"]["state"] != "unknown");
    let old = old_user(&node);
    assert_eq!((&old["state"]["state"], &old["guests"]), (&"in-use".into(), &1.into()), "{old:#}");
    assert_eq!(
        (&old["disks"][0]["guest"], &old["disks"][0]["disk"]),
        (&102.into(), &"scsi0".into())
    );

    // The guest is stopped and started: Proxmox VE gives QEMU the storage's user.
    shop.stop();
    node.assert_healthy(102);
    let keyring = node.path("/etc/pve/priv/ceph/shop.keyring");
    std::fs::copy(keyring, lab.keyring("pve-shop")).unwrap();
    let shop = lab.writer_as("pve-shop", &spec);
    let remove = old_user(&node)["state"]["command"].as_str().unwrap().to_owned();
    assert_eq!(steps_of(&remove), "ceph auth rm client.vms");
    let test: Vec<&str> = remove.split(' ').skip(1).take(3).collect();
    assert_eq!(run(&node, &test).code, 0, "{remove}");
    assert_shown(&[PAGE], &example(&node, &[("keys renew ceph-vm --yes", &renewed)]));
    let listed = run(&node, &["keys"]);
    assert_shown(&[PAGE], &example(&node, &[("keys", &listed)]));
    lab.ceph(&["auth", "rm", "client.vms"]);
    assert!(admins.alive() && shop.alive());
}

/// Ceph drops a client that it does not hear from, but the client resumes writing when it is back.
#[test]
fn no_user_is_to_be_removed_while_its_guest_may_only_be_silent() {
    let node = node(Lab::own(&["--watch-timeout", "5"]));
    let lab = &node.lab;
    // Five minutes by default; clients are heard every ten seconds.
    lab.ceph(&["config", "set", "mon", "mon_session_timeout", "15"]);
    let spec = guest(&node, 102, "shop");
    let writer = lab.writer_as("vms", &spec);
    assert_eq!(run(&node, &["keys", "renew", "shop", "--yes"]).code, 0);
    wait_until("the clients are known", HANG, || old_user(&node)["state"]["state"] == "in-use");

    writer.signal("STOP");
    wait_until("Ceph has forgotten the client", HANG, || {
        let watchers = lab.rbd_json(&["status", &spec])["watchers"].as_array().map(Vec::len);
        watchers == Some(0) && !lab.ceph(&["tell", "mon.*", "sessions"]).contains("client.vms")
    });
    let old = old_user(&node);
    let keys = run(&node, &["keys"]);
    writer.signal("CONT");
    assert!(writer.alive(), "the guest writes on");
    assert_eq!(old["state"]["state"], "unknown", "{old:#}");
    assert!(!keys.stdout.contains("auth rm"), "{keys:?}");
    let why = "still uses it: scsi0 of guest 102 is locked by client.";
    assert!(keys.stdout.contains(why), "{keys:?}");
}

#[test]
fn killed_at_any_point_the_storage_can_be_used_and_the_next_run_goes_on() {
    // Use a separate lab, because other tests create a user of the same name with different caps.
    let (node, vmid) = (node(Lab::own(&[])), new_vmid());
    guest(&node, vmid, "shop");
    let ran = run(&node, &["keys", "renew", "shop"]);
    assert_eq!(
        (ran.code, user(&node).as_deref()),
        (2, Some("vms")),
        "nobody could be asked: {ran:?}"
    );
    let planned = json(&node, "renewal", &["keys", "renew", "shop", "--dry-run"]);
    assert_eq!(
        (planned["steps"].as_array().map(Vec::len), node.journal().len()),
        (Some(4), 0),
        "{planned:#}"
    );

    // Kill the run after each journal record, that is, before and after each step. The step that
    // points QEMU at the key is made only once, so later runs skip it.
    for record in [1, 2, 3, 4, 5, 6, 5, 6] {
        assert_eq!(user(&node).as_deref(), Some("vms"));
        let real = with_pve(&node, &["keys", "renew", "shop", "--yes"]);
        let inject = format!("inject=fdatasync:signal=KILL:when={record}");
        let mut command = Command::new("strace");
        command.args(["-f", "-o", "/dev/null", "-e", "trace=fdatasync", "-e", &inject]);
        command.arg(real.get_program()).args(real.get_args());
        command.envs(real.get_envs().filter_map(|(name, value)| Some((name, value?))));
        let ran = Ran::of(command);
        assert_eq!(ran.code, -1, "{ran:?}");
        node.assert_healthy(vmid);
    }
    assert_eq!(user(&node).as_deref(), Some("pve-shop"));
    let users = node.lab.ceph(&["auth", "ls"]);
    assert!(
        users.contains("client.pve-shop\n") && !users.contains("client.pve-shop-2"),
        "one user was made"
    );

    let history = json(&node, "history", &["history"]);
    let run_name = history["runs"].as_array().unwrap().last().unwrap()["run"].as_str().unwrap();
    let record = "/etc/pve/priv/cephx-key-migration.json";
    node.write(record, r#"{"staged":{"client.admin":{"key":"f"}}}"#);
    let refused = run(&node, &["undo", run_name, "--yes"]);
    assert_eq!((refused.code, user(&node).as_deref()), (4, Some("pve-shop")), "{refused:?}");
    std::fs::remove_file(node.path(record)).unwrap();
    let undone = run(&node, &["undo", run_name, "--yes"]);
    assert_eq!((undone.code, user(&node).as_deref()), (0, Some("vms")), "{undone:?}");
    node.assert_healthy(vmid);
    let conf = std::fs::read_to_string(node.path("/etc/pve/ceph.conf")).unwrap();
    assert_eq!(conf.matches("[client.pve-shop]").count(), 1, "{conf}");
    let again = run(&node, &["undo", run_name, "--yes"]);
    assert!(again.code == 0 && again.stdout.contains("nothing to undo"), "{again:?}");
    node.lab.ceph(&["auth", "rm", "client.pve-shop"]);
}

#[test]
fn a_clone_keeps_its_parent_in_another_pool_and_client_admin_comes_back_by_undo() {
    // Use a separate lab, because other tests' images would need additional caps.
    let (node, vmid) = (node(Lab::own(&[])), new_vmid());
    // An image whose data pool is gone needs no caps, and does not prevent the key change.
    node.lab.ceph(&["osd", "pool", "create", "lost", "1"]);
    node.lab.ceph(&["osd", "pool", "application", "enable", "lost", "rbd"]);
    node.lab.rbd(&["create", "rbd/vm-1-disk-0", "--size", "8M", "--data-pool", "lost"]);
    node.lab.ceph(&["config", "set", "mon", "mon_allow_pool_delete", "true"]);
    node.lab.ceph(&["osd", "pool", "delete", "lost", "lost", "--yes-i-really-really-mean-it"]);
    let parent = format!("pool2/tenant/base-{vmid}-disk-0");
    node.image(&parent, DEFAULT);
    node.lab.rbd(&["snap", "create", "--no-progress", &format!("{parent}@a")]);
    node.lab.rbd(&["snap", "protect", &format!("{parent}@a")]);
    node.lab.rbd(&[
        "--rbd_default_clone_format=2",
        "clone",
        &format!("{parent}@a"),
        &format!("rbd/vm-{vmid}-disk-0"),
    ]);
    node.vm(vmid, &format!("scsi0: ceph-vm:vm-{vmid}-disk-0\n"));
    let before = std::fs::read_to_string(node.path("/etc/pve/storage.cfg")).unwrap();
    let done = json(&node, "renewal", &["keys", "renew", "ceph-vm", "--yes"]);
    let osd = "osd 'profile rbd pool=rbd, profile rbd pool=pool2 namespace=tenant'";
    assert!(done["steps"][0]["command"].as_str().unwrap().contains(osd), "{done:#}");
    node.assert_healthy(vmid);
    let undone = run(&node, &["undo", done["run"].as_str().unwrap(), "--yes"]);
    assert_eq!(undone.code, 0, "{undone:?}");
    assert_eq!(std::fs::read_to_string(node.path("/etc/pve/storage.cfg")).unwrap(), before);
    node.lab.ceph(&["auth", "rm", "client.pve-ceph-vm"]);
}

/// Creates a guest on `shop` whose data is in pool2, behind the cache tier `hot`.
fn guest_behind_a_tier(node: &Node, vmid: u32) -> String {
    let spec = format!("rbd/vm-{vmid}-disk-0");
    node.lab.rbd(&["create", &spec, "--size", "8M", "--data-pool", "pool2"]);
    node.vm(vmid, &format!("scsi0: shop:vm-{vmid}-disk-0\n"));
    node.lab.ceph(&["osd", "pool", "create", "hot", "1"]);
    node.lab.ceph(&["osd", "tier", "add-cache", "pool2", "hot", "1000000000"]);
    spec
}

/// Whether the user of `shop` can write to an image.
fn writes(node: &Node, spec: &str) -> bool {
    let mut rbd = Command::new("timeout");
    rbd.args(["60", "rbd", "--id", &user(node).unwrap(), "--conf"]);
    rbd.arg(node.path("/etc/pve/ceph.conf")).args(["--rbd_cache=false", "import-diff", "-", spec]);
    let mut rbd = rbd.stdin(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    // One byte at offset 0.
    let diff = [&b"rbd diff v1\nw"[..], &0_u64.to_le_bytes(), &1_u64.to_le_bytes(), b"xe"].concat();
    let _ = rbd.stdin.take().unwrap().write_all(&diff);
    rbd.wait().unwrap().success()
}

#[test]
fn the_new_user_writes_to_cache_tiers_and_journals_and_nowhere_else() {
    let node = node(Lab::own(&[]));
    // This run fails at its last step, for lack of `pvesm`. Its user will not fit any more.
    assert_ne!(node.run(["keys", "renew", "shop", "--yes"]).code, 0);
    let tiered = guest_behind_a_tier(&node, 101);
    node.lab.ceph(&["osd", "pool", "create", "log", "1"]);
    let journal = ["--image-feature", "exclusive-lock,journaling", "--journal-pool", "log"];
    node.lab.rbd(&[&["create", "rbd/vm-102-disk-0", "--size", "8M"], &journal[..]].concat());
    let renewed = run(&node, &["keys", "renew", "shop", "--yes"]);
    assert_eq!((renewed.code, user(&node).as_deref()), (0, Some("pve-shop-2")), "{renewed:?}");
    assert!(writes(&node, &tiered) && writes(&node, "rbd/vm-102-disk-0"), "{renewed:?}");
    let caps = ["rbd", "pool2", "log", "hot"].map(|pool| format!("profile rbd pool={pool}"));
    assert!(renewed.stdout.contains(&format!("(osd '{}')", caps.join(", "))), "{renewed:?}");
}

/// As with an external cluster, no user on the node may create users.
#[test]
fn a_user_that_was_made_elsewhere_is_tried_before_the_switch() {
    let node = node(Lab::own(&[]));
    let spec = guest_behind_a_tier(&node, 101);
    std::fs::remove_file(node.path("/etc/pve/priv/ceph.client.admin.keyring")).unwrap();
    let refused = run(&node, &["keys", "renew", "shop", "--yes"]);
    let lines: Vec<&str> = refused.stderr.split('`').skip(1).step_by(2).collect();
    let [there, here] = lines[..] else { panic!("{refused:?}") };
    let admin = format!("export CEPH_CONF={}", node.lab.conf());
    assert_eq!(paste(&node, &format!("{admin}; {there}")).code, 0, "{there}");
    let set_caps = |osd: &str| {
        let osd = format!("profile rbd pool=rbd, profile rbd pool=pool2{osd}");
        node.lab.ceph(&["auth", "caps", "client.pve-shop", "mon", "profile rbd", "osd", &osd]);
    };
    let here = format!("{here} --yes");
    for (osd, refusal) in [("", "read"), (", profile rbd-read-only pool=hot", "write to")] {
        set_caps(osd);
        let ran = paste(&node, &here);
        let script = run(&node, &["keys", "renew", "shop", "--dry-run"]).stdout;
        assert_ne!(paste(&node, &script).code, 0, "a pasted dry run tries the user too: {script}");
        assert_eq!(user(&node).as_deref(), Some("vms"), "{ran:?}");
        let why = format!("not allowed to {refusal} the pool pool2, whose cache tier is hot");
        assert!(ran.code != 0 && ran.stderr.contains(&why), "{ran:?}");
    }
    set_caps(", profile rbd pool=hot");
    let ran = paste(&node, &here);
    assert_eq!((ran.code, user(&node).as_deref()), (0, Some("pve-shop")), "{ran:?}");
    assert!(starts(&node, 101) && writes(&node, &spec));
    let again = run(&node, &["keys", "renew", "shop", "--yes"]);
    assert!(again.code == 4 && again.stderr.contains(" client.pve-shop-2 "), "{again:?}");
}

/// One guest needs the kernel for its TPM's state. The storage's other VMs do not, and must still
/// start after the remedy.
#[test]
fn other_vms_start_after_the_remedy_for_a_key_that_the_kernel_does_not_take() {
    let node = node(Lab::own(&[]));
    node.write("/proc/sys/kernel/osrelease", "6.14.8-2-pve\n");
    guest(&node, 101, "shop");
    node.vm(101, "tpmstate0: shop:vm-101-disk-0,size=4M,version=v2.0\n");
    let other = guest(&node, 102, "shop");
    assert!(starts(&node, 102));
    if node.lab.ceph(&["auth", "get-key", "client.vms"]).starts_with("Ag") {
        node.lab.ceph(&["mon", "set", "auth_allowed_ciphers", "aes,aes256k"]);
        node.lab.ceph(&["config", "set", "mon", "mon_auth_allow_insecure_key", "true"]);
        run_all(&node, finding(&node.check(101), "key-type-unsupported"));
    } else {
        // This Ceph has only one type of key, so the finding comes from an edited survey.
        let file = node.path("/survey.json").display().to_string();
        run(&node, &["check", "101", "--save-survey", &file]);
        let survey = std::fs::read_to_string(&file).unwrap();
        node.write("/survey.json", &survey.replace("\"aes\"", "\"aes256k\""));
        let report = run(&node, &["check", "--survey", &file, "--json"]).stdout;
        let report: Value = serde_json::from_str(&report).unwrap();
        let line = finding(&report, "key-type-unsupported")["remedy"]["commands"][0].clone();
        let ran = paste(&node, &steps_of(line.as_str().unwrap()).replace("--key_type aes ", ""));
        assert_eq!(ran.code, 0, "{ran:?}");
    }
    assert_ne!(user(&node).as_deref(), Some("vms"));
    assert!(starts(&node, 102), "QEMU does not find the new user's key");
    node.image("pool2/foreign", DEFAULT);
    assert!(writes(&node, &other) && !writes(&node, "pool2/foreign"));
    assert_eq!(node.check(101)["verdict"], "ready");
}

#[test]
fn qemu_finds_the_key_of_a_user_whose_name_was_corrected() {
    let (node, vmid) = (node(Lab::shared()), new_vmid());
    guest(&node, vmid, "shop");
    let conf = std::fs::read_to_string(node.path("/etc/pve/ceph.conf")).unwrap();
    node.write("/etc/pve/ceph.conf", conf.split("\n[client.vms]").next().unwrap());
    node.write("/etc/pve/storage.cfg", &STORAGES.replace("username vms", "username client.vms"));
    run_all(&node, finding(&node.check(vmid), "keyring-without-user"));
    assert!(starts(&node, vmid));
}

/// If a renewal is unsafe or not permitted, nothing is changed, and the message says what to do.
#[test]
fn what_stands_in_the_way_is_said_and_changes_nothing() {
    let node = node(Lab::shared());
    let refused = |words: &[&str]| {
        let ran = run(&node, &["keys", "renew", "shop", "--yes"]);
        assert_eq!(
            (ran.code, user(&node).as_deref(), node.journal().len()),
            (4, Some("vms"), 0),
            "{ran:?}"
        );
        words.iter().for_each(|word| assert!(ran.stderr.contains(word), "no `{word}` in {ran:?}"));
    };
    let members = std::fs::read_to_string(node.path("/etc/pve/.members")).unwrap();
    node.write("/etc/pve/.members", &members.replace("\"quorate\": 1", "\"quorate\": 0"));
    refused(&["the cluster has no quorum"]);
    node.write("/etc/pve/.members", &members);
    // Proxmox VE's own key migration is running, or may be.
    let record = "/etc/pve/priv/cephx-key-migration.json";
    let program = "/usr/share/pve-manager/migrations/pve-cephx-rotate-service-keys";
    node.write(record, r#"{"staged":{"client.admin":{"key":"SECRET","written":1}}}"#);
    refused(&["Proxmox VE is changing Ceph's keys itself", program]);
    node.write(record, r#"{"staged":"SECRET"}"#);
    refused(&["itself: cannot read /etc/pve/priv/cephx-key-migration.json", program]);
    node.write(record, r#"{"staged":{},"done":{"client.admin":1}}"#);
    let script = run(&node, &["keys", "renew", "shop", "--dry-run"]).stdout;
    let lines: Vec<&str> = script.lines().filter(|line| !line.starts_with('#')).collect();
    let [line] = lines[..] else { panic!("{script}") };
    let guard = guard_of(line);
    let test: Vec<&str> = guard.split(' ').skip(1).collect();
    assert_eq!(run(&node, &test).code, 0, "{script}");
    // Without client.admin's key no user can be created, just as with an external cluster.
    std::fs::remove_file(node.path("/etc/pve/priv/ceph.client.admin.keyring")).unwrap();
    refused(&[
        "Run there: `ceph auth get-or-create ",
        " client.pve-shop mon 'profile rbd'",
        // The advice never leaves a storage without a key, or with one that QEMU cannot find.
        "shop.keyring && rbd-preflight keys renew shop`",
    ]);
    let unknown = run(&node, &["keys", "renew", "shopp", "--yes"]);
    assert!(unknown.code == 2 && unknown.stderr.contains("did you mean `shop`"), "{unknown:?}");
}

/// A storage that an earlier version has renewed has its key in a second file too, which
/// Proxmox VE's key migration does not know about.
#[test]
fn a_key_that_proxmox_ve_changes_afterwards_is_found_by_qemu() {
    let (node, vmid) = (node(Lab::own(&[])), 102);
    guest(&node, vmid, "shop");
    let installed = "Package: pve-qemu-kvm\nStatus: install ok installed\nVersion: 11.1.3-1\n\n";
    node.write("/var/lib/dpkg/status", installed);
    std::fs::create_dir_all(node.path("/root")).unwrap();
    let read = |file: &str| std::fs::read_to_string(node.path(file)).unwrap();
    // Set up the state that a renewal by an earlier release leaves behind.
    let caps = ["mon", "profile rbd", "osd", "profile rbd pool=rbd", "mgr", "profile rbd pool=rbd"];
    let new = node.lab.ceph(&[&["auth", "get-or-create", "client.pve-shop"][..], &caps].concat());
    let keyring = read("/etc/pve/priv/ceph/shop.keyring") + &new;
    let config = read("/etc/pve/storage.cfg").replace("username vms", "username pve-shop");
    let (copy, conf) = ("/etc/pve/priv/ceph.client.pve-shop.keyring", read("/etc/pve/ceph.conf"));
    let by_earlier_version = || {
        node.write("/etc/pve/ceph.conf", &conf);
        node.write("/etc/pve/priv/ceph/shop.keyring", &keyring);
        node.write(copy, &new);
        node.write("/etc/pve/storage.cfg", &config);
    };
    // Runs the repair command that both `check` and `doctor` suggest.
    let repair = |code: &str, severity: &str, state: &str| {
        let (report, told) = (node.check(vmid), doctor(&node).unwrap());
        let found = finding(&report, code);
        assert_eq!(
            (&found["severity"], &told["state"]),
            (&severity.into(), &state.into()),
            "{report:#} {told:#}"
        );
        assert_eq!(found["remedy"]["commands"], json!([told["remedy"]]));
        let command = told["remedy"].as_str().unwrap().strip_prefix("rbd-preflight ").unwrap();
        let arguments: Vec<&str> = command.split(' ').chain(["--yes"]).collect();
        let repaired = run(&node, &arguments);
        assert!(repaired.code == 0 && starts(&node, vmid), "{repaired:?}");
        node.assert_healthy(vmid);
        assert_eq!(doctor(&node), None);
        assert!(!node.path(copy).exists(), "{repaired:?}");
        let again = run(&node, &arguments);
        assert!(again.code == 0 && again.stdout.contains("nothing to repair"), "{again:?}");
        repaired
    };
    by_earlier_version();
    assert!(starts(&node, vmid));
    assert_eq!(node.check(vmid)["verdict"], "ready");
    let repaired = repair("qemu-key-copied", "warning", "warn");
    assert_shown(&[PAGE], &example(&node, &[("keys repair shop --yes", &repaired)]));

    by_earlier_version();
    change_key(&node);
    assert!(!starts(&node, vmid), "QEMU does not read the second file any more");
    let hook = node.run(["hook", &vmid.to_string(), "pre-start"]);
    assert!(hook.code == 3 && hook.stderr.contains("rbd-preflight keys repair shop"), "{hook:?}");
    repair("qemu-key-outdated", "blocker", "fail");
    assert_eq!(read("/root/ceph.client.pve-shop.keyring"), new, "no key is thrown away");

    // A storage that this version has renewed needs no repair.
    assert_eq!(run(&node, &["keys", "renew", "shop", "--yes"]).code, 0);
    assert_eq!(user(&node).as_deref(), Some("pve-shop-2"));
    for _ in 0..2 {
        assert!(starts(&node, vmid));
        node.assert_healthy(vmid);
        change_key(&node);
    }
}

/// Older releases of Proxmox VE drop a user's section when they write ceph.conf.
#[test]
fn a_key_that_qemu_finds_no_more_is_found_again() {
    let (node, [vmid, of_admin]) = (node(Lab::shared()), [new_vmid(), new_vmid()]);
    node.write(
        "/var/lib/dpkg/status",
        "Package: pve-qemu-kvm\nStatus: install ok installed\nVersion: 11.1.3-1\n\n",
    );
    guest(&node, vmid, "shop");
    guest(&node, of_admin, "ceph-vm");
    let conf = std::fs::read_to_string(node.path("/etc/pve/ceph.conf")).unwrap();
    node.write("/etc/pve/ceph.conf", conf.split("\n[client.vms]").next().unwrap());
    std::fs::remove_file(node.path("/etc/pve/priv/ceph.client.admin.keyring")).unwrap();
    assert!(!starts(&node, vmid));
    for vmid in [vmid, of_admin] {
        let report = node.check(vmid);
        let found = finding(&report, "qemu-key-missing");
        assert_eq!(found["severity"], "blocker", "{report:#}");
        let command = found["remedy"]["commands"][0].as_str().unwrap();
        let arguments = command.strip_prefix("rbd-preflight ").unwrap().split(' ').chain(["--yes"]);
        let repaired = run(&node, &arguments.collect::<Vec<_>>());
        assert_eq!(repaired.code, 0, "{repaired:?}");
        node.assert_healthy(vmid);
    }
    assert!(starts(&node, vmid));
}

/// `keys repair` writes the admin key only into /etc/pve, which all nodes share.
#[test]
fn an_admin_key_that_qemu_seeks_outside_etc_pve_is_cured_without_keys_repair() {
    let (node, vmid) = (node(Lab::shared()), new_vmid());
    guest(&node, vmid, "ceph-vm");
    let config = format!("/etc/pve/nodes/pve1/qemu-server/{vmid}.conf");
    node.append(&config, "machine: pc-i440fx-10.0\n");
    let copy = "/etc/ceph/ceph.client.admin.keyring";
    let keyring = |file: &str| format!("\tkeyring = {}\n", node.path(file).display());
    node.append("/etc/pve/ceph.conf", &format!("[client]\n{}", keyring(copy)));
    let other_key = std::fs::read_to_string(node.lab.keyring("vms")).unwrap();
    let own = "/etc/pve/priv/ceph/ceph-vm.keyring";
    let cure = format!("set `keyring = {own}` in the section [client.admin] of /etc/pve/ceph.conf");
    for code in ["qemu-key-missing", "qemu-key-outdated"] {
        for ran in [node.run(["check", &vmid.to_string()]), node.run(["doctor"])] {
            assert!(ran.stdout.contains(&cure) && !ran.stdout.contains("keys repair"), "{ran:?}");
        }
        assert_eq!(finding(&node.check(vmid), code)["severity"], "blocker");
        assert_eq!(run(&node, &["keys", "repair", "ceph-vm", "--yes"]).code, 4);
        node.write(copy, &other_key.replace("client.vms", "client.admin"));
    }
    node.append("/etc/pve/ceph.conf", &format!("[client.admin]\n{}", keyring(own)));
    node.assert_healthy(vmid);
}

/// Such a cluster creates keys of the older type by default, and of the newer type on request.
#[test]
fn a_renewal_closes_the_hole_on_a_cluster_that_prefers_the_older_type() {
    let node = node(Lab::own(&[]));
    let lab = &node.lab;
    if !lab.ceph(&["mon", "dump", "--format", "json"]).contains("auth_allowed_ciphers") {
        crate::common::not_tested("it needs a Ceph that has keys of type aes256k");
        return;
    }
    lab.ceph(&["mon", "set", "auth_allowed_ciphers", "aes,aes256k"]);
    lab.ceph(&["config", "set", "mon", "mon_auth_allow_insecure_key", "true"]);
    lab.ceph(&["mon", "set", "auth_preferred_cipher", "aes"]);
    let named = |user: &str| {
        lab.ceph(&["health", "detail"]).contains(&format!("entity client.{user} using"))
    };
    let why = || json(&node, "keys", &["keys"])["storages"][1]["renew"].clone();
    // One node has the keyring check of an older Proxmox VE release.
    node.keyring_check(true);
    let ran = run(&node, &["keys", "renew", "shop", "--yes"]);
    let told = "the new key will be of type aes, not aes256k: Proxmox VE's check of keyrings on \
        pve1 cannot use it";
    assert!(ran.code == 0 && ran.stderr.contains(told), "{ran:?}");
    wait_until("Ceph to name the user", HANG, || named("pve-shop"));
    assert!(why().as_str().unwrap().contains("CVE-2025-30156"));

    node.keyring_check(false);
    assert_eq!(run(&node, &["keys", "renew", "shop", "--yes"]).code, 0);
    assert_eq!((user(&node).as_deref(), why()), (Some("pve-shop-2"), Value::Null));
    lab.ceph(&["auth", "rm", "client.pve-shop"]);
    wait_until("Ceph to name neither user", HANG, || !named("pve-shop") && !named("pve-shop-2"));
}

/// The ceph.conf of an external cluster's storage names a copy of the key, which QEMU then reads.
#[test]
fn a_dry_run_moves_no_key_away_from_qemu() {
    let node = node(Lab::shared());
    let copy = node.path("/etc/pve/priv/ceph.client.vms.keyring");
    std::fs::copy(node.path("/etc/pve/priv/ceph/shop.keyring"), &copy).unwrap();
    let conf = format!("[global]\n\tkeyring = {}\n", copy.display());
    node.write("/etc/pve/priv/ceph/shop.conf", &conf);
    let settings = std::fs::read_to_string(node.lab.directory().join("env")).unwrap();
    let monitor = settings.split("MONHOST='").nth(1).unwrap().split('\'').next().unwrap();
    let external = STORAGES.replace("username vms", &format!("username vms\n\tmonhost {monitor}"));
    node.write("/etc/pve/storage.cfg", &external);
    for manner in ["--dry-run", "--yes"] {
        let ran = run(&node, &["keys", "repair", "shop", manner]);
        assert!(ran.code == 0 && ran.stdout.contains("nothing to repair"), "{ran:?}");
    }
    assert!(copy.exists());
}

/// If several storages share a user, QEMU still finds its key after one of them is removed.
#[test]
fn a_repair_is_for_every_storage_of_the_user() {
    let (node, vmid) = (node(Lab::shared()), new_vmid());
    let read = |file: &str| std::fs::read_to_string(node.path(file)).unwrap();
    let (copy, record) =
        ("/etc/pve/priv/ceph.client.vms.keyring", "/etc/pve/priv/cephx-key-migration.json");
    let (key, config, conf) = (
        read("/etc/pve/priv/ceph/shop.keyring"),
        read("/etc/pve/storage.cfg"),
        read("/etc/pve/ceph.conf"),
    );
    std::fs::create_dir_all(node.path("/root")).unwrap();
    node.write("/etc/pve/priv/ceph/fair.keyring", &key);
    node.write(copy, &key);
    node.write("/etc/pve/ceph.conf", conf.split("\n[client.vms]").next().unwrap());
    let config = config + "\nrbd: fair\n\tcontent images\n\tpool rbd\n\tusername vms\n";
    guest(&node, vmid, "fair");
    let repair = || run(&node, &["keys", "repair", "shop", "--yes"]);

    // Another cluster has a user of the same name, whose key QEMU would not find after the repair.
    node.write(
        "/etc/pve/storage.cfg",
        &format!("{config}\nrbd: far\n\tmonhost 127.0.0.1\n\tusername vms\n"),
    );
    let other = std::fs::read_to_string(node.lab.keyring("poor"))
        .unwrap()
        .replace("client.poor", "client.vms");
    node.write("/etc/pve/priv/ceph/far.keyring", &other);
    let ran = repair();
    assert!(
        ran.code == 4 && ran.stderr.contains("the storage far has a different client.vms"),
        "{ran:?}"
    );
    node.write("/etc/pve/storage.cfg", &config);

    // While Proxmox VE's key migration is running, no keyring is touched.
    node.write(record, r#"{"staged":{"client.vms":{"key":"f"}}}"#);
    let ran = repair();
    assert!(ran.code == 0 && read(copy) == key, "{ran:?}");
    node.assert_healthy(vmid);
    node.write(record, r#"{"staged":{}}"#);
    let ran = repair();
    assert!(ran.code == 0 && !node.path(copy).exists(), "{ran:?}");

    std::fs::remove_file(node.path("/etc/pve/priv/ceph/shop.keyring")).unwrap();
    node.assert_healthy(vmid);
}
