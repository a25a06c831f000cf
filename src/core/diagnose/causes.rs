//! Puts each cause before its consequences, because in an outage people read only the first line.
//! Pure.
//!
//! Only findings that put no data at risk are moved, and only backwards. So a risk stays first.

use crate::diagnose::disk_of;
use crate::diagnose::finding::Finding;
use crate::facts::pve::storage::RbdStorage;
use crate::facts::survey::Survey;
use crate::rbd::findings::{Code, Variant};
use std::cmp::Reverse;

/// What a guest's disks look like if Proxmox VE looks for them in the wrong cluster.
const IN_WRONG_CLUSTER: [Code; 8] = [
    Code::CephConfMissing,
    Code::ClusterAuthFailed,
    Code::ImageMissing,
    Code::KeyringMissing,
    Code::MonitorsNotNamed,
    Code::NamespaceMissing,
    Code::PoolMissing,
    Code::QemuKeyMissing,
];

/// The faults of a storage that also keep QEMU from finding its key.
const HIDE_KEY_FROM_QEMU: [Code; 2] = [Code::CephConfInvalid, Code::KeyringWithoutUser];

/// Marks the findings that follow from a mistake in a storage's configuration.
pub(super) fn mark_consequences(survey: &Survey, findings: &mut [Finding]) {
    for index in 0..findings.len() {
        if let Some(cause) = first_cause(survey, findings, &findings[index]) {
            findings[index].caused_by = Some(cause);
        }
    }
}

/// Returns the code of the finding that this one follows from, directly or through another.
fn first_cause(survey: &Survey, findings: &[Finding], finding: &Finding) -> Option<Code> {
    let has_dropped_line = findings.iter().any(|other| other.code == Code::StorageLineDropped);
    if has_dropped_line && finding.is_told_as(&Variant::StorageLineUnread) {
        return Some(Code::StorageLineDropped);
    }
    let of_disk = disk_of(survey, finding).map(|disk| &disk.disk.storage);
    let section = &survey.storages.get(of_disk.or(finding.storages.first())?)?.section;
    if section.monhost_dropped.is_some() && IN_WRONG_CLUSTER.contains(&finding.code) {
        return Some(Code::MonhostDropped);
    }
    if is_about_default(finding.code, section) && has_ignored_line(survey, section) {
        return Some(Code::StorageLineDropped);
    }
    if finding.code == Code::QemuKeyMissing {
        for other in findings {
            if HIDE_KEY_FROM_QEMU.contains(&other.code) && other.storages.contains(&section.id) {
                return first_cause(survey, findings, other).or(Some(other.code));
            }
        }
    }
    None
}

/// Whether a finding is about a value that Proxmox VE uses if the storage has no line for it.
fn is_about_default(code: Code, section: &RbdStorage) -> bool {
    match code {
        Code::CephConfMissing => section.monhost.is_none(),
        Code::KeyringWithoutUser => section.username.is_none(),
        Code::PoolMissing => section.pool == "rbd",
        _ => false,
    }
}

/// Whether the storage has a line that every release of Proxmox VE ignores.
fn has_ignored_line(survey: &Survey, section: &RbdStorage) -> bool {
    let mut notes = survey.guest.notes.iter();
    notes.any(|note| note.storage.as_ref() == Some(&section.id) && !note.may_be_newer)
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
