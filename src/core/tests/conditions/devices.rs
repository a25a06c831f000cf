//! Whether a guest may use a device, and whether it may be unmapped.

use crate::base::lookup::Lookup;
use crate::base::reading::Reading::Known;
use crate::diagnose::kernel::device::{self, DeviceState};
use crate::diagnose::kernel::unmapping::{allow_unmap, unmap_by_hand};
use crate::facts::krbd::Mapping;
use crate::facts::krbd::holders::Holder;
use crate::facts::pve::guest::{RbdDriver, Role};
use crate::facts::survey::Survey;
use crate::tests::values::*;

fn mapped() -> Survey {
    sample_with(|it| _ = map(it, KRBD))()
}

fn first(survey: &Survey) -> &Mapping {
    survey.mappings().next().unwrap()
}

#[test]
fn a_device_is_sound_only_if_the_guest_can_find_and_use_it() {
    let is_sound =
        |it: &Survey| device::state(it, &it.disks[KRBD], first(it)) == DeviceState::Sound;
    holds_unless(
        mapped,
        is_sound,
        &[
            ("its client is fenced", |it| fence(it, KERNEL)),
            ("it has no watch", |it| it.disks[KRBD].unwatched_for = Lookup::Found(0)),
        ],
    );
    let read_only = with(mapped, |it| {
        mappings(it)[0].read_only = Some(true);
        it.disks[KRBD].unwatched_for = Lookup::Found(60);
    });
    holds_unless(
        read_only,
        |it| !is_sound(it),
        &[
            ("the disk is read-only too", |it| it.disks[KRBD].disk.read_only = true),
            ("it is a CD", |it| it.disks[KRBD].disk.role = Role::Cdrom),
            ("its writes go to an overlay", |it| it.disks[KRBD].disk.overlay = true),
        ],
    );
    let renamed = with(mapped, |it| mappings(it)[0].image = "old".into());
    holds_unless(
        renamed,
        |it| !is_sound(it),
        &[
            ("the link leads to it", |it| it.disks[KRBD].linked_device = Some("rbd0".into())),
            ("QEMU needs no link", |it| it.disks[KRBD].disk.access = RbdDriver::Librbd),
        ],
    );
}

#[test]
fn a_device_is_unmapped_only_if_it_is_known_to_have_no_user() {
    holds_unless(
        mapped,
        |it| allow_unmap(it, first(it)).is_ok(),
        &[
            ("its users were not read", |it| it.node.mapping_users.clear()),
            ("a guest runs", |it| _ = users(it).guests.insert(515, Known(true))),
            ("a guest may run", |it| _ = users(it).guests.insert(515, unread())),
            ("a task works", |it| _ = users(it).locked.insert(515, Known(true))),
            ("a task may work", |it| _ = users(it).locked.insert(515, unread())),
            ("it is open", |it| {
                users(it).holders = Known(vec![Holder::Kernel { device: "rbd0".into() }])
            }),
            ("it may be open", |it| users(it).holders = unread()),
        ],
    );
}

#[test]
fn a_printed_unmap_cannot_hit_another_device() {
    let command = |it: &Survey| unmap_by_hand(it, first(it));
    assert_each(
        mapped,
        command,
        "rbd unmap vms/vm-516-disk-1".to_owned(),
        &[("the only device", |_| ()), ("beside another image", |it| _ = map_neighbour(it))],
    );
    assert_each(
        mapped,
        |it| command(it).contains("5e2c74b0dc51"),
        true,
        &[
            ("it is mapped twice", |it| _ = map(it, KRBD)),
            ("a snapshot", |it| mappings(it)[0].snapshot = Some("a".into())),
            ("a name like an option", |it| mappings(it)[0].pool = "-p".into()),
            ("a name like a snapshot's", |it| mappings(it)[0].image = "a@b".into()),
            ("a name like a namespace's", |it| mappings(it)[0].image = "a/b".into()),
        ],
    );
    let without_id = with(mapped, |it| {
        map(it, KRBD);
        mappings(it)[0].image_id = Some(String::new());
    });
    assert!(command(&without_id()).contains("vm-516-disk-1"));
}
