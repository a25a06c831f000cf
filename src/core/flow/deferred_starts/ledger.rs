//! The state of deferred starts: the hook's notes, a person's request and the service's ledger.
//! All times are since boot.

use crate::facts::boot::Starter;
use crate::facts::claims::DeviceMount;
use crate::flow::deferred_starts::attendance::{Attendance, PersonSign};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The hook has found that a guest has to wait. Only the hook writes notes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HookNote {
    /// A later time than [`LedgerEntry::episode`] opens a new episode.
    pub episode: Duration,
    /// When the hook wrote it.
    pub at: Duration,
    pub reason: String,
    /// The storages whose disks the hook has found not to be ready.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub storages: BTreeSet<String>,
    /// Whether the guest has its own hookscript, which this start has not run.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_before_script: bool,
}

/// A person has asked for these guests with `start --all --onboot`. Only that command writes it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PersonRequest {
    /// When the command read the node.
    pub at: Duration,
    pub vmids: Vec<u32>,
}

/// What the service knows. Only the service writes it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ledger {
    pub entries: BTreeMap<u32, LedgerEntry>,
    /// Whether the service has started and not finished normally. If it is not running then, it is
    /// restarting or an administrator has stopped it.
    pub is_open: bool,
    /// Whether the service has finished handling the boot. After that, only HA and users add
    /// guests.
    pub is_past_boot: bool,
    /// Whether systemd has been seen to be done with the boot's "Start all".
    pub is_start_all_over: bool,
    /// When the service last asked for a bulk start.
    pub asked: Option<Duration>,
    /// Who asked for each bulk start, by the time at which its task began. The task's cgroup only
    /// says so while it runs.
    pub bulk_starts: Vec<(Duration, Starter)>,
    /// Since when guests have been waiting, and whether root got a mail about it.
    pub waiting_since: Option<Duration>,
    pub is_mailed: bool,
    /// The mounts of each guest's devices from before it began to wait, such as those of fstab.
    pub earlier_mounts: BTreeMap<u32, Vec<DeviceMount>>,
    #[serde(default)]
    pub attendance: Attendance,
    /// The time of the last [`PersonRequest`] whose episodes have been opened.
    #[serde(default)]
    pub last_request: Option<Duration>,
}

impl Ledger {
    pub fn starter_at(&self, begun: Duration) -> Option<Starter> {
        self.bulk_starts.iter().find(|(at, _)| *at == begun).map(|(_, starter)| *starter)
    }

    /// Opens a new episode for each guest that a person has asked for, but only once.
    pub fn open_episodes(&mut self, request: &PersonRequest) {
        if self.has_seen(request) {
            return;
        }
        self.last_request = Some(request.at);
        let waiting = LedgerEntry::waiting(request.at, String::new());
        let entry = LedgerEntry { by_person: true, ..waiting };
        self.entries.extend(request.vmids.iter().map(|vmid| (*vmid, entry.clone())));
    }

    fn has_seen(&self, request: &PersonRequest) -> bool {
        self.last_request >= Some(request.at)
    }

    /// Returns what has come of each guest of a request, or `None` while any of them still waits.
    pub fn outcomes(&self, request: &PersonRequest) -> Option<Vec<(u32, CloseReason)>> {
        if !self.has_seen(request) {
            return None;
        }
        let mut outcomes = Vec::new();
        for (&vmid, entry) in self.entries.iter().filter(|it| request.vmids.contains(it.0)) {
            let EntryState::Closed { close_reason, .. } = &entry.state else { return None };
            outcomes.push((vmid, close_reason.clone()));
        }
        Some(outcomes)
    }
}

/// A guest's state in one episode (one request to start it): first waiting, then closed for good.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LedgerEntry {
    /// When the episode began: at boot, with `start --all --onboot`, or with an HA start whose
    /// disks were unavailable. Earlier user actions do not count as objections.
    pub episode: Duration,
    /// Whether a person has asked for the start, so that it is never left to one.
    pub by_person: bool,
    pub state: EntryState,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum EntryState {
    Waiting(WaitingGuest),
    Closed {
        #[serde(rename = "closure")]
        close_reason: CloseReason,
        is_reported: bool,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WaitingGuest {
    pub disks: DiskState,
    /// Since when the disks have been in that state. After a try, when the next one is due.
    pub since: Duration,
    /// When the service asked for the try that is under way.
    pub asked: Option<Duration>,
    /// How many tries have failed for another reason than Ceph.
    pub failures: u32,
    #[serde(default)]
    pub delay: StartDelay,
}

/// For how long a guest has been held up, counted from its first deferral or failed start.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum StartDelay {
    /// The service has not counted yet.
    #[default]
    Uncounted,
    /// The delay becomes long if the guest is held up at this time or later.
    ShortUntil(Duration),
    /// The guest starts only if nobody has stepped in.
    Long,
}

impl LedgerEntry {
    pub fn waiting(episode: Duration, reason: String) -> Self {
        let waiting = WaitingGuest {
            disks: DiskState::Away(reason),
            since: episode,
            asked: None,
            failures: 0,
            delay: StartDelay::Uncounted,
        };
        Self { episode, by_person: false, state: EntryState::Waiting(waiting) }
    }
}

/// What a check says about a guest's disks, with the reason in words.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum DiskState {
    /// There is nothing to wait for. That includes disks that could not be checked, and faults that
    /// do not pass by themselves: the start reports those.
    Ready,
    /// Ceph is not serving the disks.
    Away(String),
    /// Another client has one of them open. It may have died in the power cut.
    InUse(String),
}

impl DiskState {
    pub fn is_away(&self) -> bool {
        matches!(self, Self::Away(_))
    }

    /// Returns why the disks are not ready, or `None` if they are.
    pub fn reason(&self) -> Option<&str> {
        match self {
            Self::Ready => None,
            Self::Away(reason) | Self::InUse(reason) => Some(reason),
        }
    }
}

/// The reason why the service does not start a guest, or has stopped trying.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CloseReason {
    HasRun,
    /// It was removed, or moved to another node.
    Gone,
    /// Its config, HA's config or the settings no longer ask for the start.
    Unwanted,
    /// Somebody stopped it, restored it or rolled it back.
    GuestStopped,
    StartStopped,
    BulkStartStopped,
    /// The config of this other guest names one of its disks.
    SharesDisk(u32),
    /// Somebody has mapped one of its disks, at the device with this number.
    Mapped(u32),
    /// Somebody has mounted one of its devices, or else uses it as swap space.
    Mounted {
        device: String,
        directory: Option<String>,
    },
    /// This other guest has one of its PCI devices, and its own hookscript might shut that down.
    Rival(u32),
    /// It was held up for long, and somebody has stepped in.
    LeftToPerson(PersonSign),
    InUse,
    /// Its last try failed, with this error of Proxmox VE.
    Failed(Option<String>),
    /// `late_start` has expired.
    TimedOut,
}

impl CloseReason {
    /// Whether the guest is down without a user having asked for that for this particular guest.
    pub fn needs_attention(&self) -> bool {
        use CloseReason::{Gone, GuestStopped, HasRun, StartStopped, Unwanted};
        !matches!(self, HasRun | Gone | Unwanted | GuestStopped | StartStopped)
    }

    /// Whether something else has the guest's place, so that its start might do harm.
    pub fn is_refusal(&self) -> bool {
        use CloseReason::{InUse, Mapped, Mounted, Rival, SharesDisk};
        matches!(self, SharesDisk(_) | Mapped(_) | Mounted { .. } | Rival(_) | InUse)
    }
}
