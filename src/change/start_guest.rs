//! Asks Proxmox VE to start a guest.

use crate::change::permitted::run_for_outcome;
use crate::change::session::{GuestSession, intent};
use crate::facts::pve::config_types::Kind;
use crate::journal::permit::{LockedByCommand, Permit, Request};
use crate::journal::unrecorded::DelegatedTask;
use crate::journal::{Journal, new_run_id};
use crate::plan::tries::OwnScriptRun;
use crate::settings::ignore_once::{IgnoreOnce, joined};
use crate::sys::process::Outcome;
use anyhow::{Context, Result, ensure};
use serde_json::json;
use std::time::Duration;

/// What the journal calls a start with `--ignore`.
pub const START_IGNORING: &str = "start-ignoring";

/// Starts a guest through the HA manager if it is `managed`, which only queues the request, or else
/// with `qm` or `pct`, which return when the start has succeeded or failed. Proxmox VE locks the
/// guest, checks it, and keeps a task log.
///
/// # Errors
/// The program cannot be run, or a start that ignores findings cannot be recorded.
pub fn start_guest(
    session: &GuestSession,
    managed: bool,
    limit: Duration,
    script: OwnScriptRun,
) -> Result<Outcome> {
    let vmid = session.guest.vmid;
    let codes = &session.policy.ignore_once;
    let is_ignoring = !managed && !codes.is_empty();
    let once = || IgnoreOnce { vmid, pid: std::process::id(), codes: codes.clone() }.to_string();
    let ignore = is_ignoring.then(once);
    let start = match session.guest.kind {
        kind if managed => DelegatedTask::StartByHa { service: kind.service(vmid), limit },
        Kind::Qemu => DelegatedTask::StartVm { vmid, limit, ignore, script },
        Kind::Lxc => DelegatedTask::StartContainer { vmid, limit, ignore, script },
    };
    match is_ignoring {
        true => start_recorded(session, start),
        false => run_for_outcome(&session.root, &Permit::for_task(start)),
    }
}

/// Makes a start that ignores findings, with a record in the journal before and after.
fn start_recorded(session: &GuestSession, start: DelegatedTask) -> Result<Outcome> {
    let root = &session.root;
    let guest = &session.guest;
    let codes = &session.policy.ignore_once;
    let command = format!("rbd-preflight start {} --ignore {}", guest.vmid, joined(codes));
    let request = Request {
        journal: &Journal::open(root),
        run: &new_run_id(),
        lock: &LockedByCommand,
        change: start,
        intent: intent(guest, json!({ "change": START_IGNORING, "codes": codes }), command),
        is_owed: false,
    };
    let mut outcome = None;
    let recorded: Result<()> = request.make(
        |_| Ok(()),
        |permit| {
            let outcome = outcome.insert(run_for_outcome(root, &permit)?);
            ensure!(outcome.success(), "the start failed: {}", outcome.status);
            Ok(())
        },
    );
    // A start that has failed is an answer, not an error.
    if outcome.is_none() {
        recorded?;
    }
    outcome.context("the start was not made")
}
