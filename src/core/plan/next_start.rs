//! What a stop leaves in the way of the guest's next start. No I/O.

use crate::base::reading::Reading;
use crate::diagnose::diagnose;
use crate::diagnose::finding::Finding;
use crate::diagnose::maps_without_hook::warns_of_dead_client;
use crate::diagnose::start_verdict::StartVerdict;
use crate::plan::assessment::GuestReport;
use crate::rbd::findings::RemedyKind;
use crate::settings::policy::Policy;
use crate::settings::trigger::Trigger;

/// Returns the findings that are known to keep the next plain start from succeeding, given the last
/// report after a stop. It leaves out what passes by itself, and what the next hook repairs.
pub fn obstacles(report: &GuestReport, policy: &Policy) -> Vec<Finding> {
    let survey = &report.survey;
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
        report.start_verdict().lasting().filter(is_before_hook).cloned().collect();
    let at_start = diagnose(survey, &policy.clone().on(Trigger::BeforeStart));
    let is_refused =
        |reason: &&Finding| !is_before_hook(reason) && reason.remedy.kind != RemedyKind::Automatic;
    found.extend(StartVerdict::of(&at_start).lasting().filter(is_refused).cloned());
    // A dead client that could be unmapped is only a warning, since `repair` would do that.
    let shares_dead_client = |finding: &&Finding| {
        warns_of_dead_client(finding) && !found.iter().any(|other| other.disk == finding.disk)
    };
    let sharing: Vec<Finding> =
        report.findings.iter().filter(shares_dead_client).cloned().collect();
    found.extend(sharing);
    found
}
