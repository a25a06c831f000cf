//! Decides which images get their map options back outside a repair
//! ([`crate::diagnose::kernel::maps_without_hook`]). No I/O.

use crate::base::reading::Reading;
use crate::diagnose::images::image::ImageCase;
use crate::diagnose::kernel::maps_without_hook::{is_left_over, restoration};
use crate::facts::pve::config_types::Kind;
use crate::facts::survey::{DiskFacts, Survey};
use crate::plan::change_source::ChangeSource;
use crate::plan::image_meta::disk_of;
use crate::rbd::action::Action;
use crate::settings::policy::Policy;

/// Why map options are restored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RestoreReason {
    /// The node boots, and the guest does not start with it.
    Boot,
    /// The guest has started. A VM maps nothing more before its next stop, while a container does
    /// when it reboots from inside.
    Started,
    /// An administrator takes the hook away, so nothing would restore them later.
    Detach,
}

/// Asks for the restoration of map options, and for no other change.
#[derive(Debug, Clone, Copy)]
pub struct Restoration<'a> {
    pub policy: &'a Policy,
    pub reason: RestoreReason,
}

impl Restoration<'_> {
    /// Returns the change for a disk that has our record.
    ///
    /// # Errors
    /// Why its map options stay as they are.
    pub fn of_disk(&self, survey: &Survey, disk: &DiskFacts) -> Result<Action, String> {
        let image = ImageCase::of(survey, self.policy, disk).ok_or("its image was not read")?;
        if self.reason != RestoreReason::Detach {
            self.policy.allow(&disk.disk.storage)?;
            let is_running_vm =
                survey.guest.kind == Kind::Qemu && survey.node.running == Reading::Known(true);
            let has_served = self.reason == RestoreReason::Started && is_running_vm;
            if !has_served && !is_left_over(survey, disk) {
                return Err("the image may still need noshare".to_owned());
            }
        }
        restoration(&image)
    }
}

impl ChangeSource for Restoration<'_> {
    fn wanted(&self, survey: &Survey) -> Vec<Action> {
        let mut actions: Vec<Action> = Vec::new();
        for action in survey.disks.iter().filter_map(|disk| self.of_disk(survey, disk).ok()) {
            // Two disks may name one image.
            if !actions.contains(&action) {
                actions.push(action);
            }
        }
        actions
    }

    fn why_not(&self, survey: &Survey, action: &Action) -> Option<String> {
        self.of_disk(survey, disk_of(survey, action)?).err()
    }
}
