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
        match attempt() {
            Err(_) if Instant::now() + pause < end => std::thread::sleep(pause),
            result => return result,
        }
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
    fn what_succeeds_later_has_succeeded() {
        let mut tries = 0;
        let mut third = || {
            tries += 1;
            if tries < 3 { Err(tries) } else { Ok(tries) }
        };
        assert_eq!(until_ok(Duration::from_secs(60), &mut third), Ok(3));
        assert_eq!(until_ok(Duration::ZERO, || Err::<(), _>("once")), Err("once"));
        let mut left = 3;
        let mut third = || {
            left -= 1;
            left == 0
        };
        assert!(until(Duration::from_secs(60), Duration::ZERO, &mut third));
        assert!(!until(Duration::ZERO, Duration::ZERO, third));
    }
}
