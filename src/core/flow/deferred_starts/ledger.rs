//! The state of deferred starts: the hook's notes and the service's ledger. All times are since
//! boot.

use crate::facts::boot::Starter;
use crate::facts::claims::DeviceMount;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

/// The hook has found that a guest has to wait. Only the hook writes notes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HookNote {
    /// A later time than [`LedgerEntry::episode`] opens a new episode.
    pub episode: Duration,
    /// When the hook wrote it.
    pub at: Duration,
    pub reason: String,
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
    #[serde(default)]
    pub earlier_mounts: BTreeMap<u32, Vec<DeviceMount>>,
}

impl Ledger {
    pub fn starter_at(&self, begun: Duration) -> Option<Starter> {
        self.bulk_starts.iter().find(|(at, _)| *at == begun).map(|(_, starter)| *starter)
    }

    /// Opens a new episode for the guests that a person has asked for at that time.
    pub fn open_episodes(&mut self, vmids: &[u32], at: Duration) {
        let entry = LedgerEntry { by_person: true, ..LedgerEntry::waiting(at, String::new()) };
        self.entries.extend(vmids.iter().map(|vmid| (*vmid, entry.clone())));
    }
}

/// A guest's state in one episode (one request to start it): first waiting, then closed for good.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LedgerEntry {
    /// When the episode began: at boot, with `start --all --onboot`, or with an HA start whose
    /// disks were unavailable. Earlier user actions do not count as objections.
    pub episode: Duration,
    /// Whether a person opened the episode, so that the guest does not wait for its turn.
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
}

impl LedgerEntry {
    pub fn waiting(episode: Duration, reason: String) -> Self {
        let disks = DiskState::Away(reason);
        let state =
            EntryState::Waiting(WaitingGuest { disks, since: episode, asked: None, failures: 0 });
        Self { episode, by_person: false, state }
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
    /// Somebody has started this other guest, which its own hookscript might shut down.
    Rival(u32),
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
}
