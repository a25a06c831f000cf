//! `start --all --onboot` while Ceph is away: it is a sign of a person, and outlives its terminal.

use super::attended::{COMMAND, LEDGER, delay_of, in_one_line};
use super::login::Login;
use super::{Boot, given_up};
use crate::common::node::program;
use rbd_preflight::journal::deferred_starts::service_runs;
use rbd_preflight::sys::root::Root;
use serde_json::{Value, json};
use std::process::Child;
use std::time::Duration;

/// The end of a test kills the processes that are noted in this directory.
const COMMAND_PID: &str = "/units/command";

impl Boot {
    /// Returns a node that has booted long ago and has lost Ceph, and a guest that is down.
    fn with_stopped_guest() -> (Self, u32) {
        let boot = Self::with_short_checks();
        let vmid = boot.guest("order=1,up=0");
        boot.node.lab.pause("all");
        (boot, vmid)
    }

    fn await_take_over(&self) {
        self.wait_for("the guest to be taken over", |boot| {
            boot.read(LEDGER).contains("\"by_person\":true")
        });
    }

    fn begin_command(&mut self, options: &[&str]) -> Child {
        let words = [&["start", "--all", "--onboot", "--yes"], options].concat();
        self.begin(self.command(&program(), &words), "/command.log");
        let command = self.children.pop().unwrap();
        self.node.write(COMMAND_PID, &command.id().to_string());
        self.await_take_over();
        command
    }

    /// Types the command in a terminal, and answers its question.
    fn type_command(&self) -> Login {
        let login = self.log_in();
        let pid_file = self.node.path(COMMAND_PID);
        std::fs::create_dir_all(self.node.path("/units")).unwrap();
        let (pid_file, program) = (pid_file.display(), program());
        login.press(&format!(
            "(echo $BASHPID >'{pid_file}'; exec '{program}' start --all --onboot)\n"
        ));
        self.wait_for("the question", |_| login.screen().contains("Continue?"));
        login.press("y\n");
        self.await_take_over();
        login
    }

    /// Moves the clock so that the guest's time is over, without ending the process that keeps the
    /// ledger. An edit in the middle of a round is lost, and is then repeated.
    fn pass_time_of(&self, vmid: u32) {
        let is_over = json!({ "ShortUntil": { "secs": 0, "nanos": 0 } });
        self.wait_for("the guest to be left to the person", |boot| {
            let mut ledger: Value = serde_json::from_str(&boot.read(LEDGER)).unwrap();
            let is_waiting = ledger["entries"][vmid.to_string()]["state"]["Waiting"].is_object();
            if is_waiting && *delay_of(&mut ledger, vmid) != is_over {
                *delay_of(&mut ledger, vmid) = is_over.clone();
                boot.node.write("/edited", &ledger.to_string());
                std::fs::rename(boot.node.path("/edited"), boot.node.path(LEDGER)).unwrap();
            }
            !is_waiting
        });
    }

    fn is_served(&self) -> bool {
        service_runs(&Root::new(self.node.path("/")))
    }

    fn assert_waits_for_person(&self, vmid: u32) {
        let check = in_one_line(&self.run(&program(), &["check", &vmid.to_string()]).stdout);
        assert!(check.contains("now waits for a person") && check.contains(COMMAND), "{check}");
    }
}

/// Root may have restored the guest under a new VMID since, even on another cluster.
#[test]
fn a_guest_that_is_still_held_up_after_the_command_is_left_to_the_person_again() {
    for has_service in [false, true] {
        let (mut boot, vmid) =
            if has_service { Boot::with_waiting_guest() } else { Boot::with_stopped_guest() };
        let mut command = boot.begin_command(&[]);
        let said = boot.read("/command.log");
        let warning = format!("left to you if they are still held up in five minutes: {vmid}");
        assert!(said.contains(&warning) && !said.contains("automatic start off"), "{said}");

        boot.pass_time_of(vmid);
        boot.node.lab.resume("all");
        assert_eq!(command.wait().unwrap().code(), Some(124));
        let said = boot.read("/command.log");
        assert!(
            said.contains("`start --all --onboot` was run") && said.contains(COMMAND),
            "{said}"
        );
        boot.wait_for("the work to end", |boot| !boot.is_served());
        assert!(!boot.runs(vmid));
        assert_eq!(boot.subjects(), [format!("guest {vmid} waits for you")]);
    }
}

#[test]
fn a_longer_deadline_comes_with_advice_that_keeps_a_replaced_guest_down() {
    let (mut boot, vmid) = Boot::with_waiting_guest();
    let mut command = boot.begin_command(&["--deadline", "7200"]);
    let said = boot.read("/command.log");
    assert!(said.contains("still held up in 2 hours"), "{said}");
    assert!(said.contains("Turn a guest's automatic start off before you replace it"), "{said}");
    boot.await_rounds(1);
    let check = in_one_line(&boot.run(&program(), &["check", &vmid.to_string()]).stdout);
    assert!(check.contains("unless that takes more than 2 hours"), "{check}");

    let config = std::fs::read_to_string(boot.config_file(vmid)).unwrap();
    boot.node.vm(vmid, &config.replace("onboot: 1", "onboot: 0"));
    boot.node.lab.resume("all");
    assert!(command.wait().unwrap().success() && !boot.runs(vmid), "{}", boot.said());
}

#[test]
fn the_guest_starts_although_the_commands_terminal_was_closed() {
    let (boot, vmid) = Boot::with_stopped_guest();
    drop(boot.type_command());
    boot.node.lab.resume("all");
    boot.wait_for("the command to end", |boot| !boot.is_served());
    assert!(boot.runs(vmid));
}

#[test]
fn root_gets_the_mail_although_the_commands_terminal_was_closed() {
    let (boot, vmid) = Boot::with_stopped_guest();
    drop(boot.type_command());
    boot.pass_time_of(vmid);
    boot.wait_for("the command to end", |boot| !boot.is_served());
    assert_eq!(boot.subjects(), [format!("guest {vmid} waits for you")]);
}

#[test]
fn ctrl_c_says_whether_the_guests_will_still_be_started() {
    let interrupt = |boot: &Boot, answer: &str| {
        let login = boot.type_command();
        login.press("\x03");
        boot.wait_for("the next prompt", |_| login.screen().matches("ready> ").count() == 2);
        assert!(in_one_line(&login.screen()).contains(answer), "{}", login.screen());
    };
    let (boot, vmid) = Boot::with_stopped_guest();
    interrupt(&boot, "the guests that are still waiting will not be started");
    boot.assert_waits_for_person(vmid);

    let (boot, vmid) = Boot::with_waiting_guest();
    interrupt(&boot, "the service still starts the guests");
    boot.recover(&[vmid]);
}

#[test]
fn after_a_killed_command_ha_calls_the_service_but_not_for_the_commands_guests() {
    let mut boot = Boot::with_short_checks();
    boot.node.append("/etc/rbd-preflight/config.yaml", "deadline: 6\n");
    boot.enable_service();
    let (own, other) = (boot.guest("order=1,up=0"), boot.guest("order=1,up=0"));
    // The other guest is still on another node.
    let other_config = std::fs::read_to_string(boot.config_file(other)).unwrap();
    std::fs::remove_file(boot.config_file(other)).unwrap();
    boot.node.write(&format!("/fakes.fail/{own}"), "1\nstart failed: got timeout\n");
    given_up(&mut boot, "vm", own);
    boot.node.vm(7001, "name: restored\n");
    boot.pass_five_minutes(&[own]);
    boot.await_end();

    let mut command = boot.begin_command(&[]);
    command.kill().unwrap();
    command.wait().unwrap();
    boot.assert_waits_for_person(own);
    assert!(!boot.try_of_ha_calls_service(own));

    boot.node.vm(other, &other_config);
    boot.node.append("/etc/pve/ha/resources.cfg", &format!("vm: {other}\n\tstate started\n\n"));
    assert!(boot.try_of_ha_calls_service(other));
    boot.node.lab.resume("all");
    boot.start_by_hand(other);
    boot.begin_service();
    boot.children.rotate_right(1);
    boot.await_end();
    assert!(!boot.runs(own) && !boot.said().contains("handed back"), "{}", boot.said());
}

/// The monitor comes up in the middle of a check, whose time is then over before Ceph's own timeout
/// for the image. That says nothing about the OSD, so Proxmox VE is asked for the start.
#[test]
fn a_check_that_has_only_failed_does_not_call_the_disks_ready() {
    let (mut boot, vmid) = Boot::with_stopped_guest();
    // Ceph gets three quarters of it for the login, and again for the image.
    boot.node.write("/etc/rbd-preflight/config.yaml", "check_deadline: 48\n");
    let mut command = boot.begin_command(&[]);
    // The login has to take between 12 s and 36 s.
    std::thread::sleep(Duration::from_secs(24));
    boot.node.lab.resume("mon");
    boot.wait_for("the check", |boot| boot.read("/command.log").contains("asking Proxmox VE"));
    boot.node.lab.resume("all");
    assert!(command.wait().unwrap().success() && boot.runs(vmid));
    let said = boot.read("/command.log");
    assert!(!said.contains("disks are ready") && said.contains("not known to be ready"), "{said}");
}
