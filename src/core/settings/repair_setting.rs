//! Works out which edit of the settings gives one guest `mode: repair`.

use crate::rbd::findings::Advice;
use crate::settings::{CLUSTER_FILE, Mode, Settings};
use std::collections::BTreeSet;

/// Where `mode: repair` has to be written for it to apply to all disks of one guest.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RepairSetting {
    edit: SettingsEdit,
    /// The guest's storages that have `mode: off`, which the guest's own mode overrides.
    storages_off: BTreeSet<String>,
}

/// A `place` is a file, with the line if that is known.
#[derive(Debug, Clone, PartialEq, Eq)]
enum SettingsEdit {
    /// A file may have any number of `guests` lines, even for the same guest.
    AddLine { file: String },
    /// Another line would not help: of two modes for one guest, the more cautious one counts.
    ChangeMode { place: String },
    /// No mode allows repairs while a mistake forbids changes.
    CorrectMistake { place: String },
}

impl Default for SettingsEdit {
    fn default() -> Self {
        Self::AddLine { file: CLUSTER_FILE.to_owned() }
    }
}

impl SettingsEdit {
    /// Chooses the last file that keeps one of the guest's disks from being repaired, because no
    /// line in an earlier file can override it.
    fn of(settings: &Settings, vmid: u32, storages: &[&str]) -> Self {
        let mut origins = Vec::new();
        for storage in storages {
            if let Some(problem) = settings.forbidding_problem(vmid, Some(storage)) {
                return Self::CorrectMistake { place: problem.place() };
            }
            if settings.mode_of(vmid, Some(storage)) != Mode::Repair {
                origins.extend(settings.origin_of_mode(vmid, Some(storage)));
            }
        }
        for layer in settings.layers.iter().rev() {
            let Some(origin) = origins.iter().find(|it| it.file == layer.source.file) else {
                continue;
            };
            if layer.guests.get(&vmid).is_some_and(|keys| keys.disk.mode.is_some()) {
                return Self::ChangeMode { place: origin.to_string() };
            }
            return Self::AddLine { file: origin.file.clone() };
        }
        Self::default()
    }
}

impl RepairSetting {
    pub fn of(settings: &Settings, vmid: u32, storages: &[&str]) -> Self {
        let mut storages_off = BTreeSet::new();
        for storage in storages {
            // VMID 0 stands for a guest without a section of its own.
            if settings.mode_of(0, Some(storage)) == Mode::Off {
                storages_off.insert((*storage).to_owned());
            }
        }
        Self { edit: SettingsEdit::of(settings, vmid, storages), storages_off }
    }

    pub fn advice(&self, vmid: u32) -> Advice {
        let vmid = vmid.to_string();
        let allow = match self.edit.clone() {
            SettingsEdit::AddLine { file } => Advice::AllowRepairs { vmid, file },
            SettingsEdit::ChangeMode { place } => Advice::AllowRepairsInSection { vmid, place },
            SettingsEdit::CorrectMistake { place } => {
                return Advice::CorrectSettingsFirst { place };
            }
        };
        if self.storages_off.is_empty() {
            return allow;
        }
        let storages = Vec::from_iter(self.storages_off.iter().cloned()).join(", ");
        Advice::AllowRepairsDespiteOff { allow: allow.text(), storages }
    }
}
