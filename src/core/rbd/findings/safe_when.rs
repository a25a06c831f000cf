//! The conditions under which advice is safe to follow.
//!
//! Each piece of advice in the tables of findings answers one question: what happens if it is
//! followed now, while the guest runs, while another guest uses the image, or an hour later? The
//! answer is recorded next to the text, and the report relies on it. A command that is not always
//! safe checks its own precondition ([`super::guard`]).

/// When a piece of advice can be followed without losing data or stopping a healthy guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SafeWhen {
    /// At any time: now, while guests run, and an hour later.
    Anytime,
    /// Right after a check. An hour later the name of the device, client or setting may refer to
    /// something else, or the guest may have recovered.
    JustChecked,
    /// While the guest is stopped. A running guest would lose writes or be terminated.
    GuestStopped,
    /// While no client has the image open: neither this guest, nor another one, nor a mapping.
    ImageClosed,
    /// After the administrator has verified something that the tool cannot check. The advice begins
    /// by saying what.
    MadeSure,
}

impl SafeWhen {
    /// Returns a short description for the documentation.
    pub fn meaning(self) -> &'static str {
        match self {
            Self::Anytime => "at any time",
            Self::JustChecked => "only while `check` still advises it",
            Self::GuestStopped => "while the guest is stopped",
            Self::ImageClosed => "while no client has the image open",
            Self::MadeSure => "once you have made sure that the advice fits your case",
        }
    }
}
