//! Reads the write caches of guests' disks, for [`crate::diagnose::live::write_caches`].
//!
//! librbd sets its cache up when it opens an image, and keeps it if the setting is removed later.
//! So a cache that any run has seen while the guest's QEMU was running is noted in /run, and counts
//! until that process has exited. Otherwise removing the setting would seem to cure a refusal.

use crate::base::reading::{Failure, Reading, error_text};
use crate::diagnose::live::write_caches::{CachedDisk, applies_to, rule_out_cache};
use crate::facts::ceph::image::LibrbdCache;
use crate::facts::process::ProcessStat;
use crate::facts::pve::connection::Connection;
use crate::facts::pve::guest::{Disk, Guest, RbdDriver};
use crate::facts::survey::Survey;
use crate::read::ceph::librbd_cache::{NamedImage, read_librbd_caches};
use crate::read::pve::connection::connection;
use crate::read::pve::node::{qemu_file, qemu_pid};
use crate::read::pve::storage::StorageConfig;
use crate::read::pve::werror::WerrorSetting;
use crate::sys::parallel::for_each;
use crate::sys::private_dir::{PrivateDir, RUN, file_name};
use crate::sys::root::Root;
use anyhow::Result;
use nix::fcntl::OFlag;
use std::collections::{BTreeMap, HashMap};
use std::io::{Read, Write};
use std::time::Duration;

/// The read limit for a note, in bytes.
const MAX_NOTE_BYTES: u64 = 64;

/// The caches of librbd, by VMID and the disk's key.
type Caches = BTreeMap<(u32, String), Reading<Option<LibrbdCache>>>;

/// A disk that QEMU opens through librbd.
struct Wanted<'a> {
    vmid: u32,
    disk: &'a Disk,
    image: NamedImage,
    connection: Connection,
}

fn is_wanted(disk: &Disk) -> bool {
    applies_to(disk) && disk.access == RbdDriver::Librbd
}

/// Adds librbd's caches to the surveys. Each cluster has `limit` to answer.
pub fn add_librbd_caches(root: &Root, surveys: &mut [&mut Survey], limit: Duration) {
    let wanted = surveys.iter().flat_map(|survey| {
        survey.disks.iter().filter(|disk| is_wanted(&disk.disk)).filter_map(|disk| {
            let image = (disk.spec()?, Some(disk.facts()?.id.clone()));
            let connection = survey.storage_of(disk)?.connection.clone();
            Some(Wanted { vmid: survey.guest.vmid, disk: &disk.disk, image, connection })
        })
    });
    let mut caches = ask_clusters(root, wanted, limit);
    for survey in surveys {
        for disk in &mut survey.disks {
            disk.librbd_cache = caches.remove(&(survey.guest.vmid, disk.disk.key.clone()));
        }
    }
}

/// Returns the disks that would forbid resuming these VMs after an I/O error, by their configs and
/// Ceph's settings. Each cluster has `limit` to answer.
pub fn cached_disks(
    root: &Root,
    storages: &StorageConfig,
    guests: &[(Guest, WerrorSetting)],
    limit: Duration,
) -> Vec<CachedDisk> {
    let disks = guests.iter().flat_map(|(guest, setting)| {
        let disks = guest.disks.iter().filter(|disk| applies_to(disk));
        disks.map(|disk| (guest.vmid, disk, !setting.cached.contains(&disk.key)))
    });
    let wanted = disks.clone().filter(|(_, disk, _)| is_wanted(disk));
    let wanted = wanted.filter_map(|(vmid, disk, _)| {
        let storage = storages.rbd.iter().find(|storage| storage.id == disk.storage)?;
        let connection = connection(root, storage).ok()?;
        Some(Wanted { vmid, disk, image: (disk.spec()?, None), connection })
    });
    let caches = ask_clusters(root, wanted, limit);
    let judged = disks.filter_map(|(vmid, disk, uncached)| {
        let librbd = caches.get(&(vmid, disk.key.clone()));
        let doubt = rule_out_cache(disk.access, Some(uncached), librbd).err()?;
        Some(CachedDisk { vmid, key: disk.key.clone(), doubt })
    });
    judged.collect()
}

/// Asks the clusters in parallel.
fn ask_clusters<'a>(
    root: &Root,
    wanted: impl Iterator<Item = Wanted<'a>>,
    limit: Duration,
) -> Caches {
    let mut clusters: HashMap<Connection, Vec<Wanted>> = HashMap::new();
    for one in wanted {
        clusters.entry(one.connection.clone()).or_default().push(one);
    }
    let answers = for_each(&clusters, usize::MAX, |(connection, disks)| {
        let images: Vec<NamedImage> = disks.iter().map(|one| one.image.clone()).collect();
        let caches = disks.iter().zip(read_librbd_caches(connection, &images, limit));
        let caches = caches.map(|(Wanted { vmid, disk, .. }, now)| {
            ((*vmid, disk.key.clone()), with_earlier(root, *vmid, &disk.volid, now))
        });
        caches.collect::<Vec<_>>()
    });
    answers.into_iter().flatten().flatten().collect()
}

/// Notes a cache that is on `now`, or returns one that was noted for the same QEMU process.
fn with_earlier(
    root: &Root,
    vmid: u32,
    volid: &str,
    now: Reading<Option<LibrbdCache>>,
) -> Reading<Option<LibrbdCache>> {
    let Some(process) = qemu_process(root, vmid) else { return now };
    let file = file_name(&["cached".to_owned(), vmid.to_string(), volid.to_owned()]);
    if let Reading::Known(Some(_)) = now {
        if let Err(error) = write_note(root, &file, &process) {
            log::warn!("cannot note that {volid} has a write cache: {}", error_text(&error));
        }
        return now;
    }
    match read_note(root, &file) {
        Ok(noted) if noted == process => Reading::Known(Some(LibrbdCache::Earlier)),
        Ok(_) => now,
        Err(error) => {
            Reading::Unknown(Failure::new("read whether it had a cache", error_text(&error)))
        }
    }
}

/// Returns the ID and start time of a VM's QEMU, or `None` if it is not running.
fn qemu_process(root: &Root, vmid: u32) -> Option<String> {
    let stat = ProcessStat::parse(&String::from_utf8_lossy(&qemu_file(root, vmid, "stat").ok()?))?;
    Some(format!("{} {}\n", qemu_pid(root, vmid).ok()?, stat.started))
}

fn write_note(root: &Root, name: &str, process: &str) -> Result<()> {
    // Another run may be reading the note, so it is never empty in between.
    let flags = OFlag::O_CREAT | OFlag::O_WRONLY;
    let mut file = PrivateDir::create(&root.path(RUN))?.file(name, flags)?;
    file.write_all(process.as_bytes())?;
    Ok(file.set_len(process.len() as u64)?)
}

fn read_note(root: &Root, name: &str) -> Result<String> {
    let mut text = String::new();
    let Some(directory) = PrivateDir::open(&root.path(RUN))? else { return Ok(text) };
    if let Some(file) = directory.try_file(name, OFlag::O_RDONLY)? {
        file.take(MAX_NOTE_BYTES).read_to_string(&mut text)?;
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::tree;

    #[test]
    fn a_cache_that_was_seen_counts_until_its_qemu_has_exited() {
        let (_directory, root) =
            tree(&[("/run/x", ""), ("/var/run/qemu-server/516.pid", "7\n"), ("/proc/7/x", "")]);
        let start = |at: u32| {
            let stat = format!("7 (kvm) S {}{at} 0\n", "1 ".repeat(18));
            std::fs::write(root.path("/proc/7/stat"), stat).unwrap();
        };
        let see = |volid, now| with_earlier(&root, 516, volid, Reading::Known(now)).take().unwrap();
        let on = Some(LibrbdCache::ByPool);
        assert_eq!((see("ceph:a", on), see("ceph:a", None)), (on, None), "it is not running");
        start(1000);
        assert_eq!((see("ceph:a", None), see("ceph:a", on)), (None, on));
        assert_eq!((see("ceph:a", None), see("ceph:b", None)), (Some(LibrbdCache::Earlier), None));
        start(20);
        assert_eq!((see("ceph:a", None), see("ceph:a", on)), (None, on));
        assert_eq!(see("ceph:a", None), Some(LibrbdCache::Earlier));
    }
}
