//! Finds images that may be a missing image under a new name: they are in the same pool, are named
//! after the same guest, and no guest config references them. Runs only if an image is missing.

use crate::base::reading::Failure;
use crate::diagnose::images::image::may_be_the_disk;
use crate::facts::ceph::image::{ImageReading, Namesake};
use crate::facts::pve::guest::Role;
use crate::facts::pve::volume::owner;
use crate::facts::survey::{DiskFacts, Survey};
use crate::read::ceph::pool_images::{ConnectedPool, find_image_names, is_unwatched};
use crate::read::pve::node::all_guests;
use crate::sys::root::Root;
use std::cell::LazyCell;
use std::collections::{BTreeSet, HashMap};
use std::time::{Duration, Instant};

/// The most images that are read for one disk.
const MAX_NAMESAKES: usize = 8;

/// Lists each pool once. The whole search may slightly exceed `limit`.
pub fn add_renamed_images(root: &Root, surveys: &mut [Survey], limit: Duration) {
    let until = Instant::now() + limit;
    let left = || until.saturating_duration_since(Instant::now()).max(Duration::from_secs(1));
    let named = LazyCell::new(|| named_anywhere(root));
    let mut pools = HashMap::new();
    for survey in surveys {
        for index in 0..survey.disks.len() {
            let Some((place, missing)) = missing(survey, &survey.disks[index]) else { continue };
            // Suggest nothing if a config is unreadable, since it may reference the image.
            let Ok(named) = &*named else { return };
            let names = pools
                .entry(place.clone())
                .or_insert_with(|| find_image_names(&place, left()).unwrap_or_default());
            let alike = names.iter().filter(|(name, _)| {
                is_alike(&missing, name)
                    && may_be_the_disk(survey.guest.vmid, &missing, name)
                    && !named.contains(name)
                    && Instant::now() < until
            });
            let namesakes = alike.take(MAX_NAMESAKES).map(|(name, id)| Namesake {
                image: name.clone(),
                unused: is_unwatched(&place, id, left()),
            });
            survey.disks[index].namesakes = namesakes.collect();
        }
    }
}

/// Returns the pool and name of a data disk whose image is missing.
fn missing(survey: &Survey, disk: &DiskFacts) -> Option<(ConnectedPool, String)> {
    let of_data = !matches!(disk.disk.role, Role::Cloudinit | Role::Vmstate);
    (disk.reading == Some(ImageReading::ImageMissing) && of_data).then_some(())?;
    Some((ConnectedPool::of_disk(survey, disk)?, disk.disk.image.clone()?))
}

/// Whether an image may be the missing one: `base-516-disk-0` or `old-vm-516-disk-0` for
/// `vm-516-disk-0`. Cloud-init and VM state images are excluded because Proxmox VE recreates them.
fn is_alike(missing: &str, name: &str) -> bool {
    let made_anew = name.contains("-cloudinit") || name.contains("-state-");
    let same_owner = owner(missing).is_some_and(|vmid| owner(name) == Some(vmid));
    !made_anew && (same_owner || name.contains(missing))
}

/// Returns every word in all guest configs. This also covers images referenced by snapshots, unused
/// disks and linked clones.
fn named_anywhere(root: &Root) -> Result<BTreeSet<String>, Failure> {
    let mut words = BTreeSet::new();
    for file in all_guests(root)? {
        words.extend(words_of(&file.read(root)?));
    }
    Ok(words)
}

fn words_of(config: &[u8]) -> BTreeSet<String> {
    let text = String::from_utf8_lossy(config);
    let words = text.split(|sign: char| sign.is_whitespace() || ":/,=".contains(sign));
    words.map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_is_alike_by_its_guest_or_by_the_whole_name() {
        let alike = |name| is_alike("vm-516-disk-0", name);
        for name in ["base-516-disk-0", "vm-516-disk-3", "old-vm-516-disk-0", "vm-516-disk-0.bak"] {
            assert!(alike(name), "{name}");
        }
        for name in ["vm-5160-disk-0", "vm-517-disk-0", "vm-516-cloudinit", "vm-516-state-a"] {
            assert!(!alike(name), "{name}");
        }
    }

    #[test]
    fn a_config_names_what_its_snapshots_unused_disks_and_clones_name() {
        let config = b"scsi0: ceph:base-9-disk-0/vm-1-disk-0,size=8G\nunused0: ceph:vm-1-disk-1\n\
            [s]\nscsi0: file=ceph:vm-1-disk-2\n";
        let words = words_of(config);
        for name in ["base-9-disk-0", "vm-1-disk-0", "vm-1-disk-1", "vm-1-disk-2"] {
            assert!(words.contains(name), "{name}");
        }
    }
}
