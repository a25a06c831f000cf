//! No object map is made valid while an older snapshot's is invalid, and one that is gets flagged.

use super::{changes, healthy, image, map, policy, survey};
use crate::diagnose::diagnose;
use crate::diagnose::finding::Finding;
use crate::plan::change_source::{RepairFindings, allow_now};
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
fn only_snapshots_of_users_count() {
    let mut value = with_maps("x.");
    image(&mut value)["snapshots"]["known"][0]["namespace"] = json!("mirror");
    assert_eq!(planned(&value, Trigger::ByHand), "");
}

#[test]
fn what_may_not_be_flagged_is_a_warning_and_keeps_its_evidence() {
    let cases: [(&str, &str, Value); 5] = [
        ("/guest/template", "template", json!(true)),
        ("/node/running", "running", json!({ "known": true })),
        ("/disks/1/reading/found/op_features", "parent", json!({ "known": ["clone-parent"] })),
        ("/disks/1/reading/found/snapshots/known/0/protected", "parent", json!(true)),
        ("/disks/1/reading/found/snapshots/known/1/name", "cannot name", json!("a/b")),
    ];
    for (place, reason, fact) in cases {
        let mut value = with_maps("x..");
        *value.pointer_mut(place).unwrap() = fact;
        assert_eq!(planned(&value, Trigger::ByHand), "", "{place}");
        let findings = diagnose(&survey(&value), &policy(Trigger::ByHand));
        let found = findings.into_iter().find(|it| it.code == Code::ObjectMapInvalid).unwrap();
        assert!(found.remedy.unrepaired.unwrap().contains(reason), "{place}");
        assert!(found.severity == Severity::Warning && found.remedy.text.contains("roll"));
    }
    let checking = policy(Trigger::BeforeStart).with_disk_modes(|_| Mode::Check);
    assert_eq!(warning(diagnose(&survey(&with_maps("x.")), &checking)).remedy.actions, []);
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
