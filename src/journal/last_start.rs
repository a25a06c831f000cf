//! The watchers of a VM's images when its last start was allowed, stored in
//! `/run/rbd-preflight/last-start,VMID`. The file is removed once the VM runs. No hook is called
//! after a failed start, so a leftover file is the next start's only evidence of it.

use crate::journal::deferred_starts::{read_json, write_json};
use crate::rbd::lock::Watcher;
use crate::sys::private_dir::{PrivateDir, RUN};
use crate::sys::root::Root;
use anyhow::Result;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

/// What was there when a start was let through.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct StartNote {
    /// When that was, since the boot.
    pub at: Duration,
    /// The watches of each image that QEMU was to open, by `FSID/POOL/ID`. An image whose watches
    /// could not be read is missing.
    pub images: BTreeMap<String, Vec<EarlierWatch>>,
}

/// A watch that an image had before a start.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct EarlierWatch {
    /// Its client and cookie.
    pub watcher: Watcher,
    /// If the previous start left this watcher behind, the time since boot at which it failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub left_at: Option<Duration>,
}

fn file_of(vmid: u32) -> String {
    format!("last-start,{vmid}")
}

pub fn write_start_note(root: &Root, vmid: u32, note: &StartNote) -> Result<()> {
    write_json(root, &file_of(vmid), note)
}

/// `None` if there is no note, or none that can be read.
pub fn read_start_note(root: &Root, vmid: u32) -> Option<StartNote> {
    read_json(root, &file_of(vmid)).ok()?
}

pub fn remove_start_note(root: &Root, vmid: u32) -> Result<()> {
    PrivateDir::open(&root.path(RUN))?.map_or(Ok(()), |directory| directory.remove(&file_of(vmid)))
}
