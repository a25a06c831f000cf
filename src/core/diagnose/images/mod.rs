//! The images themselves: whether they open, and their features, parents and object maps.

pub(crate) mod features;
pub mod image;
pub(super) mod migration;
pub mod object_map;
pub(super) mod object_map_advice;
pub mod orphans;
pub(super) mod parents;
pub(super) mod plugin;
pub mod rebuild_budget;
