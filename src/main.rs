//! The `rbd-preflight` binary: builds the version string, parses the arguments and runs the
//! command.

use rbd_preflight::commands::cli;
use rbd_preflight::dispatch;
use rbd_preflight::sys::exit::exit_process;

fn main() -> ! {
    let parsed = cli::parse(std::env::args_os(), version().leak());
    exit_process(dispatch::run_command_line(parsed.unwrap_or_else(|error| error.exit())))
}

/// The commit that the program was built from, as build.rs found it.
const COMMIT: [u8; 12] = include!(concat!(env!("OUT_DIR"), "/commit.in"));

/// Returns what `--version` prints after the program's name: `0.2.0 (1a2b3c4d5e6f)`, or `0.2.0` if
/// built outside a git checkout. Other nodes parse the release up to the first space.
///
/// Package builds pass the commit in `RBD_PREFLIGHT_COMMIT`.
fn version() -> String {
    let release = env!("CARGO_PKG_VERSION");
    let found = std::str::from_utf8(&COMMIT).unwrap_or_default();
    let commit = option_env!("RBD_PREFLIGHT_COMMIT").unwrap_or(found).trim();
    if commit.is_empty() { release.to_owned() } else { format!("{release} ({commit})") }
}

/// Extracts the commit from the last line of HEAD's reflog: `OLD NEW Name <mail> time message`.
///
/// It is evaluated at compile time, so the rest of the reflog does not end up in the binary.
#[allow(dead_code)] // build.rs may have found the commit without that log
const fn last_commit(log: &[u8]) -> [u8; 12] {
    let mut start = log.len().saturating_sub(1);
    while start > 0 && log[start - 1] != b'\n' {
        start -= 1;
    }
    while start < log.len() && log[start] != b' ' {
        start += 1;
    }
    let mut commit = [b' '; 12];
    let mut digit = 0;
    while digit < commit.len() && start + 1 + digit < log.len() {
        commit[digit] = log[start + 1 + digit];
        digit += 1;
    }
    commit
}
