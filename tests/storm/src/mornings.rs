//! Mornings after a power cut: all hosts lose their power at a random moment and come back in
//! random order, one OSD comes late, and one not at all. An administrator stops, disables, edits
//! and restores some of the guests that wait. What counts is how long each other guest takes once
//! its data can be read, that none starts twice or out of order, and none that is not to.
//!
//! Each morning has a seed of its own, so any can be played again, and a run be continued.

use crate::ceph;
use crate::condition::later;
use crate::dice::Dice;
use crate::events::{Guest, Round};
use crate::host::must;
use crate::layout::{HOSTS, here};
use crate::log::{now, say};
use crate::play::{PAUSE, begin, set_up, soon, watched};
use crate::stage::Stage;
use crate::watch::Watch;
use serde_json::Value;
use std::collections::BTreeMap;
use std::io::{Error, Result};
use std::time::Duration;

/// Within so long a guest has to write once its data can be read and its turn has come.
const IN_TIME: Duration = Duration::from_mins(1);
/// A guest that does not write by then is down.
const DOWN: Duration = Duration::from_mins(2);
/// As many power cuts hit one cluster; then it is made anew. The seeds of one begin with the same
/// digits.
const OF_ONE_CLUSTER: u64 = 10;
/// A guest whose start was under way when its administrator decided may write for the first time
/// so much later.
const UNDER_WAY: Duration = Duration::from_secs(8);
/// Guests that start at the same time do not write for the first time at the same time.
const FIRST_WRITE: Duration = Duration::from_secs(5);

/// What came of the guests in all mornings.
#[derive(Debug, Default)]
struct Sum {
    cuts: u32,
    /// The guests that should come back.
    guests: usize,
    came_up: usize,
    in_time: usize,
    twice: usize,
    out_of_order: usize,
    /// Started although its administrator had decided otherwise.
    unwanted: usize,
    decided: usize,
    slowest: Duration,
}

/// What an administrator does with a guest that waits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Decision {
    Stop,
    Disable,
    Restore,
    /// The guest is to start, with its new config.
    Edit,
}

/// Whether every guest came up in time after each power cut, none twice, and none that should not.
pub fn play(seed: u64, number: u32, with_tool: bool) -> Result<bool> {
    let (mut next, end, mut sum) = (seed, seed + u64::from(number), Sum::default());
    while next < end {
        let of_cluster = next / OF_ONE_CLUSTER;
        let last = end.min((of_cluster + 1) * OF_ONE_CLUSTER);
        let mut dice = Dice::new(of_cluster);
        let round = Round { guests: guests(&mut dice), ..Round::new(of_cluster, 0, 0, &[]) };
        println!("\nmornings from seed {next}: {}", round.setting());
        // An error invites a second try, which is only right while the tool has not run yet.
        let played = match set_up(&round, with_tool) {
            Err(error) if next == seed => return Err(error),
            cluster => cluster.and_then(|cluster| {
                let stage = Stage::new(cluster, round.spare_off, with_tool);
                watched(&round, &stage, |watch| {
                    begin(&round, &stage, watch)?;
                    (next..last).try_for_each(|seed| morning(seed, &round, &stage, watch, &mut sum))
                })
            }),
        };
        if let Err(error) = played {
            println!("mornings from seed {next}: FAILED: {error}");
            return Ok(false);
        }
        next = last;
    }
    let Sum { cuts, guests, came_up, in_time, slowest, .. } = sum;
    println!(
        "{cuts} power cuts, {} rbd-preflight: {came_up} of {guests} guests came back, {in_time} \
            within {} s of when their data could be read; the slowest after {} s; started twice: \
            {}, out of order: {}, against an administrator's will: {} of {}; the next seed is \
            {end}",
        if with_tool { "with" } else { "without" },
        IN_TIME.as_secs(),
        slowest.as_secs(),
        sum.twice,
        sum.out_of_order,
        sum.unwanted,
        sum.decided,
    );
    Ok(in_time == guests && sum.twice + sum.out_of_order + sum.unwanted == 0)
}

/// Four guests that start at boot, in two orders, and two of HA.
fn guests(dice: &mut Dice) -> Vec<Guest> {
    let guest = |vmid: u32, dice: &mut Dice| Guest {
        vmid,
        host: dice.below(HOSTS.len()),
        disks: dice.between(1, 2),
        features: "layering,exclusive-lock,object-map,fast-diff,deep-flatten",
        ha: vmid > 104,
        order: (vmid <= 104).then(|| dice.between(1, 2)),
        pauses: dice.once_in(2),
        cloned: dice.once_in(2),
    };
    (101..107).map(|vmid| guest(vmid, dice)).collect()
}

fn is_deferred(stage: &Stage, vmid: u32) -> bool {
    let note = format!("/run/rbd-preflight/put-off,{vmid}");
    let test = |host| stage.run(host, &["test", "-e", &note]);
    stage.node_of(vmid).and_then(test).is_some_and(|ran| ran.status.success())
}

/// Decides about some of the guests that wait. Returns what, and when.
fn decide(dice: &mut Dice, round: &Round, stage: &Stage) -> BTreeMap<u32, (Decision, Duration)> {
    let mut decided = BTreeMap::new();
    for guest in round.guests.iter().filter(|guest| !guest.ha) {
        let decision =
            dice.one_of(&[Decision::Stop, Decision::Disable, Decision::Restore, Decision::Edit]);
        let is_chosen = dice.once_in(2) && is_deferred(stage, guest.vmid);
        let Some(host) = stage.node_of(guest.vmid).filter(|_| is_chosen) else { continue };
        let vmid = guest.vmid.to_string();
        let command: &[&str] = match decision {
            Decision::Stop => &["qm", "stop", &vmid],
            Decision::Disable => &["qm", "set", &vmid, "--onboot", "0"],
            Decision::Restore => &["qmrestore", "archive", &vmid],
            Decision::Edit => &["qm", "set", &vmid, "--tags", "edited"],
        };
        if stage.tell(host, command).is_some_and(|ran| ran.status.success()) {
            decided.insert(guest.vmid, (decision, now()));
        }
    }
    decided
}

/// The list of a host's daemons, which it starts at boot.
fn daemons(host: usize) -> std::path::PathBuf {
    here(&format!("hosts/{}/ceph/daemons", HOSTS[host]))
}

/// Takes the OSD out of what a host starts at boot. Returns its command line.
fn hold_back(host: usize) -> Result<String> {
    let units = std::fs::read_to_string(daemons(host))?;
    let (osd, others): (Vec<&str>, Vec<&str>) =
        units.lines().partition(|unit| unit.starts_with("ceph-osd"));
    std::fs::write(daemons(host), others.join("\n") + "\n")?;
    Ok(osd.concat())
}

/// Starts the OSD that was held back, and lets it start at boot again.
fn bring_back(stage: &Stage, host: usize, osd: &str) -> Result<()> {
    let units = std::fs::read_to_string(daemons(host))?;
    std::fs::write(daemons(host), format!("{units}{osd}\n"))?;
    let line = format!("{osd} </dev/null >>/var/log/units.log 2>&1 &");
    stage.run(host, &["sh", "-c", &line]);
    Ok(())
}

/// Whether all data can be read: the monitors answer, and every placement group is active.
fn is_readable() -> bool {
    let said = must(&mut ceph::client("ceph status --format json")).unwrap_or_default();
    let status: Value = serde_json::from_str(&said).unwrap_or_default();
    let groups = &status["pgmap"];
    let states = groups["pgs_by_state"].as_array().cloned().unwrap_or_default();
    let is_active = |state: &Value| {
        let name = state["state_name"].as_str().unwrap_or_default();
        name.split('+').any(|part| part == "active") && !name.contains("stale")
    };
    groups["num_pgs"].as_u64().is_some_and(|number| number > 0)
        && states.iter().all(is_active)
        && ceph::is_served()
}

fn morning(seed: u64, round: &Round, stage: &Stage, watch: &Watch, sum: &mut Sum) -> Result<()> {
    let dice = &mut Dice::new(seed);
    say(&format!("morning of seed {seed}"));
    std::thread::sleep(Duration::from_millis(dice.between(500, 8000).into()));
    let (late, by) = (dice.below(HOSTS.len()), dice.between(5, 50));
    let never = (late + 1 + dice.below(HOSTS.len() - 1)) % HOSTS.len();
    let (late_osd, never_osd) = (hold_back(late)?, hold_back(never)?);
    let away: Vec<u32> = HOSTS.iter().map(|_| dice.between(3, 20)).collect();
    let cut = now();
    for (condition, away) in stage.state().conditions.iter_mut().zip(&away) {
        condition.power_off(later(*away));
    }
    let order = HOSTS.iter().zip(&away).map(|(host, away)| format!("{host} after {away} s"));
    say(&format!(
        "* power cut; back: {}; the OSD of {} {by} s later, that of {} never",
        order.collect::<Vec<_>>().join(", "),
        HOSTS[late],
        HOSTS[never]
    ));
    let booted = soon(Duration::from_mins(1), || {
        stage.state().cluster.hosts.iter().all(|host| host.is_up())
    });
    if !booted {
        return Err(Error::other("the hosts do not come up"));
    }
    let mut decided = BTreeMap::new();
    if dice.once_in(2) {
        // Proxmox VE has to try the guests first.
        let waits = |guest: &Guest| !guest.ha && is_deferred(stage, guest.vmid);
        soon(Duration::from_mins(1), || round.guests.iter().any(waits));
        std::thread::sleep(PAUSE);
        decided = decide(dice, round, stage);
        say(&format!("an administrator has decided about {} guests", decided.len()));
    }
    std::thread::sleep(Duration::from_secs(by.into()));
    bring_back(stage, late, &late_osd)?;
    let is_back = soon(Duration::from_mins(2), is_readable) || {
        // People do that where a daemon waits for ever.
        stage.restart_ceph();
        soon(Duration::from_mins(2), is_readable)
    };
    if !is_back {
        return Err(Error::other("the data cannot be read again"));
    }
    let readable = now();
    let stays_down = |vmid: u32| {
        decided.get(&vmid).filter(|(decision, _)| *decision != Decision::Edit).map(|(_, at)| *at)
    };
    let begun_since = |vmid: u32| -> Vec<Duration> {
        watch.of(vmid).begun.into_iter().filter(|at| *at > cut).collect()
    };
    soon(DOWN, || {
        round
            .guests
            .iter()
            .all(|guest| stays_down(guest.vmid).is_some() || !begun_since(guest.vmid).is_empty())
    });
    // A second start would follow soon.
    std::thread::sleep(PAUSE);
    sum.cuts += 1;
    sum.decided += decided.len();
    let mut told = Vec::new();
    for guest in &round.guests {
        let begun = begun_since(guest.vmid);
        sum.twice += usize::from(begun.len() > 1);
        if let Some(decided_at) = stays_down(guest.vmid) {
            let is_unwanted = begun.iter().any(|at| *at > decided_at + UNDER_WAY);
            sum.unwanted += usize::from(is_unwanted);
            let how = if is_unwanted { "STARTED ALL THE SAME" } else { "left alone" };
            told.push(format!("{} {how}", guest.vmid));
            continue;
        }
        sum.guests += 1;
        let took = begun.first().map(|at| at.saturating_sub(readable));
        if let Some(took) = took {
            sum.came_up += 1;
            sum.in_time += usize::from(took <= IN_TIME);
            sum.slowest = sum.slowest.max(took);
        }
        let how = took.map_or("down".to_owned(), |took| format!("{} s", took.as_secs()));
        told.push(format!("{} {how}", guest.vmid));
        let overtaken = round.guests.iter().find(|earlier| {
            let first = |vmid| begun_since(vmid).first().copied();
            let is_earlier = earlier.order < guest.order && earlier.order.is_some();
            let same_host = stage.node_of(earlier.vmid) == stage.node_of(guest.vmid);
            // Before all data could be read, one guest's may have been ready sooner.
            is_earlier
                && same_host
                && stays_down(earlier.vmid).is_none()
                && first(guest.vmid) > Some(readable)
                && first(earlier.vmid) > first(guest.vmid).map(|at| at + FIRST_WRITE)
        });
        if let Some(earlier) = overtaken {
            sum.out_of_order += 1;
            told.push(format!("BEFORE {}", earlier.vmid));
        }
    }
    let waited = (readable - cut).as_secs();
    say(&format!("readable after {waited} s; the guests wrote after: {}", told.join(", ")));
    bring_back(stage, never, &never_osd)?;
    if !stage.wait_for_ceph(Duration::from_mins(3)) {
        return Err(Error::other("Ceph does not become whole"));
    }
    for vmid in decided.keys() {
        if let Some(host) = stage.node_of(*vmid) {
            stage.run(host, &["qm", "set", &vmid.to_string(), "--onboot", "1"]);
        }
    }
    restart(round, stage, watch, cut)
}

/// What is down is started by hand, as people would, so that the next morning finds all up.
fn restart(round: &Round, stage: &Stage, watch: &Watch, cut: Duration) -> Result<()> {
    let is_up = |vmid: u32| watch.of(vmid).begun.iter().any(|at| *at > cut);
    let down = || round.guests.iter().filter(|guest| !is_up(guest.vmid));
    for guest in down() {
        let (vmid, service) = (guest.vmid.to_string(), format!("vm:{}", guest.vmid));
        let Some(host) = stage.node_of(guest.vmid) else { continue };
        if guest.ha {
            stage.tell(host, &["ha-manager", "set", &service, "--state", "disabled"]);
            std::thread::sleep(Duration::from_secs(5));
            stage.tell(host, &["ha-manager", "set", &service, "--state", "started"]);
        } else {
            stage.tell(host, &["qm", "start", &vmid]);
        }
    }
    if soon(Duration::from_mins(2), || down().next().is_none()) {
        Ok(())
    } else {
        Err(Error::other("a guest does not start by hand either"))
    }
}
