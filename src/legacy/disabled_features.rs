//! Finds, in this node's journal, the features that a run of release 0.1.0 left disabled. Later
//! releases record them in the image metadata ([`crate::facts::ceph::image_meta`]).

use crate::facts::run_id::RunId;
use crate::journal::JournalRecord;
use crate::rbd::action::{Action, Change};
use crate::rbd::features::Features;
use crate::rbd::identity::ImageIdentity;

/// Returns the features that the last run to change an image's exclusive-lock disabled and did not
/// re-enable, provided that the image's features (`now`) are still as that run left them.
pub fn left_disabled(
    records: &[JournalRecord],
    image: ImageIdentity<'_>,
    now: Features,
) -> Option<(RunId, Features)> {
    let mut last = None;
    for record in records {
        let action = serde_json::from_value::<Action>(record.change.action.clone()).ok();
        let own = action.filter(|action| action.target.identity().is(image));
        let Some(Action { change, .. }) = own else { continue };
        match change {
            Change::DisableFeatures { features } if features.contains(Features::EXCLUSIVE_LOCK) => {
                // `undo` disables features permanently, so nothing is to be restored.
                let is_only_here =
                    record.change.undoes.is_none() && record.change.puts_back.is_none();
                last = is_only_here.then_some((record, features));
            }
            Change::EnableFeatures { features }
                if features.contains(Features::EXCLUSIVE_LOCK)
                    && record.result["result"] == "done" =>
            {
                last = None;
            }
            _ => {}
        }
    }
    let (record, features) = last?;
    let before: Features = serde_json::from_value(record.change.before["features"].clone()).ok()?;
    let back = before & features;
    let is_left = (before - features).set_by_hand() == now.set_by_hand();
    (back.contains(Features::EXCLUSIVE_LOCK) && is_left).then(|| (record.run.clone(), back))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::journal::{Intent, RecordPhase, SCHEMA};
    use serde_json::{Value, json};

    #[test]
    fn what_was_taken_off_and_not_put_back_is_known_until_somebody_changes_the_image() {
        let layering = Features::LAYERING;
        let set = Features::EXCLUSIVE_LOCK | Features::MAPS;
        let change = |step: u32, change: Change, phase: RecordPhase| {
            let target = json!({ "storage": "s", "fsid": "f", "id": "12ab", "rbd_arguments": [],
                "spec": { "pool": "rbd", "namespace": null, "image": "a" } });
            let mut action = json!(change);
            action["target"] = target;
            let before = json!({ "features": layering | set });
            JournalRecord {
                schema: SCHEMA,
                run: RunId("a".into()),
                step,
                at: 7,
                phase,
                change: Intent { action, before, ..Intent::default() },
                result: Value::Null,
                duration_ms: None,
            }
        };
        let off = |phase| change(0, Change::DisableFeatures { features: set }, phase);
        let on = |phase| change(1, Change::EnableFeatures { features: set }, phase);
        let image =
            |id| ImageIdentity { fsid: "f", pool: "rbd", namespace: None, name: "a", id: Some(id) };
        let found = |records: &[JournalRecord], id, now| {
            left_disabled(records, image(id), now).map(|(_, features)| features)
        };
        let (intent, outcome) = (RecordPhase::Intent, RecordPhase::Outcome);
        assert_eq!(found(&[off(intent)], "12ab", layering), Some(set), "killed at it");
        assert_eq!(found(&[off(intent), off(outcome)], "12ab", layering), Some(set));
        assert_eq!(found(&[off(outcome), on(intent)], "12ab", layering), Some(set));
        let failed = json!({ "result": "failed", "errno": 110, "message": "late" });
        let failed = JournalRecord { result: failed, ..on(outcome) };
        assert_eq!(found(&[off(outcome), on(intent), failed], "12ab", layering), Some(set));
        let done =
            JournalRecord { result: json!({ "result": "done", "duration_ms": 5 }), ..on(outcome) };
        let back = [off(outcome), on(intent), done];
        assert_eq!(found(&back, "12ab", layering), None, "taken off by somebody else");
        let cloned = layering | Features::OPERATIONS;
        assert_eq!(found(&[off(outcome)], "12ab", cloned), Some(set), "Ceph's own feature");
        assert_eq!(found(&[off(outcome)], "34cd", layering), None, "another image");
        let changed = layering | Features::DEEP_FLATTEN;
        assert_eq!(found(&[off(outcome)], "12ab", changed), None, "changed since");
        let mut undone = off(outcome);
        undone.change.undoes = Some(RunId("b".into()));
        assert_eq!(found(&[undone], "12ab", layering), None);
        let mut on_image = off(outcome);
        on_image.change.puts_back = Some(set);
        assert_eq!(found(&[on_image], "12ab", layering), None, "the image says it");
    }
}
