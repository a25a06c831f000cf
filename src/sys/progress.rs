//! A progress bar for work that takes long.

use crate::base::plain::plain;
use indicatif::{ProgressBar, ProgressStyle};
use std::io::IsTerminal;

/// Returns a progress bar on stderr, followed by the template `count` (`{pos}/{len}`). `steps` is
/// its length and message. The bar is hidden if that is `None` or stderr is not a terminal.
pub fn bar(count: &str, steps: Option<(u64, String)>) -> ProgressBar {
    let shown = steps.filter(|_| std::io::stderr().is_terminal());
    let Some((steps, text)) = shown else { return ProgressBar::hidden() };
    let style = ProgressStyle::with_template(&format!("  {{msg}} {{bar:30}} {count}"));
    ProgressBar::new(steps)
        .with_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()))
        .with_message(plain(&text))
}
