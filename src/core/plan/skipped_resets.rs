//! Which images the last try of `start` has not reset, and why. No I/O.

use crate::facts::survey::DiskFacts;
use crate::plan::assessment::GuestReport;
use crate::plan::urgency::has_begun_reset;
use crate::rbd::findings::Code;
use crate::rbd::identity::Same;
use crate::settings::policy::Policy;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SkippedReset {
    /// The disk's key in the guest's config, such as `scsi0`.
    pub disk: String,
    /// `None` if the disk's volume names no image.
    pub image: Option<String>,
    pub why: String,
}

/// Returns the disks that a start needs, and whose features the try with this report has left
/// alone.
pub fn skipped_resets(report: &GuestReport, policy: &Policy) -> Vec<SkippedReset> {
    let mut skipped = Vec::new();
    for disk in &report.survey.disks {
        if disk.disk.is_needed_at_start() && !was_reset(report, disk) {
            skipped.push(SkippedReset {
                disk: disk.disk.key.clone(),
                image: disk.spec().map(|spec| spec.to_string()),
                why: why_not_reset(report, policy, disk),
            });
        }
    }
    skipped
}

fn was_reset(report: &GuestReport, disk: &DiskFacts) -> bool {
    let mut resets = report.actions.iter().filter(|change| has_begun_reset(change));
    resets.any(|reset| report.survey.is_of(disk, reset.action.target.identity()) != Same::No)
}

fn why_not_reset(report: &GuestReport, policy: &Policy, disk: &DiskFacts) -> String {
    if let Err(why) = policy.allow(&disk.disk.storage) {
        return why;
    }
    let key = Some(disk.disk.key.as_str());
    let mut findings = report.findings.iter();
    let Some(reset) =
        findings.find(|it| it.code == Code::FeatureReset && it.disk.as_deref() == key)
    else {
        return "it could not be checked".to_owned();
    };
    if let Some(why) = &reset.remedy.unrepaired {
        return why.clone();
    }
    if report.start_verdict().stops() {
        "another problem stops the start".to_owned()
    } else {
        "the time is up (`--deadline`)".to_owned()
    }
}
