//! The severity levels of findings.

use serde::{Deserialize, Serialize};
use std::fmt;

/// The severity of a finding.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Worth knowing, nothing to do.
    Note,
    /// The guest starts, but something is not as it should be.
    Warning,
    /// It could not be found out whether the guest can start.
    Unknown,
    /// The start is certain to fail.
    Blocker,
    /// The start would succeed and put data at risk.
    Unsafe,
}

impl fmt::Display for Severity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Note => "note",
            Self::Warning => "warning",
            Self::Unknown => "unknown",
            Self::Blocker => "blocker",
            Self::Unsafe => "unsafe",
        })
    }
}
