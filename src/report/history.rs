//! Formats the journaled runs (`history`) as text and JSON.

use crate::base::dates;
use crate::base::plain::plain;
use crate::facts::guest_identity::GuestIdentity;
use crate::journal::runs::{ChangeState, JournaledChange, JournaledRun};
use crate::rbd::action::ActionResult;
use crate::rbd::features::Features;
use crate::rbd::identity::Same;
use crate::report::json::SCHEMA;
use crate::report::layout::hanging;
use crate::report::text::count;
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// The identities of the existing guests, by VMID.
pub type GuestIdentities = BTreeMap<u32, GuestIdentity>;

/// Whether a run was for the guest that has its VMID now. `Unknown` if there is no such guest.
fn is_of_present(run: &JournaledRun, guests: &GuestIdentities) -> Same {
    let present = run.guest.and_then(|vmid| guests.get(&vmid));
    present.map_or(Same::Unknown, |present| present.same(&run.identity))
}

/// One block per run, oldest first.
pub fn history_text(
    runs: &[JournaledRun],
    guests: &GuestIdentities,
    width: Option<usize>,
) -> String {
    runs.iter().map(|run| block(run, guests, width)).collect::<Vec<_>>().join("\n")
}

fn block(run: &JournaledRun, guests: &GuestIdentities, width: Option<usize>) -> String {
    let changes = count(run.changes.len(), "change");
    let guest = run.guest.map(|vmid| match is_of_present(run, guests) {
        Same::No => format!(" for an earlier guest with the VMID {vmid}"),
        Same::Yes | Same::Unknown => format!(" for guest {vmid}"),
    });
    let guest = guest.unwrap_or_default();
    let undoes = run.undoes.as_ref().map_or_default(|undone| format!(", undo of {undone}"));
    let title = format!("{}: {changes}{guest}, {}{undoes}", run.run, dates::shown(run.at));
    let lines = run.changes.iter().map(|change| hanging("  ", &plain(&line(change)), width) + "\n");
    hanging("", &plain(&title), width) + "\n" + &lines.collect::<String>()
}

/// Describes a change and its result.
fn line(change: &JournaledChange) -> String {
    let description =
        match (change.action(), serde_json::from_value(change.recorded["features"].clone())) {
            (Some(action), _) => action.describe(),
            (None, Ok(features)) if change.recorded["change"] == "set-default-features" => {
                let features: Features = features;
                format!("give new images {features}")
            }
            _ => change
                .command
                .clone()
                .unwrap_or_else(|| "a change unknown to this version".to_owned()),
        };
    // The journal stores the duration next to the result, not inside it.
    let mut result = change.result.clone();
    if let Some(fields) = result.as_object_mut() {
        fields.entry("duration_ms").or_insert(json!(change.duration_ms.unwrap_or_default()));
    }
    match (change.state, serde_json::from_value::<ActionResult>(result)) {
        (ChangeState::UnderWay, _) => format!("under way: {description}"),
        (ChangeState::Interrupted, _) => format!("INTERRUPTED, possibly done: {description}"),
        (ChangeState::Ended, Ok(result)) => result.of(&description),
        (ChangeState::Ended, Err(_)) => {
            format!("ended in a way unknown to this version: {description}")
        }
    }
}

/// Returns the runs as JSON, oldest first: `{"schema": 1, "runs": [...]}`.
pub fn json(runs: &[JournaledRun], guests: &GuestIdentities) -> Value {
    let runs: Vec<Value> = runs.iter().map(|run| run_json(run, guests)).collect();
    json!({ "schema": SCHEMA, "runs": runs })
}

fn run_json(run: &JournaledRun, guests: &GuestIdentities) -> Value {
    let same_guest = match is_of_present(run, guests) {
        Same::Yes => Some(true),
        Same::No => Some(false),
        Same::Unknown => None,
    };
    json!({
        "run": run.run,
        "at": run.at,
        "guest": run.guest,
        "guest_uuid": run.identity.uuid,
        "guest_uid": run.identity.uid,
        "same_guest": same_guest,
        "changes": run.changes.iter().map(change_json).collect::<Vec<_>>(),
    })
}

/// `change` and `result` are objects as in the journal: `{"change": "enable-features", "features":
/// [...]}` and `{"result": "failed", "errno": 22, "message": ...}`; a change without an outcome has
/// null for a result.
fn change_json(change: &JournaledChange) -> Value {
    let mut changed = change.recorded.clone();
    // `image`, `fsid`, `image_id` and `command` already identify the image and how it is reached.
    let target =
        changed.as_object_mut().and_then(|fields| fields.remove("target")).unwrap_or_default();
    let mut result = change.result.clone();
    result.as_object_mut().map(|fields| fields.remove("duration_ms"));
    json!({
        "image": change.image,
        "fsid": target["fsid"],
        "image_id": target["id"],
        "change": changed,
        "command": change.command,
        "before": change.before,
        "result": result,
        "duration_ms": change.duration_ms,
        "at": change.at,
        "interrupted": change.state == ChangeState::Interrupted,
    })
}
