//! Values for the unit tests of both crates.

use crate::facts::survey::Survey;
use crate::rbd::action::{Action, Change, Target};
use crate::rbd::lock::Locker;
use crate::rbd::spec::Spec;

/// The healthy guest of the golden texts: its disk scsi0 is opened by QEMU, its disk scsi1 by
/// the kernel.
pub fn sample_survey() -> Survey {
    serde_json::from_str(include_str!("../../tests/golden/base.json")).unwrap()
}

/// The same, with the disks also in the guest's config.
pub fn configured_survey() -> Survey {
    let mut survey = sample_survey();
    survey.guest.disks = survey.disks.iter().map(|it| it.disk.clone()).collect();
    survey
}

/// A change of an image that has its name as its id.
pub fn action(image: &str, change: Change) -> Action {
    let spec = Spec { pool: "rbd".into(), namespace: None, image: image.into() };
    let (storage, fsid, id) = ("s".into(), "f".into(), Some(image.into()));
    Action { target: Target { storage, fsid, spec, id, rbd_arguments: vec![] }, change }
}

/// A change of the example's first image.
pub fn of_example(change: Change) -> Action {
    let survey = sample_survey();
    let image = survey.identity(&survey.disks[0]).unwrap();
    let (fsid, id) = (image.fsid.to_owned(), image.id.map(str::to_owned));
    let Action { target, change } = action("a", change);
    Action { target: Target { fsid, id, spec: survey.disks[0].spec().unwrap(), ..target }, change }
}

/// The owner of a lock.
pub fn owner() -> Locker {
    let (client, cookie) = ("client.4".into(), "auto 7".into());
    Locker { client, cookie, address: "10.0.0.1:0/1".into() }
}
