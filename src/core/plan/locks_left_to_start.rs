//! Selects the stale locks that are left for the start itself to break. No I/O.
//!
//! After a power failure or QEMU's death, every disk that was open has a stale lock, which the next
//! QEMU takes over on its first write. This tool would first have to recheck the owner, so the
//! guest would start 30 s later than without it.

use crate::diagnose::finding::Finding;
use crate::facts::lock_owner::{LockOwnerLiveness, lock_owner_liveness, lost_owner};
use crate::facts::pve::guest::RbdDriver;
use crate::facts::survey::{DiskFacts, Survey};
use crate::rbd::action::Change;
use crate::rbd::findings::{Advice, Code, RemedyKind};

/// Leaves a stale lock for QEMU to break if its owner was on this node, the disk uses librbd, and
/// no other change to the image needs it. A client on another node may be alive, so it is worth
/// rechecking.
pub fn leave_locks(survey: &Survey, findings: &mut [Finding]) {
    let changed: Vec<Option<String>> =
        findings.iter().filter(|f| !f.remedy.actions.is_empty()).map(|f| f.disk.clone()).collect();
    for finding in findings.iter_mut().filter(|finding| finding.code == Code::LockStale) {
        let disk = survey.disks.iter().find(|disk| Some(&disk.disk.key) == finding.disk.as_ref());
        let alone = changed.iter().filter(|disk| **disk == finding.disk).count() == 1;
        if alone && disk.is_some_and(|disk| is_of_this_node(survey, disk, finding)) {
            finding.remedy.actions.clear();
            finding.remedy.commands.clear();
            *finding = finding.clone().fixed_by(RemedyKind::Hint).advised(&Advice::QemuBreaksLock);
        }
    }
}

fn is_of_this_node(survey: &Survey, disk: &DiskFacts, finding: &Finding) -> bool {
    let [action] = &finding.remedy.actions[..] else { return false };
    let Change::BreakLock { owner } = &action.change else { return false };
    // While Ceph still has the dead owner's watch, QEMU would wait for it to hand the lock over.
    let can_qemu_tell = match lock_owner_liveness(survey, disk) {
        Some(LockOwnerLiveness::NotYet(_)) => true,
        Some(LockOwnerLiveness::Dead) => lost_owner(disk).is_some_and(|lost| !lost.watches),
        _ => false,
    };
    disk.disk.access == RbdDriver::Librbd
        && can_qemu_tell
        && survey.cluster_facts(disk).is_some_and(|cluster| cluster.is_of_this_node(&owner.address))
}
