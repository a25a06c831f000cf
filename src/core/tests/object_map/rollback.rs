//! No object map is made valid while an older snapshot's is invalid, and one that is gets flagged.

use super::{PLAIN, changes, healthy, image, map, policy, record, survey};
use crate::diagnose::diagnose;
use crate::diagnose::failover::as_rehearsed;
use crate::diagnose::finding::Finding;
use crate::plan::change_source::{RepairFindings, allow_now};
use crate::plan::order::plan;
use crate::plan::urgency::{Urgency, urgency};
use crate::rbd::action::{Action, ActionReport, ActionResult, Change};
use crate::rbd::findings::{Code, Severity};
use crate::settings::Mode;
use crate::settings::trigger::Trigger;
use serde_json::{Value, json};
use std::time::Duration;

/// The snapshots' names, oldest first. They sort the other way round.
const NAMES: [&str; 3] = ["z", "y", "x"];

/// `.` is a valid map, `x` an invalid one, `f` one whose fast-diff alone is, and `?` is unread.
pub fn flags(state: char) -> Value {
    match state {
        '?' => json!({ "unknown": { "what": "read the flags", "errno": 5, "message": "" } }),
        _ => json!({ "known":
            { "object_map_invalid": state == 'x', "fast_diff_invalid": state != '.' } }),
    }
}

/// A stopped VM with a krbd disk. The last of the `states` is the image's.
pub fn with_maps(states: &str) -> Value {
    let mut value = healthy();
    image(&mut value)["objects"] = json!(8);
    let mut states: Vec<char> = states.chars().collect();
    image(&mut value)["flags"] = flags(states.pop().unwrap());
    let snapshots = states.into_iter().enumerate().rev().map(|(id, state)| {
        json!({ "id": id, "name": NAMES[id], "namespace": "user", "flags": flags(state),
            "protected": false })
    });
    image(&mut value)["snapshots"] = json!({ "known": Vec::from_iter(snapshots) });
    value
}

/// `!z` flags the snapshot z and `!` the image; `z` and `image` rebuild them.
pub fn short(change: &Change) -> String {
    match change {
        Change::InvalidateObjectMap { snapshot } => {
            format!("!{}", snapshot.as_deref().unwrap_or(""))
        }
        Change::RebuildObjectMap { snapshot } => snapshot.as_deref().unwrap_or("image").to_owned(),
        Change::Map { .. } => "map".to_owned(),
        Change::Unmap { .. } => "unmap".to_owned(),
        _ => "other".to_owned(),
    }
}

fn listed(actions: &[Action]) -> String {
    Vec::from_iter(actions.iter().map(|action| short(&action.change))).join(" ")
}

fn planned(value: &Value, trigger: Trigger) -> String {
    listed(&changes(&survey(value), trigger))
}

fn warning(findings: Vec<Finding>) -> Finding {
    assert!(!findings.iter().any(Finding::stops), "{findings:?}");
    let found = findings.into_iter().find(|it| it.code == Code::ObjectMapInvalid).unwrap();
    assert_eq!(found.severity, Severity::Warning);
    found
}

#[test]
fn suspects_are_flagged_first_and_maps_are_rebuilt_oldest_first() {
    for (states, by_hand, before_start) in [
        ("....", "", "map"),
        ("xxxx", "z y x image", "z y x image map"),
        ("...x", "image", "image map"),
        (".x..", "! !x y x image", "! !x map"),
        ("x..x", "!y !x z y x image", "!y !x map"),
        ("xfx.", "! !y z y x image", "! !y map"),
        ("f...", "z", "z map"),
        ("?..x", "", "map"),
        ("x?x.", "!", "! map"),
    ] {
        let value = with_maps(states);
        let plans = [Trigger::ByHand, Trigger::BeforeStart].map(|it| planned(&value, it));
        assert_eq!(plans, [by_hand, before_start], "{states}");
    }
}

#[test]
fn after_a_stop_maps_are_flagged_and_none_is_rebuilt() {
    for before_hook in [false, true] {
        for (states, after_stop) in [("x..", "! !y"), ("xxx", ""), ("..x", "")] {
            let mut value = with_maps(states);
            value["disks"][1]["before_hook"] = json!(before_hook);
            assert_eq!(planned(&value, Trigger::AfterStop), after_stop, "{states}");
        }
    }
}

#[test]
fn the_check_before_a_rebuild_refuses_it_if_an_earlier_step_was_skipped() {
    let by_hand = policy(Trigger::ByHand);
    let all = changes(&survey(&with_maps("xxx")), Trigger::ByHand);
    for (states, allowed) in
        [("xxx", "z"), (".xx", "z y"), ("..x", "z y image"), ("x.x", ""), ("xx.", ""), ("?.x", "")]
    {
        let now = survey(&with_maps(states));
        let is_allowed =
            |it: &&Action| allow_now(&RepairFindings(&by_hand), &all, &now, it).is_ok();
        assert_eq!(listed(&Vec::from_iter(all.iter().filter(is_allowed).cloned())), allowed);
    }
    let mut unlisted = with_maps("x");
    image(&mut unlisted)["snapshots"] = flags('?');
    assert_eq!(planned(&unlisted, Trigger::ByHand), "");
}

#[test]
fn flags_are_set_however_little_time_there_is() {
    let mut value = with_maps("x.");
    image(&mut value)["objects"] = json!(50_000_000);
    assert_eq!(planned(&value, Trigger::AfterStop), "!");
    let survey = survey(&value);
    let plan = changes(&survey, Trigger::BeforeStart);
    assert_eq!(urgency(&survey, &[], &plan, &plan[0], &[]), Urgency::Required(Duration::ZERO));
}

#[test]
fn the_hook_leaves_the_rebuilds_of_suspects_to_a_later_run() {
    let flagged = changes(&survey(&with_maps("x.")), Trigger::BeforeStart).remove(0);
    let mut after = survey(&with_maps("xx"));
    after.history = vec![ActionReport::new(flagged, ActionResult::done())];
    assert_eq!(listed(&changes(&after, Trigger::BeforeStart)), "map");
    let why = warning(diagnose(&after, &policy(Trigger::BeforeStart))).remedy.unrepaired.unwrap();
    assert!(why.contains("Fast-diff is off"), "{why}");
    after.history.clear();
    assert_eq!(listed(&changes(&after, Trigger::BeforeStart)), "z image map");
}

#[test]
fn only_snapshots_that_an_image_can_be_rolled_back_to_count() {
    for namespace in ["mirror", "trash"] {
        let mut value = with_maps("x.");
        image(&mut value)["snapshots"]["known"][0]["namespace"] = json!(namespace);
        assert_eq!(planned(&value, Trigger::ByHand), "");
    }
}

/// Returns the same survey, in which the snapshot `z` belongs to a group.
fn with_group(states: &str) -> Value {
    let mut value = with_maps(states);
    let snapshots = image(&mut value)["snapshots"]["known"].as_array_mut().unwrap();
    snapshots.last_mut().unwrap()["namespace"] = json!("group");
    value
}

#[test]
fn nothing_is_rebuilt_beside_a_flagged_snapshot_that_rbd_cannot_name() {
    for (states, by_hand) in [("xxx", ""), ("x..", "! !y"), (".xx", "y image")] {
        assert_eq!(planned(&with_group(states), Trigger::ByHand), by_hand, "{states}");
        let mut value = with_maps(states);
        image(&mut value)["snapshots"]["known"][1]["name"] = json!("a/b");
        assert_eq!(planned(&value, Trigger::ByHand), by_hand, "{states}");
    }
    // Enabling the feature flags the group's snapshot too.
    let mut value = with_group("..");
    image(&mut value)["features"] = json!(["layering"]);
    assert_eq!(planned(&value, Trigger::ByHand), "other");
}

fn mirrored() -> Value {
    json!({ "known": { "mode": "snapshot", "state": "enabled", "primary": true } })
}

#[test]
fn what_may_not_be_flagged_is_a_warning_with_commands_and_without_repair() {
    let cases: [(&str, &str, Value); 4] = [
        ("/guest/template", "template", json!(true)),
        ("/disks/1/reading/found/op_features", "clones", json!({ "known": ["clone-parent"] })),
        ("/disks/1/reading/found/snapshots/known/0/protected", "protected", json!(true)),
        ("/disks/1/reading/found/mirroring", "mirrored", mirrored()),
    ];
    for (place, reason, fact) in cases {
        let mut value = with_maps("x..");
        *value.pointer_mut(place).unwrap() = fact;
        value["disks"][1]["before_hook"] = json!(true);
        assert_eq!(planned(&value, Trigger::ByHand), "", "{place}");
        let findings = diagnose(&survey(&value), &policy(Trigger::ByHand));
        let advises_repair = |it: &Finding| it.remedy.text.contains("rbd-preflight repair");
        assert!(!findings.iter().any(advises_repair), "{findings:?}");
        let remedy = warning(findings).remedy;
        assert!(remedy.unrepaired.unwrap().contains(reason), "{place}");
        assert!(remedy.text.contains("unmapped"), "{place}");
        let line = remedy.commands[0].to_string();
        let rebuilt = line.split("rebuild vm-516-disk-1").skip(1).map(|rest| &rest[..2]);
        assert_eq!(Vec::from_iter(rebuilt), ["@z", "@y", "; "], "{line}");
    }
    let checking = policy(Trigger::BeforeStart).with_disk_modes(|_| Mode::Check);
    let remedy = warning(diagnose(&survey(&with_maps("x.")), &checking)).remedy;
    assert!(remedy.actions.is_empty() && !remedy.text.contains("repair"), "{remedy:?}");
}

#[test]
fn a_running_guest_is_repaired_once_it_is_shut_down() {
    let mut value = with_maps("x..");
    value["node"]["running"] = json!({ "known": true });
    assert_eq!(planned(&value, Trigger::ByHand), "");
    let text = warning(diagnose(&survey(&value), &policy(Trigger::ByHand))).remedy.text;
    assert!(text.starts_with("once VM 516 is shut down: Run `rbd-preflight repair 516`"), "{text}");
}

#[test]
fn maps_that_lack_writes_are_flagged_for_every_image() {
    let mut of_mirror = with_maps("...");
    image(&mut of_mirror)["mirroring"] = mirrored();
    for (mut value, flags) in [(of_mirror, "! !z !y map"), (with_group("..."), "! !y map")] {
        record(&mut value, &PLAIN);
        assert_eq!(planned(&value, Trigger::BeforeStart), flags);
    }
}

#[test]
fn even_the_smallest_map_takes_time_to_rebuild() {
    let begins = |objects: u64, rebuild_deadline| {
        let mut value = with_maps("xx");
        image(&mut value)["objects"] = json!(objects);
        let mut policy = policy(Trigger::BeforeStart);
        policy.settings.rebuild_deadline = Duration::from_secs(rebuild_deadline);
        plan(&diagnose(&survey(&value), &policy), &policy).iter().any(Action::may_take_long)
    };
    assert!(begins(1, 4) && !begins(1, 3));
    assert!(begins(500, 4) && !begins(501, 5) && begins(501, 6));
}

#[test]
fn the_advice_names_the_next_start_exactly_if_that_rebuilds_the_maps() {
    let mut outcomes = Vec::new();
    // Each case has the objects of the first disk and of the second, and whether Proxmox VE maps
    // the second before the hook.
    for (first, second, before_hook) in [
        (8, 8, false),
        (8, 8, true),
        (8, 15_000, false),
        (20_000, 8_000, false),
        (90_000, 8, false),
    ] {
        let mut value = with_maps("xx");
        value["guest"]["hookscript"] = json!("local:snippets/rbd-preflight");
        value["disks"][0]["reading"]["found"]["flags"] = flags('x');
        value["disks"][0]["reading"]["found"]["objects"] = json!(first);
        image(&mut value)["objects"] = json!(second);
        value["disks"][1]["before_hook"] = json!(before_hook);
        let findings = diagnose(&survey(&value), &policy(Trigger::ByHand));
        let of_second = findings.into_iter().filter(|it| it.disk.as_deref() == Some("scsi1"));
        let found = warning(of_second.collect());
        let rehearsed = as_rehearsed(found.clone(), true).remedy.text;
        let text = found.remedy.text;
        if before_hook {
            map(&mut value, &["layering", "exclusive-lock", "object-map", "fast-diff"]);
        }
        let is_rebuilt = planned(&value, Trigger::BeforeStart).contains('z');
        assert_eq!(text.contains("the next start does that"), is_rebuilt, "{text}");
        assert_eq!(text.contains("only `rbd-preflight repair 516`"), !is_rebuilt, "{text}");
        assert_eq!(rehearsed.contains("hook does that"), is_rebuilt, "{rehearsed}");
        outcomes.push(is_rebuilt);
    }
    assert_eq!(outcomes, [true, false, false, false, true]);
}

#[test]
fn hundreds_of_snapshots_are_counted_and_not_listed() {
    let mut value = with_maps("x.");
    let snapshots = image(&mut value)["snapshots"]["known"].as_array_mut().unwrap();
    snapshots.extend((1..=300).map(|id| {
        json!({ "id": id, "name": format!("s{id}"), "namespace": "user", "flags": flags('.'),
            "protected": false })
    }));
    let detail = warning(diagnose(&survey(&value), &policy(Trigger::ByHand))).detail;
    assert!(detail.ends_with("snapshot s4, 296 more snapshots, the image"), "{detail}");
}

/// krbd reads the flag only when it loads the map.
#[test]
fn nothing_is_flagged_under_a_device() {
    let mut value = with_maps("x.");
    map(&mut value, &["layering", "exclusive-lock", "object-map", "fast-diff"]);
    assert_eq!(planned(&value, Trigger::BeforeStart), "unmap");
    value["disks"][1]["before_hook"] = json!(true);
    assert_eq!(planned(&value, Trigger::BeforeStart), "");
    let found = warning(diagnose(&survey(&value), &policy(Trigger::BeforeStart)));
    assert!(found.remedy.unrepaired.unwrap().contains("has it mapped"));
}

#[test]
fn a_snapshot_that_rbd_cannot_name_is_only_to_be_renamed_if_it_is_not_of_a_group() {
    let why = |field: &str, text: &str| {
        let mut value = with_maps("xx");
        image(&mut value)["snapshots"]["known"][0][field] = json!(text);
        let findings = diagnose(&survey(&value), &policy(Trigger::ByHand));
        warning(findings).remedy.unrepaired.unwrap()
    };
    assert_eq!(
        why("name", "a/b"),
        "`rbd` cannot name snapshot a/b; remove or rename that snapshot first"
    );
    assert_eq!(
        why("namespace", "group"),
        "`rbd` cannot rebuild the map of group snapshot z, which has to come first"
    );
}

#[test]
fn a_finding_names_up_to_six_maps_and_then_counts_the_others() {
    let named = |snapshots: u32| {
        let mut value = with_maps("x");
        let snapshots = (1..=snapshots).map(|id| {
            json!({ "id": id, "name": id.to_string(), "namespace": "user", "flags": flags('x'),
                "protected": false })
        });
        image(&mut value)["snapshots"] = json!({ "known": Vec::from_iter(snapshots) });
        let detail = warning(diagnose(&survey(&value), &policy(Trigger::ByHand))).detail;
        detail.split_once("snapshot 4, ").unwrap().1.to_owned()
    };
    assert_eq!([5, 6].map(named), ["snapshot 5, the image", "2 more snapshots, the image"]);
}
