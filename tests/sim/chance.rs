//! What all histories are drawn with.

use fastrand::Rng;
use std::time::Duration;

pub const NEVER: Duration = Duration::from_secs(1 << 40);

pub const fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// Neighbouring seeds give unrelated numbers.
pub fn rng_of(seed: u64) -> Rng {
    Rng::with_seed(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15))
}

/// A time between so many seconds.
pub fn between(rng: &mut Rng, from: u64, to: u64) -> Duration {
    Duration::from_millis(rng.u64(from * 1000..=to * 1000))
}

pub fn pick<T: Copy>(rng: &mut Rng, choices: &[T]) -> T {
    choices[rng.usize(0..choices.len())]
}
