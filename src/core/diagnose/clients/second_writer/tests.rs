//! Each test begins with a start that is allowed, and takes away one condition at a time.

use crate::diagnose::clients::lock_takeover;
use crate::diagnose::diagnose;
use crate::diagnose::finding::Finding;
use crate::diagnose::start_verdict::StartVerdict;
use crate::facts::survey::Survey;
use crate::plan::guest_clients::{
    ThisBoot, add_reader, before_unmap, missing_clients, missing_readers,
};
use crate::plan::order::plan;
use crate::rbd::findings::{Code, Severity};
use crate::samples::sample_survey;
use crate::settings::Settings;
use crate::settings::policy::Policy;
use crate::settings::trigger::Trigger;
use serde_json::{Value, json};

const OTHER: &str = "10.0.0.50:0/7";

/// VM 516 with one disk, which client 7 has open.
#[derive(Clone)]
struct Case {
    survey: Value,
    settings: &'static str,
}

type Edit = fn(&mut Case);

fn watch(client: u64) -> Value {
    json!({ "client": client, "address": format!("10.0.0.50:0/{client}"), "cookie": client * 10 })
}

fn unread() -> Value {
    json!({ "unknown": { "what": "read it", "errno": 5, "message": "Input/output error" } })
}

fn boot() -> ThisBoot {
    ThisBoot { machine: None, id: "now".to_owned() }
}

impl Case {
    fn new() -> Self {
        let mut survey = sample_survey();
        survey.disks.truncate(1);
        let mut case = Self { survey: json!(survey), settings: "" };
        case.image()["id"] = json!("1a");
        case.image()["marks"] = json!({ "known": {} });
        case.watched_by(&[7]);
        case
    }

    fn read_only() -> Self {
        Self::new().with(|case| case.disk()["read_only"] = json!(true))
    }

    /// The disk is mapped as /dev/rbd0, which has this holder.
    fn held_by(holder: &Value) -> Self {
        let mut case = Self::new().with(Self::on_krbd);
        case.watched_by(&[]);
        let fsid = case.survey["clusters"][0]["known"]["fsid"].clone();
        case.survey["node"]["kernel"]["mappings"] = json!({ "known": [{ "id": 0, "pool": "vms",
            "image": "vm-516-disk-0", "fsid": fsid, "client_address": "10.0.0.11:0/5", "client": 5,
            "image_id": "1a", "options": "" }] });
        case.survey["node"]["mapping_users"]["0"] =
            json!({ "holders": { "known": [holder] }, "guests": {} });
        case.disk()["linked_device"] = json!("rbd0");
        case
    }

    fn with(&self, edit: impl Fn(&mut Self)) -> Self {
        let mut case = self.clone();
        edit(&mut case);
        case
    }

    fn disk(&mut self) -> &mut Value {
        &mut self.survey["disks"][0]
    }

    fn image(&mut self) -> &mut Value {
        &mut self.disk()["reading"]["found"]
    }

    fn records(&mut self) -> &mut Value {
        &mut self.image()["marks"]["known"]
    }

    fn evidence(&mut self) -> &mut Value {
        &mut self.survey["node"]["client_evidence"]
    }

    fn holder(&mut self) -> &mut Value {
        &mut self.survey["node"]["mapping_users"]["0"]["holders"]["known"][0]
    }

    fn watched_by(&mut self, clients: &[u64]) {
        let watches = Vec::from_iter(clients.iter().copied().map(watch));
        self.image()["watchers"] = json!({ "known": watches });
    }

    fn on_krbd(&mut self) {
        self.disk()["access"] = json!("krbd");
    }

    fn writable(&mut self) {
        self.disk()["read_only"] = json!(false);
    }

    fn journaled(&mut self) {
        self.image()["features"] = json!(["layering", "exclusive-lock", "journaling"]);
    }

    fn without_lock_feature(&mut self) {
        self.image()["features"] = json!(["layering"]);
    }

    fn non_primary(&mut self) {
        self.image()["mirroring"] =
            json!({ "known": { "mode": "snapshot", "state": "enabled", "primary": false } });
    }

    fn locked(&mut self) {
        let owner = json!({ "client": "client.7", "cookie": "auto 70", "address": OTHER });
        self.image()["lock"] =
            json!({ "known": { "tag": "internal", "exclusive": true, "lockers": [owner] } });
    }

    fn backed_up(&mut self) {
        self.survey["guest"]["lock"] = json!("backup");
        self.evidence()["is_backup_of_stopped_vm"] = json!(true);
    }

    fn read_here(&mut self) {
        self.survey["node"]["whereabouts"] = json!({ OTHER: "this node" });
        self.evidence()["watch_owners"] = json!([
            { "pid": 40, "cookies": [70], "purposes": { "scsi0": "read" } },
            { "pid": 41, "cookies": [80], "purposes": {} },
        ]);
    }

    fn record_writer(&mut self, client: u64) {
        self.records()["client"] = json!({ "image": "1a", "node": "pve2", "boot": "b",
            "client": client, "address": watch(client)["address"] });
    }

    fn record_readers(&mut self, clients: &[u64]) {
        let record = |it: &u64| json!({ "image": "1a", "node": "pve2", "watch": watch(*it) });
        self.records()["readers"] = clients.iter().map(record).collect();
    }

    fn survey(&self) -> Survey {
        serde_json::from_value(self.survey.clone()).unwrap()
    }

    fn policy(&self) -> Policy {
        let settings = Settings::parse([("", self.settings)]);
        Policy::of(&settings, &self.survey().guest).0.on(Trigger::BeforeStart)
    }

    fn findings(&self) -> Vec<Finding> {
        diagnose(&self.survey(), &self.policy())
    }

    fn finding(&self, code: Code) -> Option<Finding> {
        self.findings().into_iter().find(|finding| finding.code == code)
    }

    /// Asserts that the start neither waits nor changes anything, even if a repair is due.
    #[track_caller]
    fn starts(&self) -> &Self {
        let case = self.with(|it| it.image()["flags"]["known"]["object_map_invalid"] = json!(true));
        let findings = case.findings();
        let verdict = StartVerdict::of(&findings);
        assert!(!verdict.stops() && verdict.wait_reason(&case.survey()).is_none(), "{findings:#?}");
        assert_eq!(plan(&findings, &case.policy()), []);
        self
    }

    #[track_caller]
    fn but_not_if(&self, code: Code, edits: &[Edit]) {
        for (index, edit) in edits.iter().enumerate() {
            assert!(self.with(edit).finding(code).is_some_and(|it| it.stops()), "edit {index}");
        }
    }
}

#[test]
fn a_disk_that_cannot_be_written_starts_beside_a_writer() {
    for option in ["read_only", "cdrom", "overlay"] {
        let case = Case::new().with(Case::locked).with(|it| it.disk()[option] = json!(true));
        case.with(Case::on_krbd).starts();
        case.with(|it| it.image()["watchers"] = unread()).starts();
        let note = case.finding(Code::InUseAllowed).unwrap();
        assert!(note.detail.ends_with("this guest only reads the disk"), "{note:?}");
        let written: [Edit; 4] = [
            |it| it.disk()["role"] = json!("rootfs"),
            |it| it.disk()["role"] = json!("mountpoint"),
            |it| it.disk()["role"] = json!("cloudinit"),
            |it| it.disk()["before_hook"] = json!(true),
        ];
        case.starts().but_not_if(Code::InUseElsewhere, &written);
    }
}

#[test]
fn a_reader_is_stopped_only_if_its_open_would_fail_or_fence_a_live_client() {
    let copy = Case::read_only().with(Case::non_primary);
    copy.starts().but_not_if(Code::ImageNonPrimary, &[Case::on_krbd, Case::writable]);

    let needs_lock = [Case::on_krbd, Case::writable, Case::journaled];
    let mut stale = Case::read_only().with(Case::locked);
    stale.watched_by(&[]);
    let manual = stale.with(|it| it.image()["lock"]["known"]["tag"] = json!(""));
    manual.starts().but_not_if(Code::LockExternal, &needs_lock);
    manual.with(Case::journaled).with(Case::non_primary).starts();

    stale.disk()["lock_owner"] = json!({ "open": [], "looked_at": 1, "unread": [],
        "unwatched_for": 0, "watch_timeout": 30 });
    stale.starts().with(Case::on_krbd).starts();
    let is_repaired = |case: Case, code| !case.finding(code).unwrap().remedy.actions.is_empty();
    assert!(is_repaired(stale.with(Case::writable), Code::LockStale));
    assert!(is_repaired(stale.with(Case::on_krbd).with(Case::journaled), Code::JournalingOnKrbd));
    let by_hand = stale.policy().on(Trigger::ByHand);
    assert_eq!(plan(&diagnose(&stale.survey(), &by_hand), &by_hand).len(), 1);

    let expiring = stale.with(|it| {
        it.survey["clusters"][0]["known"]["blocklist_expire_seconds"] = json!({ "known": 60 });
    });
    expiring.starts().but_not_if(Code::BlocklistExpireSet, &[Case::writable]);
    let powerless = stale.with(|it| {
        it.survey["storages"]["ceph-vm"]["caps"] =
            json!({ "known": { "mon": "allow r", "osd": "profile rbd" } });
    });
    powerless.starts().but_not_if(Code::LockBreakNotPermitted, &needs_lock);
    let alive = stale.with(|it| it.disk()["lock_owner"]["open"] = json!(["vms/other"]));
    alive.starts().but_not_if(Code::LockOwnerAlive, &needs_lock);
    let overlay: Edit =
        |it| (it.disk()["read_only"], it.disk()["overlay"]) = (json!(false), json!(true));
    alive.but_not_if(Code::LockOwnerAlive, &[Case::backed_up, overlay]);
    stale.with(overlay).starts();
}

#[test]
fn a_reader_shields_no_silent_writer_and_permits_no_other_change() {
    let case = Case::new().with(|it| {
        it.locked();
        it.watched_by(&[9, 8]);
        it.record_readers(&[8, 9]);
        it.image()["flags"]["known"]["object_map_invalid"] = json!(true);
        it.disk()["lock_owner"] = json!({ "open": [], "looked_at": 9, "unread": [],
            "unwatched_for": 0, "watch_timeout": 30 });
    });
    let planned = |case: &Case| plan(&case.findings(), &case.policy());
    for case in [case.clone(), case.with(Case::on_krbd)] {
        let [action] = &planned(&case)[..] else { panic!("{:#?}", case.findings()) };
        assert_eq!(json!(action)["readers"], json!([watch(8), watch(9)]));
        let now = |case: &Case| lock_takeover::allow_now(&case.survey(), action);
        assert_eq!(now(&case).unwrap_err().due_in(), Some(30));
        assert_eq!(
            now(&case.with(|it| it.disk()["lock_owner"]["unwatched_for"] = json!(30))),
            Ok(())
        );
        let by_ha = case.with(|it| {
            it.evidence()["is_start_by_ha"] = json!(true);
            it.survey["clusters"][0]["known"]["own_addresses"] = json!(["10.0.0.11:0/1"]);
        });
        assert_eq!((planned(&by_ha), now(&by_ha)), (vec![action.clone()], Ok(())));
    }
    let by_hand = case.policy().on(Trigger::ByHand);
    assert_eq!(plan(&diagnose(&case.survey(), &by_hand), &by_hand), []);
    let unbroken: [Edit; 5] = [
        |it| it.settings = "change: { locks: false }",
        |it| it.settings = "mode: check",
        |it| it.disk()["lock_owner"]["unread"] = json!(["vms/other"]),
        |it| it.disk()["read_only"] = json!(true),
        |it| {
            it.watched_by(&[8]);
            it.record_readers(&[]);
            it.survey["node"]["whereabouts"] = json!({ "10.0.0.50:0/8": "this node" });
            it.evidence()["watch_owners"] =
                json!([{ "pid": 40, "cookies": [80], "purposes": { "scsi0": "flatten" } }]);
        },
    ];
    for edit in unbroken {
        assert_eq!(
            case.with(edit).starts().finding(Code::LockStale).unwrap().severity,
            Severity::Warning
        );
    }
    assert_eq!(planned(&case.with(|it| it.record_readers(&[8]))), []);
    case.but_not_if(
        Code::LockOwnerAlive,
        &[|it| it.disk()["lock_owner"]["open"] = json!(["vms/a"])],
    );
}

#[test]
fn the_backup_of_a_stopped_vm_goes_on_with_a_warning() {
    let case = Case::new().with(Case::locked).with(Case::backed_up);
    assert_eq!(case.finding(Code::InUseElsewhere).unwrap().severity, Severity::Warning);
    case.with(Case::non_primary).starts();
    let edits: [Edit; 4] = [
        |it| it.evidence()["is_backup_of_stopped_vm"] = json!(false),
        |it| it.survey["guest"]["lock"] = Value::Null,
        |it| it.survey["guest"]["kind"] = json!("lxc"),
        |it| it.disk()["role"] = json!("tpm"),
    ];
    case.starts().but_not_if(Code::InUseElsewhere, &edits);
}

#[test]
fn a_process_explains_only_the_watch_that_is_certainly_its_own() {
    let case = Case::new().with(Case::read_here);
    case.with(Case::locked).with(Case::on_krbd).starts();
    let edits: [Edit; 6] = [
        |it| it.survey["node"]["whereabouts"][OTHER] = json!("node pve2"),
        |it| it.evidence()["watch_owners"][0]["cookies"] = json!([71]),
        |it| it.evidence()["watch_owners"][0]["purposes"] = json!({ "scsi1": "read" }),
        |it| it.evidence()["watch_owners"][1]["cookies"] = json!([70]),
        |it| it.watched_by(&[7, 8]),
        |it| {
            it.watched_by(&[7, 9]);
            it.survey["node"]["whereabouts"]["10.0.0.50:0/9"] = json!("this node");
            it.evidence()["watch_owners"][0]["cookies"] = json!([70, 90]);
        },
    ];
    case.starts().but_not_if(Code::InUseElsewhere, &edits);
}

#[test]
fn a_readers_record_explains_only_that_very_open() {
    let case = Case::new().with(Case::locked).with(|it| it.record_readers(&[7]));
    case.with(|it| it.watched_by(&[7, 8])).with(|it| it.record_readers(&[7, 8])).starts();
    // librbd has renewed the watch since.
    case.with(|it| it.records()["readers"][0]["watch"]["cookie"] = json!(71)).starts();
    let edits: [Edit; 6] = [
        |it| it.records()["readers"][0]["image"] = json!("parent"),
        |it| {
            it.watched_by(&[7, 7]);
            it.image()["watchers"]["known"][1]["cookie"] = json!(71);
        },
        |it| it.records()["readers"][0]["watch"]["client"] = json!(8),
        |it| it.records()["readers"][0]["watch"]["address"] = json!("10.0.0.50:0/8"),
        |it| it.image()["marks"] = unread(),
        |it| it.watched_by(&[7, 8]),
    ];
    case.starts().but_not_if(Code::InUseElsewhere, &edits);
}

fn advises(case: &Case, setting: &str) -> bool {
    case.finding(Code::InUseElsewhere).unwrap().remedy.text.contains(setting)
}

#[test]
fn readers_never_excuses_a_client_that_shows_a_sign_of_writing() {
    assert!(advises(&Case::new(), "`readers: [10.0.0.50]`"));
    let case = Case { settings: "readers: [10.0.0.50]", ..Case::new() };
    let edits: [Edit; 10] = [
        Case::without_lock_feature,
        Case::locked,
        |it| it.image()["lock"] = unread(),
        |it| it.image()["marks"] = unread(),
        |it| it.image()["watchers"]["known"][0]["cookie"] = json!(0xffff_0000_0000_0001_u64),
        |it| it.record_writer(7),
        |it| it.record_writer(8),
        |it| it.record_readers(&[8]),
        |it| it.survey["node"]["whereabouts"][OTHER] = json!("node pve2"),
        |it| it.survey["node"]["whereabouts"][OTHER] = json!("this node"),
    ];
    case.starts().but_not_if(Code::InUseElsewhere, &edits);
    assert!(!edits.iter().any(|edit| advises(&case.with(edit), "readers")));
    case.but_not_if(Code::InUseElsewhere, &[|it| it.settings = "readers: [10.0.0.5]"]);
}

#[test]
fn shared_disks_counts_for_the_named_disk_without_exclusive_lock() {
    let mut case = Case::new().with(Case::without_lock_feature);
    assert!(!advises(&case, "shared_disks"), "no other guest has the disk");
    case.disk()["shared_with"] = json!([517]);
    assert!(advises(&case, "`shared_disks: [scsi0]` for guest 516"));
    assert!(!advises(&case.with(Case::on_krbd), "shared_disks"));
    assert!(!advises(&case.with(|it| it.disk()["role"] = json!("efi")), "shared_disks"));
    case.settings = "guests: {516: {shared_disks: [scsi0]}}";
    assert_eq!(case.finding(Code::ImageShared), None);
    case.with(Case::on_krbd).starts();
    let edits: [Edit; 4] = [
        |it| it.disk()["role"] = json!("mountpoint"),
        |it| it.settings = "guests: {516: {shared_disks: [scsi1]}}",
        |it| it.settings = "guests: {517: {shared_disks: [scsi0]}}",
        |it| it.image()["features"] = json!(["layering", "exclusive-lock"]),
    ];
    case.starts().but_not_if(Code::InUseElsewhere, &edits);
}

#[test]
fn a_listed_disk_with_exclusive_lock_is_told_once_why_shared_disks_does_not_apply() {
    let explained = |case: &Case| {
        let mut findings = case.findings();
        findings.retain(|it| it.detail.contains("`shared_disks` does not apply"));
        Vec::from_iter(findings.iter().map(|it| it.code))
    };
    let unlisted = Case::new().with(|it| it.disk()["shared_with"] = json!([517]));
    let listed = unlisted.with(|it| it.settings = "guests: {516: {shared_disks: [scsi0]}}");
    assert_eq!(explained(&listed), [Code::InUseElsewhere]);
    let unused = listed.with(|it| it.watched_by(&[]));
    assert_eq!(explained(&unused), [Code::ImageShared]);

    assert_eq!(explained(&unlisted), []);
    let process = json!({ "pid": 40, "command": "dd" });
    let held = Case::held_by(&json!({ "process": { "device": "rbd0", "process": process } }));
    let held = Case { settings: listed.settings, ..held }.with(Case::without_lock_feature);
    assert!(held.finding(Code::MappingBusy).is_some());
    assert_eq!(explained(&held), []);
    let other_fault = unused.with(|it| {
        it.disk()["shared_with"] = json!([]);
        it.image()["flags"]["known"]["object_map_invalid"] = json!(true);
    });
    assert!(other_fault.finding(Code::ObjectMapInvalid).is_some());
    assert_eq!(explained(&other_fault), []);
}

#[test]
fn two_vms_share_a_device_unless_both_write() {
    let process = json!({ "pid": 40, "command": "kvm", "guest": 517 });
    let held = Case::held_by(&json!({ "process": { "device": "rbd0", "process": process } }));
    let is_own: Edit = |it| it.holder()["process"]["process"]["guest"] = json!(516);
    let is_no_guest: Edit = |it| it.holder()["process"]["process"]["guest"] = Value::Null;
    let reader = held.with(|it| it.disk()["read_only"] = json!(true));
    reader.starts().but_not_if(Code::MappingBusy, &[Case::writable, is_own]);
    reader.with(is_no_guest).starts();
    assert!(held.with(Case::backed_up).starts().finding(Code::InUseElsewhere).is_some());

    let writer = held.with(|it| it.evidence()["device_readers"] = json!([[0, 40]]));
    let of_others: Edit = |it| it.evidence()["device_readers"] = json!([[1, 40], [0, 41]]);
    writer.starts().but_not_if(Code::MappingBusy, &[of_others, is_own]);

    let shared = Case { settings: "guests: {516: {shared_disks: [scsi0]}}", ..held };
    let shared = shared.with(Case::without_lock_feature);
    shared.starts().but_not_if(Code::MappingBusy, &[is_own, is_no_guest]);
}

#[test]
fn a_container_shares_only_a_mount_of_the_device_that_it_gets() {
    let mut case = Case::held_by(&json!({ "mount": { "device": "rbd0", "at": "/srv" } }));
    case.survey["guest"]["kind"] = json!("lxc");
    case.disk()["role"] = json!("mountpoint");
    let edits: [Edit; 6] = [
        |it| it.survey["guest"]["kind"] = json!("qemu"),
        |it| it.holder()["mount"]["device"] = json!("rbd0p1"),
        |it| it.holder()["mount"]["seen_by"] = json!({ "pid": 4, "command": "sh", "guest": 600 }),
        |it| it.disk()["linked_device"] = json!("rbd1"),
        |it| it.disk()["linked_device"] = Value::Null,
        |it| it.disk()["unwatched_for"] = json!(60),
    ];
    case.starts().but_not_if(Code::MappingBusy, &edits);
}

#[test]
fn a_reader_is_recorded_beside_the_other_live_readers_if_qemu_confirms_it() {
    let recorded = |case: Case| {
        let survey = case.survey();
        let Some((disk, own)) = missing_readers(&survey).pop() else { return Vec::new() };
        let facts = disk.facts().unwrap();
        let mut readers = facts.records().unwrap().readers.clone();
        for _twice in 0..2 {
            add_reader(&mut readers, facts.watchers.known().unwrap(), own.clone());
        }
        Vec::from_iter(readers.iter().map(|reader| reader.watch.client))
    };
    let mut case = Case::read_only().with(Case::read_here);
    assert!(recorded(case.clone()).is_empty(), "the guest does not run");
    case.survey["node"]["running"] = json!({ "known": true });
    case.watched_by(&[5, 7, 8]);
    case.record_readers(&[4, 5]);
    assert_eq!(recorded(case.clone()), [5, 7]);
    case.records()["readers"][1]["watch"]["cookie"] = json!(51);
    assert_eq!(recorded(case.clone()), [5, 7], "client 5 has renewed its watch");
    let edits: [Edit; 4] = [
        Case::writable,
        Case::non_primary,
        |it| it.record_readers(&[7]),
        |it| it.evidence()["watch_owners"][0]["purposes"] = json!({}),
    ];
    assert!(edits.iter().all(|edit| recorded(case.with(edit)).is_empty()));
}

#[test]
fn neither_a_reader_nor_a_backup_overwrites_a_writers_record() {
    let overwrites = |case: &Case| !missing_clients(&case.survey(), &boot()).is_empty();
    let mut case = Case::held_by(&json!({ "swap": { "device": "rbd0" } }));
    case.survey["node"]["kernel"]["mappings"]["known"][0]["features"] = json!(["layering"]);
    case.record_writer(7);
    let reader = case.with(|it| it.disk()["read_only"] = json!(true));
    assert!(overwrites(&case.with(Case::locked)) && !overwrites(&reader));
    let backup = case.with(Case::backed_up);
    assert!(overwrites(&backup), "the writer is gone");
    assert!(!overwrites(&backup.with(Case::locked)));
    assert!(!overwrites(&backup.with(|it| it.watched_by(&[7]))));
    for (case, client) in [(case, 5), (reader, 7)] {
        let note = before_unmap(&case.survey(), 0, &boot()).unwrap();
        assert!(note.client == client && note.keeps_no_object_map());
    }
}
