//! What a stop leaves in the way of the guest's next start. No I/O.

use crate::base::reading::Reading;
use crate::diagnose::diagnose;
use crate::diagnose::finding::Finding;
use crate::diagnose::kernel::maps_without_hook::warns_of_dead_client;
use crate::diagnose::start_verdict::StartVerdict;
use crate::facts::survey::Survey;
use crate::plan::order::plan;
use crate::plan::urgency::is_part;
use crate::rbd::action::{Action, Change};
use crate::rbd::findings::RemedyKind;
use crate::settings::policy::Policy;
use crate::settings::trigger::Trigger;

/// Returns the findings that are known to keep the next plain start from succeeding, given the last
/// check after a stop. It leaves out what passes by itself, and what the next hook repairs.
pub fn obstacles(survey: &Survey, findings: &[Finding], policy: &Policy) -> Vec<Finding> {
    let guest = &survey.guest;
    let node = &survey.node;
    if guest.node != node.name || node.running != Reading::Known(false) || guest.template {
        return Vec::new();
    }
    let is_before_hook = |finding: &&Finding| {
        let mut early = survey.disks.iter().filter(|disk| disk.disk.before_hook);
        early.any(|disk| finding.disk.as_ref() == Some(&disk.disk.key))
    };
    let mut found: Vec<Finding> =
        StartVerdict::of(findings).lasting().filter(is_before_hook).cloned().collect();
    let at_start = diagnose(survey, &policy.clone().on(Trigger::BeforeStart));
    let is_refused =
        |reason: &&Finding| !is_before_hook(reason) && reason.remedy.kind != RemedyKind::Automatic;
    found.extend(StartVerdict::of(&at_start).lasting().filter(is_refused).cloned());
    // A dead client that could be unmapped is only a warning, since `repair` would do that.
    let shares_dead_client = |finding: &&Finding| {
        warns_of_dead_client(finding) && !found.iter().any(|other| other.disk == finding.disk)
    };
    let sharing: Vec<Finding> = findings.iter().filter(shares_dead_client).cloned().collect();
    found.extend(sharing);
    found
}

/// The changes after a stop on which the next start depends. The others can wait: a stale lock, for
/// example, is broken by the next map.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NeededChanges {
    pub changes: Vec<Action>,
    /// Whether it is known that the next start needs nothing else.
    are_enough: bool,
}

impl NeededChanges {
    /// Takes in a check. One that Ceph has not answered does not replace what is known.
    pub fn update(&mut self, survey: &Survey, findings: &[Finding], policy: &Policy) {
        if survey.is_unanswered() {
            return;
        }
        let has_early_disk = survey.disks.iter().any(|it| it.disk.is_mapped_without_hook());
        let is_needed = |action: &Action| match action.change {
            Change::Unmap { .. } => has_early_disk,
            _ => StartVerdict::of(findings).requires(|wanted| is_part(wanted, action)),
        };
        self.changes = plan(findings, policy).into_iter().filter(is_needed).collect();
        let is_removed = |obstacle: &Finding| {
            let mut specs = self.changes.iter().map(|it| Some(it.target.spec.to_string()));
            specs.any(|spec| spec == obstacle.image)
                && (obstacle.remedy.kind == RemedyKind::Automatic || !obstacle.stops())
        };
        // What an image needs only shows once it is unmapped.
        self.are_enough = !self.changes.iter().any(Action::is_map_or_unmap)
            && obstacles(survey, findings, policy).iter().all(is_removed);
    }

    pub fn are_done(&self) -> bool {
        self.are_enough && self.changes.is_empty()
    }
}
