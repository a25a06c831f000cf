//! Runs all external programs: with a deadline, with bounded output, and killing the whole process
//! group on timeout.
//!
//! [`System`] is the [`Runner`] that actually executes a [`Command`]. Tests can wrap it to inject
//! faults.

mod passthrough;
mod read_only;
mod system;

pub use passthrough::{end_as, exec_program, pass_through};
pub use read_only::ask;
pub use system::{System, find};

use crate::base::command::Command;
use anyhow::{Context, Result, bail};
use serde::de::DeserializeOwned;
use std::fmt;
use std::time::Duration;

/// How much of the end of stderr is kept, in bytes.
pub const STDERR_TAIL: usize = 4 << 10;
/// How much of the beginning of stdout is kept, in bytes.
pub const STDOUT_LIMIT: usize = 16 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Status {
    /// The exit code. Ceph's tools exit with the errno.
    Exit(i32),
    /// It was killed by a signal that we did not send.
    Signal(i32),
    /// Its deadline passed and it was killed with its group.
    TimedOut,
    /// It was killed with its group because this process is shutting down, as after Ctrl-C.
    Interrupted,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stream {
    Stdout,
    Stderr,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outcome {
    /// The command as [`Command::display`] shows it.
    pub command: String,
    pub status: Status,
    /// Its standard output, the first [`STDOUT_LIMIT`] bytes.
    pub stdout: Vec<u8>,
    pub stdout_truncated: bool,
    /// The last [`STDERR_TAIL`] bytes of its standard error, with keys masked and with no control
    /// characters other than newlines and tabs.
    pub stderr_tail: String,
    pub duration: Duration,
    /// Whether it still exists after SIGKILL because it is stuck in the kernel, as `rbd map` can
    /// be.
    pub survived_kill: bool,
}

/// The error that [`Outcome::check`] returns for a command that did not exit with 0. Callers get at
/// it with `downcast_ref`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failed {
    pub command: String,
    pub status: Status,
    pub stderr: String,
}

pub trait Runner {
    /// Runs a command to completion and passes its output to `watch` as it arrives, such as the
    /// progress of `rbd object-map rebuild` (`Object Map Rebuild: 10% complete...\r`).
    ///
    /// Returns an error only if the command could not be run at all. A command that ran and failed
    /// yields an [`Outcome`].
    fn run_watched(
        &self,
        command: &Command,
        watch: &mut dyn FnMut(Stream, &[u8]),
    ) -> Result<Outcome>;

    fn run(&self, command: &Command) -> Result<Outcome> {
        self.run_watched(command, &mut |_, _| ())
    }
}

impl Outcome {
    pub fn success(&self) -> bool {
        self.status == Status::Exit(0)
    }

    /// The errno that a Ceph tool ended with: its exit code.
    pub fn errno(&self) -> Option<i32> {
        match self.status {
            Status::Exit(code) if code != 0 => Some(code),
            _ => None,
        }
    }

    /// Returns the captured standard error without progress messages, its lines joined by ` | `.
    pub fn said(&self) -> String {
        let lines = self.stderr_tail.lines().map(str::trim);
        // There are hundreds of `Object Map Rebuild: 10% complete...`.
        let messages = lines.filter(|line| !line.is_empty() && !line.contains("% complete"));
        messages.collect::<Vec<_>>().join(" | ")
    }

    /// Returns `summary`, followed by [`Self::said`] if the program printed anything.
    pub fn with_stderr(&self, summary: impl fmt::Display) -> String {
        match self.said() {
            said if said.is_empty() => summary.to_string(),
            said => format!("{summary}: {said}"),
        }
    }

    /// The same outcome if it ended with exit 0, otherwise [`Failed`].
    pub fn check(self) -> Result<Self> {
        if self.success() {
            return Ok(self);
        }
        Err(Failed { command: self.command, status: self.status, stderr: self.stderr_tail }.into())
    }

    /// Parses its standard output as JSON. Fails if it did not exit with 0 or the output was
    /// truncated.
    pub fn json<T: DeserializeOwned>(self) -> Result<T> {
        let outcome = self.check()?;
        if outcome.stdout_truncated {
            bail!("{}: wrote more than {STDOUT_LIMIT} bytes", outcome.command);
        }
        serde_json::from_slice(&outcome.stdout).with_context(|| {
            format!("{}: its output is not the JSON that was expected", outcome.command)
        })
    }
}

impl fmt::Display for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Exit(code) => write!(f, "exit {code}"),
            Self::Signal(signal) => write!(f, "killed by signal {signal}"),
            Self::Interrupted => f.write_str("interrupted"),
            Self::TimedOut => f.write_str("killed at its deadline"),
        }
    }
}

impl fmt::Display for Failed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.command, self.status)?;
        match self.stderr.trim() {
            "" => Ok(()),
            stderr => write!(f, ": {stderr}"),
        }
    }
}

impl std::error::Error for Failed {}

#[cfg(test)]
mod tests {
    use super::*;

    fn outcome(status: Status, stdout: &str) -> Outcome {
        Outcome {
            command: "rbd info x".into(),
            status,
            stdout: stdout.into(),
            stdout_truncated: false,
            stderr_tail: "rbd: error opening image x: (2)\n".into(),
            duration: Duration::ZERO,
            survived_kill: false,
        }
    }

    #[test]
    fn a_failure_says_the_command_how_it_ended_and_why() {
        let error = outcome(Status::Exit(2), "").check().unwrap_err();
        assert_eq!(error.to_string(), "rbd info x: exit 2: rbd: error opening image x: (2)");
        assert_eq!(error.downcast_ref::<Failed>().unwrap().status, Status::Exit(2));
        assert_eq!(outcome(Status::Exit(2), "").errno(), Some(2));
        assert_eq!(outcome(Status::TimedOut, "").errno(), None);
        assert_eq!(outcome(Status::Exit(0), "").errno(), None);
    }

    #[test]
    fn all_that_was_said_is_one_line_without_progress() {
        let mut outcome = outcome(Status::Exit(22), "");
        outcome.stderr_tail =
            "a\n\n  b \nObject Map Rebuild: 10% complete...\nrbd: map failed: (22)\n".into();
        assert_eq!(outcome.said(), "a | b | rbd: map failed: (22)");
    }

    #[test]
    fn json_is_read_only_from_a_whole_success() {
        assert_eq!(outcome(Status::Exit(0), "[1,2]\n").json::<Vec<u8>>().unwrap(), [1, 2]);
        assert!(outcome(Status::Exit(1), "[1]").json::<Vec<u8>>().is_err());
        let said = outcome(Status::Exit(0), "[1").json::<Vec<u8>>().unwrap_err().to_string();
        assert!(said.starts_with("rbd info x: its output is not"), "{said}");
        let truncated = Outcome { stdout_truncated: true, ..outcome(Status::Exit(0), "[1]") };
        assert!(truncated.json::<Vec<u8>>().is_err());
    }
}
