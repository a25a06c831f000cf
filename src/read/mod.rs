//! Collects the facts about a guest, its node and its Ceph clusters into a survey. Read-only.

pub mod ceph;
pub mod client_evidence;
mod cloudinit_recreate;
mod daemons;
pub mod deferred_starts;
pub mod disabled_features;
pub mod exclusive_open;
pub mod fsids;
pub mod gather;
pub mod guest_caches;
pub mod keyring;
pub mod krbd;
mod krbd_map_options;
pub mod lost_watch;
pub mod node_addresses;
mod open_failure_causes;
mod open_purpose;
mod other_pools;
pub mod owner_search;
pub mod pve;
pub mod qemu_headers;
mod qemu_ports;
mod renamed_images;
pub mod settings;
pub mod start_requirements;
pub mod unwatched_since;
mod write_permission;
