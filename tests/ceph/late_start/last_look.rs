//! A script's yes does not outlast the start of another guest that has the same disk.

use super::Boot;
use crate::ceph_facts::example;
use crate::common::node::{new_vmid, program};
use crate::common::{Lab, executable};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::time::Duration;

/// Refuses a start while the other guest in the file `pair` is running.
const TAKES_TURNS: &str = r#"for other in $(cat pair); do
    if [ $2 = pre-start -a $other != $1 ] && qm status $other | grep -q running; then exit 1; fi
done
"#;

impl Boot {
    /// Creates a VM on Ceph and a local one that have one script and one passed-through disk.
    fn pair(&self, options: &str) -> (u32, u32) {
        self.node.write("/etc/rbd-preflight/config.yaml", "connect_timeout: 60\n");
        let (first, second) = (self.guest_with_script("order=1,up=0", TAKES_TURNS), new_vmid());
        self.add_line(first, &format!("scsi1: {}{options}", self.plug_in("sdb")));
        self.node.vm(second, &format!("scsi1: /dev/sdb{options}\n"));
        self.set_hookscript(second, Some(&format!("local:snippets/{first}.sh")));
        self.node.write("/pair", &format!("{first} {second}"));
        (first, second)
    }

    fn begin_start(&mut self, vmid: u32) {
        self.begin(self.command("qm", &["start", &vmid.to_string()]), &format!("/{vmid}.log"));
    }

    /// Waits until the guest's script has agreed, and its answer is no longer fresh.
    fn await_stale_answer(&self, vmid: u32) {
        let record = self.node.path(&format!("/run/rbd-preflight/pre-start,{vmid}"));
        self.wait_for("the script to agree", |_| record.exists());
        std::thread::sleep(Duration::from_millis(2100));
    }

    /// Waits for the end of the guest's start, and returns its log.
    fn await_start(&self, vmid: u32) -> String {
        let log = |boot: &Self| {
            let mut logs = boot.logs("qmstart").into_iter();
            logs.rfind(|(name, _)| name.ends_with(&format!(":{vmid}"))).unwrap().1
        };
        self.wait_for("the start to end", |boot| log(boot).contains("\nTASK "));
        log(self)
    }

    fn assert_refused_for(&self, vmid: u32, other: u32) {
        let log = self.await_start(vmid);
        assert!(!self.runs(vmid) && self.runs(other), "{log}");
        assert!(log.contains(&format!("start refused: guest {other} writes to one of")), "{log}");
        assert!(log.contains("a new start asks that script again"), "{log}");
        assert!(log.contains("`shared_disks`") && !log.contains("shared=1"), "{log}");
        assert!(log.ends_with("exit code 4\n") && !log.contains("continuing"), "{log}");
    }
}

#[test]
fn a_start_that_has_waited_for_ceph_gives_way_to_a_guest_with_its_disk() {
    for starter in ["a person", "HA", "the boot"] {
        let mut boot = Boot::new();
        // To Proxmox VE, this means that every node has the disk.
        let (first, second) = boot.pair(",shared=1");
        boot.node.lab.pause("all");
        match starter {
            "a person" => boot.begin_start(first),
            "HA" => {
                boot.node.write("/etc/pve/ha/resources.cfg", &format!("vm: {first}\n\n"));
                boot.run("ha-manager", &["set", &format!("vm:{first}"), "--state", "started"]);
            }
            _ => boot.begin_starts(),
        }
        boot.await_stale_answer(first);
        boot.start_by_hand(second);
        boot.node.lab.resume("all");
        boot.assert_refused_for(first, second);
    }
}

#[test]
fn of_two_hooks_that_wait_only_the_earlier_one_refuses() {
    let mut boot = Boot::new();
    let (first, _) = boot.pair("");
    let second = boot.guest_with_script("order=1,up=0", TAKES_TURNS);
    boot.add_line(second, "scsi1: /dev/sdb\nonboot: 0");
    boot.node.write("/pair", &format!("{first} {second}"));
    boot.node.lab.pause("all");
    for vmid in [first, second] {
        boot.begin_start(vmid);
        boot.await_stale_answer(vmid);
    }
    boot.node.lab.resume("all");
    assert!(boot.await_start(second).ends_with("TASK OK\n"));
    boot.assert_refused_for(first, second);
}

#[test]
fn a_start_goes_on_beside_a_guest_that_shares_its_disk_on_purpose() {
    let mut boot = Boot::new();
    let (first, second) = boot.pair("");
    let settings = format!("guests: {{{first}: {{shared_disks: [scsi1]}}}}\n");
    boot.node.append("/etc/rbd-preflight/config.yaml", &settings);
    boot.node.lab.pause("all");
    boot.begin_start(first);
    boot.await_stale_answer(first);
    boot.start_by_hand(second);
    boot.node.lab.resume("all");
    let log = boot.await_start(first);
    assert!(boot.runs(first), "{log}");
}

/// The script of the second guest sees the first one stopped, because its hook waits for Ceph.
#[test]
fn of_two_guests_that_take_turns_and_start_at_boot_only_one_runs() {
    let mut boot = Boot::new();
    let (first, second) = boot.pair("");
    boot.node.append("/etc/rbd-preflight/config.yaml", "watcher_grace: 2\n");
    boot.add_line(first, "startup: order=1,up=1");
    boot.add_line(second, "onboot: 1\nstartup: order=1,up=0");
    boot.node.lab.pause("all");
    boot.begin_service();
    boot.begin_starts();
    boot.await_stale_answer(first);
    boot.wait_for("the second guest to run", |boot| boot.runs(second));
    boot.node.lab.resume("all");
    boot.await_end();
    let log = boot.log("qmstart");
    assert!(!boot.runs(first) && log.contains("late-start.service repeats this start"), "{log}");
    assert!(boot.pre_starts(first) > 1 && boot.mails().contains("its start keeps failing"));
}

#[test]
fn a_refused_start_of_the_boot_is_repeated_and_works_once_the_other_guest_has_stopped() {
    let mut boot = Boot::new();
    let (first, second) = boot.pair("");
    // The service has seen a healthy Ceph, so only the hook can tell it about this guest.
    boot.begin_service();
    boot.await_rounds(1);
    let script = format!("/var/lib/vz/snippets/{first}.sh");
    let hold = format!("while [ $1 = {first} -a -e hold ]; do sleep 0.1; done\n");
    boot.node.append(&script, &hold);
    boot.node.write("/hold", "");
    boot.begin_starts();
    boot.wait_for("the script to run", |boot| boot.pre_starts(first) == 1);
    let service = Pid::from_raw(boot.children[0].id().cast_signed());
    kill(service, Signal::SIGSTOP).unwrap();
    boot.node.lab.pause("all");
    std::fs::remove_file(boot.node.path("/hold")).unwrap();
    boot.await_stale_answer(first);
    boot.start_by_hand(second);
    boot.node.lab.resume("all");
    boot.assert_refused_for(first, second);
    boot.run("qm", &["stop", &second.to_string()]);
    kill(service, Signal::SIGCONT).unwrap();
    boot.await_end();
    assert!(boot.runs(first) && boot.pre_starts(first) == 2, "{}", boot.said());
}

#[test]
fn a_helper_that_the_script_has_shut_down_again_is_no_reason() {
    let mut boot = Boot::new();
    boot.node.write("/etc/rbd-preflight/config.yaml", "connect_timeout: 60\n");
    let helper = new_vmid();
    boot.node.vm(helper, &format!("scsi1: {}\n", boot.plug_in("sdb")));
    // A task's time is rounded down, and must still be after the script's.
    let script =
        format!("[ $2 != pre-start ] || {{ sleep 0.1; qm start {helper}; qm stop {helper}; }}\n");
    let vmid = boot.guest_with_script("order=1,up=0", &script);
    boot.add_line(vmid, "scsi1: /dev/sdb");
    boot.node.lab.pause("all");
    boot.begin_start(vmid);
    boot.await_stale_answer(vmid);
    boot.node.lab.resume("all");
    let log = boot.await_start(vmid);
    assert!(boot.runs(vmid) && boot.started().contains(&helper), "{log}");
}

#[test]
fn a_look_that_fails_says_so_and_refuses_nothing() {
    let mut boot = Boot::new();
    let (first, _) = boot.pair("");
    boot.node.lab.pause("all");
    boot.begin_start(first);
    boot.await_stale_answer(first);
    boot.node.write("/run/rbd-preflight/late-start-ledger.json", "no JSON");
    boot.node.lab.resume("all");
    let log = boot.await_start(first);
    assert!(boot.runs(first) && log.contains("it is not known whether a guest with"), "{log}");
}

/// The first try of `start` fails, and the other guest is started before the second one.
#[test]
fn a_try_that_skips_the_script_gives_way_to_a_guest_that_was_started_since_it_ran() {
    let boot = Boot::on(Lab::shared());
    let (first, second) = boot.pair("");
    let qemu = format!("#!/bin/sh\nqm start {second}\necho 'kvm: try again' >&2\nexit 1\n");
    executable(&boot.node.path(&format!("/fakes.qemu/{first}")), &qemu);
    let ran = boot.run(&program(), &["start", &first.to_string(), "--yes", "--tries", "3"]);
    let logs = boot.log("qmstart");
    assert!(ran.code != 0 && logs.matches("kvm: try again").count() == 1, "{ran:?}\n{logs}");
    assert!(logs.contains(&format!("start refused: guest {second} writes")), "{logs}");
}

/// The hook hangs, so its watchdog decides on the start.
#[test]
fn a_start_that_could_not_be_checked_gives_way_too() {
    let mut boot = Boot::on(Lab::shared());
    let (first, second) = boot.pair("");
    boot.node.write("/etc/rbd-preflight/config.yaml", "deadline: 30\n");
    let library = example("libfault_after_line.so");
    let fault = "RBD_PREFLIGHT_LOG=info FAULT=stuck FAULT_AFTER='the hook has 30 s'";
    let exports = format!("\nexport LD_PRELOAD={} {fault}\n", library.display());
    let snippet = format!("/var/lib/vz/snippets/rbd-preflight+local+{first}.sh");
    boot.node.write(&snippet, &boot.read(&snippet).replacen('\n', &exports, 1));
    boot.begin_start(first);
    boot.await_stale_answer(first);
    boot.start_by_hand(second);
    boot.assert_refused_for(first, second);
    assert!(boot.log("qmstart").contains("gave up after"), "{}", boot.log("qmstart"));
}
