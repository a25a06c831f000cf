//! Local evidence about the Ceph clients of a guest's images: this node's boots and processes, and
//! the guest's last start. [`super::previous_boot_clients`] and
//! [`crate::diagnose::clients::watch_of_failed_start`] draw the conclusions. Missing evidence
//! proves nothing.

use crate::base::reading::Reading;
use crate::facts::last_start::StartNote;
use crate::facts::process::{ProcessIdentity, ProcessStat};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// What this node can see of the clients that watch or have locked a guest's images.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct ClientEvidence {
    /// This node's machine identity.
    pub machine: Option<String>,
    /// The ID of its current boot.
    pub boot: Option<String>,
    /// The boots in the images' records that are in this machine's own list.
    pub own_boots: BTreeSet<String>,
    /// The addresses in the images' records whose host is an interface of this node.
    pub own_addresses: BTreeSet<String>,
    /// The namespace of the process IDs below.
    pub pid_namespace: Option<String>,
    /// The processes that have the IDs in the images' records now; `null` if there is none.
    pub processes: BTreeMap<u32, Reading<Option<ProcessStat>>>,
    /// The cookies of this node's silent lock owners that point into the memory of no process.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub unowned_locks: BTreeSet<u64>,
    /// The survey was taken by the hook before a start that HA's local resource manager makes.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_start_by_ha: bool,
    /// The guest's QEMU, if it runs here.
    pub qemu: Option<QemuProcess>,
    /// The guest's last start, if it has failed.
    pub failed_start: Option<WatchesOfLastStart>,
    /// The processes that may own a watch on the guest's images. While the guest runs, only its own
    /// QEMU is asked, and only for the records on its images.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub watch_owners: Vec<WatchOwner>,
    /// The VMs that only read a device of the guest's images: the mapping's number, and QEMU's
    /// process ID.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub device_readers: BTreeSet<(u32, u32)>,
    /// The survey was taken inside a backup task whose log says that the VM was stopped.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_backup_of_stopped_vm: bool,
}

/// A process of this node into whose memory a watch's cookie points.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct WatchOwner {
    /// Its ID.
    pub pid: u32,
    /// The watch cookies that point into its memory.
    pub cookies: BTreeSet<u64>,
    /// What it has opened the images for, by the disks' keys. It may write to any other disk.
    pub purposes: BTreeMap<String, OpenPurpose>,
}

/// A use of an image that leaves the guest's data as it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum OpenPurpose {
    /// Reading the image or a snapshot of it.
    Read,
    /// `rbd flatten`.
    Flatten,
    /// `rbd migration execute`.
    Migration,
}

/// The process of a running VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct QemuProcess {
    /// Which process it is.
    pub identity: ProcessIdentity,
    /// The keys of the disks whose images it is known to have opened with librbd.
    pub disks: BTreeSet<String>,
    /// The watch cookies that point into its memory. librbd's cookie is the address of the watch's
    /// object (`get_cookie` in Ceph's `src/osdc/Objecter.h`).
    pub cookies: BTreeSet<u64>,
}

/// A start that the hook allowed, after which the guest did not run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "FailedStart"))]
pub struct WatchesOfLastStart {
    /// The watches that existed before it.
    pub note: StartNote,
    /// When it failed, since the boot. Without a task log, the earliest time that is possible.
    pub failed_at: Duration,
    /// The time since the boot.
    pub now: Duration,
    /// How long an OSD keeps the watch of a dead client.
    pub watch_timeout: Reading<Duration>,
    /// The watch cookies that point into the memory of no process on this node.
    pub unowned_cookies: Reading<BTreeSet<u64>>,
}

impl ClientEvidence {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}
