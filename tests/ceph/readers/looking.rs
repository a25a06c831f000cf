//! Looking disturbs no guest (safety rule 17). Two VMs, one with `-drive` and one with `-blockdev`,
//! write to a healthy disk. Each has two spare disks that it does not use. While those are broken,
//! everything that only reads is run, and both VMs must go on.

use super::{SETTINGS, Vm, new_name, node_on, show_process, url};
use crate::common::guest::rom;
use crate::common::node::{DEFAULT, Node, Ran, codes, new_vmid};
use crate::common::{HANG, Lab, succeed, wait_until};
use crate::watch::{Watcher, watchers};
use clap::CommandFactory;
use rbd_preflight::commands::cli::Cli;
use rbd_preflight::read::pve::qmp::{Qmp, Question};
use rbd_preflight::sys::root::Root;
use regex::Regex;
use serde_json::{Value, json};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

/// The commands that only read. VM stands for each running VM, and OTHER for each stopped guest
/// that names one of the spare disks.
const READING: [&str; 16] = [
    "leave",
    "history VM",
    "disks VM",
    "detach --all --dry-run",
    "check VM",
    "check OTHER",
    "check --cluster",
    "check --here --json",
    "repair --all --dry-run",
    "rescue VM --dry-run",
    "attach --all --pause-on-error --dry-run",
    "defaults",
    "doctor",
    "keys",
    "keys renew first --dry-run",
    "keys repair first --dry-run",
];
const HOOK: [&str; 4] = [
    "hook OTHER pre-start",
    "hook OTHER post-start",
    "hook OTHER pre-stop",
    "hook OTHER post-stop",
];
/// The subcommands that are in no list above and in no timer, each with the reason.
const EXCUSED: [(&str, &str); 3] = [
    ("watch", "it never ends, so it runs beside the others"),
    ("start", "it always starts a guest, and reads what that guest's hook reads"),
    ("undo", "it needs an earlier change, and reads what `repair --dry-run` reads"),
];

/// A QEMU that waits for a broken disk stays silent until the test repairs the disk, so this limit
/// only has to exceed the delays of a busy machine.
const SILENCE: Duration = Duration::from_secs(30);

/// Returns the commands of the package's timers.
fn timers_commands() -> Vec<String> {
    let call = Regex::new("/usr/sbin/rbd-preflight ([a-z -]*[a-z])").unwrap();
    let mut commands = Vec::new();
    for file in std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/packaging")).unwrap() {
        let path = file.unwrap().path();
        if path.extension().is_some_and(|extension| extension == "timer") {
            let unit = std::fs::read_to_string(path.with_extension("service")).unwrap();
            let before = commands.len();
            commands.extend(call.captures_iter(&unit).map(|found| found[1].to_owned()));
            assert!(commands.len() > before, "no command in the unit of {}", path.display());
        }
    }
    commands
}

fn assert_every_subcommand_is_listed() {
    let mut lines = timers_commands();
    lines.extend(READING.into_iter().chain(HOOK).map(str::to_owned));
    lines.extend(EXCUSED.map(|(name, _)| name.to_owned()));
    for command in Cli::command().get_subcommands() {
        let name = command.get_name();
        let nested = command.get_subcommands().map(|it| format!("{name} {}", it.get_name()));
        for words in nested.chain([name.to_owned()]) {
            let is_it = |line: &String| format!("{line} ").starts_with(&format!("{words} "));
            assert!(lines.iter().any(is_it), "list `{words}` in READING, or excuse it");
        }
    }
}

/// A cluster with three OSDs. Only the first object of each spare disk is on the one that fails.
struct Site {
    node: Node,
    failing_osd: u64,
}

impl Site {
    fn new() -> Self {
        let hosts = ["--hosts", "pve1=mon,osd pve2=osd pve3=osd", "--watch-timeout", "10"];
        let mut site = Self { node: node_on(Lab::own(&hosts)), failing_osd: 0 };
        site.node.append(SETTINGS, "connect_timeout: 4\ncheck_deadline: 12\ndeadline: 12\n");
        site.node.write("/dev/kmsg", "");
        site.ceph("config set mon mon_allow_pool_size_one true");
        site.ceph("osd set nodown");
        site.ceph("osd pool create data 16");
        site.ceph("osd pool set data size 1 --yes-i-really-mean-it");
        // The tool tests its access to a data pool with this object.
        let healthy_osd = site.osd_of("rbd_data");
        site.failing_osd = (healthy_osd + 1) % 3;
        site.ceph(&format!("osd crush rule create-replicated healthy pve{} osd", healthy_osd + 1));
        // Each kind of spare disk has its headers in a pool with a single placement group.
        for pool in ["first", "plugged"] {
            site.ceph(&format!("osd pool create {pool} 1 1 replicated healthy"));
            site.ceph(&format!("osd pool set {pool} min_size 1"));
            site.node.storage(pool, &format!("pool {pool}"));
        }
        for pool in ["rbd", "pool2"] {
            site.ceph(&format!("osd pool set {pool} size 1 --yes-i-really-mean-it"));
            site.ceph(&format!("osd pool set {pool} crush_rule healthy"));
        }
        wait_until("the pools to leave the failing OSD", HANG, || {
            let map: Value = serde_json::from_str(&site.ceph("osd dump --format json")).unwrap();
            map["pg_temp"] == json!([])
        });
        site
    }

    fn ceph(&self, line: &str) -> String {
        self.node.lab.ceph(&line.split(' ').collect::<Vec<_>>())
    }

    /// Returns the OSD that has an object of the data pool.
    fn osd_of(&self, object: &str) -> u64 {
        let map = self.ceph(&format!("osd map data {object} --format json"));
        serde_json::from_str::<Value>(&map).unwrap()["up_primary"].as_u64().unwrap()
    }

    fn spare_image(&self, pool: &str) -> String {
        loop {
            let image = format!("{pool}/vm-{}-spare", new_vmid());
            self.node.lab.rbd(&["create", "--size=8M", "--data-pool=data", &image]);
            let info = self.node.lab.rbd_json(&["info", &image]);
            let prefix = info["block_name_prefix"].as_str().unwrap();
            if self.osd_of(&format!("{prefix}.{:016}", 0)) == self.failing_osd {
                return image;
            }
        }
    }

    fn signal_failing_osd(&self, signal: &str) {
        let name = match self.failing_osd {
            0 => "osd".to_owned(),
            id => format!("osd.{id}"),
        };
        let file = self.node.lab.directory().join(format!("run/{name}.pid"));
        let pid = std::fs::read_to_string(file).unwrap();
        succeed(Command::new("kill").args([signal, pid.split_whitespace().next().unwrap()]));
    }

    /// Whether a request for the object is answered. One that is not shows that a fault has begun.
    fn answers(&self, pool: &str, object: &str) -> bool {
        let mut stat = self.node.lab.command("rados");
        let output = stat.args(["--rados_osd_op_timeout=1", "-p", pool, "stat", object]).output();
        !String::from_utf8_lossy(&output.unwrap().stderr).contains("(110)")
    }

    /// Makes a pool's only placement group inactive or active. It has one replica.
    fn set_active(&self, pool: &str, is_active: bool) {
        self.ceph(&format!("osd pool set {pool} min_size {}", if is_active { 1 } else { 2 }));
        wait_until("the OSD to hear of it", HANG, || self.answers(pool, "rbd_info") == is_active);
    }
}

/// A running VM with its spare disks, and a stopped guest that names the first of them.
struct Bystander<'a> {
    vm: Vm<'a>,
    /// It was started with this one, read-only. So the other guest's hook has a reason to ask it.
    first: String,
    plugged: String,
    other: u32,
}

impl<'a> Bystander<'a> {
    fn start(site: &'a Site, form: &str) -> Self {
        let node = &site.node;
        let (first, plugged) = (site.spare_image("first"), site.spare_image("plugged"));
        let (healthy, unopened) = (new_name(), new_name());
        node.image(&healthy, DEFAULT);
        node.image(&unopened, DEFAULT);
        let volume = |image: &str| image.replace("rbd/", "ceph-librbd:").replace('/', ":");
        // QEMU never opens scsi3. It looks dead, so `check` has a reason to ask too. So has
        // `doctor`, because the VM is attached and its reader has no record.
        let lines = format!(
            "\nscsi1: {},ro=1\nscsi2: {}\nscsi3: {}\nhookscript: local:snippets/rbd-preflight",
            volume(&first),
            volume(&plugged),
            volume(&unopened)
        );
        let mut vm = Vm::new(node, &healthy, &lines);
        let other = new_vmid();
        node.vm(other, &format!("scsi0: {}\n", volume(&first)));

        // The guest only uses disks on a virtio controller.
        let drive = |key: &str, image: &str| {
            format!("file={},if=none,id=drive-{key},format=raw,cache=none", url(node, image))
        };
        let option = match form {
            "drive" => format!("-drive {},readonly=on", drive("scsi1", &first)),
            _ => format!("-blockdev {}", block_node(node, "scsi1", &first, true)),
        };
        let options = format!(
            "-object throttle-group,id=spare {option} \
                -device lsi53c895a,id=lsi -device scsi-hd,bus=lsi.0,drive=drive-scsi1,id=scsi1"
        );
        let mut qemu = vm.tool("run");
        qemu.args([rom(), form, "none", "default", &url(node, &healthy)]);
        succeed(qemu.env("LAB_QEMU", format!("qemu-system-x86_64 {options}")));
        let pid = vm.read(&format!("/run/qemu-server/{}.pid", vm.vmid)).trim().parse().unwrap();
        vm.qemu = Some(pid);
        show_process(node, pid);
        // At full speed, the guest would take the processor from the commands.
        let limits = json!({ "id": "scsi0", "iops": 50, "iops_rd": 0, "iops_wr": 0, "bps": 0,
            "bps_rd": 0, "bps_wr": 0 });
        vm.ask("block_set_io_throttle", &limits);
        vm.writes();

        if form == "drive" {
            let line = format!("drive_add auto {}", drive("scsi2", &plugged));
            vm.ask("human-monitor-command", &json!({ "command-line": line }));
        } else {
            vm.ask("blockdev-add", &block_node(node, "scsi2", &plugged, false));
        }
        let device =
            json!({ "driver": "scsi-hd", "bus": "lsi.0", "drive": "drive-scsi2", "id": "scsi2" });
        vm.ask("device_add", &device);
        Self { vm, first, plugged, other }
    }

    /// Asks for the VM's status as Proxmox VE does, until `is_done`. Returns the longest wait.
    fn poll_status(&self, state: &str, is_done: &AtomicBool) -> Duration {
        let root = Root::new(self.vm.node.path("/"));
        let mut longest = Duration::ZERO;
        loop {
            let is_last = is_done.load(Ordering::Relaxed);
            let begun = Instant::now();
            let qmp = Qmp::connect(&root, self.vm.vmid, SILENCE);
            let status = qmp.and_then(|mut qmp| qmp.ask::<serde_json::Value>(Question::Status));
            let status = status.unwrap_or_else(|failure| panic!("{state}: {failure}"));
            assert_eq!(status["status"], "running", "{state}");
            longest = longest.max(begun.elapsed());
            if is_last {
                return longest;
            }
            thread::sleep(Duration::from_millis(200));
        }
    }
}

/// Returns the nodes of a disk as Proxmox VE gives them to `-blockdev`.
fn block_node(node: &Node, key: &str, image: &str, is_read_only: bool) -> Value {
    let (pool, name) = image.split_once('/').unwrap();
    let file = json!({ "driver": "rbd", "pool": pool, "image": name, "conf": node.lab.conf() });
    json!({ "driver": "throttle", "throttle-group": "spare", "node-name": format!("drive-{key}"),
        "read-only": is_read_only, "file": { "driver": "raw", "file": file } })
}

fn run_line(node: &Node, line: &str) -> Ran {
    let fakes = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fakes");
    let mut command = node.command([]);
    command.env("PATH", format!("{fakes}:{}", std::env::var("PATH").unwrap()));
    command.args(line.split(' ')).stdin(Stdio::null());
    let ran = Ran::of(command);
    println!("  {line}: exit {} after {:.1?}", ran.code, ran.took);
    assert!(![2, 101, -1].contains(&ran.code), "{line}: {ran:?}");
    ran
}

/// Runs everything that only reads, and checks that the VMs write and answer meanwhile.
fn look_at(site: &Site, guests: &[Bystander], state: &str) {
    println!("{state}:");
    let run_all = |lines: &[&str], guests: &[Bystander]| {
        for line in lines {
            let is_of_guest = line.contains("VM") || line.contains("OTHER");
            for guest in guests.iter().take(if is_of_guest { guests.len() } else { 1 }) {
                let line = line.replace("VM", &guest.vm.vmid.to_string());
                run_line(&site.node, &line.replace("OTHER", &guest.other.to_string()));
            }
        }
    };
    let timers = timers_commands();
    let timers: Vec<&str> = timers.iter().map(String::as_str).collect();
    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        let polls: Vec<_> =
            guests.iter().map(|guest| scope.spawn(|| guest.poll_status(state, &is_done))).collect();
        // Most commands only wait for Ceph, so several run at once.
        let mut runs = vec![scope.spawn(|| Watcher::with(&site.node, "1", &[]).looks(2))];
        for guest in guests.chunks(1) {
            runs.push(scope.spawn(|| run_all(&HOOK, guest)));
        }
        for lines in READING.chunks(4).chain(timers.chunks(2)) {
            runs.push(scope.spawn(|| run_all(lines, guests)));
        }
        let have_run = runs.into_iter().filter_map(|run| run.join().err()).count() == 0;
        is_done.store(true, Ordering::Relaxed);
        for poll in polls {
            println!("  the monitor answered within {:.1?}", poll.join().unwrap());
        }
        assert!(have_run, "{state}");
    });
    guests.iter().for_each(|guest| guest.vm.writes());
}

#[test]
fn no_command_that_only_reads_disturbs_a_vm_with_broken_spare_disks() {
    assert_every_subcommand_is_listed();
    let site = Site::new();
    let node = &site.node;
    let guests = ["drive", "blockdev"].map(|form| Bystander::start(&site, form));
    let spares = || guests.iter().flat_map(|guest| [&guest.first, &guest.plugged]);

    site.signal_failing_osd("-STOP");
    look_at(&site, &guests, "the OSD with their data hangs");
    site.ceph(&format!("osd down {}", site.failing_osd));
    look_at(&site, &guests, "the placement groups with their data are inactive");
    site.signal_failing_osd("-CONT");

    for image in spares() {
        node.lab.rbd(&["snap", "create", "--no-progress", &format!("{image}@now")]);
    }
    // With one header left, the commands find reasons to ask for the other.
    site.set_active("plugged", false);
    look_at(&site, &guests, "after a snapshot, the group of one header is inactive");
    for guest in &guests {
        let report = node.check(guest.vm.vmid);
        assert!(!codes(&report).contains(&"disk-dead".to_owned()), "{report:#}");
    }
    site.set_active("first", false);
    look_at(&site, &guests, "after a snapshot, the groups of both headers are inactive");
    site.set_active("first", true);
    site.set_active("plugged", true);

    for image in spares() {
        wait_until("QEMU to watch the image", HANG, || !watchers(node, image).is_empty());
        site.ceph(&format!("osd blocklist add {} 600", watchers(node, image)[0]));
        wait_until("Ceph to drop the watch", HANG, || watchers(node, image).is_empty());
    }
    look_at(&site, &guests, "their clients are fenced");
}
