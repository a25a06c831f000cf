//! The guest's own hookscript runs first, and the hook checks what it leaves. The VMs are real.

use super::{on_node, with_second_node};
use crate::ceph_facts::example;
use crate::common::guest::{TOOLS, rom};
use crate::common::node::{DEFAULT, Node, Ran, codes, new_vmid};
use crate::common::{HANG, executable, succeed, wait_until};
use std::process::Command;

const SETTINGS: &str = "/etc/rbd-preflight/config.yaml";

/// A node with one image, which each of its VMs has as scsi0.
struct Host {
    node: Node,
    image: String,
}

impl Host {
    fn new(features: &str) -> Self {
        let (node, image) = (Node::new(), format!("vm-{}-data", new_vmid()));
        node.image(&image, features);
        with_second_node(&node.path("/"));
        node.write(SETTINGS, "watcher_grace: 2\n");
        // Roots of other releases have no compiler, so `tests/run` has built it.
        std::fs::copy(rom(), node.path("/guest.rom")).unwrap();
        Self { node, image }
    }

    /// Adds a VM. `pre_start` is what its own hookscript does, in the node's root.
    fn vm(&self, pre_start: Option<&str>) -> u32 {
        let (Self { node, image }, vmid) = (self, new_vmid());
        node.vm(vmid, &format!("scsi0: ceph-librbd:{image}\n"));
        let (conf, keyring) = (node.lab.conf(), node.lab.keyring("admin"));
        let qemu = format!(
            "#!/bin/sh\ncd $RBD_PREFLIGHT_ROOT\nexec unshare --mount sh -ec 'mount --bind run /run
            {TOOLS}/run {vmid} $PWD/guest.rom drive none default \
            rbd:rbd/{image}:conf={conf}:id=admin:keyring={keyring}' >qemu.log 2>&1\n"
        );
        executable(&node.path(&format!("/fakes.qemu/{vmid}")), &qemu);
        if let Some(commands) = pre_start {
            let script = format!(
                "#!/bin/sh -e\n[ $2 = pre-start ] || exit 0\ncd $RBD_PREFLIGHT_ROOT\n\
                echo $1 >>calls\n{commands}\n"
            );
            executable(&node.path(&format!("/var/lib/vz/snippets/{vmid}.sh")), &script);
            node.append(&config(vmid), &format!("hookscript: local:snippets/{vmid}.sh\n"));
        }
        vmid
    }

    fn attached(&self, pre_start: &str) -> u32 {
        let vmid = self.vm(Some(pre_start));
        self.expect(0, &format!("rbd-preflight attach {vmid} --yes"));
        vmid
    }

    /// Runs a command, asserts its exit code, and returns all of its output.
    #[track_caller]
    fn expect(&self, code: i32, line: &str) -> String {
        let words: Vec<&str> = line.split(' ').collect();
        let ran = Ran::of(on_node(&self.node.path("/"), words[0], &words[1..]));
        assert_eq!(ran.code, code, "{line}: {ran:#?}");
        eprintln!("{line}: {:.1?}", ran.took);
        ran.stdout + &ran.stderr
    }

    fn read(&self, file: &str) -> String {
        std::fs::read_to_string(self.node.path(file)).unwrap_or_default()
    }

    /// Returns how often the own hookscripts have run since the last call.
    fn take_calls(&self) -> usize {
        let calls = self.read("/calls").lines().count();
        self.node.write("/calls", "");
        calls
    }

    fn assert_writes(&self, vmid: u32) {
        let log = || self.read(&format!("/run/lab-guest.{vmid}"));
        let before = log().lines().count();
        wait_until("the guest to write", HANG, || log().lines().count() > before + 3);
        assert!(!log().contains("error"), "{}", log());
    }

    /// Runs `qm start`. The hook gets SIGKILL once it has printed this text.
    fn start_and_kill_hook(&self, vmid: u32, after: &str) -> Ran {
        self.run_and_kill_hook("qm", &["start", &vmid.to_string()], after)
    }

    fn run_and_kill_hook(&self, program: &str, words: &[&str], after: &str) -> Ran {
        let mut command = on_node(&self.node.path("/"), program, words);
        let wrapper = self.node.path("/killed");
        executable(&wrapper, "#!/bin/sh\nLD_PRELOAD=$LIBRARY exec \"$PROGRAM\" \"$@\"\n");
        command.env("RBD_PREFLIGHT", wrapper).env("PROGRAM", crate::common::node::program());
        command.env("LIBRARY", example("libfault_after_line.so")).env("RBD_PREFLIGHT_LOG", "info");
        command.env("FAULT", "sigkill").env("FAULT_AFTER", after);
        Ran::of(command)
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        let mut stop = Command::new("sh");
        let _ = stop.args(["-c", SHUT_DOWN_ALL]).current_dir(self.node.path("/")).output();
    }
}

/// QEMU closes its disks on SIGTERM, and then removes its PID file.
const SHUT_DOWN_ALL: &str = "for file in run/qemu-server/*.pid; do
    [ -e $file ] && pid=$(cat $file) && kill $pid || continue
    while grep -qs . /proc/$pid/cmdline; do sleep 0.1; done
done";

fn config(vmid: u32) -> String {
    format!("/etc/pve/nodes/pve1/qemu-server/{vmid}.conf")
}

#[test]
fn two_vms_take_turns_with_a_disk() {
    let host = Host::new(DEFAULT);
    let [one, two] = [(); 2].map(|()| host.attached(SHUT_DOWN_ALL));
    for vmid in [one, two] {
        let said = host.expect(0, &format!("qm start {vmid}"));
        assert!(said.contains("1 RBD disk checked") && !said.contains("checking again"), "{said}");
        assert_eq!(host.take_calls(), 1);
        host.assert_writes(vmid);
    }
    let said = host.expect(4, &format!("rbd-preflight check {one}"));
    assert!(said.contains("may change this verdict"), "{said}");
    let said = host.expect(0, &format!("rbd-preflight start {one} --yes"));
    assert!(!said.contains("checking again") && host.take_calls() == 1, "{said}");
    host.assert_writes(one);
}

#[test]
fn a_second_writer_that_the_script_has_not_stopped_is_refused() {
    let host = Host::new(DEFAULT);
    let (first, second) = (host.vm(None), host.attached("true"));
    // QEMU gets the disk even though the script has taken it out of the config.
    let editing = host.attached("sed -i /^scsi0/d etc/pve/local/qemu-server/$1.conf");
    host.expect(0, &format!("qm start {first}"));
    for vmid in [second, editing] {
        let said = host.expect(255, &format!("qm start {vmid}"));
        assert!(said.contains("refused (in-use-elsewhere)") && host.take_calls() == 1, "{said}");
    }
    host.expect(4, &format!("rbd-preflight start {second} --yes"));
    assert_eq!(host.take_calls(), 1);

    // `start` decides by itself unless it is sure that the hook will.
    let snippet = format!("/var/lib/vz/snippets/rbd-preflight+local+{second}.sh");
    executable(&host.node.path(&snippet), "#!/bin/sh\n");
    for vmid in [second, host.vm(Some("true"))] {
        host.expect(4, &format!("rbd-preflight start {vmid} --yes"));
        assert_eq!(host.take_calls(), 0);
    }
    host.assert_writes(first);
}

#[test]
fn a_script_that_enables_another_storage_starts_its_vm_at_the_second_try() {
    let host = Host::new(DEFAULT);
    let vmid = host.attached("pvesm set nas --disable 0");
    let nas = "\ndir: nas\n\tpath /mnt/nas\n\tcontent images\n\tdisable\n";
    host.node.append("/etc/pve/storage.cfg", nas);
    host.node.append(&config(vmid), &format!("scsi1: nas:{vmid}/vm-{vmid}-disk-1.raw\n"));
    assert!(codes(&host.node.check(vmid)).contains(&"storage-disabled".to_owned()));
    let said = host.expect(255, &format!("qm start {vmid}"));
    assert!(said.ends_with("storage 'nas' is disabled\n") && !said.contains("refused"), "{said}");
    host.expect(0, &format!("qm start {vmid}"));
    host.assert_writes(vmid);
}

#[test]
fn a_containers_config_is_read_after_the_script_and_the_time_limit_begins_then() {
    let host = Host::new(DEFAULT);
    host.node.write(SETTINGS, "deadline: 5\n");
    let vmid = host
        .vm(Some("sleep 7; echo mp0: ceph-librbd:vm-$1-gone,mp=/a >>etc/pve/local/lxc/$1.conf"));
    std::fs::remove_file(host.node.path(&config(vmid))).unwrap();
    host.node.write(&format!("/etc/pve/nodes/pve1/lxc/{vmid}.conf"), "arch: amd64\n");
    let hook = format!("rbd-preflight hook --earlier local:snippets/{vmid}.sh {vmid} pre-start");
    assert!(host.expect(3, &hook).contains("image-missing"));
}

#[test]
fn a_killed_hook_keeps_a_second_writer_out_until_it_has_seen_the_first_gone() {
    let host = Host::new(DEFAULT);
    let vmid = host.attached("true");
    let writer = host.node.lab.writer(&format!("rbd/{}", host.image));
    host.node.write(SETTINGS, "");
    let ran = host.start_and_kill_hook(vmid, "checking again for");
    let why = "(exit 137). Start refused: it had found that data is at risk (in-use-elsewhere)";
    assert!(ran.code == 255 && ran.stdout.contains(why) && writer.alive(), "{ran:#?}");

    // The fake `qm` holds the hook's output back, so the snippet is called directly.
    let snippet = format!("var/lib/vz/snippets/rbd-preflight+local+{vmid}.sh");
    let call = format!("cd $RBD_PREFLIGHT_ROOT; {snippet} {vmid} pre-start 2>said");
    let mut hook = on_node(&host.node.path("/"), "sh", &["-c", &call]);
    hook.env("LD_PRELOAD", example("libfault_after_line.so")).env("RBD_PREFLIGHT_LOG", "info");
    let mut hook = hook.env("FAULT", "sigkill").env("FAULT_AFTER", "check ends").spawn().unwrap();
    wait_until("the hook to wait", HANG, || host.read("/said").contains("checking again for"));
    writer.stop();
    let (status, said) = (hook.wait().unwrap(), host.read("/said"));
    assert!(status.success() && said.contains("itself failed (exit 137)"), "{said}");
}

#[test]
fn a_hook_that_is_killed_while_it_waits_for_ceph_lets_the_guest_start() {
    let host = Host::new(DEFAULT);
    let vmid = host.attached("true");
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    host.node.storage("far", &format!("monhost {}", silent.local_addr().unwrap()));
    host.node.append(&config(vmid), &format!("scsi1: far:vm-{vmid}-disk-1\n"));
    host.node.write(SETTINGS, "connect_timeout: 1\n");
    std::fs::remove_file(host.node.path(&format!("/fakes.qemu/{vmid}"))).unwrap();
    let snippet = host.node.path(&format!("/var/lib/vz/snippets/rbd-preflight+local+{vmid}.sh"));
    let released = include_str!(
        "../../fixtures/released/0.2.0-e8a6390e/node/var/lib/vz/snippets/rbd-preflight"
    );
    for (text, calls) in [(super::SHIPPED, 1), (released, 2)] {
        executable(&snippet, text);
        let ran = host.start_and_kill_hook(vmid, "checking again for");
        assert!(ran.code == 0 && ran.stdout.contains("itself failed (exit 137)"), "{ran:#?}");
        assert_eq!(host.take_calls(), calls);
        host.expect(0, &format!("qm stop {vmid}"));
    }
}

#[test]
fn attach_foresees_the_refusal_of_guests_that_write_to_one_disk() {
    let host = Host::new("layering");
    let [one, two, stopped] = [(); 3].map(|()| host.vm(None));
    let warnings = |command: &str| {
        let said = host.expect(0, &format!("rbd-preflight attach {command}"));
        eprintln!("{said}");
        said.matches("would refuse its next start").count()
    };
    let is_attached = |vmid| host.read(&config(vmid)).contains("hookscript");
    host.expect(0, &format!("qm start {one}"));
    assert_eq!(warnings(&format!("{one} --dry-run")), 0);
    host.expect(0, &format!("qm start {two}"));
    assert_eq!(warnings("--all --dry-run"), 3);
    host.node.write(SETTINGS, "mode: report\n");
    assert_eq!(warnings("--all --dry-run"), 0);

    let listed = format!("watcher_grace: 1\nguests:\n  {one}:\n    shared_disks: [scsi0]\n");
    host.node.write(SETTINGS, &listed);
    assert_eq!(warnings("--all --new --yes"), 2);
    assert_eq!([one, two, stopped].map(is_attached), [true, false, false]);
    assert_eq!(warnings(&format!("{two} --yes")), 1);
    for (vmid, code) in [(one, 0), (two, 255)] {
        host.expect(0, &format!("qm stop {vmid}"));
        host.expect(code, &format!("qm start {vmid}"));
    }
}

#[test]
fn ha_is_not_asked_beside_a_living_client() {
    let host = Host::new(DEFAULT);
    let (first, second) = (host.vm(None), host.attached(SHUT_DOWN_ALL));
    let resources = format!("vm: {second}\n\tstate stopped\n");
    host.node.write("/etc/pve/ha/resources.cfg", &resources);
    host.expect(0, &format!("qm start {first}"));
    let offered = format!("qm start {second}");
    let said = host.expect(4, &format!("rbd-preflight start {second} --yes"));
    println!("{said}");
    assert_eq!((host.read("/etc/pve/ha/resources.cfg"), host.take_calls()), (resources, 0));
    assert!(said.contains(&format!("`{offered}`")), "{said}");
    host.assert_writes(first);
    host.expect(0, &offered);
    wait_until("HA to start it", HANG, || {
        host.read("/etc/pve/ha/manager_status").contains("started")
    });
    host.assert_writes(second);
}

#[test]
fn the_tries_of_start_are_one_start_to_the_script() {
    let host = Host::new(DEFAULT);
    let vmid = host.attached("mkdir set-up");
    let fail =
        |often| host.node.write(&format!("/fakes.fail/{vmid}"), &format!("{often}\ngot timeout\n"));
    fail(1);
    host.expect(3, &format!("rbd-preflight start {vmid} --yes --tries 1"));
    assert_eq!(host.take_calls(), 1);
    // Each new command is a person's start, in which the script has not succeeded yet.
    host.expect(3, &format!("rbd-preflight start {vmid} --yes --tries 2"));
    assert_eq!(host.take_calls(), 2);

    std::fs::remove_dir(host.node.path("/set-up")).unwrap();
    fail(1);
    let said = host.expect(0, &format!("rbd-preflight start {vmid} --yes"));
    assert!(said.contains("after 2 tries") && host.take_calls() == 1, "{said}");
    host.assert_writes(vmid);
}

#[test]
fn the_snippet_does_not_run_a_skipped_script_if_the_hook_is_killed() {
    let host = Host::new(DEFAULT);
    let vmid = host.attached("mkdir set-up");
    host.node.write(&format!("/fakes.fail/{vmid}"), "1\ngot timeout\n");
    let words = ["start", &vmid.to_string(), "--yes", "--tries", "2"];
    let ran = host.run_and_kill_hook("rbd-preflight", &words, "the hook has");
    assert!(ran.code == 0 && host.take_calls() == 1, "{ran:?}");
}

#[test]
fn start_runs_the_script_again_after_a_post_stop() {
    let host = Host::new(DEFAULT);
    let vmid = host.attached("true");
    let qemu = format!("/fakes.qemu/{vmid}");
    let fails_once = format!(
        "cd $RBD_PREFLIGHT_ROOT
        [ -e tried ] || {{ touch tried; {} hook {vmid} post-stop; exit 1; }}\n",
        crate::common::node::program()
    );
    let script = host.read(&qemu).replacen("cd $RBD_PREFLIGHT_ROOT\n", &fails_once, 1);
    executable(&host.node.path(&qemu), &script);
    host.expect(0, &format!("rbd-preflight start {vmid} --yes --tries 2"));
    assert_eq!(host.take_calls(), 2);
}

/// The script starts a helper that ends with the first QEMU, as virtiofsd does.
#[test]
fn start_runs_a_skipped_script_again_before_it_gives_up() {
    let host = Host::new(DEFAULT);
    let vmid = host.attached("touch socket");
    let qemu = format!("/fakes.qemu/{vmid}");
    let needs_helper = "cd $RBD_PREFLIGHT_ROOT
        rm socket 2>/dev/null || { echo 'kvm: Failed to connect to the socket'; exit 1; }
        [ -e tried ] || { touch tried; echo 'kvm: cannot set up guest memory'; exit 1; }\n";
    let script = host.read(&qemu).replacen("cd $RBD_PREFLIGHT_ROOT\n", needs_helper, 1);
    executable(&host.node.path(&qemu), &script);
    // With 6 tries it would give up after the third, which fails like the second.
    for (tries, code, end, calls) in
        [(2, 3, "gave up after 2 tries", 1), (3, 0, "after 3 tries", 2), (6, 0, "after 4 tries", 2)]
    {
        let said = host.expect(code, &format!("rbd-preflight start {vmid} --yes --tries {tries}"));
        assert!(said.contains(end) && host.take_calls() == calls, "{said}");
        succeed(Command::new("sh").args(["-c", SHUT_DOWN_ALL]).current_dir(host.node.path("/")));
        std::fs::remove_file(host.node.path("/tried")).unwrap();
    }
}

#[test]
fn a_script_that_cannot_run_twice_hides_no_error_and_is_not_run_again_for_a_disk() {
    let host = Host::new(DEFAULT);
    let vmid = host.attached("mkdir set-up");
    let record = format!("/run/rbd-preflight/pre-start,{vmid}");
    for (error, tries, end, calls) in [
        ("MAX 2 vcpus allowed per VM on this node", 6, "gave up after 3 tries", 2),
        ("can't map rbd volume", 3, "gave up after 3 tries", 1),
    ] {
        host.node.write(&format!("/fakes.fail/{vmid}"), &format!("9\n{error}\n"));
        let said = host.expect(3, &format!("rbd-preflight start {vmid} --yes --tries {tries}"));
        println!("{said}");
        let (_, answer) = said.split_once(" was not started: ").unwrap();
        assert!(answer.starts_with(error) && answer.contains(end), "{said}");
        assert_eq!(answer.contains("; and when its own hookscript ran again: "), calls == 2);
        assert_eq!(host.take_calls(), calls);
        assert!(host.node.path(&record).exists(), "a failure of the script leaves it");
        std::fs::remove_dir(host.node.path("/set-up")).unwrap();
    }
}

/// Scripts for the first boot of Fedora CoreOS do this.
#[test]
fn a_vm_that_its_script_has_started_itself_is_running() {
    let host = Host::new(DEFAULT);
    let restart = "[ -e once ] && exit; touch once
        rm var/lock/qemu-server/lock-$1.conf; qm start $1; exit 1";
    for vmid in [host.attached(restart), host.vm(Some(restart))] {
        let said = host.expect(0, &format!("rbd-preflight start {vmid} --yes"));
        assert!(said.contains("is running, after 1 try"), "{said}");
        host.assert_writes(vmid);
        assert!(
            Command::new("sh")
                .args(["-c", SHUT_DOWN_ALL])
                .current_dir(host.node.path("/"))
                .status()
                .unwrap()
                .success()
        );
        std::fs::remove_file(host.node.path("/once")).unwrap();
    }
}

/// Such a script may be all that keeps two VMs from one disk.
#[test]
fn a_guest_that_its_own_script_has_refused_does_not_start_at_a_second_call() {
    let tree = super::Tree::new();
    let script = format!("#!/bin/sh\n! mkdir {}\n", tree.path("/called").display());
    executable(&tree.path("/var/lib/vz/snippets/old.sh"), &script);
    tree.good("rbd-preflight", &["attach", "517", "--yes"]);
    let ran = tree.run("qm", &["start", "517"]);
    assert!(ran.code != 0 && tree.path("/called").exists(), "{ran:?}");
}
