//! Tests each condition under which a start does without the second check of a lock's owner.

use super::*;
use crate::diagnose::clients::lock_takeover;
use crate::diagnose::diagnose;
use crate::diagnose::start_verdict::StartVerdict;
use crate::facts::survey::DisabledFeatures;
use crate::plan::order::plan;
use crate::rbd::action::ActionResult;
use crate::rbd::features::Features;
use crate::samples::sample_survey;
use crate::settings::Settings;
use crate::settings::policy::Policy;
use crate::settings::trigger::Trigger;
use serde_json::{Value, json};

const LIBRBD: usize = 0;
const KRBD: usize = 1;
const HERE: &str = "10.9.0.11:0/7";
const THERE: &str = "10.9.0.12:0/7";

const KERNELS_COOKIE: &str = "auto 18446462598732840961";

/// A guest with one disk, whose lock's owner has just been seen without a watch, and the settings.
struct Case(Value, &'static str);
type Edit = (&'static str, fn(&mut Case));

impl Case {
    fn locked(disk: usize, address: &str) -> Self {
        let mut case = Self(json!(sample_survey()), "");
        case.0["disks"] = json!([case.0["disks"][disk]]);
        case.0["clusters"][0]["known"]["own_addresses"] = json!(["10.9.0.11:0/1"]);
        let owner = json!({ "client": "client.4", "cookie": "auto 77", "address": address });
        case.image()["lock"] =
            json!({ "known": { "tag": "internal", "exclusive": true, "lockers": [owner] } });
        *case.look() = json!({ "open": [], "looked_at": 9, "unread": [], "unwatched_for": 0,
            "watch_timeout": 30 });
        case
    }

    fn failover(disk: usize) -> Self {
        let mut case = Self::locked(disk, THERE);
        *case.is_by_ha() = json!(true);
        case
    }

    fn with(mut self, edit: impl FnOnce(&mut Self)) -> Self {
        edit(&mut self);
        self
    }

    fn image(&mut self) -> &mut Value {
        &mut self.0["disks"][0]["reading"]["found"]
    }

    fn look(&mut self) -> &mut Value {
        &mut self.0["disks"][0]["lock_owner"]
    }

    fn owner(&mut self) -> &mut Value {
        &mut self.image()["lock"]["known"]["lockers"][0]
    }

    fn own_addresses(&mut self) -> &mut Value {
        &mut self.0["clusters"][0]["known"]["own_addresses"]
    }

    fn is_by_ha(&mut self) -> &mut Value {
        &mut self.0["node"]["client_evidence"]["is_start_by_ha"]
    }

    fn unlock(&mut self) {
        self.image()["lock"]["known"]["lockers"] = json!([]);
    }

    fn invalidate_object_map(&mut self) {
        self.image()["objects"] = json!(1);
        self.image()["flags"]["known"]["object_map_invalid"] = json!(true);
    }

    fn judge(&self) -> (Survey, Vec<Finding>, Vec<Action>) {
        let survey: Survey = serde_json::from_value(self.0.clone()).unwrap();
        let settings = Settings::parse([("", self.1)]);
        let policy = Policy::of(&settings, &survey.guest).0.on(Trigger::BeforeStart);
        let mut findings = diagnose(&survey, &policy);
        leave_locks(&survey, &mut findings);
        let planned = plan(&findings, &policy);
        (survey, findings, planned)
    }

    /// Returns the kinds of the planned changes, or "wait" if one needs a second check first.
    fn steps(&self) -> String {
        let (survey, findings, planned) = self.judge();
        if StartVerdict::of(&findings).wait_reason(&survey).is_some()
            || planned.iter().any(|it| lock_takeover::allow_now(&survey, it).is_err())
        {
            return "wait".to_owned();
        }
        let kind = |it: &Action| json!(it.change)["change"].as_str().unwrap().to_owned();
        Vec::from_iter(planned.iter().map(kind)).join(" ")
    }

    fn is_left(&self) -> bool {
        let is_hint =
            |it: &Finding| it.code == Code::LockStale && it.remedy.kind == RemedyKind::Hint;
        let is_left = self.judge().1.iter().any(is_hint);
        assert_eq!(self.steps(), if is_left { "" } else { "wait" });
        is_left
    }
}

/// Compares the steps of a failover after each edit, on a librbd disk and on a krbd disk.
fn assert_steps(edits: &[Edit], expected: [&str; 2]) {
    for (what, edit) in edits {
        let steps = [LIBRBD, KRBD].map(|disk| Case::failover(disk).with(edit).steps());
        assert_eq!(steps, expected, "{what}");
    }
}

#[test]
fn a_lock_of_this_node_is_left_only_if_no_process_may_own_it() {
    let with = |disk, address, unowned: &[u64]| {
        let mut case = Case::locked(disk, address);
        case.0["node"]["client_evidence"]["unowned_locks"] = json!(unowned);
        case
    };
    assert!(with(LIBRBD, HERE, &[77]).is_left());
    assert!(!with(LIBRBD, HERE, &[]).is_left());
    assert!(!with(LIBRBD, HERE, &[78]).is_left());
    assert!(!with(LIBRBD, THERE, &[77]).is_left());
    assert!(!with(KRBD, HERE, &[77]).is_left());
    let mut rebuilds = with(LIBRBD, HERE, &[77]);
    rebuilds.invalidate_object_map();
    assert!(!rebuilds.is_left());
}

#[test]
fn a_start_by_ha_breaks_the_lock_of_another_host_after_one_check() {
    let edits: &[Edit] =
        &[("no record", |_| ()), ("a repair can wait", Case::invalidate_object_map)];
    assert_steps(edits, ["break-lock", "break-lock map"]);
}

#[test]
fn flagging_an_object_map_is_never_postponed_and_waits_for_no_lock() {
    let suspect = |it: &mut Case| {
        let flags = json!({ "known": { "object_map_invalid": true, "fast_diff_invalid": true } });
        it.image()["snapshots"] = json!({ "known": [{ "id": 1, "name": "a", "namespace": "user",
            "flags": flags, "protected": false }] });
    };
    let steps = ["invalidate-object-map break-lock", "invalidate-object-map break-lock map"];
    assert_steps(&[("after a failover", suspect)], steps);
    let mut exited = Case::locked(LIBRBD, HERE).with(suspect);
    exited.0["node"]["client_evidence"]["unowned_locks"] = json!([77]);
    assert_eq!(exited.steps(), "invalidate-object-map");
}

#[test]
fn every_other_start_keeps_its_second_check() {
    let edits: &[Edit] = &[
        ("HA does not make this start", |it| *it.is_by_ha() = json!(false)),
        ("the owner has this node's address", |it| it.owner()["address"] = json!(HERE)),
        ("this node's address is not known", |it| *it.own_addresses() = json!([])),
    ];
    assert_steps(edits, ["wait"; 2]);
}

#[test]
fn a_sign_of_life_and_a_failed_reading_count_under_ha_too() {
    let alive: &[Edit] = &[
        ("the owner has another image open", |it| it.look()["open"] = json!(["rbd/a"])),
        ("the owner watches", |it| {
            it.image()["watchers"]["known"] =
                json!([{ "address": THERE, "client": 4, "cookie": 77 }]);
        }),
    ];
    assert_steps(alive, ["wait"; 2]);
    let unknown: &[Edit] = &[
        ("the search has failed", |it| it.look()["unread"] = json!(["rbd/a"])),
        ("there was no search", |it| *it.look() = Value::Null),
    ];
    assert_steps(unknown, [""; 2]);
}

#[test]
fn a_failover_leaves_a_lock_that_it_need_not_or_may_not_break_and_does_not_wait() {
    let needed_by_krbd: &[Edit] = &[
        ("the guest only reads", |it| it.0["disks"][0]["read_only"] = json!(true)),
        ("a kernel client owns it", |it| it.owner()["cookie"] = json!(KERNELS_COOKIE)),
    ];
    assert_steps(needed_by_krbd, ["", "break-lock map"]);
    let forbidden: &[Edit] = &[
        ("by the settings", |it| it.1 = "change: { locks: false }"),
        ("by Ceph's options", |it| {
            it.0["clusters"][0]["known"]["blocklist_expire_seconds"] = json!({ "known": 60 });
        }),
    ];
    for (what, edit) in forbidden {
        assert_eq!(Case::failover(KRBD).with(edit).steps(), "map", "{what}");
    }
    assert_eq!(Case::failover(LIBRBD).with(forbidden[0].1).steps(), "");
    assert_steps(&[("by the mode", |it| it.1 = "mode: check")], [""; 2]);
}

#[test]
fn only_a_start_that_has_met_such_a_lock_postpones_repairs() {
    let due = || Case::failover(LIBRBD).with(Case::invalidate_object_map);
    assert_eq!(due().with(Case::unlock).steps(), "rebuild-object-map");
    let broken = ActionReport::new(due().judge().2.remove(0), ActionResult::done());
    let mut after = due().with(Case::unlock).with(|it| it.0["history"] = json!([broken]));
    assert_eq!(after.steps(), "");
    *after.is_by_ha() = json!(false);
    assert_eq!(after.steps(), "rebuild-object-map");

    let mut other = due().with(Case::unlock);
    other.image()["id"] = json!("other");
    (other.0["disks"][0]["key"], other.0["disks"][0]["image"]) = (json!("scsi5"), json!("other"));
    let mut both = Case::failover(LIBRBD);
    both.0["disks"].as_array_mut().unwrap().push(other.0["disks"][0].take());
    assert_eq!(both.steps(), "break-lock", "the repair of another disk");
}

#[test]
fn a_failover_makes_the_repairs_that_the_start_needs_or_that_are_owed() {
    let mut journaled = Case::failover(KRBD);
    journaled.image()["features"] =
        json!(Features::LAYERING | Features::PVE | Features::JOURNALING);
    assert_eq!(journaled.steps(), "break-lock disable-features map");

    let (mut survey, ..) = Case::failover(KRBD).judge();
    let enable = Change::EnableFeatures { features: Features::PVE };
    let target = Case::failover(KRBD).judge().2.remove(0).target;
    let changes = [enable.clone(), Change::RebuildObjectMap { snapshot: None }];
    let mut missing = Finding::new(Code::LockFeaturesMissing, "").fixed_by(RemedyKind::Automatic);
    missing.remedy.actions = changes.map(|change| Action { target: target.clone(), change }).into();
    let kept = |survey: &Survey| {
        let mut finding = missing.clone();
        postpone_repairs(survey, &mut [&mut finding]);
        Vec::from_iter(finding.remedy.actions.into_iter().map(|it| it.change))
    };
    assert_eq!(kept(&survey), []);
    survey.disks[0].disabled_features =
        Some(DisabledFeatures { run: "r".into(), features: Features::PVE, node: None });
    assert_eq!(kept(&survey), [enable]);
}

#[test]
fn a_saved_survey_with_the_states_of_the_ha_nodes_still_opens() {
    let mut case = Case::locked(LIBRBD, THERE);
    case.0["node"]["client_evidence"]["ha_start"] =
        json!({ "requested_ago": 9000, "nodes": {}, "owner_nodes": { THERE: "pve2" } });
    assert_eq!(case.steps(), "wait");
}
