//! The exit codes, and errors that carry one.

use std::fmt;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Exit {
    /// Nothing prevents a start.
    Ready = 0,
    /// An error that says nothing about the state of the guest.
    Error = 1,
    /// The command line was wrong, or nothing was confirmed.
    Usage = 2,
    /// Something would stop the start.
    Stopped = 3,
    /// A safety rule forbids the start or the change.
    Refused = 4,
    /// Another run is in progress; try again later (`EX_TEMPFAIL`).
    Busy = 75,
    /// The deadline passed before the work was done (same code as `timeout`).
    Deadline = 124,
}

/// An error with an exit code of its own.
#[derive(Debug)]
pub struct ExitCodeError {
    pub exit: Exit,
    /// What went wrong and what to do.
    pub message: String,
}

impl ExitCodeError {
    pub fn error(exit: Exit, message: impl Into<String>) -> anyhow::Error {
        anyhow::Error::new(Self { exit, message: message.into() })
    }
}

impl fmt::Display for ExitCodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for ExitCodeError {}

pub fn exit_of(error: &anyhow::Error) -> Exit {
    error.downcast_ref::<ExitCodeError>().map_or(Exit::Error, |coded| coded.exit)
}
