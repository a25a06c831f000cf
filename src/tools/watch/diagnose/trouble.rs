//! The problems that `watch` reports, and the events for their start and end.

use crate::rbd::findings::Code;
use crate::tools::watch::facts::RunningDisk;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fmt;

/// Identifies a problem across polls.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct TroubleKey {
    code: Code,
    subject: String,
}

impl TroubleKey {
    /// Creates a key from a code and a subject, which must stay the same while the problem lasts.
    pub fn new(code: Code, subject: impl Into<String>) -> Self {
        Self { code, subject: subject.into() }
    }

    /// Creates the key for a guest's disk. It omits the cluster's connection settings, which may
    /// change while the guest runs.
    pub fn disk(code: Code, disk: &RunningDisk) -> Self {
        Self::of_disk(code, disk.vmid, &disk.key, &disk.image.to_string())
    }

    pub fn paused(vmid: u32) -> Self {
        Self::new(Code::GuestPaused, vmid.to_string())
    }

    fn of_disk(code: Code, vmid: u32, disk: &str, image: &str) -> Self {
        Self::new(code, format!("{vmid} {disk} {image}"))
    }
}

impl fmt::Display for TroubleKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.code, self.subject)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trouble {
    pub code: Code,
    /// The affected guests that run on this node.
    pub guests: BTreeSet<u32>,
    pub disk: Option<String>,
    /// The device, `N` of `/dev/rbdN`.
    pub device: Option<u32>,
    /// The image, `pool/image`, where it is about one.
    pub image: Option<String>,
    pub storage: Option<String>,
    pub fsid: Option<String>,
    /// The Ceph client's address; for entries of the blocklist several, joined with commas.
    pub client: Option<String>,
    pub errno: Option<i32>,
    pub seen: String,
}

impl Trouble {
    /// Creates a problem with only a code and its evidence.
    pub fn new(code: Code, seen: impl Into<String>) -> Self {
        Self {
            code,
            guests: BTreeSet::new(),
            disk: None,
            device: None,
            image: None,
            storage: None,
            fsid: None,
            client: None,
            errno: None,
            seen: seen.into(),
        }
    }

    /// Returns [`TroubleKey::disk`] for a problem stored by an earlier release, or `None` if it
    /// uses another kind of key.
    pub fn disk_key(&self) -> Option<String> {
        let vmid = self.guests.first()?;
        let is_of_disk =
            matches!(self.code, Code::DiskDead | Code::UnlockedWrites | Code::WatchLost);
        let key = TroubleKey::of_disk(self.code, *vmid, self.disk.as_ref()?, self.image.as_ref()?);
        is_of_disk.then(|| key.to_string())
    }

    /// Attributes the problem to a guest's disk.
    #[must_use]
    pub fn of_disk(mut self, disk: &RunningDisk) -> Self {
        self.guests = [disk.vmid].into();
        self.disk = Some(disk.key.clone());
        self.image = Some(disk.image.to_string());
        self.storage = Some(disk.storage.clone());
        self
    }
}

/// The start or end of a problem.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TroubleEvent {
    /// Whether the problem has ended, as opposed to just begun.
    pub over: bool,
    pub trouble: Trouble,
}

/// Merges blocklist entries of one cluster that appeared or disappeared together. A ceph-mgr
/// failover leaves ten at once.
pub fn joined(events: Vec<TroubleEvent>) -> Vec<TroubleEvent> {
    let mut merged: Vec<TroubleEvent> = Vec::with_capacity(events.len());
    for event in events {
        let alike = |other: &&mut TroubleEvent| {
            event.trouble.code == Code::BlocklistEntry
                && other.trouble.code == Code::BlocklistEntry
                && (other.over, &other.trouble.fsid) == (event.over, &event.trouble.fsid)
        };
        match merged.iter_mut().find(alike) {
            Some(other) => {
                let join = |list: &mut String, more: &str| *list = format!("{list}, {more}");
                join(&mut other.trouble.seen, &event.trouble.seen);
                if let Some(list) = &mut other.trouble.client
                    && let Some(more) = &event.trouble.client
                {
                    join(list, more);
                }
            }
            None => merged.push(event),
        }
    }
    merged
}
