//! Standard output, which is ours alone: `check --json` has to stay JSON whatever a library prints.
//!
//! librados writes `server name not found: …` to descriptor 1 by itself (Ceph `src/mon/MonMap.cc`,
//! seen on 16.2.15), from any of its threads and at any time. So the descriptor is put aside when
//! the process begins, and from then on descriptor 1 leads to standard error.

use nix::unistd::dup2_stdout;
use std::fs::File;
use std::io::{self, IsTerminal, LineWriter, Write};
use std::os::fd::AsFd;
use std::process::Stdio;
use std::sync::OnceLock;

/// What descriptor 1 was when the process began, and the columns of the terminal that it is.
static OURS: OnceLock<(File, Option<usize>)> = OnceLock::new();

/// Puts standard output aside. To be called before any library of Ceph's is loaded; where it is
/// not, or fails, all is as usual.
pub fn keep() {
    // Whether colours are wanted is asked of descriptor 1, once.
    let _ = console::colors_enabled();
    let width = width();
    // A copy that no program which is run inherits.
    let Ok(copy) = io::stdout().as_fd().try_clone_to_owned() else { return };
    if OURS.set((File::from(copy), width)).is_ok() {
        let _ = dup2_stdout(io::stderr());
    }
}

/// Like [`keep`], and in its place, but our output goes to this file and is not wrapped.
pub fn divert(file: File) {
    console::set_colors_enabled(false);
    if OURS.set((file, None)).is_ok() {
        let _ = dup2_stdout(io::stderr());
    }
}

/// Our standard output, wherever descriptor 1 leads by now. What is written goes out with each line
/// end, and at the latest when this is dropped.
pub fn stdout() -> Box<dyn Write> {
    match OURS.get() {
        Some((out, _)) => Box::new(LineWriter::new(out)),
        None => Box::new(io::stdout()),
    }
}

/// The width of standard output in columns; `None` where it is no terminal.
pub fn width() -> Option<usize> {
    match OURS.get() {
        Some((_, width)) => *width,
        None => io::stdout().is_terminal().then(|| usize::from(console::Term::stdout().size().1)),
    }
}

/// Standard output for a program that takes our place.
pub fn inherit() -> Stdio {
    let copy = OURS.get().and_then(|(out, _)| out.try_clone().ok());
    copy.map_or_else(Stdio::inherit, Stdio::from)
}
