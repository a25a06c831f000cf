//! Runs the product's own `flow` in virtual time. A seed draws a history of each kind: [`boots`] of
//! one node, and [`starts`] on two. The `invariants.rs` of each says what has to hold, and
//! [`excuses`] counts the exceptions.
//!
//! ```sh
//! cargo test --test sim -- --nocapture                             # a few seeds
//! RBD_PREFLIGHT_THOROUGH=1 cargo test --test sim -- --nocapture    # those of `tests/run`
//! RBD_PREFLIGHT_SIM=39 cargo test --test sim -- --nocapture starts # one, with its timeline
//! RBD_PREFLIGHT_SIM=0..100000 cargo test --profile fast --test sim -- --nocapture # these, faster
//! ```
//!
//! `RBD_PREFLIGHT_SIM=500..` has no last seed. With `RBD_PREFLIGHT_SIM_SECONDS`, each kind ends
//! after that much processor time.

/// Prints a line of the timeline, if one is asked for.
macro_rules! trace {
    ($process:expr, $($words:tt)*) => {
        if $process.is_traced() {
            let seconds = $process.time().as_secs_f64();
            println!("{seconds:8.2} {:<16} {}", $process.name(), format!($($words)*));
        }
    };
}

mod boots;
mod chance;
mod excuses;
#[allow(dead_code)]
#[path = "../common/model.rs"]
mod model;
mod scheduler;
mod seeds;
mod starts;
