//! Foresees why the hook would refuse a guest's next start, before the guest gets the hook. Pure.

use crate::base::reading::Reading;
use crate::diagnose::clients::second_writer::{excuse, excuse_for_all, setting_for};
use crate::diagnose::diagnose;
use crate::diagnose::finding::Finding;
use crate::diagnose::start_verdict::{Needs, StartVerdict};
use crate::facts::pve::guest::{Guest, RbdDriver};
use crate::facts::survey::{DiskFacts, Survey};
use crate::rbd::features::Features;
use crate::rbd::findings::{Advice, Code};
use crate::settings::policy::Policy;
use std::collections::BTreeSet;

/// Returns the first reason, with advice. Only images that were read count, since a cluster that is
/// down says nothing about the next start. `running` are the running guests of this node.
pub fn foreseen_refusal(survey: &Survey, policy: &Policy, running: &[Guest]) -> Option<String> {
    let is_checked = |disk: &&DiskFacts| {
        disk.facts().is_some() && !disk.is_dropped() && !policy.skips_storage(&disk.disk.storage)
    };
    let mut disks = survey.disks.iter().filter(is_checked);
    if survey.node.running == Reading::Known(true) {
        return disks.find_map(|disk| other_writer(survey, policy, disk, running));
    }
    let keys: Vec<&String> = disks.map(|disk| &disk.disk.key).collect();
    let findings = diagnose(survey, policy);
    let verdict = StartVerdict::of(&findings);
    // The hook also waits for a live client, but in vain.
    let in_use = verdict.reasons().filter(|reason| reason.code == Code::InUseElsewhere);
    let lasting = verdict.lasting().filter(|_| verdict.needs() > Needs::Time);
    in_use.chain(lasting).find_map(|Finding { disk, summary, code, .. }| {
        let disk = disk.as_ref().filter(|disk| keys.contains(disk))?;
        let advice = Advice::CheckForMore { vmid: survey.guest.vmid.to_string() }.text();
        Some(format!("{disk}: {summary} [{code}]; {advice}"))
    })
}

/// Describes a writer that stays when this running guest stops.
fn other_writer(
    survey: &Survey,
    policy: &Policy,
    disk: &DiskFacts,
    running: &[Guest],
) -> Option<String> {
    let (facts, settings) = (disk.facts()?, &policy.settings);
    // A second client of any other disk is usually a backup, and gone by the next start.
    let is_shared =
        !disk.shared_with.is_empty() || !facts.features.contains(Features::EXCLUSIVE_LOCK);
    if !is_shared || excuse_for_all(survey, settings, disk).is_some() {
        return None;
    }
    let ignored = policy.ignored(Some(&disk.disk.storage));
    let mut kernel_clients = usize::from(disk.disk.access == RbdDriver::Krbd);
    let mut librbd_clients = 1 - kernel_clients;
    let mut writer = None;
    for guest in running.iter().filter(|guest| disk.shared_with.contains(&guest.vmid)) {
        for other in guest.disks.iter().filter(|other| other.spec() == disk.spec()) {
            let code = if other.access == RbdDriver::Krbd {
                kernel_clients = 1;
                Code::MappingBusy
            } else {
                librbd_clients += 1;
                Code::InUseElsewhere
            };
            if other.usage().may_change_data() && !ignored.contains(&code) {
                writer = Some(format!("guest {} also writes to this disk", guest.vmid));
            }
        }
    }
    // Clients beyond those of this node's guests are somewhere else.
    let watchers = facts.watchers.known()?.iter();
    let watchers: Vec<_> =
        watchers.filter(|watcher| excuse(survey, settings, disk, watcher).is_none()).collect();
    let clients: BTreeSet<_> = watchers.iter().map(|watcher| watcher.client).collect();
    let is_open_elsewhere =
        clients.len() > kernel_clients + librbd_clients && !ignored.contains(&Code::InUseElsewhere);
    let elsewhere = is_open_elsewhere.then(|| "another client also has this disk open".to_owned());
    let writer = writer.or(elsewhere)?;
    let advice = setting_for(survey, disk, &watchers);
    let advice = advice.filter(|advice| matches!(advice, Advice::ListSharedDisk { .. }));
    let advice = advice.map_or_default(|advice| format!(". {}", advice.text()));
    Some(format!("{}: {writer}{advice}", disk.disk.key))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::samples::configured_survey;
    use serde_json::json;

    /// The running guest shares scsi0 with guest 600, and that many clients watch it.
    fn shared(clients: u64) -> Survey {
        let watcher = |n| json!({ "address": format!("10.0.0.{n}:0/1"), "client": n, "cookie": n });
        let mut survey = json!(configured_survey());
        survey["node"]["running"] = json!({ "known": true });
        survey["disks"][0]["shared_with"] = json!([600]);
        survey["disks"][0]["reading"]["found"]["watchers"] =
            json!({ "known": (1..=clients).map(watcher).collect::<Vec<_>>() });
        serde_json::from_value(survey).unwrap()
    }

    #[test]
    fn a_running_guest_is_refused_only_for_another_writer() {
        let is_refused = |survey: &Survey, running: &[Guest]| {
            foreseen_refusal(survey, &Policy::default(), running).is_some()
        };
        assert!(!is_refused(&shared(1), &[]), "the other guest is stopped");
        assert!(is_refused(&shared(2), &[]), "it runs on another node");

        let mut other = [Guest { vmid: 600, ..configured_survey().guest }];
        assert!(is_refused(&shared(2), &other));
        let mut ignoring = Policy::default();
        ignoring.settings.general.ignore = vec![Code::InUseElsewhere];
        assert_eq!(foreseen_refusal(&shared(3), &ignoring, &other), None);
        other[0].disks[0].read_only = true;
        assert!(!is_refused(&shared(2), &other) && is_refused(&shared(3), &other));

        let [mut reading, mut backed_up] = [shared(2), shared(2)];
        reading.disks[0].disk.read_only = true;
        backed_up.disks[0].shared_with.clear();
        assert!(!is_refused(&reading, &[]) && !is_refused(&backed_up, &[]));
    }
}
