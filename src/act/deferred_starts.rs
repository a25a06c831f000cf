//! What deferred starts ask of systemd and Proxmox VE. Its "Bulk Start" keeps the guests' order,
//! their delays and the number of parallel starts, and is a task that everybody can see and stop.

use super::permitted::{run_command, run_for_outcome};
use crate::journal::deferred_starts::UNIT;
use crate::journal::permit::Permit;
use crate::journal::unrecorded::DelegatedTask;
use crate::sys::root::Root;
use anyhow::Result;

/// Has Proxmox VE start those of these guests that start at boot, and does not wait for it.
pub fn begin_bulk_start(root: &Root, vmids: &[u32]) -> Result<()> {
    end_bulk_start(root);
    run_command(root, &Permit::for_task(DelegatedTask::BulkStart { vmids: vmids.to_vec() }))
}

/// Ends what an earlier bulk start has left. The guests that it started are in units of their own.
pub fn end_bulk_start(root: &Root) {
    // Most often there is no such unit any more, which is an error to systemd.
    if let Err(error) = run_for_outcome(root, &Permit::for_task(DelegatedTask::EndBulkStart)) {
        log::warn!("{error:#}");
    }
}

/// Has systemd start the service, if it is enabled.
pub fn start_service(root: &Root) -> Result<()> {
    let link = root.path(format!("/etc/systemd/system/multi-user.target.wants/{UNIT}"));
    if link.symlink_metadata().is_err() {
        return Ok(());
    }
    run_command(root, &Permit::for_task(DelegatedTask::StartLateStartService))
}
