//! A step of `rescue`: a disk of a paused VM gets a new device or a new librbd client.

use crate::facts::krbd::holders;
use crate::rbd::action::Target;
use crate::rbd::spec::Spec;

/// A drive of a VM and its backing storage.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct QemuDrive {
    /// Proxmox VE's key for it: `scsi0`.
    pub key: String,
    /// The block node attached to the guest's device.
    pub top: String,
    /// The node below the throttle filter; `None` for machine versions before 10.0, which have
    /// none.
    pub below: Option<String>,
    /// The file at the bottom of the chain; `None` if there is no single file, as with librbd.
    pub file: Option<String>,
    /// The image that QEMU opens itself, through librbd.
    pub image: Option<Spec>,
    /// No cache of the host or of librbd is in use (`cache=none`, `directsync`), and flushes are
    /// not ignored (`unsafe`). `None` is not known.
    pub uncached: Option<bool>,
    /// How much of the image the guest sees, in bytes.
    pub size: u64,
    /// `off`, `on` or `unmap`.
    pub detect_zeroes: String,
    /// The guest cannot write to it.
    pub read_only: bool,
    /// Every failed request pauses the guest and is retried (`werror=stop,rerror=stop`), so the
    /// guest sees no errors.
    pub pauses: bool,
    /// The number of failed requests since QEMU started, whether or not the guest saw them.
    pub errors: u64,
    /// Whether QEMU has written or tried to write to it since it started; `None` if unknown.
    pub has_written: Option<bool>,
}

impl QemuDrive {
    /// `N` of the `/dev/rbdN` that it was given by that name. Proxmox VE gives a disk by its link,
    /// which leads to the image's newest device by now.
    pub fn device(&self) -> Option<u32> {
        holders::device_number_of(self.file.as_deref()?.strip_prefix("/dev/")?)
    }
}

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
