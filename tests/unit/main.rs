//! All tests that need no Ceph cluster, in one binary with one module per subject.
#![allow(clippy::unwrap_used)] // a helper that fails must fail the test

mod architecture;
mod cases;
mod conclusion;
mod dependencies;
mod disks;
mod docs;
mod first_line;
mod fuzz_seeds;
mod golden;
mod guide;
mod install_rust;
mod large_input;
mod metrics;
#[allow(dead_code)] // only a part is used here
#[path = "../common/model.rs"]
mod model;
mod next_start;
mod output;
mod platform;
mod printed_commands;
mod proofs;
mod recording;
mod released;
mod scripts;
mod security;
mod settings;
mod space;
mod state;
mod upgrade;
mod usage;
mod vectors;
mod watch;
#[allow(dead_code)] // only a part is used here
#[path = "../common/watch_unit.rs"]
mod watch_unit;
mod would_act;
