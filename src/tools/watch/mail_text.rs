//! Formats the mails of `watch`, and the short mails about deferred starts.

use crate::base::dates::shown;
use crate::base::plain::plain;
use crate::rbd::findings::Code;
use crate::report::mail::{with_headers, wrapped};
use crate::tools::watch::diagnose::mail::MailRecord;
use crate::tools::watch::report::{about, guests, remedy};
use std::collections::{BTreeMap, BTreeSet};

/// The maximum number of guests named for one problem in a subject.
const MAX_GUESTS_IN_SUBJECT: usize = 5;

/// Formats a mail about new and resolved problems, with headers for `sendmail -t`. `boot` is the
/// status line of the guests that have been waiting for Ceph since boot.
pub fn mail_text(node: &str, to: &str, records: &[MailRecord], boot: Option<&str>) -> String {
    let mut parts: BTreeMap<(bool, Code), Vec<&MailRecord>> = BTreeMap::new();
    for record in records {
        parts.entry((record.over.is_some(), record.trouble.code)).or_default().push(record);
    }
    let subject: Vec<String> =
        parts.iter().map(|((over, code), part)| headline(*over, *code, part)).collect();
    let boot = boot.map(|line| wrapped("", &format!("{line}.")));
    let parts = parts.iter().map(|((over, code), part)| section(*over, *code, part));
    let body: Vec<String> = boot.into_iter().chain(parts).collect();
    let log = "journalctl -t rbd-preflight";
    with_headers(node, to, &subject.join("; "), &body.join("\n"), log)
}

/// `disk is dead (guests 516, 517)`.
fn headline(over: bool, code: Code, part: &[&MailRecord]) -> String {
    let all = guests_of(part);
    let named = guests(&all.iter().copied().take(MAX_GUESTS_IN_SUBJECT).collect()).map(|named| {
        let more = all.len().saturating_sub(MAX_GUESTS_IN_SUBJECT);
        if more > 0 { format!(" ({named} and {more} more)") } else { format!(" ({named})") }
    });
    let over = if over { "over: " } else { "" };
    format!("{over}{}{}", code.alarm().headline, named.unwrap_or_default())
}

fn guests_of(part: &[&MailRecord]) -> BTreeSet<u32> {
    part.iter().flat_map(|record| &record.trouble.guests).copied().collect()
}

/// Formats one problem: what happened, what to do, and which guests and disks are affected.
fn section(over: bool, code: Code, part: &[&MailRecord]) -> String {
    let mut text = match over {
        true => wrapped("It is over:    ", code.alarm().over),
        false => {
            wrapped("What happened: ", code.alarm().meaning)
                + &wrapped("To do:         ", &remedy(code, &guests_of(part)))
        }
    };
    for MailRecord { trouble, since, over, anew, .. } in part {
        let about = about(trouble, over.is_some());
        let comma = if about.is_empty() { "" } else { ", " };
        let again = if *anew && over.is_none() { "again " } else { "" };
        let since = shown(over.unwrap_or(*since));
        text += "\n";
        text += &wrapped("  ", &format!("{about}{comma}{again}since {since}"));
        if over.is_none() {
            text += &wrapped("  ", &plain(&trouble.seen));
        }
    }
    text
}
