//! Runs `diagnose` and `plan` on the whole decision space: every state of a small model of an image
//! and its environment.
//!
//! In every state no safety rule of the design is broken, every plan leads to a state that needs no
//! plan, every state that can be made ready becomes ready, and every blocker has a description and
//! a remedy. `tests/unit/state.rs` defines the states and the effect of each change. For features,
//! flags and locks it uses `tests/common/model.rs`, which `tests/ceph/sequences.rs` compares with a
//! real Ceph cluster.
//!
//! `RBD_PREFLIGHT_SPACE=N` tests every combination for every N-th image; all images together have
//! 13 million. Without it, some combinations are skipped, as [`states_of`] explains. With
//! `RBD_PREFLIGHT_SPACE_SAMPLE=N`, which CI sets, the two largest tests take only every N-th state.
//! A plain `cargo test` takes a smaller sample in all tests: see [`stride`].

use crate::model::Locker;
use crate::state::{
    Caps, Context, Guest, Map, Mapped, Migration, Mirror, Neighbour, Owner, State, Watchers,
};
use rbd_preflight::base::reading::{Failure, Reading};
use rbd_preflight::diagnose::diagnose;
use rbd_preflight::diagnose::finding::Finding;
use rbd_preflight::diagnose::start_verdict::{StartVerdict, Verdict};
use rbd_preflight::facts::ceph::image::ImageReading;
use rbd_preflight::facts::pve::guest::RbdDriver;
use rbd_preflight::facts::survey::Survey;
use rbd_preflight::plan::earlier_reasons::EarlierReasons;
use rbd_preflight::plan::order::plan;
use rbd_preflight::rbd::action::{Action, ActionReport, ActionResult, Change, Target};
use rbd_preflight::rbd::features::Features;
use rbd_preflight::rbd::findings::{Code, RemedyKind, Severity};
use rbd_preflight::settings::policy::Policy;
use serde_json::json;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

const CONTEXTS: [Context; 7] = [
    Context::ByHand,
    Context::Hook,
    Context::MigrationTarget,
    Context::AfterStop,
    Context::Start,
    Context::LastTry,
    Context::AtBoot,
];

/// The features of an image created with `rbd_default_features` 61.
const DEFAULT: Features = Features(0x3d);

const MAPPED: [Mapped; 6] = [
    Mapped::No,
    Mapped::Leftover,
    Mapped::Busy,
    Mapped::Dead,
    Mapped::DeadAndBusy,
    Mapped::Unknown,
];

/// Unusual mappings: not a proper mapping of the image, or about to be opened. They are only tested
/// where no other client's watch decides the outcome.
const ODDLY_MAPPED: [Mapped; 9] = [
    Mapped::NoId,
    Mapped::ReadOnly,
    Mapped::Held,
    Mapped::Stranger,
    Mapped::StrangerAndBusy,
    Mapped::Unwatched,
    Mapped::UnwatchedAtFirst,
    Mapped::Claimed,
    Mapped::Unseen,
];

/// The states other than `Gone` of a lock owner that does not watch the image.
const LIVES: [Owner; 4] = [Owner::FirstLook, Owner::Elsewhere, Owner::Unknown, Owner::NotLooked];

/// Returns every combination of a state and a value.
fn vary<T: Copy>(states: &[State], values: &[T], set: impl Fn(&mut State, T)) -> Vec<State> {
    let one = |state: &State, value: T| {
        let mut state = *state;
        set(&mut state, value);
        state
    };
    states
        .iter()
        .flat_map(|state| values.iter().map(move |value| (state, *value)))
        .map(|(s, v)| one(s, v))
        .collect()
}

/// Returns the feature sets that Ceph allows and the rules distinguish, each with the state of its
/// object map.
fn feature_sets() -> Vec<(Features, Map)> {
    let base = Features::LAYERING;
    let object_map = Features::OBJECT_MAP | Features::FAST_DIFF;
    let mut sets = vec![(base, Map::Valid)];
    for journal in [Features::NONE, Features::JOURNALING] {
        for flatten in [Features::NONE, Features::DEEP_FLATTEN] {
            let plain = base | Features::EXCLUSIVE_LOCK | journal | flatten;
            sets.extend([
                (plain, Map::Valid),
                (plain | object_map, Map::Valid),
                (plain | object_map, Map::Invalid),
            ]);
        }
    }
    // Unknown flags are tested with one feature set only.
    sets.push((DEFAULT, Map::Unknown));
    sets
}

/// Returns N, if only every N-th state is tested. `tests/lab/run-tests` asks for all of them. N is
/// a prime, so that the sample does not fall in step with the lists that are combined.
fn stride() -> usize {
    let is_set = |name| std::env::var_os(name).is_some();
    if is_set("RBD_PREFLIGHT_THOROUGH") || is_set("RBD_PREFLIGHT_SPACE") { 1 } else { 53 }
}

/// Returns every `n`th image with every driver, mapping state and context, or a sample of those.
fn states_of_every(n: usize) -> impl Iterator<Item = State> {
    images().into_iter().step_by(n).flat_map(everywhere).step_by(stride())
}

fn sample() -> usize {
    std::env::var("RBD_PREFLIGHT_SPACE_SAMPLE").map_or(1, |n| n.parse().unwrap())
}

/// Returns every combination of image, lock and watchers, for a manual run on a guest that may be
/// changed and does not use krbd.
fn images() -> Vec<State> {
    use Watchers::{
        Blocklisted, Daemon, DaemonAndOther, Manager, ManagerAndOther, Nobody, Other, Own,
        OwnAndOther, PerhapsDaemon, PerhapsManager, Rebuild, RebuildAndOther, Unknown,
    };
    let any = [
        Nobody,
        Own,
        OwnAndOther,
        Other,
        Blocklisted,
        Unknown,
        Daemon,
        DaemonAndOther,
        PerhapsDaemon,
    ];
    // Where the lock alone decides, the last two cases with a mirror daemon make no difference.
    let fewer = &any[..7];
    let plain = State {
        features: Features::NONE,
        map: Map::Valid,
        locker: Locker::Nobody,
        watchers: Nobody,
        owner: Owner::Gone,
        caps: Caps::May,
        mirror: Mirror::No,
        migration: Migration::No,
        guest: Guest::Stopped,
        krbd: false,
        mapped: Mapped::No,
        neighbour: Neighbour::None,
        before_hook: false,
        has_noshare: false,
        context: Context::ByHand,
    };
    let sets =
        vary(&[plain], &feature_sets(), |s, (features, map)| (s.features, s.map) = (features, map));
    let watched = |locker, watchers: &[Watchers]| {
        vary(&vary(&sets, &[locker], |s, locker| s.locker = locker), watchers, |s, w| {
            s.watchers = w
        })
    };
    let dead = watched(Locker::Dead, &any);
    // Permission to blocklist matters only where a lock may have to be broken, once the kernel's
    // own watch is gone.
    let may_break: Vec<State> =
        dead.iter().copied().filter(|state| matches!(state.watchers, Nobody | Own)).collect();
    [
        watched(Locker::Nobody, &any),
        // A lock owner counts as live only if it watches the image.
        watched(Locker::Live, &[Own, OwnAndOther, Other, Blocklisted, Manager, Rebuild]),
        watched(
            Locker::Nobody,
            &[Manager, ManagerAndOther, PerhapsManager, Rebuild, RebuildAndOther],
        ),
        watched(Locker::ByHand, fewer),
        watched(Locker::Unknown, fewer),
        vary(&may_break, &[Caps::MayNot, Caps::UnreadMay, Caps::UnreadMayNot], |s, caps| {
            s.caps = caps
        }),
        vary(&may_break, &LIVES, |s, owner| s.owner = owner),
        dead,
    ]
    .concat()
}

/// Returns the image with every driver, mapping state and context. Only krbd disks are mapped for a
/// start, so for a librbd disk `Context::Start` is the same as `Context::ByHand` and is skipped.
fn everywhere(image: State) -> Vec<State> {
    let told =
        matches!(image.watchers, Watchers::Nobody | Watchers::Own) && image.caps == Caps::May;
    let odd: &[Mapped] = if told { &ODDLY_MAPPED } else { &[] };
    let mapped = vary(&[image], &[&MAPPED, odd].concat(), |s, mapped| s.mapped = mapped);
    let librbd: Vec<Context> = CONTEXTS.into_iter().filter(|c| *c != Context::Start).collect();
    let before = [Context::Hook, Context::AfterStop].map(|context| (context, true));
    let contexts: Vec<(Context, bool)> =
        CONTEXTS.map(|context| (context, false)).into_iter().chain(before).collect();
    let krbd = vary(&mapped, &[true], |s, krbd| s.krbd = krbd);
    [
        vary(&mapped, &librbd, |s, context| s.context = context),
        vary(&krbd, &contexts, |s, (context, before)| {
            (s.context, s.before_hook) = (context, before)
        }),
    ]
    .concat()
}

/// Returns an image that must not be changed, in only the mapping states and contexts that make a
/// difference then. The only action left is to unmap it.
fn where_it_matters(image: State) -> Vec<State> {
    let krbd = State { krbd: true, ..image };
    let contexts = [Context::ByHand, Context::Hook, Context::AfterStop, Context::MigrationTarget];
    let krbd = vary(&vary(&[krbd], &MAPPED, |s, mapped| s.mapped = mapped), &contexts, |s, c| {
        s.context = c
    });
    [vec![image, State { context: Context::AfterStop, ..image }], krbd].concat()
}

/// The conditions that forbid changes. The first value in each list forbids nothing, and neither
/// does snapshot-based mirroring.
const GUESTS: [Guest; 9] = [
    Guest::Stopped,
    Guest::Backup,
    Guest::Running,
    Guest::Elsewhere,
    Guest::Locked,
    Guest::NoQuorum,
    Guest::QuorumUnknown,
    Guest::Template,
    Guest::Unknown,
];
const MIRRORS: [Mirror; 6] = [
    Mirror::No,
    Mirror::Snapshot,
    Mirror::Journal,
    Mirror::NonPrimary,
    Mirror::NonPrimaryFeature,
    Mirror::Unknown,
];
const MIGRATIONS: [Migration; 4] =
    [Migration::No, Migration::UnderWay, Migration::Feature, Migration::Unknown];

/// Returns the states of an image, combining guest, mirroring and migration in every way. Unless
/// `whole` is set, their number is reduced:
///
/// - With no reason against changes, plans are made, so every mapping state and context is tested.
/// - With one reason, only `where_it_matters` is tested: each reason decides the outcome before
///   anything else is checked (`diagnose::safety`), and other problems are only reported.
/// - With several reasons, only the image that needs the most repairs is tested, because the first
///   reason alone decides.
fn states_of(image: State, whole: bool) -> Vec<State> {
    let guests = vary(&[image], &GUESTS, |s, guest| s.guest = guest);
    let mirrors = vary(&guests, &MIRRORS, |s, mirror| s.mirror = mirror);
    let all = vary(&mirrors, &MIGRATIONS, |s, migration| s.migration = migration);
    let needs_most = image.map == Map::Invalid && image.features == DEFAULT;
    let places = |state: &State| {
        let reasons = [
            state.guest != Guest::Stopped,
            state.mirror != Mirror::No,
            state.migration != Migration::No,
        ];
        match reasons.iter().filter(|reason| **reason).count() {
            _ if whole => everywhere(*state),
            0 => everywhere(*state),
            1 if state.mirror == Mirror::Snapshot => everywhere(*state),
            1 => where_it_matters(*state),
            _ if needs_most => where_it_matters(*state),
            _ => Vec::new(),
        }
    };
    all.iter().flat_map(places).collect()
}

/// Asserts that every finding has a summary, and that every finding that stops a start has a
/// remedy.
fn assert_told(state: &State, findings: &[Finding]) {
    for finding in findings {
        assert!(!finding.summary.is_empty(), "{state:?}: {finding:?}");
        let stops = finding.severity >= Severity::Blocker;
        // Findings that stop a start are based on successful reads, so none is downgraded to
        // `Unknown`.
        let held_back =
            finding.severity == Severity::Unknown && finding.code.severity() > Severity::Unknown;
        assert!(!held_back, "{state:?}: {finding:?}");
        assert!(!stops || !finding.remedy.text.is_empty(), "{state:?}: {finding:?}");
        let automatic = finding.remedy.kind == RemedyKind::Automatic;
        assert_eq!(automatic, !finding.remedy.actions.is_empty(), "{state:?}: {finding:?}");
        assert!(!automatic || state.context != Context::MigrationTarget, "{state:?}: {finding:?}");
    }
}

/// Asserts that no image is changed for a start that will be refused anyway. A leftover mapping may
/// still be unmapped, because it may be the reason for the refusal, or what the start is waiting
/// for.
fn assert_no_image_changed_for_a_refused_start(
    policy: &Policy,
    findings: &[Finding],
    planned: &[Action],
) {
    let stops =
        |f: &Finding| f.severity >= Severity::Blocker && f.remedy.kind != RemedyKind::Automatic;
    if policy.trigger.starts() && findings.iter().any(stops) {
        let lets_go = |action: &Action| matches!(action.change, Change::Unmap { .. });
        assert!(planned.iter().all(lets_go), "{planned:?} though {findings:?}");
    }
}

/// Plans and applies changes until nothing more is planned. Returns the final state, its verdict
/// and the number of plans.
fn settle(start: State, policy: &Policy) -> (State, Verdict, usize) {
    let (mut state, mut history) = (start, Vec::new());
    for round in 0..6 {
        let survey = state.survey(&history);
        let findings = diagnose(&survey, policy);
        assert_told(&state, &findings);
        let mut actions = plan(&findings, policy);
        assert_no_image_changed_for_a_refused_start(policy, &findings, &actions);
        if actions.is_empty() {
            return (state, StartVerdict::of(&findings).verdict(), round);
        }
        // Same order as in `change`: map options first, then unmaps, and maps last.
        actions.sort_by_key(|it| (it.is_map(), !it.is_of_map_options(), !it.is_map_or_unmap()));
        for action in &actions {
            let broken = state.breaks_a_rule(&action.change);
            assert!(
                broken.is_none(),
                "{}: {:?} in {state:?} (from {start:?})",
                broken.unwrap_or_default(),
                action.change
            );
            let (next, report) = state.after(action);
            let failed = !report.done();
            (state, history) = (next, [history, vec![report]].concat());
            if failed {
                break;
            }
        }
    }
    panic!("{start:?} never settles: {state:?} {history:?}");
}

/// Settles a state and asserts that it ends up ready if it can. Returns the number of plans.
fn see(start: State, policies: &[Policy]) -> usize {
    let policy = |context: Context| &policies[context as usize];
    let (end, verdict, plans) = settle(start, policy(start.context));
    let stopped = matches!(verdict, Verdict::Refused | Verdict::Blocked);
    let is_to_start =
        start.context.starts() && matches!(start.guest, Guest::Stopped | Guest::Backup);
    assert!(
        !is_to_start || !end.has_second_user() || stopped,
        "{start:?} ends {verdict:?} beside a second user: {end:?}"
    );
    if !start.can_be_made_ready() {
        return plans;
    }
    // After a stop and at boot, the remaining repairs are left to the next pre-start hook, unless
    // the hook would come too late for them.
    let is_left =
        matches!(start.context, Context::AfterStop | Context::AtBoot) && !start.before_hook;
    let (end, verdict, more) = if is_left {
        settle(State { context: Context::Hook, ..end }, policy(Context::Hook))
    } else {
        (end, verdict, 0)
    };
    assert_eq!(verdict, Verdict::Ready, "{start:?} ends in {end:?}");
    plans + more
}

#[test]
fn no_state_breaks_a_rule_and_every_state_settles() {
    let each: Option<usize> = std::env::var("RBD_PREFLIGHT_SPACE").ok().map(|n| n.parse().unwrap());
    let images: Vec<State> = images().into_iter().step_by(each.unwrap_or_else(sample)).collect();
    let policies = CONTEXTS.map(Context::policy);
    let (next, seen, plans) = (AtomicUsize::new(0), AtomicUsize::new(0), AtomicUsize::new(0));
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                loop {
                    let number = next.fetch_add(1, Ordering::Relaxed);
                    let Some(image) = images.get(number) else { break };
                    // Each image's sample begins with another state.
                    let states =
                        states_of(*image, each.is_some()).into_iter().skip(number % stride());
                    let states: Vec<State> = states.step_by(stride()).collect();
                    seen.fetch_add(states.len(), Ordering::Relaxed);
                    let made: usize = states.iter().map(|state| see(*state, &policies)).sum();
                    plans.fetch_add(made, Ordering::Relaxed);
                }
            });
        }
    });
    let seen = seen.into_inner();
    println!("{seen} states of {} images, {} plans", images.len(), plans.into_inner());
    assert!(seen > 400_000 / sample() / stride() || each.is_some(), "{seen}");
}

/// Returns the survey with another image that has the disk's name. That image is either in a second
/// cluster, where it is also a disk of this guest and another guest runs on it, or it is an earlier
/// image of that name. The run's history has every planned action on it, both failed and done.
fn with_twin(survey: &Survey, fsid: &str, id: &str, planned: &[Action]) -> Survey {
    let mut survey = survey.clone();
    for action in planned {
        let target = Target { fsid: fsid.into(), id: Some(id.into()), ..action.target.clone() };
        let action = Action { target, ..action.clone() };
        let failed = ActionResult::Failed { errno: Some(13), message: "no".into() };
        let done = ActionResult::Done { duration_ms: 1 };
        survey
            .history
            .extend([failed, done].map(|result| ActionReport::new(action.clone(), result)));
    }
    if fsid != "f" {
        let mut cluster = survey.clusters[0].clone();
        if let Reading::Known(facts) = &mut cluster {
            facts.fsid = fsid.into();
        }
        survey.clusters.push(cluster);
        let mut storage = survey.storages["ceph"].clone();
        (storage.section.id, storage.cluster) = ("other".into(), 1);
        survey.storages.insert("other".into(), storage);
        let mut disk = survey.disks[0].clone();
        (disk.disk.key, disk.disk.storage, disk.disk.access) =
            ("scsi1".into(), "other".into(), RbdDriver::Librbd);
        let healthy = images().remove(0).survey(&[]).disks.remove(0);
        (disk.reading, disk.linked_device) = (healthy.reading, None);
        survey.disks.push(disk);
        if let Reading::Known(mappings) = &mut survey.node.kernel.mappings {
            let twin = json!({ "id": 1, "pool": "rbd", "namespace": null, "image": "vm-516-disk-0",
                "snapshot": null,
                "fsid": fsid, "client_address": "10.0.0.1:0/60", "client": 60, "image_id": id });
            let twin = [serde_json::from_value(twin).unwrap()];
            *mappings = mappings.iter().cloned().chain(twin).collect::<Vec<_>>().into();
        }
    }
    survey
}

/// Covers Proxmox VE bug 3969, and an image that was removed and recreated. In any state, the plan
/// for one image does not depend on what the run has done to the other.
#[test]
fn another_image_of_the_same_name_changes_nothing() {
    let policies = CONTEXTS.map(Context::policy);
    let mut plans = 0;
    for state in states_of_every(11) {
        let policy = &policies[state.context as usize];
        let survey = state.survey(&[]);
        let planned = plan(&diagnose(&survey, policy), policy);
        // All images share one time budget for rebuilds.
        let is_counted =
            |action: &&Action| policy.rebuild_budget().is_none() || !action.may_take_long();
        let done: Vec<Action> = planned.iter().filter(is_counted).cloned().collect();
        for (fsid, id) in [("g", "1"), ("f", "9")] {
            let twins = plan(&diagnose(&with_twin(&survey, fsid, id, &done), policy), policy);
            assert_eq!(twins, planned, "{fsid} {id} {state:?}");
        }
        plans += planned.len();
    }
    assert!(plans > 1000 / stride(), "{plans}");
}

/// Adds a second disk that stops the guest's start, next to the disk that needs a repair.
fn with_a_disk_that_stops_the_start(survey: &Survey, how: &str) -> Survey {
    let mut survey = survey.clone();
    let refusal = |kind: &str| {
        json!({ "key": "scsi1", "volid": "x:vm-516-disk-1", "storage": "x",
        "kind": kind, "message": "no" })
    };
    let mut disk = survey.disks[0].clone();
    disk.disk.key = "scsi1".into();
    disk.disk.image = Some("vm-516-disk-1".into());
    (disk.linked_device, disk.lock_owner, disk.mirror_daemons, disk.manager) =
        (None, None, None, None);
    match how {
        "missing" => disk.reading = Some(ImageReading::ImageMissing),
        "dying" => {
            let healthy = images().remove(0);
            let used = State { watchers: Watchers::Blocklisted, ..healthy };
            disk.reading = used.survey(&[]).disks.remove(0).reading;
        }
        "module" => {
            survey.node.kernel.load_failure = Some("modprobe rbd: not found".into());
            disk.disk.access = RbdDriver::Krbd;
            disk.reading = images().remove(0).survey(&[]).disks.remove(0).reading;
        }
        kind => {
            // Only a refusal for an RBD storage stops the hook.
            disk.disk.storage = "x".into();
            survey.guest.disks.push(disk.disk);
            survey.guest.refusals.push(serde_json::from_value(refusal(kind)).unwrap());
            return survey;
        }
    }
    if let Some(ImageReading::Found(facts)) = &mut disk.reading {
        facts.id = "3".into();
    }
    survey.disks.push(disk);
    survey
}

/// If another disk is certain to stop the start, a disk that needs a repair is left unchanged. A
/// manual run still repairs it, because the user asked for that.
#[test]
fn a_start_that_is_certain_to_be_refused_changes_nothing() {
    let policies = CONTEXTS.map(Context::policy);
    let (mut held, mut by_hand) = (0, 0);
    for state in states_of_every(5) {
        let (policy, alone) = (&policies[state.context as usize], state.survey(&[]));
        let planned = plan(&diagnose(&alone, policy), policy);
        if planned.is_empty() {
            continue;
        }
        for how in ["missing", "dying", "module", "storage-disabled", "storage-unknown"] {
            let survey = with_a_disk_that_stops_the_start(&alone, how);
            let findings = diagnose(&survey, policy);
            assert!(StartVerdict::of(&findings).stops(), "{how}: {state:?}");
            let left = plan(&findings, policy);
            if state.context.starts() {
                assert_no_image_changed_for_a_refused_start(policy, &findings, &left);
                assert!(how == "dying" || left.is_empty(), "{how}: {left:?} in {state:?}");
                held += 1;
            } else if state.context == Context::AtBoot && how != "dying" {
                assert!(left.is_empty(), "{how}: {left:?} in {state:?}");
            } else {
                let changes = planned.iter().filter(|action| !action.is_map());
                assert!(changes.clone().all(|action| left.contains(action)), "{how}: {state:?}");
                by_hand += changes.count();
            }
        }
    }
    assert!(held > 1000 / stride() && by_hand > 1000 / stride(), "{held} {by_hand}");
}

/// A start is not refused because the run could not make a change for reasons of its own (its
/// journal, another run, its deadline), or because there is no time for a rebuild.
#[test]
fn what_was_withheld_busy_or_out_of_time_stops_nothing() {
    let policies = CONTEXTS.map(Context::policy);
    let stopping = |findings: &[Finding]| -> Vec<Code> {
        let stopping = findings.iter().filter(|finding| finding.severity >= Severity::Blocker);
        stopping.map(|f| f.code).collect()
    };
    let (mut withheld, mut left) = (0, 0);
    for state in states_of_every(7) {
        let policy = &policies[state.context as usize];
        let survey = state.survey(&[]);
        let findings = diagnose(&survey, policy);
        let (planned, stops) = (plan(&findings, policy), stopping(&findings));
        let why = || "no".to_owned();
        for result in [ActionResult::Withheld { why: why() }, ActionResult::Busy { why: why() }] {
            let thrice = planned.iter().chain(&planned).chain(&planned);
            let history: Vec<ActionReport> =
                thrice.map(|action| ActionReport::new(action.clone(), result.clone())).collect();
            let later = state.survey(&history);
            let findings = diagnose(&later, policy);
            assert_told(&state, &findings);
            let now = stopping(&findings);
            assert!(
                now.iter().all(|code| stops.contains(code)),
                "{now:?} {stops:?} {result:?} {state:?}"
            );
            withheld += history.len();
        }
        let mut spent = policy.clone();
        spent.settings.rebuild_deadline = Duration::ZERO;
        if spent.rebuild_budget().is_none() {
            continue;
        }
        let findings = diagnose(&survey, &spent);
        let now = stopping(&findings);
        assert!(now.iter().all(|code| stops.contains(code)), "{now:?} {stops:?} {state:?}");
        let cut = plan(&findings, &spent);
        assert!(!cut.iter().any(Action::may_take_long), "{cut:?} {state:?}");
        settle(state, &spent);
        left += planned.iter().filter(|action| action.may_take_long()).count();
    }
    assert!(withheld > 1000 / stride() && left > 20 / stride(), "{withheld} {left}");
}

/// Ways in which a survey can fail to show who uses the disk.
const FAILED_LOOKS: [fn(&mut Survey); 5] = [
    |survey| survey.disks[0].reading = Some(ImageReading::Unknown(Failure::late("open it"))),
    |survey| {
        if let Some(ImageReading::Found(facts)) = &mut survey.disks[0].reading {
            facts.watchers = Reading::Unknown(Failure::late("read the watchers"));
        }
        survey.node.kernel.mappings = Reading::Unknown(Failure::late("read sysfs"));
    },
    |survey| {
        survey.clusters[0] = Reading::Unknown(Failure::late("ask the monitors"));
        survey.disks[0].reading = Some(ImageReading::Unknown(Failure::late("open it")));
    },
    |survey| survey.guest.node = "pve2".into(),
    |survey| survey.disks.clear(),
];

/// Once a second user has been seen, the guest does not start and the image is not changed, even if
/// later surveys fail. The start is allowed again once a survey shows that the user is gone.
#[test]
fn no_start_beside_a_second_user_that_was_not_seen_gone() {
    let policy = Context::Hook.policy();
    let free = images().remove(0).survey(&[]);
    let mut seen = 0;
    let in_hook = |state: &State| state.context == Context::Hook && state.has_second_user();
    for state in states_of_every(3).filter(in_hook) {
        let used = state.survey(&[]);
        for fail in FAILED_LOOKS {
            let mut standing = EarlierReasons::default();
            standing.judge(&used, &policy);
            let mut failed = used.clone();
            fail(&mut failed);
            for look in [&failed, &failed] {
                let findings = standing.judge(look, &policy);
                assert!(!standing.reasons().is_empty(), "{state:?}");
                let planned = plan(&findings, &policy);
                let lets_go = |action: &Action| matches!(action.change, Change::Unmap { .. });
                assert!(planned.iter().all(lets_go), "{planned:?} in {state:?}");
            }
            standing.judge(&free, &policy);
            assert!(standing.reasons().is_empty(), "{:?} in {state:?}", standing.reasons());
            seen += 1;
        }
    }
    println!("{seen} second looks that failed");
    assert!(seen > 5_000 / stride(), "{seen}");
}

/// Tests another guest's image on a dead kernel client with every mapping state, context and guest
/// state.
#[test]
fn a_neighbour_on_a_dead_client_breaks_no_rule() {
    use Neighbour::{None, Other, OtherLeftover, Perhaps, PerhapsLeftover, Taken, TakenLeftover};
    let policies = CONTEXTS.map(Context::policy);
    let neighbours = [None, Taken, TakenLeftover, Other, OtherLeftover, Perhaps, PerhapsLeftover];
    let plain = |state: &State| {
        let watched = matches!(state.watchers, Watchers::Nobody | Watchers::Own);
        state.features == DEFAULT && state.map == Map::Valid && watched && state.caps == Caps::May
    };
    let images: Vec<State> = images().into_iter().filter(plain).collect();
    let guests = vary(&images, &GUESTS, |s, guest| s.guest = guest);
    let places: Vec<State> =
        guests.into_iter().flat_map(everywhere).step_by(sample() * stride()).collect();
    let states = vary(&places, &neighbours, |s, neighbour| s.neighbour = neighbour);
    for state in &states {
        see(*state, &policies);
    }
    println!("{} states of {} images", states.len(), images.len());
    assert!(states.len() > 10_000 / stride(), "{}", states.len());
}
