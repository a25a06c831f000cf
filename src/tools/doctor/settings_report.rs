//! What `doctor --settings` shows: the settings that apply, and where each comes from.

use crate::base::plain::plain;
use crate::report::json::SCHEMA;
use crate::report::layout::hanging;
use crate::report::text::table;
use crate::settings::origin::AppliedSetting;
use crate::settings::{Concerns, Problem, Settings};
use serde_json::{Value, json};

/// The settings on one node, for all guests or for one.
pub struct SettingsReport {
    heading: String,
    /// The first has every setting; each of the others only those that differ from it.
    sections: Vec<SettingsSection>,
    problems: Vec<Problem>,
}

struct SettingsSection {
    vmid: Option<u32>,
    storage: Option<String>,
    settings: Vec<AppliedSetting>,
}

impl SettingsReport {
    /// Reports the general settings, and those of each storage and guest that the files mention.
    pub fn general(settings: &Settings, node: &str) -> Self {
        let sections = settings.sections().into_iter().map(|concerns| match concerns {
            Concerns::All => (None, None),
            Concerns::Storage(id) => (None, Some(id)),
            Concerns::Guest(vmid) => (Some(vmid), None),
        });
        Self {
            heading: format!("Settings on {node}:"),
            sections: resolve(settings, None, sections),
            problems: settings.problems().to_vec(),
        }
    }

    /// Reports the settings for a guest with disks on these storages. `name` is its display name.
    pub fn of_guest(
        settings: &Settings,
        node: &str,
        vmid: u32,
        name: &str,
        storages: &[&str],
    ) -> Self {
        let sections = storages.iter().map(|id| (Some(vmid), Some((*id).to_owned())));
        Self {
            heading: format!("Settings for {name}, when it starts on {node}:"),
            sections: resolve(settings, Some(vmid), sections),
            problems: settings.problems_of(vmid, storages),
        }
    }

    pub fn text(&self, width: Option<usize>) -> String {
        let row = |setting: &AppliedSetting| {
            let origin = setting.origin.as_ref().map_or("built in".to_owned(), ToString::to_string);
            vec![format!("{}: {}", setting.name, setting.value), origin]
        };
        let mut parts = Vec::new();
        for (index, section) in self.sections.iter().enumerate() {
            let heading = match (&section.storage, section.vmid) {
                (Some(storage), _) => format!("Different for disks on the storage {storage}:"),
                (None, Some(vmid)) if index > 0 => format!("Different for guest {vmid}:"),
                (None, _) => self.heading.clone(),
            };
            let rows = table(section.settings.iter().map(row).collect(), width);
            parts.push(format!("{}\n{rows}", hanging("", &plain(&heading), width)));
        }
        if !self.problems.is_empty() {
            let line = |it: &Problem| hanging("  ", &plain(&it.to_string()), width) + "\n";
            parts
                .push(format!("Mistakes:\n{}", self.problems.iter().map(line).collect::<String>()));
        }
        parts.join("\n")
    }

    /// `{"schema": 1, "settings": [...], "problems": [...]}`.
    pub fn json(&self) -> Value {
        let mut settings = Vec::new();
        for SettingsSection { vmid, storage, settings: applied } in &self.sections {
            settings.extend(applied.iter().map(|AppliedSetting { name, value, origin }| {
                let origin = origin.as_ref();
                json!({
                    "guest": vmid, "storage": storage, "name": name, "value": value,
                    "file": origin.map(|origin| &origin.file),
                    "line": origin.and_then(|origin| origin.line),
                    "remark": origin.and_then(|origin| origin.remark),
                })
            }));
        }
        let problems: Vec<String> = self.problems.iter().map(ToString::to_string).collect();
        json!({ "schema": SCHEMA, "settings": settings, "problems": problems })
    }
}

/// Returns all settings for `vmid` (or the general ones), then the differences for each of
/// `others`.
fn resolve(
    settings: &Settings,
    vmid: Option<u32>,
    others: impl Iterator<Item = (Option<u32>, Option<String>)>,
) -> Vec<SettingsSection> {
    let all = settings.applied(vmid.unwrap_or(0), None);
    let mut sections = vec![SettingsSection { vmid, storage: None, settings: all.clone() }];
    for (vmid, storage) in others {
        let mut differing = settings.applied(vmid.unwrap_or(0), storage.as_deref());
        differing.retain(|setting| !all.contains(setting));
        if !differing.is_empty() {
            sections.push(SettingsSection { vmid, storage, settings: differing });
        }
    }
    sections
}
