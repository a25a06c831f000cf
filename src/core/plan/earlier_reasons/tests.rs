//! When two findings are the same reason, and when a reason is over.

use super::*;
use crate::base::reading::{Failure, Reading};
use crate::rbd::action::{ActionResult, Change};
use crate::samples::{action, sample_survey};
use crate::tests::values::*;

#[test]
fn a_reason_is_its_code_and_its_disk_or_cluster() {
    let reason = || Finding { storages: parse("[a, b]"), ..Finding::new(Code::LockDying, "") };
    for rule in [is_same, continues] {
        holds_unless(
            reason,
            |it| rule(it, &reason()),
            &[
                ("another code", |it| it.code = Code::MappingBusy),
                ("another disk", |it| it.disk = Some("scsi1".into())),
                ("another cluster", |it| it.storages = parse("[c]")),
            ],
        );
        assert!(rule(&Finding { storages: parse("[b]"), ..reason() }, &reason()));
    }
    assert!(continues(&Finding { code: Code::InUseElsewhere, ..reason() }, &reason()));
}

#[test]
fn a_reason_hides_only_a_finding_that_says_less_about_the_same() {
    let cut_off = || {
        let mut seen = sample_survey();
        seen.clusters[0] = Reading::Unknown(Failure::errno("connect", libc::ETIMEDOUT));
        let finding = Finding::new(Code::ClusterUnreachable, "");
        (EarlierReason { finding, seen }, Finding::new(Code::ClusterNotAsked, ""))
    };
    holds_unless(
        cut_off,
        |(reason, new)| reason.covers(&reason.seen, new),
        &[
            ("the cluster has answered", |it| it.0.seen = sample_survey()),
            ("the reason is not the cluster", |it| it.0.finding.code = Code::ImageMissing),
            ("the finding is news", |it| it.1.code = Code::ImageMissing),
            ("it is about a disk", |it| it.1.disk = Some("scsi1".into())),
        ],
    );
    let (reason, _) = cut_off();
    assert!(reason.covers(&reason.seen, &reason.finding));
}

#[test]
fn a_repair_ends_a_reason_only_if_all_its_changes_were_made() {
    let repaired = || {
        let actions = ["a", "b"].map(|image| action(image, Change::Unmap { device: 0 }));
        let mut finding = Finding::new(Code::MappingDead, "");
        finding.remedy.actions = actions.to_vec();
        (finding, actions.map(|it| ActionReport::new(it, ActionResult::done())))
    };
    let is_over = |(finding, history): &(Finding, [ActionReport; 2])| {
        let reason = EarlierReason { finding: finding.clone(), seen: sample_survey() };
        let mut all = EarlierReasons(vec![reason]);
        all.drop_repaired(history);
        all.reasons().is_empty()
    };
    holds_unless(
        repaired,
        is_over,
        &[
            ("it has no repair", |it| it.0.remedy.actions.clear()),
            ("one was withheld", |it| it.1[1].result = ActionResult::withheld("no")),
        ],
    );
}

#[test]
fn a_reason_ends_only_if_its_disk_is_checked_again_on_the_guests_node() {
    let is_over = |now: &Survey| {
        let mut all = EarlierReasons::default();
        all.judge(&sample_with(|it| watch(it, KRBD, AWAY))(), &policy(""));
        all.judge(now, &policy("")).iter().all(|finding| finding.code != Code::InUseElsewhere)
    };
    holds_unless(
        sample_survey,
        is_over,
        &[
            ("the disk has left the config", |it| _ = it.disks.remove(KRBD)),
            ("the config has moved", |it| it.guest.node = "pve2".into()),
        ],
    );
}

#[test]
fn a_reason_that_was_not_checked_again_stands_once_and_without_its_repair() {
    let mut survey = sample_survey();
    image(&mut survey, KRBD).features = parse("[layering, exclusive-lock, journaling]");
    let mut all = EarlierReasons::default();
    all.judge(&survey, &policy(""));
    assert_ne!(all.reasons()[0].remedy.actions, []);
    all.0.push(all.0[0].clone());
    survey.disks.remove(KRBD);
    all.judge(&survey, &policy(""));
    let [reason] = &all.reasons()[..] else { panic!("{:?}", all.reasons()) };
    assert_eq!(reason.remedy.actions, []);
}

#[test]
fn a_reason_ends_once_it_is_only_a_warning() {
    let survey = sample_with(|it| watch(it, KRBD, AWAY))();
    let mut all = EarlierReasons::default();
    all.judge(&survey, &policy(""));
    all.judge(&survey, &policy("ignore: [in-use-elsewhere]"));
    assert_eq!(all.reasons(), []);
}

/// No search is made while the owner has another disk of the guest open.
#[test]
fn a_reason_that_is_found_again_keeps_the_evidence_that_was_not_read_again() {
    let mut locked = sample_survey();
    lock(&mut locked, KRBD, AWAY);
    let mut on_own_disk = locked.clone();
    watch(&mut on_own_disk, LIBRBD, AWAY);
    searched(&mut locked, KRBD, 0);
    let (mut on_other_image, mut unread) = (locked.clone(), locked.clone());
    on_other_image.disks[KRBD].lock_owner.as_mut().unwrap().open.push("vms/other".into());
    unread.disks[KRBD].lock_owner.as_mut().unwrap().unread.push("no answer".into());

    let mut earlier = EarlierReasons::default();
    let is_alive = [on_other_image, on_own_disk, unread, locked].map(|survey| {
        earlier.judge(&survey, &policy(""));
        earlier.reasons().iter().any(|reason| reason.code == Code::LockOwnerAlive)
    });
    assert_eq!(is_alive, [true, true, true, false]);
}
