//! Reads Proxmox VE's state: guest configs, drive strings, storage.cfg, node and cluster files.

pub mod attach_record;
pub mod boot_order;
pub mod cluster_tasks;
pub mod config;
pub mod connection;
mod drive;
mod drive_schema;
pub mod failed_start;
pub mod file_server;
pub mod firmware;
pub mod guest;
pub mod guest_flock;
pub mod ha;
pub mod ha_rules;
pub(crate) mod hosts;
pub mod io_error_status;
pub mod keyring;
pub mod load;
pub mod local_resources;
pub mod members;
mod mounts;
pub mod node;
pub mod own_snippet;
pub mod peer_ssh;
mod property;
pub mod qemu;
pub mod qmp;
pub(crate) mod sections;
pub mod snippet;
pub mod start_config;
pub mod start_trigger;
pub mod storage;
pub mod stuck_process;
pub mod task_log;
pub mod task_status;
#[cfg(test)]
mod tests;
mod vm_setting;
pub mod werror;

#[cfg(test)]
pub(crate) use tests::{promise, put, quorate_node, tree};
