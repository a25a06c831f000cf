//! What `mode: off` means for a report: disks that were not checked, or that `check VMID` has
//! checked although the hook does not.

use crate::diagnose::finding::Finding;
use crate::facts::pve::guest::Disk;
use crate::facts::survey::{ModeOff, Survey};
use crate::rbd::findings::{Code, Variant};
use crate::settings::Mode;
use crate::settings::policy::Policy;
use std::collections::BTreeSet;

/// Whether the guest's disks on a storage are left alone.
pub(super) fn skips_storage(survey: &Survey, policy: &Policy, storage: &str) -> bool {
    policy.disk(storage).mode == Mode::Off && survey.checked_despite.is_empty()
}

/// Whether the whole guest is left alone.
pub(super) fn skips_guest(survey: &Survey, policy: &Policy) -> bool {
    policy.settings.mode == Mode::Off && survey.checked_despite.is_empty()
}

pub(super) fn findings(survey: &Survey, policy: &Policy) -> Vec<Finding> {
    let vmid = survey.guest.vmid.to_string();
    let unchecked = Finding::of(Variant::CheckByName { vmid }, "");
    if skips_guest(survey, policy) {
        return vec![unchecked];
    }
    let disks = survey.guest.disks.iter().chain(survey.disks.iter().map(|facts| &facts.disk));
    let is_skipped =
        |disk: &&Disk| disk.is_needed_at_start() && skips_storage(survey, policy, &disk.storage);
    let keys: BTreeSet<&String> = disks.filter(is_skipped).map(|disk| &disk.key).collect();
    let of_disk = |key: &String| Finding { disk: Some(key.clone()), ..unchecked.clone() };
    keys.into_iter().map(of_disk).chain(survey.checked_despite.iter().map(hook_off)).collect()
}

fn hook_off(ModeOff { storage, origin }: &ModeOff) -> Finding {
    let finding = Finding::new(Code::HookOff, format!("{origin}: mode: off"));
    match storage.clone() {
        Some(storage) => finding.told_as(Variant::HookOffForStorage { storage }),
        None => finding,
    }
}
