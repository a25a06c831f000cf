//! The watchers of a VM's images when its last start was allowed, stored in
//! `/run/rbd-preflight/last-start,VMID`. The file is removed once the VM runs. No hook is called
//! after a failed start, so a leftover file is the next start's only evidence of it.

use crate::facts::last_start::StartNote;
use crate::journal::run_files::{read_json, write_json};
use crate::sys::private_dir::{PrivateDir, RUN};
use crate::sys::root::Root;
use anyhow::Result;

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
