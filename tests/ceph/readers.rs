//! Tests starts beside other clients of a disk, with real QEMUs: readers must get through, and a
//! second writer must not. A test node's /proc shows only the processes that are linked into it.

mod failover;
mod looking;
mod open_disks;

use crate::common::guest::{TOOLS, rom};
use crate::common::link::wrapped;
use crate::common::node::{DEFAULT, Node, Ran, finding, new_vmid};
use crate::common::{HANG, Lab, not_tested, succeed, wait_until};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::json;
use std::cell::RefCell;
use std::io::Read;
use std::process::{Child, Command, Stdio};

const SETTINGS: &str = "/etc/rbd-preflight/config.yaml";

/// How QEMU uses the disk.
#[derive(Clone, Copy, PartialEq)]
enum Open {
    Writing,
    /// It is writable, and QEMU stays paused, as in a backup.
    Idle,
    ReadOnly,
    /// The same with `-blockdev`.
    ReadOnlyNode,
    Overlay,
}

/// A VM with one disk.
struct Vm<'a> {
    node: &'a Node,
    vmid: u32,
    image: String,
    qemu: Option<u32>,
}

impl<'a> Vm<'a> {
    /// `rest` follows the volume in the config. Any pool but `rbd` has a storage of its name.
    fn new(node: &'a Node, image: &str, rest: &str) -> Self {
        let (vmid, (pool, name)) = (new_vmid(), image.split_once('/').unwrap());
        let storage = if pool == "rbd" { "ceph-librbd" } else { pool };
        node.vm(vmid, &format!("scsi0: {storage}:{name}{rest}\n"));
        Self { node, vmid, image: image.to_owned(), qemu: None }
    }

    /// The hook has fixed limits of a few seconds for recording a reader and for asking its QEMU,
    /// and takes the reader for a writer if they run out. So it runs before all other work.
    fn hook(&self, phase: &str) -> Ran {
        let mut nice = Command::new("nice");
        nice.arg("--adjustment=-20");
        Ran::of(wrapped(nice, &self.node.command(["hook", &self.vmid.to_string(), phase])))
    }

    /// Returns a command that runs one of the guest's scripts with the node's /run.
    fn tool(&self, name: &str) -> Command {
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-euc", "mount --bind \"$0\" /run; exec \"$@\""]);
        command
            .arg(self.node.path("/run"))
            .args([format!("{TOOLS}/{name}"), self.vmid.to_string()]);
        command
    }

    fn run_qemu(&mut self, open: Open) {
        self.run_qemu_by(open, |qemu| qemu);
    }

    fn run_qemu_by(&mut self, open: Open, wrap: impl Fn(Command) -> Command) {
        self.run_qemu_until(open, wrap, has_own_addresses);
    }

    /// Starts QEMU again until its process `is_placed` in memory as the test needs it.
    fn run_qemu_until(
        &mut self,
        open: Open,
        wrap: impl Fn(Command) -> Command,
        mut is_placed: impl FnMut(u32) -> bool,
    ) {
        let url = url(self.node, &self.image);
        let (pool, name) = self.image.split_once('/').unwrap();
        let node = json!({ "driver": "raw", "node-name": "drive-scsi0", "read-only": true, "file":
            { "driver": "rbd", "pool": pool, "image": name, "conf": self.node.lab.conf() } });
        // The guest can only write, so it stays paused on a read-only disk.
        let (options, disk) = match open {
            Open::Writing => (String::new(), Some(url)),
            Open::Overlay => (String::new(), Some(url + ",snapshot=on")),
            Open::Idle => ("-S".to_owned(), Some(url)),
            Open::ReadOnly => ("-S".to_owned(), Some(url + ",readonly=on")),
            Open::ReadOnlyNode => {
                (format!("-S -blockdev {node} -device virtio-blk,drive=drive-scsi0"), None)
            }
        };
        let mut qemu = self.tool("run");
        qemu.arg(rom()).args(["drive", "none", "default"]).args(disk);
        qemu.env("LAB_QEMU", format!("qemu-system-x86_64 {options}"));
        succeed(&mut wrap(qemu));
        let pid = self.read(&format!("/run/qemu-server/{}.pid", self.vmid)).trim().parse().unwrap();
        if !is_placed(pid) {
            stop(pid);
            return self.run_qemu_until(open, wrap, is_placed);
        }
        self.qemu = Some(pid);
        show_process(self.node, pid);
    }

    fn read(&self, file: &str) -> String {
        std::fs::read_to_string(self.node.path(file)).unwrap()
    }

    /// Starts the VM as Proxmox VE does, and checks that it can use its disk.
    fn start(mut self, open: Open) -> Self {
        self.assert_allowed(&self.hook("pre-start"));
        self.run_and_use(open);
        self
    }

    fn run_and_use(&mut self, open: Open) {
        self.run_qemu(open);
        assert_eq!(self.hook("post-start").code, 0);
        if matches!(open, Open::Writing | Open::Overlay) { self.writes() } else { self.reads() }
    }

    fn writes(&self) {
        let log = || self.read(&format!("/run/lab-guest.{}", self.vmid));
        let before = log().lines().count();
        wait_until("the guest to write", HANG, || log().lines().count() > before + 3);
        assert!(!log().contains("error"), "{}", log());
    }

    /// Has QEMU back the disk up.
    fn reads(&self) {
        let job = json!({ "job-id": "j", "device": "drive-scsi0", "sync": "full", "format": "raw",
            "target": self.node.path(&format!("/{}.raw", self.vmid)), "auto-dismiss": false });
        succeed(self.tool("ask").args(["drive-backup", &job.to_string()]));
        let jobs = || succeed(self.tool("ask").arg("query-jobs"));
        wait_until("the backup to end", HANG, || jobs().contains("concluded"));
        assert!(!jobs().contains("error"), "{}", jobs());
    }

    /// The hook has neither waited nor changed anything.
    #[track_caller]
    fn assert_allowed(&self, hook: &Ran) {
        println!("the hook took {:.2?}:\n{}", hook.took, hook.stderr);
        assert!(hook.code == 0 && !hook.stderr.contains("checking again"), "{hook:?}");
        assert_eq!(self.node.journal().len(), 0);
    }

    #[track_caller]
    fn assert_refused(&self, text: &str) {
        assert_refused(&self.hook("pre-start"), text);
    }

    /// Runs the hook inside a task whose log has these guests, each with its status.
    fn hook_in(&self, task: &str, guests: &[(u32, &str)]) -> Ran {
        let lines = guests.iter().map(|(vmid, status)| {
            format!("INFO: Starting Backup of VM {vmid} (qemu)\nINFO: status = {status}\n")
        });
        let upid = format!("UPID:pve1:0000ABCD:00000001:67000000:{task}:{}:root@pam:", self.vmid);
        self.node.write(&format!("/var/log/pve/tasks/0/{upid}"), &lines.collect::<String>());
        Ran::of(self.node.hook_in_task(self.vmid, task, None))
    }

    /// Starts the VM as vzdump does if it is stopped. Returns the hook's output.
    fn back_up(&mut self) -> String {
        let hook = self.hook_in("vzdump", &[(100, "running"), (self.vmid, "stopped")]);
        self.assert_allowed(&hook);
        self.run_and_use(Open::Idle);
        hook.stderr
    }
}

impl Drop for Vm<'_> {
    fn drop(&mut self) {
        let Some(pid) = self.qemu else { return };
        if std::thread::panicking() {
            return signal(pid, Signal::SIGKILL);
        }
        stop(pid);
    }
}

fn stop(qemu: u32) {
    signal(qemu, Signal::SIGTERM);
    let maps = || std::fs::read(format!("/proc/{qemu}/maps")).unwrap_or_default();
    wait_until("QEMU to exit", HANG, || maps().is_empty());
}

/// Whether Linux has placed the process far from the test's earlier QEMUs. Otherwise a watch's
/// cookie may fit both: [`a_reader_whose_memory_fits_another_watch_counts_as_a_writer`].
fn has_own_addresses(qemu: u32) -> bool {
    thread_local!(static TAKEN: RefCell<Vec<u64>> = const { RefCell::new(Vec::new()) });
    let maps = std::fs::read_to_string(format!("/proc/{qemu}/maps")).unwrap();
    let libc = maps.lines().find(|line| line.contains("/libc.so")).unwrap();
    let start = u64::from_str_radix(libc.split('-').next().unwrap(), 16).unwrap();
    TAKEN.with_borrow_mut(|taken| {
        let is_far = taken.iter().all(|other| other.abs_diff(start) > 16 << 30);
        taken.push(start);
        assert!(taken.len() < 30, "this machine does not randomize addresses");
        is_far
    })
}

fn is_in_memory(pid: u32, address: u64) -> bool {
    let maps = std::fs::read_to_string(format!("/proc/{pid}/maps")).unwrap();
    maps.lines().filter_map(|line| line.split_once(" rw")?.0.split_once('-')).any(|(start, end)| {
        let [start, end] = [start, end].map(|hex| u64::from_str_radix(hex, 16).unwrap());
        (start..end).contains(&address)
    })
}

/// A program on the node, which is killed at the end of the test.
struct Job(Child);

impl Job {
    fn start(node: &Node, command: &mut Command) -> Self {
        let child = command.stderr(Stdio::piped()).spawn().unwrap();
        show_process(node, child.id());
        Self(child)
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[track_caller]
fn assert_refused(hook: &Ran, text: &str) {
    assert!([3, 4].contains(&hook.code) && hook.stderr.contains(text), "{hook:?}");
}

fn signal(pid: u32, signal: Signal) {
    let _ = kill(Pid::from_raw(pid.try_into().unwrap()), signal);
}

fn show_process(node: &Node, pid: u32) {
    let path = format!("/proc/{pid}");
    std::os::unix::fs::symlink(&path, node.path(&path)).unwrap();
}

fn url(node: &Node, image: &str) -> String {
    format!("rbd:{image}:conf={}:id=admin:keyring={}", node.lab.conf(), node.lab.keyring("admin"))
}

/// Fills an image of 8 MiB with data that no copy can skip. `rbd bench` repeats one random byte,
/// which may be zero.
fn fill(node: &Node, image: &str) {
    let mut write = Command::new("qemu-io");
    succeed(write.args(["-f", "raw", "-c", "write -P 1 0 8M", &url(node, image)]));
}

/// A node that refuses a start instead of waiting for a client.
fn node_on(lab: Lab) -> Node {
    let node = Node::on(lab);
    node.write("/proc/sys/kernel/random/boot_id", &format!("{}\n", new_vmid()));
    node.write(SETTINGS, "watcher_grace: 0\n");
    node
}

fn new_name() -> String {
    format!("rbd/vm-{}-data-0", new_vmid())
}

fn node_with_image(features: &str) -> (Node, String) {
    let (node, image) = (node_on(Lab::shared()), new_name());
    node.image(&image, features);
    (node, image)
}

fn writers_record(node: &Node, image: &str) -> String {
    node.lab.rbd(&["image-meta", "get", image, "rbd-preflight.client"])
}

#[test]
fn readers_and_one_writer_start_in_any_order() {
    let ((node, image), other) = (node_with_image(DEFAULT), node_on(Lab::shared()));
    let overlay = ",snapshot=1\nmachine: pc-i440fx-9.2";
    let _elsewhere = [
        Vm::new(&other, &image, ",ro=1").start(Open::ReadOnly),
        Vm::new(&other, &image, ",ro=1").start(Open::ReadOnlyNode),
        Vm::new(&other, &image, overlay).start(Open::Overlay),
    ];
    // Without the hook there is no record, and only its own node can ask it.
    let mut unrecorded = Vm::new(&node, &image, ",ro=1");
    unrecorded.run_qemu(Open::ReadOnly);
    Vm::new(&other, &image, "").assert_refused("in-use-elsewhere");
    let writer = Vm::new(&node, &image, "").start(Open::Writing);

    let record = writers_record(&node, &image);
    let _later = Vm::new(&node, &image, overlay).start(Open::Overlay);
    assert_eq!(writers_record(&node, &image), record);
    writer.writes();
    Vm::new(&node, &image, "").assert_refused("in-use-elsewhere");
    Vm::new(&node, &image, ",snapshot=1\nmachine: pc-q35-10.0").assert_refused("in-use-elsewhere");

    node.write(SETTINGS, "mode: report\n");
    let forecast = |rest| Vm::new(&node, &image, rest).hook("pre-start").stderr;
    assert!(forecast("").contains("in-use-elsewhere"));
    assert!(!forecast(",ro=1").contains("in-use-elsewhere"));
}

#[test]
fn readers_that_start_together_are_all_recorded() {
    let (node, image) = node_with_image(DEFAULT);
    let others = [(); 4].map(|()| node_on(Lab::shared()));
    let mut readers = others.each_ref().map(|other| Vm::new(other, &image, ",ro=1"));
    readers.iter_mut().for_each(|reader| reader.run_qemu(Open::ReadOnly));
    std::thread::scope(|scope| {
        for reader in &readers {
            scope.spawn(|| assert_eq!(reader.hook("post-start").code, 0));
        }
    });
    Vm::new(&node, &image, "").start(Open::Writing);
}

/// Without address randomization, two QEMUs collide as they otherwise do by chance. All test nodes
/// have the same IP address, so nothing else tells their watches apart.
#[test]
fn a_reader_whose_memory_fits_another_watch_counts_as_a_writer() {
    let unrandomized = |command: Command| {
        let mut setarch = Command::new("setarch");
        setarch.arg("--addr-no-randomize");
        wrapped(setarch, &command)
    };
    if !unrandomized(Command::new("true")).status().unwrap().success() {
        return not_tested("this machine does not let a process turn off address randomization");
    }
    // Returns false if the set-up has brought no collision about.
    let play = |open: Open, rest: &str| {
        let ((node, image), other) = (node_with_image(DEFAULT), node_on(Lab::shared()));
        let records = || node.lab.rbd(&["image-meta", "list", &image]);
        let mut first = Vm::new(&other, &image, rest);
        first.run_qemu_until(open, unrandomized, |_| true);
        assert_eq!(first.hook("post-start").code, 0);
        let before = records();
        let cookie = node.lab.rbd_json(&["status", &image])["watchers"][0]["cookie"].as_u64();

        let mut reader = Vm::new(&node, &image, ",ro=1");
        reader.run_qemu_until(Open::ReadOnly, unrandomized, |_| true);
        if !is_in_memory(reader.qemu.unwrap(), cookie.unwrap()) {
            return false;
        }
        // The call notes its place, and so keeps the restarted reader away from it.
        has_own_addresses(first.qemu.unwrap());
        assert_eq!(reader.hook("post-start").code, 0);
        assert_eq!(records(), before);
        let writer = Vm::new(&node, &image, "");
        writer.assert_refused("in-use-elsewhere");

        drop(reader);
        let _restarted = Vm::new(&node, &image, ",ro=1").start(Open::ReadOnly);
        match open {
            Open::ReadOnly => drop(writer.start(Open::Writing)),
            _ => writer.assert_refused("in-use-elsewhere"),
        }
        true
    };
    for (open, rest) in [(Open::Idle, ""), (Open::ReadOnly, ",ro=1")] {
        // The threads' timing still moves a cookie, and the first QEMU's may be in a rare place.
        assert!((0..30).any(|_| play(open, rest)), "the two QEMUs never collide");
    }
}

#[test]
fn a_reader_that_has_renewed_its_watch_still_lets_a_writer_start() {
    let ((node, image), other) = (node_with_image(DEFAULT), node_on(Lab::shared()));
    let watches = || node.lab.rbd_json(&["status", &image])["watchers"].clone();
    let reader = Vm::new(&other, &image, ",ro=1").start(Open::ReadOnly);
    let first = watches();
    // A cookie is an address in QEMU's memory, and about every other time it is reused.
    wait_until("a watch with another cookie", 3 * HANG, || {
        signal(reader.qemu.unwrap(), Signal::SIGSTOP);
        wait_until("Ceph to drop the watch", HANG, || watches() == json!([]));
        signal(reader.qemu.unwrap(), Signal::SIGCONT);
        wait_until("librbd to watch again", HANG, || watches() != json!([]));
        watches() != first
    });
    let _later = Vm::new(&other, &image, ",ro=1").start(Open::ReadOnly);
    let _writer = Vm::new(&node, &image, "").start(Open::Writing);
    Vm::new(&node, &image, "").assert_refused("in-use-elsewhere");
}

#[test]
fn the_same_guest_on_another_node_is_refused_whatever_it_does() {
    let ((node, image), other) = (node_with_image(DEFAULT), node_on(Lab::shared()));
    node.append(SETTINGS, "readers: [127.0.0.1]\n");
    for is_recorded in [false, true] {
        let mut there = Vm::new(&other, &image, "");
        let here = Vm { node: &node, vmid: there.vmid, image: image.clone(), qemu: None };
        node.vm(here.vmid, &there.read(&format!("/etc/pve/qemu-server/{}.conf", here.vmid)));
        there.run_qemu(Open::Idle);
        if is_recorded {
            assert_eq!(there.hook("post-start").code, 0);
            assert!(writers_record(&node, &image).contains("pid"));
        }
        here.assert_refused("in-use-elsewhere");
        succeed(there.tool("ask").arg("cont"));
        there.writes();
        here.assert_refused("in-use-elsewhere");
        succeed(there.tool("ask").arg("stop"));
        here.assert_refused("in-use-elsewhere");
    }
    // A config that says `ro=1` proves nothing about a QEMU that is already running.
    let mut edited = Vm::new(&other, &image, ",ro=1");
    edited.run_qemu(Open::Idle);
    assert_eq!(edited.hook("post-start").code, 0);
    for node in [&node, &other] {
        Vm::new(node, &image, "").assert_refused("in-use-elsewhere");
    }
}

#[test]
fn a_stopped_vm_is_backed_up_beside_a_writer() {
    let (node, image) = node_with_image(DEFAULT);
    let writer = Vm::new(&node, &image, "").start(Open::Writing);
    let record = writers_record(&node, &image);
    let mut stopped = Vm::new(&node, &image, "\nlock: backup");
    let vmid = stopped.vmid;
    for (task, guests) in [
        ("vzdump", &[(100, "stopped"), (vmid, "running")][..]),
        ("vzdump", &[(vmid, "stopped"), (vmid * 10, "stopped")]),
        ("vzdump", &[(vmid, "running\nINFO: status = stopped")]),
        ("vzdump", &[]),
        ("qmstart", &[(vmid, "stopped")]),
    ] {
        assert_refused(&stopped.hook_in(task, guests), "in-use-elsewhere");
    }
    let said = stopped.back_up();
    assert!(said.contains(&format!("`qm start {vmid}` during the backup")), "{said}");
    assert_eq!(writers_record(&node, &image), record);
    writer.writes();
    drop(writer);
    Vm::new(&node, &image, "").assert_refused("in-use-elsewhere");
}

#[test]
fn neither_a_manual_lock_nor_a_non_primary_image_stops_a_reader() {
    let (node, locked) = node_with_image(DEFAULT);
    node.lab.rbd(&["lock", "add", &locked, "golden-image"]);
    let mut cases = vec![(locked, "lock-external")];
    let pool = format!("copies{}", new_vmid());
    node.lab.ceph(&["osd", "pool", "create", &pool, "1"]);
    node.lab.rbd(&["pool", "init", &pool]);
    node.lab.rbd(&["mirror", "pool", "enable", &pool, "image"]);
    node.storage(&pool, &format!("pool {pool}"));
    let copy = format!("{pool}/vm-100-disk-0");
    node.image(&copy, DEFAULT);
    node.lab.rbd(&["mirror", "image", "enable", &copy, "journal"]);
    node.lab.rbd(&["mirror", "image", "demote", &copy]);
    cases.push((copy, "image-non-primary"));
    for (image, code) in cases {
        Vm::new(&node, &image, "").assert_refused(code);
        Vm::new(&node, &image, ",ro=1").start(Open::ReadOnly);
        Vm::new(&node, &image, "\nlock: backup").back_up();
    }
}

#[test]
fn the_copy_of_a_snapshot_stops_no_start_and_hides_no_writer() {
    let (node, image) = node_with_image(DEFAULT);
    let snapshot = format!("{image}@nightly");
    fill(&node, &image);
    node.lab.rbd(&["snap", "create", &snapshot]);
    let mut convert = Command::new("qemu-img");
    convert.args(["convert", "-r", "1k", "-f", "raw", &url(&node, &snapshot)]);
    let mut copy = Job::start(&node, convert.arg(node.path("/copy.raw")));
    wait_until("the copy to begin", HANG, || node.path("/copy.raw").exists());

    let vm = Vm::new(&node, &image, "");
    for place in [&node, &node_on(Lab::shared())] {
        let mut idle = Vm::new(place, &image, "");
        idle.run_qemu(Open::Idle);
        vm.assert_refused("in-use-elsewhere");
    }
    finding(&node.check(vm.vmid), "in-use-allowed");
    vm.start(Open::Writing);
    assert_eq!(copy.0.try_wait().unwrap(), None);
}

/// The job is frozen while the hook runs, so that it cannot finish too early.
#[test]
fn a_guest_starts_during_a_flatten_or_a_migration() {
    let (node, parent) = (node_on(Lab::own(&["--watch-timeout", "900"])), new_name());
    node.lab.rbd(&["create", "--size=8M", "--object-size=16K", &parent]);
    fill(&node, &parent);
    let (snapshot, clone, moved) = (format!("{parent}@base"), new_name(), new_name());
    node.lab.rbd(&["copy", &parent, &moved]);
    node.lab.rbd(&["migration", "prepare", &moved]);
    node.lab.rbd(&["snap", "create", &snapshot]);
    node.lab.rbd(&["clone", "--rbd-default-clone-format=2", &snapshot, &clone]);
    for (image, words) in [(clone, "flatten"), (moved, "migration execute")] {
        let mut vm = Vm::new(&node, &image, "");
        let mut rbd = node.lab.command("rbd");
        rbd.args(words.split(' ')).args([&image, "--rbd-concurrent-management-ops=1"]);
        let mut job = Job::start(&node, &mut rbd);
        job.0.stderr.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        signal(job.0.id(), Signal::SIGSTOP);
        vm.assert_allowed(&vm.hook("pre-start"));
        let seen = finding(&node.check(vm.vmid), "in-use-allowed")["detail"].to_string();
        assert!(seen.contains(&format!("it is `rbd {words}`")), "{seen}");
        // QEMU cannot exit while its first write waits for the frozen job, so it must not be
        // restarted. Its place in memory does not matter, because no hook runs beside it.
        vm.run_qemu_until(Open::Writing, |qemu| qemu, |_| true);
        signal(job.0.id(), Signal::SIGCONT);
        vm.writes();
        assert!(job.0.wait().unwrap().success(), "{words}");
        vm.writes();
    }
}

#[test]
fn a_refusal_says_why_shared_disks_does_not_apply() {
    let (node, image) = node_with_image("layering,exclusive-lock");
    let _first = Vm::new(&node, &image, "").start(Open::Writing);
    let second = Vm::new(&node, &image, ",shared=1");
    assert!(!second.hook("pre-start").stderr.contains("shared_disks"));
    node.append(SETTINGS, &format!("guests:\n  {}:\n    shared_disks: [scsi0]\n", second.vmid));
    second.assert_refused("`shared_disks` does not apply to this disk, because its image has");
}

#[test]
fn a_shared_disk_needs_the_setting_that_the_refusal_names() {
    let (node, image) = node_with_image("layering");
    let first = Vm::new(&node, &image, "").start(Open::Writing);
    // The test's guests have no cluster file system, and would overwrite each other's records.
    succeed(first.tool("ask").arg("stop"));
    let (second, setting) = (Vm::new(&node, &image, ",shared=1"), "shared_disks: [scsi0]");
    second.assert_refused(setting);
    node.append(SETTINGS, &format!("guests:\n  {}:\n    {setting}\n", second.vmid));
    node.assert_healthy(second.vmid);
    second.start(Open::Writing);
}
