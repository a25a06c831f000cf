//! Guests that run or have paused: which disks are dead, and whether a resume is safe.

pub mod last_writer;
pub mod paused;
pub mod reconnecting;
pub(super) mod running;
pub mod stale_object_map;
pub mod write_caches;
