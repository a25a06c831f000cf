//! A command line, which `sys::process` can run or an administrator can paste into a shell.

use crate::base::quote::quoted;
use std::ffi::{OsStr, OsString};
use std::time::Duration;

pub const DEFAULT_DEADLINE: Duration = Duration::from_mins(1);

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Command {
    pub program: String,
    pub args: Vec<OsString>,
    pub env: Vec<(OsString, OsString)>,
    pub deadline: Duration,
    pub stdin: Option<Vec<u8>>,
    pub can_be_cut_off: bool,
    pub finishes_system_call: bool,
}

impl Command {
    /// A program, by name or path, with nothing on stdin and [`DEFAULT_DEADLINE`].
    pub fn new(program: impl Into<String>) -> Self {
        Self {
            program: program.into(),
            args: vec![],
            env: vec![],
            deadline: DEFAULT_DEADLINE,
            stdin: None,
            can_be_cut_off: false,
            finishes_system_call: false,
        }
    }

    /// A program and its first arguments, separated by spaces: `ceph osd tree`. Values from outside
    /// are added with [`Self::arg`].
    pub fn words(words: &'static str) -> Self {
        let mut words = words.split(' ');
        Self::new(words.next().unwrap_or_default()).args(words)
    }

    #[must_use]
    pub fn arg(self, arg: impl AsRef<OsStr>) -> Self {
        self.args([arg])
    }

    /// Adds arguments. No shell interprets them.
    #[must_use]
    pub fn args(mut self, args: impl IntoIterator<Item = impl AsRef<OsStr>>) -> Self {
        self.args.extend(args.into_iter().map(|arg| arg.as_ref().to_owned()));
        self
    }

    /// Adds the last arguments, which are names from outside. If one of them begins with a dash,
    /// `--` keeps the program from taking it for an option.
    #[must_use]
    pub fn names(self, names: impl IntoIterator<Item = impl AsRef<OsStr>>) -> Self {
        let names: Vec<OsString> = names.into_iter().map(|name| name.as_ref().to_owned()).collect();
        if names.iter().any(|name| name.as_encoded_bytes().starts_with(b"-")) {
            return self.arg("--").args(names);
        }
        self.args(names)
    }

    /// Sets an environment variable, overriding the inherited value. `LC_ALL=C` is always set.
    #[must_use]
    pub fn env(mut self, name: impl AsRef<OsStr>, value: impl AsRef<OsStr>) -> Self {
        self.env.push((name.as_ref().to_owned(), value.as_ref().to_owned()));
        self
    }

    #[must_use]
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = deadline;
        self
    }

    /// Has the command killed as soon as this process begins to shut down (`sys::shutdown`).
    #[must_use]
    pub fn can_be_cut_off(mut self) -> Self {
        self.can_be_cut_off = true;
        self
    }

    /// If this process ends first, the command is stopped, and only killed a little later. That
    /// lets the kernel finish a system call, but lets no other begin. Not with [`Self::stdin`].
    #[must_use]
    pub fn finishes_system_call(mut self) -> Self {
        self.finishes_system_call = true;
        self
    }

    #[must_use]
    pub fn stdin(mut self, bytes: impl Into<Vec<u8>>) -> Self {
        self.stdin = Some(bytes.into());
        self
    }

    /// Returns the command quoted for bash, for an administrator to paste.
    pub fn display(&self) -> String {
        let env =
            self.env.iter().map(|(name, value)| format!("{}={}", quoted(name), quoted(value)));
        let words = [quoted(&self.program)].into_iter().chain(self.args.iter().map(quoted));
        env.chain(words).collect::<Vec<_>>().join(" ")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_is_shown_as_a_line_to_paste() {
        let command = Command::new("rbd")
            .args(["-p", "rbd pool", "map"])
            .arg("vm-516-disk-0")
            .env("A", "b c");
        assert_eq!(command.display(), "A='b c' rbd -p 'rbd pool' map vm-516-disk-0");
    }
}
