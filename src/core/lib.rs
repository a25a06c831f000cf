//! The decisions of rbd-preflight. This crate cannot do I/O: it takes values and returns values,
//! and [`flow`] reaches a node only through the traits of [`flow::world`].
//!
//! **Begin with [`flow::repair`],** the loop that runs before every start. Each module may use only
//! those below it:
//!
//! | module | what it contains |
//! |---|---|
//! | [`flow`] | time and order: the repair loop, its deadlines, deferred starts |
//! | [`plan`] | which changes to make, in which order, and how urgent each is |
//! | [`diagnose`] | what is wrong, what must not be touched, and whether a start may go on |
//! | [`settings`] | what the administrator allows |
//! | [`facts`] | the survey: all that is known about a guest, its node and its clusters |
//! | [`rbd`] | features, locks, changes as values, and the table of findings |
//! | [`base`] | a fact or why it is unknown, errnos, dates, shell words |

#![forbid(unsafe_code)]
#![cfg_attr(not(test), forbid(clippy::disallowed_methods, clippy::disallowed_types))]
#![cfg_attr(not(test), forbid(clippy::print_stdout, clippy::print_stderr))]
// Tests ask a real shell what it makes of the commands that we print.
#![cfg_attr(test, allow(clippy::disallowed_types))]

pub mod base;
pub mod diagnose;
pub mod facts;
pub mod flow;
pub mod plan;
pub mod rbd;
#[cfg(test)]
mod samples;
pub mod settings;
#[cfg(test)]
mod tests;

// The loader of the golden cases is shared with the main crate's tests, and uses that crate's name.
#[cfg(test)]
extern crate self as rbd_preflight;
