//! Finds the mistake in a storage's configuration that other findings follow from. A report names
//! it first, because in an outage people read only the first line. Pure.

use crate::diagnose::disk_of;
use crate::diagnose::finding::Finding;
use crate::facts::ceph::image::ImageReading;
use crate::facts::pve::keyring::KeyringFacts;
use crate::facts::pve::storage::RbdStorage;
use crate::facts::survey::{StorageFacts, Survey};
use crate::rbd::findings::{Advice, Code, RemedyKind, Severity, Variant};
use std::cmp::Reverse;

/// What a disk looks like if Proxmox VE looks for it in the wrong cluster, pool or namespace.
const IN_WRONG_PLACE: [Code; 5] = [
    Code::ImageMissing,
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

/// Returns the mistake in one storage's configuration that explains a finding.
fn cause_in_storage(
    survey: &Survey,
    storage: &StorageFacts,
    findings: &[Finding],
    finding: &Finding,
) -> Option<Code> {
    let section = &storage.section;
    if IN_WRONG_PLACE.contains(&finding.code) && has_found_image(survey, &section.id) {
        return None;
    }
    match ignored_key_behind(finding.code, section, storage.keyring.as_ref()) {
        Some("monhost") if section.monhost_dropped.is_some() => return Some(Code::MonhostDropped),
        Some(_) => return Some(Code::StorageLineDropped),
        None => {}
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

/// Whether one of the guest's images was found on a storage, if only in the trash or without its
/// name. Proxmox VE then looks in the right place.
fn has_found_image(survey: &Survey, storage: &str) -> bool {
    use ImageReading::{Found, InTrash, NameLost};
    let mut disks = survey.disks.iter().filter(|disk| disk.disk.storage == storage);
    disks.any(|disk| matches!(disk.reading, Some(Found(_) | InTrash(_) | NameLost(_))))
}

/// Returns the key of the ignored line in storage.cfg that explains a fault of the storage. A line
/// explains only what its own key decides.
pub fn ignored_key_behind(
    fault: Code,
    section: &RbdStorage,
    keyring: Option<&KeyringFacts>,
) -> Option<&'static str> {
    let is_misplaced = IN_WRONG_PLACE.contains(&fault);
    let is_of_pool = matches!(fault, Code::PoolMissing | Code::PoolErasureCoded);
    if section.is_monhost_ignored() && (is_misplaced || IN_WRONG_CLUSTER.contains(&fault)) {
        Some("monhost")
    } else if is_misplaced && section.ignored_line("pool").is_some() {
        Some("pool")
    } else if is_misplaced && !is_of_pool && section.ignored_line("namespace").is_some() {
        Some("namespace")
    } else if fault == Code::KeyringWithoutUser && is_meant_for_other_user(section, keyring) {
        Some("username")
    } else {
        None
    }
}

/// Whether an ignored `username` line explains why the keyring lacks the storage's user. Beside a
/// valid line, it does so only if the keyring is that of the user which it names.
fn is_meant_for_other_user(section: &RbdStorage, keyring: Option<&KeyringFacts>) -> bool {
    let Some(line) = section.ignored_line("username") else { return false };
    let content = keyring.and_then(|keyring| keyring.content.known());
    let user = format!("client.{}", line.text);
    section.username.is_none() || content.is_some_and(|it| it.others.contains(&user))
}

/// Sorts findings by their severity, the most severe first, and then each cause before its
/// consequences. Otherwise the order stays.
pub fn sort(findings: &mut [Finding]) {
    findings.sort_by_key(|finding| {
        (Reverse(finding.severity), comes_last(finding), finding.caused_by.is_some())
    });
}

/// Returns the order in which problems are told: as they are given, except that a cause comes
/// before its first consequence, even if the cause is only a warning.
pub fn causes_first<T: Copy + PartialEq>(
    problems: impl IntoIterator<Item = T>,
    cause_of: impl Fn(T) -> Option<T>,
) -> Vec<T> {
    let mut order = Vec::new();
    for problem in problems {
        for next in cause_of(problem).into_iter().chain([problem]) {
            if !order.contains(&next) {
                order.push(next);
            }
        }
    }
    order
}

/// Whether a finding usually follows from the others that stop the start. HA gives up because the
/// starts fail, and a CephFS is not mounted while its cluster is down.
fn comes_last(finding: &Finding) -> bool {
    let unmounted = Variant::HookscriptUnmounted { storage: String::new(), advice: String::new() };
    matches!(finding.code, Code::HaError | Code::ShareOffline) || finding.is_told_as(&unmounted)
}
