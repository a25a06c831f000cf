//! Retry with backoff, and polling with a timeout.

use std::time::{Duration, Instant};

/// The pause between two tries, which doubles up to [`LONGEST_PAUSE`].
const FIRST_PAUSE: Duration = Duration::from_millis(100);
const LONGEST_PAUSE: Duration = Duration::from_secs(1);

/// Retries with exponential backoff until success or until `limit` has passed. Returns the last
/// result.
pub fn until_ok<T, E>(limit: Duration, mut attempt: impl FnMut() -> Result<T, E>) -> Result<T, E> {
    let end = Instant::now() + limit;
    let mut pause = FIRST_PAUSE;
    loop {
        let result = attempt();
        let left = end.saturating_duration_since(Instant::now());
        if result.is_ok() || left.is_zero() {
            return result;
        }
        std::thread::sleep(pause.min(left));
        pause = (pause * 2).min(LONGEST_PAUSE);
    }
}

/// Polls a condition every `pause` until it is true or `limit` has passed. Returns its last value.
pub fn until(limit: Duration, pause: Duration, mut condition: impl FnMut() -> bool) -> bool {
    let end = Instant::now() + limit;
    while !condition() {
        if Instant::now() >= end {
            return false;
        }
        std::thread::sleep(pause);
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_try_is_at_the_limit() {
        let (begun, limit) = (Instant::now(), 2 * FIRST_PAUSE);
        let attempt = || if begun.elapsed() < limit { Err("too early") } else { Ok(()) };
        assert_eq!(until_ok(limit, attempt), Ok(()));
    }

    #[test]
    fn what_succeeds_later_has_succeeded() {
        let mut tries = 0;
        let mut third = || {
            tries += 1;
            if tries < 3 { Err(tries) } else { Ok(tries) }
        };
        assert_eq!(until_ok(Duration::from_mins(1), &mut third), Ok(3));
        assert_eq!(until_ok(Duration::ZERO, || Err::<(), _>("once")), Err("once"));
        let mut left = 3;
        let mut third = || {
            left -= 1;
            left == 0
        };
        assert!(until(Duration::from_mins(1), Duration::ZERO, &mut third));
        assert!(!until(Duration::ZERO, Duration::ZERO, third));
    }
}
