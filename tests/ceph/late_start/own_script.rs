//! Deferred starts of guests whose own hookscript cannot run twice.

use super::{Boot, given_up};
use crate::ceph_facts::example;
use crate::common::executable;
use crate::common::guest::{TOOLS, rom};
use crate::common::node::{Ran, program};

const SNIPPET: &str = include_str!("../../../hooks/rbd-preflight");
const SCRIPT: &str = "#!/bin/sh -e
cd $RBD_PREFLIGHT_ROOT
echo $2 >>calls.$1
case $2 in
    pre-start) mkdir ${0##*/}.$1 ;;
    post-stop) rmdir ${0##*/}.$1 ;;
esac
";

impl Boot {
    /// Gives the guest a script of this name, which our snippet calls.
    fn set_script(&self, vmid: u32, name: &str) {
        let ours = format!("rbd-preflight+local+{name}");
        // The hook finds its task through the snippet's process, which the node's /proc must have.
        let link = "ln -sfn /proc/$$ $RBD_PREFLIGHT_ROOT/proc/$$";
        let snippet =
            SNIPPET.replacen('\n', &format!("\nRBD_PREFLIGHT={}\n{link}\n", program()), 1);
        executable(&self.node.path(&format!("/var/lib/vz/snippets/{ours}")), &snippet);
        executable(&self.node.path(&format!("/var/lib/vz/snippets/{name}")), SCRIPT);
        let config = std::fs::read_to_string(self.config_file(vmid)).unwrap();
        let others = config.lines().filter(|line| !line.starts_with("hookscript:"));
        let others: String = others.map(|line| format!("{line}\n")).collect();
        self.node.vm(vmid, &format!("{others}hookscript: local:snippets/{ours}\n"));
    }

    fn guest_with_script(&self, startup: &str) -> u32 {
        let vmid = self.guest(startup);
        self.set_script(vmid, "own.sh");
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

    /// Resumes Ceph, and fails as soon as a guest's script does.
    fn recover_unless_a_script_fails(&self, guests: &[u32]) {
        let failures = || self.log("qmstart").matches("File exists").count();
        let before = failures();
        self.node.lab.resume("all");
        self.wait_for("the guests to run", |boot| {
            assert_eq!(failures(), before, "{}", boot.log("qmstart"));
            guests.iter().all(|vmid| boot.started().contains(vmid))
        });
    }
}

#[test]
fn a_deferred_start_is_one_start_to_the_script() {
    let mut boot = Boot::new();
    boot.node.append("/etc/rbd-preflight/config.yaml", "check_deadline: 12\n");
    let first = boot.guest_with_script("order=1,up=0");
    let others = ["order=2,up=0"; 4].map(|startup| boot.guest_with_script(startup));
    let [follower, by_person, replaced, undone] = others;
    let local = boot.local_guest("order=3,up=0");
    [first, follower].iter().for_each(|vmid| boot.use_real_qemu(*vmid));
    boot.defer(&[first, follower, by_person, replaced, undone]);
    assert!(boot.started() == [local] && boot.log("qmstart").contains("comes first"));

    let ran = boot.run("qm", &["start", &by_person.to_string()]);
    assert!(ran.code != 0 && ran.stdout.contains("File exists"), "{ran:?}");
    boot.set_script(replaced, "other.sh");
    let snippet = boot.node.path("/var/lib/vz/snippets/rbd-preflight+local+own.sh");
    let snippet = snippet.to_str().unwrap();
    assert_eq!(boot.run(snippet, &[&undone.to_string(), "post-stop"]).code, 0);

    // The snippet does not run the script either if the hook dies after it has skipped it.
    boot.wait_for("the service to take the guests over", |boot| boot.said().contains("5 wait"));
    let mut killed = boot.command(snippet, &[&first.to_string(), "pre-start"]);
    killed.env("RBD_PREFLIGHT_DEFERRED_START", "1").env("RBD_PREFLIGHT_LOG", "info");
    killed.env("LD_PRELOAD", example("libfault_after_line.so"));
    killed.env("FAULT", "sigkill").env("FAULT_AFTER", "the hook has");
    let ran = Ran::of(killed);
    assert!(ran.code == 0 && ran.stderr.contains("itself failed (exit 137)"), "{ran:?}");

    let guests = [first, follower, by_person, replaced, undone];
    boot.recover_unless_a_script_fails(&guests);
    assert_eq!(guests.map(|vmid| boot.pre_starts(vmid)), [1, 1, 2, 2, 2]);
    for vmid in [first, follower] {
        let log = |boot: &Boot| boot.read(&format!("/run/lab-guest.{vmid}"));
        boot.wait_for("the guest to write", |boot| log(boot).lines().count() > 3);
        assert!(!log(&boot).contains("error"), "{}", log(&boot));
    }
    println!("{}", boot.log("qmstart"));
}

#[test]
fn a_guest_that_is_handed_back_to_ha_is_not_set_up_twice() {
    let mut boot = Boot::new();
    let settings = "connect_timeout: 2\ndeadline: 6\nwatcher_grace: 2\n";
    boot.node.write("/etc/rbd-preflight/config.yaml", settings);
    let vmid = boot.guest_with_script("order=1,up=0");
    boot.node.write(&format!("/fakes.fail/{vmid}"), "1\nstart failed: got timeout\n");
    given_up(&mut boot, "vm", vmid);
    boot.recover_unless_a_script_fails(&[vmid]);
    assert_eq!(boot.pre_starts(vmid), 1);
}

/// The files are those of release 0.2.0, which keeps no record of the script's success.
#[test]
fn a_start_that_the_last_release_has_deferred_is_made() {
    let mut boot = Boot::on(crate::common::Lab::shared());
    let vmid = boot.guest_with_script("order=1,up=0");
    boot.task("startall", "", "TASK OK\n");
    boot.task("qmstart", &vmid.to_string(), "TASK ERROR: hookscript error\n");
    let note = r#"{"at":1798497000,"note":{"episode":{"secs":0,"nanos":0},"at":{"secs":9,"nanos":5},"reason":"no Ceph"}}"#;
    let ledger = r#"{"entries":{"VMID":{"episode":{"secs":0,"nanos":0},"by_person":false,"state":{"Waiting":{"disks":{"Away":"no Ceph"},"since":{"secs":0,"nanos":0},"asked":null,"failures":0}}}},"is_open":true,"is_past_boot":false,"is_start_all_over":true,"asked":null,"bulk_starts":[],"waiting_since":null,"is_mailed":false}"#;
    boot.node.write(&format!("/run/rbd-preflight/put-off,{vmid}"), note);
    let ledger = ledger.replace("VMID", &vmid.to_string());
    boot.node.write("/run/rbd-preflight/late-start-ledger.json", &ledger);
    boot.begin_service();
    boot.await_end();
    assert!(boot.started() == [vmid] && boot.pre_starts(vmid) == 1, "{}", boot.said());
}
