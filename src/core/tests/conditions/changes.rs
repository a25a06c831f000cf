//! Which changes are planned, and the last check before each.

use crate::base::lookup::Lookup;
use crate::base::reading::Reading::Known;
use crate::diagnose::finding::Finding;
use crate::diagnose::images::image::ImageCase;
use crate::diagnose::safety;
use crate::facts::survey::Survey;
use crate::plan::change_source::{ChangeSource, RepairFindings, allow_now};
use crate::plan::order::plan;
use crate::rbd::action::{ActionReport, ActionResult, Change};
use crate::rbd::features::Features;
use crate::rbd::findings::{Code, RemedyKind};
use crate::samples::{action, of_example, sample_survey};
use crate::settings::policy::Policy;
use crate::settings::trigger::Trigger;
use crate::tests::values::*;
use std::time::Duration;

const REBUILD: Change = Change::RebuildObjectMap { snapshot: None };
const UNMAP: Change = Change::Unmap { device: 0 };
const MAP: Change = Change::Map { noshare: false, rxbounce: false };
const RESTORE: Change = Change::RestoreMapOptions { from: None, to: None };
const ENABLE: Change = Change::EnableFeatures { features: Features::OBJECT_MAP };
const DISABLE: Change = Change::DisableFeatures { features: Features::OBJECT_MAP };

#[test]
fn a_fact_that_is_unknown_forbids_a_change_but_only_for_now() {
    let ask = |it: &Survey| {
        let disk = &it.disks[KRBD];
        let (spec, facts) = (disk.spec().unwrap(), disk.facts().unwrap());
        let of_image = safety::allow_image(&spec, facts, &it.mapped(disk), &[]);
        (safety::allow_guest(it).and(of_image).is_ok(), safety::may_allow_later(it, Some(disk)))
    };
    assert_eq!(ask(&sample_survey()), (true, false));
    assert_each(
        sample_survey,
        ask,
        (false, true),
        &[
            ("the quorum", |it| it.node.quorate = unread()),
            ("whether it runs", |it| it.node.running = unread()),
            ("the mappings", |it| it.node.kernel.mappings = unread()),
            ("a migration", |it| image(it, KRBD).migration = unread()),
            ("mirroring", |it| image(it, KRBD).mirroring = unread()),
            ("the watchers", |it| image(it, KRBD).watchers = unread()),
            ("the lock", |it| image(it, KRBD).lock = unread()),
        ],
    );
}

#[test]
fn another_nodes_guest_is_refused_as_that_whatever_runs_here() {
    let elsewhere = sample_with(|it| it.guest.node = "pve2".into());
    assert_each(
        elsewhere,
        safety::allow_guest,
        Err("the guest belongs to node pve2".into()),
        &[
            ("it runs", |it| it.node.running = Known(true)),
            ("it may run", |it| it.node.running = unread()),
        ],
    );
}

#[test]
fn the_last_check_allows_only_the_very_change_that_is_still_wanted() {
    let policy = policy("");
    let source = RepairFindings(&policy);
    let survey = sample_with(|it| known(&mut image(it, LIBRBD).flags).object_map_invalid = true)();
    let allows = |wanted: &[_]| allow_now(&source, wanted, &survey, &of_example(REBUILD)).is_ok();
    assert!(allows(&source.wanted(&survey)));
    assert!(!allows(&[of_example(ENABLE), action("another", REBUILD)]));
    assert_eq!(source.undoes(), None);
}

#[test]
fn the_last_check_asks_about_the_locks_owner_and_the_devices_watch() {
    let allowed = |survey: Survey| {
        [REBUILD, MAP, UNMAP, RESTORE].map(|change| {
            let wanted = [of_example(change)];
            allow_now(&RepairFindings(&policy("")), &wanted, &survey, &wanted[0]).is_ok()
        })
    };
    assert_eq!(allowed(sample_with(|it| lock(it, LIBRBD, AWAY))()), [false, false, true, true]);
    let unwatched = sample_with(|it| {
        map(it, LIBRBD);
        it.disks[LIBRBD].unwatched_for = Lookup::Found(1);
    });
    assert_eq!(allowed(unwatched()), [true, true, false, true]);
}

#[test]
fn before_a_refused_start_only_our_own_changes_are_taken_back() {
    for (code, change, refusal, is_planned) in [
        (Code::FeatureReset, ENABLE, RemedyKind::Manual, true),
        (Code::FeatureReset, DISABLE, RemedyKind::Manual, false),
        (Code::NoshareAdded, RESTORE, RemedyKind::Manual, true),
        (Code::ObjectMapInvalid, REBUILD, RemedyKind::Wait, false),
        (Code::MappingLeftover, UNMAP, RemedyKind::Manual, false),
        // The start may be waiting for this.
        (Code::MappingLeftover, UNMAP, RemedyKind::Wait, true),
    ] {
        let mut repair = Finding::new(code, "").fixed_by(RemedyKind::Automatic);
        repair.remedy.actions.push(action("a", change));
        let findings = [repair, Finding::new(Code::InUseElsewhere, "").fixed_by(refusal)];
        let is_planned_on = |trigger| !plan(&findings, &policy("").on(trigger)).is_empty();
        assert_eq!(is_planned_on(Trigger::BeforeStart), is_planned, "{code}, {refusal:?}");
        assert!(is_planned_on(Trigger::ByHand), "{code}");
    }
}

#[test]
fn each_change_is_of_its_own_kind() {
    let kinds = |change| {
        let it = action("a", change);
        [it.is_map(), it.is_map_or_unmap(), it.is_of_map_options(), it.may_take_long()]
    };
    assert_eq!(kinds(MAP), [true, true, false, false]);
    assert_eq!(kinds(UNMAP), [false, true, false, false]);
    assert_eq!(kinds(RESTORE), [false, false, true, false]);
    assert_eq!(kinds(REBUILD), [false, false, false, true]);
}

#[test]
fn a_map_has_only_the_options_that_were_planned() {
    let line = |noshare, rxbounce| action("a", Change::Map { noshare, rxbounce }).command_line();
    assert_eq!(line(false, false), "rbd map a");
    assert_eq!(line(true, false), "rbd map a --options noshare");
    assert_eq!(line(true, true), "rbd map a --options noshare,rxbounce");
}

#[test]
fn a_report_says_what_came_of_its_change() {
    let report = |result| ActionReport::new(action("a", MAP), result);
    let done = report(ActionResult::Done { duration_ms: 2000 });
    let took = Some(Duration::from_secs(2));
    assert_eq!((done.done(), done.duration(), done.failure()), (true, took, None));
    let failed = report(ActionResult::Failed { errno: Some(5), message: "no".into() });
    let error = Some((Some(5), "no"));
    assert_eq!((failed.done(), failed.duration(), failed.failure()), (false, None, error));
}

#[test]
fn after_a_stop_only_flags_and_what_the_next_hook_cannot_reach_are_repaired() {
    let policy = policy("").on(Trigger::AfterStop);
    let flag = Change::InvalidateObjectMap { snapshot: None };
    for (change, before_hook, is_made) in
        [(ENABLE, false, false), (ENABLE, true, true), (REBUILD, false, false), (flag, false, true)]
    {
        let mut survey = sample_survey();
        survey.disks[KRBD].disk.before_hook = before_hook;
        let image = ImageCase::of(&survey, &policy, &survey.disks[KRBD]).unwrap();
        let finding = image.fix(Finding::new(Code::ObjectMapInvalid, ""), true, vec![change]);
        assert_eq!(!finding.remedy.actions.is_empty(), is_made, "{finding:?}");
    }
}

#[test]
fn a_device_stays_if_the_start_uses_it_or_the_guest_may_not_be_changed() {
    let unmaps = |it: &Survey| {
        let policy = policy("").on(Trigger::BeforeStart);
        RepairFindings(&policy).wanted(it).iter().any(|action| action.change == UNMAP)
    };
    holds_unless(
        sample_with(|it| {
            map(it, KRBD).read_only = Some(true);
            it.disks[KRBD].linked_device = Some("rbd0".into());
        }),
        unmaps,
        &[
            ("it is sound", |it| mappings(it)[0].read_only = Some(false)),
            ("Proxmox VE has mapped it", |it| it.disks[KRBD].disk.before_hook = true),
            ("this run has mapped it", |it| {
                let action = ImageCase::of(it, &policy(""), &it.disks[KRBD]).unwrap().action(MAP);
                it.history.push(ActionReport::new(action, ActionResult::done()));
            }),
            ("no quorum", |it| it.node.quorate = Known(false)),
        ],
    );
}

#[test]
fn a_dead_clients_leftover_stays_if_the_guest_may_not_be_changed() {
    let unmaps = |it: &Survey, settings| {
        RepairFindings(&policy(settings)).wanted(it).iter().any(|action| action.change == UNMAP)
    };
    let dead = sample_with(|it| {
        map_neighbour(it);
        fence(it, KERNEL);
    });
    holds_unless(dead, |it| unmaps(it, ""), &[("no quorum", |it| it.node.quorate = Known(false))]);
    assert!(!unmaps(&dead(), "mode: check"));
}

#[test]
fn the_policy_allows_no_change_in_a_run_that_only_looks_or_after_a_doubtful_setting() {
    holds_unless(
        Policy::default,
        |it| it.allow("other").is_ok(),
        &[
            ("it only looks", |it| it.trigger = Trigger::LookOnly(String::new())),
            ("a mistake", |it| it.settings.general.forbidden_by = Some("line 1".into())),
        ],
    );
}

#[test]
fn a_leftover_of_a_disk_that_proxmox_ve_maps_first_is_unmapped_after_a_stop() {
    let mut survey = sample_with(|it| _ = map(it, KRBD))();
    survey.disks[KRBD].disk.before_hook = true;
    let wanted = RepairFindings(&policy("").on(Trigger::AfterStop)).wanted(&survey);
    assert_eq!(wanted[0].change, UNMAP);
}

#[test]
fn a_start_waits_for_a_failed_search_and_for_the_holders_of_its_own_device() {
    let waits = |it: &Survey| safety::may_allow_later(it, Some(&it.disks[KRBD]));
    let holders = sample_with(|it| {
        map(it, KRBD);
        users(it).holders = unread();
    });
    holds_unless(holders, waits, &[("another image", |it| mappings(it)[0].fsid = "other".into())]);
    let search = sample_with(|it| {
        lock(it, KRBD, AWAY);
        searched(it, KRBD, 0);
        it.disks[KRBD].lock_owner.as_mut().unwrap().unread.push("a pool".into());
    });
    holds_unless(search, waits, &[("there was no search", |it| it.disks[KRBD].lock_owner = None)]);
}

#[test]
fn a_repair_waits_for_a_client_that_does_not_stop_the_start() {
    let waits = |it: &Survey| {
        let findings = crate::diagnose::diagnose(it, &policy("").on(Trigger::BeforeStart));
        let journaling = findings.iter().find(|it| it.code == Code::JournalingOnKrbd);
        journaling.unwrap().remedy.unrepaired_for_now
    };
    let read_beside_a_client = sample_with(|it| {
        image(it, KRBD).features = parse("[layering, exclusive-lock, journaling]");
        it.disks[KRBD].disk.read_only = true;
        watch(it, KRBD, AWAY);
    });
    holds_unless(
        read_beside_a_client,
        waits,
        &[("the client is a reason itself", |it| it.disks[KRBD].disk.read_only = false)],
    );
}
