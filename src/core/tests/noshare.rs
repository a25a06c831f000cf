//! When `noshare` is added to an image's own map options, and when they are restored.

use super::values::*;
use crate::base::reading::Reading::Known;
use crate::diagnose::diagnose;
use crate::diagnose::finding::Finding;
use crate::diagnose::kernel::maps_without_hook::is_left_over;
use crate::diagnose::kernel::unmapping::unmap;
use crate::facts::ceph::map_options::MapOptionLevels;
use crate::facts::pve::config_types::Kind;
use crate::facts::pve::guest::{RbdDriver, Role};
use crate::facts::survey::Survey;
use crate::plan::change_source::ChangeSource;
use crate::plan::map_options::{Restoration, RestoreReason};
use crate::plan::order::plan;
use crate::rbd::action::{Action, ActionReport, ActionResult, Change};
use crate::rbd::features::Features;
use crate::rbd::findings::Code;
use crate::samples::sample_survey;
use crate::settings::Settings;
use crate::settings::policy::Policy;
use crate::settings::trigger::Trigger;

fn levels(survey: &mut Survey) -> &mut MapOptionLevels {
    known(survey.disks[KRBD].map_option_levels.as_mut().unwrap())
}

/// The cloud-init image would share a dead kernel client, which a running neighbour still uses.
pub fn beside_dead_client() -> Survey {
    let mut survey = sample_survey();
    let disk = &mut survey.disks[KRBD];
    (disk.disk.role, disk.disk.before_hook) = (Role::Cloudinit, true);
    disk.map_option_levels = parse("known: { inherited: '' }");
    image(&mut survey, KRBD).records = parse("known: {}");
    map_neighbour(&mut survey);
    users(&mut survey).guests.insert(515, Known(true));
    fence(&mut survey, KERNEL);
    survey
}

/// The same, after `noshare` was added.
fn still_needed() -> Survey {
    let mut survey = beside_dead_client();
    levels(&mut survey).own = Some("noshare".into());
    survey.disks[KRBD].map_options = Some(Known("noshare".into()));
    image(&mut survey, KRBD).records = parse("known: { map_options: { wrote: noshare } }");
    survey
}

/// The same, once the neighbour has a working client again.
fn left_over() -> Survey {
    let mut survey = still_needed();
    cluster(&mut survey).blocklist = Known(Vec::new());
    survey
}

fn planned(survey: &Survey, settings: &str, trigger: Trigger) -> Option<Action> {
    let policy = policy(settings).on(trigger);
    plan(&diagnose(survey, &policy), &policy).into_iter().find(Action::is_of_map_options)
}

fn after_stop(survey: &Survey) -> Option<Action> {
    planned(survey, "", Trigger::AfterStop)
}

fn restored(survey: &Survey, settings: &str, reason: RestoreReason) -> Vec<Change> {
    let actions = Restoration { policy: &policy(settings), reason }.wanted(survey);
    actions.into_iter().map(|action| action.change).collect()
}

fn restores(reason: RestoreReason) -> impl Fn(&Survey) -> bool {
    move |survey| !restored(survey, "", reason).is_empty()
}

fn fail(survey: &mut Survey, action: Action) {
    let result = ActionResult::Failed { errno: Some(libc::EPERM), message: String::new() };
    survey.history.push(ActionReport::new(action, result));
}

/// These forbid every change of the map options.
const NEVER: &[Edit<Survey>] = &[
    ("no quorum", |it| it.node.quorate = Known(false)),
    ("the quorum is unknown", |it| it.node.quorate = unread()),
    ("another node's guest", |it| it.guest.node = "pve2".into()),
    ("the image migrates", |it| image(it, KRBD).migration = Known(Some("prepared".into()))),
    ("its mirroring is unknown", |it| image(it, KRBD).mirroring = unread()),
    ("its metadata is unknown", |it| image(it, KRBD).records = Some(unread())),
    ("it can have no metadata", |it| image(it, KRBD).records = None),
    ("its options are unknown", |it| it.disks[KRBD].map_option_levels = Some(unread())),
    ("its options were not read", |it| it.disks[KRBD].map_option_levels = None),
];

#[test]
fn it_is_added_only_to_an_image_that_may_be_changed() {
    let is_added = |it: &Survey| after_stop(it).is_some();
    holds_unless(beside_dead_client, is_added, NEVER);
    holds_unless(
        beside_dead_client,
        is_added,
        &[
            ("a client watches it", |it| watch(it, KRBD, AWAY)),
            ("a client that stops no start watches it", |it| {
                watch(it, KRBD, AWAY);
                it.disks[KRBD].mirror_daemons = Some(image(it, KRBD).watchers.clone());
            }),
            ("its watchers are unknown", |it| image(it, KRBD).watchers = unread()),
            ("it is mapped", |it| _ = map(it, KRBD)),
            ("the guest runs", |it| it.node.running = Known(true)),
            ("the guest is locked", |it| it.guest.lock = Some("migrate".into())),
            ("the change has failed", |it| fail(it, after_stop(it).unwrap())),
        ],
    );
    assert_eq!(planned(&beside_dead_client(), "mode: check", Trigger::AfterStop), None);
}

#[test]
fn it_is_added_only_after_a_stop_and_for_a_dead_client_that_stays() {
    holds_unless(
        beside_dead_client,
        |it| after_stop(it).is_some(),
        &[
            ("the hook comes in time", |it| it.disks[KRBD].disk.before_hook = false),
            ("the client is alive", |it| cluster(it).blocklist = Known(Vec::new())),
            ("the blocklist is unknown", |it| cluster(it).blocklist = unread()),
            ("its device can be unmapped", |it| users(it).guests.clear()),
            ("it is not shared", |it| it.disks[KRBD].map_options = Some(Known("noshare".into()))),
            ("it may not be shared", |it| it.disks[KRBD].map_options = Some(unread())),
        ],
    );
    let mut survey = beside_dead_client();
    for trigger in [Trigger::ByHand, Trigger::BeforeStart] {
        assert_eq!(planned(&survey, "", trigger), None);
    }
    users(&mut survey).guests.clear();
    let action = unmap(&mappings(&mut survey)[0]);
    fail(&mut survey, action);
    assert!(after_stop(&survey).is_some(), "the unmap has failed");
}

#[test]
fn it_is_added_to_the_options_that_apply() {
    for (own, inherited, to) in
        [(None, "", "noshare"), (None, "a, ", "a,noshare"), (Some("b"), "a", "b,noshare")]
    {
        let mut survey = beside_dead_client();
        let from = own.map(str::to_owned);
        *levels(&mut survey) = MapOptionLevels { own: from.clone(), inherited: inherited.into() };
        assert_eq!(after_stop(&survey).unwrap().change, Change::AddNoshare { from, to: to.into() });
    }
}

#[test]
fn they_are_restored_only_where_the_header_may_be_written() {
    holds_unless(left_over, |it| after_stop(it).is_some(), NEVER);
    for reason in [RestoreReason::Boot, RestoreReason::Started, RestoreReason::Detach] {
        holds_unless(left_over, restores(reason), NEVER);
    }
}

#[test]
fn they_are_restored_only_once_it_is_known_that_no_dead_client_would_be_shared() {
    let doubts: &[Edit<Survey>] = &[
        ("the client is dead", |it| fence(it, KERNEL)),
        ("a dead client may be shared", |it| {
            fence(it, KERNEL);
            mappings(it)[0].options = None;
        }),
        ("the blocklist is unknown", |it| cluster(it).blocklist = unread()),
        ("the mappings are unknown", |it| it.node.kernel.mappings = unread()),
        ("there is no note", |it| image(it, KRBD).records = parse("known: {}")),
    ];
    holds_unless(left_over, restores(RestoreReason::Boot), doubts);
    holds_unless(left_over, |it| planned(it, "", Trigger::ByHand).is_some(), doubts);
    assert_each(
        still_needed,
        restores(RestoreReason::Boot),
        true,
        &[
            ("the hook comes in time", |it| it.disks[KRBD].disk.before_hook = false),
            ("the pool has noshare", |it| levels(it).inherited = "noshare".into()),
            ("the kernel has no client of this cluster", |it| {
                cluster(it).blocklist = unread();
                mappings(it)[0].fsid = "another".into();
            }),
        ],
    );
    assert_eq!(planned(&left_over(), "", Trigger::BeforeStart), None, "the start may be retried");
}

#[test]
fn only_a_vm_that_has_started_can_do_without_it_beside_a_dead_client() {
    let started = || {
        let mut survey = still_needed();
        survey.node.running = Known(true);
        survey
    };
    holds_unless(
        started,
        restores(RestoreReason::Started),
        &[
            ("a container", |it| it.guest.kind = Kind::Lxc),
            ("it has stopped", |it| it.node.running = Known(false)),
            ("it may have stopped", |it| it.node.running = unread()),
        ],
    );
    assert!(!restores(RestoreReason::Boot)(&started()));
}

#[test]
fn only_detach_restores_them_in_any_mode() {
    for mode in ["mode: off", "mode: report", "mode: check"] {
        assert_eq!(planned(&left_over(), mode, Trigger::ByHand), None, "{mode}");
        assert_eq!(restored(&left_over(), mode, RestoreReason::Boot), [], "{mode}");
        assert_eq!(restored(&left_over(), mode, RestoreReason::Started), [], "{mode}");
        assert_ne!(restored(&still_needed(), mode, RestoreReason::Detach), [], "{mode}");
    }
}

#[test]
fn an_image_gets_its_old_value_back_once_unless_somebody_has_set_another() {
    let change = |from: &str, to: &str| {
        [Change::RestoreMapOptions { from: Some(from.into()), to: Some(to.into()) }]
    };
    let detail = |survey: &Survey| {
        let mut findings = diagnose(survey, &policy("")).into_iter();
        findings.find(|it| it.remedy.actions.iter().any(Action::is_of_map_options)).unwrap().detail
    };
    let mut survey = left_over();
    image(&mut survey, KRBD).records = parse("known: { map_options: { had: a, wrote: noshare } }");
    survey.disks.push(survey.disks[KRBD].clone());
    assert_eq!(restored(&survey, "", RestoreReason::Boot), change("noshare", "a"));
    assert_eq!(detail(&survey), "rbd_default_map_options = noshare");

    let mut survey = still_needed();
    levels(&mut survey).own = Some("share".into());
    assert_eq!(restored(&survey, "", RestoreReason::Boot), change("share", "share"));
    assert_eq!(detail(&survey), "its map options were changed since");
}

#[test]
fn no_change_is_advised_where_this_node_cannot_tell_that_it_is_needed() {
    let is_advised = |it: &Survey| {
        let policy = policy("").on(Trigger::AfterStop);
        diagnose(it, &policy).iter().any(|finding| finding.remedy.row == "NeedsNoshare")
    };
    holds_unless(beside_dead_client, is_advised, &[("it is mapped", |it| _ = map(it, KRBD))]);
    let is_left = |it: &Survey| is_left_over(it, &it.disks[KRBD]);
    holds_unless(left_over, is_left, &[("another node's", |it| it.guest.node = "pve2".into())]);
}

/// Both disks are ordinary krbd disks, and would share the dead client.
fn two_disks_beside_dead_client() -> Survey {
    let mut survey = beside_dead_client();
    let disk = &mut survey.disks[KRBD].disk;
    (disk.role, disk.before_hook) = (Role::Disk, false);
    survey.disks[LIBRBD].disk.access = RbdDriver::Krbd;
    survey.disks[LIBRBD].map_options = survey.disks[KRBD].map_options.clone();
    survey
}

/// The findings that offer a map, with their commands.
fn offered(survey: &Survey, settings: &str, trigger: Trigger) -> Vec<(Code, Vec<String>)> {
    let findings = diagnose(survey, &policy(settings).on(trigger)).into_iter();
    let all = findings.map(|finding| {
        (finding.code, Vec::from_iter(finding.remedy.commands.iter().map(ToString::to_string)))
    });
    all.filter(|(_, commands)| commands.iter().any(|line| line.contains("noshare"))).collect()
}

#[test]
fn in_report_mode_check_offers_only_the_maps_that_a_repair_would_make() {
    let offers = |survey: &Survey, image: &str| {
        let all = offered(survey, "mode: report", Trigger::ByHand);
        assert!(all.iter().all(|(code, _)| *code == Code::NotMapped), "{all:?}");
        all.iter().any(|(_, commands)| commands.concat().contains(image))
    };
    holds_unless(
        two_disks_beside_dead_client,
        |survey| offers(survey, "vm-516-disk-1"),
        &[
            ("another client watches", |it| watch(it, KRBD, AWAY)),
            ("no quorum", |it| it.node.quorate = Known(false)),
            ("no dead client", |it| cluster(it).blocklist = Known(Vec::new())),
        ],
    );
    let mut survey = two_disks_beside_dead_client();
    let first = offered(&survey, "mode: report", Trigger::ByHand).remove(0).1.concat();
    assert!(first.contains("vm-516-disk-0"), "{first}");
    assert_eq!(offered(&survey, "mode: check", Trigger::ByHand), []);
    assert_eq!(offered(&survey, "mode: report", Trigger::BeforeStart), []);
    let mixed = offered(&survey, "storages: { ceph-vm: { mode: report } }", Trigger::ByHand);
    assert_eq!(mixed[1], offered(&survey, "", Trigger::ByHand)[1], "the other disk is repaired");

    image(&mut survey, KRBD).features = Features::PVE | Features::JOURNALING;
    let findings = diagnose(&survey, &policy("mode: report"));
    let other = findings.iter().find(|finding| finding.code == Code::JournalingOnKrbd).unwrap();
    assert_eq!(other.remedy.commands, [], "only maps are offered");
}

#[test]
fn a_check_counts_on_the_removal_of_an_idle_dead_client_only_if_the_settings_allow_it() {
    let mut survey = beside_dead_client();
    users(&mut survey).guests.clear();
    let is_blocked = |policy: Policy| diagnose(&survey, &policy).iter().any(Finding::stops);
    assert!(!is_blocked(policy("")));
    assert!(is_blocked(policy("mode: report")));
    assert!(is_blocked(policy("mode: check")));
    let mistyped = Settings::parse([("config.yaml", "mode: chek")]);
    assert!(is_blocked(Policy::new(mistyped.for_guest(516, ["ceph-vm", "ceph-krbd"]))));
    // The service for deferred starts and the hook leave it to the start.
    assert!(!is_blocked(policy("mode: check").acting()));
    assert!(!is_blocked(policy("mode: check\nmap: false").on(Trigger::BeforeStart)));
}
