//! The systemd and Proxmox VE commands behind deferred starts. They use "Bulk Start", which honors
//! the startup order, delays and parallelism, and is a task that administrators can see and stop.

use crate::change::permitted::{run_command, run_for_outcome};
use crate::journal::deferred_starts::UNIT;
use crate::journal::permit::Permit;
use crate::journal::unrecorded::DelegatedTask;
use crate::sys::root::Root;
use anyhow::Result;

/// Starts a bulk start of these guests, without waiting. Only those with `onboot` are started.
pub fn begin_bulk_start(root: &Root, vmids: &[u32]) -> Result<()> {
    end_bulk_start(root);
    run_command(root, &Permit::for_task(DelegatedTask::BulkStart { vmids: vmids.to_vec() }))
}

/// Stops the unit of an earlier bulk start. The guests that it started run in their own units.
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
    run_command(root, &Permit::for_task(DelegatedTask::StartDeferredStartService))
}
