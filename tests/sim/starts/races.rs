//! Histories that are seldom drawn by chance, written out. Each test fails if its race no longer
//! occurs.

use super::cluster::Cluster;
use super::invariants::time_to_close;
use super::scenario::{Event, FIRST, Fact, GuestPlan, ImagePlan, OUTSIDER, Scenario};
use super::{Counts, HORIZON, add, events};
use crate::chance::seconds;
use crate::scheduler::Scheduler;
use rbd_preflight::rbd::features::Features;
use rbd_preflight::settings::GuestSettings;
use std::time::Duration;

/// The moments that the races are about, as the invariants count them.
pub const DEVICE_OF_MIGRATION: &str =
    "surveys between the map and the open of an incoming migration";
pub const OWNER_BEFORE_MAP: &str = "locks that got a silent owner while the hook waited to map";
pub const DEVICE_STAYS_OPEN: &str = "refusals for a device that stays open";
pub const WATCHER_BEHIND_NAT: &str = "running guests whose only watcher was behind the same NAT";

/// Each history is played with so many seeds, which vary only how long each step takes and when a
/// run is killed.
const SEEDS: u64 = 20;

/// One guest on the first node, with all images but the last. Each event comes so many seconds
/// after the one before it, and nothing else goes wrong.
fn history(by_kernel: &[bool], events: &[(u64, Event)]) -> Scenario {
    let image = |&by_kernel: &bool| ImagePlan { by_kernel, features: Features::PVE, objects: 500 };
    let disks = (0..by_kernel.len() - 1).collect();
    Scenario {
        images: by_kernel.iter().map(image).collect(),
        guests: vec![GuestPlan { node: 0, disks, read_only: Vec::new() }],
        events: events.iter().map(|(pause, event)| (seconds(*pause), *event)).collect(),
        addresses: ["10.0.0.11", "10.0.0.12", "10.0.0.99"],
        is_quiet: false,
        settings: GuestSettings::default(),
        start_limit: seconds(600),
        latency: 50,
        kills_one_in: 0,
        failures_one_in: 0,
        meddles_one_in: 0,
        stalls_one_in: 0,
        kinds: vec![0],
    }
}

/// Plays a history, and checks that its race occurs and breaks no invariant.
#[track_caller]
fn play(scenario: &Scenario, race: &str) -> Counts {
    let (mut scheduler, mut counts) = (Scheduler::default(), Counts::new());
    for seed in 0..SEEDS {
        println!("seed {seed}");
        let cluster = Cluster::new(scenario.clone(), seed);
        let outcome = scheduler.run(cluster, HORIZON, true, ("", events::play)).outcome;
        assert_eq!((outcome.violations, outcome.is_finished), ([].into(), true));
        add(&mut counts, &outcome.counts);
    }
    println!("{counts:#?}");
    assert!(counts.contains_key(race), "there were no {race}");
    counts
}

#[test]
fn a_start_leaves_the_device_alone_that_an_incoming_migration_has_just_mapped() {
    let migrate = Event::Migrate { vmid: FIRST, fails: false };
    let events = [(0, Event::Start(FIRST)), (30, migrate), (0, Event::Start(FIRST + 1))];
    let mut scenario = history(&[true, true], &events);
    scenario.guests.push(GuestPlan { node: 1, disks: vec![0], read_only: vec![0] });
    // The hook then unmaps any device that it takes for a leftover.
    scenario.settings.map = false;
    // The hook begins just after the map, and is fast enough to unmap before QEMU opens the device.
    (scenario.events[2].0, scenario.latency) = (Duration::from_millis(700), 5);
    play(&scenario, DEVICE_OF_MIGRATION);
}

#[test]
fn a_lock_that_is_taken_while_the_hook_waits_to_map_another_disk_gets_a_second_look() {
    let owner = Event::QuietOwner {
        host: OUTSIDER,
        by_kernel: false,
        image: 1,
        other: None,
        is_other_hidden: false,
        lasts: seconds(200),
    };
    let scenario = history(&[true, false, false], &[(0, Event::Start(FIRST)), (1, owner)]);
    play(&Scenario { stalls_one_in: 1, ..scenario }, OWNER_BEFORE_MAP);
}

/// If it were recorded as the guest's, it would count as dead after the node's next boot.
#[test]
fn a_client_behind_the_same_nat_is_not_recorded_for_a_disk_that_qemu_has_not_opened() {
    let used_by = Some((OUTSIDER, seconds(400)));
    let events = [
        (0, Event::Start(FIRST)),
        (30, Event::AddDisk { vmid: FIRST, hot_plugged: false, used_by }),
        (30, Event::PowerCut { host: 0, lasts: seconds(10), recovery: seconds(120) }),
    ];
    let addresses = ["10.0.0.11", "10.0.0.12", "10.0.0.11"];
    play(&Scenario { addresses, ..history(&[false, false], &events) }, WATCHER_BEHIND_NAT);
}

#[test]
fn a_search_that_fails_while_the_hook_waits_lets_no_start_fence_a_living_client() {
    let map = |image| Event::MapByHand { host: OUTSIDER, image, lasts: seconds(200), opens: true };
    let events = [
        map(0),
        map(1),
        Event::WatchesLost { image: 0, for_good: true },
        Event::Start(FIRST),
        Event::Unreadable { host: 0, fact: Fact::OtherImages, image: None, lasts: seconds(100) },
    ];
    let race = "reasons that could not be read again";
    let counts = play(&history(&[false, false], &events.map(|event| (10, event))), race);
    assert_eq!(counts[race], SEEDS);
}

#[test]
fn a_hook_that_is_killed_while_it_waits_for_a_writer_keeps_its_refusal() {
    let writer = Event::Script { host: OUTSIDER, image: 0, lasts: seconds(200), crashes: false };
    let scenario = history(&[false, false], &[(0, writer), (10, Event::Start(FIRST))]);
    play(&Scenario { kills_one_in: 1, ..scenario }, "refusals of a killed hook");
}

#[test]
fn a_device_that_stays_open_is_refused_once_its_holder_has_had_its_time() {
    for is_old_qemu in [false, true] {
        let lasts = time_to_close(is_old_qemu) + seconds(2);
        let start = Event::StartBesideHolder { vmid: FIRST, image: 0, is_old_qemu, lasts };
        let counts = play(&history(&[true, true], &[(0, start)]), DEVICE_STAYS_OPEN);
        assert_eq!(counts[DEVICE_STAYS_OPEN], SEEDS);
    }
}
