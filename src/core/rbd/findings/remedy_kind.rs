//! How a finding is resolved: automatically, manually, or by waiting.

use serde::Serialize;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum RemedyKind {
    /// `repair` and the hook fix it, unless the change is withheld.
    Automatic,
    /// An administrator has to fix it.
    Manual,
    /// It resolves itself, possibly after a change elsewhere.
    Wait,
    /// There is an optional remedy.
    #[serde(rename = "none")]
    Hint,
    None,
}
