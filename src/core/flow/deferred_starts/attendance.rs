//! Decides whether somebody has stepped in during an outage. No I/O.
//!
//! A person can take a waiting guest's place in more ways than any list could name. So the signs
//! are crude on purpose: they show that somebody was at work, and not what that person has done.

use crate::base::reading::{Failure, Reading};
use crate::facts::activity::{Activity, GuestOutline, WebTask};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The cluster's guests at the beginning of the outage. A guest whose config could not be read has
/// `None` until it can.
pub type GuestRecord = BTreeMap<u32, Option<GuestOutline>>;

/// What the service has seen since it began, or at boot since the node got quorum.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attendance {
    /// When it first looked.
    pub since: Option<Duration>,
    pub record: Option<GuestRecord>,
    /// The tasks that had a date in the future at the first look, because a clock was wrong.
    pub misdated_tasks: BTreeSet<String>,
    /// The first sign of a person.
    pub sign: Option<PersonSign>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum PersonSign {
    /// The terminal with this name below /dev was open on this node.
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
            activity.terminals.get().map(|open| open.first().cloned().map(PersonSign::Terminal)),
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
