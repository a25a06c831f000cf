//! The JSON output of `check`, `repair` and `disks`. Field names are stable within a schema
//! version.

use crate::base::plain::is_hidden;
use crate::facts::ceph::image::{ImageFacts, ImageReading, Parent};
use crate::facts::pve::guest::{Disk, Guest};
use crate::facts::survey::DiskFacts;
use crate::plan::assessment::GuestReport;
use crate::rbd::action::ActionReport;
use serde_json::{Value, json};

pub const SCHEMA: u32 = 1;

/// Pretty-prints JSON. Characters that could affect a terminal occur only in strings, and are
/// escaped as `\uXXXX`. JSON itself requires that only for the first 32 code points.
pub fn printed(value: &Value) -> String {
    shown(&format!("{value:#}"))
}

/// Like `printed`, but on one line.
pub fn in_one_line(value: &Value) -> String {
    shown(&value.to_string())
}

fn shown(json: &str) -> String {
    let shown = |c: char| match c {
        c if c != '\n' && is_hidden(c) => format!("\\u{:04x}", u32::from(c)),
        c => c.to_string(),
    };
    json.chars().map(shown).collect()
}

/// A guest's report, as `check --json` prints it (`docs/report.schema.json`).
pub fn guest(report: &GuestReport) -> Value {
    let survey = &report.survey;
    json!({
        "schema": SCHEMA,
        "guest": {
            "vmid": survey.guest.vmid,
            "kind": survey.guest.kind,
            "name": survey.guest.name,
            "node": survey.guest.node,
            "this_node": survey.node.name,
            "running": survey.node.running.known(),
            "lock": survey.guest.lock,
            "template": survey.guest.template,
        },
        "verdict": report.reported_verdict(),
        "disks": survey.disks.iter().map(disk_facts).collect::<Vec<_>>(),
        "findings": report.findings,
        "actions": report.actions.iter().map(action).collect::<Vec<_>>(),
    })
}

pub fn guests(reports: &[GuestReport]) -> Value {
    json!({ "schema": SCHEMA, "guests": reports.iter().map(guest).collect::<Vec<_>>() })
}

/// Returns the JSON name of a fieldless enum variant.
pub fn word(value: &impl serde::Serialize) -> String {
    json!(value).as_str().unwrap_or_default().to_owned()
}

/// Returns a disk together with its image's state in Ceph.
fn disk_facts(facts: &DiskFacts) -> Value {
    let mut value = disk(&facts.disk);
    let (state, image, error) = match &facts.reading {
        None => ("none", None, None),
        Some(ImageReading::Found(image)) => ("found", Some(image), None),
        // `image-missing` means that the pool has no image of this name. The trash gets its own
        // field, and a lost name or a pool that cannot hold images is reported as a finding.
        Some(
            ImageReading::ImageMissing
            | ImageReading::NameLost(_)
            | ImageReading::InTrash(_)
            | ImageReading::PoolErasureCoded,
        ) => ("image-missing", None, None),
        Some(ImageReading::PoolMissing) => ("pool-missing", None, None),
        Some(ImageReading::NamespaceMissing) => ("namespace-missing", None, None),
        Some(ImageReading::ParentMissing(failure)) => ("parent-missing", None, Some(failure)),
        Some(ImageReading::Unknown(failure)) => ("unknown", None, Some(failure)),
    };
    value["state"] = json!(state);
    value["in_trash"] = json!(matches!(facts.reading, Some(ImageReading::InTrash(_))));
    value["error"] = json!(error.map(ToString::to_string));
    value["facts"] = image.map_or(Value::Null, |facts| image_facts(facts));
    value["features"] = value["facts"]["features"].clone();
    value["shared_with"] = json!(facts.shared_with);
    value
}

/// An image's facts; what could not be read is null, and a finding says why.
fn image_facts(facts: &ImageFacts) -> Value {
    // The schema allows no additional fields in a parent.
    let parent = |parent: &Parent| json!(Parent { snapshots: None, ..parent.clone() });
    let parents = facts.parents.known().map(|all| all.iter().map(parent).collect::<Vec<_>>());
    json!({
        "id": facts.id,
        "format": facts.format,
        "size": facts.size,
        "object_size": facts.object_size,
        "objects": facts.objects,
        "features": facts.features,
        "op_features": facts.op_features.known(),
        "flags": facts.flags.known(),
        "snapshots": facts.snapshots.known(),
        "lock": facts.lock.known(),
        "watchers": facts.watchers.known(),
        "parents": parents,
        "mirroring": facts.mirroring.known(),
        "migration": facts.migration.known(),
    })
}

pub fn action(report: &ActionReport) -> Value {
    let action = &report.action;
    let mut value = json!(report.result);
    value["kernel_log"] = json!(report.kernel_log);
    value["storage"] = json!(action.target.storage);
    value["image"] = json!(action.target.spec.to_string());
    value["change"] = json!(action.change);
    value["command"] = json!(action.command_line());
    value
}

/// `disks --json`: the guest's disks as its config has them.
pub fn disks(guest: &Guest) -> Value {
    json!({
        "schema": SCHEMA,
        "vmid": guest.vmid,
        "kind": guest.kind,
        "node": guest.node,
        "name": guest.name,
        "disks": guest.disks.iter().map(disk).collect::<Vec<_>>(),
        "refusals": guest.refusals,
        "notes": guest.notes,
    })
}

fn disk(disk: &Disk) -> Value {
    let mut value = json!(disk);
    value["pve_drops"] = json!(disk.pve_drops.as_ref().map(|dropped| &dropped.why));
    // The schema allows no additional fields in a disk. Findings report problems with these.
    let left_out = ["named_size", "native_aio_cached", "split_by_qemu"];
    if let Some(fields) = value.as_object_mut() {
        fields.retain(|field, _| !left_out.contains(&field.as_str()));
    }
    value
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_printed_shows_everything_and_reads_back_the_same() {
        let value = json!({ "a\u{9b}": "b\u{7f}\n\u{1b}[2J\u{202e}\u{2066}\u{feff} ö" });
        let text = printed(&value);
        assert!(!text.chars().any(|c| c != '\n' && is_hidden(c)), "{text:?}");
        assert_eq!(text.lines().count(), 3);
        assert_eq!(serde_json::from_str::<Value>(&text).unwrap(), value);
    }
}
