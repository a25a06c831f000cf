//! Another program's cookie can lie in QEMU's memory by chance. The record on the image then tells
//! the two clients apart.

use super::*;
use crate::base::reading::Failure;

const OTHERS: &str = "others may have written";

/// The image of scsi0 names this address as the client of the guest's QEMU.
fn recorded(mut case: Case, address: &str) -> Case {
    let process = json!({ "pid": 7, "started": 900 });
    let client = json!({ "image": case.own_disk()["id"], "node": "pve1", "boot": "boot",
        "client": 5, "address": address, "process": process });
    case.own_disk()["marks"] = json!({ "known": { "client": client } });
    case.machine.process = serde_json::from_value(process).unwrap();
    case
}

fn fence(case: &mut Case, address: &str) {
    let list = &mut case.survey["clusters"][0]["known"]["blocklist"]["known"];
    let mut entry = list[0].clone();
    entry["address"] = json!(address);
    list.as_array_mut().unwrap().push(entry);
}

#[test]
fn another_client_is_not_taken_for_the_fenced_one() {
    let mut case = recorded(Case::of_librbd(), DEAD);
    assert_eq!(case.words(), [OPEN, RESUME]);
    case.own_disk()["watchers"] = watchers(&[(ELSEWHERE, OWN)]);
    case.assert_refused("has it open", Instead::Again);
    case.own_disk()["lock"] = lock_of(ELSEWHERE, OWN);
    case.assert_refused(OTHERS, Instead::Restart);
    case.own_disk()["watchers"] = watchers(&[]);
    fence(&mut case, ELSEWHERE);
    case.assert_refused(OTHERS, Instead::Restart);
}

#[test]
fn another_writer_is_not_taken_for_a_living_client() {
    let mut case = recorded(timed_out(), LIVING);
    assert_eq!(case.words(), [RESUME]);
    case.own_disk()["watchers"] = watchers(&[(ELSEWHERE, OWN), (LIVING, OWN)]);
    case.own_disk()["lock"] = lock_of(ELSEWHERE, OWN);
    case.assert_refused(OTHERS, Instead::Restart);
}

#[test]
fn an_outdated_record_prevents_no_rescue() {
    let mut case = recorded(Case::of_librbd(), LIVING);
    assert_eq!(case.words(), [OPEN, RESUME], "the disk was plugged in again");
    fence(&mut case, LIVING);
    case.machine.process.as_mut().unwrap().started += 1;
    assert_eq!(case.words(), [OPEN, RESUME], "the record is of an earlier QEMU");
    assert_eq!(recorded(reopened(), DEAD).words(), [RESUME], "a rescue has replaced the client");
}

const UNKNOWN: &str = "not known which Ceph client is QEMU's";

#[test]
fn a_record_that_cannot_be_read_allows_no_step() {
    for mut case in [Case::of_librbd(), timed_out()] {
        let failure = Failure::new("read the marks", "timed out");
        case.own_disk()["marks"] = json!({ "unknown": failure });
        case.assert_refused(UNKNOWN, Instead::Again);
    }
}

#[test]
fn a_record_that_may_be_of_this_qemu_allows_no_step() {
    let mut case = recorded(Case::of_librbd(), DEAD);
    case.machine.process = None;
    case.assert_refused(UNKNOWN, Instead::Again);
    case.own_disk()["marks"] = json!({ "known": {} });
    assert_eq!(case.words(), [OPEN, RESUME], "without a record, the process does not matter");
}
