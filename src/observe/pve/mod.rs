//! Reads Proxmox VE's state: guest configs, drive strings, storage.cfg, node and cluster files.

pub mod boot_order;
pub mod config;
pub mod config_lock;
pub mod connection;
mod drive;
mod drive_schema;
pub mod failed_start;
pub mod file_server;
pub mod firmware;
pub mod guest;
pub mod ha;
pub mod ha_rules;
pub(crate) mod hosts;
pub mod key_migration;
pub mod keyring;
pub mod load;
pub mod lock;
pub mod members;
mod mounts;
pub mod needs;
pub mod node;
pub mod own_snippet;
pub mod paused;
pub mod pausing;
pub mod peer;
pub(crate) mod perl;
pub mod promises;
mod property;
pub mod qemu;
pub mod qmp;
pub(crate) mod sections;
pub mod snippet;
pub mod start_config;
pub mod starter;
pub mod storage;
pub mod stuck_process;
pub mod task;
pub mod task_log;
pub mod tasks;
mod vm_setting;
pub mod volume;
pub mod votes;
pub mod words;

#[cfg(test)]
mod tests;

#[cfg(test)]
pub(crate) use tests::{promise, put, quorate_node, tree};
