//! `hook`: the hookscript entry point, which Proxmox VE calls before and after a guest starts or
//! stops. All output goes to stderr, and from there to the task log.
//!
//! [`open_session`] loads the guest and its settings, and [`pre_start`] decides on a start. For
//! disks with `mode: report`, [`would_act`] only says what it would have decided. [`ending`] says
//! how the hook ends in each case, and [`crate::flow::deadlines`] defines all time limits.

mod container_lock;
mod ending;
mod messages;
mod other_phases;
mod pmxcfs_wait;
mod post_stop;
mod pre_start;
mod script_decisions;
mod unfinished;
mod would_act;

use crate::base::exit::Exit;
use crate::change::hook::phase::HookPhase;
use crate::change::session::GuestSession;
use crate::commands::cli::Hook;
use crate::commands::hook::ending::{Ending, Fallback};
use crate::commands::hook::pmxcfs_wait::PmxcfsWait;
use crate::facts::outage::Outage;
use crate::journal::last_start::read_start_note;
use crate::rbd::findings::Code;
use crate::read::pve::load::{PinnedConfig, load_pinned};
use crate::read::pve::start_trigger::{above, starter, task_of_hook};
use crate::read::settings::load_readable_settings;
use crate::settings::ignore_once::{self, IgnoreOnce};
use crate::settings::policy::Policy;
use crate::settings::trigger::{Trigger, WhichStart};
use crate::settings::{Mode, Settings};
use crate::sys::root::Root;
use crate::sys::time::since_boot;
use anyhow::{Error, Result};
use std::ops::ControlFlow;
use std::time::Duration;

pub fn run_hook(root: &Root, options: &Hook) -> Exit {
    let ending = Ending::new(root, options);
    let call = HookCall::read(root, options);
    // This comes before the guest's own script, which may start the guest again from post-stop.
    if matches!(options.phase, HookPhase::PostStart | HookPhase::PostStop) {
        script_decisions::forget_success(root, options.vmid);
    }
    match options.phase {
        HookPhase::PreStart => {
            let is_ordinary_start = call.trigger(None) == Some(Trigger::BeforeStart);
            let wait = PmxcfsWait::before_start(root, options.vmid, is_ordinary_start);
            ending.run_pre_start(
                &wait,
                || before_own_script(root, &call, &wait, &ending),
                |pinned| check_guest(root, &HookCall { pinned, ..call.clone() }, &wait, &ending),
            )
        }
        HookPhase::PostStop => {
            let wait = PmxcfsWait::outside_start(root, options.vmid);
            ending.run(|| check_guest(root, &call, &wait, &ending))
        }
        HookPhase::PostStart | HookPhase::PreStop => ending.run(|| {
            other_phases::record_clients(root, options, &ending);
            Ok(Exit::Ready)
        }),
        HookPhase::Other(_) => ending.run(|| Ok(Exit::Ready)),
    }
}

/// The circumstances in which Proxmox VE has called the hook.
#[derive(Clone)]
struct HookCall<'a> {
    options: &'a Hook,
    /// The type of the calling task.
    task: Option<String>,
    migrated_from: Option<String>,
    /// A VM's config from before its own script ran, which is the one that Proxmox VE starts.
    pinned: Option<PinnedConfig>,
}

impl<'a> HookCall<'a> {
    fn read(root: &Root, options: &'a Hook) -> Self {
        let migrated_from = std::env::var("PVE_MIGRATED_FROM").ok();
        let task = task_of_hook(root);
        Self { options, task, migrated_from, pinned: None }
    }

    fn trigger(&self, lock: Option<&str>) -> Option<Trigger> {
        self.options.phase.trigger(self.task.as_deref(), self.migrated_from.as_deref(), lock)
    }

    fn start(&self) -> WhichStart {
        match self.options.phase {
            HookPhase::PreStart => WhichStart::of_task(self.task.as_deref()),
            _ => WhichStart::Next,
        }
    }
}

/// Defers a start for which the guest's own script would run in vain. Otherwise, returns a VM's
/// config as it is before that script.
fn before_own_script(
    root: &Root,
    call: &HookCall<'_>,
    wait: &PmxcfsWait<'_>,
    ending: &Ending,
) -> ControlFlow<Exit, Option<PinnedConfig>> {
    let vmid = call.options.vmid;
    if call.trigger(None) == Some(Trigger::BeforeStart)
        && let Some(exit) = pre_start::defer_unrun_script(root, vmid, ending)
    {
        return ControlFlow::Break(exit);
    }
    let pinned = wait.for_check(|| PinnedConfig::of_vm(root, vmid, call.start()));
    ControlFlow::Continue(pinned.unwrap_or_default())
}

/// Handles the pre-start or post-stop phase.
fn check_guest(
    root: &Root,
    call: &HookCall<'_>,
    wait: &PmxcfsWait<'_>,
    ending: &Ending,
) -> Result<Exit> {
    let begun = since_boot();
    let Some((session, settings)) = open_session(root, call, wait, ending)? else {
        return Ok(Exit::Ready);
    };
    match session.policy.trigger {
        Trigger::AfterStop => {
            check_after_stop(session, &settings, begun, ending);
            Ok(Exit::Ready)
        }
        Trigger::LookOnly(_) => other_phases::warn_of_living_guest(&session, begun, ending),
        _ => Ok(check_before_start(session, &settings, begun, ending)),
    }
}

/// Decides on the start. If it may go on, also checks the disks that have `mode: report`.
fn check_before_start(
    mut session: GuestSession,
    settings: &Settings,
    mut begun: Duration,
    ending: &Ending,
) -> Exit {
    let vmid = session.guest.vmid;
    session.policy.starter = starter(&session.root, vmid, std::os::unix::process::parent_id());
    session.policy.ignore_once = ignored_once(vmid);
    let report_only = would_act::session_of(&session, settings);
    let mut start = would_act::StartSoFar { begun, replaced_note: None };
    if session.policy.settings.mode.acts() {
        if report_only.is_some() {
            start.replaced_note = read_start_note(&session.root, vmid);
        }
        let exit = {
            let _lock = container_lock::hold_for_start(&session);
            match pre_start::decide_on_start(&session, begun, ending) {
                Ok(exit) => exit,
                Err(error) => ending.after_fault(&error),
            }
        };
        if exit != Exit::Ready {
            return exit;
        }
        // The disks with `mode: report` have a time limit of their own.
        begun = since_boot();
    }
    if let Some(report_only) = report_only {
        would_act::tell_before_start(report_only, start, begun, ending);
    }
    Exit::Ready
}

/// Repairs what the next pre-start would come too late for, and then checks the disks that have
/// `mode: report`.
fn check_after_stop(
    mut session: GuestSession,
    settings: &Settings,
    mut begun: Duration,
    ending: &Ending,
) {
    post_stop::take_for_stopped(&mut session);
    let report_only = would_act::session_of(&session, settings);
    if session.policy.settings.mode.acts() {
        post_stop::repair_after_stop(&session, begun, ending);
        begun = since_boot();
    }
    if let Some(report_only) = report_only {
        would_act::tell_after_stop(report_only, begun, ending);
    }
}

/// Loads the guest and its settings, and tells `ending` what they say about a fault. Returns `None`
/// if the guest has no RBD disks, or has `mode: off`.
fn open_session(
    root: &Root,
    call: &HookCall<'_>,
    wait: &PmxcfsWait<'_>,
    ending: &Ending,
) -> Result<Option<(GuestSession, Settings)>> {
    let vmid = call.options.vmid;
    let Some(trigger) = call.trigger(None) else { return Ok(None) };

    let load_guest = || load_pinned(root, vmid, call.start(), call.pinned.as_ref());
    let guest = match wait.for_check(load_guest) {
        Ok((guest, _)) if guest.disks.is_empty() => return Ok(None),
        Ok((guest, _)) => guest,
        Err(error) => {
            // The guest's disks are unknown, but its own settings still apply.
            let no_storages: [&str; 0] = [];
            let settings = load_readable_settings(root).0.for_guest(vmid, no_storages);
            if settings.mode == Mode::Off {
                return Ok(None);
            }
            ending.set_fallback(Fallback::of(&Policy::new(settings).on(trigger)));
            return Err(error);
        }
    };
    // The lock in the guest's config can show that this is a migration or a restore.
    let Some(trigger) = call.trigger(guest.locked()) else { return Ok(None) };

    let (settings, settings_error) = load_settings_in_full(root, wait);
    let mut session = GuestSession::with(root, guest, &settings).with_trigger(trigger);
    session.policy.start = call.start();
    session.pinned.clone_from(&call.pinned);
    session.policy.is_acting = session.policy.trigger.is_by_pve();
    // This includes `mode: off` in the last valid version of a file that is now unreadable.
    let is_off = session.policy.settings.mode == Mode::Off;
    if !is_off {
        ending.set_fallback(Fallback::of(&session.policy));
        if let Some(error) = settings_error {
            return Err(error);
        }
    }
    if session.policy.trigger != Trigger::AfterStop {
        messages::tell_settings_problems(&session.settings_problems);
    }
    if is_off {
        return Ok(None);
    }
    Ok(Some((session, settings)))
}

/// Like [`load_readable_settings`], but waits while /etc/pve is away.
fn load_settings_in_full(root: &Root, wait: &PmxcfsWait<'_>) -> (Settings, Option<Error>) {
    let loaded = wait.for_check(|| match load_readable_settings(root) {
        (_, Some(error)) if error.is::<Outage>() => Err(error),
        loaded => Ok(loaded),
    });
    loaded.unwrap_or_else(|_| load_readable_settings(root))
}

/// Returns the codes to ignore if this start was requested by `start --ignore`.
fn ignored_once(vmid: u32) -> Vec<Code> {
    let Ok(text) = std::env::var(ignore_once::VARIABLE) else { return Vec::new() };
    let Some(request) = IgnoreOnce::parse(&text) else { return Vec::new() };
    // Process ancestry comes from the real /proc, whatever `--root` says.
    let system = Root::new("/");
    let ancestors = above(&system, std::os::unix::process::parent_id());
    if !request.is_for(vmid, ancestors) {
        return Vec::new();
    }
    for code in &request.codes {
        if code.risks_data() {
            messages::say(&format!("{code} is not ignored: that can put data at risk"));
        }
    }
    request.codes
}
