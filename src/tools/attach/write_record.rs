//! Records that a guest has been attached or detached ([`crate::tools::attach::record`]).

use crate::change::permitted::write_own_file;
use crate::journal::permit::Permit;
use crate::journal::unrecorded::OwnFile;
use crate::sys::root::Root;
use crate::tools::attach::record::{AttachRecord, RecordedGuest};
use anyhow::{Context, Result};

/// Adds a guest to the record of its VMID, unless it is there.
///
/// # Errors
/// The record cannot be read or written.
pub fn add_to_record(root: &Root, vmid: u32, guest: &RecordedGuest) -> Result<()> {
    let Some(text) = AttachRecord::read(root, vmid)?.with(guest) else { return Ok(()) };
    let permit = Permit::for_own_file(OwnFile::AttachRecord { vmid });
    write_own_file(root, &permit, text.as_bytes())
        .with_context(|| format!("cannot write {}", AttachRecord::file(vmid)))
}
