//! The state of deferred starts: the hook's notes, a person's request and the service's ledger.
//! All times are since boot.
//!
//! An upgrade can come in the middle of an outage, so each new field needs a default.

use crate::facts::boot::Starter;
use crate::facts::claims::DeviceMount;
use crate::flow::deferred_starts::attendance::{Attendance, PersonSign};
use crate::settings::LEAST_ALLOWED_DELAY;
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
    #[serde(default)]
    pub time: RequestTime,
}

/// The time that a person's command has.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestTime {
    /// When the person confirmed the request.
    pub begin: Duration,
    pub end: Duration,
    /// Whether `--deadline` has set the end. The guests may then be held up until that time.
    pub has_deadline: bool,
}

impl PersonRequest {
    /// When the guests' time begins anew. A request of release 0.4.0 only has [`Self::at`].
    pub fn begin(&self) -> Duration {
        self.time.begin.max(self.at)
    }
}

impl RequestTime {
    /// Returns for how long a guest of the request may be held up, given its setting.
    pub fn allowed_delay(self, by_settings: Duration) -> Duration {
        if self.has_deadline {
            by_settings.max(self.end.saturating_sub(self.begin))
        } else {
            by_settings
        }
    }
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
    #[serde(default)]
    pub attendance: Attendance,
    /// The time of the last [`PersonRequest`] whose episodes have been opened.
    #[serde(default)]
    pub last_request: Option<Duration>,
    /// If a person's command does the service's work, when it last did so.
    #[serde(default)]
    pub command_seen: Option<Duration>,
    /// When a guest was last left to a person, and when people were last told of such guests.
    #[serde(default)]
    pub last_left: Option<Duration>,
    #[serde(default)]
    pub last_told: Option<Duration>,
}

impl Ledger {
    pub fn starter_at(&self, begun: Duration) -> Option<Starter> {
        self.bulk_starts.iter().find(|(at, _)| *at == begun).map(|(_, starter)| *starter)
    }

    /// Opens a new episode for each guest that a person has asked for, but only once. The request
    /// is a sign of that person.
    pub fn open_episodes(&mut self, request: &PersonRequest) {
        if self.has_seen(request) {
            return;
        }
        self.last_request = Some(request.at);
        self.attendance.sign = Some(PersonSign::Command);
        let waiting = WaitingGuest {
            delay: StartDelay::ShortUntil(request.begin() + LEAST_ALLOWED_DELAY),
            ..WaitingGuest::new(request.at, String::new())
        };
        let entry = LedgerEntry {
            episode: request.at,
            by_person: true,
            request_time: request.time,
            state: EntryState::Waiting(waiting),
        };
        self.entries.extend(request.vmids.iter().map(|vmid| (*vmid, entry.clone())));
    }

    /// Records that no process looks after the guests any more.
    pub fn close(&mut self) {
        self.waiting_since = None;
        self.is_mailed = false;
        self.is_open = false;
        self.is_past_boot = true;
        self.command_seen = None;
    }

    /// Closes the ledger if a command has left it open. The caller must know that the command has
    /// ended. Unlike the service, it is never restarted, so the guests that it has not started wait
    /// for a person.
    pub fn close_after_command(&mut self) {
        if self.command_seen.is_none() {
            return;
        }
        for entry in self.entries.values_mut() {
            if let EntryState::Waiting(_) = entry.state {
                let close_reason = CloseReason::CommandEnded;
                entry.state = EntryState::Closed { close_reason, is_reported: true };
                (self.last_left, self.last_told) = (self.command_seen, self.command_seen);
            }
        }
        self.close();
    }

    /// Whether the guest was left to a person, or a command has not finished with it. The tasks
    /// show whether it has been started since.
    pub fn may_wait_for_person(&self, vmid: u32) -> bool {
        match self.entries.get(&vmid).map(|entry| &entry.state) {
            Some(EntryState::Closed { close_reason, .. }) => close_reason.waits_for_person(),
            Some(EntryState::Waiting(_)) => self.command_seen.is_some(),
            None => false,
        }
    }

    pub fn request_time(&self, vmid: u32) -> RequestTime {
        self.entries.get(&vmid).map_or_default(|entry| entry.request_time)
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
    /// Whether a person has asked for the start, and with how much time.
    pub by_person: bool,
    #[serde(default)]
    pub request_time: RequestTime,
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
    /// The allowed delay with which `delay` was counted.
    #[serde(default = "least_allowed_delay")]
    pub allowed_delay: Duration,
}

fn least_allowed_delay() -> Duration {
    LEAST_ALLOWED_DELAY
}

fn is_least_allowed_delay(delay: &Duration) -> bool {
    *delay == LEAST_ALLOWED_DELAY
}

/// For how long a guest has been held up, counted from its first deferral or failed start, or from
/// a person's request.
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

impl WaitingGuest {
    fn new(since: Duration, reason: String) -> Self {
        Self {
            disks: DiskState::Away(reason),
            since,
            asked: None,
            failures: 0,
            delay: StartDelay::Uncounted,
            allowed_delay: LEAST_ALLOWED_DELAY,
        }
    }
}

impl LedgerEntry {
    pub fn waiting(episode: Duration, reason: String) -> Self {
        let state = EntryState::Waiting(WaitingGuest::new(episode, reason));
        Self { episode, by_person: false, request_time: RequestTime::default(), state }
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
    /// It was held up for longer than this, and somebody has stepped in.
    LeftToPerson {
        #[serde(flatten)]
        sign: PersonSign,
        #[serde(default = "least_allowed_delay", skip_serializing_if = "is_least_allowed_delay")]
        after: Duration,
    },
    /// It was still waiting when `start --all --onboot` was ended or ran out of time.
    CommandEnded,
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

    /// Whether only a person may have the guest started.
    pub fn waits_for_person(&self) -> bool {
        matches!(self, Self::LeftToPerson { .. } | Self::CommandEnded)
    }

    /// Whether something else has the guest's place, so that its start might do harm.
    pub fn is_refusal(&self) -> bool {
        use CloseReason::{InUse, Mapped, Mounted, Rival, SharesDisk};
        matches!(self, SharesDisk(_) | Mapped(_) | Mounted { .. } | Rival(_) | InUse)
    }
}
