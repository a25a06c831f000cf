//! Makes sure that a Proxmox VE guest's Ceph RBD disks can be opened and mapped before the guest
//! starts.
//!
//! **This library is no API.** The program, its JSON (`docs/report.schema.json`) and its files are
//! the interface, and stay compatible from release to release. The library is for the program and
//! its tests, and changes without notice.
//!
//! The decisions are in [`rbd_preflight_core`], which cannot do I/O; begin there. This crate
//! connects them to a real node. Each module may use the core and the modules below it, which
//! `tests/unit/architecture.rs` checks:
//!
//! | module | what it contains |
//! |---|---|
//! | [`dispatch`] | runs the subcommand; the only file that names a tool |
//! | [`tools`] | the operators' tools, a folder each; none takes part in a start |
//! | [`commands`] | the command line, and the main job: `hook`, `check`, `repair`, `start` |
//! | [`node`] | the real node, as [`flow::world`] asks for it |
//! | [`report`] | what people see: text, JSON, metrics, mail |
//! | [`change`] | the changes of the main job, and the wall of permits that all changes pass |
//! | [`read`] | fills the survey from Proxmox VE, Ceph and krbd |
//! | [`journal`] | what was changed, when and why; permits; locks between runs |
//! | [`sys`] | files, clocks, programs and threads |
//!
//! [`legacy`] stands beside them: it migrates what release 0.1.0 has stored on nodes.

#![cfg_attr(docsrs, doc(hidden))]

/// `eprintln!` that ignores a failed write: a lost line is no reason to stop.
macro_rules! errln {
    ($($arg:tt)*) => {{
        use std::io::Write as _;
        let line = $crate::sys::terminal::readable(format_args!($($arg)*));
        let _ = writeln!(std::io::stderr(), "{line}");
    }};
}

/// Like `print!`, but ends the process if stdout cannot be written.
macro_rules! out {
    ($($arg:tt)*) => { $crate::commands::print(format_args!($($arg)*)) };
}

/// Like `out!`, with a newline.
macro_rules! outln {
    () => { out!("\n") };
    ($($arg:tt)*) => {{
        out!($($arg)*);
        out!("\n");
    }};
}

pub mod change;
pub mod commands;
pub mod dispatch;
pub mod journal;
pub mod legacy;
pub mod node;
pub mod read;
pub mod report;
#[cfg(test)]
#[allow(dead_code)] // the core's tests use the rest
#[path = "core/samples.rs"]
mod samples;
pub mod sys;
#[cfg(test)]
pub(crate) mod testing;
pub mod tools;

pub use rbd_preflight_core::{base, diagnose, facts, flow, plan, rbd, settings};
