//! Which steps a rescue takes and when it refuses, given a survey and QEMU's block graph. These
//! tests need neither Ceph nor QEMU.

mod conditions;
mod modes;
mod other_host;
mod recorded_client;

use crate::facts::pve::block_graph::{BlockJob, QemuBlockGraph, QemuDrive};
use crate::facts::survey::Survey;
use crate::plan::rescue::disk_swap::Reopen;
use crate::plan::rescue::{Instead, NewClient, RescueRefusal, RescueStep, Scene, steps, unlocked};
use crate::rbd::action::{Action, Change};
use crate::rbd::spec::Spec;
use crate::samples::sample_survey;
use crate::settings::Settings;
use crate::settings::policy::Policy;
use serde_json::{Value, json};

const DEAD: &str = "10.0.0.11:0/492268007";
const FRESH: &str = "10.0.0.11:0/77";
/// A live client of this QEMU process, and a client on another node.
const LIVING: &str = "10.0.0.11:0/5";
const ELSEWHERE: &str = "10.0.0.12:0/5";
/// The cookie of a librbd client in this QEMU process, and that of another program.
const OWN: u64 = 0x7f21_0000_1000;
const OTHER: u64 = 0x7f99_0000_1000;

/// A guest on pve1 whose scsi1 is mapped as /dev/rbd0 by a blocklisted kernel client. QEMU opens
/// scsi0 through librbd, and the rescue has flagged its object map invalid already.
struct Case {
    survey: Value,
    machine: QemuBlockGraph,
    earlier: Vec<NewClient>,
    invalidated: Vec<String>,
}

fn mapping(device: u32, client: &str) -> Value {
    json!({
        "id": device, "pool": "vms", "namespace": null, "image": "vm-516-disk-1", "snapshot": null,
        "fsid": "c0c55799-7178-41aa-804e-6e900331f900", "client_address": client,
        "client": 804_120 + device,
        "image_id": "5e2c74b0dc51", "options": "name=admin,key=client.admin", "read_only": false,
    })
}

/// The users of a device: guest 516 if `open`, otherwise none.
fn users(open: bool) -> Value {
    let kvm = json!({ "process": { "device": "rbd0", "process": { "pid": 7, "command": "kvm",
        "guest": 516 } } });
    let holders = if open { vec![kvm] } else { Vec::new() };
    json!({ "holders": { "known": holders }, "guests": { "516": { "known": true } } })
}

fn lock(client: &str) -> Value {
    lock_of(client, 18_446_462_598_732_840_961)
}

fn lock_of(client: &str, cookie: u64) -> Value {
    let owner =
        json!({ "client": "client.804120", "cookie": format!("auto {cookie}"), "address": client });
    json!({ "known": { "tag": "internal", "exclusive": true, "lockers": [owner] } })
}

fn watchers(clients: &[(&str, u64)]) -> Value {
    let watcher = |(address, cookie): &(&str, u64)| {
        json!({ "address": address, "client": 5,
        "cookie": cookie })
    };
    json!({ "known": clients.iter().map(watcher).collect::<Vec<_>>() })
}

impl Case {
    fn new() -> Self {
        let mut survey = json!(sample_survey());
        survey["node"]["running"] = json!({ "known": true });
        survey["node"]["kernel"]["mappings"] = json!({ "known": [mapping(0, DEAD)] });
        survey["node"]["mapping_users"] = json!({ "0": users(true) });
        let entry =
            json!({ "address": DEAD, "until": "2027-01-01T06:00:00.000000+0000", "range": false });
        survey["clusters"][0]["known"]["blocklist"] = json!({ "known": [entry] });
        survey["disks"][1]["reading"]["found"]["lock"] = lock(DEAD);
        survey["storages"]["ceph-krbd"]["caps"] = json!({ "known": { "mon": "profile rbd" } });
        let drive = QemuDrive {
            key: "scsi1".to_owned(),
            top: "drive-scsi1".to_owned(),
            below: Some("f1".to_owned()),
            image: None,
            file: Some(
                "/dev/rbd-pve/c0c55799-7178-41aa-804e-6e900331f900/vms/vm-516-disk-1".to_owned(),
            ),
            uncached: Some(true),
            size: 34_359_738_368,
            detect_zeroes: "on".to_owned(),
            read_only: false,
            pauses: true,
            errors: 3,
            has_written: Some(true),
            has_failed: false,
        };
        survey["disks"][0]["librbd_cache"] = json!({ "known": null });
        survey["disks"][0]["reading"]["found"]["watchers"] = watchers(&[(LIVING, OWN)]);
        survey["disks"][0]["reading"]["found"]["lock"] = lock_of(LIVING, OWN);
        let own = QemuDrive {
            key: "scsi0".to_owned(),
            top: "drive-scsi0".to_owned(),
            below: Some("f0".to_owned()),
            file: None,
            image: Some(Spec {
                pool: "vms".to_owned(),
                namespace: None,
                image: "vm-516-disk-0".to_owned(),
            }),
            ..drive.clone()
        };
        let machine = QemuBlockGraph {
            version: (10, 0),
            status: "io-error".to_owned(),
            drives: vec![drive, own],
            memory: std::iter::once(OWN - 16..OWN + 16).collect(),
            ..QemuBlockGraph::default()
        };
        Self { survey, machine, earlier: Vec::new(), invalidated: vec!["scsi0".to_owned()] }
    }

    /// The librbd client of scsi0 is blocklisted, and the kernel client is not.
    fn of_librbd() -> Self {
        let mut case = Self::new();
        case.survey["node"]["kernel"]["mappings"] = json!({ "known": [mapping(0, FRESH)] });
        case.disk()["watchers"] = watchers(&[(FRESH, 1)]);
        case.disk()["lock"] = lock_of(FRESH, 1);
        case.own_disk()["watchers"] = watchers(&[]);
        case.own_disk()["lock"] = lock_of(DEAD, OWN);
        case
    }

    fn own_disk(&mut self) -> &mut Value {
        &mut self.survey["disks"][0]["reading"]["found"]
    }

    fn disk(&mut self) -> &mut Value {
        &mut self.survey["disks"][1]["reading"]["found"]
    }

    /// A rescue has mapped the image again. The guest has the old device, the new one, or both
    /// open.
    fn mapped(mut self, old: bool, new: bool) -> Self {
        let RescueStep::Map { action, dead } = self.steps().unwrap().remove(0) else {
            panic!("no map")
        };
        self.earlier = vec![NewClient { target: action.target, dead, resumed: false }];
        self.disk()["lock"] = lock_of(FRESH, 1);
        self.disk()["watchers"] = watchers(&[(FRESH, 1)]);
        self.survey["node"]["kernel"]["mappings"] =
            json!({ "known": [mapping(0, DEAD), mapping(4, FRESH)] });
        self.survey["node"]["mapping_users"] = json!({ "0": users(old), "4": users(new) });
        if new {
            self.machine.drives[0].file = Some("/dev/rbd4".to_owned());
        }
        self
    }

    fn steps(&self) -> Result<Vec<RescueStep>, RescueRefusal> {
        let survey: Survey = serde_json::from_value(self.survey.clone()).unwrap();
        let policy = Policy::new(Settings::default().for_guest(516, survey.storages.keys()));
        steps(&Scene {
            survey: &survey,
            machine: &self.machine,
            policy: &policy,
            earlier: &self.earlier,
            invalidated: &self.invalidated,
        })
    }

    fn words(&self) -> Vec<String> {
        self.steps().unwrap().iter().map(RescueStep::describe).collect()
    }

    fn assert_refused(&self, words: &str, instead: Instead) {
        let refusal = self.steps().unwrap_err();
        assert!(refusal.why.contains(words) && refusal.instead == instead, "{words}: {refusal:?}");
    }
}

const RESUME: &str = "resume the guest: QEMU repeats the failed requests";
const UNMAP: &str = "unmap /dev/rbd0 (vms/vm-516-disk-1)";

/// A rescue has given scsi0 a new client, and was killed before it resumed the guest.
fn reopened() -> Case {
    let mut case = Case::of_librbd();
    let RescueStep::Reopen(Reopen { target, dead, .. }) = case.steps().unwrap().remove(0) else {
        panic!()
    };
    case.earlier = vec![NewClient { target, dead, resumed: false }];
    case.own_disk()["watchers"] = watchers(&[(FRESH, OWN)]);
    case
}

#[test]
fn the_steps_follow_from_what_is_seen_wherever_the_last_run_ended() {
    let case = Case::new();
    let map = "map vms/vm-516-disk-1 with a kernel client of its own (noshare)";
    assert_eq!(case.words(), [map, "switch scsi1 to the new device", RESUME, UNMAP]);
    let RescueStep::Map { action: Action { change, .. }, .. } = case.steps().unwrap().remove(0)
    else {
        panic!()
    };
    assert_eq!(change, Change::Map { noshare: true, rxbounce: false });
    let mapped = case.mapped(true, false);
    assert_eq!(mapped.words(), ["switch scsi1 to /dev/rbd4", RESUME, UNMAP]);
    let mut swapped = Case::new().mapped(false, true);
    assert_eq!(swapped.words(), [RESUME, UNMAP]);
    // QEMU keeps the old device open until it is told to close it.
    let mut both = Case::new().mapped(true, true);
    assert_eq!(both.words(), [RESUME, UNMAP]);
    both.machine.status = "running".to_owned();
    assert_eq!(both.words(), [UNMAP]);
    swapped.machine.status = "running".to_owned();
    assert_eq!(swapped.words(), [UNMAP]);
    // A run that was killed has left an extra mapping of the image.
    swapped.survey["node"]["kernel"]["mappings"] =
        json!({ "known": [mapping(0, DEAD), mapping(4, FRESH), mapping(5, "10.0.0.11:0/78")] });
    swapped.survey["node"]["mapping_users"]["5"] = users(false);
    assert_eq!(swapped.words(), ["unmap /dev/rbd5 (vms/vm-516-disk-1)", UNMAP]);
    swapped.survey["node"]["kernel"]["mappings"] = json!({ "known": [mapping(4, FRESH)] });
    assert!(swapped.words().is_empty());
}

#[test]
fn a_guest_that_was_paused_before_the_fence_needs_no_options() {
    let mut case = Case::new();
    case.machine.status = "paused".to_owned();
    case.machine.drives[0].pauses = false;
    case.assert_refused("has seen the errors", Instead::Restart);
    case.machine.drives[0].errors = 0;
    assert_eq!(case.words().len(), 4);
    // The user's caps no longer matter once the new client owns the lock.
    let mut mapped = case.mapped(true, false);
    mapped.survey["storages"]["ceph-krbd"]["caps"] = json!(null);
    assert_eq!(mapped.words().len(), 3);
}

/// An earlier rescue accounts for a mapping only if both the image and the fenced client match.
#[test]
fn a_device_of_another_rescue_may_have_been_mapped_by_others() {
    type Change = fn(&mut NewClient);
    let changes: [Change; 2] = [
        |client| client.target.id = Some("other".to_owned()),
        |client| client.dead = ELSEWHERE.to_owned(),
    ];
    for change in changes {
        let mut case = Case::new().mapped(true, false);
        assert_eq!(case.words().len(), 3);
        change(&mut case.earlier[0]);
        case.assert_refused("was mapped by somebody else", Instead::Restart);
    }
}

/// The lock passed to another client, which wrote to the image and then closed it.
#[test]
fn a_guest_whose_disk_others_may_have_changed_is_not_resumed() {
    let refused = |case: &Case| case.assert_refused("others may have written", Instead::Restart);
    let unlocked = json!({ "known": { "tag": "", "exclusive": false, "lockers": [] } });

    // All of the guest's clients are alive.
    let mut case = Case::new();
    case.survey["clusters"][0]["known"]["blocklist"] = json!({ "known": [] });
    case.disk()["watchers"] = watchers(&[(DEAD, 1)]);
    assert_eq!(case.words(), [RESUME]);
    let locked = case.own_disk()["lock"].clone();
    case.own_disk()["lock"] = unlocked.clone();
    refused(&case);
    // librbd takes the lock with the first write.
    case.machine.drives[1].has_written = Some(false);
    assert_eq!(case.words(), [RESUME]);
    case.machine.drives[1].has_written = None;
    refused(&case);
    case.own_disk()["lock"] = locked;
    // krbd takes the lock when it maps the image.
    case.machine.drives[0].has_written = Some(false);
    case.disk()["lock"] = unlocked.clone();
    refused(&case);

    // One disk has a dead client, and the other disk has lost its lock.
    let mut case = Case::new();
    case.own_disk()["lock"] = unlocked.clone();
    refused(&case);
    let mut case = Case::of_librbd();
    case.disk()["lock"] = unlocked.clone();
    refused(&case);

    // After an interrupted rescue.
    let mut case = Case::new().mapped(true, false);
    case.disk()["lock"] = unlocked.clone();
    refused(&case);
    let mut case = reopened();
    assert_eq!(case.words(), [RESUME]);
    case.own_disk()["lock"] = unlocked;
    case.machine.drives[1].has_written = Some(false);
    refused(&case);
}

#[test]
fn what_is_not_safe_is_refused() {
    type Change = fn(&mut Case);
    let cases: [(&str, Instead, Change); 25] = [
        ("is not running", Instead::Again, |case| {
            case.survey["node"]["running"] = json!({ "known": false })
        }),
        ("belongs to node pve2", Instead::Again, |case| {
            case.survey["guest"]["node"] = json!("pve2")
        }),
        ("no quorum", Instead::Again, |case| {
            case.survey["node"]["quorate"] = json!({ "known": false })
        }),
        ("config is locked (migrate)", Instead::Again, |case| {
            case.survey["guest"]["lock"] = json!("migrate")
        }),
        ("key of the storage ceph-vm does not work", Instead::Again, |case| {
            case.survey["storages"]["ceph-vm"]["unusable_key"] = json!({
                "connection": { "user": "admin" },
                "failure": { "what": "connect", "errno": 13, "message": "Permission denied" },
            });
        }),
        ("next request will fail", Instead::Suspend, |case| {
            case.machine.status = "running".to_owned();
        }),
        ("has seen the errors", Instead::Restart, |case| {
            case.machine.status = "running".to_owned();
            case.machine.drives[0].pauses = false;
        }),
        ("QEMU says `internal-error`", Instead::Again, |case| {
            case.machine.status = "internal-error".to_owned();
        }),
        ("too old", Instead::Migrate, |case| case.machine.version = (9, 2)),
        ("runs a job", Instead::Again, |case| {
            case.machine.jobs = vec![BlockJob {
                id: "drive-scsi1".to_owned(),
                status: "running".to_owned(),
                error: None,
            }];
        }),
        ("runs a job", Instead::LeaveBackup, |case| {
            case.survey["guest"]["lock"] = json!("backup");
            let (id, status) = ("backup".to_owned(), "running".to_owned());
            case.machine.jobs = vec![BlockJob { id, status, error: None }];
        }),
        ("is not allowed to put clients on the blocklist", Instead::Again, |case| {
            case.survey["storages"]["ceph-krbd"]["caps"] = json!({ "known": { "mon": "allow r" } });
        }),
        ("cache mode", Instead::Restart, |case| case.machine.drives[0].uncached = Some(false)),
        ("does not show its cache mode", Instead::Restart, |case| case.machine.drives.clear()),
        ("does not show its cache mode", Instead::Restart, |case| {
            case.machine.drives[0].uncached = None
        }),
        ("TPM", Instead::Migrate, |case| case.survey["disks"][1]["role"] = json!("tpm")),
        ("also in use by", Instead::Again, |case| {
            case.survey["node"]["mapping_users"]["0"]["holders"]["known"][0]["process"]["process"]
                ["guest"] = json!(517);
        }),
        ("has it open", Instead::Again, |case| {
            case.disk()["watchers"] =
                json!({ "known": [{ "address": "10.0.0.12:0/5", "client": 5, "cookie": 1 }] });
        }),
        ("may have written", Instead::Restart, |case| {
            case.disk()["lock"]["known"]["lockers"] = json!([])
        }),
        ("may have written", Instead::Restart, |case| {
            case.disk()["lock"] = lock(ELSEWHERE);
            // Two looks at all images have not found its owner.
            case.survey["disks"][1]["lock_owner"] = json!({
                "open": [], "looked_at": 214, "unread": [], "unwatched_for": 45,
                "watch_timeout": 30,
            });
        }),
        ("no exclusive lock", Instead::Restart, |case| {
            case.disk()["features"] = json!(["layering"])
        }),
        // The blocklist entry has expired. The client can write again, and does so without a lock.
        ("has lost its watch", Instead::Restart, |case| {
            case.survey["clusters"][0]["known"]["blocklist"] = json!({ "known": [] });
        }),
        ("not known whether its kernel client", Instead::Again, |case| {
            let failure = json!({ "what": "ask for the blocklist", "errno": 13, "message": "no" });
            case.survey["clusters"][0]["known"]["blocklist"] = json!({ "unknown": failure });
        }),
        ("only until", Instead::Restart, |case| {
            let entry = json!({ "address": DEAD, "until": "2026-11-23T05:01:00.000000+0000",
                "range": false });
            case.survey["clusters"][0]["known"]["blocklist"] = json!({ "known": [entry] });
        }),
        ("was mapped by somebody else", Instead::Restart, |case| {
            case.survey["node"]["mapping_users"]["4"] = users(false);
            case.survey["node"]["kernel"]["mappings"] =
                json!({ "known": [mapping(0, DEAD), mapping(4, FRESH)] });
        }),
    ];
    for (words, instead, change) in cases {
        let mut case = Case::new();
        change(&mut case);
        case.assert_refused(words, instead);
    }
}

/// The cluster was unresponsive for longer than the disks' request timeout.
#[test]
fn a_guest_whose_clients_live_only_goes_on() {
    let mut case = Case::new();
    case.survey["clusters"][0]["known"]["blocklist"] = json!({ "known": [] });
    case.disk()["watchers"] = watchers(&[(DEAD, 1)]);
    assert_eq!(case.words(), [RESUME]);
    case.disk()["watchers"] = watchers(&[(DEAD, 1), (FRESH, 2)]);
    assert_eq!(case.words(), [RESUME], "the lock keeps the other from writing");
    case.disk()["lock"] = lock(FRESH);
    case.assert_refused("others may have written", Instead::Restart);
    case.disk()["features"] = json!(["layering"]);
    case.assert_refused("has no exclusive lock", Instead::Restart);
    case.disk()["watchers"] =
        json!({ "unknown": { "what": "list the watchers", "errno": 110, "message": "no answer" } });
    case.assert_refused("could not be read", Instead::Again);
}

/// A backup resumed the guest after the blocklist entry expired, so it writes without a lock.
#[test]
fn a_running_guest_whose_client_has_lost_the_image_needs_a_restart() {
    let mut case = Case::new();
    case.survey["clusters"][0]["known"]["blocklist"] = json!({ "known": [] });
    case.machine.status = "running".to_owned();
    assert!(case.words().is_empty());
    let refusal = |case: &Case| unlocked(&serde_json::from_value(case.survey.clone()).unwrap());
    case.survey["disks"][1]["unwatched_for"] = json!(9);
    assert_eq!(refusal(&case), None, "a watch that was lost for a moment is taken again");
    case.survey["disks"][1]["unwatched_for"] = json!(10);
    assert_eq!(refusal(&case).unwrap().instead, Instead::Restart);
}

/// The TPM's state is always mapped, so many VMs lose both kinds of watch in an outage.
#[test]
fn a_running_guest_whose_qemu_may_reconnect_is_told_to_wait() {
    let mut case = Case::new();
    let instead = |case: &Case| {
        unlocked(&serde_json::from_value(case.survey.clone()).unwrap()).unwrap().instead
    };
    case.survey["node"]["qemu"] = json!({ "known": { "status": "running" } });
    case.survey["disks"][0]["unwatched_for"] = json!(10);
    case.survey["disks"][1]["unwatched_for"] = json!(10);
    assert_eq!(instead(&case), Instead::Restart, "its kernel client is fenced");
    case.survey["clusters"][0]["known"]["blocklist"] = json!({ "known": [] });
    assert_eq!(instead(&case), Instead::Wait);
}

const OPEN: &str = "open vms/vm-516-disk-0 with a new client for scsi0";

#[test]
fn a_disk_that_qemu_opens_itself_is_opened_anew() {
    assert_eq!(Case::of_librbd().words(), [OPEN, RESUME]);
    // The mirror of a killed run has the image open, and the guest still uses the old client.
    let mut case = reopened();
    case.machine.jobs =
        vec![BlockJob { id: "rescue-scsi0".to_owned(), status: "ready".to_owned(), error: None }];
    assert_eq!(case.words(), [OPEN, RESUME]);
    // The dead client's cookie no longer points into QEMU's memory, so QEMU has closed that client.
    case.machine.jobs.clear();
    case.own_disk()["lock"] = lock_of(DEAD, OTHER);
    assert_eq!(case.words(), [RESUME]);
    case.machine.status = "running".to_owned();
    assert!(case.words().is_empty());
    // An administrator has paused the guest since the rescue.
    case.earlier[0].resumed = true;
    case.machine.status = "paused".to_owned();
    assert!(case.words().is_empty());
    // The guest is fenced again before it has written to this disk, and the first client is no
    // longer on the blocklist.
    case.machine.status = "io-error".to_owned();
    case.own_disk()["watchers"] = watchers(&[]);
    case.survey["clusters"][0]["known"]["blocklist"] = json!({ "known": [] });
    assert_eq!(case.words(), [OPEN, RESUME]);
}

#[test]
fn an_expiring_entry_only_counts_while_qemu_may_still_have_that_client() {
    let mut case = reopened();
    case.own_disk()["watchers"] = watchers(&[]);
    let entry = &mut case.survey["clusters"][0]["known"]["blocklist"]["known"][0];
    entry["until"] = json!("2026-11-23T05:01:00.000000+0000");
    case.assert_refused("only until", Instead::Restart);
    case.earlier[0].resumed = true;
    assert_eq!(case.words(), [OPEN, RESUME]);
}

/// A restart would lose the same EFI variables, and the cache mode does not matter for this disk.
#[test]
fn the_firmwares_disk_gets_a_new_client_too() {
    let mut case = Case::of_librbd();
    case.survey["disks"][0]["role"] = json!("efi");
    case.machine.drives[1].uncached = None;
    case.machine.drives[1].size = 540_672;
    let RescueStep::Reopen(reopen) = case.steps().unwrap().remove(0) else { panic!() };
    assert_eq!(reopen.size, Some(540_672));
}

#[test]
fn a_guest_with_both_kinds_of_disks_goes_on_once_all_have_new_clients() {
    let mut case = Case::new();
    case.own_disk()["watchers"] = watchers(&[]);
    case.own_disk()["lock"] = lock_of(DEAD, OWN);
    let words = case.words();
    assert_eq!(words[1..], ["switch scsi1 to the new device", OPEN, RESUME, UNMAP]);
}

#[test]
fn a_disk_that_qemu_opens_itself_is_left_alone_where_that_is_not_safe() {
    type Change = fn(&mut Case);
    let cases: [(&str, Instead, Change); 15] = [
        ("is not allowed to put clients on the blocklist", Instead::Again, |case| {
            case.survey["storages"]["ceph-vm"]["caps"] = json!({ "known": { "mon": "allow r" } });
        }),
        ("not known whether client.admin is allowed", Instead::Again, |case| {
            case.machine.drives[1].pauses = false;
            case.machine.drives[1].errors = 0;
            case.survey["storages"]["ceph-vm"]["caps"] = json!(null);
        }),
        ("next request will fail", Instead::Suspend, |case| {
            case.machine.status = "running".to_owned()
        }),
        ("has seen the errors", Instead::Restart, |case| {
            case.machine.drives[1].pauses = false;
            case.survey["storages"]["ceph-vm"]["caps"] =
                json!({ "known": { "mon": "profile rbd" } });
        }),
        ("cache mode", Instead::Restart, |case| case.machine.drives[1].uncached = Some(false)),
        // The advice is a restart, because a live migration would fail.
        ("too old", Instead::Restart, |case| case.machine.version = (9, 2)),
        ("a different image open", Instead::Restart, |case| case.machine.drives[1].image = None),
        ("could not be read", Instead::Again, |case| {
            case.survey["disks"][0]["reading"] = json!("image_missing");
        }),
        ("not known whether its client", Instead::Again, |case| {
            let failure =
                json!({ "what": "list the watchers", "errno": 110, "message": "no answer" });
            case.own_disk()["watchers"] = json!({ "unknown": failure });
        }),
        // The owner of the lock is dead, and was another program's client.
        ("others may have written", Instead::Restart, |case| {
            case.own_disk()["lock"] = lock_of(DEAD, OTHER)
        }),
        ("others may have written", Instead::Restart, |case| {
            case.own_disk()["lock"] = lock_of(FRESH, OWN)
        }),
        ("others may have written", Instead::Restart, |case| {
            case.own_disk()["lock"]["known"]["lockers"] = json!([]);
        }),
        ("no exclusive lock", Instead::Restart, |case| {
            case.own_disk()["lock"]["known"]["lockers"] = json!([]);
            case.own_disk()["features"] = json!(["layering"]);
        }),
        ("has it open", Instead::Again, |case| {
            case.own_disk()["watchers"] = watchers(&[("10.0.0.12:0/5", OTHER)]);
        }),
        ("only until", Instead::Restart, |case| {
            let entry = json!({ "address": DEAD, "until": "2026-11-23T05:01:00.000000+0000",
                "range": false });
            case.survey["clusters"][0]["known"]["blocklist"] = json!({ "known": [entry] });
        }),
    ];
    for (words, instead, change) in cases {
        let mut case = Case::of_librbd();
        change(&mut case);
        case.assert_refused(words, instead);
    }
}

/// All clients are alive, and a request has timed out.
fn timed_out() -> Case {
    let mut case = Case::new();
    case.survey["clusters"][0]["known"]["blocklist"] = json!({ "known": [] });
    case.disk()["watchers"] = watchers(&[(DEAD, 1)]);
    case
}

#[test]
fn after_an_error_any_cache_forbids_the_resume_whichever_disk_has_failed() {
    type Change = fn(&mut Case);
    fn librbd(case: &mut Case, cache: Value) {
        case.survey["disks"][0]["librbd_cache"] = cache;
    }
    let caches: [(&str, Instead, Change); 9] = [
        ("cache mode is", Instead::Restart, |case| case.machine.drives[0].uncached = Some(false)),
        ("cache mode is", Instead::Restart, |case| case.machine.drives[1].uncached = Some(false)),
        ("does not show", Instead::Restart, |case| case.machine.drives[1].uncached = None),
        ("its image has", Instead::Restart, |case| librbd(case, json!({ "known": "by_image" }))),
        ("its pool has", Instead::Restart, |case| librbd(case, json!({ "known": "by_pool" }))),
        ("write log", Instead::Restart, |case| librbd(case, json!({ "known": "persistent" }))),
        ("on earlier", Instead::Restart, |case| librbd(case, json!({ "known": "earlier" }))),
        ("were not read", Instead::Again, |case| librbd(case, json!(null))),
        ("error 110", Instead::Again, |case| {
            librbd(case, json!({ "unknown": { "what": "read it", "errno": 110, "message": "no" } }))
        }),
    ];
    for (words, instead, change) in caches {
        for mut case in
            [timed_out(), Case::new(), Case::of_librbd(), Case::new().mapped(false, true)]
        {
            assert!(case.words().contains(&RESUME.to_owned()));
            change(&mut case);
            case.assert_refused(words, instead);
            // A live migration would lose the same writes.
            case.machine.version = (7, 1);
            case.assert_refused(words, instead);
        }
    }
}

#[test]
fn a_cache_that_cannot_have_lost_a_write_does_not_count() {
    type Change = fn(&mut Case);
    let harmless: [Change; 4] = [
        |case| case.machine.drives[1].has_written = Some(false),
        |case| case.survey["disks"][0]["read_only"] = json!(true),
        |case| case.survey["disks"][0]["role"] = json!("efi"),
        // The guest was paused before the other disk's client was fenced.
        |case| case.machine.status = "paused".to_owned(),
    ];
    for change in harmless {
        let mut case = Case::new();
        case.machine.drives[1].uncached = Some(false);
        change(&mut case);
        assert_eq!(case.words().len(), 4);
    }
    // The kernel ignores librbd's settings.
    let mut case = timed_out();
    case.survey["disks"][1]["librbd_cache"] = json!({ "known": "by_pool" });
    assert_eq!(case.words(), [RESUME]);
    // The TPM's state is no drive of QEMU.
    case.survey["disks"][1]["role"] = json!("tpm");
    case.machine.drives.remove(0);
    assert_eq!(case.words(), [RESUME]);
}

#[test]
fn a_guest_that_no_error_has_paused_is_refused_for_the_cache_of_a_dead_disk() {
    for status in ["paused", "running"] {
        let mut case = Case::of_librbd();
        case.machine.status = status.to_owned();
        case.survey["disks"][0]["librbd_cache"] = json!({ "known": "by_image" });
        case.assert_refused("its image has", Instead::Restart);
    }
    // A request has failed while an administrator was pausing the guest.
    let mut case = Case::new();
    case.machine.status = "paused".to_owned();
    case.machine.drives[0].has_failed = true;
    case.machine.drives[1].uncached = Some(false);
    case.assert_refused("cache mode", Instead::Restart);
}

#[test]
fn an_rbd_disk_that_only_qemu_shows_counts_too() {
    let with = |change: fn(&mut QemuDrive)| {
        let mut case = timed_out();
        let key = "scsi7".to_owned();
        let mut drive = QemuDrive { key, uncached: Some(false), ..case.machine.drives[0].clone() };
        change(&mut drive);
        case.machine.drives.push(drive);
        case
    };
    with(|_| ()).assert_refused("cache mode", Instead::Restart);
    assert_eq!(with(|drive| drive.uncached = Some(true)).words(), [RESUME]);
    assert_eq!(with(|drive| drive.key = "efidisk0".to_owned()).words(), [RESUME]);
    assert_eq!(with(|drive| drive.file = Some("/dev/pve/disk".to_owned())).words(), [RESUME]);
}

#[test]
fn the_object_map_of_a_librbd_disk_is_flagged_first_and_only_for_a_resume() {
    for mut case in [timed_out(), Case::of_librbd(), Case::new(), Case::new().mapped(false, true)] {
        let rest = case.words();
        case.invalidated.clear();
        assert_eq!(case.words()[0], "flag the object map of vms/vm-516-disk-0 invalid");
        assert_eq!(case.words()[1..], rest);
    }
    let mut case = Case::new().mapped(false, true);
    case.invalidated.clear();
    case.machine.status = "running".to_owned();
    assert_eq!(case.words(), [UNMAP]);
}
