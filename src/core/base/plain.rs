//! Sanitizes untrusted text for display on a terminal. All output, log lines and mails pass through
//! here, so this also masks the keys that somebody has pasted into a file.

use crate::base::secret::without_keys;

/// Whether a character is invisible but affects the terminal or the surrounding text: control
/// characters, line and paragraph separators, bidirectional marks and zero-width spaces.
pub fn is_hidden(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{61c}' | '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}'
            | '\u{2060}'..='\u{206f}'
            | '\u{feff}')
}

/// Describes an invisible or look-alike character by its code point. Only letters and digits are
/// also shown literally.
pub fn character(c: char) -> String {
    let number = format!("U+{:04X}", u32::from(c));
    match c {
        '\u{a0}' => format!("a no-break space ({number})"),
        c if c.is_alphanumeric() => format!("`{c}` ({number})"),
        _ => number,
    }
}

/// Returns untrusted text as one line that is safe for a terminal. Lines are joined by ` | `, tabs
/// become spaces, and other control characters, including ESC, are escaped.
pub fn plain(text: &str) -> String {
    let text = &without_keys(text);
    let safe = |line: &str| -> String {
        let shown = |c| match c {
            '\t' => "    ".to_owned(),
            c if is_hidden(c) => c.escape_unicode().to_string(),
            c => c.to_string(),
        };
        line.chars().map(shown).collect()
    };
    if !text.contains(['\n', '\r']) {
        return safe(text);
    }
    let lines = text.split(['\n', '\r']).map(str::trim).filter(|line| !line.is_empty());
    lines.map(safe).collect::<Vec<_>>().join(" | ")
}

/// Returns text of any number of lines with its hidden characters escaped. Line ends and tabs stay,
/// and so do the escape sequences in `kept`.
pub fn visible(text: &str, kept: &[&str]) -> String {
    let text = without_keys(text);
    let mut shown = String::with_capacity(text.len());
    for (at, c) in text.char_indices() {
        let is_kept = matches!(c, '\n' | '\t') || kept.iter().any(|it| text[at..].starts_with(it));
        if is_hidden(c) && !is_kept {
            shown.extend(c.escape_unicode());
        } else {
            shown.push(c);
        }
    }
    shown
}

#[cfg(test)]
mod tests {

    #[test]
    fn only_line_ends_tabs_and_the_given_sequences_stay() {
        let text = "\x1b[31ma\x1b[2J\r\n\tb\u{9b}";
        assert_eq!(super::visible(text, &["\x1b[31m"]), "\x1b[31ma\\u{1b}[2J\\u{d}\n\tb\\u{9b}");
        assert!(!super::visible(text, &[]).contains('\x1b'));
    }

    #[test]
    fn escapes_do_not_reach_the_terminal() {
        assert_eq!(super::plain("a\x1b[31mb\u{202e}c"), "a\\u{1b}[31mb\\u{202e}c");
        assert_eq!(super::plain("größe 中文"), "größe 中文");
        // What a program says on its standard error.
        let said = "rbd: sysfs write failed\n\n\tin the log:\r\n\x1b[1mrbd0\n";
        assert_eq!(super::plain(said), "rbd: sysfs write failed | in the log: | \\u{1b}[1mrbd0");
        for hidden in [
            '\n', '\r', '\u{7f}', '\u{9b}', '\u{61c}', '\u{2028}', '\u{2066}', '\u{2069}',
            '\u{feff}',
        ] {
            assert!(!super::plain(&format!("a{hidden}b")).contains(hidden), "{hidden:?}");
        }
    }
}
