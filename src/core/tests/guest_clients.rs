//! Which client is recorded on an image. A later start takes a recorded client for dead once its
//! process or its boot has ended, so a wrong record would fence a living client.

use super::values::*;
use crate::base::reading::Reading::Known;
use crate::facts::ceph::image_meta::GuestClient;
use crate::facts::client_evidence::QemuProcess;
use crate::facts::survey::Survey;
use crate::facts::watcher_location::WatcherLocation;
use crate::plan::guest_clients::{ThisBoot, before_unmap, missing_clients};
use crate::rbd::features::Features;
use crate::samples::sample_survey;

fn boot() -> ThisBoot {
    ThisBoot { machine: None, id: "boot".into() }
}

fn missing(survey: &Survey) -> Option<GuestClient> {
    missing_clients(survey, &boot()).pop().map(|(_, client)| client)
}

fn qemu(survey: &mut Survey) -> &mut QemuProcess {
    survey.node.client_evidence.qemu.as_mut().unwrap()
}

fn recorded(survey: &mut Survey, disk: usize) -> &mut Option<GuestClient> {
    &mut known(image(survey, disk).records.as_mut().unwrap()).client
}

/// The guest runs, and its QEMU watches the librbd disk.
fn running() -> Survey {
    let mut survey = sample_survey();
    survey.node.running = Known(true);
    survey.node.client_evidence.qemu =
        parse("{ identity: { pid: 40, started: 1 }, disks: [scsi0], cookies: [7] }");
    survey.node.watcher_locations.insert(HERE.into(), WatcherLocation::ThisNode(None));
    watch(&mut survey, LIBRBD, HERE);
    image(&mut survey, LIBRBD).records = parse("known: {}");
    survey
}

fn watch_from_away(survey: &mut Survey) {
    watch(survey, LIBRBD, AWAY);
    known(&mut image(survey, LIBRBD).watchers)[1].cookie = 8;
}

#[test]
fn a_client_is_tied_to_qemu_only_if_it_is_certainly_in_that_process() {
    let is_tied = |survey: &Survey| missing(survey).map(|client| client.process.is_some());
    assert_each(
        running,
        is_tied,
        Some(true),
        &[
            ("it is the only watcher", |_| ()),
            ("another client watches too", watch_from_away),
            ("a backup completes its own record", |it| {
                *recorded(it, LIBRBD) = missing(it).map(|own| GuestClient { process: None, ..own });
                it.guest.lock = Some("backup".into());
            }),
        ],
    );
    assert_each(
        running,
        is_tied,
        Some(false),
        &[
            ("QEMU was started without the disk", |it| qemu(it).disks.clear()),
            ("the cookie is not in its memory", |it| qemu(it).cookies.clear()),
        ],
    );
    assert_each(
        running,
        is_tied,
        None,
        &[
            ("two cookies are in its memory", |it| watch(it, LIBRBD, AWAY)),
            ("the client is on another host", |it| it.node.watcher_locations.clear()),
            ("the guest may be stopped", |it| it.node.running = unread()),
            ("it is recorded already", |it| *recorded(it, LIBRBD) = missing(it)),
        ],
    );
}

#[test]
fn writes_past_the_object_map_stay_recorded_while_that_map_is_trusted() {
    let after_krbd = with(running, |survey| {
        let features = Some(Features::LAYERING);
        *recorded(survey, LIBRBD) =
            missing(survey).map(|own| GuestClient { client: 9, features, ..own });
    });
    holds_unless(
        after_krbd,
        |survey| missing(survey).unwrap().features.is_some(),
        &[
            ("there is no map", |it| image(it, LIBRBD).features = Features::LAYERING),
            ("it is invalid", |it| known(&mut image(it, LIBRBD).flags).object_map_invalid = true),
            ("it was kept", |it| {
                recorded(it, LIBRBD).as_mut().unwrap().features = Some(Features::PVE)
            }),
        ],
    );
}

#[test]
fn an_unmap_records_its_device_once_and_keeps_no_record_of_a_clones_parent() {
    let mut survey = sample_survey();
    survey.disks[KRBD].disk.read_only = true;
    map(&mut survey, KRBD).features = Some(Features::LAYERING);
    image(&mut survey, KRBD).records = parse("known: {}");
    let own = before_unmap(&survey, 0, &boot()).unwrap();
    *recorded(&mut survey, KRBD) = Some(own.clone());
    assert_eq!(before_unmap(&survey, 0, &boot()), None);
    *recorded(&mut survey, KRBD) = Some(GuestClient { image: "parent".into(), ..own.clone() });
    assert_eq!(before_unmap(&survey, 0, &boot()), Some(own));
}

#[test]
fn the_only_watcher_is_not_taken_for_the_guests_if_it_may_be_on_another_machine() {
    for location in [WatcherLocation::BehindNat, WatcherLocation::Lost { by_reboot: false }] {
        let mut survey = running();
        survey.node.watcher_locations.insert(HERE.into(), location);
        assert!(missing(&survey).is_some(), "its cookie is in QEMU's memory");
        qemu(&mut survey).cookies.clear();
        assert_eq!(missing(&survey), None);
    }
}
