//! Tells the snippet that the hook's exit status is deliberate. The snippet (`hooks/rbd-preflight`)
//! lets the guest start however the tool exits, unless it reads a confirmation from the file
//! descriptor in `RBD_PREFLIGHT_VERDICT`. So a crash, signal, resource limit or missing library
//! does not block a start by itself.
//!
//! Earlier snippets, by their place in `hooks/released.sha256`, differ after a crash:
//!
//! - The first reads nothing, so every crash fails the start.
//! - The second and third take any word for a confirmation. The start fails if the guest's own
//!   script has run, or if a risk to data was found, even one that is gone.
//! - The fourth to seventh run the guest's own script a second time, and do not repeat the risks.

use std::fs::File;
use std::io::Write;
use std::os::fd::RawFd;

pub(super) const VARIABLE: &str = "RBD_PREFLIGHT_VERDICT";

/// The pipe to the snippet, if the snippet has called this process.
pub struct VerdictFd(Option<File>);

impl VerdictFd {
    /// Takes over the descriptor. Call this before running any program: none may inherit it, since
    /// the snippet waits until it is closed.
    pub fn take_over() -> Self {
        let fd = std::env::var(VARIABLE).ok().and_then(|fd| fd.parse::<RawFd>().ok());
        Self(fd.filter(|fd| *fd > 2).and_then(|fd| {
            let pipe = File::options().write(true).open(format!("/proc/self/fd/{fd}")).ok();
            let _ = nix::unistd::close(fd);
            pipe
        }))
    }

    /// Confirms that any exit status from now on is deliberate: a refusal, the status of the
    /// guest's own script, or any exit at all with `on_error: block`.
    pub fn confirm_exit_code(&self) {
        self.send(b"meant\n");
    }

    /// The same because data is at risk. The snippet names these codes if the process dies.
    pub fn confirm_for_risks(&self, codes: &str) {
        self.send(format!("[{codes}] meant\n").as_bytes());
    }

    /// Says that the guest's own script has succeeded, which also takes a confirmation back.
    pub fn report_own_script_done(&self) {
        self.send(b"earlier-done\n");
    }

    /// Takes a confirmation back. The snippet goes by the last word.
    pub fn withdraw(&self) {
        self.send(b"withdrawn\n");
    }

    fn send(&self, word: &[u8]) {
        if let Some(mut pipe) = self.0.as_ref() {
            // Without a reader the guest starts, as it does if the hook ends without a verdict.
            let _ = pipe.write_all(word);
        }
    }
}
