//! What is known about a guest, its node and its clusters, as plain values.
//! [`survey::Survey`] holds all of it. `read` in the program's crate fills it.

pub mod activity;
pub mod boot;
pub mod ceph;
pub mod claims;
pub mod client_evidence;
pub mod failover_survey;
pub mod guest_identity;
pub mod krbd;
pub mod last_start;
pub mod lock_owner;
pub mod outage;
pub mod previous_boot_clients;
pub mod process;
pub mod pve;
pub mod run_id;
pub mod survey;
#[cfg(test)]
mod survey_schema;
pub mod watcher_location;
