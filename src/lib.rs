//! Makes sure that a Proxmox VE guest's Ceph RBD disks can be opened and mapped before the guest
//! starts.
//!
//! **This library is no API.** The program, its JSON (`docs/report.schema.json`) and its files are
//! the interface, and stay compatible from release to release. The library is for the program and
//! its tests, and changes without notice.
//!
//! Everything that reads the outside makes one plain value, the [`crate::facts::survey::Survey`];
//! `diagnose` and `plan` turn it into findings and changes without touching anything; only `act`
//! changes something, and then all is observed again.
//!
//! The map, from the ground up, the flow in its order; `tests/house.rs` holds who may name whom:
//!
//! | room | what is there |
//! |---|---|
//! | [`sys`] | this machine: files, clock, programs, threads; a fact, or why it is not known |
//! | [`rbd`] | words and rules of RBD, and the table of findings |
//! | [`journal`] | what was changed, when and why; which run works on an image |
//! | [`read`] | 1. all that is seen, as plain values; in it are `pve`, `kernel` and `ceph` |
//! | [`settings`] | what the administrator wants, for one guest |
//! | [`diagnose`] | 2. what is wrong with guest, node or cluster, and what must not be touched |
//! | [`plan`] | 3. which changes, in which order, in how many tries; what takes them back |
//! | [`flow`] | time and order: the loop over 1 to 4, its deadlines, deferred starts; no I/O |
//! | [`change`] | 4. makes the changes, each with a permit |
//! | [`report`] | what people see: text, JSON, metrics, mail |
//! | [`commands`] | the command line; one file a subcommand: gathers, calls the core, shows |

#![cfg_attr(docsrs, doc(hidden))]

/// `eprintln!` that ignores a failed write: a lost line is no reason to stop.
macro_rules! errln {
    ($($arg:tt)*) => {{
        use std::io::Write as _;
        let _ = writeln!(std::io::stderr(), $($arg)*);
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

pub mod base;
pub mod change;
pub mod commands;
pub mod diagnose;
pub mod dispatch;
pub mod facts;
pub mod flow;
pub mod journal;
pub mod legacy;
pub mod node;
pub mod plan;
pub mod rbd;
pub mod read;
pub mod report;
#[cfg(test)]
mod samples;
pub mod settings;
pub mod sys;
#[cfg(test)]
pub(crate) mod testing;
pub mod tools;
