//! `rehearse`: finds out which guest could start on which node.

pub mod command;
pub mod diagnose;
pub mod report;
