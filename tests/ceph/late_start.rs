//! Power cuts after which Ceph comes back late. The tests use a real Ceph and stand-ins for
//! Proxmox VE's programs (`tests/fakes`), which start all guests at boot and again on request. They
//! show that reading and changing a real node works as `flow` assumes. `tests/sim` covers the
//! timing.

mod attended;
mod command;
mod etc_pve;
mod last_look;
mod login;
mod own_script;
mod taken_place;

use crate::common::link::{self, Link};
use crate::common::node::{DEFAULT, Node, Ran, new_vmid, program};
use crate::common::{HANG, Lab, executable, succeed, tool};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rbd_preflight::flow::deferred_starts::ledger::Ledger;
use rbd_preflight::journal::deferred_starts::{read_ledger, write_ledger};
use rbd_preflight::sys::boot;
use rbd_preflight::sys::root::Root;
use rbd_preflight::sys::time::since_boot;
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::net::UnixListener;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

const UNIT: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/packaging/rbd-preflight-late-start.service");
const FAKES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fakes");

/// A node after a power cut.
struct Boot {
    node: Node,
    children: Vec<Child>,
}

impl Drop for Boot {
    fn drop(&mut self) {
        let units = std::fs::read_dir(self.node.path("/units")).into_iter().flatten().flatten();
        let guests = std::fs::read_dir(self.node.path("/run/qemu-server")).into_iter().flatten();
        for file in units.chain(guests.flatten()) {
            let pid = std::fs::read_to_string(file.path()).unwrap_or_default();
            let _ = Command::new("kill").args(["-KILL", pid.trim()]).stderr(Stdio::null()).status();
        }
        for child in &mut self.children {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

impl Boot {
    fn new() -> Self {
        Self::on(Lab::own(&["--watch-timeout", "5"]))
    }

    fn on(lab: Lab) -> Self {
        let node = Node::on(lab);
        node.write("/etc/rbd-preflight/config.yaml", "connect_timeout: 3\nwatcher_grace: 8\n");
        std::fs::create_dir_all(node.path("/sys/bus")).unwrap();
        let sendmail = "#!/bin/sh\ncat >>\"$RBD_PREFLIGHT_ROOT/mails\"\n";
        executable(&node.path("/usr/sbin/sendmail"), sendmail);
        let snippet = format!("#!/bin/sh\nexec '{}' hook \"$@\"\n", program());
        executable(&node.path("/var/lib/vz/snippets/rbd-preflight"), &snippet);
        Self { node, children: Vec::new() }
    }

    /// Creates a VM with a librbd disk that starts at boot.
    fn guest(&self, startup: &str) -> u32 {
        let vmid = new_vmid();
        self.node.image(&format!("rbd/vm-{vmid}-disk-0"), DEFAULT);
        self.node.vm(vmid, &self.config(vmid, startup));
        vmid
    }

    fn local_guest(&self, startup: &str) -> u32 {
        let vmid = new_vmid();
        self.node.vm(vmid, &format!("onboot: 1\nstartup: {startup}\n"));
        vmid
    }

    fn config(&self, vmid: u32, startup: &str) -> String {
        format!(
            "onboot: 1\nstartup: {startup}\nhookscript: local:snippets/rbd-preflight\n\
                scsi0: ceph-librbd:vm-{vmid}-disk-0,size=8M\n"
        )
    }

    fn config_file(&self, vmid: u32) -> PathBuf {
        self.node.path(&format!("/etc/pve/nodes/pve1/qemu-server/{vmid}.conf"))
    }

    /// Returns a command that runs on this node, with the stand-ins in its `PATH`.
    fn command(&self, program: &str, words: &[&str]) -> Command {
        let mut command = Command::new(program);
        let path = format!("{FAKES}:{}", std::env::var("PATH").unwrap());
        command.args(words).env("PATH", path).env("RBD_PREFLIGHT_ROOT", self.node.path("/"));
        command.env_remove("PVE_MIGRATED_FROM").stdin(Stdio::null());
        command
    }

    fn run(&self, program: &str, words: &[&str]) -> Ran {
        Ran::of(self.command(program, words))
    }

    fn begin(&mut self, mut command: Command, log: &str) {
        let log = std::fs::File::create(self.node.path(log)).unwrap();
        let child = command.stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap();
        self.children.push(child);
    }

    /// Returns the service's command, taken from its systemd unit.
    fn service(&self) -> Command {
        let unit = std::fs::read_to_string(UNIT).unwrap();
        let line =
            unit.lines().find_map(|line| line.strip_prefix("ExecStart=/usr/sbin/rbd-preflight "));
        let words: Vec<&str> = line.unwrap().split(' ').collect();
        self.command(&program(), &words)
    }

    fn begin_service(&mut self) {
        if self.logs("startall").is_empty() {
            self.node.write("/units/pve-guests.service", "queued");
        }
        self.begin(self.service(), "/service.log");
        // A hook that is ahead of the service does not defer its start.
        let ledger = self.node.path("/run/rbd-preflight/late-start-ledger.json");
        self.wait_for("the service to open its ledger", |_| ledger.exists());
    }

    /// Launches Proxmox VE's bulk start of all guests.
    fn begin_starts(&mut self) {
        let all = self.command("pvesh", &["create", "/nodes/localhost/startall"]);
        self.begin(all, "/startall.log");
    }

    /// Boots with Ceph unreachable, and waits until the start of each of these guests is deferred.
    fn defer(&mut self, guests: &[u32]) {
        self.node.lab.pause("all");
        self.begin_service();
        self.begin_starts();
        for vmid in guests {
            self.wait_for(&format!("guest {vmid} to be deferred"), |boot| boot.is_deferred(*vmid));
        }
        self.wait_for("the end of the start of all guests", |boot| {
            boot.log("startall").contains("TASK OK")
        });
    }

    /// Boots with Ceph unreachable, and waits until the service has these guests in its ledger. The
    /// hook does not defer those that are `timing_out`, so their start fails in Proxmox VE.
    fn miss_ceph(&mut self, guests: &[u32], timing_out: &[u32]) {
        for vmid in timing_out {
            self.node.write(&format!("/fakes.fail/{vmid}"), "1\nstart failed: got timeout\n");
        }
        self.defer(&[]);
        self.wait_for("the service to notice", |boot| {
            let ledger = read_ledger(&Root::new(boot.node.path("/"))).unwrap();
            guests.iter().all(|vmid| ledger.entries.contains_key(vmid))
        });
    }

    /// Writes the log of a task that starts now, and returns its path.
    fn task(&self, kind: &str, id: &str, text: &str) -> PathBuf {
        self.task_of(std::process::id(), since_boot().as_millis() / 10, kind, id, text)
    }

    /// Begins a task that lasts as long as this process.
    fn running_task(&self, pid: u32, kind: &str, id: &str) {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
        self.task_of(pid, stat.split(' ').nth(21).unwrap().parse().unwrap(), kind, id, "");
    }

    fn task_of(&self, pid: u32, begun: u128, kind: &str, id: &str, text: &str) -> PathBuf {
        let at = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
        let upid = format!("UPID:pve1:{pid:08X}:{begun:08X}:{at:08X}:{kind}:{id}:root@pam:");
        self.node.write(&format!("/var/log/pve/tasks/0/{upid}"), text);
        self.node.path(&format!("/var/log/pve/tasks/0/{upid}"))
    }

    fn wait_for(&self, what: &str, mut yes: impl FnMut(&Self) -> bool) {
        let until = Instant::now() + HANG;
        while !yes(self) {
            assert!(
                Instant::now() < until,
                "not within {HANG:?}: {what}\n{}{:?}",
                self.said(),
                self.logs("vzstart")
            );
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    fn said(&self) -> String {
        std::fs::read_to_string(self.node.path("/service.log")).unwrap_or_default()
    }

    /// Returns the mails to root, joined into one line.
    fn mails(&self) -> String {
        let mails = std::fs::read_to_string(self.node.path("/mails")).unwrap_or_default();
        mails.split_whitespace().collect::<Vec<_>>().join(" ")
    }

    fn check_all(&self) -> String {
        self.run(&program(), &["check", "--all"]).stdout
    }

    /// Waits for the service to exit. It must be the first process that the test has launched.
    fn await_end(&mut self) {
        let mut service = self.children.remove(0);
        self.wait_for("the service to end", |_| service.try_wait().unwrap().is_some());
    }

    /// Waits for this many more rounds of the service. Each one asks for systemd's state.
    fn await_rounds(&self, count: usize) {
        let rounds = |boot: &Self| {
            let calls = std::fs::read_to_string(boot.node.path("/fakes.log")).unwrap_or_default();
            calls.matches("systemctl is-system-running").count()
        };
        let before = rounds(self);
        self.wait_for("more rounds of the service", |boot| rounds(boot) > before + count);
    }

    /// Returns the UPID of the latest bulk start.
    fn bulk_start(&self) -> String {
        let directories = std::fs::read_dir(self.node.path("/var/log/pve/tasks")).unwrap();
        let logs = directories.flat_map(|it| std::fs::read_dir(it.unwrap().path()).unwrap());
        let upids = logs.map(|log| log.unwrap().file_name().into_string().unwrap());
        let upids = upids.filter(|upid| upid.contains(":startall:"));
        upids.max_by_key(|upid| upid.split(':').nth(3).map(str::to_owned)).unwrap()
    }

    /// Stops the latest bulk start, as the web interface does.
    fn stop_bulk_start(&self) {
        let task = format!("/nodes/localhost/tasks/{}", self.bulk_start());
        let stop = self.run("pvesh", &["delete", &task]);
        assert_eq!(stop.code, 0, "{stop:?}");
    }

    fn signal_bulk_start(&self, signal: Signal) {
        let worker = i32::from_str_radix(self.bulk_start().split(':').nth(2).unwrap(), 16);
        kill(Pid::from_raw(worker.unwrap()), signal).unwrap();
    }

    /// Returns the logs of all tasks of this type, oldest first, each with its start time and VMID.
    fn logs(&self, kind: &str) -> Vec<(String, String)> {
        let directories = std::fs::read_dir(self.node.path("/var/log/pve/tasks"));
        let mut logs = Vec::new();
        for directory in directories.into_iter().flatten().flatten() {
            for log in std::fs::read_dir(directory.path()).unwrap().flatten() {
                let name = log.file_name().into_string().unwrap();
                let fields: Vec<&str> = name.split(':').collect();
                if fields[5] == kind {
                    let text = std::fs::read_to_string(log.path()).unwrap();
                    logs.push((fields[3].to_owned() + ":" + fields[6], text));
                }
            }
        }
        logs.sort();
        logs
    }

    fn log(&self, kind: &str) -> String {
        self.logs(kind).into_iter().map(|(_, text)| text).collect()
    }

    /// The guests in the order in which they were started.
    fn started(&self) -> Vec<u32> {
        let done = self.logs("qmstart").into_iter().filter(|(_, text)| text.ends_with("TASK OK\n"));
        done.map(|(name, _)| name.split(':').nth(1).unwrap().parse().unwrap()).collect()
    }

    fn is_deferred(&self, vmid: u32) -> bool {
        self.node.path(&format!("/run/rbd-preflight/put-off,{vmid}")).exists()
    }

    /// Whether the service has added a guest that the hook has not deferred.
    fn is_awaited(&self) -> bool {
        self.said().contains("1 waits for Ceph")
    }

    fn runs(&self, vmid: u32) -> bool {
        self.run("qm", &["status", &vmid.to_string()]).stdout.contains("running")
    }

    /// Resumes Ceph, and asserts that exactly these guests are started, each of them once.
    fn recover(&self, guests: &[u32]) {
        self.node.lab.resume("all");
        for vmid in guests {
            self.wait_for(&format!("guest {vmid} to run"), |boot| boot.runs(*vmid));
        }
        self.wait_for("the service to have nothing left", |boot| {
            boot.said().contains("after the boot")
        });
        let mut started = self.started();
        started.sort_unstable();
        let mut expected = guests.to_vec();
        expected.sort_unstable();
        assert_eq!(started, expected, "each once, and no other\n{}", self.said());
        println!("{}", self.said());
    }
}

#[test]
fn guests_start_in_order_once_ceph_is_back() {
    let mut boot = Boot::new();
    let (web, db, mail) =
        (boot.guest("order=2,up=0"), boot.guest("order=1,up=0"), boot.guest("order=2,up=0"));
    boot.defer(&[web, db, mail]);
    let line = boot.check_all();
    assert!(
        line.contains("0 of 3 guests that start at boot are running; 3 wait for Ceph: "),
        "{line}"
    );
    assert!(!line.contains("comes first"), "{line}");
    boot.recover(&[web, db, mail]);
    assert_eq!(boot.started()[0], db, "{}", boot.said());
    assert!(!boot.check_all().contains("that start at boot") && boot.mails().is_empty());
}

/// The monitors answer at once, the OSDs do not.
#[test]
fn guests_start_in_order_once_the_osds_are_back() {
    let mut boot = Boot::new();
    let (web, db) = (boot.guest("order=2,up=0"), boot.guest("order=1,up=0"));
    boot.node.lab.pause("osd");
    boot.begin_service();
    boot.begin_starts();
    for vmid in [db, web] {
        boot.wait_for("both to be deferred", |boot| boot.is_deferred(vmid));
    }
    boot.recover(&[web, db]);
    assert_eq!(boot.started(), [db, web], "{}", boot.said());
}

/// The guest must start even if the cluster takes longer than `connect_timeout` to answer.
#[test]
fn a_guest_on_a_slow_cluster_starts_late_too() {
    let mut boot = Boot::on(Link::lab());
    boot.node.write("/etc/rbd-preflight/config.yaml", "connect_timeout: 1\nwatcher_grace: 2\n");
    let vmid = new_vmid();
    link::image(&boot.node.lab, &format!("rbd/vm-{vmid}-disk-0"));
    boot.node.vm(vmid, &boot.config(vmid, "order=1,up=0"));
    let link = Link::to(&boot.node.lab, &["300"]);
    let service = link.within(&boot.service());
    boot.begin(service, "/service.log");
    let starts = link.within(&boot.command("pvesh", &["create", "/nodes/localhost/startall"]));
    boot.begin(starts, "/startall.log");
    boot.wait_for("the guest to run", |boot| boot.runs(vmid));
}

/// A backup briefly starts a stopped guest. That guest is not meant to run afterwards.
#[test]
fn a_backup_that_fails_for_want_of_ceph_starts_no_guest_later() {
    let boot = Boot::new();
    boot.node.write("/etc/rbd-preflight/config.yaml", "connect_timeout: 2\ndeadline: 6\n");
    let unit = "/etc/systemd/system/multi-user.target.wants/rbd-preflight-late-start.service";
    boot.node.write(unit, "");
    let vmid = boot.guest("order=1");
    boot.node.lab.pause("all");
    let title = format!("task UPID:pve1:0:0:0:vzdump:{vmid}:root@pam:");
    boot.node.write(&format!("/proc/{}/cmdline", std::process::id()), &title);
    let ran = boot.run(&program(), &["hook", &vmid.to_string(), "pre-start"]);
    assert!(ran.stderr.contains("Proxmox VE continues with the start"), "{ran:?}");
    assert!(!boot.is_deferred(vmid), "{ran:?}");
    boot.node.lab.resume("all");
}

/// While the guests wait for Ceph, the administrator intervenes in each of them except the last.
#[test]
fn what_people_do_to_a_waiting_guest_keeps_it_down() {
    let mut boot = Boot::new();
    let guests = ["order=1,up=0"; 8].map(|startup| boot.guest(startup));
    let [disabled, stopped, restored, moved, shared, mapped, has_run, untouched] = guests;
    boot.defer(&guests);

    let config = std::fs::read_to_string(boot.config_file(disabled)).unwrap();
    boot.node.vm(disabled, &config.replace("onboot: 1", "onboot: 0"));
    boot.run("qm", &["stop", &stopped.to_string()]);
    boot.task("qmrestore", &restored.to_string(), "TASK OK\n");
    let other_node = boot.node.path(&format!("/etc/pve/nodes/pve2/qemu-server/{moved}.conf"));
    std::fs::rename(boot.config_file(moved), other_node).unwrap();
    // A rescue VM has the guest's disk attached, and may itself be stopped for a moment.
    let rescuer = new_vmid();
    boot.node.vm(rescuer, &format!("scsi1: ceph-krbd:vm-{shared}-disk-0,size=8M\n"));
    // This guest was started by hand and shut down from inside, which its last task does not show.
    let done = boot.task("qmstart", &has_run.to_string(), "TASK OK\n");
    // A device that appears while a task is working on the guest is attributed to that task.
    std::thread::sleep(Duration::from_secs(3));
    boot.task("qmstart", &has_run.to_string(), "TASK ERROR: VM already running\n");
    let image = format!("vm-{mapped}-disk-0");
    for (attribute, value) in [
        ("pool", "rbd"),
        ("name", &image),
        ("current_snap", "-"),
        ("cluster_fsid", "8a1c"),
        ("client_addr", "10.0.0.1:0/7"),
        ("client_id", "client7"),
    ] {
        boot.node.write(&format!("/sys/bus/rbd/devices.new/0/{attribute}"), &format!("{value}\n"));
    }
    boot.node.write("/dev/rbd0", "");
    let devices = boot.node.path("/sys/bus/rbd/devices");
    std::fs::rename(devices.with_extension("new"), devices).unwrap();

    boot.node.lab.resume("all");
    boot.await_end();
    std::fs::remove_file(done).unwrap();
    assert_eq!(boot.started(), [untouched], "{}", boot.said());
    for (vmid, why) in [
        (disabled, "it is no longer set to start automatically"),
        (stopped, "it was stopped, restored or rolled back"),
        (restored, "it was stopped, restored or rolled back"),
        (moved, "it was removed, or moved to another node"),
        (shared, &format!("guest {rescuer} has one of its disks too")),
        (mapped, "one of its disks is mapped at /dev/rbd0"),
    ] {
        let line = format!("uest {vmid} stays down: {why}");
        assert!(boot.said().contains(&line), "{line}\n{}", boot.said());
        let is_mailed = [shared, mapped].contains(&vmid);
        assert_eq!(boot.mails().contains(&line), is_mailed, "{line}\n{}", boot.mails());
    }
}

/// Three stopped guests each share a disk with a guest that starts at boot. The first one's config
/// is older than that guest's last start, and the second one starts at boot itself.
#[test]
fn only_a_config_that_may_be_new_holds_a_guest_back() {
    let mut boot = Boot::new();
    boot.node.append("/etc/rbd-preflight/config.yaml", "check_deadline: 4\n");
    let guests = ["order=1,up=0", "order=1,up=0", "order=2,up=0"].map(|it| boot.guest(it));
    let [copied, in_a_pair, doubtful] = guests;
    let others = guests.map(|vmid| {
        let (other, onboot) = (new_vmid(), u8::from(vmid == in_a_pair));
        let disk = format!("scsi0: ceph-librbd:vm-{vmid}-disk-0,size=8M");
        boot.node.vm(other, &format!("onboot: {onboot}\nstartup: order=3,up=0\n{disk}\n"));
        let config = std::fs::File::options().append(true).open(boot.config_file(other)).unwrap();
        config.set_modified(UNIX_EPOCH + Duration::from_secs(0x6000_0000)).unwrap();
        other
    });
    let earlier_boot = format!("UPID:pve1:00000001:00000001:60000010:qmstart:{copied}:root@pam:");
    boot.node.write(&format!("/var/log/pve/tasks/0/{earlier_boot}"), "TASK OK\n");
    boot.miss_ceph(&guests, &[doubtful]);
    boot.node.lab.resume("all");
    boot.await_end();
    assert!(boot.runs(copied) && boot.runs(in_a_pair) && !boot.runs(doubtful), "{}", boot.said());
    let why = format!("guest {} has one of its disks too", others[2]);
    let log = boot.logs("qmstart").into_iter().find(|it| it.0.ends_with(&format!(":{doubtful}")));
    let log = log.unwrap().1;
    assert!(log.contains(&why) && !log.contains("start deferred"), "{log}");
    assert!(log.ends_with("got timeout\n"), "Proxmox VE has had its own try: {log}");
    assert!(boot.mails().contains(&why) && boot.check_all().contains(&why), "{}", boot.mails());
    let by_hand = boot.run(&program(), &["start", "--all", "--onboot", "--yes"]);
    assert!(by_hand.code == 0 && boot.runs(doubtful), "{by_hand:?}");
}

/// While Ceph is away, nothing shows whether a guest on another node is using the disk.
#[test]
fn a_guest_that_shares_a_disk_starts_unchecked_only_beside_a_stopped_guest_of_this_node() {
    let mut boot = Boot::new();
    boot.node.append("/etc/rbd-preflight/config.yaml", "check_deadline: 4\n");
    let guests = ["order=1,up=0"; 2].map(|startup| boot.guest(startup));
    for (vmid, node) in guests.into_iter().zip(["pve1", "pve2"]) {
        let config = format!("/etc/pve/nodes/{node}/qemu-server/{}.conf", new_vmid());
        boot.node.write(&config, &format!("scsi0: ceph-librbd:vm-{vmid}-disk-0,size=8M\n"));
    }
    boot.defer(&guests);
    boot.node.lab.resume("all");
    boot.await_end();
    assert_eq!(boot.started(), guests[..1], "{}", boot.log("qmstart"));
    assert_eq!(boot.mails().matches("has one of its disks too").count(), 1, "{}", boot.mails());
}

/// Another client has the disk open, and closes it after the service has given up on the guest.
#[test]
fn a_guest_whose_disk_was_in_use_is_not_started_when_that_client_closes_it() {
    let mut boot = Boot::new();
    boot.node.write("/etc/rbd-preflight/config.yaml", "connect_timeout: 3\nwatcher_grace: 2\n");
    let vmid = boot.guest("order=1,up=0");
    // This guest's delay keeps Proxmox VE's bulk start running, and with it the service.
    boot.local_guest("order=2,up=600");
    let writer = boot.node.lab.writer(&format!("rbd/vm-{vmid}-disk-0"));
    boot.begin_service();
    boot.begin_starts();
    boot.wait_for("the guest to be given up", |boot| boot.said().contains("stays down"));
    writer.kill();
    let status = ["status", &format!("rbd/vm-{vmid}-disk-0")];
    boot.wait_for("the client to be gone", |boot| {
        boot.node.lab.rbd_json(&status)["watchers"].as_array().is_some_and(Vec::is_empty)
    });
    boot.await_rounds(3);
    assert!(!boot.runs(vmid) && boot.logs("startall").len() == 1, "{}", boot.said());
    let line = format!("uest {vmid} stays down: another client keeps one of its disks open");
    assert!(boot.mails().contains(&line) && boot.check_all().contains(&line), "{}", boot.mails());
}

/// Each start leaves a stale watch behind, like a QEMU that exits after opening its disks.
#[test]
fn a_guest_whose_qemu_exits_is_given_up_with_its_error() {
    let mut boot = Boot::new();
    let vmid = boot.guest("order=1,up=0");
    let error = "kvm: cannot set up guest memory\n---\nstart failed: QEMU exited with code 1\n";
    boot.node.write(&format!("/fakes.fail/{vmid}"), &format!("99\n{error}"));
    // The last step of the hookscript stands in for QEMU.
    let image = format!("rbd.Image(cluster.open_ioctx('rbd'), 'vm-{vmid}-disk-0')");
    let conf = boot.node.lab.directory().join("ceph.conf");
    let qemu = format!(
        "import os, rados, rbd; cluster = rados.Rados(conffile='{}'); cluster.connect(); \
            image = {image}; os._exit(0)",
        conf.display()
    );
    let snippet = format!(
        "#!/bin/sh\nln -s /proc/$$ \"$RBD_PREFLIGHT_ROOT/proc/$$\"\n\
            '{}' hook \"$@\" && /usr/bin/python3 -c \"{qemu}\"\n",
        program()
    );
    executable(&boot.node.path("/var/lib/vz/snippets/rbd-preflight"), &snippet);
    boot.defer(&[vmid]);
    boot.node.lab.resume("all");
    boot.await_end();
    assert_eq!(boot.log("qmstart").matches("QEMU exited").count(), 3, "{}", boot.said());
    let line = format!(
        "uest {vmid} stays down: its start keeps failing: kvm: cannot set up guest memory; start \
            failed: QEMU exited with code 1"
    );
    for text in [boot.said(), boot.mails(), boot.check_all()] {
        assert!(text.contains(&line), "{text}");
    }
    boot.task("qmstart", &vmid.to_string(), "TASK OK\n");
    assert!(!boot.check_all().contains("stays down"), "it has been started since");
}

#[test]
fn stopping_the_start_of_all_guests_at_boot_ends_the_deferred_starts() {
    let mut boot = Boot::new();
    let vmid = boot.guest("order=1,up=0");
    let (local, _) = (boot.local_guest("order=2,up=600"), boot.local_guest("order=3,up=600"));
    boot.node.lab.pause("all");
    boot.begin_service();
    boot.begin_starts();
    boot.wait_for("the first local guest to run", |boot| boot.runs(local));
    boot.stop_bulk_start();
    boot.node.lab.resume("all");
    boot.await_end();
    let line = format!("guest {vmid} stays down: the bulk start was stopped");
    assert!(!boot.runs(vmid) && boot.check_all().contains(&line), "{}", boot.said());
}

/// The administrator stops the bulk start in the web interface while it waits between two guests.
/// The task moves on to the second guest, is killed, and remains a zombie. The test sends the two
/// signals of a stop itself, so that the service has looked at the task in between.
#[test]
fn a_stopped_bulk_start_stays_stopped() {
    let mut boot = Boot::new();
    let guests = ["order=1,up=0", "order=2,up=0", "order=3,up=0"].map(|it| boot.guest(it));
    boot.defer(&guests);
    for (order, vmid) in (1..).zip(guests) {
        boot.node.vm(vmid, &boot.config(vmid, &format!("order={order},up=600")));
    }
    boot.node.lab.resume("all");
    boot.wait_for("the first guest to start", |boot| boot.started() == guests[..1]);
    boot.node.write("/slow-bulk-start", "");
    boot.signal_bulk_start(Signal::SIGTERM);
    boot.wait_for("the task to log the stop", |boot| boot.log("startall").contains("interrupt"));
    boot.await_rounds(1);
    assert!(!boot.said().contains("stays down"), "the task may still start them\n{}", boot.said());
    std::fs::remove_file(boot.node.path("/slow-bulk-start")).unwrap();
    boot.wait_for("the second guest's hook", |boot| boot.log("qmstart").contains("not started"));
    boot.signal_bulk_start(Signal::SIGKILL);
    boot.await_end();
    assert_eq!(boot.started(), guests[..1], "{}", boot.said());
    let starts = boot.log("qmstart");
    assert!(starts.contains("not started: the bulk start was stopped"), "{starts}");
    assert_eq!(boot.mails().matches("`rbd-preflight start --all --onboot`").count(), 1);
    guests.iter().for_each(|vmid| boot.node.vm(*vmid, &boot.config(*vmid, "order=1,up=0")));
    let by_hand = boot.run(&program(), &["start", "--all", "--onboot", "--yes"]);
    assert!(by_hand.code == 0 && boot.started().len() == 3, "{by_hand:?}");
}

/// Any process that a hookscript leaves running inherits the environment of our bulk start.
#[test]
fn a_later_start_with_the_environment_of_a_deferred_one_is_an_ordinary_start() {
    let mut boot = Boot::new();
    let vmid = boot.guest("order=1,up=0");
    boot.defer(&[vmid]);
    boot.recover(&[vmid]);
    boot.await_end();
    assert_eq!(boot.run("qm", &["stop", &vmid.to_string()]).code, 0);
    let hook = |parent| {
        let mut hook = boot.node.hook_in_task(vmid, "qmstart", parent);
        hook.env("RBD_PREFLIGHT_DEFERRED_START", "1");
        Ran::of(hook)
    };
    let by_watchdog = hook(Some("/usr/bin/perl -T /usr/sbin/qm start"));
    assert_eq!(by_watchdog.code, 0, "{by_watchdog:?}");
    let of_killed_bulk_start = hook(None);
    assert!(of_killed_bulk_start.stderr.contains("not started"), "{of_killed_bulk_start:?}");
}

#[test]
fn guests_start_although_pvesh_is_late_with_the_last_line_of_the_start_of_all_guests() {
    let mut boot = Boot::new();
    let vmid = boot.guest("order=1,up=0");
    boot.node.write("/late-last-line", "");
    boot.node.lab.pause("all");
    boot.begin_service();
    boot.begin_starts();
    boot.wait_for("the worker to end", |boot| boot.node.path("/worker-has-ended").exists());
    boot.node.lab.resume("all");
    boot.wait_for("a decision", |boot| boot.runs(vmid) || boot.said().contains("stays down"));
    assert!(boot.runs(vmid), "{}", boot.said());
    std::fs::remove_file(boot.node.path("/late-last-line")).unwrap();
    boot.recover(&[vmid]);
}

#[test]
fn a_shutdown_of_other_guests_and_one_of_the_node_tonight_change_nothing() {
    let mut boot = Boot::new();
    let vmid = boot.guest("order=1,up=0");
    boot.defer(&[vmid]);
    boot.task("stopall", "", "Stopping VM 1 (timeout = 180 seconds)\nTASK OK\n");
    boot.node.write("/run/systemd/shutdown/scheduled", "USEC=4102444800000000\nMODE=reboot\n");
    boot.recover(&[vmid]);
}

#[test]
fn no_guest_starts_while_the_node_goes_down() {
    let mut boot = Boot::new();
    let vmid = boot.guest("order=1,up=0");
    boot.defer(&[vmid]);
    boot.node.write("/system-state", "stopping\n");
    boot.wait_for("the service to end", |boot| boot.said().contains("the node is shutting down"));
    boot.node.lab.resume("all");
    assert!(!boot.runs(vmid));
}

/// Upgrading or removing the package replaces or deletes the binary while the service is running.
#[test]
fn a_service_whose_program_is_gone_still_has_the_guests_started() {
    let mut boot = Boot::new();
    let vmid = boot.guest("order=1,up=0");
    let copy = boot.node.path("/copy");
    std::fs::copy(program(), &copy).unwrap();
    boot.node.lab.pause("all");
    let words = ["start", "--all", "--onboot", "--at-boot", "--yes"];
    boot.begin(boot.command(copy.to_str().unwrap(), &words), "/service.log");
    boot.begin_starts();
    boot.wait_for("the guest to be deferred", |boot| boot.is_deferred(vmid));
    std::fs::remove_file(copy).unwrap();
    boot.recover(&[vmid]);
}

#[test]
fn a_stopped_service_stays_stopped() {
    let mut boot = Boot::new();
    let (first, second) = (boot.guest("order=1,up=0"), boot.guest("order=2,up=0"));
    boot.defer(&[first, second]);
    // The second guest's hook is held back until the service is gone.
    boot.node.write(&format!("/hold/{second}"), "");
    let hold = "while [ -e \"$RBD_PREFLIGHT_ROOT/hold/$1\" ]; do sleep 0.1; done";
    let snippet = format!("#!/bin/sh\n{hold}\nexec '{}' hook \"$@\"\n", program());
    executable(&boot.node.path("/var/lib/vz/snippets/rbd-preflight"), &snippet);
    boot.node.lab.resume("all");
    boot.wait_for("the first guest to run", |boot| boot.runs(first));
    let mut service = boot.children.remove(0);
    service.kill().unwrap();
    service.wait().unwrap();
    std::fs::remove_dir_all(boot.node.path("/hold")).unwrap();
    boot.wait_for("the second guest's turn", |boot| {
        boot.log("qmstart").contains("rbd-preflight-late-start.service was stopped")
    });
    assert!(!boot.runs(second));
}

/// The service waits for the clients that died in the power cut before it asks Proxmox VE to start
/// the guests, because Proxmox VE counts each guest's delay from the beginning of its start.
#[test]
fn a_dead_client_is_waited_for_before_the_start() {
    let mut boot = Boot::new();
    let vmid = boot.guest("order=1,up=0");
    // Keep the writer alive until the hook has seen it: on a busy machine its watch would expire
    // first.
    let writer = boot.node.lab.writer(&format!("rbd/vm-{vmid}-disk-0"));
    boot.begin_service();
    boot.begin_starts();
    boot.wait_for("the guest to be deferred", |boot| boot.is_deferred(vmid));
    writer.kill();
    boot.recover(&[vmid]);
    let last = boot.logs("qmstart").pop().unwrap().1;
    assert!(!last.contains("checking again for"), "{last}");
}

#[test]
fn root_is_told_when_guests_wait_and_again_when_they_run() {
    let mut boot = Boot::new();
    let vmid = boot.guest("order=1,up=0");
    // Pretend that guests have been waiting since the machine booted, some minutes ago.
    let ledger = Ledger { waiting_since: Some(Duration::ZERO), ..Ledger::default() };
    write_ledger(&Root::new(boot.node.path("/")), &ledger).unwrap();
    std::thread::sleep(Duration::from_mins(5).saturating_sub(since_boot()));
    boot.defer(&[vmid]);
    boot.wait_for("the first mail", |boot| boot.mails().contains("pve1: 1 guest waits for Ceph"));
    assert!(boot.mails().contains("is left to you if somebody steps in"), "{}", boot.mails());
    assert!(boot.log("qmstart").contains("and somebody has stepped in"), "{}", boot.log("qmstart"));
    boot.recover(&[vmid]);
    boot.await_end();
    assert!(boot.mails().contains("Subject: pve1: no guest is waiting for Ceph any more"));
    assert_eq!(boot.mails().matches("To: root").count(), 2);
}

#[test]
fn who_asks_for_a_guest_that_waits_is_told_that_it_starts_by_itself() {
    let mut boot = Boot::new();
    boot.node.append("/etc/rbd-preflight/config.yaml", "deadline: 4\ncheck_deadline: 4\n");
    let vmid = boot.guest("order=1,up=0");
    boot.defer(&[vmid]);
    let id = vmid.to_string();
    let later = "will be started automatically as soon as its disks are ready";
    let check = boot.run(&program(), &["check", &id]);
    assert!(check.stdout.contains(later), "{check:?}");
    let start = boot.run(&program(), &["start", &id, "--yes", "--tries", "1", "--deadline", "5"]);
    assert!(start.stdout.contains(later), "{start:?}");
    let by_hand = boot.run("qm", &["start", &id]);
    assert!(by_hand.stdout.contains(later), "{by_hand:?}");
    boot.recover(&[vmid]);
}

/// Without the service, a deferred start would never be carried out.
#[test]
fn without_the_service_no_start_is_deferred() {
    let mut boot = Boot::new();
    boot.node.write("/etc/rbd-preflight/config.yaml", "connect_timeout: 2\ndeadline: 6\n");
    let vmid = boot.guest("order=1,up=0");
    boot.node.lab.pause("all");
    boot.begin_starts();
    boot.wait_for("Proxmox VE to go on with the start", |boot| boot.runs(vmid));
    let log = boot.log("qmstart");
    assert!(log.contains("Proxmox VE continues with the start"), "{log}");
    boot.node.lab.resume("all");
}

#[test]
fn the_settings_keep_guests_from_being_deferred() {
    let mut boot = Boot::new();
    let (never, off) = (boot.guest("order=1,up=0"), boot.guest("order=1,up=0"));
    let settings = format!(
        "connect_timeout: 2\ndeadline: 6\nguests:\n  {never}: {{late_start: 0}}\n  \
            {off}: {{mode: off}}\n"
    );
    boot.node.write("/etc/rbd-preflight/config.yaml", &settings);
    boot.node.lab.pause("all");
    boot.begin_service();
    boot.begin_starts();
    boot.wait_for("both to start at once", |boot| boot.runs(never) && boot.runs(off));
    boot.node.lab.resume("all");
}

/// Creates a container whose first start fails at mapping its volume, which Proxmox VE does before
/// it calls the hook.
fn container(boot: &Boot) -> u32 {
    let vmid = new_vmid();
    boot.node.image(&format!("rbd/vm-{vmid}-disk-0"), DEFAULT);
    let config = "onboot: 1\nhookscript: local:snippets/rbd-preflight\nrootfs: ceph-krbd:";
    let config = format!("{config}vm-{vmid}-disk-0,size=8M\n");
    boot.node.write(&format!("/etc/pve/nodes/pve1/lxc/{vmid}.conf"), &config);
    boot.node.write(&format!("/fakes.fail/{vmid}"), "1\ncan't map rbd volume\n");
    vmid
}

#[test]
fn a_container_starts_that_failed_before_its_hook_was_called() {
    let mut boot = Boot::new();
    container(&boot);
    boot.node.lab.pause("all");
    boot.begin_service();
    boot.begin_starts();
    boot.wait_for("the service to notice", Boot::is_awaited);
    assert!(boot.log("vzstart").contains("can't map rbd volume"));
    boot.node.lab.resume("all");
    boot.wait_for("the container to start", |boot| boot.log("vzstart").contains("TASK OK"));
}

/// Answers on a VM's monitor socket, as its QEMU does once it has opened all disks.
fn answer_as_qemu(monitor: UnixListener) {
    for mut client in monitor.incoming().flatten() {
        let _ = writeln!(client, r#"{{"QMP": {{}}}}"#);
        for _ in BufReader::new(&client).lines().map_while(Result::ok) {
            let _ = writeln!(&client, r#"{{"return": {{"status": "running"}}}}"#);
        }
    }
}

/// The starts of three VMs without the hook time out, and each leaves its QEMU behind. When Ceph is
/// back, one QEMU goes on and two exit, one of them under HA, which then gives its guest up.
#[test]
fn a_qemu_whose_start_has_failed_counts_only_once_it_answers() {
    let mut boot = Boot::new();
    let guests = ["order=1,up=0"; 3].map(|startup| boot.guest(startup));
    let [goes_on, exits, of_ha] = guests;
    for vmid in guests {
        let config = boot.config(vmid, "order=1,up=0");
        boot.node.vm(vmid, &config.replace("hookscript: local:snippets/rbd-preflight\n", ""));
        boot.node.write(&format!("/fakes.hang/{vmid}"), "");
    }
    boot.node.write("/etc/pve/ha/resources.cfg", &format!("vm: {of_ha}\n\tstate started\n\n"));
    let run_file = |vmid, ending| format!("/var/run/qemu-server/{vmid}.{ending}");
    std::fs::create_dir_all(boot.node.path("/var/run/qemu-server")).unwrap();
    let monitor = UnixListener::bind(boot.node.path(&run_file(goes_on, "qmp"))).unwrap();
    boot.node.lab.pause("all");
    boot.begin_service();
    boot.begin_starts();
    boot.run("ha-manager", &["set", &format!("vm:{of_ha}"), "--state", "started"]);
    boot.wait_for("the starts to time out", |boot| {
        boot.log("qmstart").matches("got timeout").count() == 3
    });
    boot.wait_for("the service to notice", |boot| {
        read_ledger(&Root::new(boot.node.path("/"))).unwrap().entries.len() == 3
    });
    boot.node.lab.resume("all");
    let silent = format!("QEMU does not answer after a failed start: {goes_on}, {exits}, {of_ha}");
    let status = boot.check_all();
    assert!(status.contains("0 of 3 guests") && status.contains(&silent), "{status}");
    boot.await_rounds(2);
    assert!(!boot.said().contains(" is running"), "{}", boot.said());
    assert!(guests.iter().all(|vmid| boot.runs(*vmid)), "no process may be ended");

    std::thread::spawn(|| answer_as_qemu(monitor));
    for vmid in [exits, of_ha] {
        let pid = std::fs::read_to_string(boot.node.path(&run_file(vmid, "pid"))).unwrap();
        succeed(Command::new("kill").arg(pid.trim()));
    }
    let status = format!(r#"{{"service_status":{{"vm:{of_ha}":{{"state":"error"}}}}}}"#);
    boot.node.write("/etc/pve/ha/manager_status", &status);
    boot.recover(&[exits, of_ha]);
    assert!(boot.said().contains("all guests that start at boot are running (3)"));
}

/// Lets HA try to start the guest while Ceph is down, until HA gives up and the service notices.
fn given_up(boot: &mut Boot, kind: &str, vmid: u32) {
    let resource = format!("{kind}: {vmid}\n\tstate started\n\n");
    boot.node.write("/etc/pve/ha/resources.cfg", &resource);
    boot.node.lab.pause("all");
    boot.begin_service();
    boot.begin_starts();
    let service = format!("{kind}:{vmid}");
    boot.run("ha-manager", &["set", &service, "--state", "started"]);
    boot.wait_for("HA to give up", |boot| {
        boot.run("ha-manager", &["status"]).stdout.contains("error")
    });
    boot.wait_for("the service to notice", Boot::is_awaited);
}

fn resources(boot: &Boot) -> String {
    std::fs::read_to_string(boot.node.path("/etc/pve/ha/resources.cfg")).unwrap()
}

#[test]
fn a_container_of_ha_is_handed_back_once() {
    let mut boot = Boot::new();
    let vmid = container(&boot);
    given_up(&mut boot, "ct", vmid);
    // `enabled` is the old name for `started`.
    boot.node.write("/etc/pve/ha/resources.cfg", &format!("ct: {vmid}\n\tstate enabled\n\n"));
    boot.node.lab.resume("all");
    boot.wait_for("the container to start", |boot| boot.log("vzstart").contains("TASK OK"));
    assert!(resources(&boot).contains("state started"));
    assert_eq!(boot.said().matches("handed back to HA").count(), 1);
    let history = boot.run(&program(), &["history"]).stdout;
    let disabled = format!("ha-manager set ct:{vmid} --state disabled");
    assert!(history.contains(&disabled), "{history}");
}

/// Long after the boot, HA starts a guest while Ceph is unreachable.
#[test]
fn a_start_by_ha_brings_back_a_service_that_has_ended_but_not_one_that_was_stopped() {
    let boot = Boot::new();
    // Ceph has to report its timeout before the hook's own limit, also on a busy machine.
    let settings = "connect_timeout: 10\ndeadline: 14\nwatcher_grace: 2\n";
    boot.node.write("/etc/rbd-preflight/config.yaml", settings);
    let unit = "/etc/systemd/system/multi-user.target.wants/rbd-preflight-late-start.service";
    boot.node.write(unit, "");
    let vmid = boot.guest("order=1");
    boot.node.write("/etc/pve/ha/resources.cfg", &format!("vm: {vmid}\n\tstate started\n\n"));
    boot.node.write(&format!("/fakes.fail/{vmid}"), "2\ngot timeout\n");
    boot.node.lab.pause("all");
    for is_open in [true, false] {
        let ledger = Ledger { is_open, is_past_boot: true, ..Ledger::default() };
        write_ledger(&Root::new(boot.node.path("/")), &ledger).unwrap();
        let mut start = boot.command("qm", &["start", &vmid.to_string()]);
        start.env("FAKE_HA", "1");
        let start = Ran::of(start);
        let calls = std::fs::read_to_string(boot.node.path("/fakes.log")).unwrap();
        assert!(boot.is_deferred(vmid), "{start:?}");
        assert_eq!(calls.contains("systemctl start --no-block"), !is_open, "{calls}");
    }
    boot.node.lab.resume("all");
}

/// HA can take up to ten seconds to notice that a guest was disabled.
#[test]
fn a_guest_stays_disabled_that_somebody_disables_while_it_is_handed_back() {
    let mut boot = Boot::new();
    let vmid = container(&boot);
    boot.node.write("/ha-pause", "30");
    given_up(&mut boot, "ct", vmid);
    boot.node.lab.resume("all");
    boot.wait_for("the guest to be disabled", |boot| resources(boot).contains("state disabled"));
    // A change to another guest's entry does not affect this guest.
    let others = resources(&boot) + "vm: 1\n\tstate stopped\n\n";
    boot.node.write("/etc/pve/ha/resources.cfg", &others);
    // The service reads the file three times a second, and has to see both versions.
    std::thread::sleep(Duration::from_secs(5));
    assert!(!boot.said().contains("was disabled in the meantime"), "{}", boot.said());
    boot.run("ha-manager", &["set", &format!("ct:{vmid}"), "--state", "disabled"]);
    boot.wait_for("the service to see it", |boot| {
        boot.said().contains("was disabled in the meantime")
    });
    assert!(resources(&boot).contains("state disabled"));
    assert!(!boot.log("vzstart").contains("TASK OK"));
}

/// While HA is set to ignore its guests, Proxmox VE starts them like any others.
#[test]
fn a_guest_that_ha_ignores_is_an_ordinary_one() {
    let mut boot = Boot::new();
    let vmid = boot.guest("order=1,up=0");
    let status = r#"{"disarm":{"mode":"ignore","state":"disarmed"},"service_status":{}}"#;
    boot.node.write("/etc/pve/ha/manager_status", status);
    let resource = format!("vm: {vmid}\n\tstate started\n\n");
    boot.node.write("/etc/pve/ha/resources.cfg", &resource);
    boot.defer(&[vmid]);
    boot.recover(&[vmid]);
}

/// The power failed while rbd-preflight had briefly disabled the guest in HA. Later the
/// administrator disables it on purpose.
#[test]
fn a_guest_that_a_killed_run_has_left_disabled_is_enabled_once() {
    let mut boot = Boot::new();
    let vmid = boot.guest("order=1");
    let disabled = format!("vm: {vmid}\n\tstate disabled\n\n");
    boot.node.write("/etc/pve/ha/resources.cfg", &disabled);
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
    let record = |phase: &str, step: u32, action: &str, result: &str| {
        format!(
            "{{\"schema\":1,\"run\":\"20261221T000000.000Z-1-{step}\",\"step\":0,\"at\":{now},\
                \"phase\":\"{phase}\",\"action\":{{\"change\":\"give-back-to-ha\"{action}}},\
                \"guest\":{vmid}{result}}}\n"
        )
    };
    let journal = "/var/lib/rbd-preflight/journal.jsonl";
    let (done, failed) =
        (",\"result\":{\"result\":\"done\"}", ",\"result\":{\"result\":\"failed\"}");
    let off = ",\"state\":\"disabled\"";
    boot.task("startall", "", "TASK OK\n");
    // Otherwise the service would wait for HA to start the guest.
    boot.node.write("/etc/rbd-preflight/config.yaml", "mode: off\n");
    for (records, is_ours) in [
        (record("intent", 1, "", ""), true),
        (record("intent", 2, off, "") + &record("outcome", 2, off, done), true),
        // The guest was not disabled by this tool.
        (record("intent", 3, off, "") + &record("outcome", 3, off, failed), false),
    ] {
        boot.node.write("/etc/pve/ha/resources.cfg", &disabled);
        boot.node.write(journal, &records);
        for state in [if is_ours { "state started" } else { "state disabled" }, "state disabled"] {
            boot.begin_service();
            let ended = boot.children.pop().unwrap().wait().unwrap();
            assert!(ended.success() && resources(&boot).contains(state), "{records}");
            // From now on, `disabled` is the administrator's choice.
            boot.node.write("/etc/pve/ha/resources.cfg", &disabled);
        }
    }
}

#[test]
fn a_person_starts_all_that_should_run_and_is_asked_first() {
    let boot = Boot::new();
    let vmid = boot.guest("order=1,up=0");
    let words = ["start", "--all", "--onboot"];
    let ran = boot.run(&program(), &words);
    assert!(ran.code == 2 && !boot.runs(vmid), "{ran:?}");
    let ran = boot.run(&program(), &[&words[..], &["--yes"]].concat());
    assert_eq!(ran.code, 0, "{ran:?}");
    assert!(ran.stdout.contains("all guests that start at boot are running (1)"), "{ran:?}");
    let ran = boot.run(&program(), &words);
    assert!(ran.code == 0 && ran.stdout.starts_with("There are no guests to start"), "{ran:?}");
}

/// The hook has recorded the guest's client. That client died with the node's previous boot, but
/// Ceph keeps its watch for longer than the hook would wait.
#[test]
fn a_start_does_not_wait_for_a_client_of_the_nodes_earlier_boot() {
    let node = Node::on(Lab::own(&["--watch-timeout", "900"]));
    let boot_as = |id: &str| node.write("/proc/sys/kernel/random/boot_id", &format!("{id}\n"));
    boot_as("earlier");
    node.write("/var/lib/rbd-preflight/boots", "earlier\n");
    let vmid = new_vmid();
    let image = format!("rbd/vm-{vmid}-disk-0");
    node.image(&image, DEFAULT);
    node.vm(vmid, &format!("scsi0: ceph-librbd:vm-{vmid}-disk-0,size=8M\n"));
    let writer = node.lab.writer(&image);
    let watcher = node.lab.rbd_json(&["status", &image])["watchers"][0].clone();
    let note = serde_json::json!({
        "image": node.lab.rbd_json(&["info", &image])["id"],
        "node": "pve1",
        "machine": boot::machine(&Root::new(node.path("/"))),
        "boot": "earlier",
        "client": watcher["client"],
        "address": watcher["address"],
    });
    let key = "rbd-preflight.client";
    node.lab.rbd(&["image-meta", "set", &image, key, &note.to_string()]);
    writer.kill();
    node.write("/etc/rbd-preflight/config.yaml", "watcher_grace: 2\n");
    let hook = || node.run(["hook", &vmid.to_string(), "pre-start"]);
    let same_boot = hook();
    assert_ne!(same_boot.code, 0, "the client may be alive: {same_boot:?}");
    boot_as("later");
    let after_reboot = hook();
    assert_eq!(after_reboot.code, 0, "{after_reboot:?}");
    assert!(!after_reboot.stderr.contains("checking again"), "{after_reboot:?}");
    let locks = node.lab.rbd_json(&["lock", "ls", &image]);
    assert_eq!(locks.as_array().map(Vec::len), Some(0), "{locks}");
}

/// The host with the only copy of some of the pool's placement groups is down. None of the objects
/// that the guest's image needs are in those groups.
#[test]
fn inactive_placement_groups_keep_no_guest_down_whose_image_answers() {
    let hosts = "pve1=mon,osd pve2=osd pve3=osd";
    let boot = Boot::on(Lab::own(&["--watch-timeout", "5", "--hosts", hosts]));
    let ceph = |words: &str| boot.node.lab.ceph(&words.split(' ').collect::<Vec<_>>());
    ceph("config set global mon_pg_stuck_threshold 1");
    ceph("osd pool create groups 64");
    ceph("osd pool set groups size 1 --yes-i-really-mean-it");
    boot.node.lab.rbd(&["pool", "init", "groups"]);
    boot.node.storage("groups", "pool groups");
    let vmid = new_vmid();
    boot.node.image(&format!("groups/vm-{vmid}-disk-0"), DEFAULT);
    boot.node.vm(vmid, &boot.config(vmid, "order=1,up=0").replace("ceph-librbd", "groups"));

    let image = boot.node.lab.rados(&["--pool", "groups", "ls"]);
    let asked_for = ["rbd_children", "rbd_info", "rbd_mirroring", "rbd_trash"];
    let json = |words: &str| -> serde_json::Value {
        serde_json::from_str(&ceph(&format!("{words} --format json"))).unwrap()
    };
    let mut groups = Vec::new();
    for object in image.lines().chain(asked_for) {
        let group = json(&format!("osd map groups {object}"))["pgid"].as_str().unwrap().to_owned();
        ceph(&format!("osd pg-upmap {group} 0"));
        groups.push(group);
    }
    for group in groups {
        boot.wait_for(&format!("{group} to move to osd.0"), |_| {
            // The new primary answers ENOENT until it has the group.
            let words = ["pg", &group, "query", "--format", "json"];
            let answer = boot.node.lab.limited("ceph", &words).output().unwrap().stdout;
            let query: serde_json::Value = serde_json::from_slice(&answer).unwrap_or_default();
            query["state"] == "active+clean" && query["acting"] == serde_json::json!([0])
        });
    }
    let directory = boot.node.lab.directory();
    succeed(tool("ceph").arg("host-down").arg(directory).args(["pve3", "osd"]));
    boot.wait_for("placement groups to be reported", |boot| {
        boot.node.lab.ceph(&["health"]).contains("Reduced data availability")
    });

    let id = vmid.to_string();
    for words in [&["--all", "--onboot"][..], &[&id]] {
        let words = [&["start", "--yes", "--deadline", "40"], words].concat();
        let start = boot.run(&program(), &words);
        assert!(start.code == 0 && boot.runs(vmid), "{start:?}\n{}", boot.log("qmstart"));
        boot.run("qm", &["stop", &id]);
    }
}

/// After a power cut, all processes that use Ceph's library are healthy: rbd-preflight itself and
/// other guests.
#[test]
fn nobody_is_told_to_end_a_healthy_process_for_a_client_that_died() {
    let boot = Boot::new();
    boot.node.write("/etc/rbd-preflight/config.yaml", "watcher_grace: 20\n");
    let (vmid, other) = (boot.guest("order=1,up=0"), boot.guest("order=2,up=0"));
    let qemu = boot.node.lab.writer(&format!("rbd/vm-{other}-disk-0"));
    let process = format!("/proc/{}", qemu.pid());
    std::fs::create_dir_all(boot.node.path("/proc")).unwrap();
    std::os::unix::fs::symlink(&process, boot.node.path(&process)).unwrap();
    let id = vmid.to_string();
    for words in [&["check", &id][..], &["hook", &id, "pre-start"], &["start", &id, "--yes"]] {
        boot.node.lab.writer(&format!("rbd/vm-{vmid}-disk-0")).kill();
        let ran = boot.run(&program(), words);
        let said = ran.stdout.clone() + &ran.stderr;
        assert!(
            ["in-use-elsewhere", "checking again for", "one check is not enough"]
                .iter()
                .any(|told| said.contains(told)),
            "{ran:?}"
        );
        assert!(!said.contains("end its process"), "{ran:?}");
        assert!(!said.contains(&format!("process {}", qemu.pid())), "{ran:?}");
    }
    boot.run("qm", &["stop", &id]);
}

/// While `start` waits for a dead client, there is no Proxmox VE task yet that could be stopped.
#[test]
fn a_guest_that_is_stopped_while_a_start_by_hand_waits_stays_down() {
    let mut boot = Boot::new();
    boot.node.write("/etc/rbd-preflight/config.yaml", "watcher_grace: 100\n");
    let vmid = boot.guest("order=1,up=0");
    let id = vmid.to_string();
    // The client lives until the stop, so that its watch cannot expire before that.
    let writer = boot.node.lab.writer(&format!("rbd/vm-{vmid}-disk-0"));
    boot.begin(boot.command(&program(), &["start", &id, "--yes"]), "/start.log");
    let said = |boot: &Boot| std::fs::read_to_string(boot.node.path("/start.log")).unwrap();
    boot.wait_for("the start to wait", |boot| said(boot).contains("checking again for"));
    let stop = boot.run("qm", &["stop", &id]);
    assert_eq!(stop.code, 0, "{stop:?}");
    writer.kill();
    let ended = boot.children.pop().unwrap().wait().unwrap();
    println!("{ended}: {}", said(&boot));
    assert!(!boot.runs(vmid) && !ended.success(), "{ended}: {}", said(&boot));
}
