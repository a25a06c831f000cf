//! Deferred starts of guests that have their own hookscript.

use super::{Boot, given_up};
use crate::common::guest::{TOOLS, rom};
use crate::common::node::{DEFAULT, new_vmid, program};
use crate::common::{Lab, executable};
use std::time::Duration;

const SNIPPET: &str = include_str!("../../../hooks/rbd-preflight");
/// Each script begins with these lines.
const PREAMBLE: &str = "#!/bin/sh -e
cd $RBD_PREFLIGHT_ROOT
echo $2 >>calls.$1
";
const CANNOT_RUN_TWICE: &str = "case $2 in
    pre-start) mkdir set-up.$1 ;;
    post-stop) rmdir set-up.$1 ;;
esac
";
const LEFT_TO_PVE: &str = "Proxmox VE continues with the start and waits for it";
const REFUSAL: &str = "the other guest has the disk";

/// Returns a script that refuses a start while the guest `other` is running.
fn refuses_beside(other: u32) -> String {
    format!("if qm status {other} | grep -q running; then echo {REFUSAL} >&2; exit 1; fi\n")
}

impl Boot {
    /// Creates a VM whose own script has this text, and is called by our snippet.
    pub(super) fn guest_with_script(&self, startup: &str, script: &str) -> u32 {
        let vmid = self.guest(startup);
        let name = format!("{vmid}.sh");
        let ours = format!("rbd-preflight+local+{name}");
        // The hook finds its task through the snippet's process, which the node's /proc must have.
        let link = "ln -sfn /proc/$$ $RBD_PREFLIGHT_ROOT/proc/$$";
        let snippet =
            SNIPPET.replacen('\n', &format!("\nRBD_PREFLIGHT={}\n{link}\n", program()), 1);
        executable(&self.node.path(&format!("/var/lib/vz/snippets/{ours}")), &snippet);
        let script = format!("{PREAMBLE}{script}");
        executable(&self.node.path(&format!("/var/lib/vz/snippets/{name}")), &script);
        self.set_hookscript(vmid, Some(&format!("local:snippets/{ours}")));
        vmid
    }

    pub(super) fn set_hookscript(&self, vmid: u32, volid: Option<&str>) {
        let config = std::fs::read_to_string(self.config_file(vmid)).unwrap();
        let others = config.lines().filter(|line| !line.starts_with("hookscript:"));
        let mut config: String = others.map(|line| format!("{line}\n")).collect();
        config.extend(volid.map(|volid| format!("hookscript: {volid}\n")));
        self.node.vm(vmid, &config);
    }

    fn use_real_qemu(&self, vmid: u32) {
        std::fs::copy(rom(), self.node.path("/guest.rom")).unwrap();
        let (conf, keyring) = (self.node.lab.conf(), self.node.lab.keyring("admin"));
        let qemu = format!(
            "#!/bin/sh\ncd $RBD_PREFLIGHT_ROOT\nexec unshare --mount sh -ec 'mount --bind run /run
            {TOOLS}/run {vmid} $PWD/guest.rom drive none default \
            rbd:rbd/vm-{vmid}-disk-0:conf={conf}:id=admin:keyring={keyring}' >qemu.log 2>&1\n"
        );
        executable(&self.node.path(&format!("/fakes.qemu/{vmid}")), &qemu);
    }

    pub(super) fn read(&self, file: &str) -> String {
        std::fs::read_to_string(self.node.path(file)).unwrap_or_default()
    }

    pub(super) fn pre_starts(&self, vmid: u32) -> usize {
        self.read(&format!("/calls.{vmid}")).matches("pre-start").count()
    }

    /// Waits until the guest's hook has ended in pre-start, and its output is in the task log.
    fn await_hook(&self, vmid: u32) {
        self.wait_for("the hook to end", |boot| {
            let title = format!("VM {vmid} on pve1: ");
            boot.log("qmstart").contains(&title)
        });
    }

    /// Creates a VM that needs no Ceph, and does not start at boot.
    fn spare_guest(&self) -> u32 {
        let vmid = new_vmid();
        self.node.vm(vmid, "name: spare\n");
        vmid
    }

    /// Starts `rival` by hand and resumes Ceph. The script of `vmid` must then keep it down.
    fn assert_script_has_last_word(&mut self, vmid: u32, rival: u32) {
        assert_eq!(self.run("qm", &["start", &rival.to_string()]).code, 0);
        self.node.lab.resume("all");
        self.await_end();
        assert_eq!(self.started(), [rival], "{}", self.said());
        let mails = self.mails();
        let cause = format!("Guest {vmid} stays down: its start keeps failing: {REFUSAL}; ");
        assert!(mails.contains(&cause), "{mails}");
        assert!(mails.contains("`rbd-preflight start --all --onboot`"), "{mails}");
    }
}

#[test]
fn a_script_that_has_changed_its_answer_keeps_a_waiting_guest_down() {
    let mut boot = Boot::new();
    let settings = "connect_timeout: 3\ncheck_deadline: 8\nwatcher_grace: 2\n";
    boot.node.write("/etc/rbd-preflight/config.yaml", settings);
    let rival = boot.spare_guest();
    let vmid = boot.guest_with_script("order=1,up=0", &refuses_beside(rival));
    boot.miss_ceph(&[vmid], &[vmid]);
    boot.assert_script_has_last_word(vmid, rival);

    // Once the script agrees, the mail's command starts the guest.
    assert_eq!(boot.run("qm", &["stop", &rival.to_string()]).code, 0);
    let ran = boot.run(&program(), &["start", "--all", "--onboot", "--yes"]);
    assert!(ran.code == 0 && boot.runs(vmid), "{ran:?}");
}

#[test]
fn a_script_that_has_changed_its_answer_keeps_a_guest_of_ha_down() {
    let mut boot = Boot::new();
    let settings = "connect_timeout: 2\ndeadline: 6\nwatcher_grace: 2\n";
    boot.node.write("/etc/rbd-preflight/config.yaml", settings);
    let rival = boot.spare_guest();
    let vmid = boot.guest_with_script("order=1,up=0", &refuses_beside(rival));
    boot.node.write(&format!("/fakes.fail/{vmid}"), "1\nstart failed: got timeout\n");
    given_up(&mut boot, "vm", vmid);
    boot.assert_script_has_last_word(vmid, rival);
}

#[test]
fn after_a_long_outage_only_a_script_that_can_run_twice_gets_its_guest_back() {
    let mut boot = Boot::new();
    let settings = "connect_timeout: 3\ncheck_deadline: 12\nwatcher_grace: 2\n";
    boot.node.write("/etc/rbd-preflight/config.yaml", settings);
    let tolerant = boot.guest_with_script("order=1,up=0", "");
    let strict = boot.guest_with_script("order=1,up=0", CANNOT_RUN_TWICE);
    boot.use_real_qemu(tolerant);
    boot.miss_ceph(&[tolerant, strict], &[tolerant, strict]);
    boot.recover(&[tolerant]);
    assert_eq!(boot.pre_starts(tolerant), 2);
    let mails = boot.mails();
    assert!(mails.contains(&format!("Guest {strict} stays down")), "{mails}");
    assert!(mails.contains("File exists") && !mails.contains("VMID"), "{mails}");

    // The steps of the mail bring the other guest back.
    assert!(mails.contains("undo what its first pre-start has set up"), "{mails}");
    assert!(mails.contains(&format!("`rbd-preflight check {strict}`")), "{mails}");
    assert!(boot.run(&program(), &["check", &strict.to_string()]).stdout.contains("File exists"));
    boot.await_end();
    std::fs::remove_dir(boot.node.path(&format!("/set-up.{strict}"))).unwrap();
    let ran = boot.run(&program(), &["start", "--all", "--onboot", "--yes"]);
    assert!(ran.code == 0 && boot.runs(strict), "{ran:?}");

    let log = |boot: &Boot| boot.read(&format!("/run/lab-guest.{tolerant}"));
    boot.wait_for("the guest to write", |boot| log(boot).lines().count() > 3);
    assert!(!log(&boot).contains("error"), "{}", log(&boot));
}

/// Proxmox VE waits 120 s or more for a large VM. Here Ceph returns after every check of the hook
/// would have ended. The earlier guest was deferred for another cluster, as far as the files say.
#[test]
fn a_script_runs_once_for_as_long_as_proxmox_ve_itself_waits_for_ceph() {
    let mut boot = Boot::with_short_checks();
    let first = boot.guest("order=1,up=0");
    let other_cluster = "\nrbd: far\n\tmonhost 127.0.0.9:1\n\tpool rbd\n\tcontent images\n";
    boot.node.append("/etc/pve/storage.cfg", other_cluster);
    boot.add_line(first, &format!("scsi0: far:vm-{first}-disk-0,size=8M"));
    let second = boot.guest_with_script("order=2,up=0", CANNOT_RUN_TWICE);
    boot.use_real_qemu(second);
    boot.node.lab.pause("all");
    boot.begin_service();
    boot.begin_starts();
    boot.await_hook(second);
    assert!(boot.is_deferred(first) && !boot.is_deferred(second), "{}", boot.log("qmstart"));
    assert!(boot.log("qmstart").contains(LEFT_TO_PVE), "{}", boot.log("qmstart"));
    std::thread::sleep(Duration::from_secs(8));
    boot.node.lab.resume("all");
    boot.wait_for("the guest to run", |boot| boot.started() == [second]);
    assert_eq!(boot.pre_starts(second), 1);
}

/// Without the tool, the two earlier guests would each use up their time before the third's turn.
#[test]
fn a_script_is_not_run_while_earlier_guests_wait_for_its_cluster() {
    let mut boot = Boot::with_short_checks();
    let plain = ["order=1,up=0", "order=2,up=0"].map(|startup| boot.guest(startup));
    let [strict, stopped_short] =
        [(); 2].map(|()| boot.guest_with_script("order=3,up=0", CANNOT_RUN_TWICE));
    let timeout = format!("/fakes.fail/{strict}");
    boot.node.write(&timeout, "1\nstart failed: got timeout\n");
    boot.miss_ceph(&[plain[0], plain[1], strict, stopped_short], &[]);
    assert_eq!([strict, stopped_short].map(|vmid| boot.pre_starts(vmid)), [0, 0]);
    let advice = format!(
        "The hookscript of guest {stopped_short} has not run yet; the guest's next start runs it, \
            as does `qm start {stopped_short}`"
    );
    assert!(boot.log("qmstart").contains(&advice), "{}", boot.log("qmstart"));
    let _login = boot.step_in();
    boot.pass_five_minutes(&[stopped_short]);
    boot.wait_for("the mail", |boot| boot.mails().contains(&advice));

    std::fs::remove_file(boot.node.path(&timeout)).unwrap();
    boot.recover(&[plain[0], plain[1], strict]);
    assert_eq!(boot.started(), [plain[0], plain[1], strict]);
    boot.start_by_hand(stopped_short);
    assert_eq!([strict, stopped_short].map(|vmid| boot.pre_starts(vmid)), [1, 1]);
}

/// Ceph says at once that it is paused or full, so no check waits for it.
#[test]
fn a_script_runs_once_although_the_cluster_is_paused_or_full_at_boot() {
    let fill = ["nearfull", "backfillfull", "full"].map(|it| format!("osd set-{it}-ratio 0.0003"));
    let pause = ["osd pause".to_owned()];
    for (causes, cure) in [(&pause[..], "osd unpause"), (&fill[..], "osd set-full-ratio 0.95")] {
        let mut boot = Boot::new();
        boot.node.lab.rbd(&["create", "--size=16M", "--thick-provision", "filler"]);
        let vmid = boot.guest_with_script("order=1,up=0", CANNOT_RUN_TWICE);
        boot.use_real_qemu(vmid);
        for cause in causes {
            boot.node.lab.ceph(&Vec::from_iter(cause.split(' ')));
        }
        boot.wait_for("Ceph to say so", |boot| boot.node.check(vmid)["verdict"] == "blocked");
        boot.begin_service();
        boot.begin_starts();
        boot.await_hook(vmid);
        assert!(boot.log("qmstart").contains(LEFT_TO_PVE), "{}", boot.log("qmstart"));
        boot.node.lab.ceph(&Vec::from_iter(cure.split(' ')));
        boot.wait_for("the guest to run", |boot| boot.started() == [vmid]);
        assert_eq!(boot.pre_starts(vmid), 1);
    }
}

/// With `on_error: block`, no start goes on unchecked. Nor does one whose `rbd map` would fail.
#[test]
fn a_start_that_cannot_be_left_to_proxmox_ve_is_deferred_and_not_refused() {
    for reason in ["the settings", "the blocklist", "the kernel's log"] {
        let mut boot = Boot::new();
        let vmid = boot.guest_with_script("order=1,up=0", "");
        let other = format!("rbd/vm-{}-disk-0", new_vmid());
        boot.node.image(&other, DEFAULT);
        boot.node.mapped(&other);
        match reason {
            "the settings" => {
                boot.node.append("/etc/rbd-preflight/config.yaml", "on_error: block\n")
            }
            "the blocklist" => {
                boot.node.lab.ceph(&["osd", "blocklist", "add", "10.77.0.2:0/492268007"]);
            }
            _ => boot.node.write("/dev/kmsg", "4,1,1000,-;rbd: rbd0: write result -108\n"),
        }
        boot.node.lab.ceph(&["osd", "pause"]);
        boot.begin_service();
        boot.begin_starts();
        boot.await_hook(vmid);
        let log = boot.log("qmstart");
        assert!(log.contains("start deferred"), "{reason}: {log}");
        boot.node.lab.ceph(&["osd", "unpause"]);
        boot.wait_for("the guest to run", |boot| boot.runs(vmid));
    }
}

/// A power cut leaves the watch of the guest's old QEMU. Proxmox VE alone starts the guest anyway.
#[test]
fn a_script_runs_once_although_a_dead_client_still_has_its_watch() {
    let mut boot = Boot::new();
    boot.node.write("/etc/rbd-preflight/config.yaml", "watcher_grace: 35\n");
    let vmid = boot.guest_with_script("order=1,up=0", CANNOT_RUN_TWICE);
    let writer = boot.node.lab.writer(&format!("rbd/vm-{vmid}-disk-0"));
    boot.begin_service();
    boot.begin_starts();
    boot.wait_for("the script to run", |boot| boot.pre_starts(vmid) == 1);
    std::thread::sleep(Duration::from_secs(5));
    assert!(!boot.is_deferred(vmid), "{}", boot.log("qmstart"));
    writer.kill();
    boot.wait_for("the guest to run", |boot| boot.runs(vmid));
    assert_eq!(boot.pre_starts(vmid), 1);
}

/// The files are those that release 0.3.8 leaves in /run when it is upgraded during a boot.
#[test]
fn a_start_that_an_earlier_release_has_deferred_is_made_and_runs_the_script() {
    let mut boot = Boot::on(Lab::shared());
    let vmid = boot.guest_with_script("order=1,up=0", "");
    boot.task("startall", "", "TASK OK\n");
    boot.task("qmstart", &vmid.to_string(), "TASK ERROR: hookscript error\n");
    let note =
        r#"{"note":{"episode":{"secs":0,"nanos":0},"at":{"secs":9,"nanos":5},"reason":"no Ceph"}}"#;
    let ledger = r#"{"entries":{"VMID":{"episode":{"secs":0,"nanos":0},"by_person":false,"state":{"Waiting":{"disks":{"Away":"no Ceph"},"since":{"secs":0,"nanos":0},"asked":null,"failures":0}}}},"is_open":true,"is_past_boot":false,"is_start_all_over":true,"asked":null,"bulk_starts":[],"waiting_since":null,"is_mailed":false,"earlier_mounts":{}}"#;
    let success = r#"{"script":"local:snippets/VMID.sh","began":{"secs":7,"nanos":0},"at":{"secs":8,"nanos":0}}"#;
    let files =
        [("put-off,VMID", note), ("late-start-ledger.json", ledger), ("pre-start,VMID", success)];
    let with_vmid = |text: &str| text.replace("VMID", &vmid.to_string());
    for (name, text) in files {
        boot.node.write(&format!("/run/rbd-preflight/{}", with_vmid(name)), &with_vmid(text));
    }
    boot.begin_service();
    boot.await_end();
    assert!(boot.started() == [vmid] && boot.pre_starts(vmid) == 1, "{}", boot.said());
}
