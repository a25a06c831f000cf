//! Before a start: repairs what can be repaired, and says whether the guest may start now, is
//! refused, or is started later. [`crate::flow::hook`] decides which checks that takes.

use super::messages::{describe_stoppers, say, tell, tell_decision, teller};
use super::start_limit;
use crate::act::hook::verdict_fd;
use crate::act::marks;
use crate::act::run::RepairRun;
use crate::act::session::GuestSession;
use crate::act::wait::wait_and_recheck;
use crate::commands::real_world::{RealWorld, disk_state};
use crate::diagnose::outlook::WaitReason;
use crate::flow::hook::{HookAnswer, PVE_FILES, Patience, decide_start};
use crate::flow::ledger::{DiskState, Starter};
use crate::journal::deferred_starts::UNIT;
use crate::plan::assessment::GuestReport;
use crate::plan::earlier_reasons::EarlierReasons;
use crate::report::deferred_starts::{starts_later, why_not_started};
use crate::report::text;
use crate::settings::Mode;
use crate::sys::exit::Exit;
use crate::sys::reading::error_text;
use crate::sys::retry::until_ok;
use anyhow::{Result, anyhow};
use std::time::Instant;

/// Repairs until the guest may start or waiting does not help, and says which.
pub fn decide_on_start(session: &GuestSession, begun: Instant, starter: Starter) -> Result<Exit> {
    let (settings, vmid) = (&session.policy.settings, session.guest.vmid);
    let world = RealWorld::new(&session.root, say);
    let left = (begun + settings.deadline).saturating_duration_since(Instant::now());
    // Nobody waits for one guest alone where a program starts them.
    let run = RepairRun::new(session, Some(left), teller(settings.on_error, starter))
        .leaving_locks(starter != Starter::Person);
    let (standing, told) = Default::default();
    let mut start = PendingStart { session, starter, begun, run, standing, told };
    let mut last = Err(anyhow!("the disks were not checked; this is a bug in rbd-preflight"));
    let answer = decide_start(&world, vmid, starter, &mut |patience| {
        last = start.repair_and_wait(patience);
        last.as_ref().map_or(DiskState::Ready, disk_state)
    });
    let refusal = match answer {
        HookAnswer::ByDisks => {
            let report = last?;
            let exit = report.outlook().exit_of_hook(settings.on_error, starter);
            tell_decision(&report, exit, &start.told, begun.elapsed());
            if exit == Exit::Ready && settings.mode == Mode::Repair {
                marks::note_guest_clients(session, &report.survey);
            }
            if exit != Exit::Ready && starter == Starter::Person && world.files.starts_later(vmid) {
                say(starts_later());
            }
            return Ok(exit);
        }
        HookAnswer::Deferred(why) => {
            format!("start deferred: {why}; {UNIT} starts the guest as soon as its disks are ready")
        }
        HookAnswer::CalledOff(closure) => format!("not started: {}", why_not_started(&closure)),
        HookAnswer::ServiceStopped => format!("not started: {UNIT} was stopped"),
    };
    verdict_fd::confirm_exit_code();
    say(&format!("{}: {refusal}", text::title(&session.guest)));
    Ok(Exit::Stopped)
}

/// A start that Proxmox VE is about to make.
struct PendingStart<'a> {
    session: &'a GuestSession,
    starter: Starter,
    /// When the hook began.
    begun: Instant,
    run: RepairRun<'a>,
    standing: EarlierReasons,
    /// The reasons against the start that were printed last.
    told: String,
}

impl PendingStart<'_> {
    /// Repairs, and checks again while the cause is one that passes by itself. Returns the last
    /// report.
    fn repair_and_wait(&mut self, patience: Patience) -> Result<GuestReport> {
        let Self { session, starter, begun, run, standing, told } = self;
        let settings = &session.policy.settings;
        let (deadline, end) = (*begun + settings.deadline, *begun + start_limit(session, *starter));
        if patience == Patience::OneCheck {
            run.be_patient();
        }
        let check = |last: Option<GuestReport>| {
            if last.as_ref().is_some_and(|last| !last.survey.is_unanswered()) {
                run.end_at(end);
            }
            let for_files = if last.is_none() { PVE_FILES } else { Default::default() };
            let report = until_ok(for_files, || run.repair(standing));
            match (report, last) {
                (Err(error), Some(before)) if !standing.reasons().is_empty() => {
                    say(&format!("could not check again: {}", error_text(&error)));
                    Ok(before)
                }
                (report, _) => report,
            }
        };
        let end_of = |cause| match cause {
            WaitReason::Answer | WaitReason::Reading => deadline,
            _ => end,
        };
        let cause_to_wait_for = |report: &GuestReport, checks| {
            let cause = report.outlook().wait_reason(&report.survey, checks)?;
            let waits = patience == Patience::Deadline || disk_state(report) == DiskState::Ready;
            waits.then(|| (cause, cause.patience(settings)))
        };
        wait_and_recheck(end_of, check, cause_to_wait_for, |report, longest| {
            *told = describe_stoppers(report);
            tell(told);
            say(&format!("checking again for up to {} s", longest.as_secs()));
        })
    }
}
