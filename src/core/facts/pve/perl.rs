//! The parts of Perl's string handling that Proxmox VE's parsers rely on. They work on bytes,
//! because Proxmox VE never decodes its config files.

use crate::base::secret::masked;
use regex::bytes::{Captures, Regex, RegexBuilder};
use std::sync::OnceLock;

/// A constant regex over bytes, with Perl's meaning of `\s` and `\d`. An invalid pattern matches
/// nothing. Compiling it at its first use takes about 0.1 ms, so avoid one in code that every run
/// of the hook executes.
pub struct PerlPattern(&'static str, OnceLock<Option<Regex>>);

impl PerlPattern {
    pub const fn new(pattern: &'static str) -> Self {
        Self(pattern, OnceLock::new())
    }

    pub fn is_match(&self, text: &[u8]) -> bool {
        self.regex().is_some_and(|regex| regex.is_match(text))
    }

    pub fn captures<'t>(&self, text: &'t [u8]) -> Option<Captures<'t>> {
        self.regex()?.captures(text)
    }

    fn regex(&self) -> Option<&Regex> {
        self.1.get_or_init(|| RegexBuilder::new(self.0).unicode(false).build().ok()).as_ref()
    }
}

/// Whether a byte matches Perl's `\s`: ASCII whitespace, including vertical tab and form feed.
pub fn is_blank(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t' | b'\n' | b'\r' | 0x0b | 0x0c)
}

pub fn all_blank(bytes: &[u8]) -> bool {
    bytes.iter().all(|&byte| is_blank(byte))
}

pub fn trim_end(bytes: &[u8]) -> &[u8] {
    let end = bytes.iter().rposition(|&byte| !is_blank(byte)).map_or(0, |last| last + 1);
    &bytes[..end]
}

pub fn trim_start(bytes: &[u8]) -> &[u8] {
    let start = bytes.iter().position(|&byte| !is_blank(byte)).unwrap_or(bytes.len());
    &bytes[start..]
}

/// Converts bytes for display and JSON. Invalid UTF-8 becomes U+FFFD.
pub fn lossy(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Returns the start of a text for use in a message, so that a huge line cannot produce a huge
/// message. Keys are masked first, because a part of one could not be recognized.
pub fn excerpt(bytes: &[u8]) -> String {
    const LIMIT: usize = 80;
    let text = masked(&String::from_utf8_lossy(bytes));
    let shown = |c: char| match c {
        '\t' => ' ',
        c if c.is_control() => '\u{fffd}',
        c => c,
    };
    let mut short: String = text.chars().map(shown).take(LIMIT).collect();
    if text.chars().nth(LIMIT).is_some() {
        short.push('…');
    }
    short
}

/// No word in the name of a setting or an option is longer, and no Ceph key is shorter.
pub const LONGEST_NAME: usize = 32;

/// Like [`excerpt`], for the name of a setting or an option. What stands in its place may be a Ceph
/// key in any encoding.
pub fn name_excerpt(name: &[u8]) -> String {
    let is_name = name.split(|byte| *byte == b'.').all(|word| word.len() <= LONGEST_NAME);
    if is_name { excerpt(name) } else { "***".to_owned() }
}

/// Whether Perl considers a string true: neither empty nor `0`.
pub fn is_true(bytes: &[u8]) -> bool {
    !matches!(bytes, b"" | b"0")
}

/// A boolean as PVE's configs spell it, in any case (`PVE::JSONSchema::parse_boolean`).
pub fn boolean(bytes: &[u8]) -> Option<bool> {
    match &bytes.to_ascii_lowercase()[..] {
        b"1" | b"on" | b"yes" | b"true" => Some(true),
        b"0" | b"off" | b"no" | b"false" => Some(false),
        _ => None,
    }
}

/// Splits a list like `PVE::ParseUtils::split_list`: at NUL if there is one, otherwise at commas,
/// semicolons and whitespace.
///
/// Only that module uses Perl's Unicode whitespace, so the bytes 0x85 and 0xA0 are separators too.
pub fn split_list(bytes: &[u8]) -> Vec<&[u8]> {
    let separates = |byte: &u8| is_blank(*byte) || matches!(byte, b',' | b';' | 0x85 | 0xa0);
    if !bytes.contains(&0) {
        return bytes.split(separates).filter(|item| !item.is_empty()).collect();
    }
    let mut items: Vec<&[u8]> = bytes.split(|&byte| byte == 0).collect();
    while items.last().is_some_and(|item| item.is_empty()) {
        items.pop();
    }
    items
}

/// The number of ASCII digits that a text begins with.
pub fn leading_digits(bytes: &[u8]) -> usize {
    bytes.iter().take_while(|byte| byte.is_ascii_digit()).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blanks_are_perls_over_bytes() {
        assert!(all_blank(b" \t\r\x0b\x0c"));
        assert!(!is_blank(0xa0) && !is_blank(0x85));
        assert_eq!(trim_end(b" a \x0b"), b" a");
        assert_eq!(trim_start(b" a "), b"a ");
        assert_eq!(trim_end(b"  "), b"");
    }

    #[test]
    fn lists_are_cut_at_separators_or_at_nul() {
        assert_eq!(split_list(b", n1;n2  n3\xa0n4"), [b"n1", b"n2", b"n3", b"n4"]);
        assert_eq!(split_list(b"a,b\0c\0\0"), [&b"a,b"[..], b"c"]);
        assert!(split_list(b",").is_empty());
    }

    #[test]
    fn booleans_are_spelled_in_any_case() {
        assert_eq!(boolean(b"YES"), Some(true));
        assert_eq!(boolean(b"Off"), Some(false));
        assert_eq!(boolean(b"2"), None);
        assert!(is_true(b"00") && !is_true(b"0") && !is_true(b""));
    }

    #[test]
    fn an_excerpt_ends_in_no_part_of_a_key() {
        let before = "-".repeat(61);
        let line = format!("{before}AQBaWlpaWlpaWhAApaWlpaWlpaWlpaWlpaWlpQ==");
        assert_eq!(excerpt(line.as_bytes()), format!("{before}***"));
    }

    #[test]
    fn a_name_is_shown_unless_it_is_as_long_as_a_key() {
        let long = "lxc.sysctl.net.ipv4.ip_unprivileged_port_start";
        assert_eq!(name_excerpt(long.as_bytes()), long);
        assert_eq!(name_excerpt(&[b'x'; LONGEST_NAME]).len(), LONGEST_NAME);
        assert_eq!(name_excerpt(&[b'x'; LONGEST_NAME + 1]), "***");
    }

    #[test]
    fn excerpts_are_short() {
        assert_eq!(excerpt(b"a\x01b"), "a\u{fffd}b");
        assert_eq!(excerpt(b"\tpool\trbd"), " pool rbd");
        assert_eq!(excerpt(&[b'x'; 1 << 20]).chars().count(), 81);
    }
}
