//! Tests `rescue`, which gives a running guest new devices. The guest is tests/lab/guest: it writes
//! numbered, checksummed records, flushes them, and logs every I/O error that it gets.

use crate::common::guest::{
    READ_BACK, SMALL_OBJECTS, Started, TOOLS, USUAL, rom, stop_before_new_object,
};
use crate::common::kernel::{
    Disk, KRBD, Kernel, KernelNode, LIBRBD, POOR, Storage, disk, on_the_kernel, say,
};
use crate::common::node::{DEFAULT, Ran};
use crate::common::{succeed, unique, wait_until};
use crate::units;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

/// The timeout for an emulated guest in an emulated node.
const SOON: Duration = Duration::from_mins(4);

pub struct Guest<'a> {
    pub kernel: &'a Kernel,
    pub node: KernelNode<'a>,
    pub vmid: u32,
    pub disks: Vec<Disk>,
    /// How the disks are passed to QEMU: `blockdev` or `drive`.
    form: &'static str,
    moves: usize,
}

impl<'a> Guest<'a> {
    /// Starts a guest with this many krbd disks, and waits until it writes.
    pub fn start(kernel: &'a Kernel, disks: usize, how: Started) -> Self {
        Self::start_on(kernel, &vec![KRBD; disks], how)
    }

    /// Starts a guest with one disk on each of these storages.
    fn start_on(kernel: &'a Kernel, storages: &[&'static Storage], how: Started) -> Self {
        Self::start_prepared(kernel, storages, how, |_| ())
    }

    /// Like `start_on`, but calls `prepare` on each disk before it is mapped.
    fn start_prepared(
        kernel: &'a Kernel,
        storages: &[&'static Storage],
        how: Started,
        prepare: impl Fn(&Disk),
    ) -> Self {
        let node = kernel.node(1);
        let (vmid, disks) = node
            .guest_with(&storages.iter().map(|storage| (*storage, DEFAULT)).collect::<Vec<_>>());
        disks.iter().for_each(prepare);
        let mapped: Vec<Disk> = disks.iter().filter(|disk| is_mapped(disk)).cloned().collect();
        assert!(node.pve_start(&mapped).iter().all(|code| *code == 0));
        let device = |disk: &Disk| match is_mapped(disk) {
            true => node.device(disk),
            false => {
                let keyring = format!("/etc/pve/priv/ceph/{}.keyring", disk.storage.id);
                format!("rbd:{}:conf=/etc/pve/ceph.conf:id=admin:keyring={keyring}", disk.spec())
            }
        };
        let devices: Vec<String> = disks.iter().map(device).collect();
        let Started { form, cache, errors } = how;
        node.must(&format!(
            "{TOOLS}/run {vmid} {} {form} {cache} {errors} {} && cat \
                /var/run/qemu-server/{vmid}.pid >>/run/lab-holders",
            rom(),
            devices.join(" ")
        ));
        let guest = Self { kernel, node, vmid, disks, form, moves: 0 };
        guest.writes_on();
        guest
    }

    fn log(&self) -> String {
        self.node.must(&format!("cat /run/lab-guest.{}", self.vmid))
    }

    /// Returns the number of the last flushed record on each disk.
    fn flushed(&self) -> Vec<u32> {
        let log = self.log();
        // The guest may be in the middle of a line.
        let whole = log.rsplit_once('\n').map_or_default(|(whole, _)| whole);
        let last = |disk: usize| {
            let start = format!("disk {disk} ");
            let line = whole.lines().rfind(|line| line.starts_with(&start));
            line.map_or(0, |line| line[start.len()..].parse().unwrap())
        };
        (0..self.disks.len()).map(last).collect()
    }

    fn writes_on(&self) {
        let before = self.flushed();
        wait_until("the guest to write on", SOON, || self.has_written(&before, 40));
    }

    /// Whether each disk has gained at least `records` records since `before`.
    fn has_written(&self, before: &[u32], records: u32) -> bool {
        self.flushed().iter().zip(before).all(|(now, before)| *now >= before + records)
    }

    /// Whether the guest writes to each disk within `limit`.
    pub fn writes_within(&self, limit: Duration) -> bool {
        let (before, began) = (self.flushed(), Instant::now());
        loop {
            if self.has_written(&before, 1) {
                return true;
            }
            if began.elapsed() > limit {
                return false;
            }
            std::thread::sleep(Duration::from_millis(500));
        }
    }

    pub fn ask(&self, question: &str) -> Ran {
        self.node.run(&format!("{TOOLS}/ask {} {question}", self.vmid))
    }

    pub fn status(&self) -> String {
        self.tell("query-status", &json!({}))["status"].as_str().unwrap().to_owned()
    }

    /// Blocklists the guest's Ceph clients, and waits until QEMU pauses the guest.
    fn fence(&self) {
        self.clients().iter().for_each(|client| self.kernel.blocklist(client));
        wait_until("the guest to be paused", SOON, || self.status() == "io-error");
    }

    /// Returns the Ceph clients of the guest's disks. A rescued disk has its own client.
    pub fn clients(&self) -> BTreeSet<String> {
        self.disks.iter().flat_map(|disk| self.kernel.watchers(disk)).collect()
    }

    fn rescue(&self) -> Ran {
        self.node.preflight(&format!("rescue {} --yes", self.vmid))
    }

    /// Runs `rescue`, and kills it once it has added this many records to the journal. Returns the
    /// journal's last record.
    fn kill_rescue_after(&self, records: u32) -> Value {
        let last = self.node.must(&format!(
            "journal=/var/lib/rbd-preflight/journal.jsonl; before=$(cat $journal | wc -l)
             nice rbd-preflight rescue {} --yes >/run/lab-holder.rescue & rescue=$!
             tail -F -s 0.1 --pid=$rescue -n +$((before + 1)) $journal |
                {{ head -n {records} >/dev/null; kill -9 $rescue; }} && tail -n 1 $journal",
            self.vmid
        ));
        serde_json::from_str(&last).unwrap()
    }

    /// Asserts that the guest runs and that each krbd disk has exactly one device, which
    /// Proxmox VE's link points to.
    fn assert_saved(&self) {
        assert_eq!(self.status(), "running");
        self.writes_on();
        let mapped = self.node.mapped();
        for disk in self.disks.iter().filter(|disk| is_mapped(disk)) {
            let own: Vec<_> = mapped.iter().filter(|mapping| mapping.spec == disk.spec()).collect();
            let link = self.node.must(&format!("readlink -f {}", self.node.device(disk)));
            assert_eq!(own.len(), 1, "{mapped:?}");
            assert_eq!(own[0].device, link.trim());
        }
    }

    /// Sends QEMU a command that must succeed, and returns the result.
    fn tell(&self, command: &str, arguments: &Value) -> Value {
        let ran = self.ask(&format!("{command} '{arguments}'"));
        assert_eq!(ran.code, 0, "{command}: {ran:#?}");
        serde_json::from_str(&ran.stdout).unwrap()
    }

    /// Returns the name of the block node below a disk's filter node.
    fn below(&self, top: &str) -> String {
        let graph = self.tell("x-debug-query-block-graph", &json!({}));
        let find = |list: &str, field: &str, value: &Value| {
            let found = graph[list].as_array().unwrap().iter().find(|one| one[field] == *value);
            found.unwrap_or_else(|| panic!("no {field} {value} in {graph:#}")).clone()
        };
        let top = find("nodes", "name", &json!(top));
        let edge = find("edges", "parent", &top["id"]);
        find("nodes", "id", &edge["child"])["name"].as_str().unwrap().to_owned()
    }

    /// Moves a disk as Proxmox VE does: mirrors it to a new image, then removes the old image.
    pub fn move_disk(&mut self, number: usize) {
        let (old, kernel) = (self.disks[number].clone(), self.kernel);
        self.moves += 1;
        let new = disk(KRBD, format!("vm-{}-disk-{}", self.vmid, 10 + self.moves));
        kernel.rbd(&["create", "--size", "8M", "--image-feature", DEFAULT, &new.spec()]);
        assert_eq!(self.node.pve_start(std::slice::from_ref(&new)), [0]);
        let (device, top) = (self.node.device(&new), format!("drive-scsi{number}"));
        let mut below = None;
        if self.form == "blockdev" {
            let name = format!("moved{}", self.moves);
            let cache = json!({ "direct": true, "no-flush": false });
            let file = json!({ "driver": "host_device", "filename": device, "cache": cache,
                "aio": "io_uring" });
            let node = json!({ "driver": "raw", "node-name": name, "cache": cache, "file": file });
            self.tell("blockdev-add", &node);
            let old = self.below(&top);
            let mirror = json!({ "job-id": "move", "device": top, "target": name, "sync": "full",
                "replaces": old, "copy-mode": "write-blocking" });
            self.tell("blockdev-mirror", &mirror);
            below = Some(old);
        } else {
            let mirror = json!({ "job-id": "move", "device": top, "target": device,
                "sync": "full", "mode": "existing", "format": "raw" });
            self.tell("drive-mirror", &mirror);
        }
        let jobs = || self.tell("query-block-jobs", &json!({}));
        wait_until("the mirror to be ready", SOON, || jobs()[0]["ready"] == true);
        self.tell("block-job-complete", &json!({ "device": "move" }));
        wait_until("the mirror to end", SOON, || jobs() == json!([]));
        if let Some(below) = below {
            // The old node is already gone if it was created as part of another node.
            self.ask(&format!("blockdev-del '{}'", json!({ "node-name": below })));
        }
        self.node.unmap(std::slice::from_ref(&old));
        kernel.rbd(&["rm", "--no-progress", &old.spec()]);
        let config = format!("/etc/pve/local/qemu-server/{}.conf", self.vmid);
        self.node.must(&format!("sed -i s/{},/{},/ {config}", old.image, new.image));
        self.disks[number] = new;
    }

    /// Kills the guest and unmaps its devices.
    fn end(&self) {
        let pid = self.node.must(&format!("cat /var/run/qemu-server/{}.pid", self.vmid));
        self.node.kill(pid.trim().parse().unwrap());
        for mapping in self.node.mapped() {
            self.node.must(&format!("rbd unmap {}", mapping.device));
        }
    }

    /// Kills the guest and verifies what it wrote: no gap, no torn record, no error in its log, and
    /// only one boot.
    pub fn assert_whole(self) {
        // The reader takes the locks that QEMU leaves, and so fences its present clients.
        let opened_by_qemu = self.disks.iter().filter(|disk| !is_mapped(disk));
        let clients = opened_by_qemu.flat_map(|disk| self.kernel.watchers(disk));
        clients.for_each(|client| self.kernel.is_dead(&client));
        self.end();
        let log = self.log();
        let boots: Vec<&str> = log.lines().filter_map(|line| line.strip_prefix("boot ")).collect();
        assert_eq!(boots.len(), 1, "{log}");
        assert!(!log.contains("error"), "{log}");
        for (disk, flushed) in self.disks.iter().zip(self.flushed()) {
            let file: PathBuf = Path::new(env!("CARGO_TARGET_TMPDIR")).join(unique("records"));
            self.kernel.host(READ_BACK, &[&disk.spec(), file.to_str().unwrap()]);
            let mut records = Command::new("python3");
            records
                .arg(format!("{TOOLS}/records.py"))
                .arg(&file)
                .args([boots[0], &flushed.to_string()]);
            say(&format!("{}: {}", disk.image, succeed(&mut records).trim()));
            std::fs::remove_file(file).unwrap();
        }
    }
}

/// Whether the kernel maps the disk. QEMU opens the other disks itself.
fn is_mapped(disk: &Disk) -> bool {
    disk.storage.id != LIBRBD.id
}

/// Returns the disk option forms that the nodes' QEMU supports. Older versions hang with `blockdev`
/// ([`rbd_preflight::plan::rescue`]), and Proxmox VE never uses it with them.
pub fn forms(kernel: &Kernel) -> &'static [&'static str] {
    let version = kernel.node(1).must("qemu-system-x86_64 --version");
    let major = version.split(' ').nth(3).and_then(|version| version.split('.').next());
    let is_new = major.unwrap().parse::<u32>().unwrap() >= 10;
    if is_new {
        return &["drive", "blockdev"];
    }
    crate::common::not_tested("disks that are given with -blockdev need QEMU 10");
    &["drive"]
}

/// The two disks get their new clients in different ways, and the guest resumes once both have one.
#[test]
#[ignore = "nightly: tests/run kernel"]
fn a_guest_with_disks_of_krbd_and_of_librbd_goes_on() {
    on_the_kernel(|kernel| {
        let guest = Guest::start_on(kernel, &[KRBD, LIBRBD], USUAL);
        for _ in 0..2 {
            guest.fence();
            let ran = guest.rescue();
            assert_eq!(ran.code, 0, "{ran:#?}");
            say(&ran.stdout);
            guest.assert_saved();
        }
        guest.assert_whole();
    });
}

/// Covers two disks, and both forms in which Proxmox VE passes them to QEMU.
#[test]
#[ignore = "nightly: tests/run kernel"]
fn a_fenced_guest_goes_on_without_an_error() {
    on_the_kernel(|kernel| {
        for form in forms(kernel) {
            let guest = Guest::start(kernel, 2, Started { form, ..USUAL });
            guest.fence();
            let ran = guest.rescue();
            assert_eq!(ran.code, 0, "{ran:#?}");
            say(&format!("{form}: saved in {:.1} s\n{}", ran.took.as_secs_f32(), ran.stdout));
            guest.assert_saved();
            // Rescue the guest again, this time from the devices that the first rescue gave it.
            guest.fence();
            assert_eq!(guest.rescue().code, 0);
            guest.assert_saved();
            guest.assert_whole();
        }
    });
}

/// After a move, Proxmox VE unmaps the old device, so QEMU must have closed it.
#[test]
#[ignore = "nightly: tests/run kernel"]
fn a_rescued_guests_disk_can_be_moved_and_rescued_again() {
    on_the_kernel(|kernel| {
        for form in forms(kernel) {
            let mut guest = Guest::start(kernel, 1, Started { form, ..USUAL });
            for _ in 0..2 {
                guest.fence();
                let ran = guest.rescue();
                assert_eq!(ran.code, 0, "{form}: {ran:#?}");
                guest.assert_saved();
                guest.move_disk(0);
                guest.assert_saved();
            }
            guest.assert_whole();
        }
    });
}

/// QEMU is started without any options for handling I/O errors.
#[test]
#[ignore = "nightly: tests/run kernel"]
fn a_guest_that_was_paused_before_the_fence_goes_on() {
    on_the_kernel(|kernel| {
        let guest = Guest::start(kernel, 1, Started { errors: "default", ..USUAL });
        assert_eq!(guest.ask("stop").code, 0);
        guest.clients().iter().for_each(|client| kernel.blocklist(client));
        let ran = guest.rescue();
        assert_eq!(ran.code, 0, "{ran:#?}");
        guest.assert_saved();
        guest.assert_whole();
    });
}

/// `rescue` is killed at each of the ten journal records that it writes before the guest resumes,
/// and is run again each time.
#[test]
#[ignore = "nightly: tests/run kernel"]
fn a_killed_rescue_leaves_the_guest_whole_for_the_next() {
    on_the_kernel(|kernel| {
        let guest = Guest::start(kernel, 2, USUAL);
        for records in 1..=10 {
            guest.fence();
            let last = guest.kill_rescue_after(records);
            let status = guest.status();
            say(&format!(
                "killed at the {} of {}: {status}",
                last["phase"], last["action"]["change"]
            ));
            let ran = guest.rescue();
            assert_eq!(ran.code, 0, "{ran:#?}");
            guest.assert_saved();
        }
        guest.assert_whole();
    });
}

/// A Proxmox VE task that starts during the rescue times out on the guest's lock. Then a rescue is
/// killed after it has mapped the new device, and another client requests the exclusive lock,
/// writes and closes the image.
#[test]
#[ignore = "nightly: tests/run kernel"]
fn nobody_else_gets_the_guest_or_its_disk_unnoticed() {
    on_the_kernel(|kernel| {
        let guest = Guest::start(kernel, 2, USUAL);
        let vmid = guest.vmid;
        guest.fence();
        let lock = format!("/var/lock/qemu-server/lock-{vmid}.conf");
        // On a fast node, the rescue would end before the task gives up.
        let slow_map = "case \" $* \" in *' map '*) sleep 11;; esac\nexec /usr/bin/rbd \"$@\"";
        guest.node.stand_in("rbd", slow_map);
        let said = guest.node.must(&format!(
            "mkdir -p /var/lock/qemu-server; : >>{lock}; PATH=/run/lab-path:$PATH
             rbd-preflight rescue {vmid} --yes >/run/lab-holder.rescue & rescue=$!
             while flock --nonblock {lock} true; do kill -0 $rescue || exit; sleep 0.1; done
             flock --timeout 10 {lock} true && echo got it || echo gave up
             wait $rescue && echo rescued"
        ));
        say(&said);
        assert_eq!(said, "gave up\nrescued\n");
        guest.assert_saved();

        guest.fence();
        guest.kill_rescue_after(2);
        let image = guest.disks[0].spec();
        let owners = || kernel.rbd_json(&["lock", "ls", &image]);
        assert_ne!(owners(), serde_json::json!([]), "krbd takes the lock when it maps an image");
        kernel.live_writer(&guest.disks[0]).stop();
        assert_eq!(owners(), serde_json::json!([]));
        let refused = guest.rescue();
        assert!(
            refused.code == 4 && refused.stderr.contains("others may have written"),
            "{refused:#?}"
        );
        assert_eq!(guest.status(), "io-error");
        guest.end();
    });
}

/// The watcher resumes the guest from within its unit, configured as docs/monitoring.md shows.
#[test]
#[ignore = "nightly: tests/run kernel"]
fn a_guest_whose_cluster_was_silent_is_resumed_by_the_unit() {
    on_the_kernel(|kernel| {
        let node = kernel.node(1);
        units::install(&node);
        let conf = node.must("cat /etc/pve/ceph.conf");
        node.put("/etc/pve/ceph.conf", &format!("{conf}\n[client]\nrados_osd_op_timeout = 2\n"));
        let guest = Guest::start_on(kernel, &[LIBRBD], USUAL);
        units::start_watcher(&node, "RBD_PREFLIGHT_RESUME");
        kernel.pause("osd");
        wait_until("the guest to be paused", SOON, || guest.status() == "io-error");
        kernel.resume("osd");
        wait_until("the guest to be resumed", SOON, || guest.status() == "running");
        guest.writes_on();
        units::assert_watches(&node);
        guest.assert_whole();
        node.crash();
    });
}

/// Cuts the guest off first, so that its last writes never reach an OSD. Then the client of its
/// first disk is fenced, or its requests time out. Returns whether `rescue` has saved the guest;
/// either way, the images have all records that it has seen flushed.
fn is_saved(
    kernel: &Kernel,
    storages: &[&'static Storage],
    cache: &'static str,
    fence: bool,
) -> bool {
    let prepare = |disk: &Disk| {
        // The kernel ignores it, and a guest with krbd disks is saved all the same.
        if is_mapped(disk) {
            kernel.rbd(&["config", "image", "set", &disk.spec(), "rbd_cache", "true"]);
        }
        if !fence {
            let option = ["conf_rbd_default_map_options", "osd_request_timeout=20"];
            kernel.rbd(&["image-meta", "set", &disk.spec(), option[0], option[1]]);
        }
    };
    let form = forms(kernel).last().unwrap();
    let guest = Guest::start_prepared(kernel, storages, Started { form, cache, ..USUAL }, prepare);
    let client = kernel.watchers(&guest.disks[0]).remove(0);
    let is_paused = || {
        // With `unsafe` no write waits for the device, so only a read can fail. The guest reads
        // what it has just written, which stays in the cache unless it is frozen during the flush.
        if cache == "unsafe" && guest.status() != "io-error" {
            guest.node.must(&format!(
                "qemu=$(cat /var/run/qemu-server/{}.pid)
                 kill -STOP $qemu; blockdev --flushbufs {}; kill -CONT $qemu",
                guest.vmid,
                guest.node.device(&guest.disks[0])
            ));
        }
        guest.status() == "io-error"
    };
    kernel.ceph(&["osd", "set", "pause"]);
    match fence {
        true => kernel.blocklist(&client),
        false => wait_until("a request to time out", SOON, is_paused),
    }
    kernel.ceph(&["osd", "unset", "pause"]);
    wait_until("the guest to be paused", SOON, is_paused);
    if !fence {
        wait_until("the client to watch again", SOON, || guest.clients().contains(&client));
    }
    // A busy emulated node may not read the image in time.
    let mut ran = guest.rescue();
    wait_until("`rescue` to read the image", SOON, || {
        let is_unread = ran.stderr.contains("could not be read");
        if is_unread {
            ran = guest.rescue();
        }
        !is_unread
    });
    let fault = if fence { "fence" } else { "timeout" };
    say(&format!("cache={cache}, {fault}: exit {} {}", ran.code, ran.stderr.trim()));
    if ran.code == 0 {
        guest.assert_saved();
    } else {
        assert!(ran.code == 4 && ran.stderr.contains("cache mode"), "{ran:#?}");
        assert_eq!(guest.status(), "io-error");
    }
    // `unsafe` ignores flushes, so even a restart loses writes.
    if ran.code != 0 && cache == "unsafe" {
        guest.end()
    } else {
        guest.assert_whole()
    }
    ran.code == 0
}

/// Unlike librbd, krbd repeats an update of the object map that has timed out.
#[test]
#[ignore = "nightly: tests/run kernel"]
fn after_a_timeout_the_object_map_of_a_krbd_disk_is_valid_and_complete() {
    on_the_kernel(|kernel| {
        let guest = Guest::start_prepared(kernel, &[KRBD], USUAL, |disk| {
            let image = disk.spec();
            kernel.rbd(&["rm", "--no-progress", &image]);
            kernel.rbd(
                &[&["create", &image, "--image-feature", DEFAULT], &SMALL_OBJECTS[..]].concat(),
            );
            let option = ["conf_rbd_default_map_options", "osd_request_timeout=20"];
            kernel.rbd(&["image-meta", "set", &image, option[0], option[1]]);
        });
        stop_before_new_object(|command| guest.tell(command, &json!({})));
        kernel.ceph(&["osd", "set", "pause"]);
        wait_until("the kernel to see the pause", SOON, || {
            let read = format!(
                "dd if={} of=/dev/null bs=4k count=1 iflag=direct",
                guest.node.device(&guest.disks[0])
            );
            guest.node.run(&read).code != 0
        });
        guest.tell("cont", &json!({}));
        wait_until("the write to time out", SOON, || guest.status() == "io-error");
        assert!(guest.node.must("dmesg").contains("pre object map update failed: -110"));
        kernel.ceph(&["osd", "unset", "pause"]);
        wait_until("the client to watch again", SOON, || !guest.clients().is_empty());
        let ran = guest.rescue();
        assert_eq!(ran.code, 0, "{ran:#?}");
        guest.assert_saved();
        assert_eq!(kernel.rbd_json(&["info", &guest.disks[0].spec()])["flags"], json!([]));
        guest.assert_whole();
    });
}

/// Every cache mode but two puts the host's page cache above the device.
#[test]
fn a_guest_with_a_page_cache_is_refused_and_the_others_lose_no_record() {
    on_the_kernel(|kernel| {
        for fence in [true, false] {
            for cache in ["none", "directsync", "writeback", "writethrough", "unsafe"] {
                let is_direct = matches!(cache, "none" | "directsync");
                assert_eq!(is_saved(kernel, &[KRBD], cache, fence), is_direct, "{cache} {fence}");
            }
        }
    });
}

/// Only the first disk is fenced, and only the second one can have a cache.
#[test]
#[ignore = "nightly: tests/run kernel"]
fn the_cache_of_a_disk_with_the_other_driver_counts_too() {
    on_the_kernel(|kernel| {
        assert!(is_saved(kernel, &[KRBD, LIBRBD], "none", true));
        assert!(!is_saved(kernel, &[KRBD, LIBRBD], "none,writeback", true));
        assert!(!is_saved(kernel, &[LIBRBD, KRBD], "none,writeback", true));
    });
}

/// An unsafe rescue is refused before anything is changed.
#[test]
#[ignore = "nightly: tests/run kernel"]
fn what_is_not_safe_is_refused() {
    on_the_kernel(|kernel| {
        let refused = |guest: &Guest, words: &str| {
            let (status, mapped) = (guest.status(), guest.node.mapped().len());
            let ran = guest.rescue();
            assert_eq!(ran.code, 4, "{ran:#?}");
            assert!(ran.stderr.contains(words), "`{words}` is not in {ran:#?}");
            assert_eq!((guest.status(), guest.node.mapped().len()), (status, mapped));
        };
        let guest = Guest::start(kernel, 1, Started { cache: "writeback", ..USUAL });
        guest.fence();
        refused(&guest, "cache mode");
        guest.end();

        let guest = Guest::start(kernel, 1, Started { errors: "default", ..USUAL });
        guest.clients().iter().for_each(|client| kernel.blocklist(client));
        wait_until("the guest to see errors", SOON, || guest.log().contains("error"));
        refused(&guest, "werror=stop");
        guest.end();

        let guest = Guest::start_on(kernel, &[POOR], USUAL);
        guest.fence();
        refused(&guest, "is not allowed to put clients on the blocklist");
        guest.end();

        let guest = Guest::start(kernel, 1, USUAL);
        guest.fence();
        let other = kernel.live_writer(&guest.disks[0]);
        refused(&guest, "has it open");
        drop(other);
        let changed = guest.rescue();
        assert_eq!((changed.code, guest.status().as_str()), (4, "io-error"), "{changed:#?}");
    });
}
