//! Puts each cause before its consequences, because in an outage people read only the first line.
//! Pure.
//!
//! Only findings that put no data at risk are moved, and only backwards. So a risk stays first.

use crate::diagnose::disk_of;
use crate::diagnose::finding::Finding;
use crate::facts::survey::Survey;
use crate::rbd::findings::{Code, Variant};
use std::cmp::Reverse;

/// What a guest's disks look like if Proxmox VE looks for them in the wrong cluster.
const IN_WRONG_CLUSTER: [Code; 7] = [
    Code::CephConfMissing,
    Code::ClusterAuthFailed,
    Code::ImageMissing,
    Code::KeyringMissing,
    Code::MonitorsNotNamed,
    Code::NamespaceMissing,
    Code::PoolMissing,
];

/// Marks the findings that follow from a line of storage.cfg which Proxmox VE ignores.
pub(super) fn mark_consequences(survey: &Survey, findings: &mut [Finding]) {
    let has_dropped_line = findings.iter().any(|finding| finding.code == Code::StorageLineDropped);
    for finding in findings {
        if IN_WRONG_CLUSTER.contains(&finding.code) && has_dropped_monhost(survey, finding) {
            finding.caused_by = Some(Code::MonhostDropped);
        } else if has_dropped_line && finding.is_told_as(&Variant::StorageLineUnread) {
            finding.caused_by = Some(Code::StorageLineDropped);
        }
    }
}

fn has_dropped_monhost(survey: &Survey, finding: &Finding) -> bool {
    let of_disk = disk_of(survey, finding).map(|disk| &disk.disk.storage);
    let storage = of_disk.or(finding.storages.first()).and_then(|id| survey.storages.get(id));
    storage.is_some_and(|storage| storage.section.monhost_dropped.is_some())
}

/// Sorts findings by their severity, the most severe first, and each cause before its consequences.
/// Otherwise the order stays.
pub fn sort(findings: &mut [Finding]) {
    findings.sort_by_key(|finding| (Reverse(finding.severity), comes_last(finding)));
}

/// Whether a finding usually follows from the others that stop the start. HA gives up because the
/// starts fail, and a CephFS is not mounted while its cluster is down.
fn comes_last(finding: &Finding) -> bool {
    let unmounted = Variant::HookscriptUnmounted { storage: String::new(), advice: String::new() };
    finding.caused_by.is_some()
        || matches!(finding.code, Code::HaError | Code::ShareOffline)
        || finding.is_told_as(&unmounted)
}
