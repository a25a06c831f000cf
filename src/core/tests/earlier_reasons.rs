//! A reason to refuse a start is cleared only when a later check finds that its cause is gone. Each
//! code that can stop a start is produced by its cases in `tests/golden/cases.yaml`.

use super::cases::{Case, base, cases};
use crate::base::reading::Reading;
use crate::diagnose::diagnose;
use crate::facts::survey::Survey;
use crate::plan::earlier_reasons::EarlierReasons;
use crate::plan::order::plan;
use crate::rbd::findings::{Code, Severity};
use crate::settings::policy::Policy;
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::iter::repeat;

/// Codes that stop a start based on Proxmox VE's files. If one of those files cannot be read, there
/// is no survey at all.
const BY_FILES: &[Code] = &[
    Code::StorageUnknown,
    Code::StorageDisabled,
    Code::StorageNotOnNode,
    Code::StorageContent,
    Code::VolumeNameInvalid,
    Code::ConfigUnreadable,
    Code::GuestLocked,
    Code::QemuKeyMissing,
    Code::DiskOptionsRefused,
    Code::DiskDropped,
    // A survey contains these two only if they could be read.
    Code::ResourceMissing,
    Code::ShareOffline,
    // Based on the list of cluster members. Without that list, the finding does not stop a start.
    Code::GuestOnOtherNode,
];

/// Only a rehearsal finds these, and it checks only once.
const OF_A_REHEARSAL: &[Code] = &[Code::HaRuleForbids];

/// Returns the reasons to refuse the start that remain after these surveys, taken in order.
fn reasons_after(surveys: &[&Value], policy: &Policy) -> BTreeSet<Code> {
    let mut standing = EarlierReasons::default();
    for survey in surveys {
        let survey = Survey::deserialize(*survey).unwrap();
        standing.judge(&survey, policy);
    }
    standing.reasons().iter().map(|reason| reason.code).collect()
}

/// A golden case that stops a start.
struct Refusal {
    name: String,
    policy: Policy,
    reasons: BTreeSet<Code>,
    survey: Value,
    /// The same guest without the cause.
    healthy: Value,
}

fn refusals() -> Vec<Refusal> {
    let refusal = |case: Case| {
        let survey = case.survey(&base());
        let policy = case.policy(&survey);
        let mut healthy: Survey = serde_json::from_value(base()).unwrap();
        for (disk, before) in healthy.disks.iter_mut().zip(&survey.disks) {
            disk.disk.key.clone_from(&before.disk.key);
        }
        // If the caps are unknown, `gather` asks an OSD.
        for storage in healthy.storages.values_mut() {
            storage.may_write = Some(Reading::Known(true));
        }
        let (survey, healthy) = (json!(survey), json!(healthy));
        let reasons = reasons_after(&[&survey], &policy);
        Refusal { name: case.name, policy, reasons, survey, healthy }
    };
    cases().into_iter().map(refusal).filter(|refusal| !refusal.reasons.is_empty()).collect()
}

/// Returns N, if the two largest tests take only every N-th refusal, as in a plain `cargo test`.
#[allow(clippy::disallowed_methods)] // Only the tests read this variable.
fn stride() -> usize {
    if std::env::var_os("RBD_PREFLIGHT_THOROUGH").is_some() { 1 } else { 5 }
}

/// The JSON pointers of all facts in a survey that can fail to be read.
fn facts(value: &Value, pointer: &str) -> Vec<String> {
    let parts: Vec<(String, &Value)> = match value {
        Value::Object(fields) => fields.iter().map(|(name, part)| (name.clone(), part)).collect(),
        Value::Array(parts) => (0..).map(|index: usize| index.to_string()).zip(parts).collect(),
        _ => Vec::new(),
    };
    let is_fact = value.get("known").is_some()
        || value["unknown"].is_object()
        || !value.is_null()
            && (pointer.ends_with("/reading") || is_lookup(pointer) || is_search(pointer));
    let inner =
        parts.into_iter().flat_map(|(name, part)| facts(part, &format!("{pointer}/{name}")));
    is_fact.then(|| pointer.to_owned()).into_iter().chain(inner).collect()
}

/// Whether a fact is simply `null` if it could not be read, with no field for the failure.
fn is_lookup(pointer: &str) -> bool {
    let names = ["file_at_link", "lost_data_pool", "device_fsid", "only_protocol"];
    names.iter().any(|name| pointer.ends_with(name))
}

/// Whether a fact is the search for a lock's owner, which lists its failures beside its results.
fn is_search(pointer: &str) -> bool {
    pointer.ends_with("/lock_owner")
}

fn failed_search() -> Value {
    json!({ "open": [], "looked_at": 1, "unread": ["cannot list the images of the pool vms"],
        "unwatched_for": 0, "watch_timeout": 30 })
}

/// Returns the changes to a survey if a fact cannot be read: the fact itself, and everything that
/// `gather` reads only once it knows that fact.
fn effects(survey: &Value, fact: &str, failure: &Value) -> Vec<(String, Value)> {
    let own = match () {
        () if is_lookup(fact) => Value::Null,
        () if is_search(fact) => failed_search(),
        () => json!({ "unknown": failure }),
    };
    let mut effects = vec![(fact.to_owned(), own)];
    let all_disks = 0..survey["disks"].as_array().unwrap().len();
    let storage_of = |disk: usize| survey["disks"][disk]["storage"].as_str().unwrap();
    let steps: Vec<&str> = fact.split('/').skip(1).collect();
    let disks: Vec<usize> = match steps[..] {
        ["disks", disk, ..] => vec![disk.parse().unwrap()],
        ["clusters", cluster, ..] => {
            let cluster = json!(cluster.parse::<usize>().unwrap());
            all_disks
                .filter(|disk| survey["storages"][storage_of(*disk)]["cluster"] == cluster)
                .collect()
        }
        _ => all_disks.collect(),
    };
    let skipped = match steps[..] {
        ["clusters", _] => {
            let image = |disk| self::effects(survey, &format!("/disks/{disk}/reading"), failure);
            effects.extend(disks.iter().flat_map(image));
            "disk/linked_device disk/file_at_link storage/caps storage/device_fsid \
                node/mapping_users node/rbd_release"
        }
        ["disks", _, "reading"] => {
            "disk/unwatched_for disk/lost_data_pool disk/mirror_daemons disk/manager \
                disk/lock_owner disk/own_run disk/map_options storage/may_write node/whereabouts"
        }
        [.., "found", "watchers"] => {
            "disk/unwatched_for disk/mirror_daemons disk/manager disk/lock_owner disk/own_run \
                node/whereabouts"
        }
        [.., "found", "lock"] => "disk/lock_owner",
        [.., "health"] => "storage/may_write disk/reading/found/data_pool/known/writable",
        [.., "blocklist"] => "disk/map_options node/rbd_release",
        [.., "mappings"] => {
            "disk/unwatched_for disk/map_options node/mapping_users node/rbd_release"
        }
        [.., "running"] => "node/qemu",
        _ => "",
    };
    for (disk, skipped) in
        disks.iter().flat_map(|disk| repeat(disk).zip(skipped.split_whitespace()))
    {
        effects.push(match skipped.split_once('/').unwrap() {
            ("disk", name) => (format!("/disks/{disk}/{name}"), Value::Null),
            ("storage", name) => (format!("/storages/{}/{name}", storage_of(*disk)), Value::Null),
            (_, name @ ("mapping_users" | "whereabouts")) => (format!("/node/{name}"), json!({})),
            (_, name) => (format!("/node/{name}"), Value::Null),
        });
    }
    effects
}

fn changed(survey: &Value, effects: &[(String, Value)]) -> Value {
    let mut survey = survey.clone();
    for (pointer, value) in effects {
        let (parent, name) = pointer.rsplit_once('/').unwrap();
        match survey.pointer_mut(parent) {
            Some(Value::Array(list)) => list[name.parse::<usize>().unwrap()] = value.clone(),
            Some(parent) => parent[name] = value.clone(),
            None => {}
        }
    }
    survey
}

fn late() -> Value {
    json!({ "origin": "late", "what": "read it", "message": "it took too long" })
}

#[test]
fn every_reason_goes_with_its_cause() {
    let mut gone: BTreeSet<Code> = BTreeSet::new();
    for Refusal { name, policy, reasons, survey, healthy } in refusals() {
        assert_eq!(reasons_after(&[&survey, &healthy], &policy), [].into(), "{name}");
        gone.extend(reasons);
    }
    let can_stop = Code::all().filter(|code| code.severity() >= Severity::Blocker);
    let missing: Vec<Code> =
        can_stop.filter(|code| !gone.contains(code) && !OF_A_REHEARSAL.contains(code)).collect();
    assert_eq!(missing, [], "no case of these stops a start");
}

/// A fact is unrelated if it has the same value as for a healthy guest, or the case lacks it.
#[test]
fn an_unrelated_fact_that_cannot_be_read_keeps_no_reason() {
    let (mut pairs, mut stuck) = (0, Vec::new());
    for Refusal { name, policy, survey, healthy, .. } in refusals().into_iter().step_by(stride()) {
        for fact in facts(&healthy, "") {
            let effects = effects(&healthy, &fact, &late());
            let is_unrelated = |(pointer, _): &(String, Value)| {
                survey.pointer(pointer).is_none_or(|then| Some(then) == healthy.pointer(pointer))
            };
            // Only a retry shows whether a change still fails, and a retry needs a readable image.
            let prevents_try = survey.get("history").is_some()
                && effects.iter().any(|(pointer, _)| pointer.ends_with("/reading"));
            if prevents_try || !effects.iter().all(is_unrelated) {
                continue;
            }
            pairs += 1;
            let reasons = reasons_after(&[&survey, &changed(&healthy, &effects)], &policy);
            if !reasons.is_empty() {
                stuck.push(format!("{name}, without {fact}: {reasons:?}"));
            }
        }
    }
    println!("{} of {pairs} refusals outlive their cause", stuck.len());
    assert!(stuck.is_empty(), "{:#?}", &stuck[..stuck.len().min(40)]);
    assert!(pairs > 3000 / stride(), "{pairs}");
}

/// Makes each fact unreadable in turn, including the one behind the reason, and then all at once.
#[test]
fn a_reason_stands_while_its_cause_cannot_be_read() {
    let (mut pairs, mut by_earlier_reading, mut forgotten) = (0, 0, Vec::new());
    for Refusal { name, policy, reasons, survey, .. } in refusals().into_iter().step_by(stride()) {
        let without = |fact: String| (effects(&survey, &fact, &late()), fact);
        let mut failures: Vec<_> = facts(&survey, "").into_iter().map(without).collect();
        let all = failures.iter().rev().flat_map(|(effects, _)| effects.clone()).collect();
        failures.push((all, "any fact".to_owned()));
        for (effects, fact) in failures {
            let unread = changed(&survey, &effects);
            pairs += 1;
            if reasons_after(&[&unread], &policy).is_superset(&reasons) {
                continue;
            }
            by_earlier_reading += 1;
            let left = reasons_after(&[&survey, &unread, &unread], &policy);
            if !left.is_superset(&reasons) {
                forgotten.push(format!("{name}, without {fact}: {left:?} of {reasons:?}"));
            }
        }
    }
    println!(
        "{} reasons are forgotten; {by_earlier_reading} of {pairs} need the earlier reading",
        forgotten.len()
    );
    assert!(forgotten.is_empty(), "{forgotten:#?}");
    assert!(by_earlier_reading > 200 / stride(), "{by_earlier_reading}");
}

#[test]
fn a_locks_owner_is_alive_until_a_search_shows_otherwise_or_the_lock_has_another() {
    let case = refusals().into_iter().find(|refusal| refusal.name == "lock-owner-alive");
    let Refusal { policy, survey: alive, .. } = case.unwrap();
    let with = |survey: &Value, pointer: &str, value| {
        changed(survey, &[(format!("/disks/1/{pointer}"), value)])
    };
    let failed = with(&alive, "lock_owner", failed_search());
    let gone = with(&failed, "lock_owner/unread", json!([]));
    let another =
        with(&failed, "reading/found/lock/known/lockers/0/address", json!("10.0.0.9:0/9"));
    let stands =
        |surveys: &[&Value]| reasons_after(surveys, &policy).contains(&Code::LockOwnerAlive);
    assert!(stands(&[&alive, &failed, &failed]));
    assert!(!stands(&[&alive, &failed, &gone]));
    assert!(!stands(&[&alive, &another]));
}

/// Each check of a waiting hook begins with an empty history.
#[test]
fn a_failed_change_stands_while_its_image_cannot_be_read() {
    let mut failed = refusals();
    failed.retain(|refusal| refusal.survey.get("history").is_some());
    assert!(failed.len() > 5);
    for Refusal { name, policy, reasons, survey, .. } in failed {
        let mut unread = changed(&survey, &effects(&survey, "/clusters/0", &late()));
        unread["history"] = json!([]);
        assert_eq!(reasons_after(&[&survey, &unread, &unread], &policy), reasons, "{name}");
    }
}

#[test]
fn an_earlier_reading_justifies_no_change() {
    let (mut repairable, mut planned) = (0, Vec::new());
    for Refusal { name, policy, survey, .. } in refusals() {
        let first = Survey::deserialize(&survey).unwrap();
        if plan(&diagnose(&first, &policy), &policy).is_empty() {
            continue;
        }
        repairable += 1;
        for fact in facts(&survey, "") {
            let unread = changed(&survey, &effects(&survey, &fact, &late()));
            let unread = Survey::deserialize(&unread).unwrap();
            let mut standing = EarlierReasons::default();
            standing.judge(&first, &policy);
            let actions = plan(&standing.judge(&unread, &policy), &policy);
            let justified = plan(&diagnose(&unread, &policy), &policy);
            if !actions.iter().all(|action| justified.contains(action)) {
                planned.push(format!("{name}, without {fact}"));
            }
        }
    }
    assert!(planned.is_empty(), "{} plans: {planned:#?}", planned.len());
    assert!(repairable > 5, "{repairable}");
}

/// Replaces every reading with one that failed on our side.
fn fail_all(value: &mut Value) {
    match value {
        // A host name that does not resolve is also `unknown`, but it is not a reading.
        Value::Object(fields) if fields.get("unknown").is_some_and(Value::is_string) => {}
        Value::Object(fields) if fields.contains_key("known") || fields.contains_key("unknown") => {
            *value = json!({ "unknown": { "origin": "own", "what": "read it", "errno": 12,
                "message": "Cannot allocate memory" } });
        }
        Value::Object(fields) => {
            for (name, field) in fields {
                if name == "reading" && !field.is_null() {
                    *field = json!({ "known": null });
                }
                fail_all(field);
            }
        }
        Value::Array(values) => values.iter_mut().for_each(fail_all),
        _ => {}
    }
}

/// A fault on our side must not count as a reason to refuse, or as an unresponsive cluster.
#[test]
fn what_could_not_be_read_stops_no_start() {
    let mut stopped: Vec<(String, Code)> = Vec::new();
    for case in cases() {
        let mut unread = serde_json::to_value(case.survey(&base())).unwrap();
        fail_all(&mut unread);
        let unread: Survey = serde_json::from_value(unread).unwrap();
        let findings = diagnose(&unread, &case.policy(&unread));
        let stopping =
            findings.iter().filter(|finding| finding.stops()).map(|finding| finding.code);
        for code in stopping.filter(|code| !BY_FILES.contains(code)) {
            stopped.push((case.name.clone(), code));
        }
    }
    assert_eq!(stopped, []);
}
