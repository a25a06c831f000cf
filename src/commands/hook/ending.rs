//! How the hook ends: when the chained hookscript runs, what is cleaned up, and with which code the
//! process exits.
//!
//! Before a start, it matters whether a check has found a reason to refuse it, which no later check
//! has seen gone ([`Ending::set_verdict`]).
//!
//! | the hook's own work | no reason to refuse | a reason to refuse |
//! |---|---|---|
//! | finishes | exit 0 | exit 3 or 4 |
//! | fails, panics or hangs in librbd | exit 0; with `on_error: block`, 1 | exit 3 or 4 |
//! | is stuck at the deadline | exit 0; with `on_error: block`, 124 | exit 3 or 4 |
//! | gets SIGTERM, SIGINT or SIGHUP | dies of the signal | dies of the signal |
//!
//! - **Exit 0:** the chained hookscript runs next, and its exit code counts. The devices that the
//!   hook has mapped stay for Proxmox VE, unless that script fails.
//! - **Any other code:** changes that must not be interrupted get 8 s to finish, and the hook's own
//!   devices are unmapped. The chained hookscript does not run, because Proxmox VE would not call
//!   it for a later phase in which it could clean up.
//! - **A signal** kills the process at once if it has not begun a change. Otherwise changes get 2 s
//!   to finish, the hook's own devices are unmapped, and the changes get more time
//!   ([`own_maps::end`]). A chained hookscript that runs after the hook's own work gets the signal
//!   instead, and its status counts. Proxmox VE signals the whole task, so no start follows, and a
//!   script that runs first (pre-stop, post-stop) gets its own signal. If only this process gets
//!   the signal, the snippet takes that for a crash.
//! - **A crash or SIGKILL:** the next run on the node with `mode: repair` cleans up. The snippet
//!   lets the start go on, unless the hook has already refused it or begun the chained hookscript,
//!   or `on_error` is `block` ([`VerdictFd`]).
//!
//! A call into librbd runs on a thread that is abandoned at its time limit, and the process exits
//! without waiting for it. The hook takes that for a failed reading, like a panic within a reading,
//! and checks up to three times. If its own probes show that the cluster does not answer, that is a
//! reason to refuse a person's start.
//!
//! "Stuck" means that the main thread itself hangs. A watchdog then ends the process, 2 s after the
//! time to answer ([`crate::flow::deadlines`]). It needs /etc/pve to find the chained hookscript.
//!
//! `on_error` counts once the settings are read, and never for a migration, for disks with
//! `mode: report`, or in the other phases ([`Fallback`]). `tests/ceph/ending.rs` tests the table,
//! and `tests/kernel/no_start.rs` the unmapping.

use crate::base::exit::Exit;
use crate::base::reading::error_text;
use crate::change::hook::chained_hookscript::{ChainedHookscript, Script};
use crate::change::hook::phase::HookPhase;
use crate::change::hook::verdict_fd::VerdictFd;
use crate::change::own_maps;
use crate::commands::cli::Hook;
use crate::commands::hook::messages::{say, tell_no_forecast};
use crate::commands::hook::unfinished::UnfinishedWork;
use crate::flow::deadlines::UNTIL_SETTINGS;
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
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// How long a refusal waits for a running change that must not be interrupted.
const LAST_CHANGE: Duration = Duration::from_secs(8);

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
    vmid: u32,
    phase: HookPhase,
    begun: Duration,
    chained: ChainedHookscript,
    verdict_fd: Arc<VerdictFd>,
    state: Arc<Mutex<State>>,
    pub unfinished: UnfinishedWork,
}

struct State {
    fallback: Fallback,
    /// The exit code for the reasons to refuse the start that are known.
    refusal: Option<Exit>,
    watchdog: Option<Watchdog>,
}

impl Ending {
    pub fn new(root: &Root, options: &Hook) -> Self {
        let Hook { vmid, phase, chained, .. } = options;
        let fallback = match phase {
            HookPhase::PreStart => Fallback::Start(OnError::Allow),
            _ => Fallback::NoStart,
        };
        Self {
            vmid: *vmid,
            phase: phase.clone(),
            begun: since_boot(),
            chained: ChainedHookscript::new(root, *vmid, phase.clone(), chained.clone()),
            verdict_fd: Arc::new(VerdictFd::take_over()),
            state: Arc::new(Mutex::new(State { fallback, refusal: None, watchdog: None })),
            unfinished: UnfinishedWork::new(root, *vmid, phase),
        }
    }

    /// Runs the hook's own work and the chained hookscript, and returns the exit code.
    pub fn run(&self, own_work: impl FnOnce() -> Result<Exit>) -> Exit {
        if self.is_chained_first() {
            let exit = self.run_chained_first();
            self.supervise(own_work);
            return exit;
        }
        // A chained hookscript that cannot run fails the start, so there is no point in repairing.
        if let Some(error) = self.chained.fails_start() {
            return self.fail_for_chained(&error);
        }
        self.finish(self.supervise(own_work))
    }

    pub fn set_fallback(&self, fallback: Fallback) {
        let previous = std::mem::replace(&mut self.state().fallback, fallback);
        if fallback == Fallback::Start(OnError::Block) {
            self.verdict_fd.confirm_exit_code();
        } else if previous == Fallback::Start(OnError::Block) {
            self.verdict_fd.withdraw();
        }
    }

    /// Records what the hook would answer by the reasons that are known now.
    pub fn set_verdict(&self, exit: Exit) {
        self.state().refusal = matches!(exit, Exit::Stopped | Exit::Refused).then_some(exit);
    }

    /// Records the final refusal, which from now on even a crash does not lift.
    pub fn refuse(&self, exit: Exit) -> Exit {
        self.set_verdict(exit);
        self.verdict_fd.confirm_exit_code();
        exit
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
                say("start refused (`on_error: block`)");
                return Exit::Error;
            }
            Fallback::Start(OnError::Allow) => {
                say("continuing with the start without a check (`on_error: allow`)");
            }
            Fallback::Migration => {
                say("the guest is migrating to this node; its start is not delayed");
            }
            Fallback::Report => tell_no_forecast(self.vmid, "the check failed"),
            Fallback::NoStart => {}
        }
        Exit::Ready
    }

    /// Runs the hook's own work, and turns an error or a panic into an exit code.
    fn supervise(&self, own_work: impl FnOnce() -> Result<Exit>) -> Exit {
        self.set_deadline(since_boot() + UNTIL_SETTINGS);
        let result = catch_unwind(AssertUnwindSafe(own_work)).unwrap_or_else(|_| {
            Err(anyhow!("rbd-preflight itself failed, see the lines above; please report them"))
        });
        result.unwrap_or_else(|error| self.after_fault(&error))
    }

    /// Ends the process from the watchdog's thread, while the hook's own work is stuck.
    fn give_up(&self) -> ! {
        // This never returns if the work has just finished, or the chained hookscript is running.
        shutdown::claim();
        let fallback = self.state().fallback;
        match fallback {
            Fallback::NoStart => self.unfinished.tell(),
            Fallback::Report => tell_no_forecast(self.vmid, "the check ran out of time"),
            _ => say(&format!("gave up after {} s", (since_boot() - self.begun).as_secs())),
        }
        let blocks = fallback == Fallback::Start(OnError::Block);
        let exit = if blocks { Exit::Deadline } else { Exit::Ready };
        let exit = self.standing_refusal().unwrap_or(exit);
        shutdown::begin();
        exit_process(if self.is_chained_first() { exit } else { self.finish(exit) })
    }

    fn standing_refusal(&self) -> Option<Exit> {
        let exit = self.state().refusal?;
        say("start refused: the problems above are still there, or could not be checked again");
        Some(self.refuse(exit))
    }

    /// Runs the chained hookscript unless the hook has refused the start. If either one refuses,
    /// the devices that this process has mapped are unmapped.
    fn finish(&self, own: Exit) -> Exit {
        shutdown::claim();
        let exit = match own {
            Exit::Ready => self.with_chained(|script| self.run_chained_last(script)),
            refusal => refusal,
        };
        if exit == Exit::Ready {
            own_maps::keep_mapped();
        } else {
            shutdown::await_work(LAST_CHANGE);
            own_maps::unmap_all();
        }
        exit
    }

    fn is_chained_first(&self) -> bool {
        matches!(self.phase, HookPhase::PreStop | HookPhase::PostStop)
    }

    fn run_chained_first(&self) -> Exit {
        self.with_chained(Script::run_to_success)
    }

    /// Execs the script, so that Proxmox VE sees its exit status, signals and output. If this
    /// process has mapped devices, it runs as a child, so that they can be unmapped if it fails.
    fn run_chained_last(&self, script: &Script) -> Result<()> {
        say(&format!("running the guest's earlier hookscript {}", script.volid));
        if !own_maps::any() {
            return Err(script.exec());
        }
        let status = script.run()?;
        if !status.success() {
            own_maps::unmap_all();
            end_as(status)
        }
        Ok(())
    }

    fn with_chained(&self, run: impl FnOnce(&Script) -> Result<()>) -> Exit {
        let result = self.chained.script().and_then(|script| {
            let Some(script) = script else { return Ok(()) };
            // From here on, the snippet must not run the script a second time.
            self.verdict_fd.confirm_exit_code();
            run(&script)
        });
        result.map_or_else(|error| self.fail_for_chained(&error), |()| Exit::Ready)
    }

    /// A hookscript that cannot run fails the task, as it would without us.
    fn fail_for_chained(&self, error: &Error) -> Exit {
        self.verdict_fd.confirm_exit_code();
        say(&format!("the earlier hookscript of guest {}: {}", self.vmid, error_text(error)));
        Exit::Error
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
