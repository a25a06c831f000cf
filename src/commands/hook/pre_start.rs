//! The pre-start phase: checks and repairs the guest's disks, then allows, refuses or defers the
//! start. [`crate::flow::repair`] has the repair loop, and [`crate::flow::deferred_starts::hook`]
//! decides how long to wait.

use crate::base::exit::Exit;
use crate::change::image_meta;
use crate::change::last_start::note_start;
use crate::change::session::GuestSession;
use crate::commands::hook::ending::Ending;
use crate::commands::hook::messages::{
    describe_stoppers, print_event, say, say_unwrapped, tell_decision,
};
use crate::facts::boot::Starter;
use crate::flow::deadlines::Deadlines;
use crate::flow::deferred_starts::hook::{
    DiskCheck, HookAnswer, StartAttempt, decide_start, defer_before_script,
};
use crate::flow::deferred_starts::ledger::DiskState;
use crate::flow::repair::RepairRun;
use crate::flow::world::{Clock, RunEvent};
use crate::journal::deferred_starts::{UNIT, read_ledger};
use crate::node::guest::RealGuest;
use crate::node::world::{RealWorld, disk_state, late_storages};
use crate::plan::assessment::GuestReport;
use crate::read::krbd::dead_client;
use crate::read::pve::load::load;
use crate::read::pve::start_trigger::starter;
use crate::read::settings::load_readable_settings;
use crate::report::deferred_starts::{
    script_has_not_run, starts_later, unless_attended, why_not_started,
};
use crate::report::text;
use crate::settings::Mode;
use crate::sys::root::Root;
use anyhow::Result;
use std::cell::RefCell;
use std::time::Duration;

pub fn decide_on_start(session: &GuestSession, begun: Duration, ending: &Ending) -> Result<Exit> {
    let policy = &session.policy;
    let vmid = session.guest.vmid;
    let starter = policy.starter;
    let deadlines = Deadlines::of_hook(begun, policy);
    ending.set_deadline(deadlines.watchdog);
    log::info!(
        "guest {vmid}: started by {starter}; the hook has {} s, {} s of them for Ceph",
        (deadlines.answer - begun).as_secs(),
        (deadlines.ceph - begun).as_secs()
    );

    // The blockers that were printed last.
    let printed = RefCell::new(String::new());
    let guest = RealGuest::new(session, |event| match event {
        RunEvent::Reasons(reasons) => ending.set_reasons(reasons, policy),
        RunEvent::Waits(report, longest) => {
            printed.replace(describe_stoppers(report));
            say_unwrapped(&printed.borrow());
            say(&format!("checking again for up to {} s", longest.as_secs()));
        }
        event => print_event(event),
    });
    let mut run = RepairRun::new(&guest, policy, deadlines);

    let world = RealWorld::new(&session.root, say);
    let attempt = StartAttempt { vmid, starter, has_script_run: ending.has_script_run() };
    let answer = decide_start(&world, attempt, &mut |patience| {
        let report = run.repair(patience);
        let (disks, may_leave_wait_to_pve) = match &report {
            Ok(report) => (disk_state(report), may_leave_wait_to_pve(session, report)),
            // A check that has failed is no reason to defer the start.
            Err(_) => (DiskState::Ready, false),
        };
        let late_storages = report.as_ref().map_or_default(late_storages);
        DiskCheck { disks, late_storages, may_leave_wait_to_pve, report }
    });
    let refusal = match answer {
        HookAnswer::ByDisks(report) => {
            let elapsed = world.now() - begun;
            let exit = allow_or_refuse(session, &report?, &printed.borrow(), elapsed, ending);
            if exit != Exit::Ready
                && starter == Starter::Person
                && let Some(outlook) = world.files.start_outlook(vmid)
            {
                say(&starts_later(outlook));
            }
            return Ok(exit);
        }
        HookAnswer::Deferred(why) => deferral(&session.root, vmid, &why),
        HookAnswer::CalledOff(close_reason) => {
            format!("not started: {}", why_not_started(&close_reason))
        }
        HookAnswer::ServiceStopped => {
            format!("not started: {UNIT} was stopped, or `start --all --onboot` has ended")
        }
    };
    log::info!("guest {vmid}: {refusal}");
    let exit = ending.refuse(Exit::Stopped);
    say(&format!("{}: {refusal}", text::title(&session.guest)));
    Ok(exit)
}

/// Defers a start at boot before the guest's own script has run, if earlier guests wait for its
/// Ceph. Returns the exit code if it has.
pub fn defer_unrun_script(root: &Root, vmid: u32, ending: &Ending) -> Option<Exit> {
    if starter(root, vmid, std::os::unix::process::parent_id()) != Starter::Boot {
        return None;
    }
    let (guest, _) = load(root, vmid).ok()?;
    let refusal = deferral(root, vmid, &defer_before_script(&RealWorld::new(root, say), vmid)?);
    log::info!("guest {vmid}: {refusal}");
    let exit = ending.refuse(Exit::Stopped);
    say(&script_has_not_run(vmid, guest.kind));
    say(&format!("{}: {refusal}", text::title(&guest)));
    Some(exit)
}

fn deferral(root: &Root, vmid: u32, why: &str) -> String {
    let by_settings = load_readable_settings(root).0.for_guest(vmid, [""; 0]).leave_to_person_after;
    let request_time = read_ledger(root).unwrap_or_default().request_time(vmid);
    format!(
        "start deferred: {why}; {UNIT} starts the guest as soon as its disks are ready, {}",
        unless_attended(request_time.allowed_delay(by_settings))
    )
}

/// While the monitors are away, only the kernel's log can show that a kernel client is dead.
fn may_leave_wait_to_pve(session: &GuestSession, report: &GuestReport) -> bool {
    report.may_leave_wait_to_pve(&session.policy) && !dead_client::is_in_kernel_log(&session.root)
}

/// Lets the start go on or refuses it, according to the last check. `printed` has the blockers that
/// the task log shows already.
fn allow_or_refuse(
    session: &GuestSession,
    report: &GuestReport,
    printed: &str,
    elapsed: Duration,
    ending: &Ending,
) -> Exit {
    let policy = &session.policy;
    let vmid = session.guest.vmid;
    let exit = report.start_verdict().exit_of_hook(policy);
    if exit != Exit::Ready {
        ending.refuse(exit);
        log::info!("guest {vmid}: start refused");
        tell_decision(session, report, exit, printed, elapsed);
        return exit;
    }
    if let Some(refusal) = ending.refusal_for_other_guest() {
        return refusal;
    }
    ending.set_reasons(&[], policy);
    log::info!("guest {vmid}: the start goes on");
    tell_decision(session, report, exit, printed, elapsed);
    if policy.settings.mode == Mode::Repair {
        image_meta::record_guest_clients(session, &report.survey);
    }
    note_start(&session.root, &report.survey);
    exit
}
