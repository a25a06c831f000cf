//! A guest's report: its survey, findings, and planned or completed changes. No I/O.

use crate::diagnose::diagnose;
use crate::diagnose::disk_risk::DiskRisk;
use crate::diagnose::finding::Finding;
use crate::diagnose::start_verdict::{StartVerdict, Verdict};
use crate::facts::survey::Survey;
use crate::plan::order::plan;
use crate::rbd::action::{ActionReport, ActionResult};
use crate::rbd::findings::Code;
use crate::settings::OnError;
use crate::settings::policy::Policy;

#[derive(Debug, Clone)]
pub struct GuestReport {
    /// What was seen last.
    pub survey: Survey,
    pub findings: Vec<Finding>,
    /// What is planned, or was done.
    pub actions: Vec<ActionReport>,
}

impl GuestReport {
    pub fn start_verdict(&self) -> StartVerdict<'_> {
        StartVerdict::of(&self.findings)
    }

    /// Returns the report with its reasons to refuse the start replaced by `reasons`.
    #[must_use]
    pub fn with_reasons(self, mut reasons: Vec<Finding>) -> Self {
        reasons.extend(self.findings.into_iter().filter(|finding| !finding.stops()));
        Self { findings: reasons, ..self }
    }

    pub fn verdict(&self) -> Verdict {
        self.start_verdict().verdict()
    }

    /// Whether an automatic start may go on at once, so that Proxmox VE waits for Ceph. Beside a
    /// dead kernel client, only the hook's own repair gets the disks mapped.
    pub fn may_leave_wait_to_pve(&self, policy: &Policy) -> bool {
        self.start_verdict().awaits_cluster()
            && policy.settings.on_error == OnError::Allow
            && self.survey.dead_mappings().next().is_none()
    }

    /// Returns the worst that may happen to the disks of a guest that starts anyway.
    pub fn disk_risk(&self) -> Option<DiskRisk> {
        DiskRisk::worst(&self.findings)
    }

    /// Whether nothing was found, but disks were left out for `mode: off`.
    pub fn is_unchecked(&self) -> bool {
        self.verdict() == Verdict::Ready && self.finding(Code::NotChecked).is_some()
    }

    /// Returns the verdict for machine-readable output, where an unchecked guest is never "ready".
    /// Exit codes do not depend on it.
    pub fn reported_verdict(&self) -> Verdict {
        if self.is_unchecked() { Verdict::Unknown } else { self.verdict() }
    }

    /// The first finding with this code.
    pub fn finding(&self, code: Code) -> Option<&Finding> {
        self.findings.iter().find(|finding| finding.code == code)
    }
}

/// The report on a survey: findings, and what repair would do.
pub fn assess(survey: Survey, policy: &Policy) -> GuestReport {
    let findings = diagnose(&survey, policy);
    let planned = |action| ActionReport::new(action, ActionResult::Planned);
    let actions = plan(&findings, policy).into_iter().map(planned).collect();
    GuestReport { survey, findings, actions }
}
