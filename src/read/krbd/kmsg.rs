//! Reads the messages of krbd and libceph from `/dev/kmsg`. See Linux
//! `Documentation/ABI/testing/dev-kmsg`.

use crate::base::secret::masked;
use crate::sys::root::Root;
use anyhow::{Context, Result};
use libc::{EAGAIN, EINTR, EPIPE};
use serde::{Deserialize, Serialize};
use std::fs::{File, OpenOptions};
use std::io::{Read, Seek, SeekFrom};
use std::os::unix::fs::OpenOptionsExt;
use std::time::Duration;

/// The largest kernel record (`PRINTKRB_RECORD_MAX` plus escapes). A read into a smaller buffer
/// fails with EINVAL.
const LARGEST_RECORD: usize = 16 << 10;
/// A reading ends after this many records, however fast the kernel writes more.
const MOST_RECORDS: usize = 200_000;

/// One line of the kernel's log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogLine {
    /// Its number since the node's boot.
    pub sequence: u64,
    /// When it was written, since the node's boot.
    pub since_boot: Duration,
    /// The line, `rbd: rbd0: write result -108`.
    pub text: String,
}

/// A point in the log: what is written after it can be read later.
#[derive(Debug)]
pub struct Mark(File);

impl LogLine {
    /// Whether the line comes from krbd or libceph.
    pub fn is_ours(&self) -> bool {
        self.text.starts_with("rbd: ") || self.text.starts_with("libceph: ")
    }
}

/// Remembers where the log ends now. Fails without the right to read it (root, or `dmesg_restrict`
/// 0).
pub fn mark(root: &Root) -> Result<Mark> {
    let mut mark = oldest(root)?;
    mark.0.seek(SeekFrom::End(0)).context("cannot go to the end of /dev/kmsg")?;
    Ok(mark)
}

/// Returns the point before the oldest line that the kernel still has.
pub fn oldest(root: &Root) -> Result<Mark> {
    let mut options = OpenOptions::new();
    options.read(true).custom_flags(libc::O_NONBLOCK);
    Ok(Mark(options.open(root.path("/dev/kmsg")).context("cannot open /dev/kmsg")?))
}

impl Mark {
    /// The lines of rbd and libceph that were written since the mark or the last call, oldest
    /// first.
    pub fn since(&mut self) -> Result<Vec<LogLine>> {
        let mut buffer = vec![0; LARGEST_RECORD];
        let mut text = Vec::new();
        for _ in 0..MOST_RECORDS {
            match self.0.read(&mut buffer) {
                Ok(0) => break,
                Ok(length) => text.extend_from_slice(&buffer[..length]),
                Err(e) if e.raw_os_error() == Some(EAGAIN) => break,
                // EPIPE: the kernel overwrote unread records. The next read continues with the
                // oldest one left.
                Err(e) if matches!(e.raw_os_error(), Some(EINTR | EPIPE)) => {}
                Err(e) => return Err(e).context("cannot read /dev/kmsg"),
            }
        }
        Ok(parse(&text).into_iter().filter(LogLine::is_ours).collect())
    }
}

/// Parses the kernel's own records from `/dev/kmsg` output. Records written by programs always have
/// a different facility and are skipped.
pub fn parse(bytes: &[u8]) -> Vec<LogLine> {
    bytes.split(|byte| *byte == b'\n').filter_map(record).collect()
}

/// Parses one record. Keys, which the kernel logs when debugging is enabled, are masked.
///
/// The format is `6,1234,98765432,-;text`: priority and facility, sequence, microseconds, flags and
/// optional fields, then the text. A continuation line (` DEVICE=b251:0`) starts with a space
/// instead of a number and yields `None`.
fn record(line: &[u8]) -> Option<LogLine> {
    let line = String::from_utf8_lossy(line);
    let (head, text) = line.split_once(';')?;
    let mut fields = head.split(',');
    let priority: u32 = fields.next()?.parse().ok()?;
    let sequence = fields.next()?.parse().ok()?;
    let since_boot = Duration::from_micros(fields.next()?.parse().ok()?);
    const KERNEL: u32 = 0;
    (priority >> 3 == KERNEL).then(|| LogLine {
        sequence,
        since_boot,
        text: masked(&unescaped(text)),
    })
}

/// The text with its `\xNN` undone where that gives printable text; control characters stay
/// escaped, so that no line can act on a terminal.
fn unescaped(text: &str) -> String {
    let mut parts = text.split("\\x");
    let mut bytes = parts.next().unwrap_or_default().as_bytes().to_vec();
    for part in parts {
        let code = part.get(..2).and_then(|hex| u8::from_str_radix(hex, 16).ok());
        match code.filter(|code| *code == b'\\' || *code >= 0x80) {
            Some(code) => bytes.extend([&[code], &part.as_bytes()[2..]].concat()),
            None => bytes.extend([b"\\x", part.as_bytes()].concat()),
        }
    }
    String::from_utf8_lossy(&bytes)
        .chars()
        .map(|c| if c.is_control() { char::REPLACEMENT_CHARACTER } else { c })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    fn texts(bytes: &[u8]) -> Vec<String> {
        parse(bytes).into_iter().map(|line| line.text).collect()
    }

    #[test]
    fn a_record_is_taken_apart() {
        let bytes =
            b"4,1234,98765432,-;rbd: rbd0: write result -108\n SUBSYSTEM=block\n DEVICE=b251:0\n";
        let expected = LogLine {
            sequence: 1234,
            since_boot: Duration::from_micros(98_765_432),
            text: "rbd: rbd0: write result -108".into(),
        };
        assert_eq!(parse(bytes), [expected]);
    }

    #[test]
    fn further_fields_and_a_semicolon_in_the_text_do_no_harm() {
        assert_eq!(texts(b"6,1,2,-,caller=T12;rbd: a;b\n"), ["rbd: a;b"]);
        for torn in ["", "6,1,2,-", "6,x,2,-;a", "6;a", "six,1,2,-;a", " ;6,1,2;a"] {
            assert!(texts(torn.as_bytes()).is_empty(), "{torn:?}");
        }
    }

    #[test]
    fn only_the_kernels_own_records_count() {
        // Facility 1 (8 and up) is what a program writes to /dev/kmsg.
        assert_eq!(texts(b"12,1,2,-;rbd: forged\n4,2,3,-;rbd: real\n"), ["rbd: real"]);
    }

    #[test]
    fn escapes_are_undone_but_never_into_control_characters() {
        for (escaped, expected) in [
            (r"a\x5cb", r"a\b"),
            (r"Gr\xc3\xb6\xc3\x9fe", "Größe"),
            (r"a\x1b[2J", r"a\x1b[2J"),
            (r"a\x0ab", r"a\x0ab"),
            (r"end\x4", r"end\x4"),
            (r"end\x", r"end\x"),
            (r"\xzz", r"\xzz"),
            (r"\x€", r"\x€"),
            (r"\xc2\x9b", "\u{fffd}"),
        ] {
            assert_eq!(unescaped(escaped), expected);
        }
    }

    #[test]
    fn only_what_came_after_the_mark_and_is_ours_is_read() {
        let dir = tempfile::tempdir().unwrap();
        let root = Root::new(dir.path());
        assert!(mark(&root).is_err());
        std::fs::create_dir(root.path("/dev")).unwrap();
        std::fs::write(root.path("/dev/kmsg"), "4,1,1,-;rbd: before\n").unwrap();
        let mut mark = mark(&root).unwrap();
        assert_eq!(mark.since().unwrap(), []);
        let mut log = OpenOptions::new().append(true).open(root.path("/dev/kmsg")).unwrap();
        let new = "4,2,2,-;rbd: after\n6,3,3,-;usb 1-1: new\n6,4,4,-;libceph: mon0 session lost\n";
        log.write_all(new.as_bytes()).unwrap();
        let lines: Vec<_> = mark.since().unwrap().into_iter().map(|line| line.text).collect();
        assert_eq!(lines, ["rbd: after", "libceph: mon0 session lost"]);
        assert_eq!(mark.since().unwrap(), []);
    }
}
