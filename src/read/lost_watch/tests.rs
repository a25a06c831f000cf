//! Which disks count as having lost their watch. No guest may get such a device, and none that is
//! healthy may be unmapped or restarted for it.

use super::*;
use crate::base::reading::Failure;
use crate::facts::ceph::image::ImageReading;
use crate::samples::sample_survey;
use crate::sys::root::Root;
use crate::sys::time::since_boot;
use crate::testing::tree;
use serde_json::{Value, json};
use std::time::Duration;

#[test]
fn a_watch_that_could_not_be_checked_is_unknown_also_in_the_saved_survey() {
    let failures: [fn(&mut Survey); 3] = [
        |survey| survey.node.kernel.mappings = Reading::Unknown(Failure::late("read sysfs")),
        |survey| survey.disks[1].reading = Some(ImageReading::Unknown(Failure::late("open"))),
        |survey| {
            if let Some(ImageReading::Found(facts)) = &mut survey.disks[1].reading {
                facts.watchers = Reading::Unknown(Failure::late("read the watchers"));
            }
        },
    ];
    let directory = tempfile::tempdir().unwrap();
    let saved_after = |fail: fn(&mut Survey)| {
        let mut surveys = [sample_survey()];
        fail(&mut surveys[0]);
        add_lost_watches(&Root::new(directory.path()), &mut surveys);
        let saved: Survey = serde_json::from_value(json!(surveys[0])).unwrap();
        saved.disks[1].unwatched_for
    };
    assert_eq!(saved_after(|_| ()), Lookup::Absent);
    assert_eq!(failures.map(saved_after), [Lookup::Unknown; 3]);
}

const HERE: &str = "10.0.0.11:0/5";
const AWAY: &str = "10.0.0.12:0/9";

/// The example, whose scsi1 was mapped a minute ago.
fn with_device() -> Value {
    let sample = sample_survey();
    let image = sample.identity(&sample.disks[1]).unwrap();
    let mut survey = json!(sample);
    survey["node"]["kernel"]["mappings"]["known"] = json!([{
        "id": 0, "fsid": image.fsid, "pool": image.pool, "image": image.name, "image_id": image.id,
        "client_address": HERE, "client": 5, "made_at": sample.taken_at - 60,
    }]);
    survey
}

/// The example while it runs. QEMU has opened scsi0 itself.
fn running() -> Value {
    let mut survey = json!(sample_survey());
    survey["node"]["running"]["known"] = json!(true);
    survey["node"]["whereabouts"] = json!({ HERE: "this node" });
    survey
}

fn watched_from(address: &str, mut survey: Value) -> Value {
    for disk in survey["disks"].as_array_mut().unwrap() {
        disk["reading"]["found"]["watchers"]["known"] =
            json!([{ "client": 5, "address": address, "cookie": 1 }]);
    }
    survey
}

fn checked(root: &Root, survey: Value) -> Survey {
    let mut survey = serde_json::from_value(survey).unwrap();
    add_lost_watches(root, std::slice::from_mut(&mut survey));
    survey
}

fn has_lost_watch(survey: Value) -> bool {
    let (_directory, root) = tree(&[("/run/x", "")]);
    checked(&root, survey).disks.iter().any(|disk| disk.unwatched_for.found().is_some())
}

#[test]
fn another_nodes_watch_does_not_hide_a_client_that_writes_without_a_lock() {
    for survey in [with_device(), running()] {
        assert!(!has_lost_watch(watched_from(HERE, survey.clone())));
        assert!(has_lost_watch(watched_from(AWAY, survey)));
    }
}

#[test]
fn a_backups_watch_does_not_hide_a_fenced_disk() {
    let fenced = "10.0.0.11:0/7";
    let mut survey = watched_from(HERE, running());
    survey["disks"][0]["reading"]["found"]["lock"]["known"] = json!({
        "tag": "internal", "exclusive": true,
        "lockers": [{ "client": "client.7", "cookie": "auto 7", "address": fenced }],
    });
    survey["clusters"][0]["known"]["blocklist"]["known"] =
        json!([{ "address": fenced, "range": false, "until": "2026-11-23T06:00:00.000000+0000" }]);
    survey["node"]["client_evidence"]["qemu"] =
        json!({ "identity": { "pid": 4711, "started": 900 }, "disks": ["scsi0"], "cookies": [] });
    assert!(has_lost_watch(survey));
}

#[test]
fn a_new_or_read_only_device_is_not_unmapped_for_lack_of_a_watch() {
    assert!(has_lost_watch(with_device()));
    for (field, value) in [("made_at", json!(sample_survey().taken_at)), ("read_only", json!(true))]
    {
        let mut survey = with_device();
        survey["node"]["kernel"]["mappings"]["known"][0][field] = value;
        assert!(!has_lost_watch(survey), "{field}");
    }
}

#[test]
fn a_guest_that_need_not_watch_its_disk_is_not_told_to_restart() {
    assert!(has_lost_watch(running()));
    let changes: [fn(&mut Value); 3] = [
        |survey| survey["node"]["running"]["known"] = json!(false),
        |survey| survey["guest"]["lock"] = json!("migrate"),
        |survey| survey["disks"][0]["read_only"] = json!(true),
    ];
    for (case, change) in changes.iter().enumerate() {
        let mut survey = running();
        change(&mut survey);
        assert!(!has_lost_watch(survey), "case {case}");
    }
}

#[test]
fn the_device_that_replaces_a_dead_one_is_not_unmapped_too() {
    let (_directory, root) = tree(&[("/run/x", "")]);
    let before = checked(&root, with_device());
    let mut after = json!(before);
    after["node"]["kernel"]["mappings"]["known"][0]["client_address"] = json!("10.0.0.11:0/6");
    let mut after = serde_json::from_value(after).unwrap();
    exempt_new_devices(&mut after, &before);
    let unwatched_for = [before, after].map(|survey| survey.disks[1].unwatched_for);
    assert_eq!(unwatched_for, [Lookup::Found(0), Lookup::Absent]);
}

#[test]
fn two_brief_outages_do_not_add_up_to_a_dead_device() {
    let (_directory, root) = tree(&[("/run/x", "")]);
    let survey = checked(&root, with_device());
    let image = survey.identity(&survey.disks[1]).unwrap();
    let name = format!("image {}", image.id.unwrap());
    let a_minute_later =
        || silent_for(&root, (image.fsid, &name), "", since_boot() + Duration::from_mins(1));
    assert!(a_minute_later() >= Duration::from_mins(1));
    checked(&root, watched_from(HERE, with_device()));
    assert_eq!(a_minute_later(), Duration::ZERO);
}
