//! What `mode: off` and `mode: report` mean for a report: disks that were not checked, or that were
//! checked although the hook would not act on the result.

use crate::diagnose::finding::Finding;
use crate::facts::pve::guest::Disk;
use crate::facts::survey::{ModeOff, Survey};
use crate::rbd::findings::{Code, Variant};
use crate::settings::Mode;
use crate::settings::policy::Policy;
use std::collections::BTreeSet;

/// Whether the guest's disks on a storage are left alone.
pub(super) fn skips_storage(survey: &Survey, policy: &Policy, storage: &str) -> bool {
    policy.skips_storage(storage) && survey.checked_despite.is_empty()
}

/// Whether the whole guest is left alone.
pub(super) fn skips_guest(survey: &Survey, policy: &Policy) -> bool {
    policy.skips(policy.settings.mode) && survey.checked_despite.is_empty()
}

pub(super) fn findings(survey: &Survey, policy: &Policy) -> Vec<Finding> {
    let mut findings = Vec::new();
    let vmid = survey.guest.vmid.to_string();
    if survey.checked_despite.is_empty() {
        let unchecked = Finding::of(Variant::CheckByName { vmid: vmid.clone() }, "");
        findings.extend(for_mode(survey, policy, Mode::Off, &unchecked));
    }
    if !(survey.guest.disks.is_empty() && survey.disks.is_empty()) {
        let note = match policy.is_acting {
            true => Finding::of(Variant::NotCheckedInReport { vmid }, ""),
            false => Finding::new(Code::ReportOnly, "")
                .advised(&policy.repair_setting.advice(survey.guest.vmid)),
        };
        findings.extend(for_mode(survey, policy, Mode::Report, &note));
    }
    findings.extend(survey.checked_despite.iter().map(hook_off));
    findings
}

/// Returns the note once if the whole guest has this mode, or else once for each disk that has it.
fn for_mode(survey: &Survey, policy: &Policy, mode: Mode, note: &Finding) -> Vec<Finding> {
    if policy.settings.mode == mode {
        return vec![note.clone()];
    }
    let disks = survey.guest.disks.iter().chain(survey.disks.iter().map(|facts| &facts.disk));
    let has_mode =
        |disk: &&Disk| disk.is_needed_at_start() && policy.disk(&disk.storage).mode == mode;
    let keys: BTreeSet<&String> = disks.filter(has_mode).map(|disk| &disk.key).collect();
    keys.into_iter().map(|key| Finding { disk: Some(key.clone()), ..note.clone() }).collect()
}

fn hook_off(ModeOff { storage, origin }: &ModeOff) -> Finding {
    let finding = Finding::new(Code::HookOff, format!("{origin}: mode: off"));
    match storage.clone() {
        Some(storage) => finding.told_as(Variant::HookOffForStorage { storage }),
        None => finding,
    }
}
