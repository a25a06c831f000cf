//! A real QEMU on a node whose packets to and from Ceph are dropped for minutes.

use super::Guest;
use crate::advice::paste;
use crate::common::guest::USUAL;
use crate::common::link::{beside_ceph, run_behind_link};
use crate::common::node::{codes, finding};
use crate::common::{HANG, Lab, succeed, wait_until};
use crate::watch::Watcher;
use std::process::Command;
use std::time::{Duration, Instant};

/// After this long, TCP retransmits only every 100 to 120 s.
const OUTAGE: Duration = Duration::from_secs(145);
const ADVISED_WAIT: Duration = Duration::from_mins(5);
const ADVICE: &str = "until Ceph has been reachable for five minutes";

/// Runs `ip rule` at both ends of the link.
fn rule(lab: &Lab, words: &str) {
    let mut ip = Command::new("ip");
    ip.arg("rule").args(words.split(' '));
    succeed(&mut beside_ceph(lab, &ip));
    succeed(&mut ip);
}

/// Returns the rules that drop the packets of the connections that the node has now.
fn rules_for_connections() -> Vec<String> {
    let mut rules = Vec::new();
    for line in succeed(Command::new("ss").args(["-Htn", "state", "established"])).lines() {
        let (_, port) = line.split_whitespace().nth(2).unwrap().rsplit_once(':').unwrap();
        for end in ["sport", "dport"] {
            rules.push(format!("pref 20 iif slow0 ipproto 6 {end} {port} blackhole"));
        }
    }
    rules.sort();
    rules.dedup();
    rules
}

#[test]
#[ignore = "nightly: tests/run slow"]
fn a_guest_is_given_time_to_reconnect_after_dropped_packets() {
    run_behind_link("a_guest_is_given_time_to_reconnect", &["0"], follow_the_advice);
}

fn follow_the_advice() {
    let guest = Guest::start(1, USUAL);
    let (node, vmid, lab) = (&guest.node, guest.vmid, &guest.node.lab);
    let of_qemu = rules_for_connections();
    let watcher = Watcher::with(node, "2", &[]);

    // Packets are dropped where they arrive, so the sender gets no error. For that, the rule has to
    // come before the one that delivers them.
    rule(lab, "add pref 100 lookup local");
    rule(lab, "del pref 0");
    rule(lab, "add pref 10 iif slow0 blackhole");
    let end = Instant::now() + OUTAGE;
    let during = node.run(["check", &vmid.to_string()]).stdout;
    std::thread::sleep(end.saturating_duration_since(Instant::now()));

    // QEMU's next retransmission normally comes a minute later. On a busy machine, it must not get
    // through before everything has been asked.
    for words in &of_qemu {
        rule(lab, &format!("add {words}"));
    }
    rule(lab, "del pref 10");
    wait_until("the watches to count as lost", HANG, || node.check(vmid)["verdict"] == "refused");
    let report = node.check(vmid);
    let dead = finding(&report, "disk-dead");
    assert!(dead["remedy"]["text"].as_str().unwrap().contains(ADVICE), "{dead:#}");
    assert_eq!(dead["severity"], "unsafe");
    let told = node.run(["check", &vmid.to_string()]);
    assert_eq!(told.code, 4, "{told:?}");
    for text in [told.stdout, guest.assert_refused(ADVICE)] {
        for words in ["without a lock", "is dead", "qm stop"] {
            assert!(!text.contains(words), "{text}");
        }
    }
    watcher.tells("watch-lost", 2);
    for words in &of_qemu {
        rule(lab, &format!("del {words}"));
    }

    wait_until("the guest to reconnect", ADVISED_WAIT, || {
        !codes(&node.check(vmid)).contains(&"disk-dead".to_owned())
    });
    guest.writes_on();
    node.assert_healthy(vmid);
    watcher.tells("watch-lost", 4);
    assert!(watcher.told("disk-dead").is_empty());

    assert!(during.lines().next().unwrap().contains("does not answer this node"), "{during}");
    for command in ["ip -br link", "ip route"] {
        assert!(during.contains(&format!("`{command}`")), "{during}");
        assert!(paste(node, command).stdout.contains("slow0"), "{command}");
    }
    guest.assert_whole();
}
