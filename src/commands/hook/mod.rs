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
mod own_script;
mod post_stop;
mod pre_start;
mod unfinished;
mod would_act;

use crate::base::exit::Exit;
use crate::change::hook::phase::HookPhase;
use crate::change::session::GuestSession;
use crate::commands::cli::Hook;
use crate::commands::hook::ending::{Ending, Fallback};
use crate::flow::deadlines::PMXCFS_WAIT;
use crate::rbd::findings::Code;
use crate::read::pve::load::{PinnedConfig, load_pinned};
use crate::read::pve::node::find_guest;
use crate::read::pve::start_trigger::{above, starter, task_of_hook};
use crate::read::settings::load_readable_settings;
use crate::settings::ignore_once::{self, IgnoreOnce};
use crate::settings::policy::Policy;
use crate::settings::trigger::{Trigger, WhichStart};
use crate::settings::{Mode, Settings};
use crate::sys::retry::until_ok;
use crate::sys::root::Root;
use crate::sys::time::since_boot;
use anyhow::Result;
use std::time::Duration;

pub fn run_hook(root: &Root, options: &Hook) -> Exit {
    let ending = Ending::new(root, options);
    let call = HookCall::read(root, options);
    // This comes before the guest's own script, which may start the guest again from post-stop.
    if matches!(options.phase, HookPhase::PostStart | HookPhase::PostStop) {
        own_script::forget_success(root, options.vmid);
    }
    match options.phase {
        HookPhase::PreStart => {
            let patience = wait_for_pmxcfs(root, &call);
            ending.run_pre_start(
                || PinnedConfig::of_vm(root, options.vmid, call.start()),
                |pinned| check_guest(root, &HookCall { patience, pinned, ..call.clone() }, &ending),
            )
        }
        HookPhase::PostStop => ending.run(|| check_guest(root, &call, &ending)),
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
    /// How long the hook's own work may wait for /etc/pve.
    patience: Duration,
    pinned: Option<PinnedConfig>,
}

impl<'a> HookCall<'a> {
    fn read(root: &Root, options: &'a Hook) -> Self {
        let migrated_from = std::env::var("PVE_MIGRATED_FROM").ok();
        let task = task_of_hook(root);
        Self { options, task, migrated_from, patience: Duration::ZERO, pinned: None }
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

    /// Waiting for /etc/pve delays the start, which `mode: report` forbids.
    fn may_wait(&self, root: &Root) -> bool {
        load_readable_settings(root).0.may_act_on(self.options.vmid)
    }
}

/// Waits while `pve-cluster` restarts, and returns how much longer the check may wait for it. A
/// guest's own script is worth the wait in any mode, since the start fails if it is not found.
fn wait_for_pmxcfs(root: &Root, call: &HookCall<'_>) -> Duration {
    let end = since_boot() + PMXCFS_WAIT;
    let is_ordinary = call.trigger(None) == Some(Trigger::BeforeStart);
    let is_needed = || call.options.own_script.is_some() || is_ordinary && call.may_wait(root);
    if !root.has_pmxcfs() && is_needed() {
        let _ = until_ok(PMXCFS_WAIT, || root.has_pmxcfs().then_some(()).ok_or(()));
    }
    if is_ordinary { end.saturating_sub(since_boot()) } else { Duration::ZERO }
}

/// Handles the pre-start or post-stop phase.
fn check_guest(root: &Root, call: &HookCall<'_>, ending: &Ending) -> Result<Exit> {
    let options = call.options;
    let begun = since_boot();
    let Some((mut session, settings)) = open_session(root, call, ending)? else {
        return Ok(Exit::Ready);
    };
    let acts = session.policy.settings.mode.acts();
    match session.policy.trigger {
        Trigger::AfterStop => {
            post_stop::take_for_stopped(&mut session);
            let report_only = would_act::session_of(&session, &settings);
            if acts {
                post_stop::repair_after_stop(&session, begun, ending);
            }
            if let Some(report_only) = report_only {
                let begun = if acts { since_boot() } else { begun };
                would_act::tell_after_stop(report_only, begun, ending);
            }
            Ok(Exit::Ready)
        }
        Trigger::LookOnly(_) => other_phases::warn_of_living_guest(&session, begun, ending),
        _ => {
            let parent = std::os::unix::process::parent_id();
            session.policy.starter = starter(root, options.vmid, parent);
            session.policy.ignore_once = ignored_once(options.vmid);
            let report_only = would_act::session_of(&session, &settings);
            let mut exit = Exit::Ready;
            if acts {
                let _lock = container_lock::hold_for_start(&session);
                let result = pre_start::decide_on_start(&session, begun, ending);
                exit = result.unwrap_or_else(|error| ending.after_fault(&error));
            }
            if let Some(report_only) = report_only.filter(|_| exit == Exit::Ready) {
                let begun = if acts { since_boot() } else { begun };
                would_act::tell_before_start(report_only, begun, ending);
            }
            Ok(exit)
        }
    }
}

/// Loads the guest and its settings, and tells `ending` what they say about a fault. Returns `None`
/// if the guest has no RBD disks, or has `mode: off`.
fn open_session(
    root: &Root,
    call: &HookCall<'_>,
    ending: &Ending,
) -> Result<Option<(GuestSession, Settings)>> {
    let &HookCall { options, patience, .. } = call;
    let Some(trigger) = call.trigger(None) else { return Ok(None) };
    let start = call.start();

    let load = || load_pinned(root, options.vmid, start, call.pinned.as_ref());
    let retry = |error| if call.may_wait(root) { until_ok(patience, load) } else { Err(error) };
    let guest = match load().or_else(retry) {
        Ok((guest, _)) if guest.disks.is_empty() => return Ok(None),
        Ok((guest, _)) => guest,
        Err(error) => {
            // The guest's disks are unknown, but its own settings still apply.
            let settings = load_readable_settings(root).0.for_guest(options.vmid, [""; 0]);
            if settings.mode == Mode::Off {
                return Ok(None);
            }
            ending.set_fallback(Fallback::of(&Policy::new(settings).on(trigger)));
            return Err(error);
        }
    };
    let Some(trigger) = call.trigger(guest.locked()) else { return Ok(None) };

    let (settings, settings_error) = load_settings_beside_guest(root, options.vmid, patience);
    let mut session = GuestSession::with(root, guest, &settings).with_trigger(trigger);
    session.policy.start = start;
    session.pinned.clone_from(&call.pinned);
    session.policy.is_acting = session.policy.trigger.is_by_pve();
    // This includes `mode: off` in the last valid version of a file that is now unreadable.
    let is_off = session.policy.settings.mode == Mode::Off;
    if !is_off {
        ending.set_fallback(Fallback::of(&session.policy));
        settings_error.map_or(Ok(()), Err)?;
    }
    if session.policy.trigger != Trigger::AfterStop {
        messages::tell_settings_problems(&session.settings_problems);
    }
    Ok((!is_off).then_some((session, settings)))
}

/// Returns the codes to ignore if this start was requested by `start --ignore`.
fn ignored_once(vmid: u32) -> Vec<Code> {
    let given = std::env::var(ignore_once::VARIABLE).ok().and_then(|text| IgnoreOnce::parse(&text));
    // Process ancestry comes from the real /proc, whatever `--root` says.
    let system = Root::new("/");
    let parent = std::os::unix::process::parent_id();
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
