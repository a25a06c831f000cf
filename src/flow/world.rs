//! All that the hook and the service can do to the outside. Every call blocks, and other processes
//! run between any two calls. All times are since the boot.

use super::ledger::{Closure, DiskState, HookNote, Ledger, Starter};
use anyhow::Result;
use std::collections::BTreeMap;
use std::time::Duration;

/// The node's files. Reading them changes nothing.
pub trait NodeReader {
    /// The tasks of this boot that start, stop or back up guests, the oldest first.
    fn tasks(&self) -> Vec<TaskFacts>;
    fn notes(&self) -> Result<BTreeMap<u32, HookNote>>;
    /// All guests of this node. An empty /etc/pve is an error.
    fn guests(&self) -> Result<BTreeMap<u32, GuestFacts>>;
    fn ledger(&self) -> Result<Ledger>;
    fn service_runs(&self) -> bool;
}

pub trait World {
    fn now(&self) -> Duration;
    fn sleep(&self, time: Duration);
    fn node(&self) -> &impl NodeReader;
    fn units(&self) -> Result<Units>;
    /// Asks Ceph, and gives it `check_deadline` to answer. This is the slow call.
    fn check_disks(&self, vmids: &[u32]) -> BTreeMap<u32, DiskState>;

    fn write_note(&self, vmid: u32, note: &HookNote) -> Result<()>;
    fn write_ledger(&self, ledger: &Ledger) -> Result<()>;
    /// Has systemd start the service, if it is enabled and does not run.
    fn start_service(&self) -> Result<()>;
    /// Asks Proxmox VE for a bulk start, and does not wait for it.
    fn start_guests(&self, vmids: &[u32]) -> Result<()>;
    /// Asks HA to try a guest again that it has given up, and does not wait for it. From now on the
    /// guest reads as [`HaState::Active`], until HA gives it up again.
    fn hand_back_to_ha(&self, vmid: u32);
    fn report(&self, event: FlowEvent<'_>);
}

/// What systemd and the cluster say.
#[derive(Debug, Clone, Copy)]
pub struct Units {
    pub has_quorum: bool,
    pub is_shutting_down: bool,
    /// Whether the boot's "Start all" (`pve-guests.service`) is queued or running.
    pub is_booting: bool,
    /// Whether the unit of our bulk start is active. After a stop it outlives its task.
    pub has_bulk_start: bool,
}

/// A task of Proxmox VE.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaskFacts {
    pub kind: TaskKind,
    pub begun: Duration,
    pub status: TaskStatus,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TaskKind {
    /// `startall`. Who asked for it can only be read while it runs.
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
    /// Somebody stopped it, or it was killed.
    Stopped,
}

/// A guest of this node.
#[derive(Debug, Clone, Default)]
pub struct GuestFacts {
    /// `startup: order`; `u32::MAX` without one.
    pub order: u32,
    pub is_on_ceph: bool,
    /// Whether it starts at boot or HA is asked to run it, and the settings do not say `mode: off`.
    pub should_run: bool,
    /// Whether `late_start` is more than 0 for it.
    pub may_be_deferred: bool,
    /// `None` if HA does not manage it.
    pub ha: Option<HaState>,
    pub lock: Option<ConfigLock>,
    /// Whether its process runs. QEMU also does, paused, for the backup of a stopped VM.
    pub has_process: bool,
    /// The number of a device that somebody other than Proxmox VE has mapped from one of its disks.
    pub mapped: Option<u32>,
    /// The guests that name one of its disks, and start neither at boot nor by HA.
    pub sharers: Vec<DiskSharer>,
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
    /// Whether it runs on this node. On another node, its watch shows that.
    pub runs: bool,
    /// When its config was last written, zero if before the boot. `None` if it is an old copy: the
    /// guest that it shares the disk with has started since.
    pub written: Option<Duration>,
}

/// How the guests that should run are doing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BootStatus {
    pub wanted: usize,
    pub running: usize,
    /// The guests that the service is going to start, each with the state of its disks.
    pub waiting: BTreeMap<u32, DiskState>,
    /// The guests that have not come up and do not wait, each with the reason if it is ours.
    pub down: BTreeMap<u32, Option<Closure>>,
}

/// What people are told.
#[derive(Debug, Clone, Copy)]
pub enum FlowEvent<'a> {
    /// The hook cannot promise a later start of its guest.
    NoPromise(u32, &'a Closure),
    /// Other guests wait than before, or for another reason.
    Waiting(&'a BootStatus),
    /// Guests have been waiting for so long that root gets a mail.
    WaitingLong(&'a BootStatus),
    Starting(&'a [u32]),
    HandingBack(u32),
    /// A try has failed, and there will be another.
    TryFailed(u32, Option<&'a str>),
    /// Root gets a mail about those that need attention.
    Closed(&'a [(u32, Closure)]),
    /// No guest waits any more. The flag says whether root was told that they did.
    Finished(&'a BootStatus, bool),
    Error(&'a anyhow::Error),
}
