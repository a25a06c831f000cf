//! The kernel's rbd driver on this node: its clients, its devices, and the maps that a start needs.

pub(super) mod blocklisted_clients;
pub mod device;
pub mod krbd_client_sharing;
pub(super) mod map_failure;
pub mod mapping;
pub mod maps_without_hook;
#[cfg(test)]
mod tests;
pub mod unmapping;
pub(super) mod wrong_device;
