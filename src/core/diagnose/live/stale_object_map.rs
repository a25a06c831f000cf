//! Decides which object maps must be flagged invalid before a paused guest is resumed. Pure.
//!
//! If an update of the object map times out, librbd marks the object in its memory all the same,
//! and its attempt to flag the stored map invalid may time out too. Later writes to that object
//! never reach the stored map, so the next client reads zeros there, and fast-diff omits it.
//!
//! Nothing shows afterwards whether that has happened. It may have happened on a disk that had no
//! error, or before the client was fenced, so the reason for the pause does not matter.
//!
//! krbd fails the write instead, and leaves its copy of the map as it was
//! (`rbd_object_map_update_finish`), so the repeated write repeats the update.

use crate::facts::ceph::image::Flags;
use crate::facts::pve::guest::RbdDriver;
use crate::facts::survey::DiskFacts;
use crate::rbd::features::Features;

/// The image or its lock could not be read, so its object map may be stale.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MapUnread;

/// Returns the flags to set on a disk's image, or `None` if it has no map that could be stale. The
/// caller must have ruled out other writers ([`crate::diagnose::live::last_writer`]).
///
/// # Errors
/// That is not known, so the guest may not be resumed.
pub fn flags_before_resume(disk: &DiskFacts) -> Result<Option<Flags>, MapUnread> {
    if disk.disk.access == RbdDriver::Krbd || !disk.usage().is_open_for_writing() {
        return Ok(None);
    }
    let image = disk.facts().ok_or(MapUnread)?;
    if !image.features.contains(Features::OBJECT_MAP) {
        return Ok(None);
    }
    // A client takes the lock before it first updates the map.
    let is_locked = !image.lock.known().ok_or(MapUnread)?.lockers.is_empty();
    Ok(is_locked.then_some(Flags::invalid(image.features)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::reading::{Failure, Reading};
    use crate::facts::ceph::image::{ImageFacts, ImageReading};
    use crate::facts::pve::guest::Role;
    use crate::rbd::lock::{Lock, Locker};
    use crate::samples::{owner, sample_survey};

    fn image(disk: &mut DiskFacts) -> &mut ImageFacts {
        let Some(ImageReading::Found(image)) = &mut disk.reading else { panic!("no image") };
        image
    }

    fn lock(lockers: Vec<Locker>) -> Reading<Lock> {
        Reading::Known(Lock { tag: "internal".to_owned(), exclusive: true, lockers })
    }

    /// Judges a disk that librbd has written to, after this change.
    fn with(change: impl FnOnce(&mut DiskFacts)) -> Result<Option<Flags>, MapUnread> {
        let mut disk = sample_survey().disks.remove(0);
        image(&mut disk).lock = lock(vec![owner()]);
        change(&mut disk);
        flags_before_resume(&disk)
    }

    #[test]
    fn each_map_that_librbd_may_have_updated_is_flagged() {
        let flags =
            |fast_diff_invalid| Ok(Some(Flags { object_map_invalid: true, fast_diff_invalid }));
        assert_eq!(with(|_| ()), flags(true));
        assert_eq!(with(|disk| disk.disk.role = Role::Efi), flags(true));
        assert_eq!(with(|disk| image(disk).features = Features::OBJECT_MAP), flags(false));
    }

    #[test]
    fn other_images_are_left_alone() {
        assert_eq!(with(|disk| disk.disk.access = RbdDriver::Krbd), Ok(None));
        assert_eq!(with(|disk| disk.disk.read_only = true), Ok(None));
        assert_eq!(with(|disk| disk.disk.cdrom = true), Ok(None));
        assert_eq!(with(|disk| image(disk).features = Features::EXCLUSIVE_LOCK), Ok(None));
        assert_eq!(with(|disk| image(disk).lock = lock(Vec::new())), Ok(None));
    }

    #[test]
    fn an_unread_fact_allows_neither_the_change_nor_the_resume() {
        let unread = Reading::Unknown(Failure::errno("list the lockers", 110));
        assert_eq!(with(|disk| image(disk).lock = unread), Err(MapUnread));
        assert_eq!(with(|disk| disk.reading = None), Err(MapUnread));
    }
}
