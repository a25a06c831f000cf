//! Parses and edits ceph.conf as text: finds where an option is set, sets one, and locates syntax
//! errors. No I/O.
//!
//! Follows the parser of Ceph 16 and later (`src/common/ConfUtils.cc`, verified on 16.2.15): spaces
//! in a name are equivalent to `_`, `#` and `;` start a comment, a trailing backslash outside a
//! comment continues the line, and the last setting in a section wins. Ceph 16 does not treat a
//! dash as `_`; `nearly_set` finds such lines.

use crate::base::plain::character;
use std::ops::Range;

/// The first path that Ceph tries when no ceph.conf is given.
pub const DEFAULT_CONF: &str = "/etc/ceph/ceph.conf";

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Setting {
    /// `global`, `client`, `client.admin`.
    pub section: String,
    /// The number of its first line, from 1.
    pub line: usize,
    /// Its value without quotes.
    pub value: String,
    /// Its bytes in the text, line end included.
    bytes: Range<usize>,
}

/// The lines that set `option` (spelt with `_`), in the file's order.
pub fn settings(text: &str, option: &str) -> Vec<Setting> {
    let found = lines(text).into_iter().filter_map(|line| match line.kind {
        SectionType::Option { name, value } if name == option => {
            Some(Setting { section: line.section, line: line.number, value, bytes: line.bytes })
        }
        _ => None,
    });
    found.collect()
}

/// Returns the setting in effect for `client.USER`: the last one in the most specific section.
pub fn effective_setting<'a>(settings: &'a [Setting], user: &str) -> Option<&'a Setting> {
    let last_in =
        |section: String| settings.iter().rev().find(move |setting| setting.section == section);
    [format!("client.{user}"), "client".to_owned(), "global".to_owned()]
        .into_iter()
        .find_map(last_in)
}

/// The text with `option` set in `[global]`, by the rules of [`with_setting`].
pub fn with_global(text: &str, option: &str, value: &str) -> String {
    with_setting(text, "global", option, value)
}

/// Returns the text with `option` set in a section and everything else unchanged. Replaces the line
/// in effect and keeps its comment. If there is none, appends the option to the section, which is
/// created if needed.
pub fn with_setting(text: &str, section: &str, option: &str, value: &str) -> String {
    let first = text.split_inclusive('\n').next().unwrap_or_default();
    let end = if first.ends_with("\r\n") { "\r\n" } else { "\n" };
    let setting = format!("{option} = {value}");
    if let Some(old) = settings(text, option).iter().rev().find(|s| s.section == section) {
        let before = &text[old.bytes.clone()];
        let last = before.split_inclusive('\n').next_back().unwrap_or(before);
        let (_, comment) = split_comment(last);
        let comment = comment.trim_end_matches(['\r', '\n']);
        let gap = if comment.is_empty() { "" } else { " " };
        let new = format!("{}{setting}{gap}{comment}{}", indent(before), line_end(before));
        return [&text[..old.bytes.start], &new, &text[old.bytes.end..]].concat();
    }
    let all = lines(text);
    let in_section = |line: &&JoinedLine| {
        line.section == section && !matches!(line.kind, SectionType::Junk | SectionType::Nothing)
    };
    match all.iter().rfind(in_section) {
        Some(line) => {
            let at = line.bytes.end;
            let before = &text[line.bytes.clone()];
            let lead = if line_end(before).is_empty() { end } else { "" };
            [&text[..at], &format!("{lead}{}{setting}{end}", indent(before)), &text[at..]].concat()
        }
        None => {
            let lead = if text.is_empty() || !line_end(text).is_empty() { "" } else { end };
            let gap = if text.trim().is_empty() { "" } else { end };
            // Indent like the file's other settings.
            let first = all.iter().find(|line| matches!(line.kind, SectionType::Option { .. }));
            let indent = first.map_or_default(|line| indent(&text[line.bytes.clone()]));
            format!("{text}{lead}{gap}[{section}]{end}{indent}{setting}{end}")
        }
    }
}

/// Returns the difference between two texts as one hunk: its first line number, the removed lines
/// and the added lines.
pub fn difference<'a>(old: &'a str, new: &'a str) -> (usize, Vec<&'a str>, Vec<&'a str>) {
    let (old, new): (Vec<&str>, Vec<&str>) = (old.lines().collect(), new.lines().collect());
    let same = old.iter().zip(&new).take_while(|(a, b)| a == b).count();
    let (old, new) = (&old[same..], &new[same..]);
    let tail = old.iter().rev().zip(new.iter().rev()).take_while(|(a, b)| a == b).count();
    (same + 1, old[..old.len() - tail].to_vec(), new[..new.len() - tail].to_vec())
}

/// The first line that no Ceph release can parse: its 1-based number and the reason.
pub fn first_junk(text: &[u8]) -> Option<(usize, String)> {
    if let Some(wrong) = bad_encoding(text) {
        return Some(wrong);
    }
    let junk = lines(&String::from_utf8_lossy(text))
        .into_iter()
        .find(|line| line.kind == SectionType::Junk)?;
    Some((junk.number, "it is neither a section nor `name = value`".to_owned()))
}

/// Finds an option before the first section of a ceph.conf, and returns its 1-based line number and
/// the fix. Ceph stops parsing there, unless it is the file's only line.
pub fn first_without_section(text: &str) -> Option<(usize, String)> {
    let all = lines(text);
    let mut used = all.iter().filter(|line| line.kind != SectionType::Nothing);
    let first = used.next().filter(|line| matches!(line.kind, SectionType::Option { .. }))?;
    used.next()?;
    let why = "it comes before the first section; add the line `[global]` above it";
    Some((first.number, why.to_owned()))
}

/// The first line that Ceph 16 and 18 reject but later releases accept: its 1-based number and the
/// reason.
pub fn first_refused(text: &str) -> Option<(usize, String)> {
    let at = |(index, line): (usize, &str)| {
        let (code, _) = split_comment(line);
        let wrong = match code.trim_start() {
            header if header.starts_with('[') && header.len() < code.len() => {
                "there is a space before the section"
            }
            _ if is_quote_open(code) => "its quote is not closed",
            _ if line_end(line).is_empty() => "the file's last line does not end with a newline",
            _ => return None,
        };
        Some((index + 1, wrong.to_owned()))
    };
    text.split_inclusive('\n').enumerate().find_map(at)
}

/// Whether a line has an unclosed quote.
fn is_quote_open(code: &str) -> bool {
    let mut quote = None;
    for c in code.chars() {
        is_outside(&mut quote, c);
    }
    quote.is_some()
}

/// Whether `c` is outside quotes and is not a quote itself. `quote` tracks the open quote.
pub(super) fn is_outside(quote: &mut Option<char>, c: char) -> bool {
    match (*quote, c) {
        (None, '"' | '\'') => *quote = Some(c),
        (Some(open), _) if open == c => *quote = None,
        (Some(_), _) => return false,
        (None, _) => return true,
    }
    false
}

/// Describes a line that was probably meant to set the option, but that Ceph ignores because of its
/// spelling: `mon-host`, `[ global ]`.
pub fn nearly_set(text: &str, option: &str) -> Option<String> {
    let plain = |name: &str| name.trim().to_lowercase().replace('-', "_");
    lines(text).into_iter().find_map(|line| {
        let SectionType::Option { name, .. } = &line.kind else { return None };
        let number = line.number;
        let section = &line.section;
        let (wrong, right) = match name == option {
            false if plain(name) == option => (format!("has `{name}`"), option),
            true if section != "global" && plain(section) == "global" => {
                (format!("is in `[{section}]`"), "[global]")
            }
            _ => return None,
        };
        Some(format!("line {number} {wrong}, which Ceph does not read: `{right}`"))
    })
}

/// Finds the first character that some Ceph releases reject, with its 1-based line number. They
/// accept only ASCII outside comments and quotes, and only valid UTF-8 anywhere.
pub fn first_odd_character(text: &[u8]) -> Option<(usize, String)> {
    if let Some(wrong) = bad_encoding(text) {
        return Some(wrong);
    }
    let text = std::str::from_utf8(text).ok()?;
    text.lines().enumerate().find_map(|(index, line)| {
        let (code, _) = split_comment(line);
        let mut quote = None;
        let odd = code.chars().find(|c| is_outside(&mut quote, *c) && !c.is_ascii())?;
        Some((index + 1, format!("it has {} outside of comments and quotes", character(odd))))
    })
}

/// Finds a byte order mark or invalid UTF-8, which no release accepts, with its 1-based line
/// number.
pub fn bad_encoding(text: &[u8]) -> Option<(usize, String)> {
    // The byte order mark, which some editors put before a text.
    if text.starts_with(b"\xef\xbb\xbf") {
        return Some((1, "the file begins with a byte order mark".to_owned()));
    }
    let (valid, rest) = text.split_at(std::str::from_utf8(text).err()?.valid_up_to());
    let line = valid.iter().filter(|byte| **byte == b'\n').count() + 1;
    Some((line, format!("it has the byte {:#04x}, which is not UTF-8", rest.first()?)))
}

/// A logical line, including its continuation lines. No `Debug`, because it may hold a key.
pub struct JoinedLine {
    /// The section that contains the line, or that the line starts.
    pub section: String,
    /// The number of its first line, from 1.
    pub number: usize,
    bytes: Range<usize>,
    pub kind: SectionType,
}

#[derive(PartialEq)]
pub enum SectionType {
    /// A section's header, `[global]`.
    Section,
    /// `name = value`, with `_` between the name's words and no quotes around the value.
    Option { name: String, value: String },
    /// A syntax error, at which Ceph stops parsing.
    Junk,
    /// Blank, or a comment.
    Nothing,
}

/// Splits a ceph.conf or keyring into logical lines.
pub fn lines(text: &str) -> Vec<JoinedLine> {
    let mut all = Vec::new();
    let mut section = String::new();
    let mut at = 0;
    let mut physical = text.split_inclusive('\n').enumerate();
    while let Some((index, first)) = physical.next() {
        let start = at;
        let mut content = String::new();
        let mut line = first;
        loop {
            at += line.len();
            let (code, comment) = split_comment(line);
            let code = code.trim_end();
            let joined = if comment.is_empty() { code.strip_suffix('\\') } else { None };
            content += joined.unwrap_or(code);
            match joined.and_then(|_| physical.next()) {
                Some((_, next)) => line = next,
                None => break,
            }
        }
        let kind = kind(content.trim(), &mut section);
        all.push(JoinedLine {
            section: section.clone(),
            number: index + 1,
            bytes: start..at,
            kind,
        });
    }
    all
}

fn kind(content: &str, section: &mut String) -> SectionType {
    if let Some((name, _)) = content.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        name.clone_into(section);
        return SectionType::Section;
    }
    match content.split_once('=') {
        Some((name, value)) => {
            let name = name.split_whitespace().collect::<Vec<_>>().join("_");
            SectionType::Option { name, value: unquoted(value.trim()).to_owned() }
        }
        None if content.is_empty() => SectionType::Nothing,
        None => SectionType::Junk,
    }
}

fn unquoted(value: &str) -> &str {
    let within = |quote: char| value.strip_circumfix(quote, quote);
    within('"').or_else(|| within('\'')).unwrap_or(value)
}

/// A physical line, cut where its comment begins.
fn split_comment(line: &str) -> (&str, &str) {
    let mut quote = None;
    let mut escaped = false;
    for (at, c) in line.char_indices() {
        if escaped || c == '\\' {
            escaped = !escaped;
        } else if is_outside(&mut quote, c) && matches!(c, '#' | ';') {
            return line.split_at(at);
        }
    }
    (line, "")
}

fn indent(line: &str) -> &str {
    &line[..line.len() - line.trim_start_matches([' ', '\t']).len()]
}

fn line_end(text: &str) -> &str {
    ["\r\n", "\n"].into_iter().find(|end| text.ends_with(end)).unwrap_or("")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(text: &str) -> String {
        with_global(text, "o_p", "new")
    }

    #[test]
    fn an_option_is_set_and_nothing_else_changes() {
        for (text, expected) in [
            // The line that is there is replaced, however it is spelt.
            (
                "# top\n[global]\n\tfsid = x ; y\n\to p = 61 # why\n\n[client]\nkeyring = /a#b\n",
                "# top\n[global]\n\tfsid = x ; y\n\to_p = new # why\n\n[client]\nkeyring = /a#b\n",
            ),
            ("[global]\no_p=1\nb = 2\n", "[global]\no_p = new\nb = 2\n"),
            ("[global]\no  p = 1\nb = 2\n", "[global]\no_p = new\nb = 2\n"),
            ("[global]\no\tp = \"1\"\nb = 2\n", "[global]\no_p = new\nb = 2\n"),
            // A continued line is replaced whole; what continues another option is that one's
            // value.
            ("[global]\no_p = 1, \\\n  2 ; both\nb = 2\n", "[global]\no_p = new ; both\nb = 2\n"),
            ("[global]\na = 1 \\\no_p = 3\n", "[global]\na = 1 \\\no_p = 3\no_p = new\n"),
            ("[global]\na = 1 ; c \\\no_p = 3\n", "[global]\na = 1 ; c \\\no_p = new\n"),
            // Of several lines the last, which is the one that holds.
            (
                "[global]\no_p = 1\n[mon]\nx = 1\n[global]\no_p = 2\n",
                "[global]\no_p = 1\n[mon]\nx = 1\n[global]\no_p = new\n",
            ),
            // A section gets it after its last setting; a file without the section gets one.
            (
                "[global]\n\t fsid = x\n\n# about osds\n[osd]\no_p = 7\n",
                "[global]\n\t fsid = x\n\t o_p = new\n\n# about osds\n[osd]\no_p = 7\n",
            ),
            ("[global]\n[osd]\n", "[global]\no_p = new\n[osd]\n"),
            ("", "[global]\no_p = new\n"),
            (
                "#[global]\n; o_p = 1\n[osd]\na = 1",
                "#[global]\n; o_p = 1\n[osd]\na = 1\n\n[global]\no_p = new\n",
            ),
            // Line ends stay what they are.
            ("[global]\r\no_p = 1 ; c\r\nb = 2\r\n", "[global]\r\no_p = new ; c\r\nb = 2\r\n"),
            ("[global]\r\na = 1", "[global]\r\na = 1\r\no_p = new\r\n"),
            ("[global]\no_p = 1", "[global]\no_p = new"),
            (
                "[global]\r\na = 1\\\r\n2\r\no_p = 1\r\n",
                "[global]\r\na = 1\\\r\n2\r\no_p = new\r\n",
            ),
        ] {
            assert_eq!(set(text), expected, "{text:?}");
        }
    }

    #[test]
    fn a_user_gets_a_section_and_a_section_that_is_there_gets_the_setting() {
        let set = |text: &str| with_setting(text, "client.a", "keyring", "/k");
        let conf = "[global]\n\tfsid = x\n\n[client]\n\tkeyring = \
            /etc/pve/priv/$cluster.$name.keyring # all\n\n";
        let with = format!("{conf}\n[client.a]\n\tkeyring = /k\n");
        assert_eq!(set(conf), with);
        assert_eq!(set(&with), with);
        let own = "[client.a]\n\t# mine\n\trbd_cache = false\n\n[client.ab]\n\tkeyring = /ab\n";
        let with = "[client.a]\n\t# mine\n\trbd_cache = false\n\tkeyring = \
            /k\n\n[client.ab]\n\tkeyring = /ab\n";
        assert_eq!(set(own), with);
        assert_eq!(set("[client.a]\nkeyring=/old ; why\n"), "[client.a]\nkeyring = /k ; why\n");
    }

    #[test]
    fn setting_it_twice_is_setting_it_once() {
        for text in ["", "[global]", "[osd]\na=1\n", "[global]\no p = 1 # c\n[client]\no_p=2\n"] {
            assert_eq!(set(&set(text)), set(text), "{text:?}");
            let all = settings(&set(text), "o_p");
            let global = all.iter().rev().find(|s| s.section == "global").unwrap();
            assert_eq!(global.value, "new", "{text:?}");
        }
    }

    #[test]
    fn the_nearest_section_holds() {
        let text = "[client.admin]\no = 1\n[client]\no = 2\n[global]\no = '3'\n[client]\no = 4\n";
        let all = settings(text, "o");
        let holds = |user| effective_setting(&all, user).map(|s| (s.value.as_str(), s.line));
        assert_eq!((holds("admin"), holds("vms")), (Some(("1", 2)), Some(("4", 8))));
        assert_eq!(effective_setting(&settings("[osd]\no = 1\n", "o"), "admin"), None);
    }

    /// As 16.2.15, 18.2.7 and 20.2.4 take them: the first four are junk to all, the others end
    /// 16.2.15 by an abort.
    #[test]
    fn characters_that_some_releases_do_not_read_are_named_with_their_line() {
        for (text, line, junk, what) in [
            (&b"\xef\xbb\xbf[global]\n"[..], 1, true, "a byte order mark"),
            (b"[global]\n# k\xf6ln\n", 2, true, "the byte 0xf6, which is not UTF-8"),
            (b"[global]\n\nhost = \"k\xf6ln\"\n", 3, true, "the byte 0xf6"),
            ("[global]\nköln\n".as_bytes(), 2, true, "`ö` (U+00F6)"),
            ("[global]\nlog_file = /var/log/köln\n".as_bytes(), 2, false, "`ö` (U+00F6)"),
            ("[global]\n\u{a0}host = a\n".as_bytes(), 2, false, "a no-break space (U+00A0)"),
            ("[global]\nhost = a\u{202e}b\n".as_bytes(), 2, false, "it has U+202E outside"),
            ("[köln]\n".as_bytes(), 1, false, "`ö`"),
        ] {
            let (at, told) = first_odd_character(text).unwrap();
            assert!(at == line && told.contains(what), "{at}: {told}");
            assert_eq!(first_junk(text).map(|(line, _)| line), junk.then_some(line), "{told}");
        }
        for text in ["", "# köln\n", "[global]\nhost = a ; köln\nhost = \"köln\" # ö\nhost = 'ö'\n"]
        {
            assert_eq!(first_odd_character(text.as_bytes()), None, "{text}");
        }
    }

    /// As `ceph-conf` and `ceph-authtool` of 16.2.15 take them.
    #[test]
    fn what_some_releases_refuse_and_what_none_reads_is_named_with_its_line() {
        for (text, line, why) in [
            ("[global]\nmon_host = a", 2, "does not end with a newline"),
            (" [global]\nmon_host = a\n", 1, "there is a space before"),
            ("[global]\nmon_host = \"a\n", 2, "quote is not closed"),
        ] {
            let (at, told) = first_refused(text).unwrap();
            assert!(at == line && told.contains(why), "{text}: {told}");
            assert_eq!(first_junk(text.as_bytes()), None, "{text}");
        }
        let lost = "# of the cluster\n\nmon_host = a\nfsid = x\n[client]\nkeyring = /k\n";
        assert_eq!(first_without_section(lost).map(|(line, _)| line), Some(3));
        for text in ["mon_host = a\n", "", "# x\n[global]\nmon_host = a\n"] {
            assert_eq!(first_without_section(text), None, "{text}");
        }
        for text in ["[global] # x\n\tmon host = 'a' ; \"\r\n", "", "mon_host = a\n"] {
            assert_eq!((first_refused(text), nearly_set(text, "mon_host")), (None, None), "{text}");
        }
        for (text, why) in [
            ("[global]\nmon-host = a\n", "line 2 has `mon-host`"),
            ("[global]\nMon_Host = a\n", "line 2 has `Mon_Host`"),
            ("[ global ]\nmon_host = a\n", "line 2 is in `[ global ]`"),
            ("[Global]\nmon_host = a\n", "line 2 is in `[Global]`"),
        ] {
            assert!(nearly_set(text, "mon_host").unwrap().starts_with(why), "{text}");
            assert_eq!(effective_setting(&settings(text, "mon_host"), "admin"), None, "{text}");
        }
    }

    #[test]
    fn the_difference_is_one_block() {
        assert_eq!(difference("a\nb\nc\n", "a\nx\nc\n"), (2, vec!["b"], vec!["x"]));
        assert_eq!(difference("a\nc", "a\nb\nc"), (2, vec![], vec!["b"]));
        assert_eq!(difference("a\na\n", "a\na\na\n"), (3, vec![], vec!["a"]));
        assert_eq!(difference("a\n", "a\n"), (2, vec![], vec![]));
    }
}
