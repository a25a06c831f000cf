//! Asks Proxmox VE to start a guest.

use super::permitted::run_for_outcome;
use crate::journal::permit::Permit;
use crate::journal::unrecorded::DelegatedTask;
use crate::observe::pve::guest::Guest;
use crate::observe::pve::words::Kind;
use crate::sys::process::Outcome;
use crate::sys::root::Root;
use anyhow::Result;
use std::time::Duration;

/// Asks for the start of a guest: the HA manager if it is `managed`, which only notes the wish, or
/// `qm` or `pct`, which return when the guest runs or has failed to start. Proxmox VE locks the
/// guest, checks it, and keeps a log of the task.
///
/// # Errors
/// The program cannot be run.
pub fn start_guest(root: &Root, guest: &Guest, managed: bool, limit: Duration) -> Result<Outcome> {
    let vmid = guest.vmid;
    let start = match guest.kind {
        kind if managed => DelegatedTask::StartByHa { service: kind.service(vmid), limit },
        Kind::Qemu => DelegatedTask::StartVm { vmid, limit },
        Kind::Lxc => DelegatedTask::StartContainer { vmid, limit },
    };
    run_for_outcome(root, &Permit::for_task(start))
}
