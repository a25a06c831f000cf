//! `hook`: the hookscript entry point, which Proxmox VE calls before and after a guest starts or
//! stops. All output goes to stderr, and from there to the task log.
//!
//! [`run_hook`] orders our own work and the chained hookscript (the one the guest had before).
//! [`check_guest`] loads the guest and its settings, and [`pre_start`] decides on a start. For
//! disks with `mode: report`, [`forecast`] only says what it would have decided.
//! [`crate::flow::deadlines`] defines all time limits.

mod abnormal_exit;
mod exit_if_interrupted;
mod forecast;
mod messages;
mod other_phases;
mod post_stop;
mod pre_start;
mod unfinished;

use crate::base::exit::Exit;
use crate::change::hook::chained_hookscript::ChainedHookscript;
use crate::change::hook::phase::HookPhase;
use crate::change::hook::verdict_fd;
use crate::change::session::GuestSession;
use crate::commands::cli::Hook;
use crate::commands::hook::abnormal_exit::{
    OnFault, end_after, report_fault, with_faults_reported,
};
use crate::commands::hook::unfinished::UnfinishedWork;
use crate::flow::deadlines::{Deadlines, PMXCFS_WAIT, UNTIL_SETTINGS};
use crate::rbd::findings::Code;
use crate::read::pve::load::load_for;
use crate::read::pve::node::find_guest;
use crate::read::pve::start_config::WhichStart;
use crate::read::pve::start_trigger::{above, starter, task_of_hook};
use crate::read::settings::load_readable_settings;
use crate::settings::ignore_once::{self, IgnoreOnce};
use crate::settings::trigger::Trigger;
use crate::settings::{GuestSettings, Mode, OnError, Settings};
use crate::sys::retry::until_ok;
use crate::sys::root::Root;
use crate::sys::time::since_boot;
use std::cell::Cell;
use std::time::Duration;

/// Runs our own work and the chained hookscript, in the order that the phase requires. If we refuse
/// a start, the chained script is not run, because Proxmox VE would not call it for a later phase
/// in which it could clean up. If either refuses the start, the images that we mapped for it are
/// unmapped ([`ChainedHookscript::run_after_check`]).
pub fn run_hook(root: &Root, options: &Hook) -> Exit {
    verdict_fd::open();
    let (vmid, phase) = (options.vmid, &options.phase);
    let chained = ChainedHookscript::new(root, vmid, phase.clone(), options.chained.clone());
    let note_clients = || {
        other_phases::note_clients(root, options, &chained);
        Exit::Ready
    };
    match phase {
        HookPhase::PreStart => {
            // A chained script that cannot run blocks the start, so there is no point in repairing.
            if let Some(refusal) = chained.refuse_if_broken() {
                return refusal;
            }
            let exit =
                with_faults_reported(|on_fault| check_guest(root, options, &chained, on_fault));
            chained.run_after_check(exit)
        }
        HookPhase::PostStart => {
            let exit = with_faults_reported(|_| note_clients());
            chained.run_after_check(exit)
        }
        HookPhase::PreStop => {
            let exit = chained.run_before_check();
            with_faults_reported(|_| note_clients());
            exit
        }
        HookPhase::PostStop => {
            let exit = chained.run_before_check();
            let ours =
                with_faults_reported(|on_fault| check_guest(root, options, &chained, on_fault));
            if ours == Exit::Ready { exit } else { ours }
        }
        HookPhase::Other(_) => chained.run_after_check(Exit::Ready),
    }
}

/// Loads the guest and its settings, then handles the pre-start or post-stop phase.
fn check_guest(
    root: &Root,
    options: &Hook,
    chained: &ChainedHookscript,
    on_fault: &Cell<OnFault>,
) -> Exit {
    let begun = since_boot();
    let migrated_from = std::env::var("PVE_MIGRATED_FROM").ok();
    let task = task_of_hook(root);
    let trigger_for = |lock| options.phase.trigger(task.as_deref(), migrated_from.as_deref(), lock);
    let Some(trigger_by_phase) = trigger_for(None) else { return Exit::Ready };
    on_fault.set(OnFault::on(&trigger_by_phase, options.vmid, &GuestSettings::default()));
    let work = UnfinishedWork::new(root, options.vmid, &options.phase, chained);
    let first_watchdog = match trigger_by_phase {
        Trigger::AfterStop => work.end_at(begun + UNTIL_SETTINGS),
        _ => end_after(chained, UNTIL_SETTINGS, Exit::Ready),
    };

    let is_before_start = trigger_by_phase == Trigger::BeforeStart;
    let patience = if is_before_start { PMXCFS_WAIT } else { Duration::ZERO };
    let start = match options.phase {
        HookPhase::PreStart => WhichStart::of_task(task.as_deref()),
        _ => WhichStart::Next,
    };
    let load = || load_for(root, options.vmid, start);
    // Waiting for /etc/pve delays the start, which `mode: report` forbids.
    let may_wait = || load_readable_settings(root).0.may_act_on(options.vmid);
    let retry = |error| if may_wait() { until_ok(patience, load) } else { Err(error) };
    let guest = match load().or_else(retry) {
        Ok((guest, _)) => guest,
        Err(error) => {
            // The guest's disks are unknown, but its own settings still apply.
            let (settings, _) = load_readable_settings(root);
            let settings = settings.for_guest(options.vmid, [""; 0]);
            if settings.mode == Mode::Off {
                return Exit::Ready;
            }
            return report_fault(&error, OnFault::on(&trigger_by_phase, options.vmid, &settings));
        }
    };
    if guest.disks.is_empty() {
        return Exit::Ready;
    }
    let Some(trigger) = trigger_for(guest.locked()) else { return Exit::Ready };

    let (settings, settings_error) = load_settings_beside_guest(root, options.vmid, patience);
    let mut session = GuestSession::with(root, guest, &settings);
    session.start = start;
    on_fault.set(OnFault::on(&trigger, options.vmid, &session.policy.settings));
    // This includes `mode: off` in the last valid version of a file that is now unreadable.
    let is_off = session.policy.settings.mode == Mode::Off;
    if let Some(error) = settings_error.filter(|_| !is_off) {
        return report_fault(&error, on_fault.get());
    }
    if trigger != Trigger::AfterStop {
        messages::tell_settings_problems(&session.settings_problems);
    }
    if is_off {
        return Exit::Ready;
    }

    if trigger == Trigger::AfterStop {
        first_watchdog.call_off();
        if session.policy.settings.mode.acts() {
            post_stop::repair_after_stop(&session.acting().with_trigger(trigger), begun, &work);
        }
        return Exit::Ready;
    }

    let mut exit_at_deadline = Exit::Ready;
    if on_fault.get() == OnFault::Start(OnError::Block) {
        // With `on_error: block`, anything but an explicit success blocks the start.
        verdict_fd::confirm_exit_code();
        exit_at_deadline = Exit::Deadline;
    }
    let starter = starter(root, options.vmid, std::os::unix::process::parent_id());
    let is_ordinary_start = trigger == Trigger::BeforeStart;
    if is_ordinary_start {
        session.policy.ignore_once = ignored_once(options.vmid);
    }
    let reported = forecast::reported_disks(&session, &settings);
    let session = match trigger {
        Trigger::LookOnly(_) => session.with_trigger(trigger.clone()),
        _ => session.acting().with_trigger(trigger.clone()),
    };
    let deadlines = Deadlines::of_hook(begun, &session.policy, starter);
    let watchdog =
        end_after(chained, deadlines.watchdog.saturating_sub(since_boot()), exit_at_deadline);
    first_watchdog.call_off();

    let acts = session.policy.settings.mode.acts();
    let result = match trigger {
        Trigger::LookOnly(_) => other_phases::warn_of_living_guest(&session, deadlines),
        _ if acts => pre_start::decide_on_start(&session, (begun, deadlines), starter),
        _ => Ok(Exit::Ready),
    };
    let exit = result.unwrap_or_else(|error| report_fault(&error, on_fault.get()));
    if let Some(reported) = reported.filter(|_| is_ordinary_start && exit == Exit::Ready) {
        // The other disks have let the start through, and nothing may refuse it from here on.
        watchdog.call_off();
        on_fault.set(OnFault::Forecast { vmid: options.vmid });
        let begun = if acts { since_boot() } else { begun };
        forecast::tell_forecast(reported, chained, begun, starter);
    }
    exit
}

/// Returns the codes to ignore if this start was requested by `start --ignore`.
fn ignored_once(vmid: u32) -> Vec<Code> {
    let given = std::env::var(ignore_once::VARIABLE).ok().and_then(|text| IgnoreOnce::parse(&text));
    // Process ancestry comes from the real /proc, whatever `--root` says.
    let (system, parent) = (Root::new("/"), std::os::unix::process::parent_id());
    let given = given.filter(|given| given.is_for(vmid, above(&system, parent)));
    let codes = given.map(|given| given.codes).unwrap_or_default();
    for code in codes.iter().filter(|code| code.risks_data()) {
        messages::say(&format!("{code} is not ignored: that can put data at risk"));
    }
    codes
}

/// Loads the settings, retrying until the guest's config is visible too. An unmounted /etc/pve
/// looks as if there were no settings, and a `mode: off` must not be missed.
fn load_settings_beside_guest(
    root: &Root,
    vmid: u32,
    patience: Duration,
) -> (Settings, Option<anyhow::Error>) {
    let mut last = None;
    let _ = until_ok(patience, || {
        last = Some(load_readable_settings(root));
        find_guest(root, vmid).ok().flatten().ok_or(())
    });
    last.unwrap_or_else(|| load_readable_settings(root))
}
