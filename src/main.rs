//! The `rbd-preflight` binary: builds the version string, parses the arguments and runs the
//! command.

use rbd_preflight::commands::cli;
use rbd_preflight::dispatch;
use rbd_preflight::sys::exit::exit_process;
use rbd_preflight_commit::commit;

fn main() -> ! {
    let parsed = cli::parse(std::env::args_os(), version().leak());
    exit_process(dispatch::run_command_line(parsed.unwrap_or_else(|error| error.exit())))
}

/// Returns what `--version` prints after the program's name: `0.3.0 (1a2b3c4d5e6f)`, or `0.3.0` if
/// built outside a git checkout. Other nodes parse the release up to the first space.
///
/// Package builds pass the commit in `RBD_PREFLIGHT_COMMIT`.
fn version() -> String {
    let release = env!("CARGO_PKG_VERSION");
    let commit = option_env!("RBD_PREFLIGHT_COMMIT").unwrap_or(commit!()).trim();
    if commit.is_empty() { release.to_owned() } else { format!("{release} ({commit})") }
}
