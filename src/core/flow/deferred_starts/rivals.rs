//! Decides whether another guest or the host has taken what a waiting guest needs. No I/O.
//!
//! Ceph shows who has an image open. Nothing shows that for any other disk, or for whatever a
//! guest's own hookscript guards. So these rules go by the configs and the tasks of this node's
//! guests, and by its mounts. They count only what has changed while the guest was waiting, since
//! Proxmox VE alone would have started it beside everything else.

use crate::facts::boot::{ConfigLock, GuestFacts, TaskFacts, TaskKind, TaskStatus};
use crate::facts::claims::{DeviceMount, WrittenDisk};
use crate::flow::deferred_starts::ledger::CloseReason;
use crate::flow::deferred_starts::node_reading::NodeReading;
use std::collections::BTreeMap;
use std::time::Duration;

/// A disk that two guests of this node write to.
struct CommonDisk<'a> {
    own: &'a WrittenDisk,
    other_vmid: u32,
    other_guest: &'a GuestFacts,
    /// The disk as the other guest's config has it.
    other: &'a WrittenDisk,
}

/// Returns the disks that the guest has in common with any other guest.
fn common_disks(guests: &BTreeMap<u32, GuestFacts>, vmid: u32) -> Vec<CommonDisk<'_>> {
    let Some(guest) = guests.get(&vmid) else { return Vec::new() };
    let mut common = Vec::new();
    for (&other_vmid, other_guest) in guests {
        for own in &guest.claims.disks {
            for other in &other_guest.claims.disks {
                if other_vmid != vmid && own.name == other.name {
                    common.push(CommonDisk { own, other_vmid, other_guest, other });
                }
            }
        }
    }
    common
}

/// Returns a guest that has been started since `script_began`, and that writes to one of this
/// guest's disks. This guest's own hookscript may have agreed only because that one was stopped.
///
/// The other start must have begun later, so of two hooks that wait, only the earlier one refuses.
pub fn started_since_script(
    guests: &BTreeMap<u32, GuestFacts>,
    tasks: &[TaskFacts],
    vmid: u32,
    script_began: Duration,
) -> Option<u32> {
    let guest = guests.get(&vmid)?;
    for disk in common_disks(guests, vmid) {
        let is_shared_on_purpose = disk.own.is_meant_to_be_shared()
            || disk.other.is_meant_to_be_shared()
            || (guest.starts_unattended && disk.other_guest.starts_unattended);
        if !is_shared_on_purpose && has_start_since(tasks, disk.other_vmid, script_began) {
            return Some(disk.other_vmid);
        }
    }
    None
}

/// Whether a start of the guest has begun since that time, and has not failed.
fn has_start_since(tasks: &[TaskFacts], vmid: u32, since: Duration) -> bool {
    tasks.iter().any(|task| {
        task.kind == TaskKind::Start(vmid)
            && task.begun >= since
            && matches!(task.status, TaskStatus::Running | TaskStatus::Done)
    })
}

impl NodeReading {
    /// Returns a guest that has taken one of this guest's disks outside Ceph.
    pub(super) fn taker_of_disk(&self, vmid: u32) -> Option<u32> {
        for disk in common_disks(&self.guests, vmid) {
            if !disk.own.is_on_ceph && self.has_taken(vmid, &disk) {
                return Some(disk.other_vmid);
            }
        }
        None
    }

    fn has_taken(&self, vmid: u32, disk: &CommonDisk<'_>) -> bool {
        let runs = self.runs_outside_backup(disk.other_vmid);
        // If the guest has started since, the two have had the disk in common before.
        let edited = disk.other_guest.edited.filter(|at| !self.has_started_since(vmid, *at));
        if disk.other_guest.starts_unattended {
            return runs && edited.is_some() && !disk.other.is_marked_shared;
        }
        runs || edited.is_some_and(|at| at >= self.episode(vmid))
    }

    /// Whether no guest that shares a disk with this one can be writing to it, and nothing is
    /// mapped.
    pub(super) fn are_disks_idle(&self, vmid: u32) -> bool {
        let Some(guest) = self.guests.get(&vmid) else { return false };
        let mut sharers = Vec::from_iter(guest.sharers.iter().map(|sharer| sharer.vmid));
        sharers.extend(common_disks(&self.guests, vmid).iter().map(|disk| disk.other_vmid));
        guest.mapped.is_none() && sharers.into_iter().all(|other| self.is_stopped_here(other))
    }

    fn is_stopped_here(&self, vmid: u32) -> bool {
        self.guests.get(&vmid).is_some_and(|guest| !guest.has_process) && !self.is_starting(vmid)
    }

    /// Returns what has the guest's place right now. Unlike an objection, it may go away again, so
    /// it only counts when the guest is about to be started. The mounts must have been read.
    pub fn occupant(&self, vmid: u32) -> Option<CloseReason> {
        for disk in common_disks(&self.guests, vmid) {
            if !disk.other_guest.starts_unattended && self.is_starting(disk.other_vmid) {
                return Some(CloseReason::SharesDisk(disk.other_vmid));
            }
        }
        if let Some(DeviceMount { device, directory, .. }) = self.new_mount(vmid).cloned() {
            return Some(CloseReason::Mounted { device, directory });
        }
        self.rival(vmid).map(CloseReason::Rival)
    }

    /// Returns a guest that somebody has started while this one was waiting, and that this guest's
    /// own hookscript might shut down.
    pub(super) fn rival(&self, vmid: u32) -> Option<u32> {
        let guest = self.guests.get(&vmid)?;
        // The script has seen any guest from before its last run, or has started that guest itself.
        let since = self.episode(vmid).max(guest.script_ended.unwrap_or_default());
        for (&other_vmid, other) in &self.guests {
            let is_up = self.runs_outside_backup(other_vmid) || self.is_starting(other_vmid);
            if other_vmid != vmid
                && guest.claims.may_take_turns_with(&other.claims)
                && !other.starts_unattended
                && is_up
                && has_start_since(&self.tasks, other_vmid, since)
            {
                return Some(other_vmid);
            }
        }
        None
    }

    /// Returns a mount of one of the guest's devices that somebody has made while it was waiting.
    fn new_mount(&self, vmid: u32) -> Option<&DeviceMount> {
        let mounts = self.mounts.get(&vmid)?;
        // A file system that has stayed mounted may appear in more places, as in each new sandbox.
        let mut old_devices = Vec::new();
        for earlier in self.ledger.earlier_mounts.get(&vmid).into_iter().flatten() {
            if mounts.contains(earlier) {
                old_devices.push(&earlier.device);
            }
        }
        mounts.iter().find(|mount| {
            !old_devices.contains(&&mount.device) && !self.is_left_by_unattended_start(vmid, mount)
        })
    }

    /// Whether a mount belongs to the guest's own failed start, or to a container that has come up
    /// with the node.
    fn is_left_by_unattended_start(&self, vmid: u32, mount: &DeviceMount) -> bool {
        let Some(owner) = mount.guest else { return false };
        let is_untouched = |guest: &GuestFacts| guest.starts_unattended && guest.edited.is_none();
        owner == vmid || self.guests.get(&owner).is_some_and(is_untouched)
    }

    /// Whether the guest has a process, other than the paused QEMU of a stopped VM's backup.
    fn runs_outside_backup(&self, vmid: u32) -> bool {
        let Some(guest) = self.guests.get(&vmid) else { return false };
        if guest.lock != Some(ConfigLock::Backup) {
            return guest.has_process;
        }
        let last_stop = self.tasks.iter().rfind(|task| task.kind == TaskKind::Stop(vmid));
        let stopped = last_stop.map_or(Duration::ZERO, |task| task.begun);
        guest.has_process && self.has_started_since(vmid, stopped)
    }
}
