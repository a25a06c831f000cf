//! Remembers that the start must be refused, in case a fault, panic or timeout ends the hook early.

use crate::base::exit::Exit;
use crate::diagnose::finding::Finding;
use crate::diagnose::start_verdict::StartVerdict;
use crate::facts::boot::Starter;
use crate::settings::OnError;
use std::sync::atomic::{AtomicU8, Ordering};

/// The exit code for the blockers found so far, or 0 if there are none. A blocker counts until a
/// later check shows that it is gone, however the process ends.
static EXIT: AtomicU8 = AtomicU8::new(Exit::Ready as u8);

/// Records the current blockers, so that an early exit still refuses the start.
pub fn refuse_from_now_on(reasons: &[Finding], on_error: OnError, starter: Starter) {
    let exit = StartVerdict::of(reasons).exit_of_hook(on_error, starter);
    EXIT.store(exit as u8, Ordering::Release);
}

/// Returns the exit code of the refusal, if blockers are recorded.
pub fn exit() -> Option<Exit> {
    let code = EXIT.load(Ordering::Acquire);
    [Exit::Stopped, Exit::Refused].into_iter().find(|exit| *exit as u8 == code)
}
