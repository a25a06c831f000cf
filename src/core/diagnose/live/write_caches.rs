//! Decides whether a cache between a guest and the OSDs forbids resuming it. `rescue` and
//! `watch --resume` obey this rule; `check`, `doctor` and `attach` ask it for their advice. Pure.
//!
//! A cache acknowledges a write before the OSDs have it. If that write fails later, at best a flush
//! reports it. QEMU repeats only the flush, which then succeeds without the data. Nothing shows
//! afterwards whether that has happened, or on which disk: QEMU does not count such a flush as
//! failed.

use crate::base::reading::{Failure, Reading};
use crate::facts::ceph::image::LibrbdCache;
use crate::facts::pve::guest::{Disk, RbdDriver, Role};
use crate::facts::pve::qemu::DriveState;
use crate::facts::survey::Survey;
use std::collections::BTreeMap;
use std::fmt;

/// The key of the disk with the firmware's variables.
const EFI_DISK: &str = "efidisk0";

/// Why a disk may lose writes that the guest has seen acknowledged.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CacheDoubt {
    /// QEMU's cache mode turns on librbd's cache, or the page cache above a krbd device.
    Mode,
    /// A setting of Ceph turns on a cache of librbd, whatever QEMU's cache mode is.
    Librbd(LibrbdCache),
    /// QEMU does not show the cache mode.
    ModeUnknown,
    /// Ceph's settings could not be read. `None` if the disk's image was not read at all.
    Unread(Option<Failure>),
}

impl CacheDoubt {
    /// Whether there is a cache, as opposed to a setting that is not known.
    pub fn is_certain(&self) -> bool {
        matches!(self, Self::Mode | Self::Librbd(_))
    }

    /// Describes the doubt together with what it means for a guest that has had an I/O error.
    pub fn why(&self) -> String {
        format!("{self}, so writes that the guest considers done may be lost if it is resumed")
    }
}

impl fmt::Display for CacheDoubt {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Self::Mode => "its cache mode is neither `none` nor `directsync`",
            Self::Librbd(LibrbdCache::ByImage) => "its image has the setting `rbd_cache`",
            Self::Librbd(LibrbdCache::ByPool) => "its pool has the setting `rbd_cache`",
            Self::Librbd(LibrbdCache::Persistent) => {
                "it uses librbd's persistent write log (`rbd_persistent_cache_mode`)"
            }
            Self::Librbd(LibrbdCache::Earlier) => {
                "a cache of librbd was on earlier, and stays on until QEMU exits"
            }
            Self::ModeUnknown => "QEMU does not show its cache mode",
            Self::Unread(None) => "librbd's cache settings for its image were not read",
            Self::Unread(Some(failure)) => return write!(out, "{failure}"),
        })
    }
}

/// Whether the rule applies to a disk. Proxmox VE gives the EFI disk a cache on purpose, and the
/// TPM's program syncs each write before it acknowledges it.
pub fn applies_to(disk: &Disk) -> bool {
    disk.role == Role::Disk && !disk.cdrom && !disk.read_only && disk.is_open_while_running()
}

/// Judges one disk. `uncached` is whether QEMU's cache mode is `none` or `directsync`, and `librbd`
/// is what Ceph's settings add to that; `None` is unknown for both.
///
/// # Errors
/// The disk has a write cache, or may have one.
pub fn rule_out_cache(
    driver: RbdDriver,
    uncached: Option<bool>,
    librbd: Option<&Reading<Option<LibrbdCache>>>,
) -> Result<(), CacheDoubt> {
    // The kernel ignores librbd's settings.
    let librbd = if driver == RbdDriver::Krbd { Some(&Reading::Known(None)) } else { librbd };
    match (uncached, librbd) {
        (Some(false), _) => Err(CacheDoubt::Mode),
        (_, Some(Reading::Known(Some(cache)))) => Err(CacheDoubt::Librbd(*cache)),
        (_, Some(Reading::Unknown(failure))) => Err(CacheDoubt::Unread(Some(failure.clone()))),
        (_, None) => Err(CacheDoubt::Unread(None)),
        (None, _) => Err(CacheDoubt::ModeUnknown),
        (Some(true), _) => Ok(()),
    }
}

/// Judges a guest whose QEMU has these `drives`. After an I/O error, every RBD disk that it has
/// written to counts. Otherwise only those count whose key `is_dead` accepts.
///
/// # Errors
/// The key of a disk that forbids the resume, and why. A certain cache is named first.
pub fn rule_out_caches(
    survey: &Survey,
    is_paused_by_error: bool,
    drives: &[DriveState],
    is_dead: impl Fn(&str) -> bool,
) -> Result<(), (String, CacheDoubt)> {
    // A request may also fail while an administrator pauses the guest.
    let has_failed = is_paused_by_error || drives.iter().any(|drive| drive.has_failed);
    let judge = |key: &str, driver, librbd| {
        let drive = drives.iter().find(|drive| drive.key == key);
        let may_have_written = drive.is_none_or(|drive| drive.has_written != Some(false));
        let doubt = rule_out_cache(driver, drive.and_then(|drive| drive.uncached), librbd).err()?;
        (is_dead(key) || (has_failed && may_have_written)).then(|| (key.to_owned(), doubt))
    };
    let surveyed = survey.disks.iter().filter(|disk| applies_to(&disk.disk));
    let surveyed = surveyed
        .filter_map(|disk| judge(&disk.disk.key, disk.disk.access, disk.librbd_cache.as_ref()));
    // QEMU may have disks that the survey lacks, for example those of a storage with `mode: off`.
    let is_other = |drive: &&DriveState| {
        drive.key != EFI_DISK && survey.disks.iter().all(|disk| disk.disk.key != drive.key)
    };
    let others =
        drives.iter().filter(is_other).filter_map(|drive| judge(&drive.key, drive.driver?, None));
    surveyed.chain(others).min_by_key(|(_, doubt)| !doubt.is_certain()).map_or(Ok(()), Err)
}

/// A disk that would forbid resuming its guest after an I/O error.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CachedDisk {
    pub vmid: u32,
    pub key: String,
    pub doubt: CacheDoubt,
}

/// Returns a warning that names these disks, grouped by reason, or `None` if there are none.
pub fn warning(disks: &[CachedDisk]) -> Option<String> {
    let mut reasons: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for CachedDisk { vmid, key, doubt } in disks {
        reasons.entry(doubt.to_string()).or_default().push(format!("{vmid} {key}"));
    }
    let reasons = reasons.iter().map(|(why, disks)| format!("{} ({why})", disks.join(", ")));
    let has = if disks.iter().all(|disk| disk.doubt.is_certain()) { "have" } else { "may have" };
    (!disks.is_empty()).then(|| {
        format!(
            "`rescue` does not resume a guest with a write cache, because writes could be lost. \
                These disks {has} one: {}",
            reasons.collect::<Vec<_>>().join("; ")
        )
    })
}
