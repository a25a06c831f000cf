//! How the hook ends: when the guest's own script runs, what is cleaned up, and with which code the
//! process exits.
//!
//! The guest's own script runs first in pre-start, pre-stop and post-stop, and last otherwise. It
//! has no time limit. If it fails in pre-start, the hook ends the same way and checks nothing.
//! Only a start that is deferred behind an earlier guest on the same Ceph ends before it.
//! If it has succeeded there, the later tries of one `start` command skip it
//! ([`script_decisions`]). Its yes does not outlast the start of another guest with the same disk,
//! which is then a reason to refuse ([`Ending::refusal_for_other_guest`]).
//!
//! After that, it matters whether a check has found a reason to refuse the start, which no later
//! check has seen gone ([`Ending::set_reasons`]).
//!
//! | the hook's own work | no reason to refuse | a reason to refuse |
//! |---|---|---|
//! | finishes | exit 0 | exit 3 or 4 |
//! | fails, panics or hangs in librbd | exit 0; with `on_error: block`, 1 | exit 3 or 4 |
//! | is stuck at the deadline | exit 0; with `on_error: block`, 124 | exit 3 or 4 |
//! | gets SIGTERM, SIGINT or SIGHUP | dies of the signal | dies of the signal |
//!
//! - **Exit 0:** the devices that the hook has mapped stay for Proxmox VE.
//! - **Any other code:** changes that must not be interrupted get 8 s to finish, and the hook's own
//!   devices are unmapped.
//! - **A signal** kills the process at once if it has not begun a change. Otherwise changes get 2 s
//!   to finish, the hook's own devices are unmapped, and the changes get more time
//!   ([`own_maps::end`]). Proxmox VE signals the whole task, so no start follows, and the guest's
//!   own script gets its own signal. If only this process gets the signal, the snippet takes that
//!   for a crash.
//! - **A crash or SIGKILL:** the next run on the node with `mode: repair` cleans up. The snippet
//!   lets the start go on, unless the hook has already refused it, a reason puts data at risk, the
//!   guest's own script is still running, or `on_error` is `block` ([`VerdictFd`]).
//!
//! A call into librbd runs on a thread that is abandoned at its time limit, and the process exits
//! without waiting for it. The hook takes that for a failed reading, like a panic within a reading,
//! and checks up to three times. If its own probes show that the cluster does not answer, that is a
//! reason to refuse a person's start.
//!
//! "Stuck" means that the main thread itself hangs. A watchdog then ends the process, 2 s after the
//! time to answer ([`crate::flow::deadlines`]).
//!
//! `on_error` counts once the settings are read, and never for a migration, for disks with
//! `mode: report`, or in the other phases ([`Fallback`]). `tests/ceph/ending.rs` tests the table,
//! and `tests/kernel/no_start.rs` the unmapping of real devices.

use crate::base::exit::Exit;
use crate::base::reading::error_text;
use crate::change::hook::phase::HookPhase;
use crate::change::hook::script_runner::{OwnScript, Script};
use crate::change::hook::verdict_fd::VerdictFd;
use crate::change::own_maps;
use crate::commands::cli::Hook;
use crate::commands::hook::messages::{say, tell_would_act_unknown};
use crate::commands::hook::pmxcfs_wait::PmxcfsWait;
use crate::commands::hook::script_decisions;
use crate::commands::hook::unfinished::UnfinishedWork;
use crate::diagnose::finding::Finding;
use crate::diagnose::start_verdict::StartVerdict;
use crate::flow::deadlines::UNTIL_SETTINGS;
use crate::journal::deferred_starts::UNIT;
use crate::plan::start_output::SCRIPT_SKIPPED;
use crate::plan::tries::ScriptSuccess;
use crate::rbd::findings::{Advice, Code};
use crate::report::layout::listed;
use crate::settings::policy::Policy;
use crate::settings::trigger::Trigger;
use crate::settings::{Mode, OnError};
use crate::sys::exit::exit_process;
use crate::sys::process::end_as;
use crate::sys::root::Root;
use crate::sys::shutdown;
use crate::sys::time::since_boot;
use crate::sys::watchdog::Watchdog;
use anyhow::{Error, Result, anyhow};
use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// How long a refusal waits for a running change that must not be interrupted.
const LAST_CHANGE: Duration = Duration::from_secs(8);
const BLOCKED: &str = "start refused (`on_error: block`)";
const MIGRATING: &str = "the guest is migrating to this node; its start is not delayed";

/// What happens if the hook's own work fails or is stuck, and has found no reason to refuse.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fallback {
    /// The guest is about to start, and the settings say whether it may.
    Start(OnError),
    /// The guest may be running on another node that is waiting for this one, so it always starts.
    Migration,
    /// Only disks with `mode: report` are left to check, so the guest always starts.
    Report,
    /// The guest has started or stops, so there is nothing to refuse.
    NoStart,
}

impl Fallback {
    pub fn of(policy: &Policy) -> Self {
        match policy.trigger {
            Trigger::AfterStop => Self::NoStart,
            Trigger::LookOnly(_) => Self::Migration,
            _ if policy.settings.mode == Mode::Report => Self::Report,
            _ => Self::Start(policy.settings.on_error),
        }
    }
}

/// One call of the hook. Clones share their state, so that the watchdog can end the process.
#[derive(Clone)]
pub struct Ending {
    root: Root,
    vmid: u32,
    phase: HookPhase,
    own_script: OwnScript,
    verdict_fd: Arc<VerdictFd>,
    state: Arc<Mutex<State>>,
    pub unfinished: UnfinishedWork,
}

struct State {
    fallback: Fallback,
    /// The exit code for the reasons to refuse the start that are known.
    refusal: Option<Exit>,
    /// The codes of those reasons that put data at risk.
    risks: BTreeSet<Code>,
    /// When the hook's own work began.
    begun: Duration,
    /// The success of the guest's own script that this pre-start relies on.
    script_success: Option<ScriptSuccess>,
    watchdog: Option<Watchdog>,
}

impl State {
    /// Whether a crash has to fail the start.
    fn outlasts_crash(&self) -> bool {
        !self.risks.is_empty() || self.fallback == Fallback::Start(OnError::Block)
    }
}

impl Ending {
    pub fn new(root: &Root, options: &Hook) -> Self {
        let Hook { vmid, phase, own_script, .. } = options;
        let fallback = match phase {
            HookPhase::PreStart => Fallback::Start(OnError::Allow),
            _ => Fallback::NoStart,
        };
        Self {
            root: root.clone(),
            vmid: *vmid,
            phase: phase.clone(),
            own_script: OwnScript::new(root, *vmid, phase.clone(), own_script.clone()),
            verdict_fd: Arc::new(VerdictFd::take_over()),
            state: Arc::new(Mutex::new(State {
                fallback,
                refusal: None,
                risks: BTreeSet::new(),
                begun: since_boot(),
                script_success: None,
                watchdog: None,
            })),
            unfinished: UnfinishedWork::new(root, *vmid, phase),
        }
    }

    /// Runs the pre-start phase, and returns the exit code. If the guest has its own script,
    /// `before_script` either ends the phase, or returns something for `own_work`.
    pub fn run_pre_start<T>(
        &self,
        wait: &PmxcfsWait<'_>,
        before_script: impl FnOnce() -> ControlFlow<Exit, Option<T>>,
        own_work: impl FnOnce(Option<T>) -> Result<Exit>,
    ) -> Exit {
        match self.run_own_script_first(wait, before_script) {
            Ok(ControlFlow::Break(exit)) => exit,
            Ok(ControlFlow::Continue(read)) => {
                let exit = self.supervise(|| own_work(read));
                self.finish(exit)
            }
            Err(error) => {
                let exit = self.fail_for_own_script(&error);
                if let Some(advice) = script_decisions::advice_for_script(&self.root, self.vmid) {
                    say(&advice.text());
                }
                exit
            }
        }
    }

    /// Runs the guest's own script, if it has one and `before_script` does not end the phase.
    fn run_own_script_first<T>(
        &self,
        wait: &PmxcfsWait<'_>,
        before_script: impl FnOnce() -> ControlFlow<Exit, Option<T>>,
    ) -> Result<ControlFlow<Exit, Option<T>>> {
        let Some(script) = script_decisions::find_script(&self.own_script, wait)? else {
            return Ok(ControlFlow::Continue(None));
        };
        let next = before_script();
        if next.is_continue() {
            let success = self.run_before_start(&script)?;
            self.state().script_success = Some(success);
        }
        Ok(next)
    }

    /// Runs the hook's own work and the guest's own script in any other phase.
    pub fn run(&self, own_work: impl FnOnce() -> Result<Exit>) -> Exit {
        if self.is_stop_phase() {
            let exit = self.with_own_script(Script::run_to_success);
            self.supervise(own_work);
            return exit;
        }
        self.finish(self.supervise(own_work))
    }

    /// Whether the guest has its own script, and that has agreed to the start.
    pub fn has_script_run(&self) -> bool {
        self.state().script_success.is_some()
    }

    /// Refuses the start and says so, if the guest's own script has not seen another guest that
    /// writes to the same disk. Without the hook's wait, this guest would have run by then.
    pub fn refusal_for_other_guest(&self) -> Option<Exit> {
        let success = self.state().script_success.clone()?;
        if !matches!(self.state().fallback, Fallback::Start(_)) {
            return None;
        }
        let vmid = self.vmid;
        let other = match script_decisions::started_meanwhile(&self.root, vmid, &success) {
            Ok(other) => other?,
            Err(failure) => {
                say(&format!(
                    "it is not known whether a guest with one of these disks was started after {} \
                        had been asked: {failure}",
                    success.script
                ));
                return None;
            }
        };
        let exit = self.refuse(Exit::Refused);
        log::info!("guest {vmid}: start refused, because guest {other} has been started");
        say(&format!(
            "start refused: guest {other} writes to one of the disks of guest {vmid}, and was \
                started after {} had been asked; a new start asks that script again",
            success.script
        ));
        say(&Advice::ShareDiskOnPurpose { vmid: vmid.to_string() }.text());
        if script_decisions::repeat_start_at_boot(&self.root, vmid, other) {
            say(&format!("{UNIT} repeats this start"));
        }
        Some(exit)
    }

    pub fn set_fallback(&self, fallback: Fallback) {
        self.update(|state| state.fallback = fallback);
    }

    /// Records the reasons to refuse the start that are known now.
    pub fn set_reasons(&self, reasons: &[Finding], policy: &Policy) {
        let verdict = StartVerdict::of(reasons);
        let exit = verdict.exit_of_hook(policy);
        self.update(|state| {
            state.refusal = as_refusal(exit);
            state.risks = verdict.risks_to_data();
        });
    }

    /// Records the final refusal, which from now on even a crash does not lift.
    pub fn refuse(&self, exit: Exit) -> Exit {
        self.state().refusal = as_refusal(exit);
        self.verdict_fd.confirm_exit_code();
        exit
    }

    /// Changes the state, and tells the snippet if a crash now means something else.
    fn update(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.state();
        let outlasted_crash = state.outlasts_crash();
        let earlier_risks = state.risks.clone();
        change(&mut state);
        if state.outlasts_crash() == outlasted_crash && state.risks == earlier_risks {
            return;
        }
        if !state.outlasts_crash() {
            self.verdict_fd.withdraw();
        } else if state.risks.is_empty() {
            self.verdict_fd.confirm_exit_code();
        } else {
            self.verdict_fd.confirm_for_risks(&listed(&state.risks));
        }
    }

    /// Moves the time since the boot at which the hook's own work counts as stuck.
    pub fn set_deadline(&self, end: Duration) {
        self.set_deadline_or_later(end, end);
    }

    /// The same, but the work has until `latest` if the next start may depend on it.
    pub fn set_deadline_or_later(&self, end: Duration, latest: Duration) {
        let ending = self.clone();
        let watchdog = Watchdog::start(end.saturating_sub(since_boot()), move || {
            if latest > end && ending.unfinished.is_worth_waiting_for() {
                std::thread::sleep(latest.saturating_sub(since_boot()));
            }
            ending.give_up()
        });
        if let Some(previous) = self.state().watchdog.replace(watchdog) {
            previous.call_off();
        }
    }

    /// Says that the guest could not be checked, and returns the exit code for that.
    pub fn after_fault(&self, error: &Error) -> Exit {
        say(&format!("could not check the guest: {}", error_text(error)));
        if let Some(exit) = self.standing_refusal() {
            return exit;
        }
        let fallback = self.state().fallback;
        match fallback {
            Fallback::Start(OnError::Block) => {
                say(BLOCKED);
                return Exit::Error;
            }
            Fallback::Start(OnError::Allow) => {
                say("continuing with the start without a check (`on_error: allow`)");
            }
            Fallback::Migration => say(MIGRATING),
            Fallback::Report => tell_would_act_unknown(self.vmid, "the check failed"),
            Fallback::NoStart => {}
        }
        Exit::Ready
    }

    /// Runs the hook's own work, and turns an error or a panic into an exit code.
    fn supervise(&self, own_work: impl FnOnce() -> Result<Exit>) -> Exit {
        self.state().begun = since_boot();
        self.set_deadline(since_boot() + UNTIL_SETTINGS);
        match catch_unwind(AssertUnwindSafe(own_work)) {
            Ok(Ok(exit)) => exit,
            Ok(Err(error)) => self.after_fault(&error),
            Err(_panic) => self.after_fault(&anyhow!(
                "rbd-preflight itself failed, see the lines above; please report them"
            )),
        }
    }

    /// Ends the process from the watchdog's thread, while the hook's own work is stuck.
    fn give_up(&self) -> ! {
        // This never returns if the work has just finished, or the guest's own script is running.
        shutdown::claim();
        let State { fallback, begun, .. } = *self.state();
        match fallback {
            Fallback::NoStart => self.unfinished.tell(),
            Fallback::Report => tell_would_act_unknown(self.vmid, "the check ran out of time"),
            _ => say(&format!("gave up after {} s", (since_boot() - begun).as_secs())),
        }
        let exit = match (self.standing_refusal(), fallback) {
            (Some(refusal), _) => refusal,
            (None, Fallback::Start(OnError::Block)) => {
                say(BLOCKED);
                Exit::Deadline
            }
            (None, Fallback::Start(OnError::Allow)) => {
                say("continuing with the start (`on_error: allow`)");
                Exit::Ready
            }
            (None, Fallback::Migration) => {
                say(MIGRATING);
                Exit::Ready
            }
            (None, Fallback::Report | Fallback::NoStart) => Exit::Ready,
        };
        shutdown::begin();
        exit_process(if self.is_stop_phase() { exit } else { self.finish(exit) })
    }

    /// Refuses the start and says so, if an earlier check has found a reason that is not yet gone,
    /// or if there is a reason that needs no check.
    fn standing_refusal(&self) -> Option<Exit> {
        let refusal = self.state().refusal;
        let Some(exit) = refusal else { return self.refusal_for_other_guest() };
        say("start refused: the problems above are still there, or could not be checked again");
        Some(self.refuse(exit))
    }

    /// Keeps the devices that this process has mapped, or unmaps them after a refusal. After a
    /// start, it execs the guest's own script, so that Proxmox VE sees how that ends.
    fn finish(&self, exit: Exit) -> Exit {
        shutdown::claim();
        if self.phase != HookPhase::PreStart {
            return self.with_own_script(|script| Err(script.exec()));
        }
        if exit == Exit::Ready {
            own_maps::keep_mapped();
        } else {
            shutdown::await_work(LAST_CHANGE);
            own_maps::unmap_all();
        }
        exit
    }

    fn is_stop_phase(&self) -> bool {
        matches!(self.phase, HookPhase::PreStop | HookPhase::PostStop)
    }

    /// If the script fails, this process ends the same way, so that Proxmox VE sees its status.
    fn run_before_start(&self, script: &Script) -> Result<ScriptSuccess> {
        let volid = &script.volid;
        if let Some(success) = script_decisions::earlier_success(&self.root, self.vmid, volid) {
            say(&format!("{volid} {SCRIPT_SKIPPED}"));
            self.verdict_fd.report_own_script_done();
            return Ok(success);
        }
        say(&format!("running the guest's earlier hookscript {volid} (pre-start)"));
        // The guest must not start before the script has agreed, even if this process is killed.
        self.verdict_fd.confirm_exit_code();
        let began = since_boot();
        let status = script.run()?;
        if !status.success() {
            end_as(status)
        }
        self.verdict_fd.report_own_script_done();
        let success = ScriptSuccess { script: volid.clone(), began, at: since_boot() };
        script_decisions::note_success(&self.root, self.vmid, &success);
        Ok(success)
    }

    fn with_own_script(&self, run: impl FnOnce(&Script) -> Result<()>) -> Exit {
        let wait = PmxcfsWait::outside_start(&self.root, self.vmid);
        let script = match script_decisions::find_script(&self.own_script, &wait) {
            Ok(Some(script)) => script,
            Ok(None) => return Exit::Ready,
            Err(error) => return self.fail_for_own_script(&error),
        };
        // From here on, the snippet must not run the script a second time.
        self.verdict_fd.confirm_exit_code();
        match run(&script) {
            Ok(()) => Exit::Ready,
            Err(error) => self.fail_for_own_script(&error),
        }
    }

    /// A hookscript that cannot run fails the task, as it would without us. Without the
    /// confirmation, the snippet would try the script itself, and fail too.
    fn fail_for_own_script(&self, error: &Error) -> Exit {
        self.verdict_fd.confirm_exit_code();
        say(&format!("the earlier hookscript of guest {}: {}", self.vmid, error_text(error)));
        Exit::Error
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the exit code if it means that a finding stops the start.
fn as_refusal(exit: Exit) -> Option<Exit> {
    match exit {
        Exit::Stopped | Exit::Refused => Some(exit),
        _ => None,
    }
}

#[cfg(test)]
mod tests;
