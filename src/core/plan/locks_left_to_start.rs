//! Selects the stale locks that are left for QEMU to break, and the repairs that a failover does
//! without. No I/O.
//!
//! After a power failure or QEMU's death, every disk that was open has a stale lock, which the next
//! QEMU takes over on its first write. This tool would first have to recheck an owner on this node,
//! so the guest would start 30 s later than without it.

use crate::diagnose::clients::lock::needs_lock;
use crate::diagnose::finding::Finding;
use crate::facts::lock_owner::{
    LockOwnerLiveness, lock_owner_liveness, lost_owner, needs_only_one_check, owner_without_watch,
};
use crate::facts::pve::guest::RbdDriver;
use crate::facts::survey::{DiskFacts, Survey};
use crate::plan::urgency::is_owed;
use crate::rbd::action::{Action, ActionReport, Change};
use crate::rbd::findings::{Advice, Code, RemedyKind, Variant};
use std::mem::{Discriminant, discriminant};

const AFTER_FAILOVER: &str = "HA is recovering the guest, which does not need this to start";

/// Leaves a stale lock alone if its owner was a process of this node that is gone. In a failover,
/// it also leaves those that the start does not need broken, and postpones optional repairs.
pub fn leave_locks(survey: &Survey, findings: &mut [Finding]) {
    let is_failover = survey.disks.iter().any(|disk| has_failover_lock(survey, disk))
        || survey.history.iter().any(|report| is_of_failover_lock(survey, report));
    for disk in &survey.disks {
        let (mut locks, mut others): (Vec<_>, Vec<_>) = findings
            .iter_mut()
            .filter(|finding| finding.disk.as_ref() == Some(&disk.disk.key))
            .partition(|finding| finding.code == Code::LockStale);
        if is_failover {
            postpone_repairs(survey, &mut others);
        }
        let Some(lock) = locks.pop() else { continue };
        if lock.remedy.actions.is_empty() {
            continue;
        }
        let other_changes: Vec<&Action> =
            others.iter().flat_map(|finding| &finding.remedy.actions).collect();
        if has_failover_lock(survey, disk) {
            leave_failover_lock(survey, disk, lock, &other_changes);
        } else if other_changes.iter().all(|action| action.is_invalidation())
            && has_exited_here(survey, disk, lock)
        {
            leave_to_qemu(lock);
        }
    }
}

/// Leaves the lock of a node that has failed, unless the start needs it broken.
fn leave_failover_lock(
    survey: &Survey,
    disk: &DiskFacts,
    lock: &mut Finding,
    other_changes: &[&Action],
) {
    if other_changes.iter().any(|action| takes_lock(action)) {
        // That repair would fence the owner anyway.
        return;
    }
    if !needs_lock(survey, disk) {
        *lock = without_changes(lock).told_as(Variant::LockLeftByReader);
        return;
    }
    let is_kernel_client = owner_without_watch(disk).is_some_and(|owner| owner.is_kernel_client());
    if disk.disk.access == RbdDriver::Librbd && is_kernel_client {
        // A fence costs a kernel client all of its images, and the guest may never write.
        leave_to_qemu(lock);
    }
}

/// Whether HA makes the start, and the lock's owner is on another host and shows no sign of life.
fn has_failover_lock(survey: &Survey, disk: &DiskFacts) -> bool {
    let Some(owner) = owner_without_watch(disk) else { return false };
    let Some(cluster) = survey.cluster_facts(disk) else { return false };
    let liveness = lock_owner_liveness(survey, disk);
    matches!(liveness, Some(LockOwnerLiveness::Dead | LockOwnerLiveness::Fenced))
        && needs_only_one_check(survey, cluster, owner)
}

/// Whether this change has broken such a lock, or has tried to.
fn is_of_failover_lock(survey: &Survey, ActionReport { action, .. }: &ActionReport) -> bool {
    let Change::BreakLock { owner, .. } = &action.change else { return false };
    let mut clusters = survey.clusters.iter().filter_map(|cluster| cluster.known());
    clusters.any(|it| it.fsid == action.target.fsid && needs_only_one_check(survey, it, owner))
}

/// Drops the changes of one image that the start does not need. Changes of one kind are made
/// together or not at all: features are changed in one command, and object maps in one order.
fn postpone_repairs(survey: &Survey, findings: &mut [&mut Finding]) {
    let mut required_kinds = Vec::new();
    for finding in findings.iter().filter(|finding| finding.stops()) {
        for action in &finding.remedy.actions {
            required_kinds.push(discriminant(&action.change));
        }
    }
    for finding in findings {
        let mut kept = finding.remedy.actions.clone();
        kept.retain(|action| !may_be_postponed(survey, action, &required_kinds));
        if kept.is_empty() {
            finding.remedy.leave_unrepaired(AFTER_FAILOVER.into());
        } else {
            finding.remedy.actions = kept;
        }
    }
}

fn may_be_postponed(
    survey: &Survey,
    action: &Action,
    required_kinds: &[Discriminant<Change>],
) -> bool {
    takes_lock(action)
        && !is_owed(survey, action)
        && !required_kinds.contains(&discriminant(&action.change))
}

/// Whether this is a repair for which `rbd` takes the image's lock.
fn takes_lock(action: &Action) -> bool {
    matches!(
        action.change,
        Change::DisableFeatures { .. }
            | Change::EnableFeatures { .. }
            | Change::RebuildObjectMap { .. }
    )
}

fn without_changes(lock: &Finding) -> Finding {
    let mut lock = lock.clone();
    lock.remedy.actions.clear();
    lock.remedy.commands.clear();
    lock
}

fn leave_to_qemu(lock: &mut Finding) {
    *lock = without_changes(lock).fixed_by(RemedyKind::Hint).advised(&Advice::QemuBreaksLock);
}

/// Whether the owner was on this node, is gone, and will not keep QEMU waiting.
fn has_exited_here(survey: &Survey, disk: &DiskFacts, finding: &Finding) -> bool {
    let [action] = &finding.remedy.actions[..] else { return false };
    let Change::BreakLock { owner, .. } = &action.change else { return false };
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
