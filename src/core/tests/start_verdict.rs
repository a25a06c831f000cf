//! Whether a start is tried, what it waits for, and what the hook decides afterwards. These tests
//! work on plain values, without Ceph.

use crate::base::exit::Exit;
use crate::diagnose::finding::Finding;
use crate::diagnose::start_verdict::{StartVerdict, WaitReason};
use crate::facts::boot::Starter;
use crate::facts::survey::Survey;
use crate::flow::deadlines::longest_wait;
use crate::plan::assessment::GuestReport;
use crate::plan::tries::{Begin, begin};
use crate::rbd::findings::{Code, RemedyKind, Severity};
use crate::samples::sample_survey;
use crate::settings::OnError;
use crate::settings::policy::Policy;
use serde_json::{Value, json};
use std::assert_matches;
use std::time::Duration;

fn empty_report() -> GuestReport {
    GuestReport { survey: sample_survey(), findings: Vec::new(), actions: Vec::new() }
}

/// VM 516 on pve1, stopped.
fn healthy() -> Value {
    serde_json::from_str(include_str!("../../../tests/golden/base.json")).unwrap()
}

/// Returns what a start waits for after the guest has been checked `readings` times.
fn wait_reason(guest: &Value, findings: &[Finding], readings: u32) -> Option<WaitReason> {
    let survey: Survey = serde_json::from_value(guest.clone()).unwrap();
    let waits = |it: &WaitReason| {
        !longest_wait(*it, readings, &empty_report(), &Policy::default().settings).is_zero()
    };
    StartVerdict::of(findings).wait_reason(&survey).filter(waits)
}

fn finding(code: Code, fixed_by: RemedyKind) -> Finding {
    Finding::new(code, "").fixed_by(fixed_by)
}

/// A finding for a problem that clears up by itself.
fn waits(code: Code) -> Finding {
    finding(code, RemedyKind::Wait)
}

fn on(disk: &str, finding: Finding) -> Finding {
    Finding { disk: Some(disk.to_owned()), ..finding }
}

fn unread() -> Finding {
    finding(Code::ImageUnreadable, RemedyKind::None)
}

/// A finding that `repair` fixes.
fn repaired(code: Code) -> Finding {
    finding(code, RemedyKind::Automatic)
}

/// If there are several reasons to wait, the one with the longest wait is used.
#[test]
fn a_start_waits_for_what_passes_by_itself() {
    use Code::{
        ClusterFull, ClusterUnreachable, ImageMissing, InUseElsewhere, JournalingOnKrbd, LockDying,
        LockOwnerAlive, LockStale, MappingBusy, MappingOtherImage, PacketsLost,
    };
    let manual = |code| finding(code, RemedyKind::Manual);
    for (findings, expected) in [
        (vec![waits(InUseElsewhere)], Some(WaitReason::Watcher)),
        (vec![waits(LockDying)], Some(WaitReason::Watcher)),
        (vec![waits(LockOwnerAlive)], Some(WaitReason::Watcher)),
        (vec![waits(MappingBusy)], Some(WaitReason::Holder)),
        (vec![waits(MappingOtherImage)], Some(WaitReason::Holder)),
        (vec![waits(ClusterFull)], Some(WaitReason::Answer)),
        (vec![waits(ClusterUnreachable)], Some(WaitReason::Answer)),
        (vec![waits(PacketsLost)], Some(WaitReason::Answer)),
        (vec![waits(MappingBusy), waits(LockDying)], Some(WaitReason::Watcher)),
        (vec![waits(LockDying), waits(MappingBusy)], Some(WaitReason::Watcher)),
        (
            vec![waits(InUseElsewhere), waits(MappingBusy), waits(ClusterFull)],
            Some(WaitReason::Answer),
        ),
        (vec![waits(MappingBusy), repaired(JournalingOnKrbd)], Some(WaitReason::Holder)),
        (vec![waits(MappingBusy), manual(LockStale)], Some(WaitReason::Holder)),
        // Whether the client is gone is not known while its disk cannot be read.
        (vec![on("scsi0", waits(InUseElsewhere)), on("scsi0", unread())], Some(WaitReason::Answer)),
        (
            vec![on("scsi0", waits(InUseElsewhere)), on("scsi1", unread())],
            Some(WaitReason::Watcher),
        ),
        // Facts that the storage's user is never allowed to read do not make that uncertain.
        (
            vec![on("scsi0", waits(InUseElsewhere)), on("scsi0", manual(Code::FactsIncomplete))],
            Some(WaitReason::Watcher),
        ),
        // Waiting is pointless, because an administrator has to act anyway.
        (vec![waits(InUseElsewhere), manual(ImageMissing)], None),
        (vec![manual(MappingBusy)], None),
        // Nothing here makes the start wait.
        (vec![waits(MappingBusy).severity(Severity::Warning)], None),
        (vec![repaired(JournalingOnKrbd)], None),
        (vec![manual(LockStale)], None),
        (vec![], None),
    ] {
        for readings in [1, 9] {
            let codes: Vec<Code> = findings.iter().map(|finding| finding.code).collect();
            assert_eq!(
                wait_reason(&healthy(), &findings, readings),
                expected,
                "{codes:?}, {readings} readings"
            );
        }
    }
}

/// A large VM takes longer to free its memory than other programs take to probe a disk.
#[test]
fn a_start_waits_longer_for_the_guests_own_earlier_process() {
    let held_by = |guest: Value, running: bool| {
        let mut survey = healthy();
        let process = json!({ "pid": 4711, "command": "kvm", "guest": guest });
        let holder = json!({ "process": { "device": "rbd0", "process": process } });
        survey["node"]["mapping_users"] =
            json!({ "0": { "holders": { "known": [holder] }, "guests": {} } });
        survey["node"]["running"] = json!({ "known": running });
        survey
    };
    let busy = waits(Code::MappingBusy);
    let own = held_by(json!(516), false);
    assert_eq!(wait_reason(&own, std::slice::from_ref(&busy), 1), Some(WaitReason::OldProcess));
    assert_eq!(
        wait_reason(&own, &[busy.clone(), waits(Code::LockDying)], 1),
        Some(WaitReason::Watcher)
    );
    for other in
        [held_by(json!(600), false), held_by(Value::Null, false), held_by(json!(516), true)]
    {
        assert_eq!(wait_reason(&other, std::slice::from_ref(&busy), 1), Some(WaitReason::Holder));
    }
}

#[test]
fn a_reading_that_failed_is_repeated_twice_where_that_may_help() {
    let unread = Finding::new(Code::InUseUnknown, "");
    let [library, not_asked] =
        [Code::LibraryMissing, Code::ClusterNotAsked].map(|code| Finding::new(code, ""));
    let key = Finding::new(Code::KeyTypeUnsupported, "").severity(Severity::Unknown);
    for (readings, expected) in
        [(1, Some(WaitReason::Reading)), (2, Some(WaitReason::Reading)), (3, None), (4, None)]
    {
        assert_eq!(
            wait_reason(&healthy(), std::slice::from_ref(&unread), readings),
            expected,
            "{readings}"
        );
        assert_eq!(
            wait_reason(&healthy(), &[library.clone(), unread.clone()], readings),
            expected,
            "{readings}"
        );
    }
    for of_this_node in [&library, &not_asked, &key] {
        let findings = [of_this_node.clone()];
        assert_eq!(wait_reason(&healthy(), &findings, 1), None, "{:?}", of_this_node.code);
        // Only waiting longer can show whether the cluster responds.
        let mut late = healthy();
        late["clusters"][0] =
            json!({ "unknown": { "what": "connect", "message": "late", "origin": "late" } });
        assert_eq!(
            wait_reason(&late, &findings, 1),
            Some(WaitReason::Reading),
            "{:?}",
            of_this_node.code
        );
        assert_eq!(wait_reason(&late, &findings, 3), None, "{:?}", of_this_node.code);
    }
    let warning = Finding::new(Code::ClusterHealth, "");
    assert_eq!(
        wait_reason(&healthy(), &[library, warning], 1),
        None,
        "a warning is no failed reading"
    );
}

/// Ceph keeps the watch of a client that has crashed for half a minute.
#[test]
fn a_start_waits_as_long_as_it_takes_to_pass() {
    let settings = Policy::default().settings;
    let patience = |passing: WaitReason| longest_wait(passing, 1, &empty_report(), &settings);
    assert!(patience(WaitReason::Watcher) > Duration::from_secs(30));
    assert!(patience(WaitReason::Answer) > patience(WaitReason::Watcher));
    assert!(patience(WaitReason::OldProcess) > patience(WaitReason::Holder));
    assert!(patience(WaitReason::Holder) > Duration::ZERO);
    assert!(
        patience(WaitReason::Reading) >= settings.connect_timeout * 3,
        "each reading may take that long"
    );
}

/// A failed read alone does not stop a start unless `on_error` says so. A blocker next to it does.
#[test]
fn the_hook_refuses_for_reasons_and_not_for_failed_readings() {
    let unread = || Finding::new(Code::InUseUnknown, "");
    for (findings, allow, block) in [
        (vec![], Exit::Ready, Exit::Ready),
        (vec![Finding::new(Code::LockStale, "")], Exit::Ready, Exit::Ready),
        (vec![repaired(Code::LockStale)], Exit::Ready, Exit::Ready),
        (vec![unread()], Exit::Ready, Exit::Error),
        (vec![unread(), repaired(Code::LockStale)], Exit::Ready, Exit::Error),
        (vec![Finding::new(Code::ImageMissing, "")], Exit::Stopped, Exit::Stopped),
        (vec![Finding::new(Code::ImageMissing, ""), unread()], Exit::Stopped, Exit::Stopped),
        // The repair was not made.
        (vec![repaired(Code::JournalingOnKrbd)], Exit::Stopped, Exit::Stopped),
        (vec![repaired(Code::JournalingOnKrbd), unread()], Exit::Stopped, Exit::Error),
        (vec![waits(Code::InUseElsewhere)], Exit::Refused, Exit::Refused),
        (vec![unread(), waits(Code::InUseElsewhere)], Exit::Refused, Exit::Refused),
    ] {
        for starter in [Starter::Person, Starter::Program] {
            let exit = |on_error| {
                StartVerdict::of(&findings).exit_of_hook(&policy_of_hook(on_error, starter))
            };
            assert_eq!([OnError::Allow, OnError::Block].map(exit), [allow, block], "{findings:?}");
        }
    }
}

fn policy_of_hook(on_error: OnError, starter: Starter) -> Policy {
    let mut policy = Policy { starter, ..Policy::default() };
    policy.settings.on_error = on_error;
    policy
}

/// A person can retry a refused start but a program may not, and Proxmox VE waits for the cluster
/// by itself.
#[test]
fn a_cluster_that_is_not_ready_stops_a_persons_start_alone() {
    let silent = || waits(Code::ClusterUnreachable);
    for (findings, by_program) in [
        (vec![silent()], Exit::Ready),
        (vec![silent(), Finding::new(Code::InUseUnknown, "")], Exit::Ready),
        (vec![Finding::new(Code::ClusterPaused, "")], Exit::Ready),
        (vec![waits(Code::ClusterFull)], Exit::Ready),
        (vec![silent(), Finding::new(Code::ImageMissing, "")], Exit::Stopped),
        (vec![silent(), repaired(Code::JournalingOnKrbd)], Exit::Stopped),
        (vec![silent(), waits(Code::InUseElsewhere)], Exit::Refused),
    ] {
        let exit = |on_error, starter| {
            StartVerdict::of(&findings).exit_of_hook(&policy_of_hook(on_error, starter))
        };
        assert_eq!(exit(OnError::Allow, Starter::Program), by_program, "{findings:?}");
        assert_ne!(exit(OnError::Allow, Starter::Person), Exit::Ready, "{findings:?}");
        assert_ne!(exit(OnError::Block, Starter::Program), Exit::Ready, "{findings:?}");
    }
}

/// The node may regain quorum shortly, and the repair can then go ahead.
#[test]
fn a_repair_that_is_withheld_for_now_is_waited_for() {
    let mut journaling = repaired(Code::JournalingOnKrbd);
    journaling.remedy.leave_unrepaired("the cluster has no quorum".to_owned());
    assert_eq!(wait_reason(&healthy(), &[journaling.clone()], 1), None);
    journaling.remedy.unrepaired_for_now = true;
    assert_eq!(wait_reason(&healthy(), &[journaling], 1), Some(WaitReason::Repair));
}

/// Causes are shown next to the reasons, because a full or unhealthy cluster explains a failure.
#[test]
fn only_warnings_that_explain_a_failure_are_its_causes() {
    let warning = |code| Finding { severity: Severity::Warning, ..Finding::new(code, "") };
    let explaining = [
        Code::BlocklistExpireSet,
        Code::ClusterFull,
        Code::ClusterHealth,
        Code::GuestStateUnknown,
        Code::KeyTypeUnsupported,
        Code::LockStale,
        Code::NodeClientBlocklisted,
        Code::PlacementGroupsInactive,
        Code::QuorumMissing,
    ];
    let ignored = Finding { ignored: true, ..warning(Code::ImageMissing) };
    let mut findings: Vec<Finding> = explaining.map(warning).into();
    findings.push(ignored);
    findings.extend([
        warning(Code::ImageShared),
        Finding { severity: Severity::Note, ..Finding::new(Code::LockStale, "") },
        Finding::new(Code::ClusterFull, ""),
        Finding::new(Code::KeyTypeUnsupported, "").severity(Severity::Unknown),
    ]);
    let causes: Vec<Code> =
        StartVerdict::of(&findings).causes().map(|finding| finding.code).collect();
    let expected: Vec<Code> = explaining.into_iter().chain([Code::ImageMissing]).collect();
    assert_eq!(causes, expected);
}

/// Proxmox VE does not start templates or locked guests, and a running guest needs no start.
#[test]
fn start_tries_only_a_stopped_guest_of_this_node() {
    let tries = |part: &str, key: &str, value: Value| {
        let mut survey = healthy();
        survey[part][key] = value;
        begin(&serde_json::from_value(survey).unwrap())
    };
    let failed =
        json!({ "unknown": { "what": "read it", "errno": 5, "message": "Input/output error" } });
    assert_eq!(tries("guest", "lock", Value::Null), Begin::Go);
    assert_eq!(tries("guest", "lock", json!("suspended")), Begin::Go, "the start resumes it");
    assert_eq!(tries("node", "running", json!({ "known": true })), Begin::Runs);
    for (part, key, value) in [
        ("guest", "node", json!("pve2")),
        ("node", "running", failed),
        ("guest", "template", json!(true)),
        ("guest", "lock", json!("migrate")),
    ] {
        assert_matches!(tries(part, key, value), Begin::No(_), "{key}");
    }
}

#[test]
fn what_a_repair_fixes_is_a_reason_only_if_there_is_no_other() {
    let reasons =
        |all: &[Finding]| Vec::from_iter(StartVerdict::of(all).reasons().map(|it| it.code));
    let both = [repaired(Code::MappingDead), waits(Code::InUseElsewhere)];
    assert_eq!(reasons(&both[..1]), [Code::MappingDead]);
    assert_eq!(reasons(&both), [Code::InUseElsewhere]);
}
