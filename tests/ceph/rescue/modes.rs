//! What `rescue` does in the modes that forbid repairs.

use super::Guest;
use crate::advice::paste;
use crate::common::guest::USUAL;

const SETTINGS: &str = "/etc/pve/rbd-preflight.yaml";
const MODES: [&str; 2] = ["mode: report\n", "mode: check\n"];

#[test]
fn a_fenced_guest_is_rescued_once_the_line_that_the_refusal_names_is_added() {
    let guest = Guest::start(1, USUAL);
    for mode in MODES {
        guest.node.write(SETTINGS, mode);
        guest.fence_until_paused();
        let said = guest.assert_refused(&format!("to the end of {SETTINGS}"));
        assert!(said.contains(mode.trim()), "{said}");
        let quoted = |start| said.split('`').find(|part| part.starts_with(start)).unwrap();
        guest.node.append(SETTINGS, quoted("guests:"));
        // On a terminal, the command asks first.
        let ran = paste(&guest.node, &format!("{} --yes", quoted("rbd-preflight ")));
        assert_eq!(ran.code, 0, "{said}{ran:?}");
        guest.writes_on();
    }
    guest.assert_whole();
}

#[test]
fn a_guest_is_resumed_after_a_timeout_although_repairs_are_forbidden() {
    let guest = Guest::start_on_own_cluster();
    for mode in MODES {
        guest.node.write(SETTINGS, mode);
        guest.pause_by_silence();
        guest.assert_rescued();
    }
    guest.assert_whole();
}

#[test]
fn a_fenced_guest_with_mode_off_is_told_which_line_to_change() {
    let guest = Guest::start(1, USUAL);
    let vmid = guest.vmid;
    let of_guest = format!("guests: {{{vmid}: {{mode: off}}}}\n");
    let of_storage = "storages: {ceph-librbd: {mode: off}}\n";
    let named = format!("`mode: off` in {SETTINGS}:1");
    guest.fence_until_paused();

    guest.node.write(SETTINGS, &of_guest);
    let said = guest.assert_refused(&named);
    println!("{said}");
    assert!(said.contains(&format!("mode of guest {vmid} to `repair`")), "{said}");
    assert!(!said.contains("cache"), "{said}");

    guest.node.write(SETTINGS, of_storage);
    let said = guest.assert_refused(&named);
    println!("{said}");
    assert!(said.contains("says whether the guest can be saved"), "{said}");
    let quoted = |start| said.split('`').find(|part| part.starts_with(start)).unwrap();
    guest.node.append(SETTINGS, quoted("guests:"));
    let ran = paste(&guest.node, quoted("rbd-preflight "));
    assert!(ran.code == 0 && ran.stdout.contains("resume the guest"), "{ran:?}");
    guest.assert_rescued();
    guest.assert_whole();
}

#[test]
fn a_disk_with_mode_off_is_not_said_to_have_a_living_client() {
    let guest = Guest::start(1, USUAL);
    guest.node.write(SETTINGS, "mode: off\n");
    let ran = guest.rescue();
    println!("{}", ran.stdout);
    assert!(ran.code == 0 && !ran.stdout.contains("none of its disks"), "{ran:?}");
    assert!(ran.stdout.contains(&format!("`mode: off` in {SETTINGS}:1")), "{ran:?}");
}

#[test]
fn the_rescue_of_one_disk_does_not_vouch_for_another_with_mode_off() {
    let guest = Guest::start(2, USUAL);
    let Guest { node, vmid, images, .. } = &guest;
    node.storage("second", "pool rbd");
    let file = node.path(&format!("/etc/pve/qemu-server/{vmid}.conf"));
    let config = std::fs::read_to_string(file).unwrap();
    node.vm(*vmid, &config.replace("scsi1: ceph-librbd", "scsi1: second"));
    node.write(SETTINGS, "storages: {second: {mode: off}}\n");
    guest.ask("stop", serde_json::json!({}));
    guest.fence_images(&[&images[0]]);
    let ran = guest.rescue();
    assert!(ran.code == 0 && !ran.stdout.contains("all its disks"), "{ran:?}");
    assert!(ran.stdout.contains("is running. `rescue` did not check scsi1"), "{ran:?}");
}
