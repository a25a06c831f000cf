//! Retry backoff for `watch --resume`. `rescue` decides whether resuming a paused guest is safe.

use std::collections::BTreeMap;
use std::time::Duration;

/// How long to wait for a second try; each later one waits twice as long.
const FIRST: Duration = Duration::from_mins(1);
const MAX_RESUME_DELAY: Duration = Duration::from_hours(1);

/// The last try of each guest, and how long the next one waits.
#[derive(Debug, Default)]
pub struct Tries(BTreeMap<u32, (Duration, Duration)>);

impl Tries {
    /// Whether to try resuming this guest now. If so, records the attempt.
    pub fn begin(&mut self, now: Duration, vmid: u32) -> bool {
        let pause = match self.0.get(&vmid) {
            Some((last, pause)) if now < *last + *pause => return false,
            // It ran for a while, so this is another fault.
            Some((last, pause)) if now < *last + *pause * 2 => (*pause * 2).min(MAX_RESUME_DELAY),
            _ => FIRST,
        };
        self.0.insert(vmid, (now, pause));
        true
    }
}
