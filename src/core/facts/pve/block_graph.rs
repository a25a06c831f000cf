//! A running VM's status and block graph, as QEMU reports them.

use crate::facts::krbd::holders;
use crate::facts::process::ProcessIdentity;
use crate::facts::pve::guest::RbdDriver;
use crate::facts::pve::qemu::DriveState;
use crate::rbd::spec::Spec;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::ops::Range;

/// The name prefix of this tool's block jobs and nodes in QEMU.
pub const JOB: &str = "rescue-";

/// A running VM as reported by QEMU.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct QemuBlockGraph {
    /// QEMU's version, major and minor.
    pub version: (u64, u64),
    /// QEMU's run state: `running`, `paused`, `io-error`.
    pub status: String,
    /// Its drives, by Proxmox VE's names.
    pub drives: Vec<QemuDrive>,
    /// The block jobs under way, by their ids: a backup, a move of a disk.
    pub jobs: Vec<BlockJob>,
    /// The names of all block nodes.
    pub nodes: Vec<String>,
    /// The block nodes that nothing uses: QEMU keeps their files open all the same.
    pub unused: Vec<Unused>,
    /// The memory of QEMU's process, without the guest's.
    pub memory: Vec<Range<u64>>,
    /// QEMU's process, if it could be read.
    pub process: Option<ProcessIdentity>,
    /// The addresses of this node's interfaces other than the loopback, if they could be read.
    pub interfaces: Option<BTreeSet<IpAddr>>,
}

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
    /// QEMU asks for no cache of the host or of librbd (`cache=none`, `directsync`), and does not
    /// ignore flushes (`unsafe`). `None` is not known.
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
    /// A request has failed, and QEMU will repeat it when the guest is resumed.
    pub has_failed: bool,
}

impl QemuDrive {
    /// `N` of the `/dev/rbdN` that it was given by that name. Proxmox VE gives a disk by its link,
    /// which leads to the image's newest device by now.
    pub fn device(&self) -> Option<u32> {
        holders::device_number_of(self.file.as_deref()?.strip_prefix("/dev/")?)
    }

    fn state(&self) -> DriveState {
        let is_mapped = self.file.as_ref().is_some_and(|file| file.starts_with("/dev/rbd"));
        let by_qemu = self.image.as_ref().map(|_| RbdDriver::Librbd);
        DriveState {
            key: self.key.clone(),
            driver: by_qemu.or(is_mapped.then_some(RbdDriver::Krbd)),
            uncached: self.uncached,
            has_written: self.has_written,
            has_failed: self.has_failed,
            has_shown_errors: self.has_shown_errors(),
        }
    }

    /// Whether requests have failed, and the guest has seen the errors.
    pub fn has_shown_errors(&self) -> bool {
        self.errors > 0 && !self.pauses
    }
}

/// A block node that nothing in QEMU uses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unused {
    pub name: String,
    /// The file that it leads to, as in [`QemuDrive::file`].
    pub file: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BlockJob {
    pub id: String,
    /// `running`, `ready`, `concluded`.
    pub status: String,
    pub error: Option<String>,
}

impl QemuBlockGraph {
    /// Whether a client of Ceph may be this QEMU's own, by the cookie of its watch: librbd's is an
    /// address in its process. Another program's cookie can lie in QEMU's memory by chance.
    pub fn may_have_client(&self, cookie: u64) -> bool {
        self.memory.iter().any(|piece| piece.contains(&cookie))
    }

    pub fn drive(&self, key: &str) -> Option<&QemuDrive> {
        self.drives.iter().find(|drive| drive.key == key)
    }

    /// Returns the drives as [`crate::diagnose::live::write_caches`] needs them.
    pub fn drive_states(&self) -> Vec<DriveState> {
        self.drives.iter().map(QemuDrive::state).collect()
    }
}
