//! Hands a guest back to HA that HA has given up (state `error`). HA has to be asked to disable the
//! guest first, which clears the error once its manager has noticed. Then it is asked to start the
//! guest, and looks after it as before.

use crate::act::permitted::{HaRequest, run_command};
use crate::act::session;
use crate::journal::permit::{LockedByCommand, Permit, Request};
use crate::journal::runs::{ChangeState, JournaledChange, JournaledRun};
use crate::journal::{Journal, RunId};
use crate::observe::pve::guest::Guest;
use crate::observe::pve::ha;
use crate::rbd::identity::Same;
use crate::sys::ending;
use crate::sys::retry::{until, until_ok};
use crate::sys::root::Root;
use crate::sys::time::now;
use anyhow::{Result, ensure};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

/// How the journal names both changes.
const HAND_BACK: &str = "give-back-to-ha";
/// How long the manager may take to notice: it looks every ten seconds.
const NOTICE: Duration = Duration::from_secs(60);
/// Between two looks at what others ask HA for.
const PAUSE: Duration = Duration::from_millis(300);
/// How long to try to enable a guest again: /etc/pve may be read-only for a while.
const ENABLE: Duration = Duration::from_secs(300);
/// A guest that is disabled for longer than this, in seconds, is so by a person's wish.
const OWED: u64 = 24 * 3600;

/// HA's list of guests as it was seen.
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

    /// Whether somebody has asked for what is so already: the list was written anew, and says the
    /// same. That is how it looks if a person disables a guest that we have just disabled.
    fn is_confirmed_by(&self, later: &Self) -> bool {
        self.written != later.written && self.text == later.text
    }
}

/// Hands a guest back, and returns once HA was asked to start it. Where somebody decides otherwise
/// meanwhile, the guest stays as they want it.
///
/// # Errors
/// HA is not asked to run the guest, has not given it up, or refuses.
pub fn hand_back(root: &Root, guest: &Guest) -> Result<()> {
    let vmid = guest.vmid;
    let gave_up = || ha::gave_up(root, guest.kind, vmid);
    let is_due = || {
        let is_due = gave_up() && is_asked_for(root, vmid, "started")?;
        ensure!(is_due, "HA has not given up on guest {vmid}, or is not meant to run it");
        Ok(())
    };
    let _at_work = ending::at_work();
    recorded(root, guest, "disabled", is_due, |permit| run_command(root, permit))?;
    let mut seen = Resources::read(root)?;
    let mut is_wanted_down = false;
    until(NOTICE, PAUSE, || {
        if let Ok(now) = Resources::read(root) {
            is_wanted_down |= seen.is_confirmed_by(&now);
            seen = now;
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

/// Whether HA is asked for this state of the guest.
fn is_asked_for(root: &Root, vmid: u32, state: &str) -> Result<bool> {
    Ok(ha::resources(root)?.get(&vmid).is_some_and(|resource| resource.state == state))
}

/// Changes what HA is asked for, between two records in the journal.
fn recorded(
    root: &Root,
    guest: &Guest,
    state: &'static str,
    judge: impl FnOnce() -> Result<()>,
    make: impl FnOnce(&Permit<HaRequest>) -> Result<()>,
) -> Result<()> {
    let wish = HaRequest { service: guest.kind.service(guest.vmid), state };
    let change = json!({ "change": HAND_BACK, "state": state });
    let request = Request {
        journal: &Journal::open(root),
        run: &RunId::begin(),
        lock: &LockedByCommand,
        intent: session::intent(guest, change, wish.command().display()),
        change: wish,
        is_owed: false,
    };
    request.make(|_| judge(), |permit| make(&permit))
}

/// Enables the guests that a run was cut off from enabling, such as by a power cut.
pub fn finish(root: &Root, runs: &[JournaledRun]) -> Result<()> {
    let is_ours = |change: &&JournaledChange| change.recorded["change"] == HAND_BACK;
    let last: BTreeMap<u32, (&JournaledRun, &JournaledChange)> = runs
        .iter()
        .filter_map(|run| Some((run.guest?, (run, run.changes.iter().rfind(is_ours)?))))
        .collect();
    for (vmid, (run, change)) in last {
        let is_recent = run.at + OWED >= now().as_secs();
        if !is_recent || !left_disabled(change) || !is_asked_for(root, vmid, "disabled")? {
            continue;
        }
        let guest = session::guest(root, vmid)?;
        if guest.identity().same(&run.identity) != Same::No {
            until(NOTICE, PAUSE, || !ha::gave_up(root, guest.kind, vmid));
            enable(root, &guest)?;
        }
    }
    Ok(())
}

/// Whether a change was the last one that was made here, and has left its guest disabled.
fn left_disabled(change: &JournaledChange) -> bool {
    let is_done = change.result["result"] == "done";
    match &change.recorded["state"] {
        Value::String(state) if state == "disabled" => {
            is_done || change.state == ChangeState::Interrupted
        }
        Value::String(_) => !is_done && change.state != ChangeState::UnderWay,
        // An earlier build recorded both commands as one change.
        _ => change.state == ChangeState::Interrupted,
    }
}
