//! A step of `rescue`: a disk of a paused VM gets a new device or a new librbd client.

use crate::facts::pve::block_graph::QemuDrive;
use crate::rbd::action::Target;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Swap {
    /// The disk, `scsi0`.
    pub key: String,
    /// `N` of the new `/dev/rbdN`; `None` before it is mapped.
    pub device: Option<u32>,
    /// The disk in QEMU, as it is now.
    pub drive: QemuDrive,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reopen {
    pub key: String,
    pub target: Target,
    /// The address of the dead client.
    pub dead: String,
    pub drive: QemuDrive,
    /// How much of the image the guest may see, in bytes, where that is not all of it (`efidisk0`).
    pub size: Option<u64>,
}
