//! The decisions that prevent two writers: who uses an image, whether a device is usable, and which
//! reasons to refuse a start still apply. These tests work on plain values; tests/ceph and
//! tests/kernel test reading those values from a real cluster and kernel.

use crate::diagnose::clients::lock_takeover;
use crate::diagnose::diagnose;
use crate::diagnose::finding::Finding;
use crate::diagnose::kernel::device;
use crate::diagnose::start_verdict::{StartVerdict, WaitReason};
use crate::facts::run_id::RunId;
use crate::facts::survey::Survey;
use crate::flow::deadlines::{Deadlines, Patience};
use crate::flow::repair::RepairRun;
use crate::flow::world::{ChangeBatch, Clock, GuestWorld, RunEvent, SurveyLimits};
use crate::plan::earlier_reasons::EarlierReasons;
use crate::plan::order::plan;
use crate::rbd::action::{Action, ActionReport, ActionResult, Change};
use crate::rbd::findings::{Code, RemedyKind, Severity};
use crate::rbd::spec::Spec;
use crate::settings::Settings;
use crate::settings::policy::Policy;
use crate::settings::trigger::Trigger;
use anyhow::{Context, Result};
use serde_json::{Value, json};
use std::cell::{Cell, RefCell};
use std::time::Duration;

/// VM 516 on pve1: `disks[0]` is scsi0, which QEMU opens, `disks[1]` is scsi1, which the kernel
/// maps.
fn healthy() -> Value {
    serde_json::from_str(include_str!("../../../tests/golden/base.json")).unwrap()
}

fn hook() -> Policy {
    let settings = Settings::default().for_guest(516, ["ceph-vm", "ceph-krbd"]);
    Policy::new(settings).on(Trigger::BeforeStart)
}

fn by_hand() -> Policy {
    Policy::new(Settings::default().for_guest(516, ["ceph-vm", "ceph-krbd"]))
}

fn survey(value: &Value) -> Survey {
    serde_json::from_value(value.clone()).unwrap()
}

fn judge(value: &Value, policy: &Policy) -> (Vec<Finding>, Vec<Action>) {
    let findings = diagnose(&survey(value), policy);
    let actions = plan(&findings, policy);
    (findings, actions)
}

fn find(findings: &[Finding], code: Code) -> Option<&Finding> {
    findings.iter().find(|finding| finding.code == code)
}

fn unmaps(actions: &[Action]) -> usize {
    actions.iter().filter(|action| matches!(action.change, Change::Unmap { .. })).count()
}

/// Maps a disk's image on this node as /dev/rbd0. The kernel watches the image, and nothing has the
/// device open.
fn map(value: &mut Value, disk: usize) {
    let image = value["disks"][disk]["image"].clone();
    let id = value["disks"][disk]["reading"]["found"]["id"].clone();
    value["node"]["kernel"]["mappings"] = json!({ "known": [{
        "id": 0, "pool": "vms", "pool_id": 2, "namespace": null, "image": image, "snapshot": null,
        "fsid": "c0c55799-7178-41aa-804e-6e900331f900", "client_address": "10.0.0.11:0/492268007",
        "client": 804120,
        "image_id": id, "options": "name=admin,key=client.admin", "read_only": false,
        "made_at": 1795300000,
    }] });
    value["node"]["mapping_users"] =
        json!({ "0": { "holders": { "known": [] }, "guests": { "516": { "known": false } } } });
    value["disks"][disk]["reading"]["found"]["watchers"] =
        json!({ "known": [{ "address": "10.0.0.11:0/492268007", "client": 804120, "cookie": 7 }] });
    if disk == 1 {
        value["disks"][disk]["linked_device"] = json!("rbd0");
    }
}

fn hold(value: &mut Value, holder: Value) {
    value["node"]["mapping_users"]["0"]["holders"] = json!({ "known": [holder] });
}

fn process(guest: Option<u32>) -> Value {
    json!({ "process": { "device": "rbd0", "process": { "pid": 4711, "command": "kvm",
        "guest": guest } } })
}

/// Makes a client on another node watch the disk's image.
fn open_elsewhere(value: &mut Value, disk: usize) {
    value["disks"][disk]["reading"]["found"]["watchers"] =
        json!({ "known": [{ "address": "10.0.0.12:0/77", "client": 9, "cookie": 8 }] });
}

/// The disk was mounted on the node for a rescue and never unmounted. QEMU would be a second
/// writer.
#[test]
fn what_holds_this_nodes_device_counts_whoever_will_open_the_disk() {
    let mut used = healthy();
    map(&mut used, 0);
    hold(&mut used, json!({ "mount": { "device": "rbd0", "at": "/mnt/rescue", "seen_by": null } }));
    for policy in [hook(), by_hand()] {
        let (findings, actions) = judge(&used, &policy);
        let busy = find(&findings, Code::MappingBusy).unwrap();
        assert_eq!((busy.severity, busy.disk.as_deref()), (Severity::Unsafe, Some("scsi0")));
        assert!(busy.detail.contains("/mnt/rescue"), "{busy:?}");
        assert_eq!(unmaps(&actions), 0);
    }
    // A read-only mapping does no harm.
    used["node"]["kernel"]["mappings"]["known"][0]["read_only"] = json!(true);
    let (findings, _) = judge(&used, &hook());
    assert_eq!(find(&findings, Code::MappingBusy).unwrap().severity, Severity::Warning);
}

#[test]
fn a_device_that_nothing_has_open_stops_no_disk_that_qemu_opens() {
    let mut left = healthy();
    map(&mut left, 0);
    let (findings, actions) = judge(&left, &hook());
    assert!(findings.iter().all(|finding| finding.severity < Severity::Unknown), "{findings:?}");
    assert_eq!(unmaps(&actions), 1, "{actions:?}");
    // A device that was mapped a moment ago may be about to be mounted.
    left["node"]["kernel"]["mappings"]["known"][0]["made_at"] = left["taken_at"].clone();
    let (findings, actions) = judge(&left, &hook());
    assert!(findings.iter().all(|finding| finding.severity < Severity::Unknown), "{findings:?}");
    assert_eq!(unmaps(&actions), 0, "{actions:?}");
}

/// The guest's previous QEMU process is still freeing its memory, so the start waits for it.
#[test]
fn the_guests_own_old_process_is_waited_for() {
    let mut exiting = healthy();
    map(&mut exiting, 1);
    for (guest, kind) in [(Some(516), RemedyKind::Wait), (Some(600), RemedyKind::Manual)] {
        hold(&mut exiting, process(guest));
        let (findings, _) = judge(&exiting, &hook());
        assert_eq!(find(&findings, Code::MappingBusy).unwrap().remedy.kind, kind, "{guest:?}");
    }
}

/// After `ceph osd pool rename`, the kernel keeps showing the pool's old name, along with its ID.
#[test]
fn a_disk_that_was_mapped_before_its_pool_was_renamed_is_mapped_anew() {
    let mut renamed = healthy();
    map(&mut renamed, 1);
    renamed["node"]["kernel"]["mappings"]["known"][0]["pool"] = json!("old-name");
    renamed["disks"][1]["reading"]["found"]["pool_id"] = json!(2);
    renamed["disks"][1]["linked_device"] = Value::Null;
    let (findings, actions) = judge(&renamed, &hook());
    assert!(findings.iter().all(|finding| finding.severity < Severity::Unknown
        || finding.remedy.kind == RemedyKind::Automatic));
    assert_eq!(unmaps(&actions), 1, "{findings:?}");
    // If the pool ID differs, the mapping does not explain the watcher, so it is another client.
    renamed["disks"][1]["reading"]["found"]["pool_id"] = json!(3);
    assert!(find(&judge(&renamed, &hook()).0, Code::InUseElsewhere).is_some());
}

/// While another run of this tool rebuilds an object map, its `rbd` watches the image and hands the
/// lock over.
#[test]
fn a_run_of_our_own_stops_no_start_and_a_second_client_beside_it_does() {
    let mut busy = healthy();
    let client = |address: &str| json!({ "address": address, "client": 9, "cookie": 8 });
    busy["disks"][0]["reading"]["found"]["watchers"] =
        json!({ "known": [client("10.0.0.11:0/77")] });
    busy["node"]["whereabouts"] = json!({
        "10.0.0.11:0/77": "this node", "10.0.0.11:0/78": "this node", "10.0.0.12:0/79": "node pve2",
    });
    assert!(find(&judge(&busy, &hook()).0, Code::InUseElsewhere).is_some(), "nobody explains it");
    busy["disks"][0]["own_run"] = json!({ "pid": 4711, "vmid": 516 });
    let (findings, _) = judge(&busy, &hook());
    assert!(findings.iter().all(|finding| finding.severity < Severity::Unknown), "{findings:?}");
    // A client on another node cannot be this node's run, even if it is the only watcher.
    for others in [
        vec!["10.0.0.11:0/77", "10.0.0.11:0/78"],
        vec!["10.0.0.11:0/77", "10.0.0.12:0/79"],
        vec!["10.0.0.12:0/79"],
        vec!["10.0.0.13:0/80"],
    ] {
        let watchers: Vec<Value> = others.iter().map(|address| client(address)).collect();
        busy["disks"][0]["reading"]["found"]["watchers"] = json!({ "known": watchers });
        let (findings, _) = judge(&busy, &hook());
        let severity = find(&findings, Code::InUseElsewhere).map(|finding| finding.severity);
        assert_eq!(severity, Some(Severity::Unsafe), "{others:?}");
    }
}

/// The mapping explains the kernel's watch, so the run's own watch is still the only other one.
#[test]
fn a_run_of_our_own_is_recognized_beside_this_nodes_kernel() {
    let mut busy = healthy();
    map(&mut busy, 0);
    let watchers = &mut busy["disks"][0]["reading"]["found"]["watchers"]["known"];
    watchers
        .as_array_mut()
        .unwrap()
        .push(json!({ "address": "10.0.0.11:0/77", "client": 9, "cookie": 8 }));
    busy["node"]["whereabouts"] =
        json!({ "10.0.0.11:0/77": "this node", "10.0.0.11:0/492268007": "this node" });
    assert!(find(&judge(&busy, &hook()).0, Code::InUseElsewhere).is_some(), "nobody explains it");
    busy["disks"][0]["own_run"] = json!({ "pid": 4711, "vmid": 516 });
    assert!(find(&judge(&busy, &hook()).0, Code::InUseElsewhere).is_none());
}

/// Returns the code of the finding about clients that have scsi0 open.
fn in_use(value: &Value) -> Option<Code> {
    let codes = [Code::InUseElsewhere, Code::InUseUnknown, Code::LockDying];
    judge(value, &hook()).0.iter().map(|finding| finding.code).find(|code| codes.contains(code))
}

/// rbd-mirror only reads an image that it copies, but a client that owns the lock writes to it.
#[test]
fn only_rbd_mirrors_own_client_is_taken_for_it() {
    let mut copied = healthy();
    open_elsewhere(&mut copied, 0);
    let daemon = |address: &str, client: u64| {
        json!({ "known": [{ "address": address,
        "client": client, "cookie": 3 }] })
    };
    let locker = json!({ "client": "client.9", "cookie": "auto 8", "address": "10.0.0.12:0/77" });
    for (daemons, owns_lock, expected) in [
        (daemon("10.0.0.12:0/77", 9), false, None),
        (daemon("10.0.0.12:0/77", 9), true, Some(Code::InUseElsewhere)),
        (daemon("10.0.0.12:0/78", 9), false, Some(Code::InUseElsewhere)),
        (daemon("10.0.0.12:0/77", 10), false, Some(Code::InUseElsewhere)),
        (json!({ "known": [] }), false, Some(Code::InUseElsewhere)),
        (late(), false, Some(Code::InUseUnknown)),
        (late(), true, Some(Code::InUseElsewhere)),
    ] {
        copied["disks"][0]["mirror_daemons"] = daemons.clone();
        let lockers = if owns_lock { json!([locker]) } else { json!([]) };
        copied["disks"][0]["reading"]["found"]["lock"] =
            json!({ "known": { "tag": "internal", "exclusive": true, "lockers": lockers } });
        assert_eq!(in_use(&copied), expected, "{daemons}, owns the lock: {owns_lock}");
    }
}

/// Ceph drops the watch of a blocklisted client within half a minute.
#[test]
fn a_client_is_dead_only_by_its_own_entry_on_the_blocklist() {
    let mut open = healthy();
    open_elsewhere(&mut open, 0);
    let entry = |address: &str| {
        json!({ "known": [{ "address": address, "until": "later",
        "range": false }] })
    };
    for (blocklist, expected) in [
        (entry("10.0.0.12:0/77"), Code::LockDying),
        (entry("10.0.0.12:0/78"), Code::InUseElsewhere),
        (json!({ "known": [] }), Code::InUseElsewhere),
        (late(), Code::InUseElsewhere),
    ] {
        open["clusters"][0]["known"]["blocklist"] = blocklist.clone();
        assert_eq!(in_use(&open), Some(expected), "{blocklist}");
    }
    open["clusters"][0]["known"]["blocklist"] = entry("10.0.0.12:0/77");
    let watchers = &mut open["disks"][0]["reading"]["found"]["watchers"]["known"];
    watchers
        .as_array_mut()
        .unwrap()
        .push(json!({ "address": "10.0.0.12:0/78", "client": 10, "cookie": 8 }));
    assert_eq!(in_use(&open), Some(Code::InUseElsewhere), "another one lives");
}

#[test]
fn this_nodes_kernel_is_not_taken_for_the_manager() {
    let mut mapped = healthy();
    map(&mut mapped, 0);
    mapped["disks"][0]["manager"] =
        json!({ "clients": late(), "task": { "known": "Flattening image" } });
    assert_eq!(in_use(&mapped), None);
    open_elsewhere(&mut mapped, 0);
    assert_eq!(in_use(&mapped), Some(Code::InUseUnknown), "that may be the manager");
}

/// A leftover mapping can write again once its blocklist entry expires, without a watch or a lock.
#[test]
fn a_device_without_a_watch_is_unmapped_and_never_given_to_a_guest() {
    let mut lost = healthy();
    map(&mut lost, 1);
    lost["disks"][1]["reading"]["found"]["watchers"] = json!({ "known": [] });
    lost["disks"][1]["unwatched_for"] = json!(60);
    // The kernel client still owns the lock, but its own mapping is the only sign that it is alive.
    lost["disks"][1]["reading"]["found"]["lock"] = json!({ "known": { "tag": "internal",
        "exclusive": true, "lockers": [
        { "client": "client.804120", "cookie": "auto 7",
            "address": "10.0.0.11:0/492268007" } ] } });
    let (findings, actions) = judge(&lost, &hook());
    let found = find(&findings, Code::MappingUnwatched).unwrap();
    assert_eq!((found.severity, found.remedy.kind), (Severity::Unsafe, RemedyKind::Automatic));
    assert_eq!(unmaps(&actions), 1);
    assert!(find(&findings, Code::LockOwnerAlive).is_none(), "{findings:?}");
    // Nor does the lock owner prevent the unmap, which does not take over the lock.
    assert_eq!(lock_takeover::allow_now(&survey(&lost), &actions[0]), Ok(()));
    hold(&mut lost, process(Some(600)));
    let (findings, actions) = judge(&lost, &hook());
    assert_eq!(find(&findings, Code::MappingBusy).unwrap().severity, Severity::Unsafe);
    assert_eq!(unmaps(&actions), 0);
}

/// After a brief network outage, the kernel re-registers its watch within seconds.
#[test]
fn a_device_is_unmapped_only_once_its_watch_is_lost_for_good() {
    for disk in [0, 1] {
        let mut lost = healthy();
        map(&mut lost, disk);
        lost["disks"][disk]["reading"]["found"]["watchers"] = json!({ "known": [] });
        for (seconds, waits) in [(0, true), (3, true), (9, true), (10, false), (60, false)] {
            lost["disks"][disk]["unwatched_for"] = json!(seconds);
            let (_, actions) = judge(&lost, &hook());
            assert_eq!(unmaps(&actions), 1, "scsi{disk}, {seconds} s: {actions:?}");
            let unmap = actions
                .iter()
                .find(|action| matches!(action.change, Change::Unmap { .. }))
                .unwrap();
            let why = device::allow_now(&survey(&lost), unmap).err();
            assert_eq!(why.is_some(), waits, "scsi{disk}, {seconds} s: {why:?}");
        }
        // Each device waits only for its own watch, so the other disk's device can be unmapped.
        let mut both = healthy();
        map(&mut both, 1 - disk);
        let mut other = both["node"]["kernel"]["mappings"]["known"][0].take();
        other["id"] = json!(1);
        map(&mut both, disk);
        both["node"]["kernel"]["mappings"]["known"].as_array_mut().unwrap().push(other);
        both["disks"][disk]["unwatched_for"] = json!(3);
        let (_, actions) = judge(&lost, &hook());
        let of_device = |device| Action { change: Change::Unmap { device }, ..actions[0].clone() };
        let waits =
            [0, 1].map(|device| device::allow_now(&survey(&both), &of_device(device)).is_err());
        assert_eq!(waits, [true, false], "scsi{disk}");
    }
}

/// The unmap may be exactly what the start is waiting for, and it changes no image.
#[test]
fn before_a_refused_start_only_devices_go_and_only_if_the_reason_may_pass() {
    let mut guest = healthy();
    map(&mut guest, 1);
    guest["disks"][1]["reading"]["found"]["watchers"] = json!({ "known": [] });
    guest["disks"][1]["unwatched_for"] = json!(60);
    let mut flagged = healthy()["disks"][0].take();
    (flagged["key"], flagged["image"]) = (json!("scsi2"), json!("vm-516-disk-2"));
    let image = &mut flagged["reading"]["found"];
    (image["id"], image["objects"]) = (json!("5e3d"), json!(1));
    image["flags"] = json!({ "known": { "object_map_invalid": true, "fast_diff_invalid": true } });
    guest["disks"].as_array_mut().unwrap().push(flagged);
    let changes = |guest: &Value| {
        let (_, actions) = judge(guest, &hook());
        (unmaps(&actions), actions.len())
    };
    assert_eq!(changes(&guest), (1, 2), "nothing refuses it");
    open_elsewhere(&mut guest, 0);
    assert_eq!(changes(&guest), (1, 1), "the other client may go");
    guest["disks"][0]["reading"] = json!("image_missing");
    assert_eq!(changes(&guest), (0, 0), "an administrator is needed");
}

#[test]
fn a_running_guests_dead_disk_is_not_ready() {
    for disk in [0, 1] {
        let mut runs = healthy();
        map(&mut runs, 1);
        runs["node"]["running"] = json!({ "known": true });
        let (findings, _) = judge(&runs, &by_hand());
        assert!(
            findings.iter().all(|finding| finding.severity < Severity::Warning),
            "{findings:?}"
        );
        runs["disks"][disk]["unwatched_for"] = json!(3);
        assert_eq!(
            find(&judge(&runs, &by_hand()).0, Code::DiskDead).unwrap().severity,
            Severity::Warning
        );
        runs["disks"][disk]["unwatched_for"] = json!(11);
        let (findings, actions) = judge(&runs, &by_hand());
        assert_eq!(find(&findings, Code::DiskDead).unwrap().severity, Severity::Unsafe);
        assert!(actions.is_empty());
    }
}

#[test]
fn a_file_in_the_devices_place_is_named_and_kept() {
    let mut taken = healthy();
    taken["disks"][1]["file_at_link"] = json!(4096);
    let (findings, actions) = judge(&taken, &hook());
    let found = find(&findings, Code::DevicePathTaken).unwrap();
    assert!(
        found.severity == Severity::Blocker && found.detail.contains("4096 bytes"),
        "{found:?}"
    );
    assert!(
        found.remedy.commands.iter().all(|command| command.to_string().contains(" && mv -n ")),
        "{found:?}"
    );
    assert!(actions.is_empty(), "nothing is changed for a start that is refused: {actions:?}");
}

/// Evaluates the surveys in order, as the hook does. Returns the reasons that remain after the
/// last.
fn stands(looks: &[&Value]) -> Vec<Code> {
    let mut standing = EarlierReasons::default();
    for look in looks {
        let seen = survey(look);
        standing.judge(&seen, &hook());
    }
    standing.reasons().iter().map(|finding| finding.code).collect()
}

/// A reading that ran out of time.
fn late() -> Value {
    json!({ "unknown": { "what": "open it", "errno": null, "message": "too late",
        "origin": "late" } })
}

/// An error, a timeout or the guest's move to another node does not disprove an earlier finding.
#[test]
fn a_sure_reason_stands_until_a_look_has_seen_it_gone() {
    let mut used = healthy();
    open_elsewhere(&mut used, 0);
    assert_eq!(stands(&[&used]), [Code::InUseElsewhere]);
    assert_eq!(stands(&[&used, &healthy()]), []);

    let mut silent = healthy();
    silent["disks"][0]["reading"] = late();
    let mut no_watchers = healthy();
    no_watchers["disks"][0]["reading"]["found"]["watchers"] = late();
    let mut cluster_silent = silent.clone();
    cluster_silent["clusters"][0] = late();
    let mut moved = healthy();
    moved["guest"]["node"] = json!("pve2");
    let mut detached = healthy();
    detached["disks"].as_array_mut().unwrap().remove(0);
    for (name, failed) in [
        ("image not read", &silent),
        ("watchers not read", &no_watchers),
        ("cluster not asked", &cluster_silent),
        ("config moved", &moved),
        ("disk gone from the config", &detached),
    ] {
        assert!(stands(&[&used, failed]).contains(&Code::InUseElsewhere), "{name}");
        assert!(stands(&[&used, failed, failed]).contains(&Code::InUseElsewhere), "{name}, twice");
        assert_eq!(stands(&[&used, failed, &healthy()]), [], "{name}, then seen gone");
        assert!(!stands(&[failed]).contains(&Code::InUseElsewhere), "{name} alone");
    }
}

#[test]
fn a_second_user_of_one_disk_stands_while_another_disks_comes_and_goes() {
    let mut first = healthy();
    open_elsewhere(&mut first, 0);
    let mut unread = healthy();
    unread["disks"][0]["reading"] = late();
    let mut second = unread.clone();
    open_elsewhere(&mut second, 1);
    assert_eq!(stands(&[&first, &second]), [Code::InUseElsewhere; 2]);
    assert_eq!(stands(&[&first, &second, &unread]), [Code::InUseElsewhere]);
    assert_eq!(stands(&[&first, &second, &healthy()]), []);
}

/// Proxmox VE would give that device to the guest. The reason remains until the device is unmapped,
/// or a survey shows that it is healthy or gone.
#[test]
fn a_device_without_a_watch_stands_until_it_is_unmapped() {
    let mut lost = healthy();
    map(&mut lost, 1);
    lost["disks"][1]["reading"]["found"]["watchers"] = json!({ "known": [] });
    lost["disks"][1]["unwatched_for"] = json!(60);
    assert_eq!(stands(&[&lost]), [Code::MappingUnwatched]);
    let (_, actions) = judge(&lost, &hook());
    let unmap = json!(actions[0]);
    let mut another = unmap.clone();
    another["device"] = json!(7);
    let mut unread = lost.clone();
    unread["disks"][1]["reading"] = late();
    unread["disks"][1]["unwatched_for"] = Value::Null;
    let failed = json!({ "action": unmap, "result": "failed", "errno": 16, "message": "busy" });
    let done = |action: &Value| json!({ "action": action, "result": "done", "duration_ms": 1 });
    for (history, expected) in [
        (json!([]), &[Code::MappingUnwatched][..]),
        (json!([failed]), &[Code::MappingUnwatched]),
        (json!([done(&another)]), &[Code::MappingUnwatched]),
        (json!([failed, done(&another)]), &[Code::MappingUnwatched]),
        (json!([failed, done(&unmap)]), &[]),
    ] {
        unread["history"] = history.clone();
        assert_eq!(stands(&[&lost, &unread]), expected, "{history}");
    }
    unread["history"] = json!([]);
    unread["node"]["kernel"]["mappings"] = json!({ "known": [] });
    assert_eq!(stands(&[&lost, &unread]), [], "somebody else has unmapped it");
}

/// A reason that was based on a failed read is dropped once that read succeeds.
#[test]
fn a_reason_that_rested_on_a_failure_goes_with_it() {
    let mut missing = healthy();
    missing["disks"][0]["reading"] = json!("image_missing");
    assert_eq!(stands(&[&missing]), [Code::ImageMissing]);
    assert_eq!(stands(&[&missing, &healthy()]), []);
    let mut silent = healthy();
    let no_answer = json!({ "unknown": { "what": "connect to Ceph as \
        client.admin", "errno": 110, "message": "Connection timed out" } });
    silent["clusters"][0] = no_answer.clone();
    for disk in 0..2 {
        silent["disks"][disk]["reading"] = no_answer.clone();
    }
    assert_eq!(stands(&[&silent]), [Code::ClusterUnreachable]);
    assert_eq!(stands(&[&silent, &silent]), [Code::ClusterUnreachable], "it is one reason");
    assert_eq!(stands(&[&silent, &healthy()]), []);
    // The hook's last survey usually runs out of time.
    let mut cut_off = healthy();
    cut_off["clusters"][0] = late();
    let mut standing = EarlierReasons::default();
    let mut look = |seen: &Value| {
        let seen = survey(seen);
        let findings = standing.judge(&seen, &hook()).into_iter();
        findings.filter(|f| f.severity > Severity::Warning).map(|f| f.code).collect::<Vec<_>>()
    };
    assert_eq!(look(&cut_off), [Code::ClusterNotAsked]);
    assert_eq!(look(&silent), [Code::ClusterUnreachable]);
    assert_eq!(look(&cut_off), [Code::ClusterUnreachable]);
}

/// A user with `profile rbd` may not read its own caps. They are only requested when a lock has to
/// be broken, which is after the client that held it has disappeared.
#[test]
fn what_the_storages_user_may_never_read_keeps_no_reason() {
    let mut used = healthy();
    open_elsewhere(&mut used, 0);
    let mut free = healthy();
    free["storages"]["ceph-vm"]["caps"] = json!({ "unknown": {
        "what": "ask the monitors for `auth get`", "errno": 13, "message": "Permission denied" } });
    assert_eq!(stands(&[&used, &free]), []);
    free["clusters"][0]["known"]["blocklist"] = late();
    assert_eq!(stands(&[&used, &free]), [], "the client is gone, whatever the blocklist says");
}

#[test]
fn a_device_whose_holder_is_gone_still_has_no_watch() {
    let mut lost = healthy();
    map(&mut lost, 1);
    lost["disks"][1]["reading"]["found"]["watchers"] = json!({ "known": [] });
    lost["disks"][1]["unwatched_for"] = json!(60);
    let mut busy = lost.clone();
    hold(&mut busy, process(None));
    assert_eq!(stands(&[&busy]), [Code::MappingBusy]);
    let mut unread = lost;
    unread["disks"][1]["reading"] = late();
    unread["disks"][1]["unwatched_for"] = Value::Null;
    assert_eq!(stands(&[&busy, &unread]), [Code::MappingUnwatched]);
}

/// The watch in the last successful reading belonged to a device that has since been unmapped.
#[test]
fn an_earlier_reading_adds_no_reason() {
    let mut busy = healthy();
    map(&mut busy, 1);
    hold(&mut busy, process(None));
    assert_eq!(stands(&[&busy]), [Code::MappingBusy]);
    let mut unmapped = healthy();
    unmapped["disks"][1]["reading"] = late();
    assert_eq!(stands(&[&busy, &unmapped]), []);
}

#[test]
fn each_fact_counts_as_it_was_last_read() {
    let mut used = healthy();
    open_elsewhere(&mut used, 0);
    let address = used["disks"][0]["reading"]["found"]["watchers"]["known"][0]["address"].clone();
    let mut fenced = healthy();
    fenced["disks"][0]["reading"] = late();
    fenced["clusters"][0]["known"]["blocklist"] =
        json!({ "known": [{ "address": address, "until": "later", "range": false }] });
    let mut silent = fenced.clone();
    silent["clusters"][0] = late();
    assert_eq!(stands(&[&used, &fenced]), [Code::LockDying]);
    assert_eq!(stands(&[&used, &fenced, &silent]), [Code::LockDying]);
}

#[test]
fn each_cluster_keeps_its_own_reason() {
    let no_answer = json!({ "unknown": { "what": "connect", "errno": 110, "message": "timeout" } });
    let up = healthy()["clusters"][0].clone();
    let with = |first: &Value, second: &Value| {
        let mut survey = healthy();
        survey["storages"]["ceph-krbd"]["cluster"] = json!(1);
        survey["clusters"] = json!([first, second]);
        for (disk, cluster) in [first, second].into_iter().enumerate() {
            if *cluster != up {
                survey["disks"][disk]["reading"] = cluster.clone();
            }
        }
        survey
    };
    let looks = [with(&no_answer, &no_answer), with(&no_answer, &late()), with(&up, &late())];
    assert_eq!(stands(&looks.each_ref()), [Code::ClusterUnreachable]);
}

#[test]
fn a_new_failure_ends_an_earlier_one_only_if_it_says_more() {
    let failed = |origin: &str, errno: i32| {
        let failure = json!({ "origin": origin, "what": "connect", "errno": errno, "message": "" });
        let mut survey = healthy();
        survey["clusters"][0] = json!({ "unknown": failure });
        for disk in 0..2 {
            survey["disks"][disk]["reading"] = json!({ "unknown": failure });
        }
        survey
    };
    let (no_conf, silent, refused) =
        (failed("conf", 2), failed("outside", 110), failed("outside", 13));
    assert_eq!(stands(&[&no_conf, &silent]), [Code::ClusterUnreachable]);
    assert_eq!(stands(&[&silent, &refused]), [Code::ClusterAuthFailed]);
    assert!(stands(&[&refused, &silent]).contains(&Code::ClusterAuthFailed));
    assert_eq!(stands(&[&no_conf, &failed("own", 12)]), [Code::CephConfMissing]);
}

/// A guest whose config becomes unreadable after the given surveys. Every change succeeds.
#[derive(Default)]
struct FadingGuest {
    surveys: RefCell<Vec<Survey>>,
    now: Cell<Duration>,
    /// The reasons that the run reported most recently.
    reasons: RefCell<Vec<Code>>,
}

impl Clock for FadingGuest {
    fn now(&self) -> Duration {
        self.now.get()
    }
    fn sleep(&self, time: Duration) {
        self.now.set(self.now.get() + time);
    }
}

impl GuestWorld for FadingGuest {
    type Locks = ();

    fn survey(&self, _: Option<&Spec>, _: SurveyLimits) -> Result<Survey> {
        self.surveys.borrow_mut().pop().context("/etc/pve is empty")
    }
    fn survey_node(&self, _: &Survey) -> Result<Option<Survey>> {
        Ok(None)
    }
    fn overlaps_outage(&self, work: impl FnOnce()) -> bool {
        work();
        false
    }
    fn load_module(&self) {}
    fn unmap_leftovers(&self) {}
    fn lock(&self, _: &[Action], _: Duration) -> Result<(), ActionResult> {
        Ok(())
    }
    fn change(&self, (): (), batch: &ChangeBatch<'_>, _: &Survey) -> Vec<ActionReport> {
        batch.actions.iter().map(|it| ActionReport::new(it.clone(), ActionResult::done())).collect()
    }
    fn remove_outdated_records(&self, _: &Survey, _: SurveyLimits) {}
    fn hold_signals(&self) -> impl Sized {}
    fn is_ending(&self) -> bool {
        false
    }
    fn new_run_id(&self) -> RunId {
        RunId("r".to_owned())
    }
    fn jitter(&self) -> Duration {
        Duration::ZERO
    }
    fn report(&self, event: RunEvent<'_>) {
        if let RunEvent::Reasons(reasons) = event {
            self.reasons.replace(reasons.iter().map(|reason| reason.code).collect());
        }
    }
}

/// Returns the hook's final reasons after these surveys: those in its report or, if the run fails,
/// those that it reported last.
fn ends_with(surveys: &[&Value]) -> Vec<Code> {
    let (guest, policy) = (FadingGuest::default(), hook());
    guest.surveys.replace(surveys.iter().rev().map(|value| survey(value)).collect());
    let deadlines = Deadlines::within(Duration::ZERO, policy.settings.deadline);
    match RepairRun::new(&guest, &policy, deadlines).repair(Patience::Deadline) {
        Ok(report) => report.start_verdict().reasons().map(|reason| reason.code).collect(),
        Err(_) => guest.reasons.take(),
    }
}

#[test]
fn a_reason_that_is_gone_stays_gone_if_no_further_survey_succeeds() {
    let (mut journaled, mut used) = (healthy(), healthy());
    let features = &mut journaled["disks"][1]["reading"]["found"]["features"];
    features.as_array_mut().unwrap().push(json!("journaling"));
    open_elsewhere(&mut used, 0);
    assert_eq!(ends_with(&[&journaled]), [Code::JournalingOnKrbd], "it was not repaired");
    assert_eq!(ends_with(&[&journaled, &journaled]), [], "it was repaired");
    assert_eq!(ends_with(&[&used]), [Code::InUseElsewhere]);
    assert_eq!(ends_with(&[&used, &journaled]), [Code::JournalingOnKrbd], "the client has left");
}

#[test]
fn a_client_that_only_the_survey_before_a_change_has_seen_stops_the_start() {
    let mut used = healthy();
    open_elsewhere(&mut used, 0);
    assert_eq!(ends_with(&[&healthy(), &used]), [Code::InUseElsewhere]);
}

/// The other run may be making the same repair.
#[test]
fn a_repair_that_a_run_of_our_own_holds_up_is_waited_for() {
    let mut busy = healthy();
    let found = &mut busy["disks"][1]["reading"]["found"];
    found["features"].as_array_mut().unwrap().push(json!("journaling"));
    found["watchers"] =
        json!({ "known": [{ "address": "10.0.0.11:0/77", "client": 9, "cookie": 8 }] });
    busy["node"]["whereabouts"] = json!({ "10.0.0.11:0/77": "this node" });
    busy["disks"][1]["own_run"] = json!({ "pid": 4711, "vmid": 600 });
    let (findings, actions) = judge(&busy, &hook());
    assert_eq!(actions, []);
    assert_eq!(StartVerdict::of(&findings).wait_reason(&survey(&busy)), Some(WaitReason::Repair));
}
