//! Tests the sentences that end `check --all`, and the lines of a waiting `start`.

use crate::cases::{base, cases};
use rbd_preflight::flow::world::RunEvent;
use rbd_preflight::plan::assessment::{GuestReport, assess};
use rbd_preflight::report::many_guests::{GuestReports, guests_text};
use rbd_preflight::report::text;
use serde_json::json;
use std::time::Duration;

fn report(name: &str) -> GuestReport {
    let case = cases().into_iter().find(|case| case.name == name).unwrap();
    let survey = case.survey(&base());
    let policy = case.policy(&survey);
    assess(survey, &policy)
}

/// Returns the last line for guests that are all called `web`, with VMIDs from 101.
fn conclusion(cases: &[&str]) -> String {
    let mut reports: Vec<GuestReport> = cases.iter().map(|name| report(name)).collect();
    for (vmid, report) in (101..).zip(&mut reports) {
        report.survey.guest.vmid = vmid;
    }
    let text = guests_text(&GuestReports { reports, ..GuestReports::default() }, false, None);
    text.lines().last().unwrap().to_owned()
}

#[test]
fn a_guest_that_shares_its_name_is_named_with_its_vmid() {
    assert!(conclusion(&["image-missing"]).contains("Cannot start: web ("));
    let both = conclusion(&["image-unreadable", "image-missing"]);
    assert!(both.contains("Cannot start: VM 102 \"web\" ("), "{both}");
}

#[test]
fn what_the_node_lacks_is_named() {
    assert!(conclusion(&["resource-missing"]).contains("bridge 'vmbr7' does not exist"));
}

#[test]
fn a_cause_is_named_instead_of_its_consequence() {
    let line = conclusion(&["monhost-dropped-so-an-image-is-missing"]);
    assert!(line.contains("web (Proxmox VE ignores the storage's `monhost` line"), "{line}");
}

#[test]
fn a_guest_that_runs_is_not_said_to_be_unable_to_start() {
    let (paused, dead) = (conclusion(&["guest-paused"]), conclusion(&["disk-dead"]));
    assert!(paused.contains("Paused after an I/O error: web; `rbd-preflight rescue"), "{paused}");
    assert!(!paused.contains("Cannot start") && !dead.contains("Cannot start"), "{dead}");
}

#[test]
fn a_wait_for_an_unreadable_image_has_a_reason() {
    let line = text::event(RunEvent::Waits(&report("image-unreadable"), Duration::from_secs(34)));
    assert_eq!(line.unwrap(), "not everything could be read: checking again for up to 34 s");
}

#[test]
fn a_guest_whose_disk_may_hang_is_not_counted_as_ready() {
    let reports = vec![report("placement-groups-inactive-while-the-images-can-be-read")];
    let text = guests_text(&GuestReports { reports, ..GuestReports::default() }, true, None);
    assert!(text.starts_with("1 guest: 1 at risk\n"), "{text}");
    assert!(text.contains("at risk  parts of a disk may hang; placement-groups-"), "{text}");
    assert!(text.ends_with("0 of 1 guest. At risk: web (parts of a disk may hang).\n"), "{text}");
}

#[test]
fn the_first_line_names_a_risk_to_the_disks_before_other_warnings() {
    let mut both = report("storage-line-dropped");
    both.findings.extend(report("placement-groups-inactive-while-the-images-can-be-read").findings);
    let line = text::heading(&both, None);
    assert!(line.contains("pve1: parts of a disk may hang: placement groups "), "{line}");
    both.findings.splice(..0, report("image-missing").findings);
    let line = text::heading(&both, None);
    assert!(
        line.contains("blocked") && line.ends_with("also, parts of a disk may hang\n"),
        "{line}"
    );
}

fn table(reports: Vec<GuestReport>) -> String {
    guests_text(&GuestReports { reports, ..GuestReports::default() }, false, None)
}

#[test]
fn the_lock_that_stops_a_start_is_named() {
    let text = table(vec![report("guest-locked-for-a-backup")]);
    assert!(text.contains("guest-locked: the guest's config is locked (backup)"), "{text}");
    assert!(text.contains("Cannot start: web (the guest's config is locked (backup))"), "{text}");
}

#[test]
fn each_count_has_its_noun() {
    let line = conclusion(&["not-checked", "report-only", "report-only", "image-unreadable"]);
    for words in ["(mode: off): 1 guest.", "(mode: report): 2 guests.", "Not known: 1 guest."] {
        assert!(line.contains(words), "{line}");
    }
    let blocked = ["image-missing", "pool-missing", "guest-locked", "storage-disabled"];
    assert!(conclusion(&blocked).ends_with("; 1 more guest."), "{}", conclusion(&blocked));
}

const OPEN_TWICE: &str = "in-use-elsewhere-while-the-guest-runs-here";

#[test]
fn a_running_guest_whose_disk_is_open_on_another_node_is_at_risk_only_in_the_table() {
    let text = table(vec![report(OPEN_TWICE)]);
    assert!(text.starts_with("1 guest: 1 at risk\n"), "{text}");
    assert!(text.contains("at risk  a disk may have a second writer; in-use-elsewhere"), "{text}");
    let json = rbd_preflight::report::json::guests(&[report(OPEN_TWICE)]);
    assert_eq!(json["guests"][0]["verdict"], "ready");
    assert!(!json.to_string().contains("at risk"), "{json}");
}

#[test]
fn a_guest_is_not_at_risk_beside_a_client_that_may_be_harmless() {
    let case = cases().into_iter().find(|case| case.name == OPEN_TWICE).unwrap();
    let edited = |pointer: &str, value| {
        let mut survey = json!(case.survey(&base()));
        *survey.pointer_mut(pointer).unwrap() = value;
        let survey = serde_json::from_value(survey).unwrap();
        let policy = case.policy(&survey);
        assess(survey, &policy)
    };
    let id = report(OPEN_TWICE).survey.disks[0].facts().unwrap().id.clone();
    let mut image = json!(report(OPEN_TWICE).survey.disks[0].facts());
    let reader = json!({ "image": id, "node": "pve2", "watch": image["watchers"]["known"][0] });
    image["marks"] = json!({ "known": { "readers": [reader] } });
    for (client, report) in [
        ("a migration", report("guest-running-on-both-nodes-of-a-migration")),
        ("shared_disks", report("guest-running-on-a-shared-disk")),
        ("a reader", edited("/disks/0/reading/found", image)),
        ("an unknown client", edited("/node/whereabouts", json!({}))),
        ("a stopped guest that ignores it", report("in-use-elsewhere-ignored")),
        ("the backup of a stopped guest", report("in-use-elsewhere-during-a-backup")),
    ] {
        let text = table(vec![report]);
        assert!(text.contains("ready or repairable: 1 of 1"), "{client}: {text}");
        assert!(!text.to_lowercase().contains("at risk"), "{client}: {text}");
    }
}
