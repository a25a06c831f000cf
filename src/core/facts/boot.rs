//! The inputs for deciding deferred starts: systemd units, tasks and guests. All times are measured
//! from boot.

use crate::base::reading::Failure;
use crate::facts::claims::Claims;
use crate::facts::pve::task::is_turned_away;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

/// The state of systemd's units and of the cluster's quorum.
#[derive(Debug, Clone, Copy)]
pub struct Units {
    pub has_quorum: bool,
    pub is_shutting_down: bool,
    /// Whether the boot's "Start all" (`pve-guests.service`) is queued or running.
    pub is_booting: bool,
    /// Whether the unit of our bulk start is active. When stopped, it outlives its task.
    pub has_bulk_start: bool,
}

/// A task of Proxmox VE.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaskFacts {
    pub kind: TaskKind,
    pub begun: Duration,
    pub status: TaskStatus,
}

impl TaskFacts {
    /// Whether it is a start of this guest that may have launched a process.
    pub fn may_have_launched(&self, vmid: u32) -> bool {
        self.kind == TaskKind::Start(vmid) && !self.status.is_turned_away()
    }

    /// Whether it is a bulk start that may still start guests. A stop does not end one at once: it
    /// logs the signal, and continues with the next guest until it is killed five seconds later.
    pub fn may_start_guests(&self) -> bool {
        match (self.kind, &self.status) {
            (TaskKind::BulkStart(_), TaskStatus::Running) => true,
            (TaskKind::BulkStart(caller), TaskStatus::Stopped) => caller.is_some(),
            _ => false,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TaskKind {
    /// `startall`. The caller is known for as long as the task's worker is alive.
    BulkStart(Option<Starter>),
    Start(u32),
    /// A task that stops a guest, or replaces it by a restore or a rollback.
    Stop(u32),
    Backup,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TaskStatus {
    Running,
    Done,
    /// It ended with this error.
    Failed(String),
    /// The task was stopped or killed.
    Stopped,
}

impl TaskStatus {
    /// Whether a start with this status has ended before it launched anything.
    pub fn is_turned_away(&self) -> bool {
        matches!(self, Self::Failed(error) if is_turned_away(error))
    }
}

/// A guest of this node.
#[derive(Debug, Clone, Default)]
pub struct GuestFacts {
    /// `startup: order`; `u32::MAX` without one.
    pub order: u32,
    pub is_on_ceph: bool,
    /// The Ceph cluster of each storage that it has a disk on. The same text means the same
    /// cluster.
    pub clusters: BTreeMap<String, String>,
    /// Whether it starts at boot, or HA is asked to run it.
    pub starts_unattended: bool,
    /// Whether it starts unattended, and the settings do not say `mode: off`.
    pub should_run: bool,
    /// Whether `late_start` is more than 0 for it, and its mode lets the tool act.
    pub may_be_deferred: bool,
    /// That setting, unless its config could not be read.
    pub leave_to_person_after: Option<Duration>,
    /// `None` if HA does not manage it.
    pub ha: Option<HaState>,
    pub lock: Option<ConfigLock>,
    /// Whether its process is running. QEMU also runs, paused, during the backup of a stopped VM.
    pub has_process: bool,
    /// The number of a device mapped from one of its disks by something other than Proxmox VE.
    pub mapped: Option<u32>,
    /// The other guests of the cluster that reference one of its disks on Ceph.
    pub sharers: Vec<DiskSharer>,
    pub claims: Claims,
    /// Why its config could not be read. It then counts as locked, and has no claims.
    pub unread: Option<Failure>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HaState {
    /// HA runs the guest, or is going to try.
    Active,
    /// State `error`.
    GaveUp,
    /// HA is disarmed, and starts nothing.
    Frozen,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConfigLock {
    /// A bulk start removes it, unless a backup is running.
    Backup,
    /// Any other lock that prevents a start, or a config that cannot be read.
    Other,
}

#[derive(Debug, Clone, Copy)]
pub struct DiskSharer {
    pub vmid: u32,
    /// Whether it starts at boot, or HA is asked to run it.
    pub starts_unattended: bool,
    /// Whether it is running on this node. If it runs on another node, its watch reveals that.
    pub runs: bool,
    /// When its config was last written, zero if before the boot. `None` if it is an old copy: the
    /// guest that it shares the disk with has started since.
    pub written: Option<Duration>,
}

/// The person or program that has Proxmox VE start a guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum Starter {
    /// An administrator, by the command line or the web interface.
    #[default]
    Person,
    /// The start of all guests at boot, which holds the later ones up until this one has ended.
    Boot,
    /// Proxmox VE, asked by our service for a start that was deferred at boot.
    Deferred,
    /// The HA manager, a backup, or a guest's own reboot. No user is present to retry.
    Program,
}

impl std::fmt::Display for Starter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Person => "a person",
            Self::Boot => "the bulk start at boot",
            Self::Deferred => "the service for deferred starts",
            Self::Program => "a program (HA, a backup or a reboot)",
        })
    }
}
