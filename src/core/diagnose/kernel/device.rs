//! The only place that decides whether a guest can use an existing krbd device. Pure.
//!
//! A kernel client that was blocklisted, or whose image briefly disappeared, loses its watch
//! permanently but believes that it still holds the lock (`rbd_reregister_watch` in Linux 6.1 to
//! 6.12). Once the blocklist entry expires, writes through the device succeed again without a watch
//! or lock, and overwrite snapshots that the kernel does not know about.

use crate::diagnose::objection::Objection;
use crate::facts::krbd::Mapping;
use crate::facts::pve::guest::{RbdDriver, Role};
use crate::facts::survey::{DiskFacts, Survey};
use crate::rbd::action::{Action, Change};
use crate::rbd::blocklist::BlocklistEntry;
use crate::rbd::lock::LOST_AFTER;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DeviceState<'a> {
    /// The guest can read and write through it.
    Sound,
    /// Its kernel client is on the OSD blocklist: every request fails.
    Fenced(&'a BlocklistEntry),
    /// Its kernel client has not watched the image for so many seconds.
    Unwatched(u64),
    /// It was mapped for reading only, and the guest writes.
    ReadOnly,
    /// It was mapped under an earlier name of image or pool: Proxmox VE does not find the device.
    EarlierName,
}

/// The state of a device on which a disk's image is mapped.
pub fn state<'a>(survey: &'a Survey, disk: &DiskFacts, mapping: &Mapping) -> DeviceState<'a> {
    if let Some(entry) = survey.entry_of_device(mapping.id) {
        return DeviceState::Fenced(entry);
    }
    let writes = !disk.disk.read_only
        && !disk.disk.overlay
        && !matches!(disk.disk.role, Role::Cdrom | Role::Vmstate);
    let by_kernel = disk.disk.access == RbdDriver::Krbd;
    let linked = disk.linked_number() == Some(mapping.id);
    match (mapping.read_only, disk.unwatched_for.found()) {
        (Some(true), _) if writes => DeviceState::ReadOnly,
        (Some(true), _) => DeviceState::Sound,
        (_, Some(&seconds)) => DeviceState::Unwatched(seconds),
        _ if by_kernel && !linked && disk.spec() != Some(mapping.spec()) => {
            DeviceState::EarlierName
        }
        _ => DeviceState::Sound,
    }
}

/// Returns the seconds until a second check can confirm that a disk's device has lost its watch.
pub fn second_look_in(disk: &DiskFacts) -> Option<u64> {
    LOST_AFTER.checked_sub(*disk.unwatched_for.found()?).filter(|left| *left > 0)
}

/// # Errors
/// Why a device may not be unmapped now: its watch may come back.
pub fn allow_now(survey: &Survey, action: &Action) -> Result<(), Objection> {
    let Change::Unmap { device } = action.change else { return Ok(()) };
    if let Some(failure) = survey.node.kernel.mappings.failure() {
        let why = format!("it is not known what this node's kernel has mapped: {failure}");
        return Err(Objection::No(why));
    }
    // The second check only spares a device that may recover, and a blocklisted one does not, even
    // if its entry expires in a moment. The unmap is harmless then too: a closed device has nothing
    // left to write, and its client can release no lock but its own.
    if survey.entry_of_device(device).is_some() {
        return Ok(());
    }
    let is_on_device = |disk: &&DiskFacts| {
        survey.mapped(disk).known().into_iter().flatten().any(|mapping| mapping.id == device)
    };
    match survey.disks.iter().find(is_on_device).and_then(second_look_in) {
        Some(seconds) => {
            let question = format!("whether /dev/rbd{device} has lost its watch");
            Err(Objection::NotYet { seconds, question })
        }
        None => Ok(()),
    }
}
