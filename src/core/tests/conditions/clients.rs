//! What an image's watchers are taken for, and what happens to a lock without a watch.

use crate::base::reading::Reading::Known;
use crate::diagnose::clients::lock::findings;
use crate::diagnose::clients::second_writer::excuse_holder;
use crate::diagnose::clients::watch_of_failed_start::{left_by_failed_start, start_note};
use crate::diagnose::clients::watchers::{ImageClients, WatcherKind};
use crate::diagnose::finding::Finding;
use crate::diagnose::images::image::ImageCase;
use crate::facts::ceph::manager::Manager;
use crate::facts::client_evidence::WatchesOfLastStart;
use crate::facts::pve::guest::RbdDriver;
use crate::facts::survey::Survey;
use crate::plan::locks_left_to_start::leave_locks;
use crate::rbd::action::Change;
use crate::rbd::findings::{Code, RemedyKind, Variant};
use crate::rbd::lock::Watcher;
use crate::samples::{of_example, sample_survey};
use crate::settings::policy::Policy;
use crate::settings::trigger::Trigger;
use crate::tests::values::*;
use std::time::Duration;

fn found(survey: &Survey, policy: &Policy) -> Vec<Finding> {
    findings(&ImageCase::of(survey, policy, &survey.disks[LIBRBD]).unwrap())
}

fn stale_lock() -> Survey {
    let mut survey = sample_survey();
    lock(&mut survey, LIBRBD, AWAY);
    searched(&mut survey, LIBRBD, 0);
    survey
}

#[test]
fn a_lock_is_left_to_the_hook_only_if_the_hook_may_break_it() {
    let is_left = |it: &Survey, settings| {
        let policy = policy(settings).on(Trigger::AtBoot { rebuilds: Duration::ZERO });
        found(it, &policy)[0].remedy.row == Variant::LockLeftAtBoot.row().name
    };
    holds_unless(
        stale_lock,
        |it| is_left(it, ""),
        &[
            ("no quorum", |it| it.node.quorate = Known(false)),
            ("it can be broken at once", |it| searched(it, LIBRBD, 30)),
        ],
    );
    assert!(!is_left(&stale_lock(), "change: { locks: false }"));
}

#[test]
fn a_user_that_may_not_fence_breaks_no_lock() {
    let mut survey = stale_lock();
    survey.storages.get_mut("ceph-vm").unwrap().caps = parse("known: { mon: allow r }");
    let finding = &found(&survey, &policy(""))[0];
    assert_eq!(finding.remedy.row, Code::LockBreakNotPermitted.name());
    assert_eq!(finding.remedy.actions, []);
    survey.storages.get_mut("ceph-vm").unwrap().caps = parse("known: { mon: profile rbd }");
    assert_ne!(found(&survey, &policy(""))[0].remedy.actions, []);
}

fn first_client(survey: &Survey) -> WatcherKind {
    let disk = &survey.disks[LIBRBD];
    let clients = ImageClients::of(survey, disk, disk.facts().unwrap(), &survey.mapped(disk));
    clients.all().unwrap()[0].who.clone()
}

#[test]
fn a_client_gets_the_benefit_of_the_doubt_only_if_it_could_be_cephs_own() {
    let is_unsure = |it: &Survey| matches!(first_client(it), WatcherKind::Unsure(_));
    let mirrored = sample_with(|it| {
        watch(it, LIBRBD, KERNEL);
        it.disks[LIBRBD].mirror_daemons = Some(unread());
    });
    holds_unless(
        mirrored,
        is_unsure,
        &[
            ("it owns the lock", |it| lock(it, LIBRBD, KERNEL)),
            ("it is this node's kernel", |it| _ = map(it, LIBRBD)),
        ],
    );
    let with_task = sample_with(|it| {
        watch(it, LIBRBD, AWAY);
        let task = Known(Some("flatten".into()));
        it.disks[LIBRBD].manager = Some(Manager { clients: unread(), task });
    });
    holds_unless(with_task, is_unsure, &[("there are two", |it| watch(it, LIBRBD, HERE))]);
}

#[test]
fn a_watch_is_a_failed_starts_only_if_it_is_new_and_has_no_process() {
    const COOKIE: u64 = 0x7f00_0000_1000;
    let mut survey = sample_survey();
    watch(&mut survey, LIBRBD, AWAY);
    survey.node.client_evidence.failed_start = Some(WatchesOfLastStart {
        note: start_note(&survey, Duration::from_secs(100)),
        failed_at: Duration::from_secs(101),
        now: Duration::from_secs(111),
        watch_timeout: Known(Duration::from_secs(30)),
        unowned_cookies: Known([COOKIE].into()),
    });
    survey.node.watcher_locations = parse(&format!("'{HERE}': this node"));
    watch(&mut survey, LIBRBD, HERE);
    let watchers = known(&mut image(&mut survey, LIBRBD).watchers);
    watchers.push(Watcher { address: HERE.into(), client: 5, cookie: COOKIE });
    let watchers = watchers.clone();
    let are_left = |it: &Survey| {
        [0, 1, 2].map(|at| left_by_failed_start(it, &it.disks[LIBRBD], &watchers[at]).is_some())
    };
    assert_eq!(are_left(&survey), [false, false, true]);
    survey.guest.node = "pve2".into();
    assert_eq!(are_left(&survey), [false; 3]);
}

/// Whether the lock of scsi0 is left to the start, beside this other finding.
fn is_left_to_start(survey: &Survey, other: Option<Finding>) -> bool {
    let of_disk = |it| Finding { disk: Some("scsi0".into()), ..it };
    let mut all: Vec<_> =
        found(survey, &policy("")).into_iter().map(of_disk).chain(other).collect();
    leave_locks(survey, &mut all);
    all[0].remedy.kind == RemedyKind::Hint
}

fn blocker(disk: &str, change: Change) -> Option<Finding> {
    let mut finding = Finding::new(Code::JournalingOnKrbd, "");
    (finding.disk, finding.remedy.actions) = (Some(disk.into()), vec![of_example(change)]);
    Some(finding)
}

#[test]
fn a_dead_qemus_lock_is_left_to_the_next_once_its_watch_is_gone() {
    let killed = sample_with(|it| {
        lock(it, LIBRBD, HERE);
        image(it, LIBRBD).lost_client =
            parse(&format!("{{ client: 4, address: '{HERE}', watches: false }}"));
    });
    holds_unless(
        killed,
        |it| is_left_to_start(it, None),
        &[
            ("Ceph has the watch", |it| {
                image(it, LIBRBD).lost_client.as_mut().unwrap().watches = true
            }),
            ("the kernel opens it", |it| it.disks[LIBRBD].disk.access = RbdDriver::Krbd),
        ],
    );
    let rebuild = |disk| blocker(disk, Change::RebuildObjectMap { snapshot: None });
    assert!(is_left_to_start(&killed(), rebuild("scsi1")));
    assert!(!is_left_to_start(&killed(), rebuild("scsi0")));
}

#[test]
fn a_reader_leaves_a_lock_alone_and_keeps_the_warning_about_a_stacked_device() {
    let mut survey = stale_lock();
    survey.disks[LIBRBD].disk.read_only = true;
    let policy = policy("").on(Trigger::BeforeStart);
    assert_eq!(found(&survey, &policy)[0].remedy.row, Variant::LockLeftByReader.row().name);
    let mapping = map(&mut survey, LIBRBD).clone();
    let (disk, holder) = (&survey.disks[LIBRBD], parse("block: { device: dm-0 }"));
    assert_eq!(excuse_holder(&survey, &policy.settings, disk, &mapping, &holder), None);
}
