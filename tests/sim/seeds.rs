//! Which seeds are played, and how a failure is reported.

use nix::time::{ClockId, clock_gettime};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

const SEEDS: &str = "RBD_PREFLIGHT_SIM";
const SECONDS: &str = "RBD_PREFLIGHT_SIM_SECONDS";

/// Returns all of the usual seeds under `tests/lab/run-tests`, and the first tenth of them in a
/// plain `cargo test`.
fn default_seeds(usual: Range<u64>) -> Range<u64> {
    if std::env::var_os("RBD_PREFLIGHT_THOROUGH").is_some() {
        return usual;
    }
    usual.start..usual.start + (usual.end - usual.start) / 10
}

fn seeds(usual: Range<u64>) -> Range<u64> {
    let Ok(text) = std::env::var(SEEDS) else { return default_seeds(usual) };
    let number = |text: &str| text.parse::<u64>().expect("SEED, FROM..TO or FROM..");
    match text.split_once("..") {
        Some((from, "")) => number(from)..u64::MAX,
        Some((from, to)) => number(from)..number(to),
        None => number(&text)..number(&text) + 1,
    }
}

fn processor_time() -> Duration {
    clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID).expect("Linux has this clock").into()
}

/// Plays the seeds, and returns how many they were. `play` gets a seed and whether to print the
/// timeline, and returns the violations. If there are any, the test fails.
pub fn play_all(
    kind: &str,
    usual: Range<u64>,
    mut play: impl FnMut(u64, bool) -> BTreeSet<String>,
) -> u64 {
    let limit = std::env::var(SECONDS).map(|text| text.parse().expect("a number of seconds"));
    let (seeds, limit) = (seeds(usual), limit.map_or(Duration::MAX, Duration::from_secs));
    let (first, is_single, begun) = (seeds.start, seeds.end - seeds.start == 1, processor_time());
    let mut play = |seed, is_traced| {
        let violations = catch_unwind(AssertUnwindSafe(|| play(seed, is_traced)));
        violations.unwrap_or_else(|_| BTreeSet::from(["a panic".to_owned()]))
    };
    // Each kind of violation, with its first seed and how many histories have it.
    let mut violations: BTreeMap<String, (u64, u64)> = BTreeMap::new();
    let mut played = 0;
    for seed in seeds.take_while(|_| processor_time() - begun < limit) {
        played += 1;
        for violation in play(seed, is_single) {
            violations.entry(violation).or_insert((seed, 0)).1 += 1;
        }
    }
    let rate = played as f64 / (processor_time() - begun).as_secs_f64();
    println!("{kind}: seeds {first}..{}, {rate:.0} a second of processor time", first + played);
    if let Some(seed) = violations.values().map(|(seed, _)| *seed).min() {
        if !is_single {
            play(seed, true);
        }
        for (violation, (seed, count)) in &violations {
            println!("{count:8} times, first with seed {seed}: {violation}");
        }
        panic!("to replay it: {SEEDS}={seed} cargo test --test sim -- --nocapture {kind}");
    }
    played
}
