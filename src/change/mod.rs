//! Makes changes, each with a permit. [`crate::flow`] decides when.

pub mod break_stale_lock;
pub mod carry_out;
pub mod ceph_conf;
pub mod cluster_lock;
pub mod deferred_starts;
pub(crate) mod guest_lock;
pub mod ha_hand_back;
pub mod hook;
pub mod image_meta;
pub mod image_meta_writer;
pub mod invalidate_map;
pub mod last_start;
pub mod mail;
pub mod map_options;
pub mod own_maps;
pub mod permitted;
pub mod quorum;
pub mod run_rbd;
pub mod session;
pub mod snippet;
pub mod start_guest;
pub mod steps;
pub mod terminals;
#[cfg(test)]
pub(crate) mod tests;

pub use crate::journal::run_lock;
