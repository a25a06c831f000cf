//! Plans the rescue of disks that QEMU opens through librbd: finds those whose client is
//! blocklisted, and checks that a new client is safe. No I/O.
//!
//! Only the image reveals such a client. Its watcher disappears as soon as it is blocklisted, but
//! it keeps the lock until another client writes, so the lock proves that no other client has
//! written.
//!
//! Through a fenced client, every request fails at once with error 108, including flushes. One that
//! waits for the image's lock fails within four seconds (Ceph 16, 18 and 20).

use crate::base::reading::Reading;
use crate::diagnose::images::image::ImageCase;
use crate::diagnose::live::last_writer::{self, WriterDoubt};
use crate::facts::ceph::image::{ImageFacts, ImageReading};
use crate::facts::ceph::image_meta::GuestClient;
use crate::facts::lock_owner::blocklist_of;
use crate::facts::pve::block_graph::{JOB, QemuDrive};
use crate::facts::pve::guest::{RbdDriver, Role};
use crate::facts::survey::DiskFacts;
use crate::plan::rescue::disk_swap::Reopen;
use crate::plan::rescue::{
    Instead, NewClient, RescueRefusal, RescueStep, Scene, lock_can_be_broken, replaced,
    stays_fenced, target_of, usable,
};
use crate::rbd::address::{is_on_interface, same_client};
use crate::rbd::blocklist::{BlocklistEntry, entry_of};
use crate::rbd::lock::Locker;

/// A disk whose client is on the blocklist. The image's lock is still the client's, or that of one
/// before it.
pub(super) struct Fenced<'a> {
    pub disk: &'a DiskFacts,
    pub drive: Option<&'a QemuDrive>,
    client: &'a Locker,
    entry: Option<&'a BlocklistEntry>,
    /// A rescue has given the disk a new client, and the guest has not gone on yet.
    pub is_reopened: bool,
}

/// The disks whose clients are on the blocklist.
///
/// # Errors
/// It is not known of a disk, or others may have written to its image.
pub(super) fn fenced_disks<'a>(scene: &Scene<'a>) -> Result<Vec<Fenced<'a>>, RescueRefusal> {
    let is_disk = |disk: &&DiskFacts| disk.disk.access == RbdDriver::Librbd && !disk.disk.cdrom;
    let disks = scene.survey.disks.iter().filter(is_disk);
    disks.filter_map(|disk| fenced(scene, disk).transpose()).collect()
}

fn fenced<'a>(scene: &Scene<'a>, disk: &'a DiskFacts) -> Result<Option<Fenced<'a>>, RescueRefusal> {
    let Scene { survey, machine, .. } = *scene;
    let Some(facts) = disk.facts() else {
        return Err(RescueRefusal::of(disk, "its image could not be read", Instead::Again));
    };
    let (Reading::Known(watchers), Reading::Known(lock), Some(blocklist)) =
        (&facts.watchers, &facts.lock, blocklist_of(survey, disk))
    else {
        let why = "it is not known whether its client is on the blocklist";
        return Err(RescueRefusal::of(disk, why, Instead::Again));
    };
    if is_record_unknown(scene, facts) {
        let why = "it is not known which Ceph client is QEMU's";
        return Err(RescueRefusal::of(disk, why, Instead::Again));
    }
    let entry = |address: &str| entry_of(address, blocklist);
    let has_client = watchers.iter().any(|watch| {
        is_qemus_client(scene, disk, &watch.address, watch.cookie)
            && entry(&watch.address).is_none()
    });
    let has_job = machine.jobs.iter().any(|job| job.id.strip_prefix(JOB) == Some(&disk.disk.key));
    let is_reopened = has_client && !has_job;
    let owner = if let [owner] = &lock.lockers[..] { Some(owner) } else { None };
    // A client that a rescue has replaced is gone from QEMU's memory, and may be off the blocklist
    // by now. While it owns the lock, the guest has not written.
    let is_of_owner =
        |step: &&NewClient| owner.is_some_and(|owner| same_client(&step.dead, &owner.address));
    let replaced: Vec<&NewClient> = replaced(scene, disk).filter(is_of_owner).collect();
    let is_own = |owner: &Locker| {
        owner.watch().is_some_and(|cookie| is_qemus_client(scene, disk, &owner.address, cookie))
    };
    let is_dead = |owner: &&Locker| {
        !replaced.is_empty() || (entry(&owner.address).is_some() && is_own(owner))
    };
    match owner.filter(is_dead) {
        Some(client) if !is_reopened || replaced.iter().any(|step| !step.resumed) => {
            let drive = machine.drive(&disk.disk.key);
            // A finished rescue has closed this client, so its entry may expire at any time.
            let is_closed = replaced.iter().any(|step| step.resumed);
            let entry = if is_closed { None } else { entry(&client.address) };
            Ok(Some(Fenced { disk, drive, client, entry, is_reopened }))
        }
        // The config may have a disk that QEMU does not.
        _ if has_client
            || machine.status == "running"
            || machine.drive(&disk.disk.key).is_none() =>
        {
            Ok(None)
        }
        // Only the lock shows whether its client has written.
        _ => {
            let doubt = last_writer::rule_out_others(facts, None, |_| false).err();
            let doubt = doubt.unwrap_or(WriterDoubt::LockLost);
            Err(RescueRefusal::of(disk, doubt.why(), Instead::Restart))
        }
    }
}

/// Whether the client with this address and watch cookie is the one that QEMU has for a disk.
pub(super) fn is_qemus_client(
    scene: &Scene<'_>,
    disk: &DiskFacts,
    address: &str,
    cookie: u64,
) -> bool {
    if !scene.machine.may_have_client(cookie) {
        return false;
    }
    match recorded_client(scene, disk) {
        Some(own) => same_client(&own.address, address),
        None => !is_on_other_host(scene, disk, address),
    }
}

/// Whether a client is known to be on another host. Each client of this node has the address of one
/// of its interfaces or, behind NAT, the address at which Ceph sees this tool.
fn is_on_other_host(scene: &Scene<'_>, disk: &DiskFacts, address: &str) -> bool {
    let Some(cluster) = scene.survey.cluster_facts(disk) else { return false };
    if cluster.own_addresses.is_empty() {
        return false;
    }
    is_on_interface(address, scene.machine.interfaces.as_ref()) == Some(false)
        && !cluster.is_of_this_node(address)
}

/// Whether the image's record could not be read, or could not be compared with QEMU's process.
fn is_record_unknown(scene: &Scene<'_>, facts: &ImageFacts) -> bool {
    match &facts.records {
        Some(Reading::Unknown(_)) => true,
        Some(Reading::Known(records)) => {
            records.client_of(&facts.id).is_some() && scene.machine.process.is_none()
        }
        None => false,
    }
}

/// Returns the client that the image's record names for this QEMU, unless QEMU may have another one
/// by now. Neither a rescue nor a hot-plug updates the record.
fn recorded_client<'a>(scene: &Scene<'a>, disk: &'a DiskFacts) -> Option<&'a GuestClient> {
    let facts = disk.facts()?;
    let record = facts.records()?.client_of(&facts.id)?;
    let is_of_this_qemu = record.process.as_ref()? == scene.machine.process.as_ref()?;
    if !is_of_this_qemu || replaced(scene, disk).next().is_some() {
        return None;
    }
    // The client of a disk that was unplugged neither watches the image nor is fenced.
    let watches = facts.watchers.known()?.iter().any(|watcher| record.is(watcher));
    let is_fenced = entry_of(&record.address, blocklist_of(scene.survey, disk)?).is_some();
    (watches || is_fenced).then_some(record)
}

impl Fenced<'_> {
    fn is_efi(&self) -> bool {
        self.disk.disk.role == Role::Efi
    }

    /// Whether nobody else is at the image.
    pub fn allowed(&self, scene: &Scene<'_>) -> Result<(), RescueRefusal> {
        lock_can_be_broken(scene, self.disk, self.drive)?;
        let refuse = |why| RescueRefusal::of(self.disk, why, Instead::Again);
        self.image(scene, |image| image.may_change.clone().map_err(refuse))?;
        let entry = self.entry.filter(|_| !self.is_reopened);
        entry.map_or(Ok(()), |entry| stays_fenced(scene.survey, self.disk, entry))
    }

    pub fn reopen(&self, scene: &Scene<'_>) -> Result<RescueStep, RescueRefusal> {
        // A variable that the firmware could not write is lost by a new start as well, so that is
        // no better.
        let drive = match self.drive {
            Some(drive) if self.is_efi() => drive,
            drive => usable(self.disk, drive)?,
        };
        if drive.image != self.disk.spec() {
            let why = "QEMU has a different image open than the guest's config names";
            return Err(RescueRefusal::of(self.disk, why, Instead::Restart));
        }
        let target = self.image(scene, |image| Ok(target_of(image)))?;
        let key = self.disk.disk.key.clone();
        let dead = self.client.address.clone();
        let size = self.is_efi().then_some(drive.size);
        Ok(RescueStep::Reopen(Reopen { key, target, dead, drive: drive.clone(), size }))
    }

    /// Evaluates the image, ignoring this QEMU's own watchers and lock.
    fn image<T>(
        &self,
        scene: &Scene<'_>,
        judge: impl FnOnce(&ImageCase<'_>) -> Result<T, RescueRefusal>,
    ) -> Result<T, RescueRefusal> {
        let mut disk = self.disk.clone();
        if let Some(ImageReading::Found(facts)) = &mut disk.reading {
            if let Reading::Known(watchers) = &mut facts.watchers {
                watchers.retain(|watch| {
                    !is_qemus_client(scene, self.disk, &watch.address, watch.cookie)
                });
            }
            match &mut facts.lock {
                Reading::Known(lock) if lock.set_by_hand().is_none() => lock.lockers.clear(),
                _ => {}
            }
        }
        let image = ImageCase::of(scene.survey, scene.policy, &disk);
        let unread = || RescueRefusal::of(self.disk, "its image could not be read", Instead::Again);
        judge(&image.ok_or_else(unread)?)
    }
}
