//! `defaults`: shows and sets the features that new images get.

pub mod change;
pub mod command;
pub mod diagnose;
pub mod read;
pub mod report;
