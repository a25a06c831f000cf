//! Tests that need a real Ceph but no kernel of their own, with one module per topic. `tests/run`
//! provides the lab (RBD_PREFLIGHT_LAB); a plain `cargo test` skips them.
#![allow(clippy::unwrap_used)] // a helper that fails must fail the test

#[path = "../common/mod.rs"]
mod common;

mod advice;
mod attach;
mod beyond_disks;
mod boot;
mod caps;
mod causes;
mod ceph_facts;
mod connecting;
mod corosync;
mod cost;
mod dead_qemu;
mod defaults;
mod doctor;
mod ending;
mod endurance;
mod examples;
mod exit;
mod faults;
mod findings;
mod fleet;
mod forbidding;
mod guest_settings;
mod hook;
mod hostile;
mod key_holders;
mod keys;
mod large_files;
mod late_start;
mod leave;
mod left_locks;
mod look;
mod manager;
mod many;
mod map_options;
mod mirror;
mod misleading;
mod moments;
mod names;
mod options;
mod other_nodes;
mod owners;
mod placement;
mod quorum;
mod readers;
mod ready;
mod rehearse;
mod renew;
mod repair;
mod report_mode;
mod rescue;
mod rights;
mod rollback;
mod running;
mod sequences;
mod start;
mod twins;
mod two_clusters;
mod undo;
mod unfinished;
mod watch;
mod worth;
