//! How runs of this tool are told apart: in the journal, and as the holder of a run lock.

use crate::base::dates;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

/// The run that holds a lock; written into its file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct LockHolder {
    /// Its process id.
    pub pid: u32,
    /// The guest it works for.
    pub vmid: Option<u32>,
}

impl fmt::Display for LockHolder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "process {}", self.pid)?;
        self.vmid.map_or(Ok(()), |vmid| write!(f, " for guest {vmid}"))
    }
}

/// Names one run: `20261123T050000.123Z-4242-0` (time, process, counter). Sorts by time.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct RunId(pub String);

impl RunId {
    /// The id of a run begun at `now` (since 1970) in the process `pid`. Never the same twice.
    pub fn new(now: Duration, pid: u32) -> Self {
        static COUNTER: AtomicU32 = AtomicU32::new(0);
        let counter = COUNTER.fetch_add(1, Ordering::Relaxed);
        let time = dates::shown(now.as_secs()).replace(['-', ':'], "").replace(" UTC", "");
        let time = time.replace(' ', "T");
        Self(format!("{time}.{:03}Z-{pid}-{counter}", now.subsec_millis()))
    }

    pub fn pid(&self) -> Option<u32> {
        self.0.split('-').nth(1)?.parse().ok()
    }
}

impl fmt::Display for RunId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run() -> RunId {
        RunId::new(Duration::from_millis(1_795_410_000_123), 4242)
    }

    #[test]
    fn run_ids_are_dates_sort_by_time_and_are_unique() {
        let id = run().0;
        assert!(id.starts_with("20261123T050000.123Z-4242-"), "{id}");
        let at = |seconds| RunId::new(Duration::from_secs(seconds), 1);
        assert!(at(951_782_400).0.starts_with("20000229T000000.000Z-"));
        assert!(at(4_107_542_399).0.starts_with("21000228T235959.000Z-"));
        assert!(at(4_107_542_400).0.starts_with("21000301T000000.000Z-"));
        assert!(at(0).0.starts_with("19700101T"));
        assert!(at(9) < at(10) && at(99_999) < at(100_000));
        assert_ne!(at(9), at(9));
    }
}
