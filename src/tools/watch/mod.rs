//! `watch`: monitors the disks of running guests. It needs [`super::rescue`] for `--resume`.

pub mod command;
pub mod diagnose;
pub mod facts;
pub mod follow_kmsg;
pub mod mail_text;
pub mod mailer;
pub mod metrics_file;
mod other_programs;
pub mod persistent_connection;
pub mod read;
pub mod report;
