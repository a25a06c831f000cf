//! Two nodes with real kernels (tests/lab/node) that run the real binary against a real Ceph.
//!
//! `tests/run` starts a few such labs, and passes their locations in RBD_PREFLIGHT_KERNEL_LAB,
//! separated by colons. [`on_the_kernel`] gives a test one that is free, checks that the test harms
//! no live client, and cleans up after it.

use super::node::{Ran, alarms, program};
use super::{HANG, succeed, tool, wait_until};
use nix::fcntl::{Flock, FlockArg};
use serde_json::Value;
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::fs::File;
use std::io::Write as _;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

/// The default timeout for a command on a node.
const LIMIT: Duration = Duration::from_mins(5);
/// The image of the writer that must outlive every test.
const WITNESS: &str = "pool2/witness";
/// The script that stands in for a running guest, or for any process that has a device open.
const HOLDER: &str = "/usr/local/lib/lab-holder.py";
/// The kernel numbers its watches from here, and a lock is named after its owner's watch.
const FIRST_KERNEL_COOKIE: u64 = 0xffff_0000_0000_0000;

/// A storage on the nodes, defined by tests/lab/pve-tree or in [`MORE_STORAGES`].
#[derive(Debug)]
pub struct Storage {
    /// Its name in storage.cfg.
    pub id: &'static str,
    /// `POOL` or `POOL/NAMESPACE`.
    pub place: &'static str,
    /// The Ceph user.
    pub user: &'static str,
}

/// krbd, the pool `rbd`.
pub const KRBD: &Storage = &Storage { id: "ceph-krbd", place: "rbd", user: "admin" };
/// librbd, the pool `rbd`.
pub const LIBRBD: &Storage = &Storage { id: "ceph-librbd", place: "rbd", user: "admin" };
/// krbd, a namespace.
pub const NAMESPACE: &Storage = &Storage { id: "ceph-ns", place: "pool2/tenant", user: "admin" };
/// krbd, with a user that is not allowed to blocklist clients.
pub const POOR: &Storage = &Storage { id: "krbd-poor", place: "rbd", user: "poor" };
/// krbd, a pool with journal-based mirroring.
pub const MIRROR: &Storage = &Storage { id: "krbd-mirror", place: "mirror", user: "admin" };

/// krbd, a pool that does not exist.
pub const NO_POOL: &Storage = &Storage { id: "no-pool", place: "no-such-pool", user: "admin" };
/// krbd, a namespace that does not exist.
pub const NO_NAMESPACE: &Storage =
    &Storage { id: "no-namespace", place: "pool2/no-such", user: "admin" };

/// The storages that are appended to pve-tree's storage.cfg.
const MORE_STORAGES: &str = "
rbd: krbd-poor
	content images
	krbd 1
	pool rbd
	username poor

rbd: krbd-mirror
	content images
	krbd 1
	pool mirror

rbd: no-pool
	content images
	krbd 1
	pool no-such-pool

rbd: no-namespace
	content images
	krbd 1
	pool pool2
	namespace no-such
";

/// The kinds of image content that tests/lab/content creates. udev probes each kind differently,
/// and holds the device open while it does.
const CONTENTS: [&str; 4] = ["gpt", "lvm", "ext4", "mbr"];

/// Lists the running rbd-preflight and `rbd` processes, and any sleeping stand-ins. It avoids
/// forking for each process, because there are many and the node is slow.
const LEFT_RUNNING: &str = r#"
    for p in /proc/[0-9]*; do
        { read -r name <$p/comm; } 2>/dev/null || continue
        case $name in rbd | rbd-preflight | sleep) ;; *) continue ;; esac
        # The kernel's own threads have no command line.
        line=$(tr '\0' ' ' <$p/cmdline)
        case $name$line in rbd | rbd-preflight | "sleepsleep "[!9]*) ;; *) echo "${p#/proc/} $line" ;; esac
    done 2>/dev/null"#;

/// Removes whatever tests leave behind, and fails if it cannot.
const CLEAN: &str = r#"
    exec 2>/dev/null
    for pid in $(cat /run/lab-holders); do kill -9 $pid; done
    rm -rf /run/lab-holder* /run/lab-path /run/qemu-server/* /etc/rbd-preflight /etc/pve/nodes/*/qemu-server/* \
        /etc/pve/nodes/*/lxc/* /etc/pve/.vmlist /etc/pve/ha/resources.cfg /etc/pve/nodes/*/ssh_known_hosts /var/lib/vz/snippets/rbd-preflight
    kill $(cat /run/lab-door/pid)
    mv /run/lab-storage.cfg /etc/pve/storage.cfg
    mv /run/lab-keyring /etc/pve/priv/ceph/ceph-ns.keyring
    sed -i 's/10.78.0.3/10.77.0.3/; s/"online": 0/"online": 1/' /etc/pve/.members
    rm -f /etc/pve/ha/manager_status /etc/pve/nodes/*/lrm_status
    devices() { set -- /sys/bus/rbd/devices/*; [ -e "$1" ]; }
    tries=0
    while devices && [ $tries -lt 20 ]; do
        for d in /sys/bus/rbd/devices/*; do echo ${d##*/} >/sys/bus/rbd/remove_single_major; done
        tries=$((tries + 1)); ! devices || sleep 0.2
    done
    test -e /sys/bus/rbd || modprobe rbd
    udevadm settle
    ! devices"#;

/// A guest's disk.
#[derive(Debug, Clone)]
pub struct Disk {
    pub storage: &'static Storage,
    pub image: String,
}

pub fn disk(storage: &'static Storage, image: impl Into<String>) -> Disk {
    Disk { storage, image: image.into() }
}

impl Disk {
    /// `POOL[/NAMESPACE]/IMAGE`.
    pub fn spec(&self) -> String {
        format!("{}/{}", self.storage.place, self.image)
    }

    /// Returns an `rbd` command line with the arguments that Proxmox VE uses for this storage
    /// (RBDPlugin.pm, `$rbd_cmd`).
    pub fn rbd(&self, operation: &str) -> String {
        let Storage { id, place, user } = self.storage;
        let (pool, namespace) = place.split_once('/').unwrap_or((place, ""));
        let namespace =
            if namespace.is_empty() { String::new() } else { format!(" --namespace {namespace}") };
        format!(
            "rbd -p {pool}{namespace} -c /etc/pve/ceph.conf --auth_client_required cephx -n \
                client.{user} --keyring /etc/pve/priv/ceph/{id}.keyring {operation} {}",
            self.image
        )
    }
}

/// Runs a test with exclusive use of the nodes. Afterwards, asserts that no live client was harmed
/// and cleans up.
pub fn on_the_kernel(test: impl FnOnce(&Kernel)) {
    static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());
    let _turn = ONE_AT_A_TIME.lock().unwrap_or_else(PoisonError::into_inner);
    let (directory, _lock) = take_free_lab();
    let kernel = Kernel::open(directory);
    let result = catch_unwind(AssertUnwindSafe(|| {
        test(&kernel);
        kernel.assert_nobody_harmed();
    }));
    if result.is_err() {
        kernel.end_faults();
    }
    kernel.clean();
    if let Err(panic) = result {
        resume_unwind(panic);
    }
}

/// Returns a lab that no other process uses, with the lock that reserves it.
fn take_free_lab() -> (PathBuf, Flock<File>) {
    let labs = std::env::var_os("RBD_PREFLIGHT_KERNEL_LAB").expect(
        "RBD_PREFLIGHT_KERNEL_LAB is not set: these tests need two nodes; run them with tests/run",
    );
    let take = |lab: PathBuf| {
        let lock = Flock::lock(File::open(&lab).unwrap(), FlockArg::LockExclusiveNonblock).ok()?;
        Some((lab, lock))
    };
    std::env::split_paths(&labs).find_map(take).expect("every lab is in use by another test")
}

/// Prints a line that is shown even if the test passes.
pub fn say(line: &str) {
    let _ = writeln!(std::io::stderr(), "    {line}");
}

/// The lab during one test.
pub struct Kernel {
    directory: PathBuf,
    /// The cluster's FSID.
    pub fsid: String,
    vmid: Cell<u32>,
    images: Cell<usize>,
    blocklist: BTreeSet<String>,
    dead: RefCell<BTreeSet<String>>,
}

impl Kernel {
    fn open(directory: PathBuf) -> Self {
        let environment = std::fs::read_to_string(directory.join("env")).unwrap();
        let fsid = environment.lines().find_map(|line| line.strip_prefix("export FSID="));
        let fsid = fsid.unwrap().trim_matches('\'').to_owned();
        let mut kernel = Self {
            directory,
            fsid,
            vmid: Cell::new(0),
            images: Cell::new(0),
            blocklist: BTreeSet::new(),
            dead: RefCell::default(),
        };
        if kernel.unclean().exists() {
            // The last run was killed.
            kernel.end_faults();
            kernel.clean();
        }
        kernel.prepare();
        std::fs::write(kernel.unclean(), "").unwrap();
        kernel.blocklist = kernel.blocklisted();
        kernel
    }

    /// Creates what all tests need, on first use, and boots any node that has died.
    fn prepare(&self) {
        if !self.ceph(&["osd", "pool", "ls"]).lines().any(|pool| pool == "mirror") {
            self.ceph(&["osd", "pool", "create", "mirror", "8"]);
            self.rbd(&["pool", "init", "mirror"]);
            self.rbd(&["mirror", "pool", "enable", "mirror", "image"]);
            self.rbd(&["create", "--size", "8M", WITNESS]);
        }
        self.wake_witness();
        for node in [self.node(1), self.node(2)] {
            node.come_up();
        }
    }

    fn unclean(&self) -> PathBuf {
        self.directory.join("run/unclean")
    }

    fn witness(&self) -> PathBuf {
        self.directory.join("run/witness.pid")
    }

    fn writer(&self, what: &str, pid_file: &PathBuf) -> bool {
        tool("writer").arg(what).arg(pid_file).stderr(Stdio::null()).status().unwrap().success()
    }

    /// At their usual rate, the writers would halve the speed of the emulated nodes beside them.
    fn start_writer(&self, spec: &str, pid_file: &PathBuf) {
        let mut writer = tool("writer");
        succeed(
            writer.arg("start").arg(&self.directory).arg(spec).arg(pid_file).args(["--rate", "2"]),
        );
    }

    /// The node pve1 or pve2.
    pub fn node(&self, number: u8) -> KernelNode<'_> {
        KernelNode { kernel: self, number }
    }

    /// Runs a program on the Ceph host as client.admin. It must succeed.
    pub fn host(&self, program: &str, arguments: &[&str]) -> String {
        succeed(tool("ceph").arg("exec").arg(&self.directory).arg(program).args(arguments))
    }

    /// Runs `ceph`, which must succeed.
    pub fn ceph(&self, arguments: &[&str]) -> String {
        self.host("ceph", arguments)
    }

    /// Runs `rbd`, which must succeed.
    pub fn rbd(&self, arguments: &[&str]) -> String {
        self.host("rbd", arguments)
    }

    /// Returns the parsed output of `rbd ARGUMENTS --format json`.
    pub fn rbd_json(&self, arguments: &[&str]) -> Value {
        serde_json::from_str(&self.rbd(&[arguments, &["--format", "json"]].concat())).unwrap()
    }

    /// Returns a VMID that has not been used in this lab.
    pub fn new_vmid(&self) -> u32 {
        let file = self.directory.join("run/last-vmid");
        let last = std::fs::read_to_string(&file).map_or(500, |text| text.parse().unwrap());
        std::fs::write(file, (last + 1).to_string()).unwrap();
        self.vmid.set(last + 1);
        last + 1
    }

    /// Takes the images of earlier scenarios out of their pools' lists, so that a search is short.
    /// `rbd rm` would wait for their dead clients, and fence them. The witness's namespace stays.
    pub fn hide_earlier_images(&self) {
        const HIDE: &str = "
import rados, rbd
with rados.Rados(conffile='') as cluster:
    for name, namespace in [('rbd', ''), ('mirror', ''), ('pool2', 'tenant')]:
        with cluster.open_ioctx(name) as pool, rados.WriteOpCtx() as write:
            pool.set_namespace(namespace)
            images = list(rbd.RBD().list2(pool))
            keys = [f'{field}_{image[field]}' for image in images for field in ('name', 'id')]
            if keys:
                pool.remove_omap_keys(write, tuple(keys))
                pool.operate_write_op(write, 'rbd_directory')
";
        self.host("/usr/bin/python3", &["-I", "-c", HIDE]);
    }

    /// Creates an 8 MiB image with realistic disk content, cycling through [`CONTENTS`].
    pub fn image(&self, disk: &Disk, features: &str) {
        let turn = self.images.get();
        self.images.set(turn + 1);
        self.image_with(disk, features, CONTENTS[turn % CONTENTS.len()]);
    }

    /// Creates an 8 MiB image with this kind of content.
    pub fn image_with(&self, disk: &Disk, features: &str, content: &str) {
        let file = self.directory.join(format!("content.{content}"));
        if !file.exists() {
            succeed(tool("content").arg(content).arg(&file));
        }
        let file = file.to_str().unwrap();
        self.rbd(&["import", "--no-progress", file, &disk.spec(), "--image-feature", features]);
    }

    /// The names of an image's features.
    pub fn features(&self, disk: &Disk) -> Vec<String> {
        serde_json::from_value(self.rbd_json(&["info", &disk.spec()])["features"].clone()).unwrap()
    }

    /// The names of an image's flags.
    pub fn flags(&self, spec: &str) -> Vec<String> {
        serde_json::from_value(self.rbd_json(&["info", spec])["flags"].clone()).unwrap()
    }

    pub fn image_id(&self, spec: &str) -> String {
        self.rbd_json(&["info", spec])["id"].as_str().unwrap().to_owned()
    }

    /// Returns the addresses of the clients that have the image open.
    pub fn watchers(&self, disk: &Disk) -> Vec<String> {
        let status = self.rbd_json(&["status", &disk.spec()]);
        let addresses = status["watchers"].as_array().unwrap().iter();
        addresses.map(|watcher| watcher["address"].as_str().unwrap().to_owned()).collect()
    }

    /// Returns the address of the image's lock owner.
    pub fn lock_owner(&self, disk: &Disk) -> Option<String> {
        let lockers = self.rbd_json(&["lock", "ls", &disk.spec()]);
        lockers.get(0).map(|locker| locker["address"].as_str().unwrap().to_owned())
    }

    /// Returns the addresses on the blocklist.
    pub fn blocklisted(&self) -> BTreeSet<String> {
        let text = self.ceph(&["osd", "blocklist", "ls", "--format", "json"]);
        // Newer releases add a list of ranges, as a second document.
        let first =
            serde_json::Deserializer::from_str(&text).into_iter::<Value>().next().unwrap().unwrap();
        first
            .as_array()
            .unwrap()
            .iter()
            .map(|entry| entry["addr"].as_str().unwrap().to_owned())
            .collect()
    }

    /// Returns the addresses that were put on the blocklist during this test. Compare these, and
    /// not the whole list, because an earlier test's entry can expire at any moment.
    pub fn newly_blocklisted(&self) -> BTreeSet<String> {
        &self.blocklisted() - &self.blocklist
    }

    /// Records that the test itself killed this client, so it may end up on the blocklist.
    pub fn is_dead(&self, address: &str) {
        self.dead.borrow_mut().insert(address.to_owned());
    }

    /// Blocklists a client, as breaking its lock would.
    pub fn blocklist(&self, address: &str) {
        self.is_dead(address);
        self.ceph(&["osd", "blocklist", "add", address]);
    }

    /// Asserts that the witness is still writing, and that the only newly blocklisted clients are
    /// those that the test killed.
    pub fn assert_nobody_harmed(&self) {
        assert!(self.writer("alive", &self.witness()), "a live writer was harmed");
        let new = &self.newly_blocklisted() - &*self.dead.borrow();
        assert!(new.is_empty(), "{new:?} was put on the blocklist");
    }

    /// Starts a librbd client that owns the image's lock and writes continuously. Stopping the lab
    /// also stops it.
    pub fn live_writer(&self, disk: &Disk) -> LiveWriter<'_> {
        let pid_file = self.directory.join(format!("run/{}.pid", super::unique("writer")));
        self.start_writer(&disk.spec(), &pid_file);
        LiveWriter { kernel: self, pid_file }
    }

    /// Leaves the lock of a crashed librbd client on the image.
    pub fn leave_lock(&self, disk: &Disk) {
        let writer = self.live_writer(disk);
        self.is_dead(&self.lock_owner(disk).unwrap());
        drop(writer);
    }

    /// Freezes Ceph daemons: `mon`, `osd` or `all`.
    pub fn pause(&self, daemons: &str) {
        succeed(tool("ceph").arg("pause").arg(&self.directory).arg(daemons));
    }

    pub fn restart_monitor(&self) {
        succeed(tool("ceph").arg("mon-restart").arg(&self.directory));
    }

    /// Runs `work` with the monitor frozen and the OSD stopped. An OSD that is merely frozen for
    /// minutes may never answer some requests again.
    pub fn without_the_cluster<T>(&self, work: impl FnOnce() -> T) -> T {
        self.without_the_osd(|| {
            self.pause("mon");
            let result = work();
            succeed(tool("ceph").arg("resume").arg(&self.directory).arg("mon"));
            result
        })
    }

    /// Runs `work` with the OSD stopped, as during a reboot of its node. The OSD keeps its data.
    pub fn without_the_osd<T>(&self, work: impl FnOnce() -> T) -> T {
        succeed(tool("ceph").arg("osd-down").arg(&self.directory));
        let result = work();
        succeed(tool("ceph").arg("osd-up").arg(&self.directory));
        self.wake_witness();
        result
    }

    /// Unfreezes the daemons and revives the witness, because any harm that the pause did to it is
    /// not the product's fault.
    pub fn resume(&self, daemons: &str) {
        succeed(tool("ceph").arg("resume").arg(&self.directory).arg(daemons));
        self.wake_witness();
    }

    /// Replaces the witness if it has stopped writing. A librbd client loses its watch in a pause
    /// longer than the watch timeout, and does not always recover.
    fn wake_witness(&self) {
        if self.writer("alive", &self.witness()) {
            return;
        }
        let lockers = self.rbd_json(&["lock", "ls", WITNESS]);
        let owner = lockers.get(0).and_then(|locker| locker["address"].as_str());
        owner.into_iter().for_each(|address| self.is_dead(address));
        self.writer("kill", &self.witness());
        self.start_writer(WITNESS, &self.witness());
    }

    /// Ends what a scenario that broke off may have left on, and for which the clean-up or the next
    /// scenario would wait.
    fn end_faults(&self) {
        succeed(tool("ceph").arg("resume").arg(&self.directory).arg("all"));
        self.ceph(&["osd", "unset", "pause"]);
        self.ceph(&["config", "rm", "osd", "osd_debug_inject_dispatch_delay_probability"]);
    }

    fn clean(&self) {
        self.resume("all");
        let nodes = [self.node(1), self.node(2)];
        let cleaning = nodes.map(|node| node.spawn(&format!("({CLEAN}) && {LEFT_RUNNING}")));
        for (node, cleaned) in nodes.iter().zip(cleaning) {
            node.clean(&cleaned.join().unwrap());
        }
        let _ = std::fs::remove_file(self.unclean());
    }
}

/// A live librbd client; it is killed when it is dropped.
pub struct LiveWriter<'a> {
    kernel: &'a Kernel,
    pid_file: PathBuf,
}

impl LiveWriter<'_> {
    /// Whether the client is running and its writes still succeed.
    pub fn alive(&self) -> bool {
        self.kernel.writer("alive", &self.pid_file)
    }

    /// Closes the image properly.
    pub fn stop(self) {
        assert!(self.kernel.writer("stop", &self.pid_file), "the writer did not stop");
    }
}

impl Drop for LiveWriter<'_> {
    fn drop(&mut self) {
        self.kernel.writer("kill", &self.pid_file);
    }
}

/// One of the two nodes.
#[derive(Clone, Copy)]
pub struct KernelNode<'a> {
    kernel: &'a Kernel,
    number: u8,
}

impl KernelNode<'_> {
    fn tool(&self, what: &str) -> Command {
        let mut command = tool("node");
        command.arg(what).arg(&self.kernel.directory).arg(self.number.to_string());
        command
    }

    fn command(&self, limit: Duration, script: &str) -> Command {
        let mut command = self.tool("run");
        command.args(["--timeout", &limit.as_secs().to_string(), "--", "/bin/sh", "-c", script]);
        command
    }

    /// Runs a shell script on the node. Exit code 124 means that it was killed after `limit`, and
    /// 125 that the node is down.
    pub fn within(&self, limit: Duration, script: &str) -> Ran {
        Ran::of(self.command(limit, script))
    }

    /// Runs a shell script on the node with the default timeout.
    pub fn run(&self, script: &str) -> Ran {
        self.within(LIMIT, script)
    }

    /// Runs a script that must succeed, and returns its output.
    pub fn must(&self, script: &str) -> String {
        let ran = self.run(script);
        assert_eq!(ran.code, 0, "pve{}: {script}: {ran:?}", self.number);
        ran.stdout
    }

    /// Runs the product.
    pub fn preflight(&self, arguments: &str) -> Ran {
        self.run(&format!("rbd-preflight {arguments}"))
    }

    /// Runs the hook before a guest's start.
    pub fn hook(&self, vmid: u32) -> Ran {
        self.preflight(&format!("hook {vmid} pre-start"))
    }

    /// Returns the report of `check --json`, regardless of the exit code.
    pub fn check(&self, vmid: u32) -> Value {
        let ran = self.preflight(&format!("check {vmid} --json"));
        serde_json::from_str(&ran.stdout).unwrap_or_else(|error| panic!("{error}: {ran:?}"))
    }

    /// Like [`super::node::Node::assert_healthy`], but waits for the effects of earlier disruptions
    /// of the cluster to clear.
    pub fn assert_healthy(&self, vmid: u32) {
        wait_until("nothing is said of a healthy guest that is more than a note", LIMIT, || {
            alarms(&self.check(vmid)).is_empty()
        });
    }

    /// Runs a script in the background.
    pub fn spawn(&self, script: &str) -> std::thread::JoinHandle<Ran> {
        let command = self.command(LIMIT, script);
        std::thread::spawn(|| Ran::of(command))
    }

    /// Writes a file on the node.
    pub fn put(&self, path: &str, text: &str) {
        let file = tempfile::NamedTempFile::new_in(&self.kernel.directory).unwrap();
        std::fs::write(file.path(), text).unwrap();
        succeed(self.tool("put").arg(file.path()).arg(path));
    }

    /// Creates a VM on this node, and updates .vmlist as the cluster file system would.
    pub fn guest(&self, vmid: u32, config: &str) {
        self.guest_of("qemu-server", vmid, config);
    }

    /// The same for a container.
    pub fn container(&self, ctid: u32, config: &str) {
        self.must(&format!("mkdir -p /etc/pve/nodes/pve{}/lxc /run/lock/lxc", self.number));
        self.guest_of("lxc", ctid, config);
    }

    fn guest_of(&self, kind: &str, vmid: u32, config: &str) {
        self.put(&format!("/etc/pve/nodes/pve{}/{kind}/{vmid}.conf", self.number), config);
        self.must(
            r#"cd /etc/pve; list=$(for file in nodes/*/*/[0-9]*.conf; do
                 id=${file##*/}; kind=${file%/*}; node=${kind%/*}; kind=${kind##*/}
                 printf '"%s": { "node": "%s", "type": "%s", "version": 1 },' "${id%.conf}" "${node#nodes/}" "${kind%-server}"
               done)
               printf '{"version": 3, "ids": {%s}}\n' "${list%,}" >.vmlist.new && mv .vmlist.new .vmlist"#,
        );
    }

    /// Creates a guest on this node with one disk (scsi0, scsi1 and so on) for each pair of storage
    /// and image features. Returns its VMID and its disks.
    pub fn guest_with(&self, disks: &[(&'static Storage, &str)]) -> (u32, Vec<Disk>) {
        let vmid = self.kernel.new_vmid();
        let mut config = format!("name: guest{vmid}\n");
        let mut all = Vec::new();
        for (n, (storage, features)) in disks.iter().enumerate() {
            let disk = disk(storage, format!("vm-{vmid}-disk-{n}"));
            self.kernel.image(&disk, features);
            config += &format!("scsi{n}: {}:{},size=8M\n", storage.id, disk.image);
            all.push(disk);
        }
        self.guest(vmid, &config);
        (vmid, all)
    }

    /// Unmaps the disks as Proxmox VE does when a guest stops.
    pub fn unmap(&self, disks: &[Disk]) {
        let one = |disk: &Disk| {
            let pool = disk.storage.place.split('/').next().unwrap();
            format!("rbd -p {pool} unmap {} || exit\n", self.device(disk))
        };
        self.must(&disks.iter().map(one).collect::<String>());
    }

    /// Returns the path of the symlink where Proxmox VE expects the disk's device.
    pub fn device(&self, disk: &Disk) -> String {
        format!("/dev/rbd-pve/{}/{}", self.kernel.fsid, disk.spec())
    }

    /// Maps the disks as Proxmox VE does without rbd-preflight: in order, with one attempt each,
    /// reusing any existing device unchecked. Returns the exit codes of `rbd map`, with 0 for an
    /// existing device and 124 for a timeout after one minute.
    pub fn pve_start(&self, disks: &[Disk]) -> Vec<i32> {
        let one = |disk: &Disk| {
            format!(
                "test -b {} || timeout 60 {} >/dev/null 2>&1; echo $?;",
                self.device(disk),
                disk.rbd("map")
            )
        };
        let script: String = disks.iter().map(one).collect();
        self.must(&script).lines().map(|code| code.parse().unwrap()).collect()
    }

    /// Asserts that the guest could start: each disk is mapped exactly once and is writable through
    /// its symlink.
    pub fn assert_ready(&self, disks: &[Disk]) {
        let write = |disk: &Disk| {
            let device = self.device(disk);
            format!(
                "dd if=/dev/zero of={device} bs=4k count=1 seek=512 oflag=direct \
                    conv=notrunc,nocreat status=none || exit 1\n"
            )
        };
        let ran = self.run(&disks.iter().map(write).collect::<String>());
        assert_eq!(ran.code, 0, "{ran:?}\n{}\n{}", self.said(), self.waits_for());
        let mapped = self.mapped();
        for disk in disks {
            let times = mapped.iter().filter(|mapping| mapping.spec == disk.spec()).count();
            assert_eq!(times, 1, "{disk:?} in {mapped:?}");
        }
    }

    /// Returns this node's mappings, ordered by device number.
    pub fn mapped(&self) -> Vec<Mapped> {
        let text = self.must(
            "cd /sys/bus/rbd/devices; for d in $(ls | sort -n); do
               for field in pool pool_ns name client_addr config_info; do
                 unset $field; read -r $field <$d/$field
               done
               echo \"$d $pool${pool_ns:+/$pool_ns}/$name $client_addr $config_info\"
             done",
        );
        text.lines()
            .map(|line| {
                let mut fields = line.splitn(4, ' ').map(str::to_owned);
                let mut next = || fields.next().unwrap();
                Mapped {
                    device: format!("/dev/rbd{}", next()),
                    spec: next(),
                    client: next(),
                    options: next(),
                }
            })
            .collect()
    }

    /// Returns the address of the kernel client that has this disk mapped.
    pub fn client_of(&self, disk: &Disk) -> String {
        let mapped = self.mapped();
        let mapping = mapped.iter().find(|mapping| mapping.spec == disk.spec());
        mapping.unwrap_or_else(|| panic!("{disk:?} is not in {mapped:?}")).client.clone()
    }

    /// Blocklists the kernel client that has this disk mapped, and waits until the kernel notices.
    pub fn blocklist_client_of(&self, disk: &Disk) -> String {
        let address = self.client_of(disk);
        self.kernel.blocklist(&address);
        wait_until("the kernel sees that its client is dead", HANG, || {
            self.run(&format!(
                "dd if=/dev/zero of={} bs=4k count=1 oflag=direct",
                self.device(disk)
            ))
            .code
                == 1
        });
        address
    }

    /// Starts a process with these arguments that holds the device open and writes to it, as QEMU
    /// would. Returns its PID.
    pub fn writer(&self, disk: &Disk, arguments: &str) -> u32 {
        let device = self.device(disk);
        let pid = self.must(&format!(
            "setsid /usr/bin/python3 -I -S {HOLDER} {device} {arguments} </dev/null \
                >/run/lab-holder.log 2>&1 & echo $! | tee -a /run/lab-holders
             until test -s /run/lab-holder.$!; do kill -0 $! && sleep 0.1 || \
             {{ cat /run/lab-holder.log >&2; exit 1; }}; done"
        ));
        pid.trim().parse().unwrap()
    }

    /// Whether the process still has its device open and its writes succeed.
    pub fn writes(&self, pid: u32) -> bool {
        let count = format!("cat /run/lab-holder.{pid}");
        let script = format!(
            "a=$({count}); n=0; while [ $n -lt 30 ]; do
               kill -0 {pid} || exit 1; b=$({count}); case $b in *failed*) exit 1;; esac
               [ \"$a\" = \"$b\" ] || exit 0; n=$((n+1)); sleep 0.1
             done; exit 1"
        );
        self.run(&script).code == 0
    }

    /// Starts a process that stands in for the guest's QEMU on this disk.
    pub fn run_guest(&self, vmid: u32, disk: &Disk) -> u32 {
        let pid_file = format!("/var/run/qemu-server/{vmid}.pid");
        let pid = self.writer(disk, &format!("-id {vmid} -pidfile {pid_file}"));
        self.must(&format!("echo {pid} >{pid_file}"));
        pid
    }

    /// Kills a process that a test started.
    pub fn kill(&self, pid: u32) {
        self.must(&format!("kill -9 {pid}; while kill -0 {pid} 2>/dev/null; do sleep 0.1; done"));
    }

    /// Returns the latest rbd and libceph lines of the kernel log.
    pub fn said(&self) -> String {
        self.must("dmesg | grep -E 'rbd:|libceph:' | tail -n 25")
    }

    /// Collects diagnostics for a hung write: the kernel's pending OSD requests, the network state
    /// and the blocked tasks.
    fn waits_for(&self) -> String {
        self.must(
            "mount -t debugfs none /sys/kernel/debug 2>/dev/null; tail -n 30 \
                /sys/kernel/debug/ceph/*/osdc
             ss -tno; ip -s link
             echo w >/proc/sysrq-trigger; dmesg | sed -n '/Show Blocked/,$p' | tail -n 150",
        )
    }

    /// Runs `act`, and returns its result along with what the kernel logged in the meantime.
    pub fn hear<T>(&self, act: impl FnOnce() -> T) -> (T, String) {
        // The kernel log is a ring buffer, so use a marker instead of counting lines.
        let mark = super::unique("lab-mark");
        self.must(&format!("echo {mark} >/dev/kmsg"));
        let result = act();
        (result, self.must(&format!("dmesg | sed '1,/{mark}$/d'")))
    }

    /// Installs a script that shadows the real program `name` under `PATH=/run/lab-path:$PATH`.
    pub fn stand_in(&self, name: &str, script: &str) {
        let path = format!("/run/lab-path/{name}");
        self.put(&path, &format!("#!/bin/sh\n{script}\n"));
        self.must(&format!("chmod 755 {path}"));
    }

    /// Returns the PIDs and command lines of rbd-preflight and `rbd` processes, and of any sleeping
    /// stand-ins.
    pub fn left_running(&self) -> String {
        self.must(LEFT_RUNNING)
    }

    /// Call this after killing the tool. Its `rbd` may have died with a disk's lock, and the next
    /// run then blocklists that client. This never excuses a kernel client, or a run that goes on.
    pub fn note_killed_lock_owners(&self, disks: &[Disk]) {
        for disk in disks {
            let lockers = self.kernel.rbd_json(&["lock", "ls", &disk.spec()]);
            let Some(locker) = lockers.get(0) else { continue };
            let cookie = locker["id"].as_str().unwrap().strip_prefix("auto ").unwrap();
            let is_librbd = cookie.parse::<u64>().unwrap() < FIRST_KERNEL_COOKIE;
            if is_librbd && self.left_running().is_empty() {
                self.kernel.is_dead(locker["address"].as_str().unwrap());
            }
        }
    }

    /// Kills the node as a power cut would, leaving its locks and watches behind. Its clients may
    /// then be blocklisted.
    pub fn crash(&self) {
        for mapping in self.mapped() {
            self.kernel.is_dead(&mapping.client);
        }
        succeed(&mut self.tool("crash"));
    }

    /// Runs `work` with the node cut off from the Ceph network. Commands still reach the node.
    pub fn without_ceph<T>(&self, work: impl FnOnce() -> T) -> T {
        succeed(&mut self.tool("cut"));
        let result = catch_unwind(AssertUnwindSafe(work));
        succeed(&mut self.tool("join"));
        result.unwrap_or_else(|panic| resume_unwind(panic))
    }

    /// Starts booting a crashed node, without waiting for it.
    pub fn boot(&self) {
        succeed(self.tool("start").arg("--no-wait"));
    }

    /// Makes systemd the node's PID 1 until the next crash.
    pub fn with_systemd(&self) {
        succeed(&mut self.tool("systemd"));
    }

    fn boot_if_dead(&self) {
        if !self.tool("status").stdout(Stdio::null()).status().unwrap().success() {
            self.boot();
        }
    }

    pub fn is(&self, other: Self) -> bool {
        self.number == other.number
    }

    /// Boots the node if it is down, and waits until it has everything that the tests need. Guest
    /// configs do not survive a crash.
    pub fn come_up(&self) {
        self.boot_if_dead();
        succeed(&mut self.tool("wait"));
        let binary = PathBuf::from(program());
        let built = binary.metadata().unwrap().modified().unwrap();
        let wanted = format!("{built:?} {}", include_str!("holder.py").len());
        if self.run("cat /run/lab-prepared").stdout == wanted {
            return;
        }
        // Without its symbols, the binary is copied sooner.
        let stripped = self.kernel.directory.join(format!("rbd-preflight.{}", self.number));
        succeed(Command::new("strip").arg("-o").arg(&stripped).arg(binary));
        self.must(&format!("install {} /usr/local/bin/rbd-preflight", stripped.display()));
        self.put(HOLDER, include_str!("holder.py"));
        if self.run("grep -q krbd-poor /etc/pve/storage.cfg").code != 0 {
            let storages = self.must("cat /etc/pve/storage.cfg") + MORE_STORAGES;
            self.put("/etc/pve/storage.cfg", &storages);
            self.must(
                "cd /etc/pve/priv/ceph; cp ceph-poor.keyring krbd-poor.keyring
                 for id in krbd-mirror no-pool no-namespace; do cp ceph-krbd.keyring $id.keyring; \
                 done",
            );
        }
        self.put("/run/lab-prepared", &wanted);
    }

    /// Checks the result of the cleanup script, and reboots the node if it failed.
    fn clean(&self, ran: &Ran) {
        if ran.code == 125 {
            // The node is down or still booting.
            return self.boot_if_dead();
        }
        if ran.code != 0 || !ran.stdout.is_empty() {
            say(&format!("pve{} cannot be cleaned ({ran:?}) and boots again", self.number));
            succeed(&mut self.tool("crash"));
            self.boot();
        }
    }
}

/// A krbd mapping on a node.
#[derive(Debug, Clone)]
pub struct Mapped {
    /// `/dev/rbd0`.
    pub device: String,
    /// `POOL[/NAMESPACE]/IMAGE`.
    pub spec: String,
    /// The client's address.
    pub client: String,
    /// The string that was written to the kernel to map the image.
    pub options: String,
}
