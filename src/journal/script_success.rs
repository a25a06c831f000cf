//! That a guest's own hookscript has succeeded in pre-start, stored in
//! `/run/rbd-preflight/pre-start,VMID`. So it counts only on this node, and in this boot.

use crate::journal::run_files::{read_json, write_json};
use crate::plan::tries::ScriptSuccess;
use crate::sys::private_dir::{PrivateDir, RUN};
use crate::sys::root::Root;
use anyhow::Result;

fn file_of(vmid: u32) -> String {
    format!("pre-start,{vmid}")
}

pub fn write_success(root: &Root, vmid: u32, success: &ScriptSuccess) -> Result<()> {
    write_json(root, &file_of(vmid), success)
}

/// `None` if there is no record, or none that can be read.
pub fn read_success(root: &Root, vmid: u32) -> Option<ScriptSuccess> {
    read_json(root, &file_of(vmid)).ok()?
}

pub fn remove_success(root: &Root, vmid: u32) -> Result<()> {
    PrivateDir::open(&root.path(RUN))?.map_or(Ok(()), |directory| directory.remove(&file_of(vmid)))
}
