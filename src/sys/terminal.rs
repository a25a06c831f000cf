//! The last step for all text that people read on stdout and stderr.

use crate::base::plain::visible;
use std::fmt;

/// The escape sequences with which a verdict is coloured.
const COLOURS: [&str; 4] = ["\x1b[31m", "\x1b[32m", "\x1b[33m", "\x1b[0m"];

/// Formats text with its control characters made visible, because names from Ceph and from the
/// configs may have any. Only our own colours stay, and only where colours are shown.
pub fn readable(arguments: fmt::Arguments) -> String {
    let kept: &[&str] = if console::colors_enabled() { &COLOURS } else { &[] };
    visible(&arguments.to_string(), kept)
}
