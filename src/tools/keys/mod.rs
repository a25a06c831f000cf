//! `keys`: shows who uses the storages' Ceph keys, and rotates them.

pub mod ceph_users;
pub mod change;
pub mod command;
pub mod diagnose;
pub mod facts;
pub mod plan;
pub mod pools;
pub mod pve_key_migration;
pub mod read;
pub mod report;
pub mod user_options;
