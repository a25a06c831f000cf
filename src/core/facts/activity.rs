//! What shows that a person is at work on this node or in its cluster. All times are since the
//! boot.

use crate::base::reading::Reading;
use crate::facts::claims::PciDevice;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

/// One look at the node and its cluster.
#[derive(Debug, Clone)]
pub struct Activity {
    pub terminals: Reading<Vec<Terminal>>,
    /// The latest tasks that were begun through the web interface of any node.
    pub web_tasks: Reading<Vec<WebTask>>,
    /// All guests of the cluster.
    pub guests: Reading<BTreeMap<u32, Reading<GuestOutline>>>,
}

/// A terminal that belongs to a login to this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Terminal {
    /// Its name below /dev.
    pub name: String,
    pub times: TerminalTimes,
    /// [`TerminalTimes::accessed`] as a time since the boot. That is wrong if the clock has been
    /// stepped since.
    pub last_input: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TerminalTimes {
    /// When its oldest process started.
    pub login: Duration,
    /// When its device was created or given to the user (ctime), since 1970.
    pub changed: Duration,
    /// When a program last read input from it (atime), since 1970. The kernel moves that in steps
    /// of 8 s (`tty_update_time`).
    pub accessed: Duration,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WebTask {
    pub upid: String,
    pub user: String,
    pub node: String,
    /// By the clock of its node. That is in the future if this node's clock is behind.
    pub begun: Duration,
}

/// What a guest has according to the current and the pending section of its config.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuestOutline {
    pub node: String,
    /// Whether it starts at boot, or HA is asked to run it.
    pub starts_unattended: bool,
    pub drives: Vec<NamedDrive>,
    pub pci_devices: Vec<PciDevice>,
}

/// A drive of a VM, or a mount point or device of a container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamedDrive {
    /// The config key: `scsi1`, `mp0`, `dev0`.
    pub key: String,
    /// Like [`crate::facts::claims::WrittenDisk::volume`], and `cdrom` for any CD drive. `None` if
    /// Proxmox VE has yet to create the volume.
    pub volume: Option<String>,
}

impl GuestOutline {
    pub fn has_volume(&self, volume: &str) -> bool {
        self.drives.iter().any(|drive| drive.volume.as_deref() == Some(volume))
    }

    /// Returns a drive that the guest did not have `earlier`.
    pub fn new_drive(&self, earlier: &Self) -> Option<&NamedDrive> {
        self.drives.iter().find(|drive| !self.was_there(drive, earlier))
    }

    fn was_there(&self, drive: &NamedDrive, earlier: &Self) -> bool {
        if drive.volume.as_ref().is_some_and(|volume| earlier.has_volume(volume)) {
            return true;
        }
        // Proxmox VE names a volume when it creates it, and when a migration copies it. Scripts
        // correct the path of a container's device, because a USB device's changes with each boot.
        let may_be_renamed = self.node != earlier.node || drive.key.starts_with("dev");
        let mut in_same_slot = earlier.drives.iter().filter(|old| old.key == drive.key);
        in_same_slot.any(|old| old.volume.is_none() || may_be_renamed)
    }
}
