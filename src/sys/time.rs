//! Wall-clock time, time since boot, and retry jitter.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The time since 1970.
pub fn now() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// Returns the time since boot, including suspend. It is monotonic and the same for all processes.
pub fn since_boot() -> Duration {
    let clock = nix::time::clock_gettime(nix::time::ClockId::CLOCK_BOOTTIME);
    clock.map_or_default(Duration::from)
}

/// Returns the time of the boot since 1970. It moves whenever the clock is stepped.
pub fn boot_time() -> Duration {
    now().saturating_sub(since_boot())
}

/// Returns a random delay of up to 500 ms, so that guests started together do not retry in
/// lockstep.
pub fn jitter() -> Duration {
    Duration::from_millis(u64::from(now().subsec_nanos()) % 500)
}
