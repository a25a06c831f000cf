//! Tells the snippet that the hook's exit status is deliberate. The snippet (`hooks/rbd-preflight`)
//! lets the guest start however the tool exits, unless it reads a confirmation from the file
//! descriptor in `RBD_PREFLIGHT_VERDICT`. So a crash, signal, resource limit or missing library
//! never blocks a start.

use std::fs::File;
use std::io::Write;
use std::os::fd::RawFd;
use std::sync::OnceLock;

pub(super) const VARIABLE: &str = "RBD_PREFLIGHT_VERDICT";

static CHANNEL: OnceLock<Option<File>> = OnceLock::new();

/// Takes over the descriptor. Call this before running any program: none may inherit it, since the
/// snippet waits until it is closed.
pub fn open() {
    CHANNEL.get_or_init(|| {
        let fd: RawFd = std::env::var(VARIABLE).ok()?.parse().ok().filter(|fd| *fd > 2)?;
        let channel = File::options().write(true).open(format!("/proc/self/fd/{fd}")).ok();
        let _ = nix::unistd::close(fd);
        channel
    });
}

/// Confirms that any exit status from now on is deliberate: a refusal, the chained hookscript's
/// status, or any exit at all with `on_error: block`.
pub fn confirm_exit_code() {
    if let Some(Some(mut channel)) = CHANNEL.get().map(Option::as_ref) {
        // Without a reader the guest starts, as it does if the hook ends without a verdict.
        let _ = channel.write_all(b"meant\n");
    }
}
