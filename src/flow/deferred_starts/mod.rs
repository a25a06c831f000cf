//! Starts that are deferred at boot until Ceph is up. [`hook`] defers one, and [`service`] makes
//! it later, one [`round`] at a time.

pub mod hook;
pub mod ledger;
pub mod node_reading;
pub mod round;
pub mod service;
