//! Deferred starts of guests that have their own hookscript.

use super::{Boot, given_up};
use crate::common::executable;
use crate::common::guest::{TOOLS, rom};
use crate::common::node::{new_vmid, program};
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
const REFUSAL: &str = "the other guest has the disk";

/// Returns a script that refuses a start while the guest `other` is running.
fn refuses_beside(other: u32) -> String {
    format!("if qm status {other} | grep -q running; then echo {REFUSAL} >&2; exit 1; fi\n")
}

impl Boot {
    /// Creates a VM whose own script has this text, and is called by our snippet.
    fn guest_with_script(&self, startup: &str, script: &str) -> u32 {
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
        let config = std::fs::read_to_string(self.config_file(vmid)).unwrap();
        let others = config.lines().filter(|line| !line.starts_with("hookscript:"));
        let others: String = others.map(|line| format!("{line}\n")).collect();
        self.node.vm(vmid, &format!("{others}hookscript: local:snippets/{ours}\n"));
        vmid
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

    fn read(&self, file: &str) -> String {
        std::fs::read_to_string(self.node.path(file)).unwrap_or_default()
    }

    fn pre_starts(&self, vmid: u32) -> usize {
        self.read(&format!("/calls.{vmid}")).matches("pre-start").count()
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
fn a_script_that_has_changed_its_answer_keeps_a_deferred_guest_down() {
    let mut boot = Boot::new();
    let settings = "connect_timeout: 3\ncheck_deadline: 8\nwatcher_grace: 2\n";
    boot.node.write("/etc/rbd-preflight/config.yaml", settings);
    let rival = boot.spare_guest();
    let vmid = boot.guest_with_script("order=1,up=0", &refuses_beside(rival));
    boot.defer(&[vmid]);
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
    boot.defer(&[tolerant, strict]);
    boot.recover(&[tolerant]);
    assert_eq!(boot.pre_starts(tolerant), 2);
    let mails = boot.mails();
    assert!(mails.contains(&format!("Guest {strict} stays down")), "{mails}");
    assert!(mails.contains("File exists"), "{mails}");

    let log = |boot: &Boot| boot.read(&format!("/run/lab-guest.{tolerant}"));
    boot.wait_for("the guest to write", |boot| log(boot).lines().count() > 3);
    assert!(!log(&boot).contains("error"), "{}", log(&boot));
}

/// Ceph returns after the time in which the hook has deferred the first guest.
#[test]
fn after_a_short_outage_a_script_runs_once_although_an_earlier_guest_was_deferred() {
    let mut boot = Boot::new();
    boot.node.append("/etc/rbd-preflight/config.yaml", "check_deadline: 90\n");
    let first = boot.guest("order=1,up=0");
    let second = boot.guest_with_script("order=2,up=0", CANNOT_RUN_TWICE);
    boot.node.lab.pause("all");
    boot.begin_service();
    boot.begin_starts();
    boot.wait_for("the script to run", |boot| boot.pre_starts(second) == 1);
    std::thread::sleep(Duration::from_secs(8));
    assert!(boot.is_deferred(first) && !boot.is_deferred(second), "{}", boot.log("qmstart"));
    boot.recover(&[first, second]);
    assert_eq!(boot.pre_starts(second), 1);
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

/// The files are those of release 0.3.6, whose own service would rely on the script's success.
#[test]
fn a_start_that_the_last_release_has_deferred_is_made_and_runs_the_script() {
    let mut boot = Boot::on(crate::common::Lab::shared());
    let vmid = boot.guest_with_script("order=1,up=0", "");
    boot.task("startall", "", "TASK OK\n");
    boot.task("qmstart", &vmid.to_string(), "TASK ERROR: hookscript error\n");
    let note = r#"{"at":1798497000,"note":{"episode":{"secs":0,"nanos":0},"at":{"secs":9,"nanos":5},"reason":"no Ceph"}}"#;
    let ledger = r#"{"entries":{"VMID":{"episode":{"secs":0,"nanos":0},"by_person":false,"state":{"Waiting":{"disks":{"Away":"no Ceph"},"since":{"secs":0,"nanos":0},"asked":null,"failures":0}}}},"is_open":true,"is_past_boot":false,"is_start_all_over":true,"asked":null,"bulk_starts":[],"waiting_since":null,"is_mailed":false}"#;
    let success = r#"{"script":"local:snippets/VMID.sh","at":{"secs":8,"nanos":0}}"#;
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
