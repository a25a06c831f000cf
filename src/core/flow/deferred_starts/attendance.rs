//! Decides whether somebody has stepped in during an outage. No I/O.
//!
//! A person can take a waiting guest's place in more ways than any list could name. So the signs
//! are crude on purpose: they show that somebody was at work, and not what that person has done.

use crate::base::reading::{Failure, Reading};
use crate::facts::activity::{Activity, GuestOutline, Terminal, TerminalTimes, WebTask};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Input counts from this long after the login. Programs such as tmux ask their terminal questions
/// when they begin, and the answers are input too.
const LOGIN_QUESTIONS: Duration = Duration::from_secs(8);

/// The cluster's guests at the beginning of the outage. A guest whose config could not be read has
/// `None` until it can.
pub type GuestRecord = BTreeMap<u32, Option<GuestOutline>>;

/// What the service has seen in one outage.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attendance {
    /// When it first looked at the cluster, which it only does with quorum.
    pub since: Option<Duration>,
    pub record: Option<GuestRecord>,
    /// The tasks that had a date in the future at the first look, because a clock was wrong.
    pub misdated_tasks: BTreeSet<String>,
    /// From when input at a terminal counts: the boot, or in a later outage the service's start.
    #[serde(default)]
    pub input_since: Duration,
    /// The terminals at the last look, except those whose login had only just begun.
    #[serde(default)]
    pub terminals: BTreeMap<String, TerminalTimes>,
    /// The first sign of a person, or that person's command.
    pub sign: Option<PersonSign>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PersonSign {
    /// Somebody has typed in the terminal with this name below /dev.
    Terminal(String),
    WebTask {
        user: String,
        node: String,
    },
    NewGuest(u32),
    NewDrive {
        vmid: u32,
        key: String,
    },
    /// Somebody has run `start --all --onboot`.
    Command,
}

impl Attendance {
    /// Whether another look could still change anything.
    pub fn is_open(&self) -> bool {
        self.sign.is_none() || self.record.is_none()
    }

    /// Remembers what a look has found that ended at `now`. If no sign has been seen so far,
    /// returns why this look may have missed one.
    pub fn add_look(&mut self, activity: &Activity, now: Duration) -> Option<Failure> {
        if self.since.is_none() {
            self.since = Some(now);
            let tasks = activity.web_tasks.known().into_iter().flatten();
            let misdated = tasks.filter(|task| task.begun >= now);
            self.misdated_tasks = misdated.map(|task| task.upid.clone()).collect();
        }
        let answers = [
            activity.terminals.get().map(|terminals| self.new_input(terminals, now)),
            activity.web_tasks.get().map(|tasks| self.new_task(tasks)),
            activity.guests.get().and_then(|guests| self.compare_with_record(guests)),
        ];
        let mut failure = None;
        for answer in answers {
            match answer {
                Ok(sign) => self.sign = self.sign.take().or(sign),
                Err(unread) => failure = Some(unread.clone()),
            }
        }
        if self.sign.is_some() { None } else { failure }
    }

    /// Like [`Self::add_look`], while the cluster cannot be read yet.
    pub fn add_terminals(&mut self, terminals: &[Terminal], now: Duration) {
        let sign = self.new_input(terminals, now);
        self.sign = self.sign.take().or(sign);
    }

    /// Remembers the terminals, and returns one in which somebody has typed.
    fn new_input(&mut self, terminals: &[Terminal], now: Duration) -> Option<PersonSign> {
        let mut sign = None;
        let mut seen = BTreeMap::new();
        for terminal in terminals {
            if now < terminal.times.login + LOGIN_QUESTIONS {
                continue;
            }
            if self.has_input(terminal, now) {
                sign.get_or_insert(PersonSign::Terminal(terminal.name.clone()));
            }
            seen.insert(terminal.name.clone(), terminal.times);
        }
        self.terminals = seen;
        sign
    }

    /// Whether the terminal has had input that counts.
    ///
    /// A step of the clock does not move the access time, so a terminal that is known is only
    /// compared with itself. A new one has to be judged by the clock. Its access time is then
    /// measured against both the login and the device, since a step misleads only one of the two.
    fn has_input(&self, terminal: &Terminal, now: Duration) -> bool {
        let TerminalTimes { login, changed, accessed } = terminal.times;
        // The next login gets the same number in /dev/pts.
        if let Some(known) = self.terminals.get(&terminal.name)
            && (known.login, known.changed) == (login, changed)
        {
            return accessed != known.accessed;
        }
        let earliest = self.input_since.max(login + LOGIN_QUESTIONS);
        (earliest..=now).contains(&terminal.last_input) && accessed >= changed + LOGIN_QUESTIONS
    }

    fn new_task(&self, tasks: &[WebTask]) -> Option<PersonSign> {
        for WebTask { upid, user, node, begun } in tasks {
            if Some(*begun) >= self.since && !self.misdated_tasks.contains(upid) {
                return Some(PersonSign::WebTask { user: user.clone(), node: node.clone() });
            }
        }
        None
    }

    /// Makes or completes the record, and returns a guest or a drive that is not in it.
    fn compare_with_record<'a>(
        &mut self,
        guests: &'a BTreeMap<u32, Reading<GuestOutline>>,
    ) -> Result<Option<PersonSign>, &'a Failure> {
        let record = self.record.get_or_insert_with(|| {
            guests.iter().map(|(vmid, guest)| (*vmid, guest.known().cloned())).collect()
        });
        let mut answer = Ok(None);
        for (&vmid, guest) in guests {
            let Some(recorded) = record.get_mut(&vmid) else {
                return Ok(Some(PersonSign::NewGuest(vmid)));
            };
            match guest.get() {
                Ok(guest) => {
                    let recorded = recorded.get_or_insert_with(|| guest.clone());
                    if let Some(drive) = guest.new_drive(recorded) {
                        return Ok(Some(PersonSign::NewDrive { vmid, key: drive.key.clone() }));
                    }
                }
                Err(failure) => answer = Err(failure),
            }
        }
        answer
    }
}
