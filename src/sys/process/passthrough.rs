//! Runs a guest's own script the way Proxmox VE would: with our standard streams, in our process
//! group, and without a deadline. Not for any other program.

use crate::sys::stdout;
use crate::sys::syscalls::{die_of, end_process};
use nix::errno::Errno;
use std::convert::Infallible;
use std::ffi::OsString;
use std::io::{self, Write as _};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::Path;
use std::process::{Command, ExitStatus};

/// Environment variables to set, or with `None` to remove.
type EnvChanges<'a> = [(&'a str, Option<&'a str>)];

/// Runs a program to completion without capturing its input or output.
pub fn pass_through(program: &Path, args: &[OsString], env: &EnvChanges) -> io::Result<ExitStatus> {
    as_perl_runs(program, args, env, Command::status)
}

/// Exits with the exit code of the guest's own script, or dies of the same signal.
pub fn end_as(status: ExitStatus) -> ! {
    let _ = io::stderr().flush();
    match (status.code(), status.signal()) {
        (Some(code), _) => end_process(code),
        (None, signal) => die_of(signal.unwrap_or_default()),
    }
}

/// Replaces this process with a program (exec). Returns only on failure.
pub fn exec_program(program: &Path, args: &[OsString], env: &EnvChanges) -> io::Error {
    let Err(error) =
        as_perl_runs(program, args, env, |command| Err::<Infallible, _>(command.exec()));
    error
}

/// Runs a script without `#!` through the shell. Proxmox VE runs hookscripts from Perl, which does
/// the same (execvp).
fn as_perl_runs<T>(
    program: &Path,
    args: &[OsString],
    env: &EnvChanges,
    run: impl Fn(&mut Command) -> io::Result<T>,
) -> io::Result<T> {
    let run = |command: &mut Command| {
        for (name, value) in env {
            match value {
                Some(value) => command.env(name, value),
                None => command.env_remove(name),
            };
        }
        run(command.args(args).stdout(stdout::inherit()))
    };
    match run(&mut Command::new(program)) {
        Err(error) if error.raw_os_error() == Some(Errno::ENOEXEC as i32) => {
            run(Command::new("/bin/sh").arg(program))
        }
        result => result,
    }
}
