//! Writes through krbd that bypass the image's object map are detected while the guest runs, and
//! the map is repaired before the guest starts again.

mod rollback;

use crate::diagnose::diagnose;
use crate::diagnose::finding::Finding;
use crate::diagnose::images::object_map::may_read_zeros;
use crate::facts::survey::Survey;
use crate::plan::guest_clients::{ThisBoot, before_unmap, missing_clients};
use crate::plan::image_meta::settled_by;
use crate::plan::order::{plan, until_next_survey};
use crate::rbd::action::{Action, ActionReport, ActionResult, Change};
use crate::rbd::features::Features;
use crate::rbd::findings::{Code, RemedyKind, Severity, Variant};
use crate::samples::sample_survey;
use crate::settings::policy::Policy;
use crate::settings::trigger::Trigger;
use crate::settings::{Mode, Settings};
use rollback::{flags, short, with_maps};
use serde_json::{Value, json};

const PLAIN: [&str; 1] = ["layering"];
const REBUILD: Change = Change::RebuildObjectMap { snapshot: None };
const FLAG: Change = Change::InvalidateObjectMap { snapshot: None };

/// A stopped VM whose disk scsi1 uses krbd.
fn healthy() -> Value {
    json!(sample_survey())
}

fn image(survey: &mut Value) -> &mut Value {
    &mut survey["disks"][1]["reading"]["found"]
}

/// Adds the client record that the hook leaves in the image's metadata after a start on pve2.
fn record(survey: &mut Value, features: &[&str]) {
    let id = image(survey)["id"].clone();
    image(survey)["marks"] = json!({ "known": { "client": { "image": id, "node": "pve2",
        "boot": "b", "client": 7, "address": "10.0.0.12:0/7", "features": features } } });
}

/// Maps the image on this node as a client that uses these features.
fn map(survey: &mut Value, features: &[&str]) {
    let id = image(survey)["id"].clone();
    let fsid = survey["clusters"][0]["known"]["fsid"].clone();
    survey["node"]["kernel"]["mappings"] = json!({ "known": [{ "id": 0, "pool": "vms",
        "namespace": null, "image": "vm-516-disk-1", "snapshot": null, "fsid": fsid,
        "client_address": "10.0.0.11:0/5", "client": 5, "image_id": id, "features": features,
        "read_only": false, "made_at": 1 }] });
    survey["node"]["mapping_users"] =
        json!({ "0": { "holders": { "known": [] }, "guests": { "516": { "known": false } } } });
    survey["disks"][1]["linked_device"] = json!("rbd0");
}

fn this_boot() -> ThisBoot {
    ThisBoot { machine: Some("machine".to_owned()), id: "boot".to_owned() }
}

fn survey(value: &Value) -> Survey {
    serde_json::from_value(value.clone()).unwrap()
}

fn policy(trigger: Trigger) -> Policy {
    let settings = Settings::default().for_guest(516, ["ceph-vm", "ceph-krbd"]);
    Policy::new(settings).on(trigger)
}

fn incomplete(value: &Value, trigger: Trigger) -> Option<Finding> {
    let findings = diagnose(&survey(value), &policy(trigger));
    findings.into_iter().find(|finding| finding.code == Code::ObjectMapIncomplete)
}

fn changes(survey: &Survey, trigger: Trigger) -> Vec<Action> {
    let policy = policy(trigger);
    plan(&diagnose(survey, &policy), &policy)
}

fn planned(value: &Value) -> Vec<Change> {
    let planned = changes(&survey(value), Trigger::BeforeStart).into_iter();
    planned
        .map(|action| action.change)
        .filter(|change| !matches!(change, Change::Map { .. }))
        .collect()
}

#[test]
fn a_map_is_flagged_before_the_start_of_a_guest_that_wrote_past_it() {
    let mut value = healthy();
    assert_eq!(planned(&value), []);
    record(&mut value, &PLAIN);
    assert_eq!(planned(&value), [FLAG]);
    let found = incomplete(&value, Trigger::BeforeStart).unwrap();
    assert_eq!((found.severity, found.remedy.kind), (Severity::Unsafe, RemedyKind::Automatic));

    record(&mut value, &["layering", "exclusive-lock", "object-map", "fast-diff"]);
    assert_eq!(planned(&value), [], "that client kept the map");
    record(&mut value, &PLAIN);
    image(&mut value)["flags"]["known"]["object_map_invalid"] = json!(true);
    assert!(incomplete(&value, Trigger::BeforeStart).is_none(), "nothing trusts the map");
    let mut clone = healthy();
    record(&mut clone, &PLAIN);
    image(&mut clone)["id"] = json!("another");
    assert_eq!(planned(&clone), [], "a clone has a copy of the note");
}

#[test]
fn a_start_rebuilds_the_map_that_it_has_flagged_before_it_maps_the_image() {
    let due = |value: &Value| {
        let planned = changes(&survey(value), Trigger::BeforeStart);
        Vec::from_iter(until_next_survey(&planned).into_iter().map(|action| action.change))
    };
    let mut value = healthy();
    record(&mut value, &PLAIN);
    assert_eq!(due(&value), [FLAG]);
    image(&mut value)["flags"] = flags('x');
    assert_eq!(due(&value), [REBUILD, Change::Map { noshare: false, rxbounce: false }]);
}

#[test]
fn a_map_that_cannot_be_rebuilt_in_time_stays_flagged_and_the_guest_starts() {
    let mut value = healthy();
    record(&mut value, &PLAIN);
    image(&mut value)["objects"] = json!(50_000_000);
    assert_eq!(planned(&value), [FLAG]);
    image(&mut value)["flags"] = flags('x');
    assert_eq!(planned(&value), []);
    let findings = diagnose(&survey(&value), &policy(Trigger::BeforeStart));
    assert!(!findings.iter().any(Finding::stops), "{findings:?}");
    image(&mut value)["objects"] = json!(8);
    assert_eq!(planned(&value), [REBUILD]);
}

#[test]
fn a_guest_whose_map_cannot_be_flagged_does_not_start() {
    let mut value = healthy();
    record(&mut value, &PLAIN);
    let mut tried = survey(&value);
    let action = changes(&tried, Trigger::BeforeStart).remove(0);
    let failed = ActionResult::Failed { errno: Some(5), message: "Input/output error".into() };
    tried.history = vec![ActionReport::new(action, failed)];
    assert_eq!(changes(&tried, Trigger::BeforeStart), []);
    assert!(diagnose(&tried, &policy(Trigger::BeforeStart)).iter().any(Finding::stops));
}

#[test]
fn the_record_stays_until_the_snapshots_are_flagged_too() {
    let settles = |states: &str, count: usize| {
        let mut value = with_maps(states);
        record(&mut value, &PLAIN);
        let survey = survey(&value);
        let made = &changes(&survey, Trigger::ByHand)[..count];
        let last = short(&made[count - 1].change);
        (last, settled_by(&survey, &policy(Trigger::ByHand), made).is_some())
    };
    let steps = ["...", "..x", "x.x", "xxx"].map(|states| settles(states, 1));
    let expected = [("!", false), ("!z", false), ("!y", true), ("z", true)];
    assert_eq!(steps, expected.map(|(change, settles)| (change.to_owned(), settles)));
    assert_eq!(settles("...", 2), ("!z".to_owned(), false), "the batch has ended early");
    assert_eq!(settles("...", 3), ("!y".to_owned(), true));

    let mut value = with_maps("..x");
    record(&mut value, &PLAIN);
    assert_eq!(incomplete(&value, Trigger::BeforeStart).unwrap().severity, Severity::Warning);
    map(&mut value, &["layering", "exclusive-lock", "object-map", "fast-diff"]);
    let started = survey(&value);
    let records = missing_clients(&started, &this_boot());
    assert!(records[0].1.keeps_no_object_map(), "a start forgets the snapshots' gaps");
}

#[test]
fn under_a_running_guest_only_the_command_is_printed() {
    let mut value = healthy();
    map(&mut value, &PLAIN);
    value["node"]["running"] = json!({ "known": true });
    assert_eq!(planned(&value), []);
    let found = incomplete(&value, Trigger::ByHand).unwrap();
    assert_eq!(found.remedy.kind, RemedyKind::Manual);
    let [command] = found.remedy.commands.as_slice() else { panic!("{found:?}") };
    assert!(
        command.to_string().contains("feature disable vm-516-disk-1 fast-diff,object-map"),
        "{command}"
    );
}

/// After a live migration the guest's device updates the object map, so it must not be disabled.
#[test]
fn a_map_that_the_guest_uses_again_stays() {
    let mut value = healthy();
    map(&mut value, &["layering", "exclusive-lock", "object-map", "fast-diff"]);
    value["node"]["running"] = json!({ "known": true });
    record(&mut value, &PLAIN);
    let found = incomplete(&value, Trigger::ByHand).unwrap();
    assert_eq!(found.remedy.commands, []);
    assert!(found.remedy.text.contains("Shut the guest down"), "{found:?}");
}

#[test]
fn a_leftover_device_that_ignores_the_map_is_not_used_and_not_forgotten() {
    let mut value = healthy();
    map(&mut value, &PLAIN);
    assert_eq!(planned(&value), [Change::Unmap { device: 0 }]);
    let recorded = before_unmap(&survey(&value), 0, &this_boot()).unwrap();
    assert!(recorded.keeps_no_object_map() && recorded.client == 5, "{recorded:?}");
    map(&mut value, &["layering", "exclusive-lock", "object-map", "fast-diff"]);
    assert_eq!(before_unmap(&survey(&value), 0, &this_boot()), None);
}

#[test]
fn a_start_records_the_guests_own_clients_and_forgets_nothing() {
    let mut value = healthy();
    map(&mut value, &["layering", "exclusive-lock", "object-map", "fast-diff"]);
    let features = |value: &Value| {
        let survey = survey(value);
        let records = missing_clients(&survey, &this_boot());
        records
            .iter()
            .map(|(disk, record)| (disk.disk.key.clone(), record.features))
            .collect::<Vec<_>>()
    };
    let all = Features::LAYERING | Features::EXCLUSIVE_LOCK | Features::MAPS;
    image(&mut value)["marks"] = json!({ "known": {} });
    assert_eq!(features(&value), [("scsi1".to_owned(), Some(all))]);
    record(&mut value, &PLAIN);
    let kept = features(&value);
    assert_eq!(kept, [("scsi1".to_owned(), Some(Features::LAYERING))], "the map lacks its writes");
}

#[test]
fn only_a_trusted_map_that_may_be_wrong_lets_a_client_read_zeros() {
    let reads_zeros = |states: &str, has_written_past_it: bool, settings: &str| {
        let mut value = with_maps(states);
        if has_written_past_it {
            record(&mut value, &PLAIN);
        }
        diagnose(&survey(&value), &super::values::policy(settings)).iter().any(may_read_zeros)
    };
    assert!(reads_zeros("..", true, ""));
    assert!(reads_zeros("..", true, "ignore: [object-map-incomplete]"));
    assert!(reads_zeros("x.", false, ""), "a rollback may have left an invalid map unflagged");
    assert!(!reads_zeros(".x", true, ""), "only a snapshot's map has gaps");
    assert!(!reads_zeros("xx", false, ""));
}

#[test]
fn a_repair_of_the_map_is_only_advised_or_promised_if_the_settings_allow_it() {
    let remedy = |value: &Value, mode, trigger| {
        let findings = diagnose(&survey(value), &policy(trigger).with_disk_modes(|_| mode));
        findings.into_iter().find(|it| it.code == Code::ObjectMapIncomplete).unwrap().remedy
    };
    let mut value = healthy();
    record(&mut value, &PLAIN);
    let advises_repair = |mode, trigger| {
        let commands = remedy(&value, mode, trigger).commands;
        commands.iter().any(|line| line.to_string() == "rbd-preflight repair 516")
    };
    assert!(advises_repair(Mode::Repair, Trigger::LookOnly(String::new())));
    assert!(!advises_repair(Mode::Repair, Trigger::BeforeStart), "the hook makes it");
    assert!(!advises_repair(Mode::Check, Trigger::ByHand));

    value["node"]["running"] = json!({ "known": true });
    for (mode, variant) in [
        (Mode::Repair, Variant::IncompleteMapInUse { vmid: "516".into() }),
        (Mode::Check, Variant::IncompleteMapNotRepaired { vmid: "516".into() }),
    ] {
        assert_eq!(
            remedy(&value, mode, Trigger::ByHand).text,
            Finding::of(variant, "").remedy.text
        );
    }
}

#[test]
fn the_record_goes_with_the_object_map_and_with_no_other_feature() {
    let mut value = healthy();
    record(&mut value, &PLAIN);
    let survey = survey(&value);
    let settles = |features| {
        let target = changes(&survey, Trigger::ByHand).remove(0).target;
        let made = [Action { target, change: Change::DisableFeatures { features } }];
        settled_by(&survey, &policy(Trigger::ByHand), &made).is_some()
    };
    assert_eq!([Features::MAPS, Features::FAST_DIFF].map(settles), [true, false]);
}
