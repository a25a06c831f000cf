//! The safety rules for changing a guest's images. [`crate::diagnose::clients::lock_takeover`] has
//! the rules for a lock whose owner may be alive.
//!
//! `diagnose` checks both before it proposes a change, and `change` checks them again on a fresh
//! survey just before it makes one. `rescue` works on running guests and has its own rules
//! (`plan::rescue`).

use crate::base::reading::{Failure, Reading};
use crate::diagnose::clients::watch_of_failed_start::left_by_failed_start;
use crate::facts::ceph::image::ImageFacts;
use crate::facts::krbd::Mapping;
use crate::facts::lock_owner::{LockOwnerLiveness, lock_owner_liveness};
use crate::facts::survey::{DiskFacts, StorageFacts, Survey};
use crate::rbd::features::Features;
use crate::rbd::lock::Watcher;
use crate::rbd::spec::Spec;

/// `lock:` values under which a start is ordinary: vzdump of a stopped guest, resume from
/// hibernation.
pub const HARMLESS_LOCKS: [&str; 2] = ["backup", "suspended"];

/// # Errors
/// Why nothing of this guest may be changed.
pub fn allow_guest(survey: &Survey) -> Result<(), String> {
    let guest = &survey.guest;
    let node = &survey.node;
    match &node.running {
        Reading::Known(true) if guest.node == node.name => {
            return Err("the guest is running".into());
        }
        Reading::Unknown(failure) if guest.node == node.name => {
            return unknown("whether the guest runs", failure);
        }
        _ => allow_node(survey)?,
    }
    if let Some(lock) = guest.locked().filter(|lock| !HARMLESS_LOCKS.contains(lock)) {
        return Err(format!("the guest's config is locked ({lock})"));
    }
    if guest.template { Err("the guest is a template".into()) } else { Ok(()) }
}

/// # Errors
/// Why the guest is not certain to be this node's.
pub fn allow_node(survey: &Survey) -> Result<(), String> {
    if survey.guest.node != survey.node.name {
        return Err(format!("the guest belongs to node {}", survey.guest.node));
    }
    match &survey.node.quorate {
        Reading::Known(true) => Ok(()),
        Reading::Known(false) => Err("the cluster has no quorum".into()),
        Reading::Unknown(failure) => unknown("whether the cluster has quorum", failure),
    }
}

/// # Errors
/// Why no image on a storage may be changed, not even our own records on it.
pub fn allow_storage(storage: &StorageFacts) -> Result<(), String> {
    if storage.unusable_key.is_some() {
        return Err(format!("the key of the storage {} does not work", storage.section.id));
    }
    Ok(())
}

fn unknown(what: &str, failure: &Failure) -> Result<(), String> {
    Err(format!("it is not known {what}: {failure}"))
}

/// Whether a change may be forbidden only for now: the node has no quorum, a fact that the rules
/// ask for could not be read, or Ceph still has the watch of a failed start.
pub fn may_allow_later(survey: &Survey, disk: Option<&DiskFacts>) -> bool {
    let node = &survey.node;
    let unread = |disk: &DiskFacts| {
        let facts = disk.facts();
        let devices = survey.mappings().filter(|mapping| survey.is_mapping_of(disk, mapping));
        let mut users = devices.filter_map(|mapping| node.mapping_users.get(&mapping.id));
        let owner = disk.lock_owner.as_ref().and(lock_owner_liveness(survey, disk));
        survey.mapped(disk).failure().is_some()
            || matches!(owner, Some(LockOwnerLiveness::Unknown(_)))
            || users.any(|users| users.holders.failure().is_some())
            || facts.is_some_and(|facts| {
                facts.migration.failure().is_some()
                    || facts.mirroring.failure().is_some()
                    || facts.watchers.failure().is_some()
                    || facts.lock.failure().is_some()
            })
    };
    let has_left_watch = |disk: &DiskFacts| {
        let mut watchers = disk.facts().and_then(|it| it.watchers.known()).into_iter().flatten();
        watchers.any(|watch| left_by_failed_start(survey, disk, watch).is_some())
    };
    // Another run of this tool may be making that very change.
    disk.is_some_and(|disk| disk.own_run.is_some())
        || node.quorate != Reading::Known(true)
        || node.running.failure().is_some()
        || disk.is_some_and(|disk| unread(disk) || has_left_watch(disk))
}

/// `mapped` is where this node's kernel has the image mapped, `harmless` are watchers that need not
/// be waited for.
///
/// # Errors
/// Why the image may not be changed.
pub fn allow_image(
    spec: &Spec,
    facts: &ImageFacts,
    mapped: &Reading<Vec<Mapping>>,
    harmless: &[Watcher],
) -> Result<(), String> {
    if spec.image.starts_with('-') || spec.image.contains(['@', '/']) {
        return Err("its name could be mistaken for something else on a command line".into());
    }
    // Invalid UTF-8 is decoded to this character (`pve::perl::lossy`), and another image could
    // really have the resulting name.
    if spec.to_string().contains(char::REPLACEMENT_CHARACTER) {
        return Err("its name is not text, and could be taken for another image's".into());
    }
    allow_header(facts)?;
    if facts.unwritten.is_some() {
        return Err("its last writes are in a persistent write-back cache".into());
    }
    match mapped {
        Reading::Known(mapped) if mapped.is_empty() => {}
        Reading::Known(mapped) => {
            return Err(format!("this node's kernel has it mapped as /dev/rbd{}", mapped[0].id));
        }
        Reading::Unknown(failure) => {
            return Err(format!("it is not known what this node's kernel has mapped: {failure}"));
        }
    }
    let watchers = match &facts.watchers {
        Reading::Known(watchers) => watchers,
        Reading::Unknown(failure) => {
            return Err(format!("it is not known who has it open: {failure}"));
        }
    };
    let lock = match &facts.lock {
        Reading::Known(lock) => lock,
        Reading::Unknown(failure) => {
            return Err(format!("it is not known who has locked it: {failure}"));
        }
    };
    if let Some(watcher) = watchers.iter().find(|watcher| !harmless.contains(watcher)) {
        return Err(format!("client.{} at {} has it open", watcher.client, watcher.address));
    }
    match lock.set_by_hand() {
        Some(locker) => Err(format!("{} holds a lock on it that was set by hand", locker.client)),
        None => Ok(()),
    }
}

/// # Errors
/// Why not even the image's configuration may be written: Ceph keeps a copy of the image in step.
pub fn allow_header(facts: &ImageFacts) -> Result<(), String> {
    if facts.features.contains(Features::MIGRATING) {
        return Err("a live migration of the image is under way".into());
    }
    match &facts.migration {
        Reading::Known(None) => {}
        Reading::Known(Some(state)) => {
            return Err(format!("a live migration of the image is {state}"));
        }
        Reading::Unknown(failure) => {
            return Err(format!("its migration state is not known: {failure}"));
        }
    }
    match &facts.mirroring {
        Reading::Known(None) => {}
        Reading::Known(Some(mirroring)) if !mirroring.primary => {
            return Err("it is the non-primary copy of a mirrored image".into());
        }
        Reading::Known(Some(mirroring)) if mirroring.mode != "snapshot" => {
            return Err(format!("it is mirrored by {}", mirroring.mode));
        }
        Reading::Known(Some(_)) => {}
        Reading::Unknown(failure) => return Err(format!("its mirroring is not known: {failure}")),
    }
    if facts.features.contains(Features::NON_PRIMARY) {
        return Err("it is the non-primary copy of a mirrored image".into());
    }
    Ok(())
}
