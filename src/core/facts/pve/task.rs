//! Proxmox VE's tasks that open, close or lock a guest's disks.

use serde::{Deserialize, Serialize};
use std::fmt;

/// The types of task that leave a guest's disks alone. A console may stay open for days.
const CONSOLES: [&str; 4] = ["vncproxy", "vncshell", "spiceproxy", "termproxy"];

/// The types of task that migrate one VM or container.
pub const MIGRATIONS: [&str; 2] = ["qmigrate", "vzmigrate"];

/// Whether a start has failed with this error because the guest had a process already.
pub fn is_already_running(error: &str) -> bool {
    error.ends_with(" already running")
}

/// Whether Proxmox VE ends a start with this error before it calls the hook or launches a process
/// (`PVE::QemuServer::vm_start`). Such a task says nothing about the process that the guest has.
pub fn is_turned_away(error: &str) -> bool {
    is_already_running(error)
        || error.starts_with("VM is locked (")
        || error.starts_with("can't lock file '/var/lock/qemu-server/lock-")
}

/// A task of Proxmox VE that has not ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct RunningTask {
    /// Its type: `qmstart`, `vzdump`.
    pub kind: String,
    /// Its guest. A clone task has the VMID of the source, and a backup of several guests has none.
    pub vmid: Option<u32>,
}

impl RunningTask {
    /// Whether it works on this guest, which has this `lock` in its config.
    pub fn works_on(&self, vmid: u32, lock: Option<&str>) -> bool {
        if self.vmid == Some(vmid) {
            return !CONSOLES.contains(&self.kind.as_str());
        }
        match (self.kind.as_str(), lock) {
            ("qmclone", Some("clone")) | ("vzclone", Some("create")) => true,
            // The backup of a container takes a snapshot of it, and deletes that afterwards.
            ("vzdump", Some("backup" | "snapshot" | "snapshot-delete")) => self.vmid.is_none(),
            _ => false,
        }
    }

    pub fn is_migration(&self) -> bool {
        MIGRATIONS.contains(&self.kind.as_str())
    }
}

impl fmt::Display for RunningTask {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.vmid {
            Some(vmid) => write!(f, "`{}` of guest {vmid}", self.kind),
            None => write!(f, "`{}`", self.kind),
        }
    }
}
