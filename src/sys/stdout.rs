//! Keeps library output off stdout, so that `check --json` always prints valid JSON.
//!
//! librados writes `server name not found: …` to file descriptor 1 (Ceph `src/mon/MonMap.cc`, seen
//! on 16.2.15), from any of its threads and at any time. So we duplicate the descriptor at startup
//! and redirect descriptor 1 to stderr.

use nix::unistd::dup2_stdout;
use std::fs::File;
use std::io::{self, IsTerminal, LineWriter, Write};
use std::os::fd::AsFd;
use std::process::Stdio;
use std::sync::OnceLock;

/// The original stdout, and its width in columns if it is a terminal.
static SAVED_STDOUT: OnceLock<(File, Option<usize>)> = OnceLock::new();

/// Saves stdout and redirects descriptor 1 to stderr. Call this before loading any Ceph library. If
/// it is not called or fails, stdout works as usual.
pub fn keep() {
    // `console` checks descriptor 1 for colour support only once, so have it do that now.
    let _ = console::colors_enabled();
    let width = width();
    // The copy is close-on-exec, so child processes do not inherit it.
    let Ok(copy) = io::stdout().as_fd().try_clone_to_owned() else { return };
    if SAVED_STDOUT.set((File::from(copy), width)).is_ok() {
        let _ = dup2_stdout(io::stderr());
    }
}

/// An alternative to [`keep`] that sends our output to a file, without line wrapping.
pub fn divert(file: File) {
    console::set_colors_enabled(false);
    if SAVED_STDOUT.set((file, None)).is_ok() {
        let _ = dup2_stdout(io::stderr());
    }
}

/// Returns our stdout, regardless of the redirection of descriptor 1. It is flushed at each newline
/// and on drop.
pub fn stdout() -> Box<dyn Write> {
    match SAVED_STDOUT.get() {
        Some((out, _)) => Box::new(LineWriter::new(out)),
        None => Box::new(io::stdout()),
    }
}

/// Returns the width of stdout in columns, or `None` if it is not a terminal.
pub fn width() -> Option<usize> {
    match SAVED_STDOUT.get() {
        Some((_, width)) => *width,
        None => io::stdout().is_terminal().then(|| usize::from(console::Term::stdout().size().1)),
    }
}

/// Returns the original stdout for a guest's own script to inherit.
pub fn inherit() -> Stdio {
    let copy = SAVED_STDOUT.get().and_then(|(out, _)| out.try_clone().ok());
    copy.map_or_else(Stdio::inherit, Stdio::from)
}
