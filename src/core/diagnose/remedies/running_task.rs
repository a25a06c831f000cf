//! Advises waiting for a task of Proxmox VE that explains a disk's client or lock. A start, a stop,
//! a move, a rollback or a clone all pass through states that would be faults if they lasted. Pure.
//!
//! Only the advice changes: whatever stops a start still does.

use crate::diagnose::clients::watchers::ImageClients;
use crate::diagnose::disk_of;
use crate::diagnose::finding::Finding;
use crate::facts::krbd::holders::Holder;
use crate::facts::pve::task::RunningTask;
use crate::facts::survey::{DiskFacts, Survey};
use crate::facts::watcher_location::WatcherLocation;
use crate::rbd::findings::{Advice, Code, RemedyKind, Variant};

/// Replaces the advice of the findings that a running task explains. Adds a note on that task only
/// if nothing else stops the start, because the note silences the alert `RbdGuestCannotStart`.
pub(crate) fn fit_advice(survey: &Survey, findings: &mut Vec<Finding>) {
    let tasks = &survey.node.running_tasks;
    let mut explaining = None;
    let mut is_blocked_anyway = false;
    for finding in findings.iter_mut() {
        let Some(task) = tasks.iter().find(|task| explains(survey, task, finding)) else {
            is_blocked_anyway |= blocks_after_task(finding);
            continue;
        };
        explaining = Some(task);
        let advice = Advice::WaitForTask { task: task.to_string() };
        *finding = finding.clone().advised(&advice).fixed_by(RemedyKind::Wait);
        finding.remedy.actions.clear();
        finding.remedy.commands.clear();
        finding.remedy.unrepaired = None;
    }
    if is_blocked_anyway {
        return;
    }
    let of_lock = survey.guest.locked().and(tasks.first());
    if let Some(task) = explaining.or(of_lock) {
        findings.push(Finding::new(Code::TaskRunning, task.to_string()));
    }
}

/// Whether a finding that no task explains still keeps the guest down when the task has ended. The
/// task removes the config's lock, and the hook makes the automatic repairs.
fn blocks_after_task(finding: &Finding) -> bool {
    finding.stops()
        && finding.code != Code::GuestLocked
        && finding.remedy.kind != RemedyKind::Automatic
}

fn explains(survey: &Survey, task: &RunningTask, finding: &Finding) -> bool {
    let Some(disk) = disk_of(survey, finding) else { return false };
    match finding.code {
        Code::InUseElsewhere => has_all_clients(survey, task, disk),
        Code::MappingBusy | Code::MappingLeftover => has_all_holders(survey, task, disk),
        Code::LockStale => !finding.is_told_as(&Variant::LockOfFencedOwner),
        // A restore deletes the guest's disks first, and replaces its config last.
        Code::ImageMissing => survey.guest.locked() == Some("create"),
        // No task explains a client that is fenced, or has been without its watch for long.
        Code::DiskDead => finding.is_told_as(&Variant::WatchLostJustNow { seconds: String::new() }),
        _ => finding.is_told_as(&Variant::NotOpenInQemu),
    }
}

/// Whether every client that is in the guest's way may be the task's.
fn has_all_clients(survey: &Survey, task: &RunningTask, disk: &DiskFacts) -> bool {
    let Some(facts) = disk.facts() else { return false };
    let clients = ImageClients::of(survey, disk, facts, &survey.mapped(disk));
    clients.in_the_way().all(|user| {
        match survey.node.watcher_locations.get(&user.watcher.address) {
            Some(WatcherLocation::Node { .. }) => task.is_migration(),
            Some(here @ (WatcherLocation::ThisNode(_) | WatcherLocation::Lost { .. })) => {
                may_be_of_task(survey, task, here.guest_here())
            }
            Some(WatcherLocation::BehindNat) | None => false,
        }
    })
}

/// Whether everything that has the image's devices open may be the task's.
fn has_all_holders(survey: &Survey, task: &RunningTask, disk: &DiskFacts) -> bool {
    let mappings = survey.mappings().filter(|mapping| survey.is_mapping_of(disk, mapping));
    let users = mappings.filter_map(|mapping| survey.node.mapping_users.get(&mapping.id));
    let mut holders = users.filter_map(|users| users.holders.known()).flatten();
    holders.all(|holder: &Holder| {
        !holder.is_built_on_it() && may_be_of_task(survey, task, holder.guest())
    })
}

/// Whether a process of this node may be the task's. `guest` is the guest that it belongs to. In a
/// live clone, the source's QEMU writes the clone's disks.
fn may_be_of_task(survey: &Survey, task: &RunningTask, guest: Option<u32>) -> bool {
    guest.is_none() || guest == task.vmid || guest == Some(survey.guest.vmid)
}

#[cfg(test)]
mod tests;
