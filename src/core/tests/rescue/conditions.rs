//! The conditions of the rescue's plan that its main cases do not depend on.

use super::*;

fn unread() -> Value {
    json!(crate::tests::values::unread::<()>())
}

#[test]
fn a_mere_resume_needs_a_vm_that_may_be_changed_and_known_devices() {
    for (pointer, value, words) in [
        ("/guest/kind", json!("lxc"), "only a VM"),
        ("/node/quorate", json!({ "known": false }), "no quorum"),
        ("/node/kernel/mappings", unread(), "has mapped"),
    ] {
        let mut case = timed_out();
        *case.survey.pointer_mut(pointer).unwrap() = value;
        case.assert_refused(words, Instead::Again);
    }
}

#[test]
fn a_disk_that_cannot_lose_a_write_does_not_keep_the_guest_paused() {
    for (mut case, dead) in [(Case::of_librbd(), 0), (Case::new(), 1)] {
        case.survey["disks"][dead]["cdrom"] = json!(true);
        assert_eq!(case.words(), [RESUME]);
    }
    let mut case = timed_out();
    case.survey["disks"][0]["read_only"] = json!(true);
    case.own_disk()["lock"] = lock(ELSEWHERE);
    assert_eq!(case.words(), [RESUME]);
    for unused in ["cdrom", "unopened"] {
        let mut survey = timed_out().survey;
        survey["disks"][1]["unwatched_for"] = json!(60);
        survey["disks"][1][unused] = json!(true);
        assert_eq!(unlocked(&serde_json::from_value(survey).unwrap()), None, "{unused}");
    }
}

#[test]
fn a_read_only_device_cannot_be_replaced() {
    let mut case = Case::new();
    case.machine.drives[0].read_only = true;
    case.assert_refused("read-only disk", Instead::Migrate);
}

#[test]
fn a_lock_that_was_set_by_hand_is_never_taken_for_qemus() {
    let mut case = Case::of_librbd();
    case.own_disk()["lock"]["known"]["exclusive"] = json!(false);
    case.assert_refused("by hand", Instead::Again);
}

#[test]
fn a_missing_client_matters_only_if_a_paused_qemu_has_the_disk() {
    let mut case = timed_out();
    case.own_disk()["watchers"] = watchers(&[]);
    case.machine.status = "running".to_owned();
    assert!(case.words().is_empty());
    case.machine.status = "paused".to_owned();
    case.assert_refused("others may have written", Instead::Restart);
    case.machine.drives.pop();
    assert!(case.words().is_empty());
}

#[test]
fn the_watch_of_a_blocklisted_client_is_no_new_client() {
    let mut case = Case::of_librbd();
    case.own_disk()["watchers"] = watchers(&[(DEAD, OWN)]);
    assert_eq!(case.words(), [OPEN, RESUME]);
}

#[test]
fn a_killed_rescue_is_finished_only_while_the_replaced_client_owns_the_lock() {
    let mut case = reopened();
    case.machine.status = "paused".to_owned();
    // QEMU has closed that client, so its entry may expire.
    case.survey["clusters"][0]["known"]["blocklist"]["known"][0]["until"] =
        json!("2026-11-23T05:01:00.000000+0000");
    assert_eq!(case.words(), [RESUME]);
    let mut case = reopened();
    case.own_disk()["lock"] = lock_of(ELSEWHERE, OTHER);
    case.assert_refused("others may have written", Instead::Restart);
}

#[test]
fn a_dead_device_that_the_guest_does_not_use_is_only_unmapped() {
    let mut case = Case::new();
    case.survey["node"]["mapping_users"]["0"]["holders"]["known"][0]["process"]["process"] =
        json!({ "pid": 8, "command": "udev-worker", "guest": null });
    case.machine.status = "paused".to_owned();
    case.machine.drives[0].uncached = Some(false);
    assert_eq!(case.words(), [UNMAP]);
}

#[test]
fn a_spare_device_that_no_rescue_has_mapped_stays() {
    let mut case = Case::new().mapped(false, true);
    case.earlier.clear();
    case.machine.status = "running".to_owned();
    case.survey["node"]["kernel"]["mappings"] =
        json!({ "known": [mapping(0, DEAD), mapping(4, FRESH), mapping(5, "10.0.0.11:0/78")] });
    case.survey["node"]["mapping_users"]["5"] = users(false);
    assert_eq!(case.words(), [UNMAP]);
}

#[test]
fn an_unread_cache_does_not_delay_the_advice_to_pause() {
    let mut case = Case::of_librbd();
    case.machine.status = "running".to_owned();
    case.survey["disks"][0]["librbd_cache"] = unread();
    case.assert_refused("next request will fail", Instead::Suspend);
}

#[test]
fn the_firmwares_disk_needs_no_known_caps() {
    let mut case = Case::of_librbd();
    case.survey["disks"][0]["role"] = json!("efi");
    case.survey["storages"]["ceph-vm"]["caps"] = json!(null);
    case.machine.drives[1].pauses = false;
    assert_eq!(case.words(), [OPEN, RESUME]);
}
