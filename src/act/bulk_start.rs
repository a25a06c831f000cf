//! Asks Proxmox VE to start guests: its own "Bulk Start" keeps their order, delays and the number
//! of parallel starts, and is a task that everybody can see and stop.

use super::permitted::{run_command, run_for_outcome};
use crate::journal::permit::Permit;
use crate::journal::unrecorded::DelegatedTask;
use crate::sys::root::Root;
use anyhow::Result;

/// Has Proxmox VE start those of these guests that start at boot, and does not wait for it.
pub fn ask(root: &Root, vmids: &[u32]) -> Result<()> {
    end(root);
    run_command(root, &Permit::for_task(DelegatedTask::BulkStart { vmids: vmids.to_vec() }))
}

/// Ends what an earlier call has left. The guests that it has started are in units of their own.
pub fn end(root: &Root) {
    // Most often there is no such unit any more, which is an error to systemd.
    if let Err(error) = run_for_outcome(root, &Permit::for_task(DelegatedTask::EndBulkStart)) {
        log::warn!("{error:#}");
    }
}
