//! All tests that need no Ceph cluster, in one binary with one module per subject.
#![allow(clippy::unwrap_used)] // a helper that fails must fail the test

mod architecture;
mod cases;
mod conclusion;
mod dependencies;
mod diagnosis;
mod disks;
mod docs;
mod earlier_reasons;
mod forecast;
mod fuzz_seeds;
mod golden;
mod large_input;
mod metrics;
#[allow(dead_code)] // only a part is used here
#[path = "../common/model.rs"]
mod model;
mod object_map;
mod output;
mod platform;
mod printed_commands;
mod proofs;
mod recording;
mod released;
mod rescue;
mod scripts;
mod security;
mod settings;
mod space;
mod start_verdict;
mod state;
mod upgrade;
mod usage;
mod users;
mod vectors;
mod watch;
