//! Works out which edit of the settings gives one guest `mode: repair`.

use crate::rbd::findings::Advice;
use crate::settings::{CLUSTER_FILE, Mode, Settings};

/// Where `mode: repair` has to be written for it to apply to all disks of one guest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RepairSetting {
    file: String,
    section: ExistingSection,
}

/// What the file has already. A section that is written twice is reported as a mistake, and of two
/// modes for one guest, the more cautious one counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ExistingSection {
    None,
    Guests,
    ThisGuest,
}

impl Default for RepairSetting {
    fn default() -> Self {
        Self { file: CLUSTER_FILE.to_owned(), section: ExistingSection::None }
    }
}

impl RepairSetting {
    /// Chooses the last file that keeps one of the guest's disks from being repaired, because no
    /// line in an earlier file can override it.
    pub fn of(settings: &Settings, vmid: u32, storages: &[&str]) -> Self {
        let mut files = Vec::new();
        for storage in storages {
            if settings.mode_of(vmid, Some(storage)) != Mode::Repair {
                files.extend(settings.origin_of_mode(vmid, Some(storage)).map(|it| it.file));
            }
        }
        let layer = settings.layers.iter().rfind(|layer| files.contains(&layer.source.file));
        let Some(layer) = layer else { return Self::default() };
        let section = if layer.guests.contains_key(&vmid) {
            ExistingSection::ThisGuest
        } else if layer.guests.is_empty() {
            ExistingSection::None
        } else {
            ExistingSection::Guests
        };
        Self { file: layer.source.file.clone(), section }
    }

    pub fn advice(&self, vmid: u32) -> Advice {
        let vmid = vmid.to_string();
        let file = self.file.clone();
        match self.section {
            ExistingSection::None => Advice::AllowRepairs { vmid, file },
            ExistingSection::Guests => Advice::AllowRepairsUnderGuests { vmid, file },
            ExistingSection::ThisGuest => Advice::AllowRepairsInSection { vmid, file },
        }
    }
}
