//! How the hook exits without a verdict: after an internal error, a panic or a timeout.
//!
//! Such a failure says nothing about the guest, so the start continues, unless the settings say
//! otherwise or a blocker was already found.

use crate::base::exit::Exit;
use crate::base::reading::error_text;
use crate::change::hook::chained_hookscript::ChainedHookscript;
use crate::change::hook::verdict_fd;
use crate::commands::hook::exit_if_interrupted;
use crate::commands::hook::forecast::tell_unknown;
use crate::commands::hook::messages::say;
use crate::settings::trigger::Trigger;
use crate::settings::{GuestSettings, Mode, OnError};
use crate::sys::shutdown;
use crate::sys::watchdog::Watchdog;
use anyhow::anyhow;
use std::cell::Cell;
use std::panic::AssertUnwindSafe;
use std::time::Duration;

/// What happens if the tool itself fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnFault {
    /// The guest is about to start, and the settings say whether it may.
    Start(OnError),
    /// The guest may be running on another node that is waiting for this one, so it always starts.
    Migration,
    /// Only disks with `mode: report` are left to check, so this guest always starts.
    Forecast { vmid: u32 },
    /// The guest has stopped, so the failure has no effect.
    Stopped,
}

impl OnFault {
    pub fn on(trigger: &Trigger, vmid: u32, settings: &GuestSettings) -> Self {
        match trigger {
            Trigger::AfterStop => Self::Stopped,
            Trigger::LookOnly(_) => Self::Migration,
            _ if settings.mode == Mode::Report => Self::Forecast { vmid },
            _ => Self::Start(settings.on_error),
        }
    }
}

/// Runs `our_part` and reports a panic like any other internal error.
pub fn with_faults_reported(our_part: impl FnOnce(&Cell<OnFault>) -> Exit) -> Exit {
    let on_fault = Cell::new(OnFault::Start(OnError::Allow));
    std::panic::catch_unwind(AssertUnwindSafe(|| our_part(&on_fault))).unwrap_or_else(|_| {
        let why = "rbd-preflight itself failed, see the lines above; please report them";
        report_fault(&anyhow!(why), on_fault.get())
    })
}

/// Reports that the tool could not check the guest, and returns the exit code for that.
pub fn report_fault(error: &anyhow::Error, on_fault: OnFault) -> Exit {
    say(&format!("could not check the guest: {}", error_text(error)));
    if let Some(exit) = standing_refusal() {
        return exit;
    }
    match on_fault {
        OnFault::Start(OnError::Allow) => {
            say("continuing with the start without a check (`on_error: allow`)");
            Exit::Ready
        }
        OnFault::Start(OnError::Block) => {
            say("start refused (`on_error: block`)");
            verdict_fd::confirm_exit_code();
            Exit::Error
        }
        OnFault::Migration => {
            say("the guest is migrating to this node; its start is not delayed");
            Exit::Ready
        }
        OnFault::Forecast { vmid } => {
            tell_unknown(vmid, "the check failed");
            Exit::Ready
        }
        OnFault::Stopped => Exit::Ready,
    }
}

/// Starts a watchdog that ends the process and its children after `limit`.
pub fn end_after(chained: &ChainedHookscript, limit: Duration, exit: Exit) -> Watchdog {
    let chained = chained.clone();
    Watchdog::start(limit, move || {
        // Our own work may be finished, with the chained hookscript running now.
        if !shutdown::is_claimed() {
            say(&format!("gave up after {} s", limit.as_secs()));
            chained.end(standing_refusal().unwrap_or(exit))
        }
    })
}

/// Refuses the start if blockers were found before the internal error, panic or timeout.
fn standing_refusal() -> Option<Exit> {
    let exit = exit_if_interrupted::exit()?;
    say("start refused: the problems above are still there, or could not be checked again");
    verdict_fd::confirm_exit_code();
    Some(exit)
}
