//! Starts on two nodes: the product's own loop, with its `diagnose` and `plan`, against simulated
//! images, watches, locks, kernels, Proxmox VE, HA and people.
//!
//! [`scenario`] draws a history and [`events`] plays it. [`ceph`], [`cluster`] and [`pve`] are the
//! truth. [`tool`], [`survey`] and [`changes`] stand in for what the product reads and changes.
//! Each history is played twice: with the tool and without. [`races`] has those that are too rare
//! to be drawn.

mod ceph;
mod changes;
mod cluster;
mod comparison;
mod events;
mod evidence;
mod invariants;
mod pve;
mod races;
mod scenario;
mod survey;
mod tool;

use crate::chance::seconds;
use crate::excuses::ExcuseCounts;
use crate::scheduler::{self, Scheduler};
use crate::seeds::play_all;
use cluster::Cluster;
use scenario::Scenario;
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

type Process<'a> = scheduler::Process<'a, Cluster>;
type Counts = BTreeMap<&'static str, u64>;

const USUAL_SEEDS: Range<u64> = 0..700;
/// Every history is over long before this.
const HORIZON: Duration = seconds(5000);
/// What has to happen once in so many histories at least. It happens at least twice as often.
const EXPECTED: &[(&str, u64)] = &[
    ("starts that go on", 1),
    ("refusals", 8),
    ("reasons that could not be read again", 500),
    ("second looks", 15),
    ("stalls before a change", 3),
    ("stalls in which a dead device ceases to be new", 80),
    ("locks broken", 15),
    ("starts by HA that have fenced a silent owner", 100),
    ("features disabled", 12),
    ("features enabled", 7),
    ("object maps rebuilt", 6),
    ("unmaps", 100),
    ("maps beside a fenced kernel client", 700),
    ("changes that failed or were withheld", 3),
    ("kills during a change", 15),
    ("kills while features were off", 5000),
    ("refusals of a killed hook", 20),
    ("starts that go on after a killed hook", 15),
    ("live migrations", 30),
    ("locks of a killed QEMU broken at once", 100),
    ("starts beside the watch of a QEMU that has exited", 15),
    ("QEMUs that were stuck", 80),
    ("disks added later", 80),
];

/// The same for the starts that are compared.
const COMPARED: &[(&str, u64)] = &[
    ("starts", 1),
    ("failovers", 15),
    ("starts during a peering", 30),
    ("holders that pass", 20),
    ("locks of a dead QEMU or boot", 60),
    ("read-only disks in use", 10),
    ("backups of a disk in use", 15),
    ("readers on the same node", 15),
    ("recorded readers", 200),
    ("listed readers", 100),
    ("shared disks", 200),
];

fn assert_frequent(expected: &[(&str, u64)], counts: &Counts, histories: u64) {
    for (what, one_in) in expected.iter().filter(|_| histories >= USUAL_SEEDS.end) {
        let count = counts.get(what).copied().unwrap_or_default();
        assert!(count >= histories / one_in, "only {count} {what} in {histories} histories");
    }
}

fn add(sums: &mut Counts, counts: &Counts) {
    counts.iter().for_each(|(what, count)| *sums.entry(what).or_default() += count);
}

fn total(counts: &Counts) -> u64 {
    counts.values().sum()
}

#[test]
fn no_history_breaks_an_invariant() {
    let (mut scheduler, mut counts) = (Scheduler::default(), Counts::new());
    let (mut fenced, mut fenced_alone) = (Counts::new(), Counts::new());
    let (mut more, mut fewer) = (0, 0);
    let mut excuses = ExcuseCounts::default();
    let histories = play_all("starts", USUAL_SEEDS, |seed, is_traced| {
        let mut scenario = Scenario::draw(seed);
        // Among so many kinds of events, chance alone rarely restarts a killed QEMU in time.
        if seed % 25 == 0 {
            use scenario::Event::{KillQemu, Start};
            let restart = [(0, Start(101)), (60, KillQemu(101)), (2, Start(101))];
            scenario.events.splice(..0, restart.map(|(delay, event)| (seconds(delay), event)));
        }
        if is_traced {
            println!("seed {seed}\n{scenario}");
        }
        let cluster = Cluster::new(scenario, seed);
        let cluster = scheduler.run(cluster, HORIZON, is_traced, ("", events::play));
        let alone =
            scheduler.run(cluster.without_tool(seed), HORIZON, false, ("", events::play)).outcome;
        let mut outcome = cluster.outcome;
        outcome.violations.extend((!outcome.is_finished).then(|| "a run never ends".to_owned()));
        add(&mut counts, &outcome.counts);
        excuses.add_history(&outcome.excuses);
        add(&mut fenced, &outcome.fenced);
        add(&mut fenced_alone, &alone.fenced);
        more += u64::from(total(&outcome.fenced) > total(&alone.fenced));
        fewer += u64::from(total(&outcome.fenced) < total(&alone.fenced));
        outcome.violations
    });
    counts.iter().for_each(|(what, count)| println!("{count:8} {what}"));
    println!("Living clients were fenced by {fenced:?}, and without the tool by {fenced_alone:?}.");
    println!("With the tool, more were fenced in {more} histories, and fewer in {fewer}.");
    // One history proves nothing: a start that comes a moment later meets other clients.
    if histories >= USUAL_SEEDS.end {
        assert!(
            total(&fenced) <= total(&fenced_alone),
            "11: more living clients are fenced with the tool"
        );
    }
    // The invariants also hold for a tool that does nothing, or a simulation without trouble.
    assert_frequent(EXPECTED, &counts, histories);
    excuses.assert_usual(histories);
}

#[test]
fn no_safe_start_is_refused_or_delayed_without_a_reason() {
    let (mut scheduler, mut counts) = (Scheduler::default(), Counts::new());
    let mut excuses = ExcuseCounts::default();
    let histories = play_all("starts::no_safe_start", USUAL_SEEDS, |seed, is_traced| {
        let cluster = Cluster::new(Scenario::draw(seed).quiet(seed), seed);
        if is_traced {
            println!("seed {seed}, without the tool and with it\n{}", cluster.scenario);
        }
        let [alone, mut outcome] = [cluster.without_tool(seed), cluster]
            .map(|cluster| scheduler.run(cluster, HORIZON, is_traced, ("", events::play)).outcome);
        outcome.violations.extend(comparison::compare(&outcome.starts, &alone.starts, &mut counts));
        excuses.add_history(&comparison::excuses(&outcome.starts, &alone.starts));
        outcome.violations
    });
    counts.iter().for_each(|(what, count)| println!("{count:8} {what} compared"));
    assert_frequent(COMPARED, &counts, histories);
    excuses.assert_usual(histories);
}
