//! A watchdog that ends the process at its deadline, even if other threads hang.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

pub struct Watchdog(Arc<AtomicBool>);

impl Watchdog {
    /// Calls `end` after `limit`. If no thread can be started, only the work's own timeouts apply.
    pub fn start(limit: Duration, end: impl FnOnce() + Send + 'static) -> Self {
        let cancelled = Arc::new(AtomicBool::new(false));
        let watchdog = Self(Arc::clone(&cancelled));
        let wait = move || {
            thread::sleep(limit);
            if !cancelled.load(Ordering::Acquire) {
                end();
            }
        };
        if let Err(error) = thread::Builder::new().spawn(wait) {
            log::warn!("no watchdog: {error}");
        }
        watchdog
    }

    pub fn call_off(&self) {
        self.0.store(true, Ordering::Release);
    }
}
