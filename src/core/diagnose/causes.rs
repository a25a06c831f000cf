//! Finds the mistake in a storage's configuration that other findings follow from. A report names
//! it first, because in an outage people read only the first line. Pure.

use crate::diagnose::disk_of;
use crate::diagnose::finding::Finding;
use crate::facts::survey::{StorageFacts, Survey};
use crate::rbd::findings::{Advice, Code, RemedyKind, Severity, Variant};
use std::cmp::Reverse;

/// What a disk looks like if Proxmox VE looks for it in the wrong cluster, pool or namespace.
const IN_WRONG_PLACE: [Code; 7] = [
    Code::ImageInTrash,
    Code::ImageMissing,
    Code::ImageNameLost,
    Code::NamespaceMissing,
    Code::PoolErasureCoded,
    Code::PoolMissing,
    Code::RightsMissing,
];

/// What a storage looks like if Proxmox VE connects to the wrong cluster.
const IN_WRONG_CLUSTER: [Code; 6] = [
    Code::CephConfMissing,
    Code::ClusterAuthFailed,
    Code::KeyringMissing,
    Code::MonitorsNotNamed,
    Code::QemuKeyMissing,
    Code::QemuKeyOutdated,
];

/// The faults of a storage that also keep QEMU from finding its key.
const HIDE_KEY_FROM_QEMU: [Code; 2] = [Code::CephConfInvalid, Code::KeyringWithoutUser];

/// Marks the findings that follow from a mistake in a storage's configuration, and replaces their
/// advice. It would change what is not broken, such as a good key.
pub(super) fn mark_consequences(survey: &Survey, findings: &mut [Finding]) {
    for index in 0..findings.len() {
        let Some(cause) = first_cause(survey, findings, &findings[index]) else { continue };
        let finding = &mut findings[index];
        finding.caused_by = Some(cause);
        // That variant's advice is to correct the cause.
        if finding.remedy.kind == RemedyKind::None
            || finding.is_told_as(&Variant::StorageLineUnread)
        {
            continue;
        }
        finding.remedy.text = Advice::CorrectCauseFirst { cause: cause.to_string() }.text();
        finding.remedy.condition = None;
        finding.remedy.commands.clear();
    }
}

/// Returns the code of the finding that this one follows from, directly or through another.
fn first_cause(survey: &Survey, findings: &[Finding], finding: &Finding) -> Option<Code> {
    let has_dropped_line = findings.iter().any(|other| other.code == Code::StorageLineDropped);
    if has_dropped_line && finding.is_told_as(&Variant::StorageLineUnread) {
        return Some(Code::StorageLineDropped);
    }
    let ids = match disk_of(survey, finding) {
        Some(disk) => std::slice::from_ref(&disk.disk.storage),
        None => &finding.storages,
    };
    // One storage's mistake does not explain a fault that other storages have too.
    let mut cause = None;
    for id in ids {
        cause = Some(cause_in_storage(survey, survey.storages.get(id)?, findings, finding)?);
    }
    cause
}

/// Returns the mistake in one storage's configuration that explains a finding. An ignored line
/// explains only what its own key decides.
fn cause_in_storage(
    survey: &Survey,
    storage: &StorageFacts,
    findings: &[Finding],
    finding: &Finding,
) -> Option<Code> {
    let section = &storage.section;
    let is_found = disk_of(survey, finding).is_some_and(|disk| disk.facts().is_some());
    let is_misplaced = IN_WRONG_PLACE.contains(&finding.code) && !is_found;
    if section.is_monhost_ignored() && (is_misplaced || IN_WRONG_CLUSTER.contains(&finding.code)) {
        if section.monhost_dropped.is_some() {
            return Some(Code::MonhostDropped);
        }
        return Some(Code::StorageLineDropped);
    }
    let is_of_pool = matches!(finding.code, Code::PoolMissing | Code::PoolErasureCoded);
    if is_misplaced && section.ignored_lines.contains_key("pool") {
        return Some(Code::StorageLineDropped);
    }
    if is_misplaced && !is_of_pool && section.ignored_lines.contains_key("namespace") {
        return Some(Code::StorageLineDropped);
    }
    if finding.code == Code::KeyringWithoutUser && is_meant_for_other_user(storage) {
        return Some(Code::StorageLineDropped);
    }
    if finding.code == Code::QemuKeyMissing {
        for other in findings {
            let is_fatal = other.severity > Severity::Warning || other.ignored;
            if is_fatal
                && HIDE_KEY_FROM_QEMU.contains(&other.code)
                && other.storages.contains(&section.id)
            {
                return first_cause(survey, findings, other).or(Some(other.code));
            }
        }
    }
    None
}

/// Whether an ignored `username` line explains why the keyring lacks the storage's user. Beside a
/// valid line, it does so only if the keyring is that of the user which it names.
fn is_meant_for_other_user(storage: &StorageFacts) -> bool {
    let Some(line) = storage.section.ignored_lines.get("username") else { return false };
    let content = storage.keyring.as_ref().and_then(|keyring| keyring.content.known());
    let user = format!("client.{}", line.text);
    storage.section.username.is_none() || content.is_some_and(|it| it.others.contains(&user))
}

/// Sorts findings by their severity, the most severe first, and then each cause before its
/// consequences. Otherwise the order stays.
pub fn sort(findings: &mut [Finding]) {
    findings.sort_by_key(|finding| {
        (Reverse(finding.severity), comes_last(finding), finding.caused_by.is_some())
    });
}

/// Whether a finding usually follows from the others that stop the start. HA gives up because the
/// starts fail, and a CephFS is not mounted while its cluster is down.
fn comes_last(finding: &Finding) -> bool {
    let unmounted = Variant::HookscriptUnmounted { storage: String::new(), advice: String::new() };
    matches!(finding.code, Code::HaError | Code::ShareOffline) || finding.is_told_as(&unmounted)
}
