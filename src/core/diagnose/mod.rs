//! Turns a survey into findings. Pure: it uses no clock, file or socket.
//!
//! # Where Proxmox VE's own steps fail
//!
//! These are the steps of Proxmox VE 9 for each disk of a start, with the findings that predict
//! their failure (`PVE::Storage::RBDPlugin`, `PVE::CephConfig`, `PVE::QemuServer`):
//!
//! - read the guest's config and storage.cfg; apply pending changes: `config-unreadable`,
//!   `disk-dropped`, `storage-line-dropped`
//! - take the volume's name apart; look at its storage: `volume-name-invalid`, `storage-unknown`,
//!   `storage-disabled`, `storage-not-on-node`, `storage-content`
//! - check the storage's keyring: `keyring-refused-by-pve`
//! - write the cloud-init image, before the hook; a missing one is created: `cicustom-missing`,
//!   `cloudinit-before-hook`
//! - run the hookscript: `hookscript-missing`
//! - build the device's path from `fsid` in ceph.conf: `fsid-wrong`, `device-path-taken`,
//!   `mapping-other-image`
//! - look for the ISO images in the drives, and for disks on other storages: `iso-missing`,
//!   `volume-missing`
//! - `rbd info`, then enable missing features on krbd disks: those of the connection and the image;
//!   `lock-features-missing`, since a failure there is only a warning
//! - `rbd map`: all findings about what the kernel refuses
//! - give QEMU the disk, from machine version 10.0 on without a keyring: `qemu-key-missing`,
//!   `qemu-key-outdated`; [`unusable_key`] says which starts need the storage's own key
//! - set a cache policy on an EFI disk of librbd, which writes to the image: `rights-missing`,
//!   `lock-stale`, `cluster-full`
//! - map the TPM's image, whatever the storage says: as for krbd disks
//! - read the saved memory of a suspended VM: `image-missing`

pub mod access;
pub mod causes;
pub mod clients;
pub mod disk_risk;
pub mod failover;
pub mod finding;
pub mod guests;
pub mod health;
pub mod images;
pub mod kernel;
pub mod live;
mod modes;
pub mod objection;
pub mod remedies;
pub mod safety;
pub mod start_verdict;

use crate::diagnose::access::{caps, default_conf, keys, protocol, unusable_key};
use crate::diagnose::clients::{lock, second_writer, watch_of_failed_start};
use crate::diagnose::finding::Finding;
use crate::diagnose::guests::{guest, guest_settings, start_requirements};
use crate::diagnose::health::{cluster, pool_availability};
use crate::diagnose::images::image::ImageCase;
use crate::diagnose::images::{
    features, image, migration, object_map, object_map_advice, parents, rebuild_budget,
};
use crate::diagnose::kernel::{blocklisted_clients, mapping, maps_without_hook, wrong_device};
use crate::diagnose::remedies::{condition, disk_role, external_cluster, other_user, running_task};
use crate::diagnose::start_verdict::{Needs, StartVerdict};
use crate::facts::survey::{DiskFacts, Survey};
use crate::rbd::findings::{Code, Severity};
use crate::settings::policy::Policy;
use crate::settings::trigger::Trigger;
use std::borrow::Cow;

/// Returns the findings for a survey, most severe first, then causes before their consequences, and
/// then in the order of the guest's disks.
pub fn diagnose(survey: &Survey, policy: &Policy) -> Vec<Finding> {
    let mut findings = start_requirements::findings(survey);
    findings.extend(modes::findings(survey, policy));
    let survey = &*without_skipped_disks(survey, policy);
    findings.extend(guest::findings(survey, policy));
    findings.extend(guest_settings::findings(survey));
    findings.extend(unusable_key::findings(survey));
    findings.extend(default_conf::findings(survey));
    findings.extend(keys::findings(survey));
    findings.extend(cluster::findings(survey));
    findings.extend(protocol::of_qemu(survey, &policy.trigger));
    findings.extend(blocklisted_clients::findings(survey, &allow_unmapping(survey, policy)));
    for disk in &survey.disks {
        findings.extend(of_disk(survey, policy, disk));
    }

    // Decide which findings stop the start, and which repairs are made.
    for finding in &mut findings {
        demote_if_ignored(survey, policy, finding);
    }
    pool_availability::keep_off_full_pools(&mut findings, survey);
    rebuild_budget::share_out(&mut findings, survey, policy);
    for finding in &mut findings {
        if finding.remedy.unrepaired.is_some() {
            finding.remedy.unrepaired_for_now = may_be_repaired_later(survey, policy, finding);
        }
    }
    withhold_needless_maps(&mut findings);
    maps_without_hook::offer_maps(survey, policy, &mut findings);

    watch_of_failed_start::mark_likely_leftovers(survey, &mut findings);

    // Fit the advice to the guest's situation.
    for finding in &mut findings {
        disk_role::fit_advice(survey, finding);
        other_user::fit_advice(survey, finding);
    }
    second_writer::explain_unapplied_sharing(survey, &policy.settings, &mut findings);
    running_task::fit_advice(survey, &mut findings);
    condition::put_first(survey, &mut findings);
    for finding in &mut findings {
        finding.remedy.name_guest(survey.guest.vmid);
        external_cluster::direct_advice(survey, finding);
    }

    causes::mark_consequences(survey, &mut findings);
    causes::sort(&mut findings);
    findings
}

/// Returns the survey without skipped storages and without disks that a start does not need.
fn without_skipped_disks<'a>(survey: &'a Survey, policy: &Policy) -> Cow<'a, Survey> {
    let is_skipped = |storage: &str| modes::skips_storage(survey, policy, storage);
    let keeps_all_disks = survey
        .disks
        .iter()
        .all(|disk| disk.disk.is_needed_at_start() && !is_skipped(&disk.disk.storage));
    let keeps_all_refusals =
        survey.guest.refusals.iter().all(|refusal| !is_skipped(&refusal.storage));
    if keeps_all_disks && keeps_all_refusals {
        return Cow::Borrowed(survey);
    }
    let mut kept = survey.clone();
    kept.storages.retain(|id, _| !is_skipped(id) && !has_only_unneeded_disks(survey, id));
    kept.disks.retain(|disk| disk.disk.is_needed_at_start() && !is_skipped(&disk.disk.storage));
    kept.guest.refusals.retain(|refusal| !is_skipped(&refusal.storage));
    Cow::Owned(kept)
}

/// Whether the guest has disks on a storage, and a start needs none of them.
fn has_only_unneeded_disks(survey: &Survey, storage: &str) -> bool {
    let disks: Vec<&DiskFacts> =
        survey.disks.iter().filter(|disk| disk.disk.storage == storage).collect();
    !disks.is_empty() && !disks.iter().any(|disk| disk.disk.is_needed_at_start())
}

/// Turns a finding into a warning if the settings or `start --ignore` name its code.
fn demote_if_ignored(survey: &Survey, policy: &Policy, finding: &mut Finding) {
    if finding.severity <= Severity::Warning {
        return;
    }
    let by_settings = is_ignored_by_settings(survey, policy, finding);
    if by_settings || policy.ignores_once(finding.code) {
        finding.ignored_once = !by_settings;
        finding.severity = Severity::Warning;
        finding.ignored = true;
    }
}

/// Whether the settings ignore a finding: those of its disk's storage, of every storage on its
/// cluster, or of the guest.
fn is_ignored_by_settings(survey: &Survey, policy: &Policy, finding: &Finding) -> bool {
    let code = &finding.code;
    if let Some(disk) = disk_of(survey, finding) {
        return policy.ignored(Some(&disk.disk.storage)).contains(code);
    }
    if policy.ignored(None).contains(code) {
        return true;
    }
    !finding.storages.is_empty()
        && finding.storages.iter().all(|storage| policy.ignored(Some(storage)).contains(code))
}

/// Whether the reason for which a finding's repair is withheld may go away by itself.
fn may_be_repaired_later(survey: &Survey, policy: &Policy, finding: &Finding) -> bool {
    let disk = disk_of(survey, finding);
    if safety::may_allow_later(survey, disk) {
        return true;
    }
    // A client that does not stop the start still forbids its repairs, and may be dead.
    disk.is_some_and(|disk| second_writer::has_excused_watch(survey, &policy.settings, disk))
}

/// A guest that will not start needs no disk mapped.
fn withhold_needless_maps(findings: &mut [Finding]) {
    if StartVerdict::of(findings).needs() <= Needs::Repair {
        return;
    }
    for finding in findings {
        if finding.code == Code::NotMapped {
            finding.remedy.leave_unrepaired("not needed until the guest can start".to_owned());
        }
    }
}

/// Returns the disk that a finding is about, if the survey has it.
pub(crate) fn disk_of<'a>(survey: &'a Survey, finding: &Finding) -> Option<&'a DiskFacts> {
    let key = finding.disk.as_ref()?;
    survey.disks.iter().find(|disk| disk.disk.key == *key)
}

/// # Errors
/// Why leftover mappings on this node must not be touched.
fn allow_unmapping(survey: &Survey, policy: &Policy) -> Result<(), String> {
    for storage in survey.storages.keys() {
        policy.allow(storage)?;
    }
    safety::allow_guest(survey)
}

fn of_disk(survey: &Survey, policy: &Policy, disk: &DiskFacts) -> Vec<Finding> {
    let mut findings = match migration::of_closed_image(survey, disk) {
        Some(finding) => vec![finding],
        None => image::reading_findings(survey, policy, disk),
    };
    findings.extend(wrong_device::findings(survey, policy, disk));
    if let Some(image) = ImageCase::of(survey, policy, disk) {
        findings.extend(image::findings(&image));
        findings.extend(migration::of_open_image(&image));
        findings.extend(caps::findings(survey, disk, image.facts));
        findings.extend(features::findings(&image));
        findings.extend(object_map::findings(&image));
        findings.extend(parents::findings(&image));
        findings.extend(lock::findings(&image));
        let maps = policy.maps() && !guest::fails_after_hook(&survey.guest, policy);
        findings.extend(mapping::findings(&image, maps));
        findings.extend(maps_without_hook::findings(&image, policy));
        findings.extend(protocol::finding(&image, maps));
    }
    findings.extend(hook_comes_too_late(survey, policy, disk, &findings));
    for finding in &mut findings {
        finding.disk = Some(disk.disk.key.clone());
        finding.image = disk.spec().map(|spec| spec.to_string());
        if disk.is_dropped() {
            limit_for_dropped_disk(finding, disk);
        }
    }
    findings
}

/// A disk that Proxmox VE ignores cannot block a start, and its image must not be changed for this
/// guest. If a newer Proxmox VE may open it all the same, a second writer still stops the start.
fn limit_for_dropped_disk(finding: &mut Finding, disk: &DiskFacts) {
    const SECOND_WRITER: [Code; 3] =
        [Code::InUseElsewhere, Code::LockOwnerAlive, Code::MappingBusy];
    if !(disk.has_unknown_choice() && SECOND_WRITER.contains(&finding.code)) {
        finding.severity = finding.severity.min(Severity::Warning);
    }
    let why = if disk.has_unknown_choice() {
        "Proxmox VE may not see this disk"
    } else {
        "Proxmox VE does not see this disk"
    };
    finding.remedy.leave_unrepaired(why.to_owned());
}

/// Says that the hook comes too late for a disk, if it has one of these `findings` or would share a
/// dead kernel client.
fn hook_comes_too_late(
    survey: &Survey,
    policy: &Policy,
    disk: &DiskFacts,
    findings: &[Finding],
) -> Option<Finding> {
    let by_dead_client = match policy.trigger {
        // These runs only forecast the next start. Any other is part of one.
        Trigger::ByHand | Trigger::AfterStop => maps_without_hook::hook_too_late(survey, disk),
        _ => None,
    };
    let finding = match by_dead_client {
        Some(finding) => finding,
        None if disk.disk.before_hook && findings.iter().any(needs_repair) => {
            Finding::new(Code::CloudinitBeforeHook, "")
        }
        None => return None,
    };
    Some(match maps_without_hook::start_by_hand(&survey.guest, policy) {
        Some(advice) => finding.advised(&advice),
        None => finding,
    })
}

fn needs_repair(finding: &Finding) -> bool {
    finding.severity > Severity::Note && !object_map_advice::is_left_by_repair(finding)
}
