//! Builds the states of the sample guest, and tests a rule's conditions one at a time.

use crate::base::reading::{Failure, Reading};
use crate::facts::ceph::cluster::ClusterFacts;
use crate::facts::ceph::image::{ImageFacts, ImageReading};
use crate::facts::krbd::Mapping;
use crate::facts::survey::{MappingUsers, Survey};
use crate::rbd::blocklist::BlocklistEntry;
use crate::rbd::lock::{Lock, Locker, Watcher};
use crate::settings::Settings;
use crate::settings::policy::Policy;
use serde::de::DeserializeOwned;
use std::fmt::Debug;
use std::sync::Arc;

/// The index of scsi0, which QEMU opens.
pub const LIBRBD: usize = 0;
/// The index of scsi1, which the kernel maps.
pub const KRBD: usize = 1;

/// The address of this node's kernel client.
pub const KERNEL: &str = "10.0.0.11:0/5";
/// The address of a process on this node.
pub const HERE: &str = "10.0.0.11:0/7";
/// The address of a client on another node.
pub const AWAY: &str = "10.0.0.12:0/7";

/// A description, and the edit that makes it true.
pub type Edit<T> = (&'static str, fn(&mut T));

/// Asserts that the rule gives this answer after each of the edits by itself.
#[track_caller]
pub fn assert_each<T, A: PartialEq + Debug>(
    base: impl Fn() -> T,
    rule: impl Fn(&T) -> A,
    expected: A,
    edits: &[Edit<T>],
) {
    for (what, edit) in edits {
        let mut value = base();
        edit(&mut value);
        assert_eq!(rule(&value), expected, "{what}");
    }
}

/// Asserts that the rule holds for the base, and that each of the edits by itself ends that.
#[track_caller]
pub fn holds_unless<T>(base: impl Fn() -> T, rule: impl Fn(&T) -> bool, edits: &[Edit<T>]) {
    assert!(rule(&base()), "without any edit");
    assert_each(base, rule, false, edits);
}

/// Parses YAML that has the form of a saved survey's JSON.
#[track_caller]
pub fn parse<T: DeserializeOwned>(yaml: &str) -> T {
    serde_json::from_value(serde_yaml::from_str(yaml).unwrap()).unwrap()
}

pub fn unread<T>() -> Reading<T> {
    Reading::Unknown(Failure::errno("read it", libc::EIO))
}

#[track_caller]
pub fn known<T>(reading: &mut Reading<T>) -> &mut T {
    let Reading::Known(value) = reading else { panic!("it is unknown") };
    value
}

pub fn policy(settings: &str) -> Policy {
    let settings = Settings::parse([("config.yaml", settings)]);
    assert_eq!(settings.problems(), []);
    Policy::new(settings.for_guest(516, ["ceph-vm", "ceph-krbd"]))
}

pub fn image(survey: &mut Survey, disk: usize) -> &mut ImageFacts {
    let Some(ImageReading::Found(facts)) = &mut survey.disks[disk].reading else { panic!() };
    facts
}

pub fn cluster(survey: &mut Survey) -> &mut ClusterFacts {
    known(&mut survey.clusters[0])
}

/// Makes client.4 watch the image.
pub fn watch(survey: &mut Survey, disk: usize, address: &str) {
    let watcher = Watcher { address: address.into(), client: 4, cookie: 7 };
    known(&mut image(survey, disk).watchers).push(watcher);
}

/// Gives client.4 the image's exclusive lock.
pub fn lock(survey: &mut Survey, disk: usize, address: &str) {
    let lockers = vec![Locker { address: address.into(), ..crate::samples::owner() }];
    image(survey, disk).lock =
        Reading::Known(Lock { tag: "internal".into(), exclusive: true, lockers });
}

/// Records that the lock's owner has had no watch on any image for so long.
pub fn searched(survey: &mut Survey, disk: usize, seconds: u64) {
    survey.disks[disk].lock_owner = parse(&format!(
        "{{ open: [], looked_at: 9, unread: [], unwatched_for: {seconds}, watch_timeout: 30 }}"
    ));
}

/// Puts a client on the blocklist until an hour after the survey.
pub fn fence(survey: &mut Survey, address: &str) {
    let until = "2026-11-23T06:00:00.000000+0000".into();
    let entry = BlocklistEntry { address: address.into(), until, range: false };
    known(&mut cluster(survey).blocklist).push(entry);
}

pub fn mappings(survey: &mut Survey) -> &mut Vec<Mapping> {
    Arc::make_mut(known(&mut survey.node.kernel.mappings))
}

/// Maps the disk's image as the next device, which nothing uses.
pub fn map(survey: &mut Survey, disk: usize) -> &mut Mapping {
    let id = mappings(survey).len();
    let image = survey.identity(&survey.disks[disk]).unwrap();
    let (name, image_id, fsid) = (image.name, image.id.unwrap(), image.fsid);
    let mapping: Mapping = parse(&format!(
        "{{ id: {id}, pool: vms, image: {name}, image_id: '{image_id}', fsid: {fsid}, client: 4, \
            client_address: '{KERNEL}', options: 'name=admin,key=client.admin', \
            read_only: false, made_at: 1795300000 }}"
    ));
    survey.node.mapping_users.insert(mapping.id, parse("{ holders: { known: [] }, guests: {} }"));
    mappings(survey).push(mapping);
    &mut mappings(survey)[id]
}

/// Maps an image of another guest in the same way.
pub fn map_neighbour(survey: &mut Survey) -> &mut Mapping {
    let mapping = map(survey, KRBD);
    (mapping.image, mapping.image_id) = ("vm-515-disk-0".into(), Some("515".into()));
    mapping
}

/// The users of /dev/rbd0.
pub fn users(survey: &mut Survey) -> &mut MappingUsers {
    survey.node.mapping_users.get_mut(&0).unwrap()
}

/// Returns a function that makes the sample guest with this edit.
pub fn sample_with(edit: fn(&mut Survey)) -> impl Fn() -> Survey + Copy {
    with(crate::samples::sample_survey, edit)
}

pub fn with<T>(base: fn() -> T, edit: fn(&mut T)) -> impl Fn() -> T + Copy {
    move || {
        let mut value = base();
        edit(&mut value);
        value
    }
}

#[test]
fn changing_a_disks_data_and_opening_it_for_writing_are_two_questions() {
    use crate::facts::pve::guest::Disk;
    for (role, access, option, changes_data, is_open_for_writing) in [
        ("disk", "librbd", "krbd_storage", true, true),
        ("disk", "librbd", "read_only", false, false),
        ("disk", "librbd", "cdrom", false, false),
        ("disk", "librbd", "overlay", false, true),
        ("disk", "krbd", "read_only", false, true),
        ("cdrom", "librbd", "cdrom", false, false),
        ("cloudinit", "librbd", "cdrom", true, false),
        ("cloudinit", "krbd", "cdrom", true, true),
        ("vmstate", "librbd", "krbd_storage", true, false),
        ("efi", "librbd", "unopened", true, false),
        ("mountpoint", "krbd", "read_only", true, true),
    ] {
        let mut disk = serde_json::json!({ "key": "k", "volid": "s:v", "storage": "s", "pool": "p",
            "krbd_storage": false, "access": access, "role": role });
        disk[option] = true.into();
        let usage = serde_json::from_value::<Disk>(disk).unwrap().usage();
        let found = (usage.may_change_data(), usage.is_open_for_writing());
        assert_eq!(found, (changes_data, is_open_for_writing), "{role} {access} {option}");
    }
}
