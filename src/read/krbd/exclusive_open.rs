//! Detects in-kernel users of a device, such as an imported ZFS pool or an iSCSI export. They have
//! no process, mount or stacked device.
//!
//! They do claim the device exclusively, like a mount or device-mapper. While a claim is held,
//! `open` with `O_EXCL` fails with EBUSY, and a claim on a partition covers the whole disk (Linux
//! `block/bdev.c`, `bd_may_claim`). The probing `open` is itself a claim for a few microseconds,
//! and changes nothing.

use crate::base::reading::{Failure, Reading};
use crate::facts::krbd::holders::Holder;
use crate::read::krbd::holders::{holders_of, partitions};
use crate::sys::root::Root;
use libc::{EBUSY, ENODEV, ENOENT, ENXIO, O_EXCL, O_NONBLOCK};
use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::Duration;

/// How many probes in a row must find a claim. A concurrent probe by another run of this tool looks
/// like a claim too.
const PROBE_COUNT: u32 = 4;
const PAUSE: Duration = Duration::from_millis(50);

/// Returns whether a device, given by its name in `/dev`, is claimed.
type ClaimProbe<'a> = &'a dyn Fn(&str) -> Result<bool, Failure>;

/// Returns the holders of those `/dev/rbdN` in `ids` that are claimed although they had no visible
/// user. Unclaimed devices are omitted.
///
/// The reading is unknown if the device cannot be opened for another reason.
pub fn unseen(root: &Root, ids: &[u32]) -> BTreeMap<u32, Reading<Vec<Holder>>> {
    find(root, ids, &|device| is_claimed(&root.path(format!("/dev/{device}"))))
}

fn find(root: &Root, ids: &[u32], ask: ClaimProbe) -> BTreeMap<u32, Reading<Vec<Holder>>> {
    let look = |ids: &mut dyn Iterator<Item = u32>| -> BTreeMap<u32, Result<String, Failure>> {
        ids.filter_map(|id| Some((id, unexplained(root, id, ask).transpose()?))).collect()
    };
    let mut claims = look(&mut ids.iter().copied());
    for _ in 1..PROBE_COUNT {
        if claims.is_empty() {
            return BTreeMap::new();
        }
        std::thread::sleep(PAUSE);
        claims = look(&mut claims.into_keys());
    }
    // Scan again to catch a process or mount that appeared in the meantime.
    let seen = holders_of(root, &claims.keys().copied().collect::<Vec<_>>());
    let holders = |(id, claim): (u32, Result<String, Failure>)| {
        let holders = match (&seen, claim) {
            (Reading::Unknown(failure), _) => Reading::Unknown(failure.clone()),
            (_, Err(failure)) => Reading::Unknown(failure),
            (Reading::Known(all), Ok(device)) => {
                let mut holders = all.get(&id).map_or_default(|users| users.holders.clone());
                if holders.iter().all(Holder::is_built_on_it) {
                    holders.push(Holder::Kernel { device });
                }
                Reading::Known(holders)
            }
        };
        (id, holders)
    };
    claims.into_iter().map(holders).collect()
}

/// Returns the partition, or the whole disk, that is claimed without a device stacked on it.
fn unexplained(root: &Root, id: u32, ask: ClaimProbe) -> Result<Option<String>, Failure> {
    let disk = format!("rbd{id}");
    let directory = root.path(format!("/sys/block/{disk}"));
    if !ask(&disk)? || has_link(&directory) {
        return Ok(None);
    }
    let partitions = partitions(&directory, &disk)?;
    let mut claimed = Vec::new();
    for partition in partitions.iter().filter(|partition| !has_link(&directory.join(partition))) {
        if ask(partition)? {
            claimed.push(partition);
        }
    }
    Ok(match claimed[..] {
        [] if !partitions.is_empty() => None,
        [partition] if partitions.len() > 1 => Some(partition.clone()),
        _ => Some(disk),
    })
}

/// Whether device-mapper, MD or the like is built on a device: their claims show in sysfs.
fn has_link(directory: &Path) -> bool {
    std::fs::read_dir(directory.join("holders")).is_ok_and(|mut links| links.next().is_some())
}

fn is_claimed(file: &Path) -> Result<bool, Failure> {
    let opened = OpenOptions::new().read(true).custom_flags(O_EXCL | O_NONBLOCK).open(file);
    match opened.map(drop) {
        Ok(()) => Ok(false),
        Err(error) => match error.raw_os_error() {
            Some(EBUSY) => Ok(true),
            // It is no longer mapped.
            Some(ENOENT | ENXIO | ENODEV) => Ok(false),
            _ => Err(Failure::path("open", file, &error)),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    /// A node with rbd0, which has two partitions, and rbd1.
    fn node() -> (tempfile::TempDir, Root) {
        let directory = tempfile::tempdir().unwrap();
        let root = Root::new(directory.path());
        for (file, text) in [
            ("/sys/block/rbd0/dev", "252:0\n"),
            ("/sys/block/rbd1/dev", "252:16\n"),
            ("/proc/self/mountinfo", ""),
        ] {
            std::fs::create_dir_all(root.path(file).parent().unwrap()).unwrap();
            std::fs::write(root.path(file), text).unwrap();
        }
        for disk in ["rbd0/rbd0p1", "rbd0/rbd0p2", "rbd0", "rbd1"] {
            std::fs::create_dir_all(root.path(format!("/sys/block/{disk}/holders"))).unwrap();
        }
        (directory, root)
    }

    /// What has come of asking for both disks while these devices are claimed.
    fn found(root: &Root, claimed: &[&str]) -> Vec<(u32, Vec<String>)> {
        let found = find(root, &[0, 1], &|device| Ok(claimed.contains(&device)));
        let told = |holders: Reading<Vec<Holder>>| {
            holders.known().unwrap().iter().map(Holder::to_string).collect()
        };
        found.into_iter().map(|(id, holders)| (id, told(holders))).collect()
    }

    #[test]
    fn what_has_claimed_a_disk_or_a_partition_is_found_where_nothing_else_explains_it() {
        let (_directory, root) = node();
        let claim = |place: &str| {
            format!("used inside the kernel{place} (ZFS pool, iSCSI export or the like)")
        };
        assert_eq!(found(&root, &[]), []);
        assert_eq!(found(&root, &["rbd1"]), [(1, vec![claim("")])]);
        assert_eq!(found(&root, &["rbd0", "rbd0p1", "rbd0p2"]), [(0, vec![claim("")])]);
        assert_eq!(found(&root, &["rbd0", "rbd0p2"]), [(0, vec![claim(" on rbd0p2")])]);
        // A volume group on the second partition explains the claim, and not another one.
        std::fs::create_dir(root.path("/sys/block/rbd0/rbd0p2/holders/dm-3")).unwrap();
        assert_eq!(found(&root, &["rbd0", "rbd0p2"]), []);
        let told = found(&root, &["rbd0", "rbd0p1", "rbd0p2"]);
        assert_eq!(told[0].1.last(), Some(&claim(" on rbd0p1")), "{told:?}");
    }

    /// Another run of this tool asks at the same moment; a mount has come meanwhile.
    #[test]
    fn a_moments_claim_is_none_and_what_shows_by_now_is_named() {
        let (_directory, root) = node();
        let asked = Cell::new(0);
        let once = |_: &str| Ok(asked.replace(asked.get() + 1) == 0);
        assert_eq!(find(&root, &[1], &once), BTreeMap::new());
        let mount = "30 22 252:16 / /mnt rw - xfs /dev/rbd1 rw\n";
        std::fs::write(root.path("/proc/self/mountinfo"), mount).unwrap();
        assert_eq!(found(&root, &["rbd1"]), [(1, vec!["mounted at /mnt".to_owned()])]);
    }

    #[test]
    fn a_device_that_cannot_be_opened_is_unknown() {
        let (_directory, root) = node();
        let found = find(&root, &[1], &|device| Err(Failure::errno(format!("open {device}"), 13)));
        assert_eq!(found[&1].failure().unwrap().errno, Some(13));
    }

    #[test]
    fn a_device_that_is_gone_is_claimed_by_nobody() {
        let (_directory, root) = node();
        assert_eq!(unseen(&root, &[1]), BTreeMap::new());
        // What O_EXCL means of a block device alone.
        std::fs::create_dir_all(root.path("/dev")).unwrap();
        std::fs::write(root.path("/dev/rbd1"), "").unwrap();
        assert_eq!(unseen(&root, &[1]), BTreeMap::new());
    }
}
