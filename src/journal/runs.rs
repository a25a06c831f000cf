//! Groups the journal's records by run. No I/O.

use crate::facts::guest_identity::GuestIdentity;
use crate::facts::run_id::RunId;
use crate::journal::{Intent, JournalRecord, RecordPhase};
use crate::rbd::action::{Action, ActionResult};
use serde_json::Value;
use std::collections::BTreeMap;

/// One run of the tool on one guest.
#[derive(Debug, Clone, PartialEq)]
pub struct JournaledRun {
    /// The run's name: when it began, and its process.
    pub run: RunId,
    /// When it made its first change, in seconds since 1970.
    pub at: u64,
    pub guest: Option<u32>,
    /// Distinguishes the guest from others with the same VMID, as far as the journal recorded it.
    pub identity: GuestIdentity,
    /// The run that it undid.
    pub undoes: Option<RunId>,
    /// In the order in which they were begun.
    pub changes: Vec<JournaledChange>,
}

#[derive(Debug, Clone, PartialEq)]
pub struct JournaledChange {
    /// The image, `pool/image` or `pool/namespace/image`.
    pub image: Option<String>,
    pub recorded: Value,
    /// The command, as it could be pasted.
    pub command: Option<String>,
    /// The previous features, flags and lock of the image.
    pub before: Value,
    /// The result, or null if no outcome was recorded.
    pub result: Value,
    pub duration_ms: Option<u64>,
    /// When it was begun, in seconds since 1970.
    pub at: u64,
    pub state: ChangeState,
}

/// How far a change came.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChangeState {
    /// Its outcome was recorded.
    Ended,
    /// Its process is still running.
    UnderWay,
    /// Its process is gone and has recorded no outcome: it may have been made or not.
    Interrupted,
}

/// Which runs to show.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RunFilter {
    pub guest: Option<u32>,
    /// Changes of this image: `pool/image`, `pool/namespace/image`, or its name in any pool.
    pub image: Option<String>,
    /// Runs since this time, in seconds since 1970.
    pub since: Option<u64>,
}

impl JournaledChange {
    /// What was changed; `None` where another version recorded something unknown to this one.
    pub fn action(&self) -> Option<Action> {
        serde_json::from_value(self.recorded.clone()).ok()
    }

    /// Returns the result, if it was recorded and this version can parse it.
    pub fn outcome(&self) -> Option<ActionResult> {
        serde_json::from_value(self.result.clone()).ok()
    }
}

/// The runs of these records, oldest first. `alive` says whether a run's process is still at work.
pub fn runs(records: &[JournalRecord], alive: &dyn Fn(&RunId) -> bool) -> Vec<JournaledRun> {
    // The first and last record of each change; the outcome is both if the intent was rotated away.
    let mut changes: BTreeMap<(&RunId, u32), (&JournalRecord, &JournalRecord)> = BTreeMap::new();
    for record in records {
        changes.entry((&record.run, record.step)).or_insert((record, record)).1 = record;
    }
    let mut runs: Vec<JournaledRun> = Vec::new();
    for (first, last) in changes.into_values() {
        let change = journaled(first, last, alive);
        match runs.last_mut().filter(|run| run.run == first.run) {
            Some(run) => run.changes.push(change),
            None => runs.push(JournaledRun {
                run: first.run.clone(),
                at: first.at,
                guest: first.change.guest,
                identity: GuestIdentity {
                    uid: first.change.guest_uid.clone(),
                    uuid: first.change.guest_uuid.clone(),
                },
                undoes: first.change.undoes.clone(),
                changes: vec![change],
            }),
        }
    }
    runs.sort_by(|a, b| (a.at, &a.run).cmp(&(b.at, &b.run)));
    runs
}

fn journaled(
    first: &JournalRecord,
    last: &JournalRecord,
    alive: &dyn Fn(&RunId) -> bool,
) -> JournaledChange {
    let Intent { action, image, before, command, .. } = first.change.clone();
    JournaledChange {
        image,
        recorded: action,
        command,
        before,
        result: last.result.clone(),
        duration_ms: last.duration_ms,
        at: first.at,
        state: match last.phase {
            RecordPhase::Outcome => ChangeState::Ended,
            RecordPhase::Intent if alive(&first.run) => ChangeState::UnderWay,
            RecordPhase::Intent => ChangeState::Interrupted,
        },
    }
}

impl RunFilter {
    /// Returns the matching runs, each with only its matching changes.
    pub fn apply(&self, mut runs: Vec<JournaledRun>) -> Vec<JournaledRun> {
        let is_of =
            |image: &String, spec: &str| image == spec || image.rsplit('/').next() == Some(spec);
        if let Some(spec) = &self.image {
            let is_meant = |change: &JournaledChange| {
                change.image.as_ref().is_some_and(|image| is_of(image, spec))
            };
            runs.iter_mut().for_each(|run| run.changes.retain(is_meant));
        }
        runs.retain(|run| {
            self.guest.is_none_or(|guest| run.guest == Some(guest))
                && self.since.is_none_or(|since| run.at >= since)
                && !run.changes.is_empty()
        });
        runs
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::journal::SCHEMA;
    use serde_json::json;

    fn record(run: &str, step: u32, at: u64, phase: RecordPhase) -> JournalRecord {
        JournalRecord {
            schema: SCHEMA,
            run: RunId(run.into()),
            step,
            at,
            phase,
            change: Intent {
                guest: Some(516),
                image: Some(format!("rbd/ns/disk-{step}")),
                ..Intent::default()
            },
            result: if phase == RecordPhase::Outcome {
                json!({"result": "done"})
            } else {
                Value::Null
            },
            duration_ms: (phase == RecordPhase::Outcome).then_some(5),
        }
    }

    type Told = (String, Vec<(u64, ChangeState, bool)>);

    fn told(records: &[JournalRecord], alive: bool) -> Vec<Told> {
        let change = |c: &JournaledChange| (c.at, c.state, c.result.is_null());
        runs(records, &|_| alive)
            .iter()
            .map(|run| (run.run.0.clone(), run.changes.iter().map(change).collect()))
            .collect()
    }

    #[test]
    fn records_of_runs_that_overlap_are_told_apart_oldest_run_first() {
        let records = [
            record("b", 7, 20, RecordPhase::Intent),
            record("a", 1, 10, RecordPhase::Intent),
            record("a", 1, 11, RecordPhase::Outcome),
            record("b", 7, 21, RecordPhase::Outcome),
            record("a", 2, 22, RecordPhase::Intent),
        ];
        let a = vec![(10, ChangeState::Ended, false), (22, ChangeState::Interrupted, true)];
        let b = vec![(20, ChangeState::Ended, false)];
        assert_eq!(told(&records, false), [("a".into(), a), ("b".into(), b)]);
        assert_eq!(told(&records, true)[0].1[1], (22, ChangeState::UnderWay, true));
    }

    #[test]
    fn an_outcome_whose_intent_was_rotated_away_is_told() {
        let records = [record("a", 1, 11, RecordPhase::Outcome)];
        assert_eq!(told(&records, false), [("a".into(), vec![(11, ChangeState::Ended, false)])]);
    }

    #[test]
    fn a_filter_keeps_what_is_asked_for() {
        let records = [("a", 1, 10), ("a", 2, 11), ("b", 3, 20)];
        let records = records.map(|(run, step, at)| record(run, step, at, RecordPhase::Intent));
        let count = |filter: RunFilter| {
            let kept = filter.apply(runs(&records, &|_| false));
            kept.iter().map(|run| run.changes.len()).collect::<Vec<_>>()
        };
        assert_eq!(count(RunFilter::default()), [2, 1]);
        assert_eq!(count(RunFilter { since: Some(11), ..RunFilter::default() }), [1]);
        assert_eq!(count(RunFilter { guest: Some(7), ..RunFilter::default() }), [0; 0]);
        let of_image = |name: &str| RunFilter { image: Some(name.into()), ..RunFilter::default() };
        for image in ["rbd/ns/disk-2", "disk-2"] {
            assert_eq!(count(of_image(image)), [1], "{image}");
        }
        assert_eq!(count(of_image("rbd/disk-2")), [0; 0]);
    }
}
