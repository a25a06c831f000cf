//! Tests the sentences that end `check --all`, and the lines of a waiting `start`.

use crate::cases::{base, cases};
use rbd_preflight::flow::world::RunEvent;
use rbd_preflight::plan::assessment::{GuestReport, assess};
use rbd_preflight::report::many_guests::{GuestReports, guests_text};
use rbd_preflight::report::text;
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
