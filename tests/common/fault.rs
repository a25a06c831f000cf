//! Fault injection for the commands that the real binary runs. An `rbd` wrapper at the front of
//! `PATH` counts its calls and injects a fault into one of them.

use std::path::{Path, PathBuf};
use std::process::Command;

/// The fault to inject into one `rbd` call. `during` is in milliseconds from the start of the call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// `rbd` does nothing and exits with this code.
    Fails(i32),
    /// `rbd` does its work but still exits with this code.
    FailsAfter(i32),
    /// `rbd` does nothing and hangs.
    Hangs,
    /// `rbd` does its work and then hangs.
    HangsAfter,
    /// `rbd` is killed while it works.
    IsKilled { during: u32 },
    /// rbd-preflight is killed before `rbd` does its work.
    KillBefore,
    /// rbd-preflight is killed while `rbd` works.
    KillDuring { during: u32 },
    /// rbd-preflight is killed after `rbd` has finished, but before it sees the result.
    KillAfter,
    /// rbd-preflight gets SIGTERM after `rbd` has finished.
    TerminateAfter,
}

impl Fault {
    /// Whether this fault kills rbd-preflight itself.
    pub fn kills(self) -> bool {
        matches!(self, Self::KillBefore | Self::KillDuring { .. } | Self::KillAfter)
    }

    /// Returns the shell code that the wrapper runs instead of just executing the real `rbd`. The
    /// wrapper's parent is rbd-preflight, because `setpriv` execs it. Any program that the wrapper
    /// execs in turn still dies with that parent.
    fn script(self) -> String {
        let later = |ms: u32| format!("sleep {}.{:03}", ms / 1000, ms % 1000);
        match self {
            Self::Fails(code) => format!("echo 'rbd: it was made to fail' >&2; exit {code}"),
            Self::FailsAfter(code) => format!("\"$real\" \"$@\"; exit {code}"),
            Self::Hangs => "exec sleep 1000".to_owned(),
            Self::HangsAfter => "\"$real\" \"$@\"; exec sleep 1000".to_owned(),
            Self::IsKilled { during } => {
                format!(
                    "( {}; kill -KILL $$ ) >/dev/null 2>&1 & exec \"$real\" \"$@\"",
                    later(during)
                )
            }
            Self::KillBefore => "kill -KILL $PPID; exec sleep 1000".to_owned(),
            Self::KillDuring { during } => {
                format!(
                    "( {}; kill -KILL $PPID ) >/dev/null 2>&1 & exec \"$real\" \"$@\"",
                    later(during)
                )
            }
            Self::TerminateAfter => "\"$real\" \"$@\"; kill -TERM $PPID; exit 0".to_owned(),
            Self::KillAfter => "\"$real\" \"$@\"; kill -KILL $PPID; exec sleep 1000".to_owned(),
        }
    }
}

/// An `rbd` wrapper for one run.
pub struct Spoiled {
    directory: tempfile::TempDir,
}

impl Spoiled {
    /// Creates a wrapper that counts its calls and injects `fault` at call number `at`, counting
    /// from 1. With `None` it only counts.
    pub fn new(fault: Option<(usize, Fault)>) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let real = which("rbd");
        let (at, script) = fault.map_or((0, ":".to_owned()), |(at, fault)| (at, fault.script()));
        let text = format!(
            "#!/bin/sh\nreal={}\necho \"$*\" >>{}\nif [ \"$(wc -l <{1})\" -eq {at} ]; \
                then\n{script}\nfi\nexec \"$real\" \"$@\"\n",
            real.display(),
            directory.path().join("calls").display(),
        );
        let program = directory.path().join("rbd");
        super::executable(&program, &text);
        Self { directory }
    }

    /// Puts the wrapper at the front of the command's `PATH`.
    pub fn before(&self, command: &mut Command) {
        let path = std::env::var("PATH").unwrap();
        command.env("PATH", format!("{}:{path}", self.directory.path().display()));
    }

    /// Returns the arguments of each call so far.
    pub fn calls(&self) -> Vec<String> {
        let text = std::fs::read_to_string(self.directory.path().join("calls")).unwrap_or_default();
        text.lines().map(ToOwned::to_owned).collect()
    }
}

fn which(program: &str) -> PathBuf {
    let path = std::env::var("PATH").unwrap();
    path.split(':').map(|place| Path::new(place).join(program)).find(|file| file.is_file()).unwrap()
}
