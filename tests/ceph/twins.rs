//! Twin disks on a real Ceph: whatever is right without the tool is right with it, also after the
//! next rollback, clone or backup. `tests/lab/twins.py` plays each life.
//!
//! `RBD_PREFLIGHT_LIVES=5..6` replays seeds. A run that is cut off during a change does not stop at
//! exactly the same point each time.

use crate::common::node::{Node, Ran, new_vmid, program};
use crate::common::{Lab, tool};
use rbd_preflight::rbd::action::Change;
use rbd_preflight::sys::parallel::for_each;
use std::ops::Range;
use std::process::Command;

/// The kinds of change that the lives have to draw, by their names in the journal.
const DRAWN: [&str; 5] = [
    "invalidate-object-map",
    "break-lock",
    "disable-features",
    "enable-features",
    "rebuild-object-map",
];

/// Steps that are rare, and that a long run still has to play.
const RARE_STEPS: [&str; 5] = [
    ": protect ",
    ": roll the group back",
    ": our twin is started",
    ": run the commands",
    ": cured",
];

/// Returns why the lives do not draw a change. A new kind has to be added here, and to [`DRAWN`]
/// unless it has an excuse. `rescue` has steps of its own, after which `rescue::` reads the disk.
fn excuse(change: &Change) -> Option<&'static str> {
    match change {
        Change::InvalidateObjectMap { .. }
        | Change::BreakLock { .. }
        | Change::DisableFeatures { .. }
        | Change::EnableFeatures { .. }
        | Change::RebuildObjectMap { .. } => None,
        Change::Map { .. } | Change::Unmap { .. } => {
            Some("it needs a kernel, and changes neither data nor an object map")
        }
        Change::AddNoshare { .. } | Change::RestoreMapOptions { .. } => {
            Some("it only writes an option of `rbd map`")
        }
    }
}

/// Plays one life, and returns its steps.
fn live(lab: &Lab, seed: u64) -> Result<String, String> {
    let (node, vmid) = (Node::on(lab.borrowed()), new_vmid());
    node.vm(vmid, &format!("scsi0: ceph-krbd:vm-{vmid}-disk-0\n"));
    node.write("/etc/rbd-preflight/config.yaml", "");
    // Every start fails at its disk, so the last try of `start` resets the features.
    let by_disk = format!("kvm: -drive file=rbd:rbd/vm-{vmid}-disk-0: error opening");
    node.write(&format!("/fakes.fail/{vmid}"), &format!("999\n{by_disk}\n---\nstart failed\n"));
    let fakes = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fakes");
    let mut life = Command::new("timeout");
    life.args(["--verbose", "--signal=KILL", "600"]).arg(tool("twins.py").get_program());
    life.args([program(), lab.conf(), vmid.to_string(), seed.to_string()]);
    life.env("PATH", format!("{fakes}:{}", std::env::var("PATH").unwrap()));
    life.env("RBD_PREFLIGHT_ROOT", node.path("/")).env("RBD_PREFLIGHT", program());
    let Ran { code, stdout, stderr, .. } = Ran::of(life);
    for record in node.journal() {
        let change: Change = serde_json::from_value(record["action"].clone()).unwrap();
        let name = record["action"]["change"].as_str().unwrap();
        assert_eq!(excuse(&change).is_none(), DRAWN.contains(&name), "{name}");
    }
    if code == 0 { Ok(stdout) } else { Err(format!("seed {seed}, exit {code}:\n{stdout}{stderr}")) }
}

/// Plays the lives, and returns all their steps.
fn play(seeds: Range<u64>) -> String {
    let seeds = std::env::var("RBD_PREFLIGHT_LIVES").map_or(seeds, |given| {
        let (first, end) = given.split_once("..").unwrap();
        first.parse().unwrap()..end.parse().unwrap()
    });
    let (mut steps, mut failures) = (String::new(), Vec::new());
    // The lives fence their dead clients, and leave their images in the OSD's memory.
    for part in Vec::from_iter(seeds.clone()).chunks(50) {
        let lab = Lab::own(&["--watch-timeout", "10"]);
        for life in for_each(part, 6, |seed| live(&lab, *seed)) {
            match life.unwrap() {
                Ok(life) => steps += &life,
                Err(failure) => failures.push(failure),
            }
        }
    }
    let count = |text: &str| steps.matches(text).count();
    println!("    seeds {seeds:?}: {} failed, {} runs cut off", failures.len(), count(": cut "));
    for step in RARE_STEPS {
        println!("    {} times{step}", count(step));
    }
    steps
        .lines()
        .filter(|line| line.starts_with("excused"))
        .for_each(|line| println!("    {line}"));
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    steps
}

#[test]
fn what_is_right_without_the_tool_is_right_with_it() {
    let steps = play(1..9);
    for change in DRAWN {
        assert!(steps.contains(&format!("made {change}")), "no life has drawn {change}");
    }
}

#[test]
#[ignore = "takes half an hour of processor time"]
fn in_many_lives_every_change_is_cut_off_at_every_moment() {
    let first = std::env::var("RBD_PREFLIGHT_SEED").map_or(1, |seed| seed.parse().unwrap());
    let steps = play(first..first + 300);
    for change in DRAWN {
        for moment in ["before", "during", "after"] {
            assert!(steps.contains(&format!("cut {moment} {change}")), "never {moment} {change}");
        }
    }
    for step in RARE_STEPS {
        assert!(steps.contains(step), "never{step}");
    }
}
