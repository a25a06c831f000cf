//! A paused guest is resumed only if no cache can have lost a write that it has seen flushed.

use super::{Guest, forms};
use crate::advice::{line_within, paste};
use crate::common::guest::{Started, USUAL};
use crate::common::node::{DEFAULT, Node, codes, finding, new_vmid};
use crate::common::{HANG, Lab, succeed, wait_until};
use crate::watch::Watcher;
use serde_json::{Value, json};
use std::process::Command;
use std::time::Duration;

const LATE_FLUSH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/lab/late_flush.py");

const SAVED: &str = "saved";
const REFUSED: &str = "refused";

/// The table of docs/rescue.md: the disks' cache modes, Ceph's settings, and what `rescue` does.
/// The guests on the pool `pool2` inherit `rbd_cache true` from it.
const MATRIX: [(&str, &str, &str, &str); 16] = [
    ("none", "rbd", "", SAVED),
    ("directsync", "rbd", "", SAVED),
    ("writethrough", "rbd", "", REFUSED),
    ("writeback", "rbd", "", REFUSED),
    ("unsafe", "rbd", "", REFUSED),
    ("none", "rbd", "rbd_cache true", REFUSED),
    ("directsync", "rbd", "rbd_cache true", REFUSED),
    ("writethrough", "rbd", "rbd_cache true", REFUSED),
    ("writeback", "rbd", "rbd_cache true", REFUSED),
    ("unsafe", "rbd", "rbd_cache true", REFUSED),
    ("writethrough", "rbd", "rbd_cache false", REFUSED),
    ("writeback", "rbd", "rbd_cache false", REFUSED),
    ("unsafe", "rbd", "rbd_cache false", REFUSED),
    ("none", "pool2", "", REFUSED),
    ("none", "pool2", "rbd_cache false", SAVED),
    // A fence hits only the first disk.
    ("none,writeback", "rbd", "", REFUSED),
];

#[derive(Debug, Clone, Copy, PartialEq)]
enum Fault {
    Fence,
    Timeout,
}

/// Returns the newest form in which Proxmox VE passes disks to this QEMU.
fn form() -> &'static str {
    forms().last().unwrap()
}

fn set(node: &Node, level: &str, place: &str, setting: &str) {
    if let Some((option, value)) = setting.split_once(' ') {
        node.lab.rbd(&["config", level, "set", place, option, value]);
    }
}

/// Returns a node on a lab that its caller owns. With `Fault::Timeout`, its requests time out.
fn node_on(lab: &Lab, fault: Fault) -> Node {
    let node = Node::on(lab.borrowed());
    node.storage("pool2", "pool pool2");
    // QEMU overrides `rbd_cache` here.
    let timeout = if fault == Fault::Timeout { 10 } else { 0 };
    let options = format!("\n[client]\nrbd_cache = true\nrados_osd_op_timeout = {timeout}\n");
    node.append("/etc/pve/ceph.conf", &options);
    node
}

/// Cuts the guests off first, so that their last writes never reach an OSD, and returns once the
/// fault has paused them all and the cluster serves again.
///
/// A guest with a cache must already wait for its flush when its writes fail. Otherwise it can lose
/// records before the tool has run: see `librbds_cache_confirms_a_flush_after_it_has_lost_a_write`.
fn cause(lab: &Lab, guests: &[Guest], fault: Fault) {
    let watchers = |image: &String| lab.rbd_json(&["status", image])["watchers"].clone();
    let images = || guests.iter().flat_map(|guest| [&guest.images[0], &guest.efi]);
    let clients: Vec<Value> = images().map(|image| watchers(image)[0]["address"].clone()).collect();
    guests.iter().for_each(|guest| drop(guest.ask("cont", json!({}))));
    guests.iter().for_each(Guest::writes_on);
    lab.ceph(&["osd", "set", "pause"]);
    // The guests learn of the pause from the OSD. Until then, a slow OSD would look the same.
    lab.ceph(&["tell", "osd.0", "get_latest_osdmap"]);
    let flushed = || guests.iter().map(Guest::flushed).collect::<Vec<_>>();
    wait_until("the guests to wait for the cluster", HANG, || {
        let before = flushed();
        std::thread::sleep(Duration::from_secs(1));
        before == flushed()
    });
    println!("flushed before the fault: {:?}", flushed());
    let are_paused = || guests.iter().all(|guest| guest.status() == "io-error");
    match fault {
        Fault::Fence => clients.iter().for_each(|client| {
            lab.ceph(&["osd", "blocklist", "add", client.as_str().unwrap()]);
        }),
        Fault::Timeout => wait_until("the requests to time out", HANG, are_paused),
    }
    println!("flushed before the cluster serves again: {:?}", flushed());
    lab.ceph(&["osd", "unset", "pause"]);
    wait_until("the guests to be paused", HANG, are_paused);
    println!("flushed before the tool runs: {:?}", flushed());
    if fault == Fault::Timeout {
        for image in guests.iter().flat_map(|guest| guest.images.iter().chain([&guest.efi])) {
            wait_until("the client to watch again", HANG, || watchers(image) != json!([]));
        }
    }
}

/// Returns the finding `guest-paused`. A busy QEMU may not answer the first `check` in time.
fn paused(guest: &Guest) -> Value {
    let mut report = Value::Null;
    wait_until("`check` to see the pause", HANG, || {
        report = guest.node.check(guest.vmid);
        codes(&report).contains(&"guest-paused".to_owned())
    });
    finding(&report, "guest-paused").clone()
}

/// Runs `check` and `rescue`, stops the guest, and says what happened to it and its records.
fn outcome(guest: Guest) -> String {
    let advice = paused(&guest)["remedy"]["commands"][0].to_string();
    let ran = guest.rescue();
    let mut outcome = match ran.code {
        0 => {
            guest.writes_on();
            SAVED.to_owned()
        }
        4 if ran.stderr.contains("cache") && ran.stderr.contains("qm stop") => {
            assert_eq!((guest.status().as_str(), guest.journal_lines()), ("io-error", 0));
            REFUSED.to_owned()
        }
        _ => format!("{ran:?}"),
    };
    if !advice.contains(if ran.code == 0 { "rbd-preflight rescue" } else { "qm stop" }) {
        outcome += &format!(", but `check` advised {advice}");
    }
    guest.shut_down();
    match guest.faulty_records().as_slice() {
        [] => outcome,
        faults => format!("{outcome}, LOST {}", faults.join(", ")),
    }
}

/// Plays each row of the matrix once, all with one fault. With `RBD_PREFLIGHT_RUNS`, it plays only
/// the rows that are saved, that many times.
fn play(fault: Fault) {
    let runs = std::env::var("RBD_PREFLIGHT_RUNS").ok().map(|runs| runs.parse().unwrap());
    let rows = || MATRIX.into_iter().filter(|row| runs.is_none() || row.3 == SAVED);
    let mut wrong = Vec::new();
    for run in 1..=runs.unwrap_or(1) {
        let lab = Lab::own(&[]);
        lab.rbd(&["config", "global", "set", "global", "rbd_cache", "true"]);
        lab.rbd(&["config", "pool", "set", "pool2", "rbd_cache", "true"]);
        let guests = rows().map(|(cache, pool, setting, _)| {
            let storage = if pool == "rbd" { "ceph-librbd" } else { pool };
            let (disks, how) = (cache.split(',').count(), Started { form: form(), cache, ..USUAL });
            let prepare = |node: &Node, image: &str| set(node, "image", image, setting);
            let guest = Guest::start_prepared(node_on(&lab, fault), storage, disks, how, prepare);
            // It would slow the start of the others.
            guest.ask("stop", json!({}));
            guest
        });
        let guests: Vec<Guest> = guests.collect();
        cause(&lab, &guests, fault);
        for (guest, (cache, pool, setting, expected)) in guests.into_iter().zip(rows()) {
            let outcome = outcome(guest);
            let line = format!("{fault:?} {run}: cache={cache} {pool} [{setting}]: {outcome}");
            println!("{line}");
            wrong.extend((outcome != expected).then_some(line));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn after_a_fence_a_guest_is_refused_or_loses_no_record() {
    play(Fault::Fence);
}

#[test]
fn after_a_timeout_a_guest_is_refused_or_loses_no_record() {
    play(Fault::Timeout);
}

/// This is why docs/rescue.md promises nothing for the last flushes of a guest with a cache.
#[test]
fn librbds_cache_confirms_a_flush_after_it_has_lost_a_write() {
    // The watch must outlast the pause, because a client that renews it may flush by itself.
    let node = Node::on(Lab::own(&["--watch-timeout", "300"]));
    for has_cache in [true, false] {
        let image = format!("rbd/vm-{}-disk-0", new_vmid());
        node.image(&image, DEFAULT);
        set(&node, "image", &image, &format!("rbd_cache {has_cache}"));
        let mut python = Command::new("/usr/bin/python3");
        let printed = succeed(python.args([LATE_FLUSH, &node.lab.conf(), &image]));
        let seen: Value = serde_json::from_str(&printed).unwrap();
        assert_eq!(seen, json!({ "confirmed": has_cache, "stored": false }));
    }
}

/// The guest without a cache shows that the watcher would have resumed the other one by then.
#[test]
fn the_watcher_leaves_a_guest_with_a_cache_paused() {
    let lab = Lab::own(&[]);
    let guests = ["writeback", "none"].map(|cache| {
        let how = Started { form: form(), cache, ..USUAL };
        Guest::start_on(node_on(&lab, Fault::Timeout), "ceph-librbd", 1, how)
    });
    cause(&lab, &guests, Fault::Timeout);
    let watchers = guests.each_ref().map(|guest| Watcher::with(&guest.node, "1", &["--resume"]));
    let [cached, uncached] = &guests;
    wait_until("the guest without a cache to go on", HANG, || uncached.status() == "running");
    watchers[0].tells("guest-paused", 1);
    watchers[0].looks(5);
    assert_eq!(cached.status(), "io-error");
    watchers.into_iter().for_each(Watcher::end);
    // The restart that `check` advises keeps all that the guest has seen flushed.
    let found = paused(cached);
    assert!(!found["remedy"].to_string().contains("sees no error"), "{found}");
    let line = found["remedy"]["commands"][0].as_str().unwrap();
    assert_eq!(paste(&cached.node, line_within(line).rsplit_once(" && ").unwrap().0).code, 0);
    assert_eq!(cached.pid(), None);
    cached.assert_records();
}

/// Returns the state and the detail of `doctor`'s check, and what `attach --pause-on-error` says.
fn warnings(node: &Node, vmid: u32) -> (String, String, String) {
    let told: Value = serde_json::from_str(&node.run(["doctor", "--json"]).stdout).unwrap();
    let mut checks = told["checks"].as_array().unwrap().iter();
    let check = checks.find(|check| check["name"] == "pause-on-error").unwrap();
    let attach = node.run(["attach", &vmid.to_string(), "--pause-on-error", "--dry-run", "--json"]);
    assert_eq!(attach.code, 0, "{attach:#?}");
    let text = |key: &str| check[key].as_str().unwrap().to_owned();
    (text("state"), text("detail"), attach.stdout)
}

fn assert_warned(node: &Node, vmid: u32, expected: &str, words: &str) {
    let (state, detail, attach) = warnings(node, vmid);
    let named = format!("{vmid} scsi0 ({words}");
    assert!(state == expected && detail.contains(&named), "{named}: {state}: {detail}");
    assert!(attach.contains(&named), "{named}: {attach}");
}

fn assert_not_warned(node: &Node, vmid: u32) {
    let (state, detail, attach) = warnings(node, vmid);
    assert!(state == "ok" && !attach.contains("write cache"), "{detail}\n{attach}");
}

/// The storage's user is confined to a namespace, and has only the right to list its pool's
/// settings.
#[test]
fn doctor_and_attach_warn_of_a_cache_at_each_level() {
    let (node, vmid) = (Node::on(Lab::own(&[])), new_vmid());
    let caps = ["mon", "profile rbd", "osd", "profile rbd pool=pool2 namespace=tenant"];
    let keyring = node.lab.ceph(&[&["auth", "get-or-create", "client.tenant"], &caps[..]].concat());
    node.storage("tenant", "pool pool2; namespace tenant; username tenant");
    node.write("/etc/pve/priv/ceph/tenant.keyring", &keyring);
    let image = format!("pool2/tenant/vm-{vmid}-disk-0");
    node.image(&image, DEFAULT);
    let config = |storage: &str, cache: &str| {
        let disk = format!("{storage}:vm-{vmid}-disk-0,cache={cache},werror=stop,rerror=stop");
        node.vm(vmid, &format!("scsi0: {disk}\n"));
    };
    config("tenant", "writethrough");
    assert_warned(&node, vmid, "warn", "its cache mode");
    config("tenant", "directsync");
    assert_not_warned(&node, vmid);

    let (log, no_log) = ("rbd_persistent_cache_mode ssd", "rbd_persistent_cache_mode disabled");
    for (level, place, setting, words) in [
        ("global", "client", "rbd_cache true", ""),
        ("pool", "pool2", "rbd_cache true", "its pool has"),
        // The image's `rbd_cache_policy` sorts right after the key that is looked for.
        ("image", &image, "rbd_cache_policy writeback", "its pool has"),
        ("image", &image, "rbd_cache 1", "its image has"),
        ("image", &image, "rbd_cache false", ""),
        ("global", "client", log, "it uses librbd's persistent"),
        ("pool", "pool2", no_log, ""),
        ("pool", "pool2", log, "it uses librbd's persistent"),
        ("image", &image, no_log, ""),
        ("image", &image, log, "it uses librbd's persistent"),
    ] {
        set(&node, level, place, setting);
        match words {
            "" => assert_not_warned(&node, vmid),
            words => assert_warned(&node, vmid, "warn", words),
        }
    }
    // The kernel ignores all of these settings.
    node.storage("mapped", "pool pool2; namespace tenant; krbd 1");
    config("mapped", "none");
    assert_not_warned(&node, vmid);

    // A client that uses a write log keeps this feature set, whatever the settings say by then.
    config("tenant", "none");
    set(&node, "image", &image, no_log);
    assert_not_warned(&node, vmid);
    crate::advice::set_dirty_cache(&node, &image, true);
    assert_warned(&node, vmid, "warn", "it uses librbd's persistent");

    node.lab.ceph(&["auth", "caps", "client.tenant", "osd", "allow r pool=rbd", "mon", "allow r"]);
    assert_warned(&node, vmid, "unknown", "cannot read librbd's cache settings");
}

/// Removing the setting does not take the cache from a running QEMU. The next one has none.
#[test]
fn a_cache_is_named_in_advance_and_counts_until_the_guest_is_restarted() {
    let prepare = |node: &Node, image: &str| set(node, "image", image, "rbd_cache true");
    let how = Started { form: form(), ..USUAL };
    let guest = Guest::start_prepared(Node::on(Lab::own(&[])), "ceph-librbd", 1, how, prepare);
    let (node, vmid) = (&guest.node, guest.vmid);
    assert_warned(node, vmid, "warn", "its image has");
    node.lab.rbd(&["config", "image", "remove", &guest.images[0], "rbd_cache"]);
    assert_warned(node, vmid, "warn", "a cache of librbd was on earlier");
    cause(&node.lab, std::slice::from_ref(&guest), Fault::Fence);
    guest.assert_refused("was on earlier");
    guest.shut_down();
    guest.assert_records();

    guest.boot("ceph-librbd", how);
    assert_not_warned(node, vmid);
    guest.fence_until_paused();
    guest.assert_rescued();
    guest.assert_whole();
}

/// QEMU uses a disk until it exits, also if its removal is pending or its storage is not checked.
#[test]
fn a_disk_counts_for_as_long_as_qemu_has_it() {
    let prepare = |node: &Node, image: &str| {
        set(node, "image", image, if image.ends_with('1') { "rbd_cache true" } else { "" });
    };
    let guest = Guest::start_prepared(Node::new(), "ceph-librbd", 2, USUAL, prepare);
    guest.fence_images(&[&guest.images[0]]);
    wait_until("the guest to be paused", HANG, || guest.status() == "io-error");
    let file = format!("/etc/pve/nodes/pve1/qemu-server/{}.conf", guest.vmid);
    let config = std::fs::read_to_string(guest.node.path(&file)).unwrap();
    guest.node.write(&file, &format!("{config}[PENDING]\ndelete: scsi1\n"));
    guest.assert_refused("scsi1: its image has the setting `rbd_cache`");

    guest.node.storage("other", "pool rbd");
    guest.node.write(&file, &config.replace("scsi1: ceph-librbd", "scsi1: other"));
    guest.node.write("/etc/rbd-preflight/config.yaml", "storages:\n  other:\n    mode: off\n");
    guest.assert_refused("did not check scsi1 because of `mode: off`");
}
