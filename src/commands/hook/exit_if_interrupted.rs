//! Keeps the reasons against a start, for an end of this process that nobody has decided.

use crate::diagnose::finding::Finding;
use crate::diagnose::outlook::Outlook;
use crate::journal::ledger::Starter;
use crate::settings::OnError;
use crate::sys::exit::Exit;
use std::sync::atomic::{AtomicU8, Ordering};

/// The exit code of the reasons that stand against the start; 0 where none does. Whatever ends this
/// process, they were seen and not seen gone.
static EXIT: AtomicU8 = AtomicU8::new(Exit::Ready as u8);

/// Lets the process end in no other way than with a refusal while reasons against the start stand.
pub fn refuse_from_now_on(reasons: &[Finding], on_error: OnError, starter: Starter) {
    let exit = Outlook::of(reasons).exit_of_hook(on_error, starter);
    EXIT.store(exit as u8, Ordering::Release);
}

/// The exit code to end with, if reasons stand.
pub fn exit() -> Option<Exit> {
    let code = EXIT.load(Ordering::Acquire);
    [Exit::Stopped, Exit::Refused].into_iter().find(|exit| *exit as u8 == code)
}
