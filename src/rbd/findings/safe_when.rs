//! When advice does no harm.
//!
//! Each piece of advice in the tables beside this file was reviewed with one question: what happens
//! if somebody follows it now, while the guest runs, while another guest uses the image, or an hour
//! later? The answer stands next to the text, and the report goes by it. A command that is not safe
//! at any time checks its own condition ([`super::guard`]).

/// When a piece of advice can be followed without losing data or stopping a healthy guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SafeWhen {
    /// At any time: now, while guests run, and an hour later.
    Anytime,
    /// Right after a check. An hour later the device, client or setting that it names may be
    /// another one, or the guest may have recovered.
    JustChecked,
    /// While the guest is stopped. A running guest would lose what it writes, or be ended.
    GuestStopped,
    /// While no client has the image open: neither this guest, nor another one, nor a mapping.
    ImageClosed,
    /// Once a person has made sure of something that the tool cannot see. The text says first what
    /// that is.
    MadeSure,
}

impl SafeWhen {
    /// The answer in a few words, for the documents.
    pub fn meaning(self) -> &'static str {
        match self {
            Self::Anytime => "at any time",
            Self::JustChecked => "right after a check",
            Self::GuestStopped => "while the guest is stopped",
            Self::ImageClosed => "while no client has the image open",
            Self::MadeSure => "after the checks that the advice begins with",
        }
    }
}
