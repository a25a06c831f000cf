//! Decides whether another guest or the host has what a guest is about to start with. No I/O.
//!
//! Only exact comparisons belong here: the same disk, the same PCI device, a mount. For whatever
//! else a person may have done, there is [`super::attendance`].

use crate::base::reading::{Failure, Reading};
use crate::facts::activity::GuestOutline;
use crate::facts::boot::{ConfigLock, GuestFacts, TaskKind, TaskStatus};
use crate::facts::claims::{DeviceMount, PciDevice, WrittenDisk};
use crate::flow::deferred_starts::attendance::GuestRecord;
use crate::flow::deferred_starts::ledger::CloseReason;
use crate::flow::deferred_starts::node_reading::NodeReading;
use std::collections::BTreeMap;
use std::time::Duration;

/// Something that a guest's config names, and that another guest may name too.
#[derive(Clone, Copy)]
struct GuestClaim<'a> {
    vmid: u32,
    guest: &'a GuestFacts,
    item: ClaimedItem<'a>,
}

#[derive(Clone, Copy)]
enum ClaimedItem<'a> {
    Disk(&'a WrittenDisk),
    Device(&'a PciDevice),
}

/// What can show that two guests were meant to run together.
#[derive(Clone, Copy)]
enum SharingEvidence<'a> {
    /// The configs at the beginning of the outage.
    Record(&'a GuestRecord),
    /// Today's configs.
    Configs,
    /// Only the settings, because the guests may be taking turns.
    Settings,
}

/// Whether two guests have the same disk or device on purpose.
fn is_shared_on_purpose(claims: [GuestClaim<'_>; 2], evidence: SharingEvidence<'_>) -> bool {
    claims.iter().any(GuestClaim::is_listed_as_shared)
        || claims.iter().all(|claim| claim.was_to_start_with_it(evidence))
}

impl GuestClaim<'_> {
    fn is_listed_as_shared(&self) -> bool {
        matches!(self.item, ClaimedItem::Disk(disk) if disk.is_listed_as_shared)
    }

    /// Whether the boot or HA was to start the guest, and with this disk or device.
    fn was_to_start_with_it(&self, evidence: SharingEvidence<'_>) -> bool {
        match evidence {
            SharingEvidence::Record(record) => match record.get(&self.vmid) {
                Some(Some(outline)) => outline.starts_unattended && self.is_in(outline),
                _ => false,
            },
            SharingEvidence::Configs => self.guest.starts_unattended,
            SharingEvidence::Settings => false,
        }
    }

    fn is_in(&self, outline: &GuestOutline) -> bool {
        match self.item {
            ClaimedItem::Disk(disk) => outline.has_volume(&disk.volume),
            ClaimedItem::Device(device) => outline.pci_devices.contains(device),
        }
    }
}

fn disks_of(vmid: u32, guest: &GuestFacts) -> impl Iterator<Item = GuestClaim<'_>> {
    let disks = guest.claims.disks.iter();
    disks.map(move |disk| GuestClaim { vmid, guest, item: ClaimedItem::Disk(disk) })
}

fn devices_of(vmid: u32, guest: &GuestFacts) -> impl Iterator<Item = GuestClaim<'_>> {
    let devices = guest.claims.pci_devices.iter();
    devices.map(move |device| GuestClaim { vmid, guest, item: ClaimedItem::Device(device) })
}

/// The claims of some of the node's guests. A node may have thousands, so disks are found by name.
#[derive(Default)]
struct ClaimIndex<'a> {
    disks: BTreeMap<&'a str, Vec<GuestClaim<'a>>>,
    devices: Vec<(&'a PciDevice, GuestClaim<'a>)>,
    /// Why the claims of one of these guests are missing.
    unread: Option<&'a Failure>,
}

impl<'a> ClaimIndex<'a> {
    fn of(node: &'a NodeReading, is_included: impl Fn(u32) -> bool) -> Self {
        let mut index = Self::default();
        for (&vmid, guest) in node.guests.iter().filter(|(vmid, _)| is_included(**vmid)) {
            index.unread = index.unread.or(guest.unread.as_ref());
            for claim in disks_of(vmid, guest).chain(devices_of(vmid, guest)) {
                match claim.item {
                    ClaimedItem::Disk(disk) => {
                        index.disks.entry(&disk.name).or_default().push(claim);
                    }
                    ClaimedItem::Device(device) => index.devices.push((device, claim)),
                }
            }
        }
        index
    }

    /// Returns the other guests' claims to the same disk or device.
    fn competing_with(&self, own: GuestClaim<'_>) -> Vec<GuestClaim<'a>> {
        let mut claims = match own.item {
            ClaimedItem::Disk(disk) => self.disks.get(&*disk.name).cloned().unwrap_or_default(),
            ClaimedItem::Device(device) => {
                let same = self.devices.iter().filter(|(other, _)| device.overlaps(other));
                same.map(|(_, claim)| *claim).collect()
            }
        };
        claims.retain(|claim| claim.vmid != own.vmid);
        claims
    }
}

impl NodeReading {
    /// Returns what has the place of each of these guests right now. Unlike an objection, that may
    /// go away again, so it only counts just before the start. The mounts must have been read.
    pub fn occupants(&self, vmids: &[u32]) -> BTreeMap<u32, Reading<Option<CloseReason>>> {
        if vmids.is_empty() {
            return BTreeMap::new();
        }
        let active = ClaimIndex::of(self, |vmid| self.runs_or_starts(vmid));
        vmids.iter().map(|&vmid| (vmid, self.occupant(vmid, &active).into())).collect()
    }

    fn occupant(&self, vmid: u32, active: &ClaimIndex<'_>) -> Result<Option<CloseReason>, Failure> {
        let Some(guest) = self.guests.get(&vmid) else { return Ok(None) };
        let mut claims = Vec::from_iter(disks_of(vmid, guest));
        // Without a script, the start fails on a device that is in use. A script may free it first.
        if guest.claims.script.is_some() {
            claims.extend(devices_of(vmid, guest));
        }
        let evidence = self.sharing_evidence();
        for &own in &claims {
            for other in active.competing_with(own) {
                if !is_shared_on_purpose([own, other], evidence) {
                    return Ok(Some(match own.item {
                        ClaimedItem::Disk(_) => CloseReason::SharesDisk(other.vmid),
                        ClaimedItem::Device(_) => CloseReason::Rival(other.vmid),
                    }));
                }
            }
        }
        if !guest.claims.devices().is_empty()
            && let Some(DeviceMount { device, directory, .. }) = self.new_mount(vmid)?.cloned()
        {
            return Ok(Some(CloseReason::Mounted { device, directory }));
        }
        // Ceph shows who uses a disk, even if that guest's config cannot be read.
        let is_on_ceph =
            |own: &GuestClaim<'_>| matches!(own.item, ClaimedItem::Disk(disk) if disk.is_on_ceph);
        let unread_other = if claims.iter().all(is_on_ceph) { None } else { active.unread };
        match guest.unread.as_ref().or(unread_other) {
            Some(failure) => Err(failure.clone()),
            None => Ok(None),
        }
    }

    /// Returns a guest that has been started since `script_began`, still runs or is starting, and
    /// writes to one of this guest's disks. This guest's own hookscript may have agreed only
    /// because that one was stopped.
    ///
    /// The other start must have begun later, so of two hooks that wait, only the earlier one
    /// refuses.
    pub fn started_since_script(
        &self,
        vmid: u32,
        script_began: Duration,
    ) -> Result<Option<u32>, Failure> {
        let Some(guest) = self.guests.get(&vmid) else { return Ok(None) };
        let is_later = |it| self.has_start_since(it, script_began) && self.runs_or_starts(it);
        let later = ClaimIndex::of(self, is_later);
        for own in disks_of(vmid, guest) {
            for other in later.competing_with(own) {
                let evidence = if other.guest.claims.script == guest.claims.script {
                    SharingEvidence::Settings
                } else if self.ledger.is_open {
                    self.sharing_evidence()
                } else {
                    // The last outage may be months ago.
                    SharingEvidence::Configs
                };
                if !is_shared_on_purpose([own, other], evidence) {
                    return Ok(Some(other.vmid));
                }
            }
        }
        match guest.unread.as_ref().or(later.unread) {
            Some(failure) => Err(failure.clone()),
            None => Ok(None),
        }
    }

    /// Whether no guest that shares a disk with this one can be writing to it, and nothing is
    /// mapped.
    pub(super) fn are_disks_idle(&self, vmid: u32) -> bool {
        let Some(guest) = self.guests.get(&vmid) else { return false };
        let active = ClaimIndex::of(self, |other| !self.is_stopped_here(other));
        guest.mapped.is_none()
            && guest.sharers.iter().all(|sharer| self.is_stopped_here(sharer.vmid))
            && disks_of(vmid, guest).all(|own| active.competing_with(own).is_empty())
    }

    fn is_stopped_here(&self, vmid: u32) -> bool {
        self.guests.get(&vmid).is_some_and(|guest| !guest.has_process) && !self.is_starting(vmid)
    }

    fn sharing_evidence(&self) -> SharingEvidence<'_> {
        let record = self.ledger.attendance.record.as_ref();
        record.map_or(SharingEvidence::Configs, SharingEvidence::Record)
    }

    /// Returns a mount of one of the guest's devices that somebody has made while it was waiting.
    fn new_mount(&self, vmid: u32) -> Result<Option<&DeviceMount>, Failure> {
        let all_mounts = self.mounts.as_ref().map_err(Failure::clone)?;
        let Some(mounts) = all_mounts.get(&vmid) else { return Ok(None) };
        // A file system that has stayed mounted may appear in more places, as in each new sandbox.
        let mut old_devices = Vec::new();
        for earlier in self.ledger.earlier_mounts.get(&vmid).into_iter().flatten() {
            if mounts.contains(earlier) {
                old_devices.push(&earlier.device);
            }
        }
        Ok(mounts.iter().find(|mount| {
            !old_devices.contains(&&mount.device) && !self.is_left_by_unattended_start(vmid, mount)
        }))
    }

    /// Whether a mount belongs to the guest's own failed start, or to a container that has come up
    /// with the node, and with the disks that it had then.
    fn is_left_by_unattended_start(&self, vmid: u32, mount: &DeviceMount) -> bool {
        let Some(owner) = mount.guest else { return false };
        let Some(container) = self.guests.get(&owner) else { return false };
        let evidence = self.sharing_evidence();
        let is_untouched = container.starts_unattended
            && disks_of(owner, container).all(|disk| disk.was_to_start_with_it(evidence));
        owner == vmid || is_untouched
    }

    /// Whether a start of the guest has begun since that time, and has not failed.
    fn has_start_since(&self, vmid: u32, since: Duration) -> bool {
        self.tasks.iter().any(|task| {
            task.kind == TaskKind::Start(vmid)
                && task.begun >= since
                && matches!(task.status, TaskStatus::Running | TaskStatus::Done)
        })
    }

    fn runs_or_starts(&self, vmid: u32) -> bool {
        self.runs_outside_backup(vmid) || self.is_starting(vmid)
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
