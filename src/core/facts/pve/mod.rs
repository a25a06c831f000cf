//! Facts from Proxmox VE: a guest's config, its storages and their connections.

pub mod block_graph;
pub mod config_lock;
pub mod config_types;
pub mod connection;
pub mod container;
pub mod guest;
pub mod keyring;
pub mod members;
pub mod our_snippet;
pub mod perl;
pub mod qemu;
pub mod snippet;
pub mod start_requirements;
pub mod storage;
pub mod task;
pub mod version;
pub mod volume;
