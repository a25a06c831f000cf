//! Orderly shutdown: a single thread exits the process, after changes in progress are finished or
//! rolled back.
//!
//! SIGTERM, SIGINT and SIGHUP also lead to an orderly shutdown. The next run detects work that was
//! interrupted by SIGKILL.

use crate::sys::retry::until;
use crate::sys::syscalls;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
use std::thread::{self, ThreadId};
use std::time::Duration;

static BEGUN: AtomicBool = AtomicBool::new(false);
static AT_WORK: AtomicUsize = AtomicUsize::new(0);
static ENDED_BY: Mutex<Option<ThreadId>> = Mutex::new(None);
/// What is finished before a signal ends the process, however long it takes.
static FINISHED_FIRST: Mutex<Option<String>> = Mutex::new(None);
const POLL: Duration = Duration::from_millis(10);

/// Begins the shutdown: no new work starts, and interruptible commands are killed.
pub fn begin() {
    BEGUN.store(true, Ordering::SeqCst);
}

pub fn has_begun() -> bool {
    BEGUN.load(Ordering::SeqCst)
}

/// A guard that marks a change as in progress, so that a shutdown waits for it.
#[must_use = "the change may be cut off as soon as this is dropped"]
pub struct ShutdownGuard(());

pub fn delay_shutdown() -> ShutdownGuard {
    AT_WORK.fetch_add(1, Ordering::SeqCst);
    ShutdownGuard(())
}

impl Drop for ShutdownGuard {
    fn drop(&mut self) {
        AT_WORK.fetch_sub(1, Ordering::SeqCst);
    }
}

/// Waits at most `limit` for the changes in progress to finish.
pub fn await_work(limit: Duration) {
    until(limit, POLL, || AT_WORK.load(Ordering::SeqCst) == 0);
}

/// A guard for long work that has its own time limits. A signal does not cut it off.
#[must_use = "the work may be cut off as soon as this is dropped"]
pub struct FinishGuard(());

/// `work` is how the message after a signal names it. There is one such guard at a time.
pub fn finish_first(work: String) -> FinishGuard {
    *finished_first() = Some(work);
    FinishGuard(())
}

impl Drop for FinishGuard {
    fn drop(&mut self) {
        *finished_first() = None;
    }
}

fn finished_first() -> MutexGuard<'static, Option<String>> {
    FINISHED_FIRST.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Whether interruptible commands are to be killed now.
pub fn cuts_off() -> bool {
    has_begun() && finished_first().is_none()
}

fn await_long_work() {
    let Some(work) = finished_first().clone() else { return };
    errln!("rbd-preflight: interrupted, but it finishes {work} first");
    while finished_first().is_some() {
        thread::sleep(POLL);
    }
}

/// Makes this thread the one that exits the process. Blocks forever if another thread was first.
pub fn claim() {
    let own = thread::current().id();
    let ended_by = *ENDED_BY.lock().unwrap_or_else(PoisonError::into_inner).get_or_insert(own);
    if ended_by != own {
        loop {
            thread::park();
        }
    }
}

/// Registers `clean_up` to run before a signal terminates the process. Only the first call has an
/// effect. An ignored signal stays ignored.
pub fn on_signal(clean_up: impl FnOnce() + Send + 'static) {
    static HEARD: OnceLock<()> = OnceLock::new();
    HEARD.get_or_init(|| {
        let fatal = [SIGTERM, SIGINT, SIGHUP].into_iter();
        let mut signals = match Signals::new(fatal.filter(|it| !syscalls::is_ignored(*it))) {
            Ok(signals) => signals,
            Err(error) => return log::warn!("signals end this process at once: {error}"),
        };
        let end = move || {
            let Some(signal) = signals.forever().next() else { return };
            begin();
            claim();
            await_long_work();
            clean_up();
            syscalls::die_of(signal)
        };
        if let Err(error) = thread::Builder::new().spawn(end) {
            log::warn!("signals do not end this process: {error}");
        }
    });
}
