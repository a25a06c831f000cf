//! Recovers a guest from HA's `error` state. The guest is first set to `disabled`, which clears the
//! error once the HA manager notices, and then to `started`, after which HA manages it as before.

use crate::change::permitted::{HaRequest, run_command};
use crate::change::session;
use crate::facts::pve::guest::Guest;
use crate::journal::permit::{LockedByCommand, Permit, Request};
use crate::journal::runs::{ChangeState, JournaledChange, JournaledRun};
use crate::journal::{Journal, new_run_id};
use crate::rbd::identity::Same;
use crate::read::pve::ha;
use crate::sys::retry::{until, until_ok};
use crate::sys::root::Root;
use crate::sys::shutdown;
use crate::sys::time::now;
use anyhow::{Result, ensure};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

/// How the journal names both changes.
const HAND_BACK: &str = "give-back-to-ha";
/// How long the HA manager may take to notice a request. It polls every ten seconds.
const NOTICE: Duration = Duration::from_mins(1);
/// The interval for polling HA's resource config for changes by others.
const PAUSE: Duration = Duration::from_millis(300);
/// How long to try to enable a guest again: /etc/pve may be read-only for a while.
const ENABLE: Duration = Duration::from_mins(5);
/// A guest that has been disabled for longer than this, in seconds, is assumed to be disabled on
/// purpose.
const MAX_DISABLED_SECS: u64 = 24 * 3600;

/// A snapshot of HA's resource config.
#[derive(Debug, PartialEq, Eq)]
struct Resources {
    written: Option<SystemTime>,
    text: Vec<u8>,
}

impl Resources {
    fn read(root: &Root) -> Result<Self> {
        let written = std::fs::metadata(root.path(ha::RESOURCES))?.modified().ok();
        let text = root.read(ha::RESOURCES)?.unwrap_or_default();
        Ok(Self { written, text })
    }

    /// Whether the file was rewritten with the same content. That happens when an administrator
    /// disables a guest that this tool has just disabled.
    fn is_confirmed_by(&self, later: &Self) -> bool {
        self.written != later.written && self.text == later.text
    }
}

/// Hands a guest back to HA, and returns once the start is requested. If an administrator sets its
/// state in the meantime, that state is kept.
///
/// # Errors
/// The guest's requested state is not `started`, it is not in `error`, or HA refuses.
pub fn hand_back(root: &Root, guest: &Guest) -> Result<()> {
    let vmid = guest.vmid;
    let gave_up = || ha::is_in_error_state(root, guest.kind, vmid);
    let is_due = || {
        let is_due = gave_up() && is_asked_for(root, vmid, "started")?;
        ensure!(is_due, "HA has not given up on guest {vmid}, or is not meant to run it");
        Ok(())
    };
    let _at_work = shutdown::delay_shutdown();
    recorded(root, guest, "disabled", is_due, |permit| run_command(root, permit))?;
    let mut last_resources = Resources::read(root)?;
    let mut is_wanted_down = false;
    until(NOTICE, PAUSE, || {
        if let Ok(now) = Resources::read(root) {
            is_wanted_down |= last_resources.is_confirmed_by(&now);
            last_resources = now;
        }
        is_wanted_down || !gave_up()
    });
    ensure!(!is_wanted_down, "guest {vmid} was disabled in the meantime, and stays disabled");
    enable(root, guest)
}

/// Asks HA to start a guest again that was disabled here, unless somebody has decided otherwise.
fn enable(root: &Root, guest: &Guest) -> Result<()> {
    let is_disabled = || is_asked_for(root, guest.vmid, "disabled");
    if !is_disabled()? {
        return Ok(());
    }
    // Each try asks again whether the guest is still disabled.
    recorded(
        root,
        guest,
        "started",
        || Ok(()),
        |permit| {
            until_ok(ENABLE, || if is_disabled()? { run_command(root, permit) } else { Ok(()) })
        },
    )
}

/// Whether this is the guest's requested HA state.
fn is_asked_for(root: &Root, vmid: u32, state: &str) -> Result<bool> {
    Ok(ha::resources(root)?.get(&vmid).is_some_and(|resource| resource.state == state))
}

/// Sets the guest's requested HA state, and journals it before and after.
fn recorded(
    root: &Root,
    guest: &Guest,
    state: &'static str,
    judge: impl FnOnce() -> Result<()>,
    make: impl FnOnce(&Permit<HaRequest>) -> Result<()>,
) -> Result<()> {
    let ha_request = HaRequest { service: guest.kind.service(guest.vmid), state };
    let change = json!({ "change": HAND_BACK, "state": state });
    let request = Request {
        journal: &Journal::open(root),
        run: &new_run_id(),
        lock: &LockedByCommand,
        intent: session::intent(guest, change, ha_request.command().display()),
        change: ha_request,
        is_owed: false,
    };
    request.make(|_| judge(), |permit| make(&permit))
}

/// Re-enables the guests that an interrupted run left disabled, for example after a power failure.
pub fn finish(root: &Root, runs: &[JournaledRun]) -> Result<()> {
    let is_ours = |change: &&JournaledChange| change.recorded["change"] == HAND_BACK;
    let last: BTreeMap<u32, (&JournaledRun, &JournaledChange)> = runs
        .iter()
        .filter_map(|run| Some((run.guest?, (run, run.changes.iter().rfind(is_ours)?))))
        .collect();
    for (vmid, (run, change)) in last {
        let is_recent = run.at + MAX_DISABLED_SECS >= now().as_secs();
        if !is_recent || !left_disabled(change) || !is_asked_for(root, vmid, "disabled")? {
            continue;
        }
        let guest = session::guest(root, vmid)?;
        if guest.identity().same(&run.identity) != Same::No {
            until(NOTICE, PAUSE, || !ha::is_in_error_state(root, guest.kind, vmid));
            enable(root, &guest)?;
        }
    }
    Ok(())
}

/// Whether this change, the last one made for its guest, left the guest disabled.
fn left_disabled(change: &JournaledChange) -> bool {
    let is_done = change.result["result"] == "done";
    match &change.recorded["state"] {
        Value::String(state) if state == "disabled" => {
            is_done || change.state == ChangeState::Interrupted
        }
        Value::String(_) => !is_done && change.state != ChangeState::UnderWay,
        // Release 0.2.0 may have recorded both commands as one change.
        _ => change.state == ChangeState::Interrupted,
    }
}
