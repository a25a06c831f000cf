//! `doctor`: checks that this node has what rbd-preflight needs.

pub mod command;
pub mod diagnose;
pub mod facts;
pub mod read;
pub mod report;
pub mod settings_report;
