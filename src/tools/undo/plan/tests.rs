//! Tests of the plans for `undo`.

use crate::base::reading::{Failure, Reading};
use crate::facts::run_id::RunId;
use crate::journal::runs::runs;
use crate::journal::{Intent, JournalRecord, RecordPhase, SCHEMA};
use crate::legacy::rbd_id_mtime::RbdIdMtime;
use crate::rbd::action::Change;
use crate::rbd::features::Features;
use crate::samples::{of_example, sample_survey};
use crate::settings::Settings;
use crate::settings::policy::Policy;
use crate::tools::undo::plan::image_past::{self, ImageHistory};
use crate::tools::undo::plan::{UndoPlan, UndoVerdict, had_its_name};
use proptest::prelude::*;
use serde_json::{Value, json};
use std::assert_matches;

/// One step: enable or disable these features, on an image that has those, with this result.
type Step = (bool, u64, u64, Value);

fn past(steps: &[Step]) -> ImageHistory {
    image_past::image_pasts(&runs(&records_on("f", "12ab", steps), &|_| false)[0]).remove(0)
}

/// A run's records of an image of one name, in this cluster and of this id.
fn records_on(fsid: &str, id: &str, steps: &[Step]) -> Vec<JournalRecord> {
    let record = |number: usize, (on, features, before, result): &Step| JournalRecord {
        schema: SCHEMA,
        run: RunId("r".into()),
        step: u32::try_from(number).unwrap(),
        at: 0,
        phase: if result.is_null() { RecordPhase::Intent } else { RecordPhase::Outcome },
        change: Intent {
            action: json!({
                "target": { "storage": "s", "fsid": fsid, "id": id, "rbd_arguments": [],
                            "spec": { "pool": "rbd", "namespace": null, "image": "i" } },
                "change": if *on { "enable-features" } else { "disable-features" },
                "features": Features(*features),
            }),
            image: Some("rbd/i".into()),
            before: json!({ "features": Features(*before) }),
            ..Intent::default()
        },
        result: result.clone(),
        duration_ms: None,
    };
    steps.iter().enumerate().map(|(n, step)| record(n, step)).collect()
}

/// PVE bug 3969: two clusters, one name; and one name that was two images' one after the other.
#[test]
fn one_name_may_be_two_images_in_one_run() {
    let step = [(true, 0x1c, 0x1, done())];
    for (fsid, id, images) in [("f", "12ab", 1), ("g", "12ab", 2), ("f", "34cd", 2)] {
        let mut records = records_on("f", "12ab", &step);
        let others = records_on(fsid, id, &step).into_iter();
        records.extend(others.map(|record| JournalRecord { step: 7, ..record }));
        let run = runs(&records, &|_| false).remove(0);
        assert_eq!(
            (run.changes.len(), image_past::image_pasts(&run).len()),
            (2, images),
            "{fsid} {id}"
        );
    }
}

/// Release 0.1.0 wrote no ids into its journal.
#[test]
fn an_image_without_an_id_in_the_journal_is_the_one_that_had_the_name_before_the_run() {
    let given = |id: &str, at| Some(Reading::Known(RbdIdMtime { id: id.to_owned(), at }));
    for (given, same) in [
        (given("12ab", 99), true),
        (given("12ab", 100), false),
        (given("12ab", 101), false),
        (given("34cd", 99), false),
        (Some(Reading::Unknown(Failure::new("read", "no"))), false),
        (None, false),
    ] {
        assert_eq!(had_its_name(given.as_ref(), "12ab", 100).is_ok(), same, "{given:?}");
    }
}

fn done() -> Value {
    json!({ "result": "done", "duration_ms": 1 })
}

fn failed(errno: i32) -> Value {
    json!({ "result": "failed", "errno": errno, "message": "" })
}

#[test]
fn the_target_is_what_stood_before_in_what_the_run_changed() {
    let past = past(&[(false, 0x40, 0x45, done()), (true, 0x18, 0x5, done())]);
    let present = Features(0x1d);
    assert_eq!((past.touched, past.target(present)), (Features(0x58), Features(0x45)));
    for (there, on_the_way) in
        [(0x1d, true), (0x5, true), (0x45, true), (0xd, false), (0x5d, false)]
    {
        assert_eq!(past.changed_since(Features(there)).is_none(), on_the_way, "{there:#x}");
    }
    assert_eq!(past.changed_since(Features(0x4d)), Some((Features(0x40), Features(0x10))));
    let other = Features(0x13d);
    assert_eq!(past.changed_since(other), None, "what the run did not touch may change");
    assert_eq!(past.target(other), Features(0x165));
}

#[test]
fn a_change_that_failed_or_was_not_made_is_no_change() {
    for result in [
        failed(22),
        json!({ "result": "withheld", "why": "" }),
        json!({ "result": "busy", "why": "" }),
    ] {
        assert!(past(&[(true, 0x1c, 0x1, result)]).touched.is_empty());
    }
}

#[test]
fn of_a_change_that_may_have_been_made_the_image_tells() {
    for result in [Value::Null, failed(110)] {
        let past = past(&[(true, 0x1c, 0x1, result)]);
        assert_eq!(past.target(Features(0x1d)), Features(0x1));
        assert_eq!([0x1d, 0x1].map(|there| past.changed_since(Features(there))), [None, None]);
    }
}

#[test]
fn object_map_and_fast_diff_come_together() {
    assert_eq!(past(&[(true, 0x8, 0x5, done())]).touched, Features(0x18));
}

/// A set of changeable features that Ceph allows.
fn valid() -> impl Strategy<Value = u64> {
    prop_oneof![Just(0x0_u64), Just(0x4), Just(0x1c), Just(0x44), Just(0x5c)]
        .prop_map(|set| set | 1)
}

proptest! {
    /// Whatever two changes a run makes, undoing it leads over allowed sets back to where it began.
    #[test]
    fn undoing_leads_back_over_sets_that_ceph_allows(a in valid(), b in valid()) {
        let (goes, comes) = (a & !b, b & !a);
        let mut steps = vec![(false, goes, a, done()), (true, comes, a & !goes, done())];
        steps.retain(|step| step.1 != 0);
        prop_assume!(!steps.is_empty());
        let past = past(&steps);
        let target = past.target(Features(b));
        prop_assert_eq!(target, Features(a));
        prop_assert_eq!(past.changed_since(Features(b & a)), None);
        prop_assert!([0x1, 0x5, 0x1d, 0x45, 0x5d].contains(&(b & a)));
    }
}

/// The undo of a run that has turned on exclusive-lock and the object map of the example's scsi0.
struct Undo {
    records: Vec<JournalRecord>,
    survey: Value,
    policy: Policy,
}

impl Undo {
    fn new() -> Self {
        let action = of_example(Change::EnableFeatures { features: Features(0x1c) });
        let mut records = records_on("", "", &[(true, 0x1c, 0x21, done())]);
        records[0].change.image = Some(action.target.spec.to_string());
        records[0].change.action = json!(action);
        records[0].change.guest = Some(516);
        records[0].change.guest_uuid = Some("the first".into());
        let policy = Policy::new(Settings::default().for_guest(516, [""; 0]));
        let undo = Self { records, survey: json!(sample_survey()), policy };
        assert_matches!(undo.verdict(), UndoVerdict::Change(_), "{:?}", undo.verdict());
        undo
    }

    fn verdict(&self) -> UndoVerdict {
        let runs = &runs(&self.records, &|_| false);
        let plan = UndoPlan { run: &runs[0], runs, policy: &self.policy, names: &[] };
        plan.judge(&serde_json::from_value(self.survey.clone()).unwrap()).remove(0).verdict
    }

    #[track_caller]
    fn assert_refused(&self, words: &str) {
        let verdict = self.verdict();
        assert_matches!(&verdict, UndoVerdict::Refused(why) if why.contains(words));
    }
}

#[test]
fn a_later_guest_with_the_same_number_keeps_its_features() {
    let mut undo = Undo::new();
    undo.survey["guest"]["uuid"] = json!("the second");
    undo.assert_refused("a different guest now");
}

#[test]
fn another_image_with_the_same_name_keeps_its_features() {
    let mut undo = Undo::new();
    undo.survey["disks"][0]["reading"]["found"]["id"] = json!("34cd");
    undo.assert_refused("a different image now");
    let mut undo = Undo::new();
    undo.survey["clusters"][0]["known"]["fsid"] = json!("another");
    undo.assert_refused("another cluster now");
}

#[test]
fn an_image_that_proxmox_ve_no_longer_gives_the_guest_keeps_its_features() {
    let mut undo = Undo::new();
    undo.survey["disks"][0]["pve_drops"] = json!({ "why": "a bad size", "unknown_option": false });
    undo.assert_refused("a bad size");
}

#[test]
fn a_later_releases_run_is_not_undone_by_half() {
    let mut undo = Undo::new();
    let mut unknown = JournalRecord { step: 1, ..undo.records[0].clone() };
    unknown.change.action["change"] = json!("not-yet-invented");
    undo.records.push(unknown);
    undo.assert_refused("this version does not know");
}

#[test]
fn an_image_that_has_got_a_journal_since_keeps_its_exclusive_lock() {
    let mut undo = Undo::new();
    undo.survey["disks"][0]["reading"]["found"]["features"] = json!(Features(0x7d));
    undo.assert_refused("requires exclusive-lock");
}

#[test]
fn features_that_the_settings_protect_stay_on() {
    let mut undo = Undo::new();
    undo.policy.settings.general.change.features = false;
    undo.assert_refused("the settings do not allow it");
}
