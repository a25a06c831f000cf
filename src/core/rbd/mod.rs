//! RBD types and rules: images, features, locks, the blocklist and findings. Nothing here does I/O.

pub mod action;
pub mod address;
pub mod blocklist;
pub mod default_features;
pub mod features;
pub mod findings;
pub mod identity;
pub mod lock;
pub mod spec;
