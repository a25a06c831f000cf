//! Warnings that stop no start, but mean that a disk does not work as it should.
//!
//! A guest with one of them is never called ready in text: the first line of `check`, its row in
//! `check --all` and the hook's last line say what may happen. Its verdict and exit code are the
//! same as with any other warning.

use crate::diagnose::finding::Finding;
use crate::diagnose::images::object_map::may_read_zeros;
use crate::rbd::findings::{Code, Severity, Variant};

/// What may happen to a guest that starts or runs despite a warning, the worst first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum DiskRisk {
    SecondWriter,
    ReadsZeros,
    PartsHang,
    WritesHang,
}

impl DiskRisk {
    /// Returns the risk that a finding warns of, if any.
    pub fn of(finding: &Finding) -> Option<Self> {
        if may_read_zeros(finding) {
            return Some(Self::ReadsZeros);
        }
        // The cause of a consequence stops the start, and says more.
        if finding.severity != Severity::Warning || finding.caused_by.is_some() {
            return None;
        }
        let beside_running_guest = Variant::InUseBesideRunningGuest { node: String::new() };
        match finding.code {
            Code::PlacementGroupsInactive if finding.is_told_as(&Variant::GroupsUnreported) => None,
            Code::PlacementGroupsInactive => Some(Self::PartsHang),
            Code::InUseElsewhere if finding.is_told_as(&beside_running_guest) => {
                Some(Self::SecondWriter)
            }
            Code::ClusterFull => Some(Self::WritesHang),
            _ => None,
        }
    }

    /// Returns the worst risk among the findings.
    pub fn worst(findings: &[Finding]) -> Option<Self> {
        findings.iter().filter_map(Self::of).min()
    }

    /// Returns a clause that makes sense without the finding.
    pub fn clause(self) -> &'static str {
        match self {
            Self::SecondWriter => "a disk may have a second writer",
            Self::ReadsZeros => "a disk may read zeros",
            Self::PartsHang => "parts of a disk may hang",
            Self::WritesHang => "writes to a disk may hang",
        }
    }
}
