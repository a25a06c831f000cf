//! Safety rules for breaking a lock whose owner has no watch on the image but may still be alive
//! ([`crate::facts::lock_owner`]).
//!
//! Every takeover puts the owner on the OSD blocklist, which cuts off all images it has open. That
//! applies to `rbd map`, a feature change, QEMU and librbd's own lock break (`BreakRequest` in
//! Ceph's `src/librbd/managed_lock`, `rbd_try_lock` in the kernel).

use crate::base::first_few::first_few;
use crate::diagnose::objection::Objection;
use crate::facts::lock_owner::{LockOwnerLiveness, lock_owner_liveness, owner_without_watch};
use crate::facts::survey::{DiskFacts, Survey};
use crate::rbd::action::{Action, Change};
use crate::rbd::identity::Same;

/// # Errors
/// Why the image's lock must not be taken over, either now or after a second check.
pub fn allow(survey: &Survey, disk: &DiskFacts) -> Result<(), String> {
    let facts = disk.facts().ok_or("its image could not be read")?;
    // Any of these failed reads could hide the owner, or evidence that it is alive.
    let unread =
        [facts.lock.failure(), facts.watchers.failure(), survey.node.kernel.mappings.failure()];
    if let Some(failure) = unread.into_iter().flatten().next() {
        return Err(format!("it is not known whether a live client owns its lock: {failure}"));
    }
    // If there is no lock, or its owner watches the image, the rules for watchers apply instead.
    let Some(owner) = owner_without_watch(disk) else { return Ok(()) };
    let Some(liveness) = lock_owner_liveness(survey, disk) else { return Ok(()) };
    let who = format!("the owner of its lock, {} at {},", owner.client, owner.address);
    match liveness {
        LockOwnerLiveness::Alive(open) => {
            Err(format!("{who} is alive: {}", first_few(&open, ", ")))
        }
        LockOwnerLiveness::Unknown(why) => Err(format!("{who} may be alive: {why}")),
        LockOwnerLiveness::Fenced | LockOwnerLiveness::Dead | LockOwnerLiveness::NotYet(_) => {
            Ok(())
        }
    }
}

/// # Errors
/// Why a change may not take a lock over now, or at all.
pub fn allow_now(survey: &Survey, action: &Action) -> Result<(), Objection> {
    if matches!(action.change, Change::Unmap { .. }) || action.only_writes_header() {
        // These take no lock over.
        return Ok(());
    }
    let image = action.target.identity();
    let Some(disk) = survey.disks.iter().find(|disk| survey.is_of(disk, image) == Same::Yes) else {
        return Err(Objection::No("a fresh check does not find the image".to_owned()));
    };
    allow(survey, disk).map_err(Objection::No)?;
    match lock_owner_liveness(survey, disk) {
        Some(LockOwnerLiveness::NotYet(seconds)) => {
            let question = "whether the owner of the image's lock is dead".to_owned();
            Err(Objection::NotYet { seconds, question })
        }
        _ => Ok(()),
    }
}
