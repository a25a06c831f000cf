//! `rescue` gives a running guest with librbd disks new Ceph clients. The guest is tests/lab/guest:
//! it writes numbered, checksummed records, flushes them, and logs every I/O error it sees.

mod advice;
mod caches;
mod interference;
mod modes;
mod object_map;
mod other_host;
mod outage;
mod recorded_client;

use super::advice::{guard_of, line_within, paste, paste_too_late, steps_of};
use super::watch::Watcher;
use crate::common::guest::{READ_BACK, Started, TOOLS, USUAL, rom};
use crate::common::node::{DEFAULT, Node, Ran, codes, finding, new_vmid};
use crate::common::permit::{ForQemu, with_permit};
use crate::common::{HANG, Lab, Writer, succeed, unique, wait_until};
use crate::examples::faults;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rbd_preflight::read::pve::qmp::Qmp;
use rbd_preflight::sys::root::Root;
use serde_json::{Value, json};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

pub struct Guest {
    pub node: Node,
    pub vmid: u32,
    /// The images that the guest writes to.
    pub images: Vec<String>,
    /// The image that holds the EFI variables.
    pub efi: String,
}

impl Guest {
    /// Starts a guest that writes to `disks` disks.
    pub fn start(disks: usize, how: Started) -> Self {
        Self::start_on(Node::new(), "ceph-librbd", disks, how)
    }

    pub fn start_on(node: Node, storage: &str, disks: usize, how: Started) -> Self {
        Self::start_prepared(node, storage, disks, how, |_, _| ())
    }

    /// Like `start_on`, but calls `prepare` on each of `images` before the guest starts.
    pub fn start_prepared(
        node: Node,
        storage: &str,
        disks: usize,
        how: Started,
        prepare: impl Fn(&Node, &str),
    ) -> Self {
        let vmid = new_vmid();
        // A storage on another pool than `rbd` has that pool's name.
        let pool = if storage.starts_with("pool") { storage } else { "rbd" };
        let images: Vec<String> =
            (0..disks).map(|disk| format!("{pool}/vm-{vmid}-disk-{disk}")).collect();
        let efi = format!("{pool}/vm-{vmid}-efi");
        node.image(&efi, DEFAULT);
        let mut config = format!(
            "name: db\nbios: ovmf\nefidisk0: {storage}:vm-{vmid}-efi,efitype=4m,size=528K\n"
        );
        let errors = if how.errors == "stop" { ",werror=stop,rerror=stop" } else { "" };
        for ((disk, image), cache) in images.iter().enumerate().zip(how.cache.split(',').cycle()) {
            node.image(image, DEFAULT);
            prepare(&node, image);
            let options = format!("size=8M,cache={cache}{errors}");
            config += &format!("scsi{disk}: {storage}:vm-{vmid}-disk-{disk},{options}\n");
        }
        node.vm(vmid, &config);
        let guest = Self { node, vmid, images, efi };
        guest.boot(storage, how);
        guest
    }

    /// Starts QEMU, and waits until the guest writes.
    fn boot(&self, storage: &str, how: Started) {
        self.boot_with(self.qemu(storage, how));
    }

    /// Returns the command that starts the guest's QEMU.
    fn qemu(&self, storage: &str, how: Started) -> Command {
        let Self { node, vmid, images, efi } = self;
        // Build the image path the way Proxmox VE passes it to QEMU
        // (`PVE::Storage::RBDPlugin::path`).
        let file = |path: &str| node.path(path).display().to_string();
        let cluster = match storage {
            FAR => {
                format!("mon_host={}:auth_client_required=cephx", monitor(node).replace(':', "\\:"))
            }
            _ => format!("conf={}", file("/etc/pve/ceph.conf")),
        };
        let keyring = file(&format!("/etc/pve/priv/ceph/{storage}.keyring"));
        let user = if storage.starts_with(WEAK) { storage } else { "admin" };
        let url = |image: &String| format!("rbd:{image}:{cluster}:id={user}:keyring={keyring}");
        let Started { form, cache, errors } = how;
        // QEMU sees the node's /run as its own.
        let mut qemu = Command::new("unshare");
        qemu.args(["--mount", "sh", "-euc", "mount --bind \"$0\" /run; exec \"$@\""])
            .arg(node.path("/run"));
        qemu.arg(format!("{TOOLS}/run"))
            .arg(vmid.to_string())
            .arg(rom())
            .args([form, cache, errors]);
        qemu.arg(format!("efidisk0={}", url(efi))).args(images.iter().map(url));
        qemu
    }

    fn boot_with(&self, mut qemu: Command) {
        succeed(&mut qemu);
        let process = format!("/proc/{}", self.pid().unwrap());
        std::os::unix::fs::symlink(&process, self.node.path(&process)).unwrap();
        // The test guest never uses the EFI disk, but real firmware writes to it at every boot.
        let write = json!({ "command-line": "qemu-io drive-efidisk0 \"write 0 4k\"" });
        assert_eq!(self.ask("human-monitor-command", write), "");
        self.writes_on();
    }

    /// Starts a guest on a private cluster that can be paused. The guest's requests time out while
    /// it is.
    pub fn start_on_own_cluster() -> Self {
        let node = Node::on(Lab::own(&["--watch-timeout", "10"]));
        let conf = std::fs::read_to_string(node.path("/etc/pve/ceph.conf")).unwrap();
        node.write("/etc/pve/ceph.conf", &format!("{conf}\n[client]\nrados_osd_op_timeout = 2\n"));
        Self::start_on(node, "ceph-librbd", 1, USUAL)
    }

    /// Freezes the OSD until the guest is paused, and for longer than the OSD's watch timeout.
    fn pause_by_silence(&self) {
        self.node.lab.pause("osd");
        wait_until("the guest to be paused", HANG, || self.status() == "io-error");
        std::thread::sleep(Duration::from_secs(12));
        self.node.lab.resume("osd");
    }

    /// Returns QEMU's PID, or `None` once it has exited.
    fn pid(&self) -> Option<i32> {
        let file = self.node.path(&format!("/run/qemu-server/{}.pid", self.vmid));
        std::fs::read_to_string(file).ok()?.trim().parse().ok()
    }

    fn log(&self) -> String {
        std::fs::read_to_string(self.node.path(&format!("/run/lab-guest.{}", self.vmid))).unwrap()
    }

    /// Returns the number of the last flushed record on each disk.
    fn flushed(&self) -> Vec<u32> {
        let log = self.log();
        let whole = log.rsplit_once('\n').map_or_default(|(whole, _)| whole);
        let last = |disk: usize| {
            let start = format!("disk {disk} ");
            whole
                .lines()
                .rev()
                .find_map(|line| line.strip_prefix(&start))
                .map_or(0, |n| n.parse().unwrap())
        };
        (0..self.images.len()).map(last).collect()
    }

    pub fn writes_on(&self) {
        let before = self.flushed();
        wait_until("the guest to write on", HANG, || {
            self.flushed().iter().zip(&before).all(|(now, before)| now >= &(before + 20))
        });
    }

    fn journal_lines(&self) -> usize {
        let text = std::fs::read(self.node.path("/var/lib/rbd-preflight/journal.jsonl"))
            .unwrap_or_default();
        text.iter().filter(|byte| **byte == b'\n').count()
    }

    fn ask(&self, command: &str, arguments: Value) -> Value {
        let root = Root::new(self.node.path("/"));
        let mut qmp = Qmp::connect(&root, self.vmid, HANG).unwrap();
        with_permit(ForQemu(command), |permit| qmp.change(&permit, command, arguments)).unwrap()
    }

    pub fn status(&self) -> String {
        self.ask("query-status", json!({}))["status"].as_str().unwrap().to_owned()
    }

    /// Blocklists the guest's Ceph clients.
    fn fence(&self) {
        self.fence_images(&self.images.iter().chain([&self.efi]).collect::<Vec<_>>());
    }

    pub fn fence_images(&self, images: &[&String]) {
        self.fence_images_for(images, "3600");
    }

    fn fence_images_for(&self, images: &[&String], seconds: &str) {
        for image in images {
            for watcher in
                self.node.lab.rbd_json(&["status", image])["watchers"].as_array().unwrap()
            {
                self.node.lab.ceph(&[
                    "osd",
                    "blocklist",
                    "add",
                    watcher["address"].as_str().unwrap(),
                    seconds,
                ]);
            }
        }
    }

    pub fn fence_until_paused(&self) {
        self.fence();
        wait_until("the guest to be paused", HANG, || self.status() == "io-error");
    }

    pub fn rescue(&self) -> Ran {
        self.node.run(["rescue", &self.vmid.to_string(), "--yes"])
    }

    pub fn assert_rescued(&self) {
        let ran = self.rescue();
        assert_eq!(ran.code, 0, "{ran:#?}");
        let keyring = std::fs::read_to_string(self.node.lab.keyring("admin")).unwrap();
        let key = keyring.split("key = ").nth(1).unwrap().trim();
        assert!(!format!("{ran:?}{:?}", self.node.journal()).contains(key));
        assert_eq!(self.status(), "running");
        self.writes_on();
    }

    /// Asserts that `rescue` refuses with a message containing `words`, and changes nothing.
    fn assert_refused(&self, words: &str) -> String {
        let (status, records) = (self.status(), self.node.journal().len());
        let ran = self.rescue();
        assert_eq!(ran.code, 4, "{ran:#?}");
        assert!(ran.stderr.contains(words), "`{words}` is not in {ran:#?}");
        assert_eq!((self.status(), self.node.journal().len()), (status, records));
        ran.stderr
    }

    /// Shuts the guest down and verifies what it wrote: no gaps, no torn records, no errors in its
    /// log, and exactly one boot.
    pub fn assert_whole(self) {
        self.shut_down();
        self.assert_records();
    }

    pub fn shut_down(&self) {
        self.ask("quit", json!({}));
        wait_until("QEMU to end", HANG, || self.pid().is_none());
    }

    pub fn assert_records(&self) {
        assert_eq!(self.faulty_records(), [""; 0]);
    }

    /// Returns a line for each error that the guest has seen, and each record that is missing.
    fn faulty_records(&self) -> Vec<String> {
        self.faulty_records_by(&[])
    }

    /// Runs records.py on a copy of a disk.
    fn verify_records(&self, file: &Path, flushed: u32) -> Ran {
        let log = self.log();
        let boots: Vec<&str> = log.lines().filter_map(|line| line.strip_prefix("boot ")).collect();
        assert_eq!(boots.len(), 1, "{log}");
        let mut records = Command::new("python3");
        records.arg(format!("{TOOLS}/records.py")).arg(file).args([boots[0], &flushed.to_string()]);
        Ran::of(records)
    }

    /// Like `faulty_records`, with options for tests/lab/read-back.
    fn faulty_records_by(&self, options: &[&str]) -> Vec<String> {
        let log = self.log();
        let mut faults: Vec<String> =
            log.lines().filter(|line| line.contains("error")).map(str::to_owned).collect();
        for (image, flushed) in self.images.iter().zip(self.flushed()) {
            let file = Path::new(env!("CARGO_TARGET_TMPDIR")).join(unique("records"));
            succeed(self.node.lab.command(READ_BACK).args(options).arg(image).arg(&file));
            let ran = self.verify_records(&file, flushed);
            if ran.code != 0 {
                faults.push(format!("{image}: {}{}", ran.stdout.replace('\n', "; "), ran.stderr));
            }
            std::fs::remove_file(file).unwrap();
        }
        faults
    }
}

impl Drop for Guest {
    fn drop(&mut self) {
        if let Some(pid) = self.pid() {
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        }
    }
}

/// A storage whose name has this prefix uses a Ceph user of the same name.
const WEAK: &str = "weak";

/// A storage on an external cluster. Proxmox VE passes its monitor addresses instead of a conf
/// file.
const FAR: &str = "far";

/// The address of the lab's monitor.
fn monitor(node: &Node) -> String {
    let conf = std::fs::read_to_string(node.lab.conf()).unwrap();
    let (_, address) = conf.split_once("[v2:").unwrap();
    address.split(',').next().unwrap().to_owned()
}

/// Returns the forms (`drive`, `blockdev`) in which Proxmox VE passes disks to this QEMU version.
fn forms() -> &'static [&'static str] {
    let version = succeed(Command::new("qemu-system-x86_64").arg("--version"));
    let major: u32 = version.split(' ').nth(3).unwrap().split('.').next().unwrap().parse().unwrap();
    if major >= 10 {
        return &["drive", "blockdev"];
    }
    crate::common::not_tested("disks that are given with -blockdev need QEMU 10");
    &["drive"]
}

#[test]
fn a_fenced_guest_goes_on_without_an_error() {
    for form in forms() {
        let node = Node::new();
        node.storage(FAR, &format!("monhost {}; pool rbd", monitor(&node)));
        // With blockdev QEMU needs a conf.
        let storage = if *form == "drive" { FAR } else { "ceph-librbd" };
        let guest = Guest::start_on(node, storage, 2, Started { form, ..USUAL });
        guest.fence_until_paused();
        guest.assert_rescued();
        // Repeat it, this time fencing the clients that the first rescue created.
        guest.fence_until_paused();
        guest.assert_rescued();
        guest.assert_whole();
    }
}

/// Once the guest runs, its QEMU may not be asked for its drives.
#[test]
fn a_guest_with_another_drive_from_a_live_restore_is_rescued() {
    let guest = Guest::start(2, Started { form: "restored", ..USUAL });
    guest.fence_images(&[&guest.images[0]]);
    wait_until("the guest to be paused", HANG, || guest.status() == "io-error");
    guest.assert_rescued();
    let again = guest.rescue();
    assert!(again.code == 0 && again.stdout.contains("nothing to do"), "{again:#?}");
    guest.assert_whole();
}

#[test]
fn the_output_of_a_dry_run_rescues_the_guest_when_it_is_pasted_in_time() {
    let guest = Guest::start(1, USUAL);
    guest.fence_until_paused();
    let script = guest.node.run(["rescue", &guest.vmid.to_string(), "--dry-run"]).stdout;
    assert_eq!(guest.status(), "io-error");
    let ran = paste(&guest.node, &script);
    assert_eq!(ran.code, 0, "{script}{ran:?}");
    guest.writes_on();
    paste_too_late(&guest.node, script.lines().last().unwrap());
    guest.assert_whole();
}

/// QEMU runs without `werror` and `rerror` options here.
#[test]
fn a_guest_that_was_paused_before_the_fence_goes_on() {
    let guest = Guest::start(1, Started { errors: "default", ..USUAL });
    guest.ask("stop", json!({}));
    guest.fence();
    guest.assert_rescued();
    let history: Value =
        serde_json::from_str(&guest.node.run(["history", "--json"]).stdout).unwrap();
    assert_eq!(faults("docs/report.schema.json", "history", &history), "", "{history:#}");
    guest.assert_whole();
}

/// The guest keeps running, because it rarely writes to its EFI variables. The commands that
/// `check` suggests rescue it.
#[test]
fn a_guest_whose_variables_alone_are_fenced_is_paused_and_saved() {
    let guest = Guest::start(1, USUAL);
    guest.fence_images(&[&guest.efi]);
    wait_until("Ceph to drop its watch", HANG, || {
        guest.node.lab.rbd_json(&["status", &guest.efi])["watchers"] == json!([])
    });
    let report = guest.node.check(guest.vmid);
    let found = finding(&report, "disk-dead");
    assert_eq!(found["disk"], "efidisk0");
    let commands =
        [format!("qm suspend {}", guest.vmid), format!("rbd-preflight rescue {}", guest.vmid)];
    let line = found["remedy"]["commands"][0].as_str().unwrap();
    assert_eq!(steps_of(line), commands.join(" && "));
    assert_eq!(paste(&guest.node, &guard_of(line)).code, 0);
    // This is the command that `qm suspend` sends to QEMU.
    guest.ask("stop", json!({}));
    guest.assert_rescued();
    assert_eq!(guest.node.check(guest.vmid)["verdict"], "ready");
    paste_too_late(&guest.node, line);
    guest.assert_whole();
}

/// `rescue` is killed at each of the 14 journal records that it writes, and is run again each
/// time.
#[test]
fn a_killed_rescue_leaves_the_guest_whole_for_the_next() {
    let guest = Guest::start(2, USUAL);
    for records in 1..=14 {
        guest.fence_until_paused();
        let wanted = guest.node.journal().len() + records;
        let mut rescue =
            guest.node.command(["rescue", &guest.vmid.to_string(), "--yes"]).spawn().unwrap();
        while guest.journal_lines() < wanted {
            assert!(rescue.try_wait().unwrap().is_none(), "it has ended before record {records}");
            std::thread::sleep(Duration::from_millis(1));
        }
        rescue.kill().unwrap();
        rescue.wait().unwrap();
        guest.assert_rescued();
    }
    guest.assert_whole();
}

/// The guest's requests time out because the cluster does not respond. The watcher resumes the
/// guest only with `--resume`.
#[test]
fn a_guest_whose_cluster_was_silent_goes_on_with_the_clients_that_it_has() {
    let guest = Guest::start_on_own_cluster();
    let vmid = guest.vmid.to_string();
    let watcher = Watcher::with(&guest.node, "1", &[]);
    guest.pause_by_silence();
    let told = watcher.tells("guest-paused", 1).remove(0);
    assert_eq!((&told["disk"], &told["guests"]), (&json!("scsi0"), &json!([guest.vmid])));
    let found = guest.node.run(["check", &vmid]).stdout;
    assert!(
        found.contains("[guest-paused]") && found.contains(&format!("rbd-preflight rescue {vmid}")),
        "{found}"
    );
    assert!(!found.contains("qm stop"), "{found}");
    watcher.looks(3);
    assert_eq!(guest.status(), "io-error", "it was not told to");
    guest.assert_rescued();
    assert_eq!(watcher.tells("guest-paused", 2)[1]["over"], true);
    watcher.end();

    guest.node.write("/etc/rbd-preflight/config.yaml", "mode: check\n");
    let watcher = Watcher::with(&guest.node, "1", &["--resume"]);
    guest.pause_by_silence();
    watcher.looks(3);
    assert_eq!(guest.status(), "io-error", "the settings forbid changes");
    watcher.end();
    guest.node.write("/etc/rbd-preflight/config.yaml", "");

    let watcher = Watcher::with(&guest.node, "1", &["--resume"]);
    wait_until("the guest to go on", HANG, || guest.status() == "running");
    guest.writes_on();
    watcher.end();
    let resumed =
        guest.node.journal().iter().filter(|record| record["action"]["change"] == "resume").count();
    assert_eq!(resumed, 4, "each time one intent and one outcome");
    guest.assert_whole();
}

/// The guest's client is alive, but has handed the lock to another client, which wrote to the image
/// and then closed it.
#[test]
fn a_paused_guest_whose_disk_others_have_changed_is_not_resumed() {
    let guest = Guest::start_on_own_cluster();
    guest.pause_by_silence();
    let other = guest.node.lab.writer(&guest.images[0]);
    wait_until("the other client to write", HANG, || other.writes() > 50);
    other.stop();
    assert_eq!(guest.node.lab.rbd_json(&["lock", "ls", &guest.images[0]]), json!([]));
    let watcher = Watcher::with(&guest.node, "1", &["--resume"]);
    watcher.tells("guest-paused", 1);
    watcher.looks(5);
    assert_eq!(guest.status(), "io-error", "its records would be torn");
    watcher.end();
    guest.assert_refused("others may have written since");
    let found = finding(&guest.node.check(guest.vmid), "guest-paused").clone();
    let restart =
        [format!("qm stop {}", guest.vmid), format!("rbd-preflight start {}", guest.vmid)];
    let line = found["remedy"]["commands"][0].as_str().unwrap();
    assert_eq!(steps_of(line), restart.join(" && "));
    assert_eq!(paste(&guest.node, line_within(line).rsplit_once(" && ").unwrap().0).code, 0);
    // `start` waits until the killed QEMU's client counts as dead.
    let mut start = guest.node.command(["start", &guest.vmid.to_string(), "--yes"]);
    let fakes = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fakes");
    start.env("PATH", format!("{fakes}:{}", std::env::var("PATH").unwrap()));
    start.env("RBD_PREFLIGHT", env!("CARGO_BIN_EXE_rbd-preflight"));
    let started = Ran::of(start);
    assert_eq!(started.code, 0, "{started:#?}");
    assert!(!codes(&guest.node.check(guest.vmid)).contains(&"guest-paused".to_owned()));
}

/// A `qm resume` in the middle of a rescue would run the guest on dead disks. Proxmox VE's tasks
/// give up on the guest's lock after ten seconds.
#[test]
fn no_task_gets_the_guest_before_a_long_rescue_is_over() {
    let guest = Guest::start(2, USUAL);
    guest.fence_until_paused();
    let before = guest.journal_lines();
    let mut rescue =
        guest.node.command(["rescue", &guest.vmid.to_string(), "--yes"]).spawn().unwrap();
    let signal = |signal| kill(Pid::from_raw(guest.pid().unwrap()), signal).unwrap();
    // Each step has a record before and after it.
    let is_at_a_step = || (guest.journal_lines() - before) % 2 == 1;
    loop {
        assert!(rescue.try_wait().unwrap().is_none(), "it was over too soon");
        if is_at_a_step() {
            signal(Signal::SIGSTOP);
            std::thread::sleep(Duration::from_millis(200));
            if is_at_a_step() {
                break;
            }
            signal(Signal::SIGCONT);
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    let lock = guest.node.path(&format!("/var/lock/qemu-server/lock-{}.conf", guest.vmid));
    let task =
        Command::new("flock").args(["--timeout", "10"]).arg(lock).arg("true").status().unwrap();
    signal(Signal::SIGCONT);
    assert!(!task.success(), "a task got the guest in the middle of the rescue");
    assert!(rescue.wait().unwrap().success());
    assert_eq!(guest.status(), "running");
    guest.assert_whole();
}

/// After `qm disk move`, a running guest's disk is on a block node that was added explicitly, so
/// QEMU does not delete that node automatically.
#[test]
fn a_disk_that_was_moved_while_the_guest_ran_gives_its_dead_client_up() {
    if !forms().contains(&"blockdev") {
        return;
    }
    let mut guest = Guest::start(1, Started { form: "blockdev", ..USUAL });
    let image = format!("rbd/vm-{}-disk-7", guest.vmid);
    guest.node.image(&image, DEFAULT);
    let (_, name) = image.split_once('/').unwrap();
    let cache = json!({ "direct": true, "no-flush": false });
    let conf = guest.node.path("/etc/pve/ceph.conf");
    let file = json!({ "driver": "rbd", "pool": "rbd", "image": name, "conf": conf,
        "user": "admin", "cache": cache });
    guest.ask(
        "blockdev-add",
        json!({ "driver": "raw", "node-name": "moved", "cache": cache, "file": file }),
    );
    let mirror = json!({
        "job-id": "move", "device": "drive-scsi0", "target": "moved", "replaces": "fscsi0",
        "sync": "full",
        "copy-mode": "write-blocking",
    });
    guest.ask("blockdev-mirror", mirror);
    let jobs = || guest.ask("query-block-jobs", json!({}));
    wait_until("the mirror to be ready", HANG, || jobs()[0]["ready"] == true);
    guest.ask("block-job-complete", json!({ "device": "move" }));
    wait_until("the mirror to end", HANG, || jobs() == json!([]));
    let config = format!("/etc/pve/nodes/pve1/qemu-server/{}.conf", guest.vmid);
    let text = std::fs::read_to_string(guest.node.path(&config)).unwrap();
    guest.node.write(&config, &text.replace(&format!("vm-{}-disk-0", guest.vmid), name));
    guest.images[0] = image;
    guest.writes_on();

    let has_moved = || {
        let nodes = guest.ask("query-named-block-nodes", json!({ "flat": true }));
        nodes.as_array().unwrap().iter().any(|node| node["node-name"] == "moved")
    };
    assert!(has_moved());
    guest.fence_until_paused();
    guest.assert_rescued();
    assert!(!has_moved(), "QEMU keeps the dead client");
    guest.assert_whole();
}

/// The dead client's blocklist entry expires too soon to replace the client. When the guest is
/// stopped as `check` advises, it keeps everything it had flushed.
#[test]
fn a_guest_that_is_too_late_to_rescue_is_stopped_and_keeps_its_records() {
    let guest = Guest::start(1, USUAL);
    guest.fence_images_for(&[&guest.images[0], &guest.efi], "120");
    wait_until("the guest to be paused", HANG, || guest.status() == "io-error");
    let found = finding(&guest.node.check(guest.vmid), "guest-paused").clone();
    let stop = format!("qm stop {}", guest.vmid);
    let start = format!("rbd-preflight start {}", guest.vmid);
    let line = found["remedy"]["commands"][0].as_str().unwrap();
    assert_eq!(steps_of(line), format!("{stop} && {start}"));
    // `rescue` gives the same advice, with a guard that reruns `rescue` itself.
    let refused = guest.node.run(["rescue", &guest.vmid.to_string(), "--yes"]).stderr;
    let of_rescue = refused.split('`').find(|part| part.contains(&stop)).unwrap();
    assert_eq!(steps_of(of_rescue), steps_of(line));
    assert_eq!(paste(&guest.node, of_rescue.split(" && ").next().unwrap()).code, 0, "{refused}");
    let ran = paste(&guest.node, line_within(line).rsplit_once(" && ").unwrap().0);
    assert_eq!(ran.code, 0, "{ran:?}");
    assert_eq!(guest.pid(), None);
    paste_too_late(&guest.node, of_rescue);
    guest.assert_records();
}

/// A rescue is possible as long as the dead client's blocklist entry has five minutes left.
#[test]
fn the_finding_says_until_when_a_rescue_is_possible() {
    let guest = Guest::start(1, USUAL);
    guest.fence_until_paused();
    let found = finding(&guest.node.check(guest.vmid), "guest-paused").clone();
    assert!(found["remedy"]["text"].as_str().unwrap().contains("possible until"), "{found}");
    assert_eq!(
        found["remedy"]["commands"],
        json!([format!("rbd-preflight rescue {}", guest.vmid)])
    );
    for owner in guest.node.lab.rbd_json(&["lock", "ls", &guest.images[0]]).as_array().unwrap() {
        let address = owner["address"].as_str().unwrap();
        // An existing entry can only be extended, so remove it first.
        guest.node.lab.ceph(&["osd", "blocklist", "rm", address]);
        guest.node.lab.ceph(&["osd", "blocklist", "add", address, "200"]);
    }
    let late = finding(&guest.node.check(guest.vmid), "guest-paused").clone();
    assert!(late["detail"].as_str().unwrap().contains("only until"), "{late}");
    guest.assert_refused("only until");
}

/// The guest does not write to its EFI disk, so the first dead client keeps that disk's lock.
#[test]
fn a_guest_is_rescued_again_while_and_after_its_first_fence_expires() {
    let guest = Guest::start(1, USUAL);
    let lab = &guest.node.lab;
    let owner = || lab.rbd_json(&["lock", "ls", &guest.efi])[0]["address"].clone();
    let first = owner();
    let address = first.as_str().unwrap();
    guest.fence_until_paused();
    guest.assert_rescued();

    for seconds_left in [Some("290"), None] {
        lab.ceph(&["osd", "blocklist", "rm", address]);
        if let Some(seconds) = seconds_left {
            lab.ceph(&["osd", "blocklist", "add", address, seconds]);
        }
        assert_eq!(owner(), first);
        guest.fence_until_paused();
        let advice = finding(&guest.node.check(guest.vmid), "guest-paused")["remedy"].to_string();
        guest.assert_rescued();
        assert!(advice.contains(&format!("rbd-preflight rescue {}", guest.vmid)), "{advice}");
    }
    guest.assert_whole();
}

/// An unsafe rescue is refused before anything is changed.
#[test]
fn what_is_not_safe_is_refused() {
    let guest = Guest::start(1, Started { cache: "writeback", ..USUAL });
    guest.fence_until_paused();
    guest.assert_refused("cache mode");

    let guest = Guest::start(1, Started { errors: "default", ..USUAL });
    guest.node.lift_time_limits();
    guest.fence();
    wait_until("the guest to see errors", HANG, || guest.log().contains("error"));
    guest.assert_refused("werror=stop");

    let guest = Guest::start(1, USUAL);
    let healthy = guest.rescue();
    assert!(healthy.code == 0 && healthy.stdout.contains("nothing to do"), "{healthy:#?}");
    guest.fence_until_paused();
    let other = guest.node.lab.writer(&guest.images[0]);
    assert_refused_for_writer(&guest, other);
}

/// Asserts that `rescue` refuses while another client writes to the first disk, and after its end.
fn assert_refused_for_writer(guest: &Guest, other: Writer) {
    guest.assert_refused("others may have written since");
    // The lock's last owner is now dead and blocklisted too, but it is not the guest's client.
    let owner = guest.node.lab.rbd_json(&["lock", "ls", &guest.images[0]])[0]["address"].clone();
    other.kill();
    guest.node.lab.ceph(&["osd", "blocklist", "add", owner.as_str().unwrap()]);
    guest.assert_refused("others may have written since");
}

/// The guest's new client would be unable to take over the lock. The command in the message fixes
/// that.
#[test]
fn a_user_without_the_right_to_blocklist_is_given_it_first() {
    let (node, user) = (Node::new(), format!("{WEAK}{}", new_vmid()));
    let caps = ["mon", "allow r", "osd", "profile rbd"];
    let keyring =
        node.lab.ceph(&[&["auth", "get-or-create", &format!("client.{user}")], &caps[..]].concat());
    node.storage(&user, &format!("pool rbd; username {user}"));
    node.write(&format!("/etc/pve/priv/ceph/{user}.keyring"), &keyring);
    let guest = Guest::start_on(node, &user, 1, USUAL);
    guest.fence_until_paused();
    let said = guest.assert_refused("is not allowed to put clients on the blocklist");
    let command = said.split('`').nth(1).unwrap();
    succeed(Command::new("sh").args(["-c", command]).env("CEPH_CONF", guest.node.lab.conf()));
    guest.assert_rescued();
}
