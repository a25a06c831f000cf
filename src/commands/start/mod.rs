//! `start`: repairs and starts a guest. If that fails, diagnoses it and retries while that can
//! help. It has three steps:
//!
//! 1. `refusals.rs` decides whether to try at all.
//! 2. [`crate::flow::start`] makes the tries, and asks Proxmox VE through `real_start.rs`. How they
//!    end ([`TriesEnd`]) gives the exit code.
//! 3. `summary.rs` names the outcome, and prints the last lines.
//!
//! The summary goes to stdout. A refusal before the tries and any error go to stderr instead.
//!
//! | what ends the tries | [`TriesEnd`] | exit code |
//! |---|---|---|
//! | the guest runs | `Running` | 0 |
//! | a check or the hook finds what no allowed repair cures | `Blocked` | 3, or 4 if unsafe |
//! | HA gives up, and the next try's check finds its state `error` | `Blocked` | 3 |
//! | HA gives up on another node, where the guest may run, and refuses new tries | `GaveUp` | 3 |
//! | a start fails for lack of a repair that `mode: report` forbids | `GaveUp` | 3 |
//! | another try would not help, or somebody has stopped the guest | `GaveUp` | 3 |
//! | a backup of the stopped VM has begun | `GaveUp` | 3 |
//! | after our request, the guest's requested HA state is no longer `started` | `GaveUp` | 3 |
//! | the time runs out while a check waits for a reason to pass | `Blocked` | 3, or 4 if unsafe |
//! | the time is up before the next try, however the last one failed | `TimeUp` | 124 |
//! | the last try fails, even if it has run out of time | `GaveUp` | 3 |
//!
//! In the last two cases, HA or a task may still start the guest. The summary then says so.

mod messages;
mod real_start;
mod refusals;
mod summary;

use crate::base::exit::Exit;
use crate::change::session::GuestSession;
use crate::commands::cli::Start;
use crate::commands::confirm::confirm_start;
use crate::commands::lost_guest::refuse_lost_guest;
use crate::commands::start::messages::{question, tell};
use crate::commands::start::real_start::RealStart;
use crate::commands::start::refusals::{
    BeforeTries, StartPlan, decide_before_tries, refuse_with_findings, refuse_wrong_ignore,
};
use crate::commands::start::summary::{print_json, print_summary};
use crate::commands::{deferred_starts, guests};
use crate::diagnose::diagnose;
use crate::flow::start::{TriesEnd, TryOptions, start_with_tries};
use crate::flow::world::RunEvent;
use crate::node::guest::RealGuest;
use crate::plan::assessment::GuestReport;
use crate::report::text;
use crate::settings::trigger::Trigger;
use crate::sys::root::Root;
use crate::sys::time::since_boot;
use anyhow::Result;
use std::time::Duration;

/// The default of [`TryOptions::limit`].
const LIMIT: Duration = Duration::from_mins(10);

/// Repairs and starts a guest, and retries as long as another attempt could succeed.
pub fn start_by_hand(root: &Root, options: &Start) -> Result<Exit> {
    let Some(guest) = &options.guest else { return deferred_starts::start_all(root, options) };
    let vmid = guests::vmid(root, guest)?;
    refuse_lost_guest(root, vmid)?;
    let mut session = GuestSession::open(root, vmid)?.acting();
    refuse_wrong_ignore(&session, &options.ignore)?;
    session.policy.ignore_once.clone_from(&options.ignore);

    let survey = session.survey_within(session.policy.settings.check_deadline)?;
    let findings = diagnose(&survey, &session.policy);
    let first = GuestReport { survey, findings, actions: Vec::new() };
    match decide_before_tries(&session, options, &first)? {
        BeforeTries::AlreadyRunning => {
            if options.json {
                print_json(&session, &[], true);
            } else {
                outln!("{} is already running.", text::title(&session.guest));
            }
            Ok(Exit::Ready)
        }
        BeforeTries::Refuse(exit) => refuse_with_findings(&session, options, &first, exit),
        BeforeTries::Try(plan) => {
            announce_and_confirm(&session, options, &first, &plan)?;
            make_tries(&session.with_trigger(Trigger::Start { reset: false }), options, &plan)
        }
    }
}

/// Says what the first check has left open, and asks whether to go ahead.
fn announce_and_confirm(
    session: &GuestSession,
    options: &Start,
    first: &GuestReport,
    plan: &StartPlan,
) -> Result<()> {
    let title = text::title(&session.guest);
    if let Some(skipped) = text::not_checked(&first.findings) {
        tell(options, &format!("{title}: {skipped}"));
    }
    if let Some(caveat) = &plan.script_caveat {
        let why = text::first_reason(first);
        tell(options, &format!("{title}: {why}. {caveat} The hook decides after it."));
    }
    confirm_start(options.yes, || question(session, first, options.tries))
}

/// Makes the tries, prints their summary, and returns the exit code.
fn make_tries(session: &GuestSession, options: &Start, plan: &StartPlan) -> Result<Exit> {
    let world = RealGuest::new(session, |event: RunEvent<'_>| {
        text::event(event).iter().for_each(|line| tell(options, line));
    });
    let pve = RealStart::new(session, options, plan.is_by_ha);
    let limit = options.deadline.map_or(LIMIT, Duration::from_secs);
    let deadline = since_boot().saturating_add(limit);
    let try_options = TryOptions { tries: options.tries, limit, hook_decides: plan.hook_decides };
    let (tries, mut end) = start_with_tries(&world, &pve, &session.policy, try_options)?;
    if end != TriesEnd::Running && pve.has_come_up(deadline) {
        end = TriesEnd::Running;
    }
    print_summary(&pve, &tries, end);
    Ok(end.exit())
}
