//! Decides which problems are mailed, and when. A problem that needs an administrator is mailed
//! once each time it occurs.

use crate::rbd::findings::{Code, Severity};
use crate::tools::watch::diagnose::trouble::{Trouble, TroubleKey};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How long a problem must last before it is mailed, in seconds. Many clear up sooner.
const MAIL_DELAY_SECS: u64 = 60;
/// A problem that has lasted this many seconds is added to a mail that goes out anyway, because one
/// cause rarely hits all guests at the same moment.
const BATCH_AFTER_SECS: u64 = 30;
/// Seconds between two mails.
const MAIL_INTERVAL_SECS: u64 = 60;
/// Seconds until a mail that could not be handed over is tried again.
const RETRY: u64 = 5 * 60;
/// How long an intermittent problem must be absent to count as resolved, in seconds.
const FLAP_QUIET_SECS: u64 = 10 * 60;

/// Sent and pending notifications. Every `now` is a Unix time, because this state survives a
/// reboot.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Mails {
    /// When a mail was last handed over, or that was tried.
    last: u64,
    /// Each trouble that was mailed or is to be, by its key.
    troubles: BTreeMap<String, MailRecord>,
    /// The mail that is still to be handed over.
    waiting: Option<String>,
    /// Whether the failure to send mail has been logged.
    complained: bool,
}

/// A trouble, from when it begins until its end is mailed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MailRecord {
    /// The trouble as it was mailed, or as it is known now.
    pub trouble: Trouble,
    /// When it began.
    pub since: u64,
    /// When it ended.
    pub over: Option<u64>,
    /// Whether its onset has been mailed.
    mailed: bool,
    /// It was mailed, ended, and has begun anew before its end was mailed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub anew: bool,
    /// This run of the watcher has seen it.
    #[serde(skip)]
    seen: bool,
}

impl MailRecord {
    fn new(trouble: &Trouble, since: u64) -> Self {
        Self { trouble: trouble.clone(), since, over: None, mailed: false, anew: false, seen: true }
    }

    /// Returns when the next mail about it is due, or `None` if the last one is still accurate.
    fn due(&self) -> Option<u64> {
        match self.over {
            None => (!self.mailed).then_some(self.since + MAIL_DELAY_SECS),
            Some(over) => self.is_owed_its_end().then_some(over + calm(self.trouble.code)),
        }
    }

    /// Whether its onset was mailed but its resolution was not.
    fn is_owed_its_end(&self) -> bool {
        self.mailed || self.anew
    }

    /// Records that the problem is present now.
    fn stands(&mut self, now: u64, trouble: &Trouble) {
        self.seen = true;
        if let Some(over) = self.over.take() {
            let ended = now.saturating_sub(over);
            if self.is_owed_its_end() {
                // It was fixed by hand, so the recurrence needs attention again.
                if !is_intermittent(trouble.code) {
                    (self.since, self.mailed, self.anew) = (now, false, true);
                }
            } else if ended >= MAIL_DELAY_SECS {
                self.since = now;
            }
        }
        if !self.mailed {
            // The cause is often known a little later.
            self.trouble = trouble.clone();
        }
    }
}

/// Whether a problem can clear and recur by itself, and so counts as one incident. Any other ends
/// only because an administrator has dealt with it.
fn is_intermittent(code: Code) -> bool {
    matches!(
        code,
        Code::IoErrors
            | Code::WatchLost
            | Code::ClusterSilent
            | Code::PveUnreadable
            | Code::CannotLook
    )
}

/// How long a trouble must be gone until that is mailed, in seconds.
fn calm(code: Code) -> u64 {
    if is_intermittent(code) { FLAP_QUIET_SECS } else { MAIL_DELAY_SECS }
}

impl Mails {
    /// Records problems that have ended, even if they have recurred since.
    pub fn take_ended(&mut self, now: u64, ended: &[TroubleKey]) {
        for key in ended {
            if let Some(record) = self.troubles.get_mut(&key.to_string()) {
                record.over.get_or_insert(now);
            }
        }
    }

    /// Records the current problems. `all_known` means that everything could be checked, so a
    /// problem mailed by an earlier run of the watcher is resolved if it is absent.
    pub fn take(&mut self, now: u64, wrong: &BTreeMap<TroubleKey, Trouble>, all_known: bool) {
        let guests = |code: Code| -> BTreeSet<u32> {
            let troubles = wrong.values().filter(|trouble| trouble.code == code);
            troubles.flat_map(|trouble| trouble.guests.iter().copied()).collect()
        };
        let paused = guests(Code::GuestPaused);
        let dead = guests(Code::DiskDead);
        let is_news = |trouble: &Trouble| is_news(trouble, &paused, &dead);
        for record in self.troubles.values_mut() {
            // The clock may have been set back.
            record.since = record.since.min(now);
            record.over = record.over.map(|over| over.min(now));
            if record.anew && !is_news(&record.trouble) {
                // Its cause is mailed instead. Its resolution is mailed as that of the first
                // occurrence.
                (record.mailed, record.anew) = (true, false);
            }
        }
        let (followers, troubles): (BTreeMap<_, _>, _) = std::mem::take(&mut self.troubles)
            .into_iter()
            .partition(|(_, record)| !record.mailed && !is_news(&record.trouble));
        self.troubles = troubles;
        let wrong: BTreeMap<String, &Trouble> =
            wrong.iter().map(|(key, trouble)| (key.to_string(), trouble)).collect();
        for (key, trouble) in &wrong {
            if let Some(record) = self.troubles.get_mut(key) {
                record.stands(now, trouble);
            } else if is_news(trouble) {
                // A request fails shortly before the pause or the dead client is noticed. The
                // problem dates from that failure.
                let before = followers
                    .values()
                    .filter(|other| !other.trouble.guests.is_disjoint(&trouble.guests));
                let since = before.map(|other| other.since).min().unwrap_or(now);
                self.troubles.insert(key.clone(), MailRecord::new(trouble, since));
            }
        }
        for (_, record) in self.troubles.iter_mut().filter(|(key, _)| !wrong.contains_key(*key)) {
            let is_known = record.seen || all_known || !record.is_owed_its_end();
            record.over = record.over.or(Some(now)).filter(|_| is_known);
        }
        // One that ended before it was mailed may come back at once.
        self.troubles.retain(|_, record| {
            record.due().is_some()
                || record.over.is_none_or(|over| now.saturating_sub(over) < MAIL_DELAY_SECS)
        });
    }

    /// Returns the mail to send now, if any. `write` composes it from the new and resolved
    /// problems.
    pub fn next(&mut self, now: u64, write: impl FnOnce(&[MailRecord]) -> String) -> Option<&str> {
        // The clock may have been set back.
        if now.abs_diff(self.last) < self.pause() {
            return None;
        }
        let due = |record: &MailRecord, by| record.due().is_some_and(|due| due <= by);
        if self.waiting.is_none() && self.troubles.values().any(|record| due(record, now)) {
            let (news, rest): (BTreeMap<_, _>, _) = std::mem::take(&mut self.troubles)
                .into_iter()
                .partition(|(_, record)| due(record, now + MAIL_DELAY_SECS - BATCH_AFTER_SECS));
            self.troubles = rest;
            self.waiting = Some(write(&news.values().cloned().collect::<Vec<_>>()));
            let begun = news.into_iter().filter(|(_, record)| record.over.is_none());
            self.troubles
                .extend(begun.map(|(key, record)| {
                    (key, MailRecord { mailed: true, anew: false, ..record })
                }));
        }
        if self.waiting.is_some() {
            self.last = now;
        }
        self.waiting.as_deref()
    }

    /// How long it is until a mail is due, if one will be.
    pub fn wait(&self, now: u64) -> Option<Duration> {
        // A mail that could not be sent is no reason to wake up early.
        let due = self
            .troubles
            .values()
            .filter_map(MailRecord::due)
            .min()
            .filter(|_| !self.complained)?;
        Some(Duration::from_secs(due.max(self.last + self.pause()).saturating_sub(now)))
    }

    /// Seconds from one mail to the next.
    fn pause(&self) -> u64 {
        if self.waiting.is_some() { RETRY } else { MAIL_INTERVAL_SECS }
    }

    pub fn sent(&mut self) {
        (self.waiting, self.complained) = (None, false);
    }

    /// Migrates records stored by an earlier run, whose disk keys may include the cluster's
    /// connection details.
    pub fn recalled(mut self) -> Self {
        let records = std::mem::take(&mut self.troubles).into_iter();
        self.troubles = records
            .map(|(key, record)| (record.trouble.disk_key().unwrap_or(key), record))
            .collect();
        self
    }

    /// Records that sending failed. Returns whether to log that, which happens once until sending
    /// works again.
    pub fn failed(&mut self) -> bool {
        !std::mem::replace(&mut self.complained, true)
    }
}

/// Whether a problem deserves its own mention: it needs action, and is not just a side effect of a
/// paused guest or a dead disk.
fn is_news(trouble: &Trouble, paused: &BTreeSet<u32>, dead: &BTreeSet<u32>) -> bool {
    let guests = &trouble.guests;
    let follows = match trouble.code {
        Code::ClientDead | Code::IoErrors => guests.is_subset(dead) || guests.is_subset(paused),
        Code::DiskDead => guests.is_subset(paused),
        _ => false,
    };
    trouble.code.severity() > Severity::Note && (guests.is_empty() || !follows)
}
