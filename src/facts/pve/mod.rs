//! Facts from Proxmox VE: a guest's config, its storages and their connections.

pub mod config_lock;
pub mod config_types;
pub(crate) mod perl;
pub mod volume;
