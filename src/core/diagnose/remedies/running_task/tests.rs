//! Which findings a running task explains, and when the note on that task is added.

use super::*;
use crate::base::reading::Reading;
use crate::diagnose::diagnose;
use crate::facts::ceph::image::ImageReading;
use crate::facts::krbd::holders::Process;
use crate::facts::survey::MappingUsers;
use crate::rbd::action::Change;
use crate::rbd::findings::Severity;
use crate::rbd::lock::Watcher;
use crate::samples::{of_example, sample_survey};
use crate::settings::Settings;
use crate::settings::policy::Policy;
use serde_json::json;
use std::sync::Arc;

/// Guest 516, while a task of this type and VMID works on it.
fn during(kind: &str, vmid: u32) -> Survey {
    let mut survey = sample_survey();
    survey.node.running_tasks = vec![RunningTask { kind: kind.to_owned(), vmid: Some(vmid) }];
    survey
}

fn of_scsi0(finding: Finding) -> Finding {
    Finding { disk: Some("scsi0".to_owned()), ..finding }
}

fn found(code: Code) -> Finding {
    of_scsi0(Finding::new(code, ""))
}

fn fitted(survey: &Survey, findings: &[Finding]) -> Vec<Finding> {
    let mut findings = findings.to_vec();
    fit_advice(survey, &mut findings);
    findings
}

/// Whether the finding's advice is replaced. If not, the finding must stay as it is.
fn is_explained(survey: &Survey, finding: Finding) -> bool {
    let after = fitted(survey, std::slice::from_ref(&finding)).remove(0);
    let waits = after.remedy.text.starts_with("wait for the task");
    assert!(waits || after == finding, "{after:?}");
    waits
}

fn has_note(findings: &[Finding]) -> bool {
    findings.iter().any(|finding| finding.code == Code::TaskRunning)
}

/// Gives scsi0 a client at each of these places. `None` is a place that is not known.
fn with_clients(mut survey: Survey, places: &[Option<&str>]) -> Survey {
    let mut watchers = Vec::new();
    for (client, place) in (1..).zip(places) {
        let address = format!("10.0.0.9:0/{client}");
        if let Some(place) = place {
            survey.node.watcher_locations.insert(address.clone(), (*place).to_owned().into());
        }
        watchers.push(Watcher { address, client, cookie: 1 });
    }
    let Some(ImageReading::Found(facts)) = &mut survey.disks[0].reading else { unreachable!() };
    facts.watchers = Reading::Known(watchers);
    survey
}

/// Maps scsi0 as /dev/rbd0 and scsi1 as /dev/rbd1, each with its holders.
fn with_holders(mut survey: Survey, holders: [Vec<Holder>; 2]) -> Survey {
    let mut mappings = Vec::new();
    for (id, holders) in (0..).zip(holders) {
        let image = survey.identity(&survey.disks[mappings.len()]).unwrap();
        mappings.push(json!({
            "id": id, "pool": image.pool, "namespace": null, "image": image.name, "snapshot": null,
            "fsid": image.fsid, "client_address": "10.0.0.11:0/5", "client": 5,
            "image_id": image.id, "options": null,
        }));
        let users = json!({ "holders": { "known": holders }, "guests": {} });
        let users: MappingUsers = serde_json::from_value(users).unwrap();
        survey.node.mapping_users.insert(id, users);
    }
    let mappings = serde_json::from_value(json!(mappings)).unwrap();
    survey.node.kernel.mappings = Reading::Known(Arc::new(mappings));
    survey
}

fn process_of(guest: Option<u32>) -> Holder {
    let process = Process { pid: 7, command: "kvm".to_owned(), guest };
    Holder::Process { device: "rbd0".to_owned(), process }
}

#[test]
fn a_task_explains_clients_only_if_each_may_be_its_own() {
    let program = Some("this node: process 7 (qemu-img)");
    let source = Some("this node: process 7 (kvm, guest 100)");
    let own = Some("this node: process 7 (kvm, guest 516)");
    let stranger = Some("this node: process 7 (kvm, guest 600)");
    let lost = Some("this node, where no process has it open");
    let other_node = Some("node pve2");
    let behind_nat = Some("this node, or another host behind the same NAT");
    for (kind, places, expected) in [
        ("qmclone", &[program, source, own, lost][..], true),
        ("qmclone", &[stranger], false),
        ("qmclone", &[source, stranger], false),
        ("qmclone", &[other_node], false),
        ("qmigrate", &[other_node], true),
        ("vzmigrate", &[other_node], true),
        ("qmigrate", &[behind_nat], false),
        ("qmigrate", &[None], false),
    ] {
        let survey = with_clients(during(kind, 100), places);
        assert_eq!(is_explained(&survey, found(Code::InUseElsewhere)), expected, "{places:?}");
    }
    let mut unread = during("qmclone", 100);
    unread.disks[0].reading = None;
    assert!(!is_explained(&unread, found(Code::InUseElsewhere)));
}

#[test]
fn a_task_explains_a_device_only_if_each_holder_may_be_its_own() {
    let stranger = || process_of(Some(600));
    let stacked = || Holder::Block { device: "dm-3".to_owned(), name: None, maker: None };
    for code in [Code::MappingBusy, Code::MappingLeftover] {
        for (holders, expected) in [
            ([vec![], vec![]], true),
            ([[None, Some(100), Some(516)].map(process_of).into(), vec![]], true),
            ([vec![process_of(None), stranger()], vec![]], false),
            ([vec![stacked()], vec![]], false),
            ([vec![], vec![stranger()]], true),
        ] {
            let survey = with_holders(during("vzclone", 100), holders.clone());
            assert_eq!(is_explained(&survey, found(code)), expected, "{code}: {holders:?}");
        }
    }
}

#[test]
fn a_task_explains_what_has_just_happened_and_nothing_that_is_fenced() {
    let told = |variant| of_scsi0(Finding::of(variant, ""));
    for (finding, expected) in [
        (found(Code::LockStale), true),
        (told(Variant::LockOfFencedOwner), false),
        (told(Variant::WatchLostJustNow { seconds: "9".to_owned() }), true),
        (found(Code::DiskDead), false),
        (told(Variant::NotOpenInQemu), true),
        (found(Code::DiskDropped), false),
        // It is about no disk of the guest.
        (Finding::new(Code::LockStale, ""), false),
        (Finding { disk: Some("scsi9".to_owned()), ..found(Code::LockStale) }, false),
    ] {
        assert_eq!(is_explained(&during("qmstop", 516), finding.clone()), expected, "{finding:?}");
        assert!(!is_explained(&sample_survey(), finding));
    }
}

#[test]
fn only_a_restore_explains_a_missing_image() {
    for (lock, expected) in [(Some("create"), true), (Some("backup"), false), (None, false)] {
        let mut survey = during("qmrestore", 516);
        survey.guest.lock = lock.map(str::to_owned);
        assert_eq!(is_explained(&survey, found(Code::ImageMissing)), expected, "{lock:?}");
    }
}

#[test]
fn an_explained_finding_offers_nothing_but_waiting_and_stays_as_grave() {
    let mut busy = found(Code::MappingBusy).commands(["true".to_owned()]);
    busy.remedy.actions = vec![of_example(Change::Unmap { device: 0 })];
    busy.remedy.unrepaired = Some("the config is locked".to_owned());
    let after = fitted(&during("qmstop", 516), &[busy]);
    let [Finding { remedy, severity, .. }, note] = &after[..] else { panic!("{after:?}") };
    assert_eq!(remedy.text, "wait for the task `qmstop` of guest 516 to end, and check again");
    assert_eq!((remedy.kind, *severity), (RemedyKind::Wait, Severity::Unsafe));
    assert!(remedy.actions.is_empty() && remedy.commands.is_empty() && remedy.unrepaired.is_none());
    assert_eq!((note.code, note.detail.as_str()), (Code::TaskRunning, "`qmstop` of guest 516"));
}

#[test]
fn the_note_names_the_task_that_explains_a_finding_or_else_the_lock() {
    let mut survey = with_clients(during("vzdump", 516), &[Some("node pve2")]);
    survey.node.running_tasks.extend(during("qmigrate", 516).node.running_tasks);
    assert_eq!(fitted(&survey, &[]), []);
    survey.guest.lock = Some("backup".to_owned());
    assert_eq!(fitted(&survey, &[])[0].detail, "`vzdump` of guest 516");
    let after = fitted(&survey, &[found(Code::InUseElsewhere)]);
    assert_eq!(after[1].detail, "`qmigrate` of guest 516");
    survey.node.running_tasks.clear();
    assert_eq!(fitted(&survey, &[]), []);
}

#[test]
fn there_is_no_note_beside_a_blocker_that_outlasts_the_task() {
    let mut survey = during("vzdump", 516);
    survey.guest.lock = Some("backup".to_owned());
    let locked = Finding::new(Code::GuestLocked, "");
    let explained = found(Code::MappingBusy);
    let missing = found(Code::ImageMissing);
    for (other, expected) in [
        (missing.clone(), false),
        (Finding { severity: Severity::Unsafe, ..missing.clone() }, false),
        (Finding { severity: Severity::Warning, ..missing.clone() }, true),
        (missing.fixed_by(RemedyKind::Automatic), true),
    ] {
        let first = [other.clone(), locked.clone(), explained.clone()];
        let last = [locked.clone(), explained.clone(), other.clone()];
        let twice = [other.clone(), explained.clone(), other.clone()];
        for findings in [first, last, twice] {
            assert_eq!(has_note(&fitted(&survey, &findings)), expected, "{other:?}");
        }
    }
}

/// The note silences the alert, and the nightly backup locks every guest.
#[test]
fn a_backup_does_not_excuse_a_running_guest_that_would_not_start_again() {
    let policy = Policy::new(Settings::default().for_guest(516, ["ceph-vm", "ceph-krbd"]));
    let mut survey = during("vzdump", 516);
    survey.guest.lock = Some("backup".to_owned());
    survey.node.running = Reading::Known(true);
    assert!(has_note(&diagnose(&survey, &policy)));
    survey.disks[0].reading = Some(ImageReading::ImageMissing);
    let findings = diagnose(&survey, &policy);
    assert!(findings.iter().any(Finding::stops) && !has_note(&findings), "{findings:?}");
}
