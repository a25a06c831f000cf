//! After five minutes, a guest is left to a person who has stepped in, and only to such a person.

use super::{Boot, given_up};
use crate::common::node::{new_vmid, program};
use serde_json::{Value, json};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::time::{SystemTime, UNIX_EPOCH};

pub const LEDGER: &str = "/run/rbd-preflight/late-start-ledger.json";
const CLUSTER_LOG: &str = "/etc/pve/.clusterlog";
pub const COMMAND: &str =
    "When Ceph is back, run `rbd-preflight start --all --onboot` on each node";

pub fn in_one_line(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Returns for how long a waiting guest has been held up.
pub fn delay_of(ledger: &mut Value, vmid: u32) -> &mut Value {
    let waiting = &mut ledger["entries"][vmid.to_string()]["state"]["Waiting"];
    assert!(waiting.is_object(), "guest {vmid} does not wait");
    &mut waiting["delay"]
}

impl Boot {
    /// A node whose service looks around every few seconds, although Ceph does not answer.
    pub(super) fn with_short_checks() -> Self {
        let boot = Self::new();
        boot.node.append("/etc/rbd-preflight/config.yaml", "check_deadline: 4\n");
        boot
    }

    /// Restarts the service with an edited ledger.
    fn edit_ledger(&mut self, edit: impl FnOnce(&mut Value)) {
        let mut service = self.children.remove(0);
        service.kill().unwrap();
        service.wait().unwrap();
        let mut ledger = serde_json::from_str(&self.read(LEDGER)).unwrap();
        edit(&mut ledger);
        self.node.write(LEDGER, &ledger.to_string());
        self.begin_service();
        self.children.rotate_right(1);
    }

    /// Moves the clock for these waiting guests, so that their five minutes are over.
    pub(super) fn pass_five_minutes(&mut self, guests: &[u32]) {
        self.edit_ledger(|ledger| {
            for vmid in guests {
                *delay_of(ledger, *vmid) = json!({ "ShortUntil": { "secs": 0, "nanos": 0 } });
            }
        });
    }

    /// Moves the clock for these waiting guests.
    fn pass_minutes(&mut self, minutes: u64, guests: &[u32]) {
        self.edit_ledger(|ledger| {
            for vmid in guests {
                let end = &mut delay_of(ledger, *vmid)["ShortUntil"]["secs"];
                *end = end.as_u64().unwrap().saturating_sub(60 * minutes).into();
            }
        });
    }

    /// Writes a cluster log with these tags, users and messages, which are so many seconds old.
    /// Like pmxcfs, it escapes no backslash.
    fn write_cluster_log(&self, entries: &[(u64, &str, &str, &str)]) {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
        let line = |(age, tag, user, message): &(u64, &str, &str, &str)| {
            let time = now - age;
            format!(
                "{{\"uid\": 1, \"time\": {time}, \"pri\": 6, \"tag\": \"{tag}\", \"pid\": 9, \
                    \"node\": \"pve2\", \"user\": \"{user}\", \"msg\": \"{message}\"}}"
            )
        };
        let lines = Vec::from_iter(entries.iter().map(line)).join(",\n");
        self.node.write(CLUSTER_LOG, &format!("{{\n\"data\": [\n{lines}\n]\n}}\n"));
    }

    /// Runs the mail's command while Ceph is away, resumes Ceph, and returns the command's output.
    fn start_all_and_recover(&mut self, guests: &[u32]) -> String {
        let command = self.command(&program(), &["start", "--all", "--onboot", "--yes"]);
        self.begin(command, "/command.log");
        let mut command = self.children.pop().unwrap();
        self.wait_for("the guests to be taken over", |boot| {
            boot.read(LEDGER).matches("\"by_person\":true").count() == guests.len()
        });
        self.await_rounds(1);
        self.node.lab.resume("all");
        self.wait_for("the command to end", |_| command.try_wait().unwrap().is_some());
        let said = self.read("/command.log");
        assert!(command.wait().unwrap().success(), "{said}");
        assert!(guests.iter().all(|vmid| self.runs(*vmid)), "{said}");
        said
    }

    /// Asserts that the service ends without starting the guest, and that people are told the sign.
    fn assert_left_to_person(&mut self, vmid: u32, sign: &str) {
        self.pass_five_minutes(&[vmid]);
        self.node.lab.resume("all");
        self.await_end();
        assert!(!self.started().contains(&vmid), "{}", self.said());
        let line = format!(
            "Guest {vmid} now waits for a person. It was held up for more than five minutes, and \
                somebody has stepped in: {sign}"
        );
        let check = self.run(&program(), &["check", &vmid.to_string()]).stdout;
        for text in [self.mails(), in_one_line(&self.check_all()), in_one_line(&check)] {
            assert!(text.contains(&line) && text.contains(COMMAND), "{line}\n{text}");
        }
    }

    pub(super) fn enable_service(&self) {
        let unit = "/etc/systemd/system/multi-user.target.wants/rbd-preflight-late-start.service";
        self.node.write(unit, "");
    }

    /// Lets HA make a start that times out, and returns whether its hook has called the service.
    pub(super) fn try_of_ha_calls_service(&self, vmid: u32) -> bool {
        let calls = || self.read("/fakes.log").matches("systemctl start --no-block").count();
        let before = calls();
        self.node.write(&format!("/fakes.fail/{vmid}"), "1\nstart failed: got timeout\n");
        let mut start = self.command("qm", &["start", &vmid.to_string()]);
        assert!(!start.env("FAKE_HA", "1").output().unwrap().status.success());
        calls() > before
    }

    /// Lets HA give the guest up in a later outage, and starts the service, as the hook has asked.
    fn call_service_by_ha(&mut self, vmid: u32) {
        self.enable_service();
        self.node.write("/etc/pve/ha/resources.cfg", &format!("vm: {vmid}\n\tstate started\n\n"));
        self.node.write(&format!("/fakes.fail/{vmid}"), "1\nstart failed: got timeout\n");
        self.run("ha-manager", &["set", &format!("vm:{vmid}"), "--state", "started"]);
        self.wait_for("HA to give up", |boot| {
            boot.run("ha-manager", &["status"]).stdout.contains("error")
        });
        assert!(self.read("/fakes.log").contains("systemctl start --no-block"));
        self.begin(self.service(), "/service.log");
        self.children.rotate_right(1);
        self.wait_for("the service to notice", Boot::is_awaited);
    }

    /// Returns the subjects of root's mails.
    pub(super) fn subjects(&self) -> Vec<String> {
        let mails = self.read("/mails");
        mails.lines().filter_map(|it| it.strip_prefix("Subject: pve1: ")).map(Into::into).collect()
    }

    /// Boots without Ceph, and returns a waiting VM that has the node's disk /dev/sdb too.
    pub(super) fn with_waiting_guest() -> (Self, u32) {
        let mut boot = Self::with_short_checks();
        let vmid = boot.guest("order=1,up=0");
        boot.add_line(vmid, &format!("scsi1: {}", boot.plug_in("sdb")));
        boot.node.vm(7001, "name: spare\n");
        boot.node.write("/etc/pve/nodes/pve2/lxc/7002.conf", "dev1: /dev/ttyUSB0\n");
        boot.miss_ceph(&[vmid], &[]);
        (boot, vmid)
    }
}

/// The tool cannot see what is done there: an LVM volume is mounted, or a ZFS pool is imported.
#[test]
fn a_terminal_leaves_a_late_guest_to_its_user() {
    let (mut boot, vmid) = Boot::with_waiting_guest();
    let (idle, login) = (boot.log_in(), boot.step_in());
    boot.assert_left_to_person(
        vmid,
        &format!("a key was pressed in the terminal {}", login.terminal),
    );
    for screen in [boot.await_screen(&idle), boot.await_screen(&login)] {
        assert!(screen.contains("\nMessage from rbd-preflight on pve1:\r"), "{screen}");
        assert!(in_one_line(&screen).contains(COMMAND), "{screen}");
    }

    boot.node.lab.pause("all");
    boot.start_all_and_recover(&[vmid]);
}

/// That is how tmux from a crontab looks, a console that logs itself in, or a play of Ansible.
#[test]
fn terminals_in_which_nobody_types_keep_no_guest_down() {
    let (mut boot, vmid) = Boot::with_waiting_guest();
    // The answer to a program's question about the terminal, and a program that keeps printing.
    let idle = boot.log_in();
    idle.press("# \x1b[?1;2c\n");
    let busy = boot.log_in();
    busy.press("while sleep 1; do date; done\n");
    busy.grow_old();
    boot.await_rounds(1);
    drop(idle);
    let next = boot.log_in();
    next.press("true\n");
    next.grow_old();
    boot.pass_five_minutes(&[vmid]);
    boot.await_rounds(2);
    boot.recover(&[vmid]);
}

/// A container's console stays under dtach when its window is closed.
#[test]
fn a_terminal_that_was_used_before_a_later_outage_keeps_no_guest_down() {
    let mut boot = Boot::with_short_checks();
    boot.node.append("/etc/rbd-preflight/config.yaml", "deadline: 6\n");
    boot.begin_service();
    boot.begin_starts();
    boot.await_end();
    let vmid = boot.guest("order=1,up=0");
    let _console = boot.step_in();
    boot.node.lab.pause("all");
    boot.call_service_by_ha(vmid);
    boot.pass_five_minutes(&[vmid]);
    boot.await_rounds(1);
    boot.recover(&[vmid]);
}

#[test]
fn input_counts_although_its_terminal_is_closed_before_the_node_has_quorum() {
    let mut boot = Boot::with_short_checks();
    let vmid = boot.guest("order=1,up=0");
    let local = boot.node.path("/etc/pve/local");
    let target = std::fs::read_link(&local).unwrap();
    std::fs::remove_file(&local).unwrap();
    std::fs::create_dir(&local).unwrap();
    std::fs::set_permissions(&local, std::fs::Permissions::from_mode(0o555)).unwrap();
    boot.node.lab.pause("all");
    boot.begin_service();
    let login = boot.step_in();
    boot.wait_for("the service to look", |boot| boot.read(LEDGER).contains("\"Terminal\""));
    drop(login);
    std::fs::remove_dir(&local).unwrap();
    symlink(target, &local).unwrap();
    boot.begin_starts();
    boot.wait_for("the service to notice", Boot::is_awaited);
    boot.assert_left_to_person(vmid, "a key was pressed in the terminal");
}

#[test]
fn the_notice_neither_controls_a_terminal_nor_waits_for_a_paused_one() {
    let (mut boot, vmid) = Boot::with_waiting_guest();
    let (paused, open) = (boot.log_in(), boot.log_in());
    paused.press("\x13");
    boot.write_cluster_log(&[(0, "pvedaemon", "a\x1b[2Jb@pve", "starting task UPID:pve2:1:x")]);
    boot.pass_five_minutes(&[vmid]);
    boot.await_end();
    assert_eq!(boot.subjects(), [format!("guest {vmid} waits for you")]);
    let screen = boot.await_screen(&open);
    assert!(screen.contains("b@pve") && !screen.contains('\x1b'), "{screen:?}");
    assert!(!paused.screen().contains("Message from"));
}

#[test]
fn a_corrected_path_of_a_containers_device_keeps_no_guest_down() {
    let (mut boot, vmid) = Boot::with_waiting_guest();
    boot.node.write("/etc/pve/nodes/pve2/lxc/7002.conf", "dev1: /dev/ttyUSB1\n");
    boot.pass_five_minutes(&[vmid]);
    boot.await_rounds(1);
    boot.recover(&[vmid]);
}

#[test]
fn notes_that_end_in_a_backslash_keep_no_guest_down() {
    let (mut boot, vmid) = Boot::with_waiting_guest();
    boot.write_cluster_log(&[
        (0, "qm", "root@pam", r"update VM 7001: -description C:\"),
        (0, "pvedaemon", "root@pam", r"update VM 7001: -description \u4e2d\u6587\"),
    ]);
    boot.pass_five_minutes(&[vmid]);
    boot.await_rounds(1);
    assert!(!boot.said().contains(CLUSTER_LOG), "{}", boot.said());
    boot.recover(&[vmid]);
}

/// The guests' five minutes end one after the other, as their turns came.
#[test]
fn the_person_gets_one_mail_at_once_and_one_at_the_end() {
    let mut boot = Boot::with_short_checks();
    let guests = ["order=1,up=0", "order=2,up=0", "order=3,up=0"].map(|it| boot.guest(it));
    boot.miss_ceph(&guests, &[]);
    let login = boot.step_in();
    boot.await_rounds(1);
    for vmid in guests {
        boot.edit_ledger(|ledger| {
            let long_ago = json!({ "secs": 0, "nanos": 0 });
            *delay_of(ledger, vmid) = json!({ "ShortUntil": long_ago });
            ledger["waiting_since"] = long_ago;
        });
        // The log's line comes before the mail, which the next restart must not cut short.
        boot.wait_for("the guest to be reported", |boot| {
            let ledger: Value = serde_json::from_str(&boot.read(LEDGER)).unwrap();
            ledger["entries"][vmid.to_string()]["state"]["Closed"]["is_reported"] == true
        });
    }
    boot.await_end();
    let (subjects, mails) = (boot.subjects(), boot.mails());
    let first = format!("guest {} waits for you", guests[0]);
    assert_eq!(subjects, [first.as_str(), "3 guests wait for you"], "{mails}");
    assert!(!mails.contains("will be started automatically"), "{mails}");
    assert_eq!(boot.await_screen(&login).matches("Message from").count(), 2);
}

#[test]
fn a_guest_with_a_longer_time_comes_back_although_somebody_has_stepped_in() {
    let mut boot = Boot::with_short_checks();
    let [usual, patient, late] = [(); 3].map(|()| boot.guest("order=1,up=0"));
    let settings = format!(
        "guests:\n  {patient}: {{leave_to_person_after: 30m}}\n  \
            {late}: {{leave_to_person_after: 6m}}\n"
    );
    boot.node.append("/etc/rbd-preflight/config.yaml", &settings);
    boot.miss_ceph(&[usual, patient, late], &[]);
    assert!(boot.log("qmstart").contains("unless that takes more than 30 minutes and somebody"));
    let _login = boot.step_in();
    boot.pass_minutes(7, &[usual, patient, late]);
    boot.wait_for("the mail", |boot| boot.mails().contains(COMMAND));
    boot.recover(&[patient]);
    boot.await_end();
    let mails = boot.mails();
    assert!(mails.contains("held up for more than 6 minutes"), "{mails}");
    assert!(mails.contains("once it has been held up for 30 minutes"), "{mails}");
    assert_eq!(boot.subjects().last().unwrap(), "2 guests wait for you");
}

#[test]
fn a_sign_outlasts_the_service_for_a_guest_that_ha_moves_here() {
    let (mut boot, vmid) = Boot::with_waiting_guest();
    boot.node.append("/etc/rbd-preflight/config.yaml", "deadline: 6\n");
    boot.node.vm(7003, "name: restored\n");
    boot.pass_five_minutes(&[vmid]);
    boot.await_end();

    boot.node.lab.resume("all");
    let original = boot.guest("order=1,up=0");
    boot.node.lab.pause("all");
    boot.call_service_by_ha(original);
    boot.pass_five_minutes(&[original]);
    boot.node.lab.resume("all");
    boot.await_end();
    let line = format!("guest {original} stays down: it was held up for more than five minutes");
    assert!(boot.said().contains(&line) && !boot.runs(original), "{}", boot.said());
}

#[test]
fn a_task_of_the_web_interface_counts_after_the_log_has_lost_it() {
    let (mut boot, vmid) = Boot::with_waiting_guest();
    boot.write_cluster_log(&[(0, "pvedaemon", "root@pam", "starting task UPID:pve2:1:vncshell")]);
    boot.await_rounds(2);
    boot.write_cluster_log(&[]);
    boot.assert_left_to_person(vmid, "root@pam began a task on pve2 through the web interface");
}

#[test]
fn a_guest_stays_down_whose_partition_was_given_to_another_vm() {
    let (mut boot, vmid) = Boot::with_waiting_guest();
    boot.add_line(7001, "scsi1: /dev/sdb1");
    boot.start_by_hand(7001);
    boot.assert_left_to_person(vmid, "guest 7001 has a new drive, scsi1");
}

#[test]
fn a_guest_stays_down_whose_disk_was_given_to_a_container_as_a_device() {
    let (mut boot, vmid) = Boot::with_waiting_guest();
    boot.node.append("/etc/pve/nodes/pve2/lxc/7002.conf", "dev0: /dev/sdb\n");
    boot.assert_left_to_person(vmid, "guest 7002 has a new drive, dev0");
}

#[test]
fn a_guest_stays_down_whose_backup_was_restored_under_a_new_vmid() {
    let (mut boot, vmid) = Boot::with_waiting_guest();
    let copy = new_vmid();
    boot.node.vm(copy, "name: restored\n");
    boot.start_by_hand(copy);
    boot.assert_left_to_person(vmid, &format!("guest {copy} is new"));
}

#[test]
fn a_watched_boot_brings_its_guests_back_in_the_first_five_minutes() {
    let (boot, vmid) = Boot::with_waiting_guest();
    let login = boot.step_in();
    boot.await_rounds(2);
    boot.recover(&[vmid]);
    assert!(boot.mails().is_empty() && !boot.await_screen(&login).contains("Message from"));
}

#[test]
fn what_programs_do_in_a_long_outage_keeps_no_guest_down() {
    let mut boot = Boot::with_short_checks();
    let vmid = boot.guest_with_script("order=1,up=0", "");
    let [by_cron, in_backup, migrated] = [(); 3].map(|()| new_vmid());
    let script = format!("hookscript: local:snippets/{vmid}.sh\n");
    boot.node.vm(by_cron, &script);
    boot.node.vm(in_backup, "scsi0: local:1/vm-1-disk-0.raw\n");
    boot.node.vm(migrated, "scsi0: local:2/vm-2-disk-1.raw\n");
    boot.miss_ceph(&[vmid], &[vmid]);

    boot.start_by_hand(by_cron);
    boot.begin_backup(in_backup);
    boot.add_line(in_backup, "[special:fleecing]\nfleecing-images: local:1/vm-1-fleece-0.raw");
    boot.add_line(by_cron, "tags: a\n[hourly]\nscsi0: local:3/vm-3-disk-0.raw");
    std::fs::remove_file(boot.config_file(migrated)).unwrap();
    let on_other_node = format!("/etc/pve/nodes/pve2/qemu-server/{migrated}.conf");
    boot.node.write(&on_other_node, "scsi0: local:2/vm-2-disk-0.raw\n");
    boot.node.write("/proc/70/stat", "70 (sh) S 1 70 70 0 70 0\n");
    boot.node.write("/proc/70/loginuid", "0");
    boot.write_cluster_log(&[
        (0, "pvedaemon", "monitor@pve", "successful auth for user 'monitor@pve'"),
        (0, "pvedaemon", "backup@pve!job", "starting task UPID:pve2:1:vzdump"),
        (0, "qm", "root@pam", "starting task UPID:pve2:2:qmstart"),
        (0, "pve-ha-lrm", "root@pam", "starting task UPID:pve2:3:qmstart"),
        (3600, "pvedaemon", "root@pam", "starting task UPID:pve2:4:vncshell"),
    ]);
    boot.pass_five_minutes(&[vmid]);
    boot.await_rounds(2);
    boot.recover(&[vmid, by_cron]);
}

#[test]
fn a_late_start_waits_until_the_cluster_log_can_be_read() {
    let (mut boot, vmid) = Boot::with_waiting_guest();
    boot.node.write(CLUSTER_LOG, "{\n\"data\": [\n");
    boot.pass_five_minutes(&[vmid]);
    boot.node.lab.resume("all");
    let line = format!("guest {vmid} waits until it is known that nothing has taken its place");
    boot.wait_for("the doubt", |boot| boot.said().contains(&line) || boot.runs(vmid));
    boot.await_rounds(2);
    assert!(!boot.runs(vmid) && boot.said().contains(CLUSTER_LOG), "{}", boot.said());
    boot.write_cluster_log(&[]);
    boot.recover(&[vmid]);
}

/// The second guest's five minutes are not over, so the service is still running.
#[test]
fn the_command_takes_all_guests_over_beside_the_service() {
    let mut boot = Boot::with_short_checks();
    let (first, second) = (boot.guest("order=1,up=0"), boot.guest_with_script("order=2,up=0", ""));
    boot.miss_ceph(&[first, second], &[]);
    let _login = boot.step_in();
    boot.pass_five_minutes(&[first]);
    boot.wait_for("the mail", |boot| boot.mails().contains(COMMAND));
    let said = boot.start_all_and_recover(&[first, second]);
    assert!(said.contains("the service starts these guests"), "{said}");
    assert_eq!(boot.started(), [first, second]);
}

#[test]
fn a_guest_of_ha_is_not_handed_back_until_the_person_asks() {
    let mut boot = Boot::with_short_checks();
    boot.node.append("/etc/rbd-preflight/config.yaml", "deadline: 6\n");
    boot.enable_service();
    let vmid = boot.guest("order=1,up=0");
    boot.node.write(&format!("/fakes.fail/{vmid}"), "1\nstart failed: got timeout\n");
    given_up(&mut boot, "vm", vmid);
    let _login = boot.step_in();
    boot.pass_five_minutes(&[vmid]);
    boot.await_end();

    // HA had another try left. That must not begin a new outage, with five new minutes.
    let status = "/etc/pve/ha/manager_status";
    let gave_up = boot.read(status);
    boot.node.write(status, &gave_up.replace("error", "started"));
    assert!(!boot.try_of_ha_calls_service(vmid));
    assert!(in_one_line(&boot.check_all()).contains("now waits for a person"));

    let command = boot.command(&program(), &["start", "--all", "--onboot", "--yes"]);
    boot.begin(command, "/service.log");
    boot.wait_for("the guest to be taken over", Boot::is_awaited);
    boot.node.write(status, &gave_up);
    boot.recover(&[vmid]);
    assert!(boot.said().contains("handed back to HA"), "{}", boot.said());
}

/// The package is upgraded while the guest waits.
#[test]
fn a_ledger_of_an_earlier_release_gets_its_record_when_it_is_opened() {
    let (mut boot, vmid) = Boot::with_waiting_guest();
    let zero = json!({ "secs": 0, "nanos": 0 });
    let entry = |state| json!({ "episode": zero, "by_person": false, "state": state });
    let waiting = json!({ "disks": { "Away": "" }, "since": zero, "asked": null, "failures": 0 });
    let closed = json!({ "closure": { "SharesDisk": 7002 }, "is_reported": true });
    let old = json!({
        "entries": {
            vmid.to_string(): entry(json!({ "Waiting": waiting })),
            "7001": entry(json!({ "Closed": closed })),
        },
        "is_open": true, "is_past_boot": false, "is_start_all_over": true, "asked": null,
        "bulk_starts": [], "waiting_since": null, "is_mailed": false,
    });
    boot.edit_ledger(|ledger| *ledger = old);
    boot.await_rounds(1);
    boot.node.vm(7003, "name: restored\n");
    boot.assert_left_to_person(vmid, "guest 7003 is new");
}
