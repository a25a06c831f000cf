//! Facts about a VM's QEMU: whether an I/O error has paused it, and which monitor ports it tries.

use crate::facts::pve::guest::RbdDriver;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// A `monhost` line that points QEMU only at port 3300.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct QemuPorts {
    /// The same line with port 6789 for each monitor.
    pub with_msgr1: String,
    /// Whether the disk is passed to QEMU with `-blockdev`, or `None` if unknown.
    pub by_blockdev: Option<bool>,
}

/// The state of a running VM as QEMU reports it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct QemuFacts {
    /// QEMU's run state: `running`, `paused`, `io-error`.
    pub status: String,
    /// The disks with failed requests, each with its `io-status`: `failed`, `nospace`. While the
    /// header of one of the VM's images does not answer, only the disks' counters are known: an
    /// earlier failure counts too, and `nospace` is not told apart.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub failed: BTreeMap<String, String>,
    /// The disks that pause the VM at an I/O error.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub pausing: BTreeSet<String>,
    /// The disks that QEMU has written to, or tried to, since it started. Only queried if the VM is
    /// paused on an I/O error.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub written: Option<BTreeSet<String>>,
    /// QEMU's drives. Only queried if the VM is paused on an I/O error or has a dead disk.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub drives: Vec<DriveState>,
    /// The disks in the VM's config that QEMU does not have open. Only queried for disks that look
    /// dead.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub unopened: BTreeSet<String>,
    /// The number of successful disk requests since QEMU started, if the VM is paused on an I/O
    /// error. An increase means that the VM ran in between.
    #[serde(skip)]
    pub succeeded: Option<u64>,
}

/// What shows whether a drive of a running VM may have lost writes in a cache.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct DriveState {
    /// Its key in the config: `scsi0`.
    pub key: String,
    /// The RBD driver behind it; `None` if it is on another kind of storage.
    pub driver: Option<RbdDriver>,
    /// Whether its cache mode is `none` or `directsync`; `None` if unknown.
    pub uncached: Option<bool>,
    /// Whether QEMU has written to it, or tried to; `None` if unknown.
    pub has_written: Option<bool>,
    /// A request has failed, and QEMU will repeat it when the VM is resumed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_failed: bool,
    /// Requests have failed, and the guest has seen the errors.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_shown_errors: bool,
}

impl QemuFacts {
    /// Whether the VM is paused on an I/O error.
    pub fn is_paused_by_error(&self) -> bool {
        self.status == "io-error"
    }

    /// Whether the VM has run since `before` and is now paused on a new I/O error.
    pub fn is_paused_anew(&self, before: &Self) -> bool {
        let more = self.succeeded.zip(before.succeeded).is_some_and(|(now, before)| now > before);
        more && self.is_paused_by_error() && before.is_paused_by_error()
    }

    /// Whether requests have failed, and all of them for lack of space.
    pub fn only_lacks_space(&self) -> bool {
        !self.failed.is_empty() && self.failed.values().all(|status| status == "nospace")
    }

    /// `requests have failed at scsi0, scsi1 (no space)`.
    pub fn failures(&self) -> String {
        if self.failed.is_empty() {
            return "a request has failed".to_owned();
        }
        let disks = self.failed.iter().map(|(key, status)| match status.as_str() {
            "nospace" => format!("{key} (no space)"),
            _ => key.clone(),
        });
        format!("requests have failed at {}", disks.collect::<Vec<_>>().join(", "))
    }
}
