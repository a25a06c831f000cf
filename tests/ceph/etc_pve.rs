//! Outages of /etc/pve at every moment of a run. `src/sys/pmxcfs.rs` has the rule that they test.
//! Each scenario returns the faults that its sweep has found.

mod commands;
mod hook;
mod others;
mod pmxcfs;
mod sweep;

use crate::common::node::{Node, Ran, new_vmid};
use crate::common::{HANG, wait_until};
use std::net::TcpListener;
use std::time::Duration;
use sweep::{Extent, Fault};

/// Settings with which a busy machine causes no timeout, and a second writer is refused at once.
const SETTINGS: &str = "connect_timeout: 60\ncheck_deadline: 60\nwatcher_grace: 1\n";

type Scenario = fn(Extent) -> Vec<String>;

const OF_THE_HOOK: [Scenario; 5] = [
    hook::healthy_guest,
    hook::second_writer,
    hook::own_script,
    hook::script_of_the_first_release,
    hook::mode_report,
];
const OF_THE_SERVICES: [Scenario; 4] =
    [others::watcher, others::metrics, others::rehearsal, others::deferred_starts];

fn assert_no_faults(scenarios: &[Scenario], extent: Extent) {
    let faults = Vec::from_iter(scenarios.iter().flat_map(|scenario| scenario(extent)));
    assert!(faults.is_empty(), "{}", faults.join("\n\n"));
}

/// Fails with the fault `what`, unless all is right.
fn require(is_right: bool, what: &'static str, output: &str) -> Result<(), Fault> {
    if is_right { Ok(()) } else { Err(Fault { what, output: output.to_owned() }) }
}

#[test]
fn a_brief_outage_changes_no_answer_of_the_hook() {
    assert_no_faults(&OF_THE_HOOK, Extent::Sample);
}

#[test]
fn a_second_writer_that_an_interrupted_survey_has_seen_stops_the_start() {
    assert_no_faults(&[hook::second_writer], Extent::LongFrom(hook::READ_AFTER_THE_IMAGES));
}

#[test]
fn a_brief_outage_leaves_no_features_off() {
    assert_no_faults(&[others::feature_reset], Extent::Sample);
}

#[test]
fn a_brief_outage_makes_no_service_report_or_store_something_false() {
    assert_no_faults(&OF_THE_SERVICES, Extent::Sample);
}

/// Is given a VMID, and returns the argument of `check` that selects the guest.
type Selection = fn(u32) -> String;

const ONE_AND_ALL: [Selection; 2] = [|vmid| vmid.to_string(), |_| "--all".to_owned()];

/// Runs `check --deadline 10` against a silent monitor, and calls `outage` once it has connected.
fn interrupted_check(vmid: u32, guests: Selection, outage: fn(&Node)) -> Ran {
    let node = Node::new();
    let monitor = TcpListener::bind("127.0.0.1:0").unwrap();
    monitor.set_nonblocking(true).unwrap();
    node.write("/etc/rbd-preflight/config.yaml", SETTINGS);
    node.storage("silent", &format!("monhost {}; pool rbd", monitor.local_addr().unwrap()));
    node.vm(vmid, &format!("scsi0: silent:vm-{vmid}-disk-0\n"));
    node.write("/etc/pve/.version", "\"starttime\": 100,\n");
    std::thread::scope(|scope| {
        let check = scope.spawn(|| node.run(["check", &guests(vmid), "--deadline", "10"]));
        wait_until("the check to connect", HANG, || monitor.accept().is_ok());
        outage(&node);
        check.join().unwrap()
    })
}

#[test]
fn a_check_that_reads_again_does_not_begin_its_deadline_anew() {
    let restart = |node: &Node| node.write("/etc/pve/.version", "\"starttime\": 101,\n");
    for guests in ONE_AND_ALL {
        let mut times = (0..3).map(|_| {
            let vmid = new_vmid();
            let ran = interrupted_check(vmid, guests, restart);
            assert!(ran.stdout.contains(&vmid.to_string()), "{ran:?}");
            ran.took
        });
        assert!(times.any(|took| took < Duration::from_secs(16)), "{}", guests(0));
    }
}

#[test]
fn a_check_does_not_wait_for_etc_pve_past_its_deadline() {
    let crash = |node: &Node| {
        let version = node.path("/etc/pve/.version");
        std::fs::remove_file(&version).unwrap();
        std::fs::create_dir(&version).unwrap();
    };
    for guests in ONE_AND_ALL {
        let mut times = (0..3).map(|_| {
            let ran = interrupted_check(new_vmid(), guests, crash);
            assert!(ran.code == 1 && ran.stderr.contains("pve-cluster"), "{ran:?}");
            ran.took
        });
        assert!(times.any(|took| took < Duration::from_secs(16)), "{}", guests(0));
    }
}

#[test]
#[ignore = "takes 20 to 30 minutes"]
fn no_outage_at_any_access_breaks_the_rule() {
    let all = [&OF_THE_HOOK[..], &[others::feature_reset], &OF_THE_SERVICES].concat();
    assert_no_faults(&all, Extent::Whole);
}
