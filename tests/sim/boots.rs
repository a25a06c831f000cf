//! Plays boots of a node in virtual time: the product's own `flow` against a simulated Proxmox VE,
//! HA, Ceph, systemd and administrator. Each boot is drawn from a seed, and played twice: with the
//! tool and without. `invariants.rs` says what has to hold.
//!
//! ```sh
//! cargo test --test sim -- --nocapture                                # the usual seeds
//! RBD_PREFLIGHT_SIM=0..10000000 cargo test --test sim -- --nocapture  # these seeds
//! RBD_PREFLIGHT_SIM=39 cargo test --test sim -- --nocapture           # one, with its timeline
//! ```

/// Prints a line of the timeline, if one is asked for.
macro_rules! trace {
    ($process:expr, $($words:tt)*) => {
        if $process.machine().is_traced {
            let seconds = $process.time().as_secs_f64();
            println!("{seconds:8.2} {:<16} {}", $process.name(), format!($($words)*));
        }
    };
}

mod administrator;
mod invariants;
mod machine;
mod pve;
mod scenario;
mod scheduler;
mod systemd;
mod world;

use invariants::Outcome;
use machine::Machine;
use scenario::Scenario;
use scheduler::Scheduler;
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, Instant};

const SEEDS: &str = "RBD_PREFLIGHT_SIM";
const USUAL_SEEDS: Range<u64> = 0..100_000;
/// All trouble is over long before this, and so is `late_start`.
const HORIZON: Duration = Duration::from_secs(5000);

fn play(scheduler: &mut Scheduler, seed: u64, is_traced: bool) -> Outcome {
    let scenario = Scenario::draw(seed);
    if is_traced {
        println!("seed {seed}\n{scenario}");
    }
    let mut boot = |has_tool: bool| {
        let machine = Machine::new(scenario.clone(), seed, has_tool, is_traced && has_tool);
        scheduler.run(machine, HORIZON, systemd::power_on)
    };
    let without_tool = boot(false);
    boot(true).judge(&without_tool)
}

fn seeds() -> Range<u64> {
    let Ok(text) = std::env::var(SEEDS) else { return USUAL_SEEDS };
    let number = |text: &str| text.parse::<u64>().expect("a seed, or FROM..TO");
    match text.split_once("..") {
        Some((from, to)) => number(from)..number(to),
        None => number(&text)..number(&text) + 1,
    }
}

#[test]
fn no_boot_breaks_an_invariant() {
    let (seeds, begun, mut scheduler) = (seeds(), Instant::now(), Scheduler::default());
    let boots = seeds.end - seeds.start;
    // Each kind of violation, with its first seed and how many boots have it.
    let mut violations: BTreeMap<String, (u64, u64)> = BTreeMap::new();
    let (mut guests, mut left_down, mut held_back, mut delays) = (0, 0, 0, Vec::new());
    for seed in seeds {
        let outcome = play(&mut scheduler, seed, boots == 1);
        for violation in outcome.violations {
            violations.entry(violation).or_insert((seed, 0)).1 += 1;
        }
        guests += outcome.guests;
        left_down += outcome.left_down;
        held_back += outcome.held_back;
        delays.extend(outcome.delay.map(|delay| delay.as_secs_f32()));
    }
    let rate = boots as f64 / begun.elapsed().as_secs_f64();
    delays.sort_by(f32::total_cmp);
    let median = delays.get(delays.len() / 2).copied().unwrap_or_default();
    println!(
        "{boots} boots, {rate:.0} a second. Of {guests} guests that only needed Ceph, {left_down} \
            stayed down, and {held_back} were held back for a shared disk. The first deferred \
            guest started {median:.1} s after its disks were ready (median of {}).",
        delays.len()
    );
    if let Some(seed) = violations.values().map(|(seed, _)| *seed).min() {
        if boots > 1 {
            play(&mut scheduler, seed, true);
        }
        for (violation, (seed, count)) in &violations {
            println!("{count:8} boots, first seed {seed}: {violation}");
        }
        panic!("to replay it: {SEEDS}={seed} cargo test --test sim -- --nocapture");
    }
    // The invariants also hold for a tool that is slow, or a simulation that defers nothing.
    if boots >= 1000 {
        assert!(delays.len() as u64 > boots / 4 && median <= 5.0);
    }
}
