//! Selects the stale locks that are left for the start itself to break. No I/O.
//!
//! After a power failure or QEMU's death, every disk that was open has a stale lock, which the next
//! QEMU takes over on its first write, and the kernel with its map. This tool would first have to
//! recheck the owner, so the guest would start 30 s later than without it.

use crate::diagnose::finding::Finding;
use crate::facts::ha_recovery::fenced_node_of_owner;
use crate::facts::lock_owner::{LockOwnerLiveness, lock_owner_liveness, lost_owner};
use crate::facts::pve::guest::RbdDriver;
use crate::facts::survey::{DiskFacts, Survey};
use crate::rbd::action::{Action, Change};
use crate::rbd::findings::{Advice, Code, RemedyKind, Variant};

const AFTER_FAILOVER: &str = "HA is recovering the guest, which does not need this to start";

/// Leaves a stale lock alone if its owner was a process of this node that is gone, or was on a node
/// that HA has fenced. Any other client may be alive, so it is worth rechecking.
pub fn leave_locks(survey: &Survey, findings: &mut [Finding]) {
    for disk in &survey.disks {
        let is_of_disk = |finding: &&mut Finding| finding.disk.as_ref() == Some(&disk.disk.key);
        let (mut locks, mut others): (Vec<_>, Vec<_>) =
            findings.iter_mut().filter(is_of_disk).partition(|it| it.code == Code::LockStale);
        let Some(lock) = locks.pop() else { continue };
        if let Some(node) = fenced_node_of_owner(survey, disk) {
            // Any change of the image takes the lock over, and so needs the second check.
            others.retain(|finding| finding.remedy.actions.iter().any(changes_image));
            let will_break = disk.disk.access == RbdDriver::Krbd || !lock.remedy.actions.is_empty();
            if will_break && !others.iter().any(|finding| finding.stops()) {
                others.iter_mut().for_each(|it| it.remedy.leave_unrepaired(AFTER_FAILOVER.into()));
                lock.detail += &format!("; it was on {node}, which HA has fenced");
                leave(disk, lock);
            }
        } else if others.iter().all(|finding| finding.remedy.actions.is_empty())
            && has_exited_here(survey, disk, lock)
        {
            leave(disk, lock);
        }
    }
}

fn changes_image(action: &Action) -> bool {
    !action.is_kernels() && !action.is_of_map_options()
}

fn leave(disk: &DiskFacts, lock: &mut Finding) {
    lock.remedy.actions.clear();
    lock.remedy.commands.clear();
    (lock.remedy.unrepaired, lock.remedy.refused) = (None, false);
    *lock = match disk.disk.access {
        RbdDriver::Krbd => lock.clone().told_as(Variant::LockBrokenByKernel),
        RbdDriver::Librbd => {
            lock.clone().fixed_by(RemedyKind::Hint).advised(&Advice::QemuBreaksLock)
        }
    };
}

/// Whether the owner was on this node, is gone, and will not keep QEMU waiting.
fn has_exited_here(survey: &Survey, disk: &DiskFacts, finding: &Finding) -> bool {
    let [action] = &finding.remedy.actions[..] else { return false };
    let Change::BreakLock { owner } = &action.change else { return false };
    let unowned = &survey.node.client_evidence.unowned_locks;
    let is_gone = match lock_owner_liveness(survey, disk) {
        // A frozen process that thaws before QEMU's first write would take turns with it.
        Some(LockOwnerLiveness::NotYet(_)) => owner.watch().is_some_and(|it| unowned.contains(&it)),
        // While Ceph still has the dead owner's watch, QEMU would wait for the lock.
        Some(LockOwnerLiveness::Dead) => lost_owner(disk).is_some_and(|lost| !lost.watches),
        _ => false,
    };
    disk.disk.access == RbdDriver::Librbd
        && is_gone
        && survey.cluster_facts(disk).is_some_and(|cluster| cluster.is_of_this_node(&owner.address))
}

#[cfg(test)]
mod tests;
