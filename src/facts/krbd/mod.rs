//! Facts about this node's kernel client: what it has mapped, and who holds the devices.

pub mod client;
pub mod messages;
pub mod protocol_features;
