//! `rescue` knows QEMU's client by the record that the hook leaves on the image.

use super::{Guest, assert_refused_for_writer};
use crate::common::guest::USUAL;
use std::fs;

fn recorded_guest() -> Guest {
    let guest = Guest::start(1, USUAL);
    let hook = guest.node.run(["hook", &guest.vmid.to_string(), "post-start"]);
    let metadata = guest.node.lab.rbd_json(&["image-meta", "list", &guest.images[0]]);
    assert!(metadata.to_string().contains("process"), "{metadata} {hook:#?}");
    guest
}

/// Shows the tool a QEMU that also has memory wherever another process has some.
pub fn overlap_memory(guest: &Guest, other_pid: &str) {
    let real = format!("/proc/{}", guest.pid().unwrap());
    let shown = guest.node.path(&real);
    fs::remove_file(&shown).unwrap();
    fs::create_dir(&shown).unwrap();
    for entry in fs::read_dir(&real).unwrap().map(Result::unwrap) {
        let name = entry.file_name().into_string().unwrap();
        if name == "maps" || name == "smaps" {
            let own = fs::read_to_string(entry.path()).unwrap();
            let other = fs::read_to_string(format!("/proc/{other_pid}/{name}")).unwrap();
            fs::write(shown.join(name), own + &other).unwrap();
        } else {
            std::os::unix::fs::symlink(entry.path(), shown.join(name)).unwrap();
        }
    }
}

#[test]
fn a_writer_whose_cookie_lies_in_qemus_memory_is_not_taken_for_qemu() {
    let guest = recorded_guest();
    guest.fence_until_paused();
    let other = guest.node.lab.writer(&guest.images[0]);
    overlap_memory(&guest, &other.pid());
    assert_refused_for_writer(&guest, other);
}

#[test]
fn a_guest_whose_client_is_recorded_can_be_rescued_twice() {
    let guest = recorded_guest();
    for _ in 0..2 {
        guest.fence_until_paused();
        guest.assert_rescued();
    }
    guest.assert_whole();
}
