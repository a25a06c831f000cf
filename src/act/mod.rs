//! Makes changes, each with a permit. [`crate::flow`] decides when.

pub mod attach_record;
pub mod break_lock;
pub mod carry_out;
pub mod ceph_conf;
mod cluster_lock;
pub mod default_features;
pub mod deferred_starts;
pub(crate) mod guest_lock;
pub mod ha_hand_back;
pub mod hook;
pub mod hookscript;
mod image_marks;
pub mod keys;
pub mod last_start;
pub mod marks;
mod noted;
pub mod outbox;
pub mod own_maps;
pub mod permitted;
pub mod promises;
pub mod quorum;
pub mod real_guest;
pub mod rescue;
mod run_rbd;
pub mod session;
pub mod snippet;
pub mod start_guest;
#[cfg(test)]
pub(crate) mod tests;

pub use crate::journal::run_lock;
