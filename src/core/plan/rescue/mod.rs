//! Plans `rescue`, which replaces the dead Ceph clients of a running guest's disks. Returns the
//! remaining steps, or why none is safe. No I/O.
//!
//! A krbd disk is moved to a newly mapped device. QEMU opens the other disks itself ([`librbd`]).
//!
//! The state is reread before each step and alone determines the steps, so the next run can resume
//! one that was killed.
//!
//! Through a fenced kernel client, every read, write and discard fails within seconds, even one
//! that waits for the image's lock. A flush succeeds, because krbd has nothing to flush. The device
//! can be unmapped once no process has it open (Linux 6.1, 6.12 and 7.2, with and without
//! `exclusive-lock`).

pub mod disk_swap;
mod librbd;

use crate::base::reading::Reading;
use crate::diagnose::images::image::ImageCase;
use crate::diagnose::kernel::krbd_client_sharing::rxbounce;
use crate::diagnose::kernel::mapping::is_own_process;
use crate::diagnose::kernel::unmapping::unmap;
use crate::diagnose::live::last_writer::{self, WriterDoubt};
use crate::diagnose::live::paused::is_open_in_guest;
use crate::diagnose::live::paused::rescue_until;
use crate::diagnose::live::reconnecting::may_reconnect;
use crate::diagnose::live::stale_object_map::{MapUnread, flags_before_resume};
use crate::diagnose::live::write_caches::{CacheDoubt, rule_out_caches};
use crate::diagnose::remedies::external_cluster::ClusterRoute;
use crate::diagnose::safety::{allow_guest, allow_storage};
use crate::facts::ceph::caps::{caps_command, may_blocklist};
use crate::facts::ceph::map_invalidation::InvalidateMap;
use crate::facts::krbd::Mapping;
use crate::facts::krbd::holders::Holder;
use crate::facts::lock_owner::blocklist_of;
use crate::facts::pve::block_graph::{JOB, QemuBlockGraph, QemuDrive};
use crate::facts::pve::config_types::Kind;
use crate::facts::pve::guest::{RbdDriver, Role};
use crate::facts::survey::{DiskFacts, Survey};
use crate::plan::rescue::disk_swap::{Reopen, Swap};
use crate::plan::rescue::librbd::{Fenced, fenced_disks, is_qemus_client};
use crate::rbd::action::{Action, Change, Target};
use crate::rbd::address::same_client;
use crate::rbd::blocklist::BlocklistEntry;
use crate::rbd::identity::Same;
use crate::rbd::lock::{LOST_AFTER, Locker, Watcher};
use crate::settings::policy::Policy;

/// The oldest QEMU with which a device swap has been tested.
const OLDEST: (u64, u64) = (7, 2);
/// The oldest QEMU in which a disk of an iothread gets another device below its filter; 7.2 hangs.
/// Proxmox VE has such disks since machine version 10.0.
const OLDEST_WITH_FILTER: (u64, u64) = (10, 0);

/// The message for a client whose blocklist entry has expired.
const LOST: &str = "its client has lost its watch on the image, and writes without a lock: \
    others may have written since";

/// The inputs of the rescue plan.
pub struct Scene<'a> {
    pub survey: &'a Survey,
    pub machine: &'a QemuBlockGraph,
    pub policy: &'a Policy,
    /// What earlier steps and runs have made or begun, as the journal has it.
    pub earlier: &'a [NewClient],
    /// The disks whose object maps this run has flagged invalid. The flags themselves prove too
    /// little: a killed run may have set them without notifying QEMU's client.
    pub invalidated: &'a [String],
}

/// A new client for an image whose lock was the dead client's then: nobody had written since.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewClient {
    pub target: Target,
    /// The address of the dead client.
    pub dead: String,
    /// Whether the guest has been resumed since.
    pub resumed: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RescueStep {
    /// Keeps a stale object map from hiding the guest's writes.
    Invalidate(InvalidateMap),
    /// Maps the image with a kernel client of its own.
    Map { action: Action, dead: String },
    /// Puts the new device under the guest's disk.
    Swap(Swap),
    /// QEMU opens the image anew, and uses that in the old one's place.
    Reopen(Reopen),
    /// Resumes the guest: QEMU repeats the failed requests.
    Resume,
    /// Unmaps the dead device, which nobody has open any more.
    Unmap(Action),
}

/// Why no step is safe, and what an administrator can do instead.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RescueRefusal {
    /// The disk, `scsi0`; `None` where it is the guest as a whole.
    pub disk: Option<String>,
    pub why: String,
    pub instead: Instead,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Instead {
    /// Another node's kernel client lives, so a live migration saves the guest.
    Migrate,
    /// The guest has seen errors, or may remember its disks wrongly: it must be restarted.
    Restart,
    /// Its clients may still reconnect after a network outage.
    Wait,
    /// It has to be paused first.
    Suspend,
    /// Retry once the obstacle has cleared or been fixed.
    Again,
    /// Only the guest's mode is in the way.
    AllowRepairs,
    /// The disk has `mode: off`, so it is not known whether anything else is in the way.
    AllowReading,
    /// The obstacle is a backup, whose end will power the guest off. Stopping it does that at once.
    LeaveBackup,
}

impl RescueStep {
    pub fn describe(&self) -> String {
        match self {
            Self::Map { action, .. } | Self::Unmap(action) => action.describe(),
            Self::Swap(Swap { key, device: Some(device), .. }) => {
                format!("switch {key} to /dev/rbd{device}")
            }
            Self::Swap(Swap { key, device: None, .. }) => format!("switch {key} to the new device"),
            Self::Reopen(Reopen { key, target, .. }) => {
                format!("open {} with a new client for {key}", target.spec)
            }
            Self::Invalidate(InvalidateMap { target, .. }) => {
                format!("flag the object map of {} invalid", target.spec)
            }
            Self::Resume => "resume the guest: QEMU repeats the failed requests".to_owned(),
        }
    }

    /// A command for an administrator to paste, or a comment if no command does the same.
    pub fn command_line(&self) -> String {
        match self {
            Self::Map { action, .. } | Self::Unmap(action) => action.command_line(),
            Self::Invalidate(_) => format!("# by librados: {}", self.describe()),
            _ => format!("# by QMP: {}", self.describe()),
        }
    }
}

impl RescueRefusal {
    fn of(disk: &DiskFacts, why: impl Into<String>, instead: Instead) -> Self {
        Self { disk: Some(disk.disk.key.clone()), why: why.into(), instead }
    }
}

/// A disk with a device whose client is dead.
struct DeadDisk<'a> {
    disk: &'a DiskFacts,
    drive: Option<&'a QemuDrive>,
    /// Its dead devices, and whether the guest has each open.
    devices: Vec<(Mapping, &'a BlocklistEntry, bool)>,
    /// The image's devices whose clients live, and whether the guest has each open.
    fresh: Vec<(Mapping, bool)>,
    /// A rescue has mapped these, when nobody else had had the image.
    by_rescue: bool,
}

impl DeadDisk<'_> {
    fn is_swapped(&self) -> bool {
        let device = self.drive.and_then(QemuDrive::device);
        device.is_some_and(|device| self.fresh.iter().any(|(fresh, _)| fresh.id == device))
    }

    /// The guest is still using a dead device.
    fn is_lost(&self) -> bool {
        !self.is_swapped() && self.devices.iter().any(|(_, _, open)| *open)
    }

    /// The devices that the guest no longer needs: dead ones, and what a killed run mapped besides.
    fn left(&self) -> impl Iterator<Item = &Mapping> {
        let swapped = self.is_swapped() && self.by_rescue;
        let spare =
            self.fresh.iter().filter(move |(_, open)| swapped && !open).map(|(mapping, _)| mapping);
        spare.chain(self.devices.iter().map(|(mapping, ..)| mapping))
    }
}

/// What is left to do, in order; nothing where the guest has no disk on a dead client.
///
/// # Errors
/// A step would not be safe. Nothing may be done then, and the guest stays as it is.
pub fn steps(scene: &Scene<'_>) -> Result<Vec<RescueStep>, RescueRefusal> {
    let refusal = match allowed_steps(scene) {
        Ok(steps) => return Ok(steps),
        Err(refusal) => refusal,
    };
    // Nobody should be told to allow repairs, only to be refused for another reason.
    allowed_steps(&Scene { policy: &scene.policy.as_if_repairing(), ..*scene })?;
    Err(RescueRefusal { instead: Instead::AllowRepairs, ..refusal })
}

/// Returns the steps that the scene's policy allows. A new client needs `mode: repair`, because it
/// takes over the image's lock. A resume with the clients that the guest has does not.
fn allowed_steps(scene: &Scene<'_>) -> Result<Vec<RescueStep>, RescueRefusal> {
    is_running_vm(scene.survey)?;
    // A paused guest uses its disks as little as a stopped one, so the rules for that one hold.
    let mut survey = scene.survey.clone();
    survey.node.running = Reading::Known(false);
    survey.disks.retain(|disk| is_open_in_guest(scene.survey, disk));
    let (scene, machine) = (&Scene { survey: &survey, ..*scene }, scene.machine);
    allow_guest(&survey).map_err(again)?;
    for storage in survey.disks.iter().filter_map(|disk| survey.storage_of(disk)) {
        allow_storage(storage).map_err(again)?;
    }
    let dead = dead_disks(scene)?;
    let fenced = fenced_disks(scene)?;
    let mut steps = Vec::new();
    let is_lost = |disk: &&DeadDisk| disk.is_lost();
    if machine.status == "running" {
        let by_kernel = dead.iter().filter(is_lost).map(|disk| (disk.disk, disk.drive));
        let by_qemu =
            fenced.iter().filter(|disk| !disk.is_reopened).map(|disk| (disk.disk, disk.drive));
        if let Some((disk, drive)) = by_kernel.chain(by_qemu).next() {
            // Pausing a guest is of no use if it could not be resumed. But a cache mode that is not
            // known now may be known once it is paused.
            return Err(match judge_caches(scene, &dead, &fenced) {
                Err(cached) if cached.1.is_certain() => cache_refusal(cached),
                _ => runs_on(disk, drive),
            });
        }
    } else if dead.is_empty() && fenced.is_empty() && machine.status == "io-error" {
        no_cache(scene, &dead, &fenced)?;
        may_repeat(scene, &[])?;
        steps.push(RescueStep::Resume);
    } else if !dead.is_empty() || !fenced.is_empty() {
        steps = of_paused(scene, &dead, &fenced).map_err(|refusal| match refusal.instead {
            // QEMU flushes the disks at the end of a live migration. krbd has nothing to flush, and
            // for librbd it fails.
            Instead::Migrate if !fenced.is_empty() => {
                RescueRefusal { instead: Instead::Restart, ..refusal }
            }
            _ => refusal,
        })?;
    }
    if steps.contains(&RescueStep::Resume) {
        // These come first, so that a new client never loads a stale map.
        steps.splice(..0, invalidations(scene)?);
    }
    steps.extend(
        dead.iter().flat_map(DeadDisk::left).map(|mapping| RescueStep::Unmap(unmap(mapping))),
    );
    Ok(steps)
}

/// Why a guest for which [`steps`] finds nothing to do may need a restart all the same; `None` if
/// it does not. `survey` has all of Ceph's answers anew.
pub fn unlocked(survey: &Survey) -> Option<RescueRefusal> {
    let is_lost = |disk: &&DiskFacts| {
        disk.unwatched_for.found().is_some_and(|seconds| *seconds >= LOST_AFTER)
    };
    let is_disk = |disk: &&DiskFacts| disk.disk.is_open_while_running() && !disk.disk.cdrom;
    let lost: Vec<&DiskFacts> = survey.disks.iter().filter(is_disk).filter(is_lost).collect();
    let first = lost.first()?;
    if !may_reconnect(survey) {
        return Some(RescueRefusal::of(first, LOST, Instead::Restart));
    }
    if let Some(disk) = lost.iter().find(|disk| disk.disk.access == RbdDriver::Librbd) {
        return Some(RescueRefusal::of(
            disk,
            "QEMU has lost its watch on the image",
            Instead::Wait,
        ));
    }
    let why = "its client has lost its watch on the image. If this node was cut off from Ceph in \
        the last five minutes, wait that long and run this command again; that does not help if \
        the storage's key was changed since the guest started. Otherwise the guest writes without \
        a lock, and others may have written since";
    Some(RescueRefusal::of(first, why, Instead::Restart))
}

/// Returns the steps that get a paused guest running again.
fn of_paused(
    scene: &Scene<'_>,
    dead: &[DeadDisk<'_>],
    fenced: &[Fenced<'_>],
) -> Result<Vec<RescueStep>, RescueRefusal> {
    let mut steps = Vec::new();
    // This comes first, because a live migration would lose the same writes.
    no_cache(scene, dead, fenced)?;
    of_machine(scene)?;
    dead.iter().try_for_each(|disk| allowed(scene, disk))?;
    fenced.iter().try_for_each(|disk| disk.allowed(scene))?;
    for disk in dead.iter().filter(|disk| disk.is_lost()) {
        steps.extend(of_disk(scene, disk)?);
    }
    for disk in fenced.iter().filter(|disk| !disk.is_reopened) {
        steps.push(disk.reopen(scene)?);
    }
    if !fenced.is_empty() || dead.iter().any(|disk| disk.is_lost() || disk.is_swapped()) {
        let judged = dead.iter().map(|disk| disk.disk).chain(fenced.iter().map(|disk| disk.disk));
        may_repeat(scene, &judged.map(|disk| &disk.disk.key).collect::<Vec<_>>())?;
        steps.push(RescueStep::Resume);
    }
    Ok(steps)
}

/// Returns a step for each object map that could still hide the guest's writes.
fn invalidations(scene: &Scene<'_>) -> Result<Vec<RescueStep>, RescueRefusal> {
    let mut steps = Vec::new();
    for disk in scene.survey.disks.iter().filter(|it| !scene.invalidated.contains(&it.disk.key)) {
        let unread = || RescueRefusal::of(disk, "its image could not be read", Instead::Again);
        if let Some(flags) = flags_before_resume(disk).map_err(|MapUnread| unread())? {
            let image = ImageCase::of(scene.survey, scene.policy, disk).ok_or_else(unread)?;
            let key = disk.disk.key.clone();
            steps.push(RescueStep::Invalidate(InvalidateMap {
                key,
                target: target_of(&image),
                flags,
            }));
        }
    }
    Ok(steps)
}

/// Returns the target of a step that does not run `rbd`.
fn target_of(image: &ImageCase<'_>) -> Target {
    Target {
        storage: image.disk.disk.storage.clone(),
        fsid: image.fsid().to_owned(),
        spec: image.spec.clone(),
        id: Some(image.facts.id.clone()),
        rbd_arguments: Vec::new(),
    }
}

/// Refuses a guest that may have lost writes in a cache.
fn no_cache(
    scene: &Scene<'_>,
    dead: &[DeadDisk<'_>],
    fenced: &[Fenced<'_>],
) -> Result<(), RescueRefusal> {
    let Err((key, doubt)) = judge_caches(scene, dead, fenced) else { return Ok(()) };
    if !doubt.is_certain() {
        refuse_mode_off(scene, &key)?;
    }
    Err(cache_refusal((key, doubt)))
}

/// Refuses a disk that the survey lacks because it has `mode: off`.
fn refuse_mode_off(
    Scene { survey, policy, .. }: &Scene<'_>,
    key: &str,
) -> Result<(), RescueRefusal> {
    for disk in &survey.guest.disks {
        if disk.key == key && policy.skips_storage(&disk.storage) {
            return Err(RescueRefusal {
                disk: Some(disk.key.clone()),
                why: "it is not known whether the guest can be resumed safely".to_owned(),
                instead: Instead::AllowReading,
            });
        }
    }
    Ok(())
}

fn judge_caches(
    scene: &Scene<'_>,
    dead: &[DeadDisk<'_>],
    fenced: &[Fenced<'_>],
) -> Result<(), (String, CacheDoubt)> {
    let Scene { survey, machine, .. } = scene;
    let is_dead = |key: &str| {
        let by_kernel = dead.iter().filter(|disk| disk.is_lost()).map(|disk| disk.disk);
        by_kernel.chain(fenced.iter().map(|disk| disk.disk)).any(|disk| disk.disk.key == key)
    };
    rule_out_caches(survey, machine.status == "io-error", &machine.drive_states(), is_dead)
}

fn cache_refusal((key, doubt): (String, CacheDoubt)) -> RescueRefusal {
    let is_unread = matches!(doubt, CacheDoubt::Unread(_));
    let instead = if is_unread { Instead::Again } else { Instead::Restart };
    RescueRefusal { disk: Some(key), why: doubt.why(), instead }
}

fn again(why: impl Into<String>) -> RescueRefusal {
    RescueRefusal { disk: None, why: why.into(), instead: Instead::Again }
}

fn is_running_vm(survey: &Survey) -> Result<(), RescueRefusal> {
    let why = match &survey.node.running {
        _ if survey.guest.kind != Kind::Qemu => {
            "a container cannot be paused: only a VM can be rescued".to_owned()
        }
        Reading::Known(true) => return Ok(()),
        Reading::Known(false) => {
            "the guest is not running on this node: there is nothing to save".to_owned()
        }
        Reading::Unknown(failure) => format!(
            "it is not known whether the guest is running: \
            {failure}"
        ),
    };
    Err(again(why))
}

fn of_machine(Scene { survey, machine, .. }: &Scene<'_>) -> Result<(), RescueRefusal> {
    let status = machine.status.as_str();
    if !matches!(status, "io-error" | "paused") {
        return Err(again(format!(
            "QEMU says `{status}`: the guest is not paused by a disk or an administrator"
        )));
    }
    let filter = machine.drives.iter().any(|drive| drive.below.is_some());
    if machine.version < if filter { OLDEST_WITH_FILTER } else { OLDEST } {
        let (major, minor) = machine.version;
        let why = format!("QEMU {major}.{minor} is too old for it");
        return Err(RescueRefusal { disk: None, why, instead: Instead::Migrate });
    }
    let job = machine.jobs.iter().find(|job| !job.id.starts_with(JOB));
    let Some(job) = job else { return Ok(()) };
    // qmeventd ends a QEMU in `io-error` after its backup, but not one that was paused by hand.
    let is_doomed = status == "io-error" && survey.guest.locked() == Some("backup");
    let instead = if is_doomed { Instead::LeaveBackup } else { Instead::Again };
    let why = format!("QEMU runs a job on one of its disks: {}", job.id);
    Err(RescueRefusal { disk: None, why, instead })
}

/// The guest runs although a disk is dead.
fn runs_on(disk: &DiskFacts, drive: Option<&QemuDrive>) -> RescueRefusal {
    let why = "its Ceph client is dead, but the guest is running: the next request will fail";
    match drive.and_then(errors_seen_by_guest) {
        Some(told) => RescueRefusal::of(disk, told, Instead::Restart),
        None => RescueRefusal::of(disk, why, Instead::Suspend),
    }
}

/// What the guest was told of failed requests; `None` if it was told nothing.
fn errors_seen_by_guest(drive: &QemuDrive) -> Option<String> {
    drive.has_shown_errors().then(|| {
        format!(
            "{} of its requests have failed, and the guest has seen the errors: it may have lost \
                its last writes, since QEMU was not started with `werror=stop,rerror=stop` for \
                this disk",
            drive.errors
        )
    })
}

fn dead_disks<'a>(scene: &Scene<'a>) -> Result<Vec<DeadDisk<'a>>, RescueRefusal> {
    let survey = scene.survey;
    if let Reading::Unknown(failure) = &survey.node.kernel.mappings {
        return Err(again(format!(
            "it is not known what this node's kernel has mapped: {failure}"
        )));
    }
    let mut found = Vec::new();
    // A CD drive is left as it is: nothing is lost there.
    let is_disk = |disk: &&DiskFacts| disk.disk.access == RbdDriver::Krbd && !disk.disk.cdrom;
    for disk in survey.disks.iter().filter(is_disk) {
        let mapped = survey.mapped(disk).known().cloned().unwrap_or_default();
        if !mapped.is_empty() && blocklist_of(survey, disk).is_none() {
            let why = "it is not known whether its kernel client is on the blocklist";
            return Err(RescueRefusal::of(disk, why, Instead::Again));
        }
        let mut devices = Vec::new();
        let mut fresh = Vec::new();
        for mapping in mapped {
            let open = is_open(survey, &mapping)
                .map_err(|why| RescueRefusal::of(disk, why, Instead::Again))?;
            match survey.entry_of_device(mapping.id) {
                Some(entry) => devices.push((mapping, entry, open)),
                None => fresh.push((mapping, open)),
            }
        }
        let is_dead =
            |map: &NewClient| devices.iter().any(|(old, ..)| old.client_address == map.dead);
        let by_rescue = replaced(scene, disk).any(is_dead);
        if !devices.is_empty() {
            let drive = scene.machine.drive(&disk.disk.key);
            found.push(DeadDisk { disk, drive, devices, fresh, by_rescue });
        }
    }
    Ok(found)
}

/// Whether the guest has a device open; an error where anybody else has, other than for a moment:
/// udev looks at each device that is closed.
fn is_open(survey: &Survey, mapping: &Mapping) -> Result<bool, String> {
    let device = format!("/dev/rbd{}", mapping.id);
    let users = survey.node.mapping_users.get(&mapping.id);
    match users.map(|users| &users.holders) {
        Some(Reading::Known(holders)) => {
            let own = |holder: &&Holder| is_own_process(survey, holder);
            match holders.iter().find(|holder| !own(holder) && !holder.may_pass()) {
                Some(other) => Err(format!("{device} is also in use by {other}")),
                None => Ok(holders.iter().any(|holder| own(&holder))),
            }
        }
        Some(Reading::Unknown(failure)) => {
            Err(format!("it is not known who has {device} open: {failure}"))
        }
        None => Err(format!("it is not known who has {device} open")),
    }
}

/// Whether the image is as the guest left it, and no other client is using it.
fn allowed(scene: &Scene<'_>, dead: &DeadDisk) -> Result<(), RescueRefusal> {
    let Scene { survey, policy, .. } = scene;
    let disk = dead.disk;
    let no = |why: String, instead| Err(RescueRefusal::of(disk, why, instead));
    let Some(image) = ImageCase::of(survey, policy, disk) else {
        return no("its image could not be read".to_owned(), Instead::Again);
    };
    if let Err(why) = image.if_unmapped(|image| image.may_change.clone()) {
        return no(why, Instead::Again);
    }
    dead.devices.iter().try_for_each(|(_, entry, _)| stays_fenced(survey, disk, entry))?;
    // krbd takes the lock when it maps the image.
    if dead.fresh.is_empty() {
        lock_can_be_broken(scene, disk, dead.drive)?;
    }
    if !dead.by_rescue
        && let Some((mapping, _)) = dead.fresh.first()
    {
        let why = format!(
            "/dev/rbd{} was mapped by somebody else, who may have written \
                since",
            mapping.id
        );
        return no(why, Instead::Restart);
    }
    let fresh = dead.fresh.iter().map(|(mapping, _)| mapping);
    let clients: Vec<&Mapping> =
        dead.devices.iter().map(|(mapping, ..)| mapping).chain(fresh).collect();
    let is_own = |owner: &Locker| {
        clients.iter().any(|mapping| same_client(&mapping.client_address, &owner.address))
    };
    // krbd takes the lock when it maps the image.
    unchanged(disk, last_writer::rule_out_others(image.facts, Some(true), is_own))
}

/// QEMU repeats the failed requests when the guest is resumed. That is safe while nobody else can
/// have written. `judged`: the keys of disks that were judged already. A CD drive has nothing to
/// lose.
///
/// # Errors
/// A disk's client is gone, or others may have written, or that is not known.
fn may_repeat(scene: &Scene<'_>, judged: &[&String]) -> Result<(), RescueRefusal> {
    for drive in scene.machine.drives.iter().filter(|drive| drive.has_failed) {
        refuse_mode_off(scene, &drive.key)?;
    }
    let written = scene
        .survey
        .disks
        .iter()
        .filter(|disk| disk.usage().is_open_for_writing() && !disk.disk.cdrom);
    let mut others = written.filter(|disk| !judged.contains(&&disk.disk.key));
    others.try_for_each(|disk| is_unchanged(scene, disk))
}

fn is_unchanged(scene: &Scene<'_>, disk: &DiskFacts) -> Result<(), RescueRefusal> {
    let no = |why: &str, instead| Err(RescueRefusal::of(disk, why, instead));
    let facts = disk.facts().map(|facts| (facts, &facts.watchers));
    let Some((facts, Reading::Known(watchers))) = facts else {
        return no("its image could not be read", Instead::Again);
    };
    let mapped = scene.survey.mapped(disk).known().cloned().unwrap_or_default();
    let is_own = |watcher: &&Watcher| match disk.disk.access {
        RbdDriver::Krbd => {
            mapped.iter().any(|mapping| same_client(&mapping.client_address, &watcher.address))
        }
        RbdDriver::Librbd => is_qemus_client(scene, disk, &watcher.address, watcher.cookie),
    };
    let Some(own) = watchers.iter().find(is_own) else {
        return no(LOST, Instead::Restart);
    };
    let had_lock = match disk.disk.access {
        RbdDriver::Krbd => Some(true),
        // A rescue replaces only clients that own the lock.
        RbdDriver::Librbd if replaced(scene, disk).next().is_some() => Some(true),
        RbdDriver::Librbd => {
            scene.machine.drive(&disk.disk.key).and_then(|drive| drive.has_written)
        }
    };
    let is_own = |owner: &Locker| {
        let mut clients = replaced(scene, disk).map(|client| &client.dead).chain([&own.address]);
        clients.any(|client| same_client(client, &owner.address))
    };
    unchanged(disk, last_writer::rule_out_others(facts, had_lock, is_own))
}

/// Refuses a disk that others may have written to.
fn unchanged(disk: &DiskFacts, judged: Result<(), WriterDoubt>) -> Result<(), RescueRefusal> {
    judged.map_err(|doubt| {
        let instead = if doubt == WriterDoubt::Unread { Instead::Again } else { Instead::Restart };
        RescueRefusal::of(disk, doubt.why(), instead)
    })
}

/// The new clients that rescues have given a disk's image.
fn replaced<'a>(scene: &Scene<'a>, disk: &'a DiskFacts) -> impl Iterator<Item = &'a NewClient> {
    let survey = scene.survey;
    let earlier = scene.earlier;
    earlier.iter().filter(move |client| survey.is_of(disk, client.target.identity()) == Same::Yes)
}

/// Whether a disk's new client can take the image's lock over. That needs the right to put the old
/// one on the blocklist, also where it is there already; without it each write fails.
fn lock_can_be_broken(
    scene: &Scene<'_>,
    disk: &DiskFacts,
    drive: Option<&QemuDrive>,
) -> Result<(), RescueRefusal> {
    let Some(storage) = scene.survey.storage_of(disk) else {
        return Err(RescueRefusal::of(disk, "its storage is unknown", Instead::Again));
    };
    let user = &storage.connection.user;
    let caps = storage.caps.as_ref().and_then(Reading::known);
    let why = match caps.map(|caps| (may_blocklist(caps), caps)) {
        Some((Some(true), _)) => return Ok(()),
        Some((Some(false), caps)) => format!(
            "client.{user} is not allowed to put clients on the blocklist, so its new client could \
                not take over the image's lock; `{}` grants it",
            ClusterRoute::of(Some(&storage.connection), true).display(caps_command(user, caps))
        ),
        // At worst the guest is paused again, or the firmware's variables stay as they are.
        _ if disk.disk.role == Role::Efi || drive.is_some_and(|drive| drive.pauses) => {
            return Ok(());
        }
        _ => format!(
            "it is not known whether client.{user} is allowed to put clients on the blocklist; \
                without that right, the guest would see I/O errors"
        ),
    };
    Err(RescueRefusal::of(disk, why, Instead::Again))
}

/// Refuses a disk whose dead client is off the blocklist soon, or it is not known when.
fn stays_fenced(
    survey: &Survey,
    disk: &DiskFacts,
    entry: &BlocklistEntry,
) -> Result<(), RescueRefusal> {
    if rescue_until(entry).is_some_and(|until| until >= survey.taken_at) {
        return Ok(());
    }
    let why = format!(
        "its dead client is on the blocklist only until {}, and its pending writes might succeed \
            after that",
        entry.until
    );
    Err(RescueRefusal::of(disk, why, Instead::Restart))
}

/// Returns the steps for a disk that is still on a dead device.
fn of_disk(scene: &Scene<'_>, dead: &DeadDisk) -> Result<Vec<RescueStep>, RescueRefusal> {
    let Scene { survey, .. } = scene;
    let drive = usable(dead.disk, dead.drive)?;
    let key = dead.disk.disk.key.clone();
    let device = dead.fresh.iter().map(|(mapping, _)| mapping.id).max();
    let swap = RescueStep::Swap(Swap { key, device, drive: drive.clone() });
    if device.is_some() {
        return Ok(vec![swap]);
    }
    let (Some(image), Some((mapping, ..))) =
        (ImageCase::of(survey, scene.policy, dead.disk), dead.devices.first())
    else {
        return Err(RescueRefusal::of(dead.disk, "its image could not be read", Instead::Again));
    };
    let rxbounce = rxbounce(survey, dead.disk);
    let action = image.action(Change::Map { noshare: true, rxbounce });
    Ok(vec![RescueStep::Map { action, dead: mapping.client_address.clone() }, swap])
}

/// The disk in QEMU, if that can give it another client and the guest has seen no error.
fn usable<'a>(
    disk: &DiskFacts,
    drive: Option<&'a QemuDrive>,
) -> Result<&'a QemuDrive, RescueRefusal> {
    let (why, instead) = match (disk.disk.role, drive) {
        (Role::Tpm, _) => ("the TPM's program cannot be given another device", Instead::Migrate),
        // QEMU tells nobody of a write that has failed here. It writes all of it anew after a live
        // migration.
        (Role::Efi, _) => ("the firmware may have lost its last writes", Instead::Migrate),
        (_, None) => ("QEMU shows no such disk", Instead::Migrate),
        (_, Some(drive)) if drive.read_only => {
            ("QEMU cannot replace the device of a read-only disk", Instead::Migrate)
        }
        (_, Some(drive)) => {
            let told = errors_seen_by_guest(drive)
                .map(|told| RescueRefusal::of(disk, told, Instead::Restart));
            return told.map_or(Ok(drive), Err);
        }
    };
    Err(RescueRefusal::of(disk, why, instead))
}
