//! The time budget for object map rebuilds before a start. All disks of a guest share it, and time
//! already spent in this run is deducted. An interrupted rebuild leaves a stale lock and watch,
//! which delay the start.

use crate::diagnose::finding::Finding;
use crate::facts::survey::{DiskFacts, Survey};
use crate::rbd::action::{Action, ActionReport, Change};
use crate::settings::policy::Policy;
use std::time::Duration;

/// Objects that a rebuild reads in a second, even on a loaded cluster of hard disks.
const REBUILD_RATE: u64 = 500;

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
        if needed <= left && !left.is_zero() {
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
    facts.map_or(Duration::MAX, |facts| Duration::from_secs(facts.objects / REBUILD_RATE))
}
