//! A running guest whose disks QEMU opens itself is given new clients of Ceph. The guest is
//! tests/lab/guest: it writes numbered, checksummed records, flushes them, and logs every error
//! that it is told.

use super::advice::{paste, paste_too_late, steps_of};
use super::watch::Watcher;
use crate::common::guest::{Started, TOOLS, USUAL};
use crate::common::node::{DEFAULT, Node, Ran, codes, finding, new_vmid};
use crate::common::permit::{ForQemu, with_permit};
use crate::common::{Lab, succeed, unique, wait_until};
use crate::examples::faults;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rbd_preflight::read::pve::qmp::Qmp;
use rbd_preflight::sys::root::Root;
use serde_json::{Value, json};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

const SOON: Duration = Duration::from_secs(60);

pub struct Guest {
    pub node: Node,
    pub vmid: u32,
    /// The images that it writes to.
    pub images: Vec<String>,
    /// The image of the firmware's variables.
    pub efi: String,
}

impl Guest {
    /// A guest with so many disks that writes.
    pub fn start(disks: usize, how: Started) -> Self {
        Self::start_on(Node::new(), "ceph-librbd", disks, how)
    }

    pub fn start_on(node: Node, storage: &str, disks: usize, how: Started) -> Self {
        Self::start_prepared(node, storage, disks, how, |_, _| ())
    }

    /// The same, with something done to its images before it starts.
    pub fn start_prepared(
        node: Node,
        storage: &str,
        disks: usize,
        how: Started,
        prepare: impl Fn(&Node, &str),
    ) -> Self {
        let vmid = new_vmid();
        let rom = Path::new(env!("CARGO_MANIFEST_DIR")).join("target/guest.rom");
        succeed(Command::new(format!("{TOOLS}/build")).arg(&rom));
        let images: Vec<String> =
            (0..disks).map(|disk| format!("rbd/vm-{vmid}-disk-{disk}")).collect();
        let efi = format!("rbd/vm-{vmid}-efi");
        node.image(&efi, DEFAULT);
        let mut config = format!(
            "name: db\nbios: ovmf\nefidisk0: {storage}:vm-{vmid}-efi,efitype=4m,size=528K\n"
        );
        for (disk, image) in images.iter().enumerate() {
            node.image(image, DEFAULT);
            prepare(&node, image);
            config += &format!("scsi{disk}: {storage}:vm-{vmid}-disk-{disk},size=8M\n");
        }
        node.vm(vmid, &config);
        // As Proxmox VE names an image to QEMU (`PVE::Storage::RBDPlugin::path`).
        let file = |path: &str| node.path(path).display().to_string();
        let cluster = match storage {
            FAR => format!(
                "mon_host={}:auth_client_required=cephx",
                monitor(&node).replace(':', "\\:")
            ),
            _ => format!("conf={}", file("/etc/pve/ceph.conf")),
        };
        let keyring = file(&format!("/etc/pve/priv/ceph/{storage}.keyring"));
        let user = if storage.starts_with(WEAK) { storage } else { "admin" };
        let url = |image: &String| format!("rbd:{image}:{cluster}:id={user}:keyring={keyring}");
        let Started { form, cache, errors } = how;
        // The node's /run is QEMU's.
        let mut qemu = Command::new("unshare");
        qemu.args(["--mount", "sh", "-euc", "mount --bind \"$0\" /run; exec \"$@\""])
            .arg(node.path("/run"));
        qemu.arg(format!("{TOOLS}/run"))
            .arg(vmid.to_string())
            .arg(&rom)
            .args([form, cache, errors]);
        qemu.arg(format!("efidisk0={}", url(&efi))).args(images.iter().map(url));
        succeed(&mut qemu);
        let guest = Self { node, vmid, images, efi };
        let process = format!("/proc/{}", guest.pid().unwrap());
        std::os::unix::fs::symlink(&process, guest.node.path(&process)).unwrap();
        // The guest does not use it. A real firmware writes at each boot.
        let write = json!({ "command-line": "qemu-io drive-efidisk0 \"write 0 4k\"" });
        assert_eq!(guest.ask("human-monitor-command", write), "");
        guest.writes_on();
        guest
    }

    /// A guest whose cluster can be silent, and whose requests fail then.
    pub fn start_on_own_cluster() -> Self {
        let node = Node::on(Lab::own(&["--watch-timeout", "10"]));
        let conf = std::fs::read_to_string(node.path("/etc/pve/ceph.conf")).unwrap();
        node.write("/etc/pve/ceph.conf", &format!("{conf}\n[client]\nrados_osd_op_timeout = 2\n"));
        Self::start_on(node, "ceph-librbd", 1, USUAL)
    }

    /// Its cluster is silent until it is paused, and for longer than an OSD keeps a watch.
    fn pause_by_silence(&self) {
        self.node.lab.pause("osd");
        wait_until("the guest to be paused", SOON, || self.status() == "io-error");
        std::thread::sleep(Duration::from_secs(12));
        self.node.lab.resume("osd");
    }

    /// The number of its process; `None` once it has ended.
    fn pid(&self) -> Option<i32> {
        let file = self.node.path(&format!("/run/qemu-server/{}.pid", self.vmid));
        std::fs::read_to_string(file).ok()?.trim().parse().ok()
    }

    fn log(&self) -> String {
        std::fs::read_to_string(self.node.path(&format!("/run/lab-guest.{}", self.vmid))).unwrap()
    }

    /// The last record that is flushed on each disk.
    fn flushed(&self) -> Vec<u32> {
        let log = self.log();
        let whole = log.rsplit_once('\n').map_or("", |(whole, _)| whole);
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
        wait_until("the guest to write on", SOON, || {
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
        let mut qmp = Qmp::connect(&root, self.vmid, SOON).unwrap();
        with_permit(ForQemu(command), |permit| qmp.change(&permit, command, arguments)).unwrap()
    }

    pub fn status(&self) -> String {
        self.ask("query-status", json!({}))["status"].as_str().unwrap().to_owned()
    }

    /// Puts its clients on the blocklist.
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
        wait_until("the guest to be paused", SOON, || self.status() == "io-error");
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

    /// It is refused with these words, and nothing is done.
    fn assert_refused(&self, words: &str) -> String {
        let (status, records) = (self.status(), self.node.journal().len());
        let ran = self.rescue();
        assert_eq!(ran.code, 4, "{ran:#?}");
        assert!(ran.stderr.contains(words), "`{words}` is not in {ran:#?}");
        assert_eq!((self.status(), self.node.journal().len()), (status, records));
        ran.stderr
    }

    /// Ends it, and reads what it has written: no gap, no torn record, no error in its log, one
    /// boot.
    pub fn assert_whole(self) {
        self.shut_down();
        self.assert_records();
    }

    pub fn shut_down(&self) {
        self.ask("quit", json!({}));
        wait_until("QEMU to end", SOON, || self.pid().is_none());
    }

    pub fn assert_records(&self) {
        let log = self.log();
        let boots: Vec<&str> = log.lines().filter_map(|line| line.strip_prefix("boot ")).collect();
        assert_eq!(boots.len(), 1, "{log}");
        assert!(!log.contains("error"), "{log}");
        for (image, flushed) in self.images.iter().zip(self.flushed()) {
            let file = Path::new(env!("CARGO_TARGET_TMPDIR")).join(unique("records"));
            self.node.lab.rbd(&["export", "--no-progress", image, file.to_str().unwrap()]);
            let mut records = Command::new("python3");
            records
                .arg(format!("{TOOLS}/records.py"))
                .arg(&file)
                .args([boots[0], &flushed.to_string()]);
            succeed(&mut records);
            std::fs::remove_file(file).unwrap();
        }
    }
}

impl Drop for Guest {
    fn drop(&mut self) {
        if let Some(pid) = self.pid() {
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        }
    }
}

/// What the name of a storage begins with whose user has the same name.
const WEAK: &str = "weak";

/// A storage of a cluster that is not the nodes' own: Proxmox VE names its monitors, and no conf.
const FAR: &str = "far";

/// The address of the lab's monitor.
fn monitor(node: &Node) -> String {
    let conf = std::fs::read_to_string(node.lab.conf()).unwrap();
    let (_, address) = conf.split_once("[v2:").unwrap();
    address.split(',').next().unwrap().to_owned()
}

/// The forms in which Proxmox VE gives disks to this QEMU.
fn forms() -> &'static [&'static str] {
    let version = succeed(Command::new("qemu-system-x86_64").arg("--version"));
    let major: u32 = version.split(' ').nth(3).unwrap().split('.').next().unwrap().parse().unwrap();
    if major >= 10 { &["drive", "blockdev"] } else { &["drive"] }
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
        // And once more, from the clients that it was given.
        guest.fence_until_paused();
        guest.assert_rescued();
        guest.assert_whole();
    }
}

/// As QEMU is started without any options for errors.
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

/// The guest runs on, since it seldom writes to its firmware's variables. The commands that `check`
/// shows save it.
#[test]
fn a_guest_whose_variables_alone_are_fenced_is_paused_and_saved() {
    let guest = Guest::start(1, USUAL);
    guest.fence_images(&[&guest.efi]);
    wait_until("Ceph to drop its watch", SOON, || {
        guest.node.lab.rbd_json(&["status", &guest.efi])["watchers"] == json!([])
    });
    let report = guest.node.check(guest.vmid);
    let found = finding(&report, "disk-dead");
    assert_eq!(found["disk"], "efidisk0");
    let commands =
        [format!("qm suspend {}", guest.vmid), format!("rbd-preflight rescue {}", guest.vmid)];
    let line = found["remedy"]["commands"][0].as_str().unwrap();
    assert_eq!(steps_of(line), commands.join(" && "));
    assert_eq!(paste(&guest.node, line.split(" && ").next().unwrap()).code, 0);
    // What `qm suspend` tells QEMU.
    guest.ask("stop", json!({}));
    guest.assert_rescued();
    assert_eq!(guest.node.check(guest.vmid)["verdict"], "ready");
    paste_too_late(&guest.node, line);
    guest.assert_whole();
}

/// Killed at each of the eight records that it writes to the journal, and each time followed by a
/// second run.
#[test]
fn a_killed_rescue_leaves_the_guest_whole_for_the_next() {
    let guest = Guest::start(2, USUAL);
    for records in 1..=8 {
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

/// Its requests fail since the cluster is silent for longer than they may take. The watcher lets it
/// go on only if it was told to.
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
    wait_until("the guest to go on", SOON, || guest.status() == "running");
    guest.writes_on();
    watcher.end();
    let resumed =
        guest.node.journal().iter().filter(|record| record["action"]["change"] == "resume").count();
    assert_eq!(resumed, 4, "each time one intent and one outcome");
    guest.assert_whole();
}

/// The guest's client lives, and has handed the lock to another one, which has written and gone.
#[test]
fn a_paused_guest_whose_disk_others_have_changed_is_not_resumed() {
    let guest = Guest::start_on_own_cluster();
    guest.pause_by_silence();
    let other = guest.node.lab.writer(&guest.images[0]);
    wait_until("the other client to write", SOON, || other.writes() > 50);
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
    assert_eq!(paste(&guest.node, line.rsplit_once(" && ").unwrap().0).code, 0);
    // It waits until the killed QEMU's client counts as dead.
    let mut start = guest.node.command(["start", &guest.vmid.to_string(), "--yes"]);
    let fakes = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fakes");
    start.env("PATH", format!("{fakes}:{}", std::env::var("PATH").unwrap()));
    start.env("RBD_PREFLIGHT", env!("CARGO_BIN_EXE_rbd-preflight"));
    let started = Ran::of(start);
    assert_eq!(started.code, 0, "{started:#?}");
    assert!(!codes(&guest.node.check(guest.vmid)).contains(&"guest-paused".to_owned()));
}

/// `qm resume` in the middle would let the guest run on dead disks. Proxmox VE's tasks give up
/// after ten seconds.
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

/// As `qm disk move` leaves a disk of a running guest: on a node that QEMU was given by itself, and
/// so does not drop by itself.
#[test]
fn a_disk_that_was_moved_while_the_guest_ran_gives_its_dead_client_up() {
    if !forms().contains(&"blockdev") {
        println!("this QEMU is too old for disks in the new form");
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
    wait_until("the mirror to be ready", SOON, || jobs()[0]["ready"] == true);
    guest.ask("block-job-complete", json!({ "device": "move" }));
    wait_until("the mirror to end", SOON, || jobs() == json!([]));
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

/// Its dead client comes off the blocklist too soon for a new one. Stopped as `check` says, it has
/// all that it had flushed.
#[test]
fn a_guest_that_is_too_late_to_rescue_is_stopped_and_keeps_its_records() {
    let guest = Guest::start(1, USUAL);
    guest.fence_images_for(&[&guest.images[0], &guest.efi], "120");
    wait_until("the guest to be paused", SOON, || guest.status() == "io-error");
    let found = finding(&guest.node.check(guest.vmid), "guest-paused").clone();
    let stop = format!("qm stop {}", guest.vmid);
    let start = format!("rbd-preflight start {}", guest.vmid);
    let line = found["remedy"]["commands"][0].as_str().unwrap();
    assert_eq!(steps_of(line), format!("{stop} && {start}"));
    // `rescue` advises the same, and is asked again itself.
    let refused = guest.node.run(["rescue", &guest.vmid.to_string(), "--yes"]).stderr;
    let of_rescue = refused.split('`').find(|part| part.contains(&stop)).unwrap();
    assert_eq!(steps_of(of_rescue), steps_of(line));
    assert_eq!(paste(&guest.node, of_rescue.split(" && ").next().unwrap()).code, 0, "{refused}");
    let ran = paste(&guest.node, line.rsplit_once(" && ").unwrap().0);
    assert_eq!(ran.code, 0, "{ran:?}");
    assert_eq!(guest.pid(), None);
    paste_too_late(&guest.node, of_rescue);
    guest.assert_records();
}

/// A rescue is possible while the dead client is on the blocklist for five minutes more.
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
        // An entry can only be made longer.
        guest.node.lab.ceph(&["osd", "blocklist", "rm", address]);
        guest.node.lab.ceph(&["osd", "blocklist", "add", address, "200"]);
    }
    let late = finding(&guest.node.check(guest.vmid), "guest-paused").clone();
    assert!(late["detail"].as_str().unwrap().contains("only until"), "{late}");
    guest.assert_refused("only until");
}

/// What cannot be done safely is refused before anything is touched.
#[test]
fn what_is_not_safe_is_refused() {
    let guest = Guest::start(1, Started { cache: "writeback", ..USUAL });
    guest.fence_until_paused();
    guest.assert_refused("cache mode");

    let guest = Guest::start(1, Started { errors: "default", ..USUAL });
    guest.fence();
    wait_until("the guest to see errors", SOON, || guest.log().contains("error"));
    guest.assert_refused("werror=stop");

    let guest = Guest::start(1, USUAL);
    let healthy = guest.rescue();
    assert!(healthy.code == 0 && healthy.stdout.contains("nothing to do"), "{healthy:#?}");
    guest.fence_until_paused();
    let other = guest.node.lab.writer(&guest.images[0]);
    guest.assert_refused("others may have written since");
    // The last owner of the lock is dead and on the blocklist too, and is not the guest's client.
    let owner = guest.node.lab.rbd_json(&["lock", "ls", &guest.images[0]])[0]["address"].clone();
    other.kill();
    guest.node.lab.ceph(&["osd", "blocklist", "add", owner.as_str().unwrap()]);
    guest.assert_refused("others may have written since");
}

/// Its new client could not take over the lock. The command in the message helps.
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
