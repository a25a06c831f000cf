//! The catalog of findings. These tables are the only source for a finding's severity, its texts,
//! and when it is safe to follow its advice.

mod advice;
mod codes;
pub mod guard;
pub mod inspection;
mod remedy_kind;
mod safe_when;
mod severity;
mod shell_line;
mod variants;

pub use advice::{Advice, AdviceRow};
pub use codes::{Alarm, Code, RETIRED, Trait};
pub use remedy_kind::RemedyKind;
pub use safe_when::SafeWhen;
pub use severity::Severity;
pub use shell_line::ShellLine;
pub use variants::{Variant, VariantRow};
