//! Findings about a guest paused by an I/O error: whether `rescue` can still save it, and until
//! when. Pure.
//!
//! This is only advice. `rescue` queries QEMU further and makes the decision
//! (`plan::rescue`).

use crate::base::dates::{When, shown};
use crate::base::reading::Reading;
use crate::diagnose::finding::Finding;
use crate::diagnose::live::last_writer::{self, WriterDoubt};
use crate::diagnose::live::write_caches::rule_out_caches;
use crate::facts::lock_owner::{blocklist_of, owner_without_watch};
use crate::facts::pve::guest::{RbdDriver, Role};
use crate::facts::pve::qemu::QemuFacts;
use crate::facts::survey::{DiskFacts, Survey};
use crate::rbd::address::same_client;
use crate::rbd::blocklist::{BlocklistEntry, entry_of};
use crate::rbd::findings::{Code, Variant};
use crate::rbd::lock::{LOST_AFTER, Locker};
use std::time::Duration;

/// For how long the dead client must stay on the blocklist, in seconds. Once it is off, its pending
/// writes may succeed.
const FENCED_FOR: u64 = 300;

/// Returns the Unix time until which a disk whose client this entry blocks can get a new client, or
/// `None` if the entry's expiry cannot be parsed.
pub fn rescue_until(entry: &BlocklistEntry) -> Option<u64> {
    let end = When::parse(&entry.until.replace("+0000", "Z")).ok()?;
    Some(end.seconds(Duration::ZERO).saturating_sub(FENCED_FOR))
}

/// Whether the running guest has the disk open: its config says so, and QEMU has not denied it.
pub fn is_open_in_guest(survey: &Survey, disk: &DiskFacts) -> bool {
    let qemu = survey.node.qemu.as_ref().and_then(Reading::known);
    disk.disk.is_open_while_running()
        && !qemu.is_some_and(|qemu| qemu.unopened.contains(&disk.disk.key))
}

/// What keeps `rescue` from saving a guest, with the disk and the reason.
pub enum RescueObstacle {
    NeedsRestart(String),
    /// QEMU cannot give a krbd disk another device, but a live migration may.
    DeviceFixed(String),
    CacheUnknown(String),
}

/// Returns what forbids resuming a guest that is paused, or would be paused for a rescue.
pub fn rescue_obstacle(survey: &Survey, qemu: &QemuFacts) -> Option<RescueObstacle> {
    let is_dead = |key: &str| {
        survey.disks.iter().any(|disk| disk.disk.key == key && !entries(survey, disk).is_empty())
    };
    let cache = rule_out_caches(survey, qemu.is_paused_by_error(), &qemu.drives, is_dead).err();
    let about = |disk: &DiskFacts, why: &str| format!("{}: {why}", disk.disk.key);
    for disk in &survey.disks {
        if qemu.is_paused_by_error()
            && let Some(why) = too_late(survey, qemu, disk)
        {
            return Some(RescueObstacle::NeedsRestart(about(disk, &why)));
        }
    }
    let dead = Vec::from_iter(survey.disks.iter().filter(|disk| is_dead(&disk.disk.key)));
    if let Some(disk) = dead.iter().find(|disk| has_shown_errors(qemu, disk)) {
        return Some(RescueObstacle::NeedsRestart(about(disk, "the guest has seen its errors")));
    }
    match (cache, dead.iter().find(|disk| has_fixed_device(disk))) {
        (Some((key, doubt)), _) if doubt.is_certain() => {
            Some(RescueObstacle::NeedsRestart(format!("{key}: {}", doubt.why())))
        }
        (_, Some(disk)) => {
            Some(RescueObstacle::DeviceFixed(about(disk, "it cannot be given another device")))
        }
        (Some((key, doubt)), None) => Some(RescueObstacle::CacheUnknown(format!("{key}: {doubt}"))),
        (None, None) => None,
    }
}

/// Whether a disk holds EFI variables that QEMU opens itself. QEMU reports no failed write there,
/// and a restart would not bring such a variable back either.
pub fn is_efi_by_librbd(disk: &DiskFacts) -> bool {
    disk.disk.role == Role::Efi && disk.disk.access == RbdDriver::Librbd
}

fn has_shown_errors(qemu: &QemuFacts, disk: &DiskFacts) -> bool {
    let mut drives = qemu.drives.iter();
    disk.disk.role == Role::Disk
        && drives.any(|drive| drive.key == disk.disk.key && drive.has_shown_errors)
}

/// Whether `rescue` refuses to switch this disk to a new device (`plan::rescue::usable`).
fn has_fixed_device(DiskFacts { disk, .. }: &DiskFacts) -> bool {
    disk.access == RbdDriver::Krbd && (matches!(disk.role, Role::Efi | Role::Tpm) || disk.read_only)
}

/// Whether a backup is under way. `rescue` refuses during its job, and its end powers off a guest
/// that is paused.
pub fn is_being_backed_up(survey: &Survey) -> bool {
    survey.guest.locked() == Some("backup")
}

/// A guest that QEMU has paused since a disk's request failed.
pub fn finding(survey: &Survey, qemu: &QemuFacts) -> Finding {
    let vmid = survey.guest.vmid;
    let evidence = format!("QEMU says `{}`; {}", qemu.status, qemu.failures());
    match rescue_obstacle(survey, qemu) {
        Some(RescueObstacle::NeedsRestart(why)) => {
            let commands = [format!("qm stop {vmid}"), format!("rbd-preflight start {vmid}")];
            let detail = format!("{evidence}; {why}");
            let variant = Variant::TooLateToRescue { vmid: vmid.to_string() };
            return Finding::of(variant, detail).steps(vmid, commands);
        }
        Some(RescueObstacle::DeviceFixed(why)) => {
            let variant = Variant::PausedBeyondRescue { vmid: vmid.to_string() };
            return Finding::of(variant, format!("{evidence}; {why}"));
        }
        Some(RescueObstacle::CacheUnknown(why)) => {
            let variant = Variant::PausedWithUnknownCache { vmid: vmid.to_string() };
            return Finding::of(variant, format!("{evidence}; {why}"));
        }
        None => {}
    }
    let is_fenced = survey.disks.iter().any(|disk| !entries(survey, disk).is_empty());
    if qemu.only_lacks_space() && !is_fenced {
        // A new client would find no more room than the old one.
        return Finding::of(Variant::PausedWithoutSpace, evidence);
    }
    if is_being_backed_up(survey) {
        return Finding::of(Variant::PausedDuringBackup { vmid: vmid.to_string() }, evidence);
    }
    let finding = Finding::new(Code::GuestPaused, evidence)
        .commands([format!("rbd-preflight rescue {vmid}")]);
    let entries = survey.disks.iter().flat_map(|disk| entries(survey, disk));
    let Some(until) = entries.filter_map(rescue_until).min() else { return finding };
    finding.told_as(Variant::RescueUntil { until: shown(until) })
}

/// Why a disk of a paused guest cannot get a new client any more, as far as the survey shows it.
fn too_late(survey: &Survey, qemu: &QemuFacts, disk: &DiskFacts) -> Option<String> {
    let is_written =
        disk.usage().is_open_for_writing() && is_open_in_guest(survey, disk) && !disk.disk.cdrom;
    let facts = disk.facts().filter(|_| is_written)?;
    let mapped = survey.mapped(disk).known().cloned().unwrap_or_default();
    let by_kernel = disk.disk.access == RbdDriver::Krbd;
    if by_kernel && mapped.is_empty() {
        return None;
    }
    let entries = entries(survey, disk);
    let ends = |entry: &&&BlocklistEntry| rescue_until(entry).is_some_and(|e| e < survey.taken_at);
    if let Some(entry) = entries.iter().find(ends) {
        return Some(format!("its dead client is on the OSD blocklist only until {}", entry.until));
    }
    if entries.is_empty()
        && disk.unwatched_for.found().is_some_and(|seconds| *seconds >= LOST_AFTER)
    {
        return Some(
            "its client has lost its watch on the image, and would write without a \
            lock"
                .to_owned(),
        );
    }
    let had_lock = match (by_kernel, &qemu.written) {
        (true, _) => Some(true),
        (false, Some(written)) => Some(written.contains(&disk.disk.key)),
        (false, None) => return None,
    };
    // Only `rescue` can identify QEMU's own clients.
    let is_own = |owner: &Locker| {
        !by_kernel
            || mapped.iter().any(|mapping| same_client(&mapping.client_address, &owner.address))
    };
    match last_writer::rule_out_others(facts, had_lock, is_own).err()? {
        WriterDoubt::Unread => None,
        doubt => Some(doubt.why().to_owned()),
    }
}

/// The entries of the blocklist that shut out a disk's client.
pub(crate) fn entries<'a>(survey: &'a Survey, disk: &'a DiskFacts) -> Vec<&'a BlocklistEntry> {
    if disk.disk.cdrom || !is_open_in_guest(survey, disk) {
        return Vec::new();
    }
    match disk.disk.access {
        RbdDriver::Krbd => {
            let mapped = survey.mapped(disk).known().cloned().unwrap_or_default();
            mapped.iter().filter_map(|mapping| survey.entry_of_device(mapping.id)).collect()
        }
        RbdDriver::Librbd => {
            fenced_owner(survey, disk).map(|(_, entry)| entry).into_iter().collect()
        }
    }
}

/// The owner of an image's lock that does not watch it any more and is on the blocklist: most
/// likely the QEMU of the guest that runs here.
pub fn fenced_owner<'a>(
    survey: &'a Survey,
    disk: &'a DiskFacts,
) -> Option<(&'a str, &'a BlocklistEntry)> {
    let owner = owner_without_watch(disk).filter(|_| disk.disk.access == RbdDriver::Librbd)?;
    let entry = entry_of(&owner.address, blocklist_of(survey, disk)?)?;
    Some((&owner.address, entry))
}
