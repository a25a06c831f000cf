//! Output formatting: text, JSON, Prometheus metrics and mail.

pub mod deferred_starts;
pub mod history;
pub mod json;
pub mod layout;
pub mod mail;
pub mod many_guests;
pub mod prometheus;
pub mod same_problems;
pub mod text;

use crate::diagnose::start_verdict::Verdict;

/// Shown instead of "ready" if disks were skipped because of `mode: off`.
pub const NOT_CHECKED: &str = "not checked";

/// Colours a text by its verdict, if stdout is a terminal and NO_COLOR is not set.
pub(crate) fn coloured(verdict: Verdict, text: &str) -> String {
    let style = console::Style::new();
    let style = match verdict {
        Verdict::Refused | Verdict::Blocked => style.red(),
        Verdict::Unknown | Verdict::Repairable => style.yellow(),
        Verdict::Ready => style.green(),
    };
    style.apply_to(text).to_string()
}
