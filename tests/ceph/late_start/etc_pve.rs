//! Boots and tasks during which `pve-cluster` restarts.

use super::{Boot, container};
use crate::common::node::{Ran, program};
use crate::common::{Lab, executable};
use std::time::Duration;

impl Boot {
    fn stop_pmxcfs(&self) {
        std::fs::rename(self.node.path("/etc/pve"), self.node.path("/pve")).unwrap();
    }

    fn start_pmxcfs(&self) {
        std::fs::rename(self.node.path("/pve"), self.node.path("/etc/pve")).unwrap();
    }
}

/// The service's only check that has to wait for Ceph ends while /etc/pve is away.
#[test]
fn a_failed_start_is_repeated_although_no_check_of_the_late_ceph_has_a_result() {
    let mut boot = Boot::new();
    boot.node.write("/etc/rbd-preflight/config.yaml", "check_deadline: 200\nwatcher_grace: 2\n");
    container(&boot);
    boot.node.lab.pause("all");
    boot.begin_service();
    boot.begin_starts();
    boot.wait_for("the start to fail", |boot| boot.log("startall").contains("TASK OK"));
    std::thread::sleep(Duration::from_secs(10));
    boot.stop_pmxcfs();
    boot.node.lab.resume("all");
    boot.wait_for("the check to fail", |boot| boot.said().contains("pve-cluster"));
    boot.start_pmxcfs();
    boot.await_end();
    assert!(boot.log("vzstart").contains("TASK OK"), "{}", boot.said());
}

#[test]
fn the_guests_own_script_runs_in_every_phase() {
    let boot = Boot::on(Lab::shared());
    let vmid = boot.guest("order=1").to_string();
    let script = "#!/bin/sh\necho \"the script has run in $2\"\n";
    executable(&boot.node.path("/var/lib/vz/snippets/own.sh"), script);
    for phase in ["pre-start", "post-start", "pre-stop", "post-stop"] {
        let words = ["hook", "--earlier", "local:snippets/own.sh", &vmid, phase];
        let hook = boot.command(&program(), &words);
        boot.stop_pmxcfs();
        let ran = std::thread::scope(|scope| {
            let hook = scope.spawn(|| Ran::of(hook));
            std::thread::sleep(Duration::from_secs(2));
            boot.start_pmxcfs();
            hook.join().unwrap()
        });
        let calls = ran.stdout.matches(&format!("the script has run in {phase}")).count();
        assert!(ran.code == 0 && calls == 1, "{phase}: {ran:?}");
    }
}

#[test]
fn only_a_start_waits_for_etc_pve_if_the_guest_has_no_script() {
    let boot = Boot::on(Lab::shared());
    let vmid = boot.guest("order=1").to_string();
    boot.stop_pmxcfs();
    for phase in ["post-start", "pre-stop", "post-stop"] {
        let ran = boot.run(&program(), &["hook", &vmid, phase]);
        assert!(ran.code == 0 && ran.took < Duration::from_secs(15), "{phase}: {ran:?}");
    }
}
