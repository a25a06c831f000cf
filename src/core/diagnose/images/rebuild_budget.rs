//! The time budget for object map rebuilds before a start. All disks of a guest share it, and time
//! already spent in this run is deducted. An interrupted rebuild leaves a stale lock and watch,
//! which delay the start.

use crate::diagnose::finding::Finding;
use crate::facts::ceph::image::ImageFacts;
use crate::facts::ceph::object_maps::ObjectMaps;
use crate::facts::survey::{DiskFacts, Survey};
use crate::rbd::action::{Action, ActionReport, Change};
use crate::settings::GuestSettings;
use crate::settings::policy::{Policy, time_for_changes};
use std::time::Duration;

/// Objects that a rebuild reads in a second, even on a loaded cluster of hard disks.
const REBUILD_RATE: u64 = 500;
/// The time that `rbd` needs to start, connect and take the lock on a busy node.
const RBD_STARTUP: Duration = Duration::from_secs(1);

const TOO_LONG: &str = "it would take too long before a start (`rebuild_deadline`)";

/// What this run may still spend on rebuilds; `None` is without limit.
pub fn left_after(history: &[ActionReport], policy: &Policy) -> Option<Duration> {
    policy.rebuild_budget().map(|budget| budget.saturating_sub(spent(history)))
}

/// What a run has spent on rebuilds. A rebuild that failed has spent the whole budget.
pub fn spent(history: &[ActionReport]) -> Duration {
    let rebuilds = history.iter().filter(|report| report.action.may_take_long());
    let spent = rebuilds.map(|report| report.duration().unwrap_or(Duration::MAX));
    spent.fold(Duration::ZERO, Duration::saturating_add)
}

/// Leaves out the rebuilds that do not fit into the budget; the guest's first disks come first.
pub fn share_out(findings: &mut [Finding], survey: &Survey, policy: &Policy) {
    let Some(mut left) = left_after(&survey.history, policy) else { return };
    for finding in
        findings.iter_mut().filter(|f| f.remedy.actions.iter().any(Action::may_take_long))
    {
        let needed = finding.remedy.actions.iter().map(|action| needed(survey, action));
        let needed = needed.fold(Duration::ZERO, Duration::saturating_add);
        if needed <= left {
            left -= needed;
            continue;
        }
        // Features are useful without a valid map too, and a flag keeps clients off a wrong one.
        if finding.remedy.actions.iter().all(Action::may_take_long) {
            finding.remedy.leave_unrepaired(TOO_LONG.to_owned());
        }
        finding.remedy.actions.retain(|action| !action.may_take_long());
    }
}

/// How long a rebuild may take; zero for any other change.
pub fn needed(survey: &Survey, action: &Action) -> Duration {
    let Change::RebuildObjectMap { .. } = action.change else { return Duration::ZERO };
    let disk = survey.disks.iter().find(|disk| {
        disk.spec().as_ref() == Some(&action.target.spec)
            && disk.disk.storage == action.target.storage
    });
    let facts = disk.and_then(DiskFacts::facts);
    facts.map_or(Duration::MAX, time_for_one_map)
}

fn time_for_one_map(facts: &ImageFacts) -> Duration {
    RBD_STARTUP + Duration::from_secs(facts.objects.div_ceil(REBUILD_RATE))
}

/// Whether the hook of the guest's next start has time to rebuild this disk's flagged maps, after
/// those of the disks before it.
pub fn fits_next_start(survey: &Survey, settings: &GuestSettings, disk: &DiskFacts) -> bool {
    // A change that the start does not need ends `watcher_grace` early (`Deadlines::time_for`).
    let before_deadline =
        time_for_changes(settings.deadline).saturating_sub(settings.watcher_grace);
    let mut left = settings.rebuild_deadline.min(before_deadline);
    for other in survey.disks.iter().filter(|other| !other.disk.before_hook) {
        let Some(facts) = other.facts() else { continue };
        let maps = u32::try_from(ObjectMaps::of(facts).rebuilds().len()).unwrap_or(u32::MAX);
        let rest = left.checked_sub(time_for_one_map(facts).saturating_mul(maps));
        if other.disk.key == disk.disk.key {
            return rest.is_some();
        }
        left = rest.unwrap_or(left);
    }
    false
}
