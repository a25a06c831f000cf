//! The randomized test for running guests: a real QEMU on krbd disks, started as Proxmox VE starts
//! it. A fault hits Ceph or its clients while administrators work with the guest, and then the test
//! follows the advice of `check`.

use super::dice::Dice;
use super::{advice, wanted};
use crate::Ran;
use crate::common::guest::{Started, TOOLS, USUAL};
use crate::common::kernel::{on_the_kernel, say};
use crate::rescue::{Guest, forms};
use serde_json::json;
use std::collections::VecDeque;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// A guest that writes nothing for this long counts as frozen.
const FROZEN: Duration = Duration::from_secs(20);
/// How many times the advice of `check` is followed before the guest counts as lost.
const TRIES: usize = 3;

#[derive(Debug, Clone, Copy)]
enum Event {
    /// The kernel clients of the guest's disks are blocklisted for this many seconds.
    Fence(u32),
    NetworkAway(u32),
    OsdAway(u32),
    MonitorRestarts,
    /// `qm disk move`, while the guest runs.
    MoveDisk(usize),
    /// `rescue` is killed after this many tenths of a second.
    KilledRescue(u32),
}

/// The lifetime in seconds of a blocklist entry that expires before a rescue would finish.
const SHORT: u32 = 20;

fn event(dice: &mut Dice, disks: usize) -> Event {
    match dice.below(8) {
        0..=2 => Event::Fence(dice.one_of(&[SHORT, 1200, 3600])),
        3 => Event::NetworkAway(dice.between(1, 40)),
        4 => Event::OsdAway(dice.between(1, 20)),
        5 => Event::MonitorRestarts,
        6 => Event::MoveDisk(dice.below(disks)),
        _ => Event::KilledRescue(dice.between(1, 100)),
    }
}

/// What an administrator does to the guest meanwhile: `qm resume`, `qm suspend`, or a backup.
const PEOPLE: [&str; 3] = ["cont", "stop", "backup"];

/// Runs one of `PEOPLE` after `tenths` tenths of a second. Proxmox VE's tasks wait ten seconds for
/// the guest's lock; a backup does not hold it.
fn people(guest: &Guest, what: &str, tenths: u32) -> JoinHandle<Ran> {
    let vmid = guest.vmid;
    let ask = format!("{TOOLS}/ask {vmid}");
    let lock = format!("flock --timeout 10 /var/lock/qemu-server/lock-{vmid}.conf");
    let work = match what {
        "backup" => {
            let copies: String = (0..guest.disks.len())
                .map(|number| {
                    let job = json!({ "job-id": format!("backup{number}"), "sync": "full",
                        "device": format!("drive-scsi{number}"), "format": "raw",
                        "target": format!("/run/backup.{number}") });
                    format!("{ask} drive-backup '{job}'\n")
                })
                .collect();
            // A guest that is stopped by an I/O error does not count as paused.
            format!(
                "status=$({ask} query-status)\n{copies}
                 case $status in *'\"paused\"'*) ;; *) {ask} cont ;; esac
                 until [ \"$({ask} query-block-jobs)\" = '[]' ]; do sleep 1; done"
            )
        }
        what => format!("{lock} {ask} {what}"),
    };
    let seconds = format!("{}.{}", tenths / 10, tenths % 10);
    guest.node.spawn(&format!("mkdir -p /var/lock/qemu-server; sleep {seconds}; {work}"))
}

fn play(guest: &mut Guest, event: Event) {
    let (kernel, node) = (guest.kernel, guest.node);
    let sleep = |seconds: u32| std::thread::sleep(Duration::from_secs(seconds.into()));
    match event {
        Event::Fence(lasts) => {
            for client in guest.clients() {
                kernel.is_dead(&client);
                kernel.ceph(&["osd", "blocklist", "add", &client, &lasts.to_string()]);
            }
        }
        Event::NetworkAway(seconds) => node.without_ceph(|| sleep(seconds)),
        Event::OsdAway(seconds) => kernel.without_the_osd(|| sleep(seconds)),
        Event::MonitorRestarts => kernel.restart_monitor(),
        Event::MoveDisk(number) => guest.move_disk(number),
        Event::KilledRescue(tenths) => {
            node.run(&format!(
                "timeout -s KILL {}.{} rbd-preflight rescue {} --yes",
                tenths / 10,
                tenths % 10,
                guest.vmid
            ));
        }
    }
}

/// Checks that the guest writes, and that no disk has more than one device.
fn is_well(guest: &Guest) -> Result<(), String> {
    if !guest.writes_within(FROZEN) {
        return Err(format!("the guest writes nothing; QEMU says {}", guest.status()));
    }
    let mapped = guest.node.mapped();
    if mapped.len() > guest.disks.len() {
        return Err(format!("a device is left behind: {mapped:?}"));
    }
    Ok(())
}

/// Returns `true` if the guest is healthy, if necessary after following the advice of `check`, and
/// `false` if the guest has to be restarted.
fn goes_on(guest: &Guest) -> Result<bool, String> {
    let (node, vmid) = (guest.node, guest.vmid);
    let mut said = Vec::new();
    for _ in 0..TRIES {
        let Err(wrong) = is_well(guest) else { return Ok(true) };
        if guest.status() == "paused" {
            say("         somebody resumes it");
            guest.ask("cont");
            continue;
        }
        let check = node.preflight(&format!("check {vmid}"));
        let mut commands = VecDeque::from(advice::commands(&check.stdout));
        if check.stdout.contains(&format!("qm stop {vmid}")) {
            return Ok(false);
        }
        said.push((wrong, check));
        while let Some(command) = commands.pop_front() {
            let ran = node.run(&command);
            say(&format!("         `{command}`, as `check` says: {}", ran.code));
            if ran.code == 4 {
                say(&format!("         {}", ran.stderr.trim()));
                return Ok(false);
            }
            // If `check` cannot see a disk's cache mode, as after a move, it advises a dry run.
            // That prints a script if the guest can be saved.
            if command.starts_with(&format!("rbd-preflight rescue {vmid} --dry-run")) {
                let script = ran.stdout.lines().filter(|line| line.starts_with("bash -c "));
                commands.extend(script.map(str::to_owned));
            }
            said.push((command, ran));
        }
    }
    let Err(wrong) = is_well(guest) else { return Ok(true) };
    Err(format!("{wrong}; what `check` says does not help: {said:#?}"))
}

/// Runs one guest at a time. When a guest would have to be restarted, a new one replaces it.
#[test]
#[ignore = "nightly: tests/run kernel"]
fn guests_go_on() {
    let (seed, minutes) = wanted();
    on_the_kernel(|kernel| {
        let (mut dice, began, mut steps) = (Dice::new(seed), Instant::now(), 0);
        let is_over = || began.elapsed() >= Duration::from_secs(60 * minutes);
        let form = *forms(kernel).last().unwrap();
        let mut faults = Vec::new();
        while !is_over() {
            let mut guest =
                Guest::start(kernel, dice.between(1, 2) as usize, Started { form, ..USUAL });
            say(&format!("guest {} begins", guest.vmid));
            while !is_over() {
                steps += 1;
                let event = event(&mut dice, guest.disks.len());
                let (what, delay) = (dice.one_of(&PEOPLE), dice.between(0, 400));
                let together = dice.once_in(2);
                say(&format!("{:>5} s  step {steps}: {event:?}", began.elapsed().as_secs()));
                play(&mut guest, event);
                let people = together.then(|| {
                    say(&format!("         and `{what}` after {} s", f64::from(delay) / 10.0));
                    people(&guest, what, delay)
                });
                let went_on = goes_on(&guest);
                drop(people.map(JoinHandle::join));
                // `check` may give up on the guest if the blocklist entry has expired, so that
                // other clients may have written, or if the guest ran in the meantime.
                let is_lost = matches!(event, Event::Fence(SHORT)) || together && what != "stop";
                let refused = || Err("the guest could be saved, and `check` says no".to_owned());
                match if went_on == Ok(false) && !is_lost { refused() } else { went_on } {
                    Ok(true) => {}
                    Ok(false) => break,
                    Err(fault) => {
                        say(&format!("FAULT at step {steps}: {fault}"));
                        faults.push(steps);
                        break;
                    }
                }
            }
            guest.assert_whole();
        }
        assert!(faults.is_empty(), "seed {seed}: faults at the steps {faults:?}");
    });
}
