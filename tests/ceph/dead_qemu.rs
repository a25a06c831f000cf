//! Tests starts after a real QEMU has died. Its clients must not delay the start, and a live client
//! must never be mistaken for one of them. The test node's /proc shows only the processes that are
//! linked into it, so any other client looks as if it ran on a machine behind the same NAT.

use crate::beyond_disks::{QEMU_EXITED, heading, task};
use crate::common::guest::{TOOLS, rom};
use crate::common::node::{DEFAULT, Node, Ran, finding, new_vmid};
use crate::common::{HANG, Lab, executable, wait_until};
use crate::report_mode::forecast;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rbd_preflight::change::session::GuestSession;
use rbd_preflight::facts::last_start::StartNote;
use rbd_preflight::facts::process::ProcessStat;
use rbd_preflight::journal::last_start::read_start_note;
use rbd_preflight::read::client_evidence;
use rbd_preflight::sys::procfs::read_process_stat;
use rbd_preflight::sys::root::Root;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::process::{Child, Command, Stdio};

const QEMU: &str = "qemu-system-x86_64";

/// Runs a client whose watch outlives it. To leave room for an unlimited stack, Linux puts its
/// memory far below that of other processes. Otherwise the watch's cookie may fit a live process by
/// chance, and the tool would wait for that watch.
const AT_OWN_ADDRESSES: &str = "prlimit --stack=unlimited";

/// A VM whose disks QEMU opens itself. The guest writes to each.
struct Vm<'a> {
    node: &'a Node,
    vmid: u32,
    images: Vec<String>,
    qemu: Option<u32>,
}

impl<'a> Vm<'a> {
    fn new(node: &'a Node) -> Self {
        let mut vm = Self { node, vmid: new_vmid(), images: Vec::new(), qemu: None };
        vm.add_disk();
        vm
    }

    fn add_disk(&mut self) {
        let vmid = self.vmid;
        self.images.push(format!("rbd/vm-{vmid}-disk-{}", self.images.len()));
        self.node.image(self.images.last().unwrap(), DEFAULT);
        let line = |n| format!("scsi{n}: ceph-librbd:vm-{vmid}-disk-{n},size=8M\n");
        self.node.vm(vmid, &(0..self.images.len()).map(line).collect::<String>());
    }

    fn hook(&self, phase: &str) -> Ran {
        self.node.run(["hook", &self.vmid.to_string(), phase])
    }

    /// Returns what the pre-start hook says in `mode: report`. A hook that runs out of time lets a
    /// start through without having seen its watches, and replaces the note of the last start. So
    /// each repetition gets the note that the first hook found.
    fn forecast(&self) -> String {
        let file = self.node.path(&format!("/run/rbd-preflight/last-start,{}", self.vmid));
        let found = std::fs::read(&file).ok();
        let mut said = String::new();
        wait_until("a hook that sees the watches of each disk in time", HANG, || {
            said = forecast(|| {
                if let Some(note) = &found {
                    std::fs::write(&file, note).unwrap();
                }
                self.node.command(["hook", &self.vmid.to_string(), "pre-start"])
            });
            let note = read_start_note(&Root::new(self.node.path("/")), self.vmid);
            note.is_some_and(|note| note.images.len() == self.images.len())
        });
        said
    }

    /// Runs QEMU with this command; returns whether it has started.
    fn run_qemu(&self, command: &str) -> bool {
        let (conf, keyring) = (self.node.lab.conf(), self.node.lab.keyring("admin"));
        let url = |image| format!("rbd:{image}:conf={conf}:id=admin:keyring={keyring}");
        let mut qemu = Command::new("unshare");
        qemu.args(["--mount", "sh", "-euc", "mount --bind \"$0\" /run; exec \"$@\""])
            .arg(self.node.path("/run"))
            .args([&format!("{TOOLS}/run"), &self.vmid.to_string(), rom()])
            .args(["drive", "none", "default"])
            .args(self.images.iter().map(url))
            .env("LAB_QEMU", command);
        qemu.output().unwrap().status.success()
    }

    /// Runs a QEMU that opens the disks and then exits.
    fn run_failing_qemu(&self) {
        assert!(!self.run_qemu(&format!("{AT_OWN_ADDRESSES} {QEMU} -device no-such-device")));
    }

    fn pid_file(&self) -> std::path::PathBuf {
        self.node.path(&format!("/run/qemu-server/{}.pid", self.vmid))
    }

    /// Starts the VM as Proxmox VE does, and returns the output of the pre-start hook.
    fn start(&mut self) -> String {
        let before = self.hook("pre-start");
        assert!(before.code == 0 && self.run_qemu(QEMU), "{before:?}");
        let pid = std::fs::read_to_string(self.pid_file()).unwrap().trim().parse().unwrap();
        self.qemu = Some(pid);
        show_process(self.node, pid, pid);
        assert_eq!(self.hook("post-start").code, 0);
        self.writes_on();
        before.stderr
    }

    fn fail_to_start(&self) {
        let before = self.hook("pre-start");
        assert!(before.code == 0, "{before:?}");
        self.run_failing_qemu();
    }

    /// `start` must give up without waiting. The guest's own hookscript simulates a QEMU that
    /// exits.
    fn fail_twice_without_hook(&self) {
        let (vmid, conf) = (self.vmid, self.node.lab.conf());
        let script = format!(
            "#!/usr/bin/env -S {AT_OWN_ADDRESSES} /usr/bin/python3\nimport os, rados, rbd\n\
            cluster = rados.Rados(conffile='{conf}'); cluster.connect()\n\
            image = rbd.Image(cluster.open_ioctx('rbd'), 'vm-{vmid}-disk-0'); os._exit(1)\n"
        );
        executable(&self.node.path("/var/lib/vz/snippets/exits"), &script);
        let config = format!("/etc/pve/nodes/pve1/qemu-server/{vmid}.conf");
        self.node.append(&config, "hookscript: local:snippets/exits\n");
        let mut start = self.node.command(["start", &vmid.to_string(), "--yes", "--tries", "2"]);
        let fakes = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fakes");
        start.env("PATH", format!("{fakes}:{}", std::env::var("PATH").unwrap()));
        let ran = Ran::of(start);
        assert!(ran.code == 3 && self.clients().len() == 2, "{ran:?}");
        assert!(!format!("{ran:?}").contains("checking again"), "{ran:?}");
    }

    fn writes_on(&self) {
        let file = self.node.path(&format!("/run/lab-guest.{}", self.vmid));
        let log = || std::fs::read_to_string(&file).unwrap();
        let before = log().lines().count();
        wait_until("the guest to write", HANG, || log().lines().count() > before + 20);
        assert!(!log().contains("error"), "{}", log());
    }

    fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(self.qemu.unwrap().try_into().unwrap()), signal).unwrap();
    }

    /// Kills QEMU and returns its PID.
    fn kill(&mut self) -> u32 {
        self.signal(Signal::SIGKILL);
        let pid = self.qemu.take().unwrap();
        let stat = || read_process_stat(&Root::new("/"), pid).unwrap();
        wait_until("QEMU to exit", HANG, || stat().is_none_or(ProcessStat::has_exited));
        pid
    }

    fn clients(&self) -> Vec<String> {
        let status = self.node.lab.rbd_json(&["status", &self.images[0]]);
        let watchers = status["watchers"].as_array().unwrap().iter();
        watchers.map(|watcher| watcher["address"].as_str().unwrap().to_owned()).collect()
    }

    /// Asserts that the hook refuses the start and fences no client.
    fn assert_refused(&self, why: &str) {
        let (before, settings) = (blocklist(self.node), "/etc/rbd-preflight/config.yaml");
        self.node.write(settings, "watcher_grace: 1\n");
        let hook = self.hook("pre-start");
        self.node.write(settings, "");
        assert!(hook.code == 4 && hook.stderr.contains("in-use-elsewhere"), "{why}: {hook:?}");
        assert_eq!(blocklist(self.node), before, "{why}");
    }

    fn seen(&self, code: &str) -> String {
        finding(&self.node.check(self.vmid), code)["detail"].as_str().unwrap().to_owned()
    }
}

impl Drop for Vm<'_> {
    fn drop(&mut self) {
        if self.qemu.is_some() {
            self.signal(Signal::SIGKILL);
        }
    }
}

/// Makes a real process appear in the node's /proc under the PID `id`.
fn show_process(node: &Node, real: u32, id: u32) {
    let link = node.path(&format!("/proc/{id}"));
    let _ = std::fs::remove_file(&link);
    std::os::unix::fs::symlink(format!("/proc/{real}"), link).unwrap();
}

fn blocklist(node: &Node) -> Vec<String> {
    let list = node.lab.ceph(&["osd", "blocklist", "ls"]);
    list.split_whitespace().filter(|word| word.contains('/')).map(str::to_owned).collect()
}

/// Starts a script on the node that keeps an image open, without locking it, until its standard
/// input is closed.
fn open_by_script(node: &Node, image: &str) -> Child {
    let script = "import rados, rbd, sys\n\
        with rados.Rados(conffile=sys.argv[1], rados_id='admin') as c, c.open_ioctx('rbd') as io:\n\
        \twith rbd.Image(io, sys.argv[2]) as image:\n\
        \t\tprint(flush=True); sys.stdin.read(); image.read(0, 512)";
    let mut python = Command::new("/usr/bin/python3");
    python.args(["-c", script, &node.lab.conf(), image.trim_start_matches("rbd/")]);
    let mut child = python.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    BufReader::new(child.stdout.as_mut().unwrap()).read_line(&mut String::new()).unwrap();
    show_process(node, child.id(), child.id());
    child
}

/// Ends the script, and asserts that it could still read the image.
fn close(mut script: Child) {
    assert!(script.wait().unwrap().success());
}

/// Ceph keeps a dead client's watch for longer than the test takes, however slow the machine is.
#[test]
fn a_start_waits_for_no_client_of_a_dead_qemu_and_fences_no_other() {
    let node = Node::on(Lab::own(&["--watch-timeout", "900"]));
    node.write("/proc/sys/kernel/random/boot_id", "only\n");
    let mut vm = Vm::new(&node);

    vm.fail_to_start();
    assert!(vm.seen("lock-dying").contains("the guest's own QEMU, whose start failed"));
    let script = open_by_script(&node, &vm.images[0]);
    vm.assert_refused("a script has the image open");
    close(script);
    vm.fail_to_start();
    let said = vm.start();
    assert_eq!(said.lines().count(), 1, "a healthy start prints no alarm: {said}");
    assert_eq!((vm.clients().len(), blocklist(&node).len(), node.journal().len()), (3, 0, 0));
    let record = node.lab.rbd(&["image-meta", "get", &vm.images[0], "rbd-preflight.client"]);
    assert!(record.contains(&format!(r#""pid":{},"#, vm.qemu.unwrap())), "{record}");

    Vm::new(&node).fail_twice_without_hook();

    let mut vm = Vm::new(&node);
    vm.start();
    let own = vm.clients();
    vm.signal(Signal::SIGSTOP);
    std::fs::remove_file(vm.pid_file()).unwrap();
    vm.assert_refused("QEMU is stuck, and Proxmox VE has lost track of it");
    vm.signal(Signal::SIGCONT);
    vm.writes_on();

    let backup = open_by_script(&node, &vm.images[0]);
    let pid = vm.kill();
    vm.assert_refused("a backup has the image open");
    close(backup);

    show_process(&node, std::process::id(), pid);
    let left = format!("left by the guest's own QEMU (process {pid}), which has exited");
    assert!(vm.seen("lock-stale").ends_with(&left), "another process has its ID");
    let said = vm.start();
    assert!(said.contains(&left) && !said.contains("checking again"), "{said}");
    assert_eq!(blocklist(&node), own);

    // QEMU has not opened the second disk, so another machine's client is the only one on it. A
    // migration target takes over the first disk.
    vm.add_disk();
    let masqueraded = node.lab.writer(&vm.images[1]);
    assert_eq!(vm.hook("post-start").code, 0);
    let target = node.lab.writer(&vm.images[0]);
    vm.kill();
    vm.assert_refused("other machines write to the disks");
    assert!(masqueraded.alive());
    // The target may be waiting for the lock that QEMU held when it was killed, so it is not
    // required to write.
    assert_eq!(blocklist(&node), own);
    drop(target);
}

#[test]
fn mode_report_knows_the_watches_of_failed_starts() {
    let node = Node::on(Lab::own(&["--watch-timeout", "900"]));
    node.storage("new", "pool rbd; krbd 0");
    for settings in ["mode: report\n", "storages: {new: report}\n"] {
        node.write("/etc/pve/rbd-preflight.yaml", settings);
        let mut vm = Vm::new(&node);
        vm.add_disk();
        let vmid = vm.vmid;
        let disks = format!("scsi0: ceph-librbd:vm-{vmid}-disk-0\nscsi1: new:vm-{vmid}-disk-1\n");
        node.vm(vmid, &disks);
        let hook = || vm.forecast();
        for failures in 1..=3 {
            let said = hook();
            assert!(said.contains("would have done nothing"), "{settings}{said}");
            vm.run_failing_qemu();
            assert_eq!(vm.clients().len(), failures);
            assert_eq!(heading(&node, vmid), ("its disks are ready".to_owned(), 0), "{settings}");
        }
        let script = open_by_script(&node, &vm.images[1]);
        assert!(hook().contains("and refused the start"), "{settings}");
        close(script);
        assert_eq!(node.lab.rbd(&["image-meta", "list", &vm.images[1]]).matches("rbd-").count(), 0);
    }
    assert_eq!((blocklist(&node).len(), node.journal().len()), (0, 0));
}

#[test]
fn without_the_hook_the_first_line_has_the_cause_of_the_failed_start() {
    let node = Node::on(Lab::own(&["--watch-timeout", "900"]));
    let vm = Vm::new(&node);
    vm.run_failing_qemu();
    // A real node always has daemons that have librados loaded.
    let daemon = open_by_script(&node, &Vm::new(&node).images[0]);
    let cause = "kvm: -device no-such-device: 'no-such-device' is not a valid device model name";
    task(&node, 1, "qmstart", vm.vmid, &format!("{cause}\n{QEMU_EXITED}"));
    println!("{}", node.run(["check", &vm.vmid.to_string()]).stdout);
    let (line, code) = heading(&node, vm.vmid);
    assert!(line.starts_with("refused: its last start failed ") && line.ends_with(cause), "{line}");
    assert_eq!(code, 4);
    close(daemon);

    let assert_client_comes_first = || {
        let (line, _) = heading(&node, vm.vmid);
        assert!(line.starts_with("refused: scsi0: another client"), "{line}");
    };
    let script = open_by_script(&node, &vm.images[0]);
    assert_client_comes_first();
    close(script);
    let _writer = node.lab.writer(&vm.images[0]);
    assert_client_comes_first();
}

/// QEMU has a client for each disk, so the findings of its disks differ in their addresses.
#[test]
fn the_task_log_tells_a_problem_of_four_disks_once() {
    let node = Node::on(Lab::own(&["--watch-timeout", "900"]));
    node.write("/proc/sys/kernel/random/boot_id", "only\n");
    let mut vm = Vm::new(&node);
    (1..4).for_each(|_| vm.add_disk());
    vm.start();

    std::fs::remove_file(vm.pid_file()).unwrap();
    node.write("/etc/rbd-preflight/config.yaml", "watcher_grace: 1\n");
    let refusal = vm.hook("pre-start").stderr;
    node.write("/etc/rbd-preflight/config.yaml", "");
    vm.kill();
    let after_crash = vm.start();
    println!("{refusal}\n{after_crash}");

    assert_eq!(refusal.matches("[in-use-elsewhere]").count(), 1);
    assert_eq!(refusal.matches("to do:").count(), 1);
    for image in &vm.images {
        let name = image.trim_start_matches("rbd/");
        assert!(refusal.contains(&format!(" status {name}\n")), "{name}");
    }
    assert_eq!(after_crash.matches("[lock-stale]").count(), 1);
    assert!(after_crash.contains("found: scsi0, scsi1, scsi2, scsi3: "));
    assert!(after_crash.contains("left by the guest's own QEMU"));
    assert_eq!(after_crash.matches("done: break the lock").count(), 4);
}

/// The next QEMU would fence the owner only with its first write, after firmware and boot loader.
#[test]
fn a_frozen_owner_never_writes_beside_the_next_qemu() {
    let node = Node::new();
    node.write("/proc/sys/kernel/random/boot_id", "only\n");
    let mut old = Vm::new(&node);
    old.start();
    old.signal(Signal::SIGSTOP);
    std::fs::remove_file(old.pid_file()).unwrap();
    let old_log = node.path("/run/old-guest");
    std::fs::rename(node.path(&format!("/run/lab-guest.{}", old.vmid)), &old_log).unwrap();
    let log = || std::fs::read_to_string(&old_log).unwrap();
    // The guest logs a flush after each four writes, even if they have all failed.
    let flushes =
        || log().rsplit("disk").skip(1).filter(|it| it.matches("write").count() < 4).count();
    wait_until("its watch is dropped", HANG, || old.clients().is_empty());
    // Ceph may have acknowledged one flush that the guest has not heard of yet.
    let most = flushes() + 1;

    let mut new = Vm { node: &node, vmid: old.vmid, images: old.images.clone(), qemu: None };
    let hook = new.hook("pre-start");
    assert!(hook.code == 0 && new.run_qemu(&format!("{QEMU} -S")), "{hook:?}");
    new.qemu = std::fs::read_to_string(new.pid_file()).unwrap().trim().parse().ok();
    old.signal(Signal::SIGCONT);
    wait_until("the old guest tries to write", HANG, || {
        log().contains("error") || flushes() > most
    });
    let socket = node.path(&format!("/run/qemu-server/{}.qmp", new.vmid));
    let mut qmp = UnixStream::connect(socket).unwrap();
    qmp.write_all(br#"{"execute":"qmp_capabilities"}{"execute":"cont"}"#).unwrap();
    new.writes_on();
    assert!(flushes() <= most, "both guests have written: {hook:?}");
}

/// Ceph would have dropped a dead QEMU's watch by then, so a watch that is left has a live client.
#[test]
fn a_writer_does_not_pass_for_a_failed_start_beyond_the_clusters_own_watch_timeout() {
    let (node, vmid, spec) = Node::with_vm_on("ceph-librbd", "rbd", DEFAULT);
    node.append("/etc/pve/ceph.conf", "\n[client]\nosd_client_watch_timeout = 7\n");
    let _writer = node.lab.writer(&spec);
    let root = Root::new(node.path("/"));
    let survey = GuestSession::open(&root, vmid).unwrap().survey_within(HANG).unwrap();
    let note = StartNote { at: Default::default(), images: [].into() };
    let start = client_evidence::failed_start(&root, &survey, note, HANG).unwrap();
    assert_eq!(start.watch_timeout.take().unwrap().as_secs(), 7);
}
