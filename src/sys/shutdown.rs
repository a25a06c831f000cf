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
use std::sync::{Mutex, OnceLock, PoisonError};
use std::thread::{self, ThreadId};
use std::time::Duration;

static BEGUN: AtomicBool = AtomicBool::new(false);
static AT_WORK: AtomicUsize = AtomicUsize::new(0);
static ENDED_BY: Mutex<Option<ThreadId>> = Mutex::new(None);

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
    until(limit, Duration::from_millis(10), || AT_WORK.load(Ordering::SeqCst) == 0);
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
pub fn on_signal(clean_up: fn()) {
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
            clean_up();
            syscalls::die_of(signal)
        };
        if let Err(error) = thread::Builder::new().spawn(end) {
            log::warn!("signals do not end this process: {error}");
        }
    });
}
