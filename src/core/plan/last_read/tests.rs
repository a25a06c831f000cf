//! Which facts are taken from the last survey, and which are not.

use super::*;
use crate::base::reading::Reading::Known;
use crate::facts::ceph::image::DataPool;
use crate::rbd::action::{ActionResult, Change};
use crate::samples::{of_example, sample_survey};
use crate::tests::values::*;

fn storage(survey: &mut Survey) -> &mut StorageFacts {
    survey.storages.get_mut("ceph-vm").unwrap()
}

fn data_pool(survey: &mut Survey) -> &mut DataPool {
    known(image(survey, LIBRBD).data_pool.as_mut().unwrap())
}

fn lose_image(survey: &mut Survey, disk: usize) {
    let failure = Failure::errno("open it", libc::EIO);
    survey.disks[disk].reading = Some(ImageReading::Unknown(failure));
}

/// A survey with facts that are only read in some cases.
fn last() -> Survey {
    let mut it = sample_survey();
    it.node.snippets = parse("[{ option: hookscript, volid: a, refused: { known: gone } }]");
    storage(&mut it).may_write = Some(Known(false));
    storage(&mut it).caps = parse("known: { mon: allow r }");
    cluster(&mut it).cache_tiers = parse("vms: hot");
    cluster(&mut it).header_placements =
        parse("[{ image: { pool: vms, image: vm-516-disk-0 }, object: o, group: g, osds: [] }]");
    let facts = image(&mut it, LIBRBD);
    facts.records = parse("known: {}");
    facts.data_pool = parse("known: { name: ec, readable: { known: true } }");
    facts.parents = parse(
        "known: [{ spec: { pool: vms, image: base }, id: b, snapshot: s, trashed: false,
            features: { known: [layering] } }]",
    );
    data_pool(&mut it).writable = Some(Known(false));
    lock(&mut it, LIBRBD, AWAY);
    searched(&mut it, LIBRBD, 0);
    let disk = &mut it.disks[LIBRBD];
    disk.lock_owner.as_mut().unwrap().open.push("vms/other".into());
    disk.unwatched_for = Lookup::Found(60);
    disk.disabled_features = parse("{ run: r, features: [object-map] }");
    let action = of_example(Change::Unmap { device: 0 });
    let failed = ActionResult::Failed { errno: None, message: "no".into() };
    it.history.push(ActionReport::new(action, failed));
    it
}

#[test]
fn a_fact_that_could_not_be_read_counts_as_it_was() {
    assert_each(
        last,
        |it| as_last_read(it, &last()) == last(),
        true,
        &[
            ("a snippet", |it| it.node.snippets[0].refused = unread()),
            ("the blocklist", |it| cluster(it).blocklist = unread()),
            ("the device's watch", |it| it.disks[LIBRBD].unwatched_for = Lookup::Unknown),
            ("a parent", |it| known(&mut image(it, LIBRBD).parents)[0].features = unread()),
            ("the lock's owner", |it| it.disks[LIBRBD].lock_owner = None),
            ("the image", |it| lose_image(it, LIBRBD)),
            ("the image, and what is known of its pool and of our changes", |it| {
                lose_image(it, LIBRBD);
                it.history.clear();
                cluster(it).cache_tiers.clear();
                cluster(it).header_placements.clear();
            }),
            ("the lock, and so the caps", |it| {
                image(it, LIBRBD).lock = unread();
                storage(it).caps = None;
            }),
            ("the user's rights", |it| {
                (storage(it).caps, storage(it).may_write) = (Some(unread()), None);
                data_pool(it).writable = None;
            }),
            ("our metadata", |it| {
                image(it, LIBRBD).records = Some(unread());
                it.disks[LIBRBD].disabled_features = None;
            }),
        ],
    );
}

#[test]
fn a_fact_that_is_gone_or_was_about_something_else_does_not_return() {
    assert_each(
        last,
        |it| as_last_read(it, &last()) == *it,
        true,
        &[
            ("the caps are not needed", |it| storage(it).caps = None),
            ("the caps say it all", |it| {
                (storage(it).may_write, data_pool(it).writable) = (None, None)
            }),
            ("the cache tier is gone", |it| cluster(it).cache_tiers.clear()),
            ("the features are back", |it| it.disks[LIBRBD].disabled_features = None),
            ("the change can be tried again", |it| it.history.clear()),
            ("the owner has closed its images", |it| searched(it, LIBRBD, 0)),
            ("another cluster", |it| {
                (cluster(it).fsid, cluster(it).blocklist) = ("f".into(), unread())
            }),
            ("another image", |it| {
                (image(it, KRBD).id, image(it, KRBD).watchers) = ("new".into(), unread());
            }),
            ("another owner", |it| {
                lock(it, LIBRBD, HERE);
                it.disks[LIBRBD].lock_owner = None;
            }),
        ],
    );
}

#[test]
fn an_incomplete_search_keeps_the_images_that_the_owner_had_open() {
    let mut new = last();
    let search = new.disks[LIBRBD].lock_owner.as_mut().unwrap();
    search.unread = std::mem::take(&mut search.open);
    let filled = as_last_read(&new, &last());
    assert_eq!(filled.disks[LIBRBD].lock_owner.as_ref().unwrap().open, ["vms/other"]);
}

#[test]
fn only_a_failure_that_says_more_replaces_an_earlier_one() {
    let [refusal, silence] = [libc::EPERM, libc::ETIMEDOUT].map(|it| Failure::errno("ask", it));
    let ours = Failure { origin: Origin::Own, ..refusal.clone() };
    assert!(supersedes(&refusal, &silence) && supersedes(&silence, &ours));
    assert!(!supersedes(&silence, &refusal) && !supersedes(&ours, &refusal));
}

#[test]
fn a_change_that_was_never_tried_is_not_remembered_as_failed() {
    let (mut last, mut new) = (sample_survey(), sample_survey());
    let action = of_example(Change::Unmap { device: 0 });
    last.history.push(ActionReport::new(action, ActionResult::withheld("no")));
    lose_image(&mut new, LIBRBD);
    assert!(as_last_read(&new, &last).history.is_empty());
}
