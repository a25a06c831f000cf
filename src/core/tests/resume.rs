//! What forbids a resume: a write cache, another writer, or a dead client that may return.

use super::values::*;
use crate::base::lookup::Lookup;
use crate::base::reading::Reading::Known;
use crate::diagnose::live::paused::{self, RescueObstacle, rescue_obstacle};
use crate::diagnose::live::write_caches::{CacheDoubt, rule_out_caches};
use crate::facts::pve::guest::{RbdDriver, Role};
use crate::facts::pve::qemu::{DriveState, QemuFacts};
use crate::facts::survey::Survey;
use crate::rbd::findings::Variant;
use crate::samples::sample_survey;

fn qemu(survey: &mut Survey) -> &mut QemuFacts {
    known(survey.node.qemu.as_mut().unwrap())
}

fn qemu_of(survey: &Survey) -> &QemuFacts {
    survey.node.qemu.as_ref().unwrap().known().unwrap()
}

fn drive(survey: &mut Survey) -> &mut DriveState {
    &mut qemu(survey).drives[LIBRBD]
}

/// An I/O error has paused the guest. It has written to both disks, and still owns their locks.
fn paused() -> Survey {
    let mut survey = sample_survey();
    survey.node.running = Known(true);
    survey.node.qemu = parse(
        "known: { status: io-error, failed: {}, pausing: [], written: [scsi0, scsi1], drives: [
            { key: scsi0, driver: librbd, uncached: true, has_written: true },
            { key: scsi1, driver: krbd, uncached: true, has_written: true } ] }",
    );
    survey.disks[LIBRBD].librbd_cache = Some(Known(None));
    map(&mut survey, KRBD);
    lock(&mut survey, KRBD, KERNEL);
    lock(&mut survey, LIBRBD, HERE);
    survey
}

fn obstacle(survey: &Survey) -> Option<RescueObstacle> {
    rescue_obstacle(survey, qemu_of(survey))
}

fn may_resume(survey: &Survey) -> bool {
    obstacle(survey).is_none()
}

fn needs_restart(survey: &Survey) -> bool {
    matches!(obstacle(survey), Some(RescueObstacle::NeedsRestart(_)))
}

#[test]
fn a_cache_forbids_the_resume_and_so_does_one_that_cannot_be_ruled_out() {
    assert!(may_resume(&paused()));
    assert_each(
        paused,
        needs_restart,
        true,
        &[
            ("librbd's cache", |it| drive(it).uncached = Some(false)),
            ("the page cache", |it| qemu(it).drives[KRBD].uncached = Some(false)),
            ("a setting of Ceph", |it| it.disks[LIBRBD].librbd_cache = parse("known: by_pool")),
        ],
    );
    let is_unknown = |it: &Survey| matches!(obstacle(it), Some(RescueObstacle::CacheUnknown(_)));
    assert_each(
        paused,
        is_unknown,
        true,
        &[
            ("QEMU does not show the mode", |it| drive(it).uncached = None),
            ("QEMU does not show the disk", |it| _ = qemu(it).drives.remove(LIBRBD)),
            ("the settings are unknown", |it| it.disks[LIBRBD].librbd_cache = Some(unread())),
            ("the settings were not read", |it| it.disks[LIBRBD].librbd_cache = None),
        ],
    );
}

#[test]
fn a_certain_cache_is_named_before_a_possible_one() {
    let mut survey = paused();
    drive(&mut survey).uncached = None;
    qemu(&mut survey).drives[KRBD].uncached = Some(false);
    let found = rule_out_caches(&survey, true, &qemu_of(&survey).drives, |_| false);
    assert_eq!(found, Err(("scsi1".into(), CacheDoubt::Mode)));
}

#[test]
fn a_cache_counts_unless_the_disk_is_known_not_to_have_been_written() {
    let cached = with(paused, |it| drive(it).uncached = Some(false));
    assert_each(
        cached,
        may_resume,
        false,
        &[
            ("its writes are unknown", |it| drive(it).has_written = None),
            ("only QEMU shows it", |it| _ = it.disks.remove(LIBRBD)),
        ],
    );
    assert_each(
        cached,
        may_resume,
        true,
        &[
            ("it was not written", |it| drive(it).has_written = Some(false)),
            ("it is read-only", |it| it.disks[LIBRBD].disk.read_only = true),
            ("it is a CD", |it| it.disks[LIBRBD].disk.cdrom = true),
            ("it is not open", |it| it.disks[LIBRBD].disk.unopened = true),
            ("it is the EFI disk", |it| it.disks[LIBRBD].disk.role = Role::Efi),
            ("it is an EFI disk that only QEMU shows", |it| {
                it.disks.remove(LIBRBD);
                drive(it).key = "efidisk0".into();
            }),
            ("it is not on Ceph", |it| {
                it.disks.remove(LIBRBD);
                drive(it).driver = None;
            }),
        ],
    );
}

#[test]
fn without_a_failed_request_only_the_cache_of_a_dead_disk_counts() {
    let by_person = with(paused, |it| {
        drive(it).uncached = Some(false);
        qemu(it).status = "paused".into();
        fence(it, KERNEL);
    });
    holds_unless(
        by_person,
        may_resume,
        &[
            ("the cached disk is dead too", |it| fence(it, HERE)),
            ("the dead disk is cached too", |it| qemu(it).drives[KRBD].uncached = Some(false)),
            ("a request has failed", |it| qemu(it).drives[KRBD].has_failed = true),
        ],
    );
}

#[test]
fn it_is_too_late_once_another_client_may_have_written() {
    holds_unless(
        paused,
        may_resume,
        &[
            ("the kernel's lock has another owner", |it| lock(it, KRBD, AWAY)),
            ("the kernel's lock is gone", |it| known(&mut image(it, KRBD).lock).lockers.clear()),
            ("there is no exclusive-lock", |it| image(it, LIBRBD).features = parse("[layering]")),
            ("the watch is lost", |it| it.disks[KRBD].unwatched_for = Lookup::Found(10)),
        ],
    );
    assert_each(
        paused,
        needs_restart,
        false,
        &[
            ("the watch may return", |it| it.disks[KRBD].unwatched_for = Lookup::Found(9)),
            ("the client without a watch is fenced", |it| {
                it.disks[KRBD].unwatched_for = Lookup::Found(10);
                fence(it, KERNEL);
            }),
            ("the lock is unknown", |it| image(it, KRBD).lock = unread()),
            ("the device is unknown", |it| it.node.kernel.mappings = unread()),
        ],
    );
    let unlocked = with(paused, |it| known(&mut image(it, LIBRBD).lock).lockers.clear());
    holds_unless(
        unlocked,
        needs_restart,
        &[
            ("QEMU never had the lock", |it| qemu(it).written = parse("[scsi1]")),
            ("only `rescue` can tell", |it| qemu(it).written = None),
            ("the disk is read-only", |it| it.disks[LIBRBD].disk.read_only = true),
            ("no error has paused the guest", |it| qemu(it).status = "paused".into()),
        ],
    );
    holds_unless(
        with(paused, |it| lock(it, KRBD, AWAY)),
        needs_restart,
        &[
            ("it is a CD", |it| it.disks[KRBD].disk.cdrom = true),
            ("it is not open", |it| it.disks[KRBD].disk.unopened = true),
        ],
    );
}

#[test]
fn the_dead_client_must_stay_fenced_for_five_more_minutes() {
    for client in [KERNEL, HERE] {
        let mut survey = paused();
        fence(&mut survey, client);
        survey.taken_at += 55 * 60;
        assert!(may_resume(&survey), "{client}");
        survey.taken_at += 1;
        assert!(needs_restart(&survey), "{client}");
    }
}

#[test]
fn a_guest_without_space_needs_a_rescue_only_if_a_disk_that_it_writes_to_is_fenced() {
    let full = with(paused, |it| {
        qemu(it).failed = parse("scsi1: nospace");
        fence(it, KERNEL);
    });
    let needs_rescue = |it: &Survey| {
        paused::finding(it, qemu_of(it)).remedy.row != Variant::PausedWithoutSpace.row().name
    };
    holds_unless(
        full,
        needs_rescue,
        &[
            ("it is not fenced", |it| cluster(it).blocklist = Known(Vec::new())),
            ("it is a CD", |it| it.disks[KRBD].disk.cdrom = true),
            ("it is not open", |it| it.disks[KRBD].disk.unopened = true),
            ("the fenced device is a neighbour's", |it| {
                mappings(it).clear();
                map_neighbour(it);
            }),
        ],
    );
    assert!(needs_rescue(&paused()));
}

#[test]
fn a_rescue_is_not_advised_past_an_obstacle() {
    let is_advised = |it: &Survey| {
        paused::finding(it, qemu_of(it)).remedy.commands
            == ["rbd-preflight rescue 516".to_owned().into()]
    };
    holds_unless(
        paused,
        is_advised,
        &[
            ("a cache", |it| drive(it).uncached = Some(false)),
            ("perhaps a cache", |it| drive(it).uncached = None),
        ],
    );
}

#[test]
fn the_lock_of_a_running_guests_fenced_qemu_is_not_called_stale() {
    let is_kept = |it: &Survey| {
        let findings = crate::diagnose::diagnose(it, &policy(""));
        findings.iter().all(|finding| finding.code.name() != "lock-stale")
    };
    holds_unless(
        with(paused, |it| fence(it, HERE)),
        is_kept,
        &[
            ("the guest has stopped", |it| it.node.running = Known(false)),
            ("the owner is not fenced", |it| lock(it, LIBRBD, AWAY)),
            ("QEMU does not open the image", |it| it.disks[LIBRBD].disk.access = RbdDriver::Krbd),
        ],
    );
}

/// The same, and the kernel client is on the blocklist.
fn paused_by_dead_device() -> Survey {
    let mut survey = paused();
    fence(&mut survey, KERNEL);
    survey
}

#[test]
fn a_guest_that_has_seen_the_errors_of_a_dead_disk_needs_a_restart() {
    holds_unless(
        with(paused_by_dead_device, |it| qemu(it).drives[KRBD].has_shown_errors = true),
        needs_restart,
        &[
            ("they were another disk's", |it| {
                (drive(it).has_shown_errors, qemu(it).drives[KRBD].has_shown_errors) =
                    (true, false);
            }),
            ("it is a CD-ROM", |it| it.disks[KRBD].disk.role = Role::Cdrom),
        ],
    );
}

#[test]
fn efi_variables_a_tpm_state_and_a_read_only_disk_cannot_be_given_another_device() {
    let is_fixed = |it: &Survey| matches!(obstacle(it), Some(RescueObstacle::DeviceFixed(_)));
    assert!(!is_fixed(&paused_by_dead_device()));
    assert_each(
        paused_by_dead_device,
        is_fixed,
        true,
        &[
            ("EFI variables", |it| it.disks[KRBD].disk.role = Role::Efi),
            ("a TPM state", |it| it.disks[KRBD].disk.role = Role::Tpm),
            ("a read-only disk", |it| it.disks[KRBD].disk.read_only = true),
        ],
    );
}

#[test]
fn only_efi_variables_that_qemu_opens_itself_hide_their_errors() {
    holds_unless(
        with(paused, |it| it.disks[LIBRBD].disk.role = Role::Efi),
        |it| paused::is_efi_by_librbd(&it.disks[LIBRBD]),
        &[
            ("an ordinary disk", |it| it.disks[LIBRBD].disk.role = Role::Disk),
            ("the kernel maps it", |it| it.disks[LIBRBD].disk.access = RbdDriver::Krbd),
        ],
    );
}

#[test]
fn only_the_lock_of_a_backup_shows_a_backup() {
    holds_unless(
        with(paused, |it| it.guest.lock = Some("backup".into())),
        paused::is_being_backed_up,
        &[
            ("no lock", |it| it.guest.lock = None),
            ("another lock", |it| it.guest.lock = Some("snapshot".into())),
        ],
    );
}
