//! `watch` on a real Ceph, with real blocklist entries, lost watches and an unresponsive cluster.
//! The kernel log and the kernel's mappings are faked with files in the node's tree.

mod many_users;

use super::rescue::Guest;
use crate::common::guest::USUAL;
use crate::common::node::{DEFAULT, Node, new_vmid};
use crate::common::watch_unit::{RESUMES, bounding_set, drop_in, with_rights_of_the_unit};
use crate::common::{HANG, Lab, executable, succeed, wait_until};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// The same setting as in the systemd unit.
const ARENAS: (&str, &str) = ("MALLOC_ARENA_MAX", "2");

/// A process's resource usage.
#[derive(Debug, Clone, Copy, Default)]
pub struct Size {
    pub kibibytes: u64,
    pub threads: usize,
    pub descriptors: usize,
}

impl Size {
    /// Returns the maximum of each field.
    pub fn max(self, other: &Self) -> Self {
        Self {
            kibibytes: self.kibibytes.max(other.kibibytes),
            threads: self.threads.max(other.threads),
            descriptors: self.descriptors.max(other.descriptors),
        }
    }
}

/// A running `watch` process, which is killed when the test ends.
pub struct Watcher {
    child: Child,
    out: PathBuf,
    metrics: PathBuf,
    _keep: tempfile::TempDir,
}

impl Watcher {
    fn start(node: &Node) -> Self {
        Self::every(node, "2")
    }

    fn every(node: &Node, seconds: &str) -> Self {
        Self::with(node, seconds, &[])
    }

    pub fn with(node: &Node, seconds: &str, options: &[&str]) -> Self {
        Self::in_env(node, seconds, options, &[ARENAS])
    }

    /// Starts it with the drop-in of docs/monitoring.md that contains `words`.
    pub fn with_drop_in(node: &Node, seconds: &str, words: &str) -> Self {
        Self::spawn(node, seconds, &[], &[ARENAS], drop_in(words))
    }

    pub fn in_env(
        node: &Node,
        seconds: &str,
        options: &[&str],
        variables: &[(&str, &str)],
    ) -> Self {
        let drop_in = if options.contains(&"--resume") { drop_in(RESUMES) } else { "" };
        Self::spawn(node, seconds, options, variables, drop_in)
    }

    fn spawn(
        node: &Node,
        seconds: &str,
        options: &[&str],
        variables: &[(&str, &str)],
        drop_in: &str,
    ) -> Self {
        let keep = tempfile::tempdir().unwrap();
        let (out, metrics) = (keep.path().join("out"), keep.path().join("watch.prom"));
        let watch = node.command(["watch", "--json", "--every", seconds]);
        let mut command = with_rights_of_the_unit(&watch, drop_in);
        command.args(options).arg("--metrics").arg(&metrics).envs(variables.iter().copied());
        command.stdin(Stdio::null());
        command
            .stdout(File::create(&out).unwrap())
            .stderr(File::create(keep.path().join("err")).unwrap());
        let child = command.spawn().unwrap();
        let watcher = Self { child, out, metrics, _keep: keep };
        wait_until("the watcher's first look", HANG, || watcher.metrics.exists());
        watcher
    }

    /// Waits for `count` more checks. Each check writes its time to the metrics, in whole seconds.
    pub fn looks(&self, count: usize) {
        for _ in 0..count {
            let last = self.metric("timestamp_seconds");
            wait_until("the watcher's next look", HANG, || {
                let now = self.metric("timestamp_seconds");
                !now.is_empty() && now != last
            });
        }
    }

    /// Returns the metric lines that contain `name`.
    fn metric(&self, name: &str) -> Vec<String> {
        let text = std::fs::read_to_string(&self.metrics).unwrap_or_default();
        let lines = text.lines().filter(|line| !line.starts_with('#') && line.contains(name));
        lines.map(str::to_owned).collect()
    }

    /// Returns the events reported so far.
    pub fn events(&self) -> Vec<Value> {
        let text = std::fs::read_to_string(&self.out).unwrap();
        let whole = text.rsplit_once('\n').map_or_default(|(whole, _)| whole);
        whole.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    /// Returns those with this code.
    pub fn told(&self, code: &str) -> Vec<Value> {
        self.events().into_iter().filter(|event| event["code"] == code).collect()
    }

    /// Waits until the watcher has reported `times` events with this code, counting both the start
    /// and the end of a problem.
    pub fn tells(&self, code: &str, times: usize) -> Vec<Value> {
        wait_until(&format!("{code}, {times} times"), HANG, || self.told(code).len() >= times);
        let told = self.told(code);
        assert_eq!(told.len(), times, "{told:?}");
        told
    }

    /// Whether the process is still running.
    pub fn lives(&self) -> bool {
        // A zombie process still has a status file, but no memory.
        std::fs::read_to_string(format!("/proc/{}/status", self.child.id()))
            .unwrap()
            .contains("VmRSS:")
    }

    fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(self.child.id() as i32), signal).unwrap();
    }

    pub fn size(&self) -> Size {
        let pid = self.child.id();
        let count = |what: &str| std::fs::read_dir(format!("/proc/{pid}/{what}")).unwrap().count();
        Size {
            kibibytes: kibibytes(pid, "VmRSS:"),
            threads: count("task"),
            descriptors: count("fd"),
        }
    }

    /// Returns what the watcher has written to stderr.
    pub fn complaints(&self) -> String {
        std::fs::read_to_string(self.out.with_file_name("err")).unwrap()
    }

    /// Stops the watcher as systemd does, and asserts that it removes its metrics file.
    pub fn end(mut self) {
        assert!(self.metrics.exists());
        kill(Pid::from_raw(self.child.id() as i32), Signal::SIGTERM).unwrap();
        assert_eq!(self.child.wait().unwrap().code(), Some(0));
        assert!(!self.metrics.exists(), "metrics of a watcher that is gone");
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Makes the guest appear to be running by writing its PID file.
pub fn runs(node: &Node, vmid: u32) {
    node.write(&format!("/run/qemu-server/{vmid}.pid"), &format!("{vmid}\n"));
    node.write(&format!("/proc/{vmid}/cmdline"), &format!("/usr/bin/kvm\0-id\0{vmid}\0"));
}

fn stops(node: &Node, vmid: u32) {
    std::fs::remove_file(node.path(&format!("/run/qemu-server/{vmid}.pid"))).unwrap();
}

/// Creates a node with a running guest whose scsi0 is on this storage. Returns the node, the VMID
/// and the image.
fn guest(lab: Lab, storage: &str) -> (Node, u32, String) {
    let (node, vmid) = (Node::on(lab), new_vmid());
    let image = format!("rbd/vm-{vmid}-disk-0");
    node.image(&image, DEFAULT);
    node.vm(vmid, &format!("scsi0: {storage}:vm-{vmid}-disk-0,size=8M\n"));
    runs(&node, vmid);
    node.write("/dev/kmsg", "");
    (node, vmid, image)
}

/// Returns the addresses of an image's watchers.
pub fn watchers(node: &Node, image: &str) -> Vec<String> {
    let status = node.lab.rbd_json(&["status", image]);
    let all = status["watchers"].as_array().unwrap().iter();
    all.map(|watcher| watcher["address"].as_str().unwrap().to_owned()).collect()
}

/// Fakes a kernel mapping of the image as device `number`, through the client at `address`.
fn maps(node: &Node, number: u32, image: &str, address: &str) {
    let info = node.lab.rbd_json(&["info", image]);
    let (pool, name) = image.split_once('/').unwrap();
    let fsid = node.lab.ceph(&["fsid"]);
    for (file, text) in [
        ("pool", pool),
        ("name", name),
        ("current_snap", "-"),
        ("cluster_fsid", fsid.trim()),
        ("client_addr", address),
        ("client_id", "client4324"),
        ("image_id", info["id"].as_str().unwrap()),
        ("config_info", "10.77.0.1:6789 name=admin,key=client.admin pool image -"),
    ] {
        node.write(&format!("/sys/bus/rbd/devices/{number}/{file}"), &format!("{text}\n"));
    }
    node.write(&format!("/sys/block/rbd{number}/ro"), "0\n");
}

/// Appends a line to the fake kernel log.
fn says(node: &Node, line: &str) {
    let mut log = File::options().append(true).open(node.path("/dev/kmsg")).unwrap();
    writeln!(log, "4,1,1,-;{line}").unwrap();
}

#[test]
fn a_guest_whose_client_comes_onto_the_blocklist_is_told_once_and_its_end_too() {
    let (node, vmid, image) = guest(Lab::shared(), "ceph-librbd");
    let _writer = node.lab.writer(&image);
    node.assert_healthy(vmid);
    let address = watchers(&node, &image).remove(0);
    let watcher = Watcher::start(&node);
    watcher.looks(1);
    node.lab.ceph(&["osd", "blocklist", "add", &address, "3600"]);
    let told = watcher.tells("disk-dead", 1).remove(0);
    assert_eq!((&told["guests"], &told["disk"]), (&serde_json::json!([vmid]), &"scsi0".into()));
    assert_eq!((told["client"].as_str(), told["image"].as_str()), (Some(&*address), Some(&*image)));
    wait_until("the metric", HANG, || {
        watcher.metric("watch_trouble{").iter().any(|line| line.contains("code=\"disk-dead\""))
    });
    let metric = watcher.metric("code=\"disk-dead\"").remove(0);
    assert!(metric.contains(&format!("vmid=\"{vmid}\"")) && metric.ends_with("} 1"), "{metric}");
    watcher.looks(3);
    watcher.tells("disk-dead", 1);
    node.lab.ceph(&["osd", "blocklist", "rm", &address]);
    watcher.looks(2);
    watcher.tells("disk-dead", 1);
    stops(&node, vmid);
    assert_eq!(watcher.tells("disk-dead", 2)[1]["over"], true);
    wait_until("the metric's end", HANG, || watcher.metric("code=\"disk-dead\"").is_empty());
    watcher.end();
}

/// Reported problems persist when the storage's user changes, and the dead disk is not forgotten.
#[test]
fn a_storage_that_is_given_another_user_is_on_the_same_cluster() {
    let (node, vmid, image) = guest(Lab::shared(), "ceph-librbd");
    let _writer = node.lab.writer(&image);
    let address = watchers(&node, &image).remove(0);
    let other = format!("127.0.0.1:0/{}", 3_100_000_000 + u64::from(vmid % 1_000_000_000));
    let watcher = Watcher::start(&node);
    watcher.looks(1);
    for address in [&address, &other] {
        node.lab.ceph(&["osd", "blocklist", "add", address, "3600"]);
    }
    watcher.tells("disk-dead", 1);
    let told_of_other = || {
        let told = watcher.told("blocklist-entry");
        told.into_iter().filter(|event| event["client"].as_str().unwrap().contains(&other)).count()
    };
    wait_until("the other entry", HANG, || told_of_other() == 1);
    let user = format!("client.other{vmid}");
    let keyring =
        node.lab.ceph(&["auth", "get-or-create", &user, "mon", "allow *", "osd", "allow *"]);
    node.write("/etc/pve/priv/ceph/ceph-librbd.keyring", &keyring);
    let storages = std::fs::read_to_string(node.path("/etc/pve/storage.cfg")).unwrap();
    let section = "rbd: ceph-librbd\n";
    assert!(storages.contains(section));
    let with_user = storages.replace(section, &format!("{section}\tusername other{vmid}\n"));
    node.write("/etc/pve/storage.cfg", &with_user);
    watcher.looks(3);
    watcher.tells("disk-dead", 1);
    assert_eq!((told_of_other(), watcher.told("cannot-look")), (1, Vec::new()));
    for address in [&address, &other] {
        node.lab.ceph(&["osd", "blocklist", "rm", address]);
    }
}

/// A private instance of Debian's Postfix, which Proxmox VE also uses. It delivers only to local
/// mailboxes.
struct Postfix(tempfile::TempDir);

impl Postfix {
    /// Starts Postfix. The watcher's rights do not let it enter Postfix's namespaces, so the node's
    /// sendmail only saves its arguments and the mail for [`Postfix::deliver`].
    fn of(node: &Node) -> Self {
        let postfix = Self(tempfile::tempdir().unwrap());
        postfix.tool("start", &[]);
        let file = postfix.saved_mail().display().to_string();
        let script = format!("#!/bin/sh\n(echo \"$*\"; cat) >{file}.new && mv {file}.new {file}\n");
        executable(&node.path("/usr/sbin/sendmail"), &script);
        postfix
    }

    fn saved_mail(&self) -> PathBuf {
        self.0.path().join("mail")
    }

    /// Hands the saved mail to Postfix's sendmail, which runs with the watcher's rights.
    fn deliver(&self) {
        let line = "read -r arguments; exec setpriv \"$0\" /usr/sbin/sendmail $arguments";
        let mut sendmail = Command::new(TOOL);
        sendmail.arg("exec").arg(self.0.path()).args(["sh", "-c", line, &bounding_set("")]);
        assert!(sendmail.stdin(File::open(self.saved_mail()).unwrap()).status().unwrap().success());
        std::fs::remove_file(self.saved_mail()).unwrap();
    }

    fn tool(&self, what: &str, words: &[&str]) -> String {
        succeed(Command::new(TOOL).arg(what).arg(self.0.path()).args(words))
    }

    /// Returns the subjects of the mails that root has received.
    fn subjects(&self) -> Vec<String> {
        let mailbox = self.tool("exec", &["sh", "-c", "cat /var/mail/root 2>&1 || true"]);
        mailbox
            .lines()
            .filter_map(|line| line.strip_prefix("Subject: "))
            .map(str::to_owned)
            .collect()
    }
}

impl Drop for Postfix {
    fn drop(&mut self) {
        self.tool("stop", &[]);
    }
}

const TOOL: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/lab/mail");

#[test]
fn root_gets_one_mail_of_a_disk_that_dies_also_from_a_watcher_that_is_started_again() {
    let (node, vmid, image) = guest(Lab::shared(), "ceph-librbd");
    let _writer = node.lab.writer(&image);
    let address = watchers(&node, &image).remove(0);
    let postfix = Postfix::of(&node);
    // The mail clock runs ten times as fast, so the mail is sent after six seconds.
    let start = || Watcher::with(&node, "1", &["--mail", "root", "--mail-speed", "10"]);
    let watcher = start();
    watcher.looks(1);
    node.lab.ceph(&["osd", "blocklist", "add", &address, "3600"]);
    wait_until("the call of sendmail", HANG, || postfix.saved_mail().exists());
    postfix.deliver();
    wait_until("the mail", HANG, || !postfix.subjects().is_empty());
    watcher.end();
    node.lab.ceph(&["osd", "blocklist", "rm", &address]);
    let again = start();
    // The blocklist entry is gone, but the disk is still dead.
    again.tells("disk-dead", 1);
    again.looks(2);
    assert!(!postfix.saved_mail().exists(), "a second mail");
    assert_eq!(postfix.subjects(), [format!("pve1: disk is dead (guest {vmid})")]);
}

/// A fake sendmail that appends each mail to a file.
struct Mailbox(PathBuf);

impl Mailbox {
    fn of(node: &Node) -> Self {
        let file = node.path("/var/mail/root");
        std::fs::create_dir_all(file.parent().unwrap()).unwrap();
        let script = format!("#!/bin/sh\ncat >>{}\n", file.display());
        executable(&node.path("/usr/sbin/sendmail"), &script);
        Self(file)
    }

    /// Returns the subjects of the mails that report a new problem.
    fn begun(&self) -> Vec<String> {
        let text = std::fs::read_to_string(&self.0).unwrap_or_default();
        let subjects = text.lines().filter_map(|line| line.strip_prefix("Subject: pve1: "));
        subjects.filter(|subject| !subject.starts_with("over: ")).map(str::to_owned).collect()
    }
}

/// The mail clock runs a hundred times as fast, so the ten minutes between fences take six seconds.
/// Fencing, QEMU and rescues run in real time.
#[test]
fn each_of_five_pauses_in_an_hour_is_mailed() {
    const SPEED: u32 = 100;
    let guest = Guest::start_on(Node::new(), "ceph-librbd", 1, USUAL);
    guest.node.write("/dev/kmsg", "");
    let mails = Mailbox::of(&guest.node);
    let options = ["--mail", "root", "--mail-speed", &SPEED.to_string()];
    let watcher = Watcher::with(&guest.node, "1", &options);
    for fence in 1..=5 {
        let begun = Instant::now();
        guest.fence_until_paused();
        wait_until(&format!("mail {fence}"), HANG, || mails.begun().len() >= fence);
        assert_eq!(guest.rescue().code, 0);
        watcher.tells("guest-paused", fence * 2);
        std::thread::sleep((Duration::from_mins(10) / SPEED).saturating_sub(begun.elapsed()));
    }
    let subject = format!("guest is paused after an I/O error (guest {})", guest.vmid);
    assert_eq!(mails.begun(), vec![subject.clone(); 5]);
    // The guest is rescued and fenced again between two checks.
    guest.fence_until_paused();
    wait_until("mail 6", HANG, || mails.begun().len() >= 6);
    // QEMU serves one client at a time, so the watcher must not be frozen while it is that one.
    wait_until("the watcher to be frozen between two questions", HANG, || {
        watcher.signal(Signal::SIGSTOP);
        let path = guest.node.path(&format!("/var/run/qemu-server/{}.qmp", guest.vmid));
        let mut socket = std::os::unix::net::UnixStream::connect(path).unwrap();
        socket.set_read_timeout(Some(Duration::from_secs(3))).unwrap();
        let is_greeted = std::io::Read::read_exact(&mut socket, &mut [0]).is_ok();
        if !is_greeted {
            watcher.signal(Signal::SIGCONT);
        }
        is_greeted
    });
    guest.assert_rescued();
    guest.fence_until_paused();
    watcher.signal(Signal::SIGCONT);
    wait_until("mail 7", HANG, || mails.begun().len() >= 7);
    assert_eq!(mails.begun(), vec![subject; 7]);
    let text = std::fs::read_to_string(&mails.0).unwrap();
    assert!(!text.contains("the cause is not known"), "{text}");
}

/// The cluster stops responding for a few seconds, and the watcher resumes the guest. A minute on
/// the mail clock takes 15 seconds at first, and longer if the pause does not fit into that.
#[test]
fn a_pause_that_ends_by_itself_within_a_minute_is_not_mailed() {
    let mails = [4, 2, 1].into_iter().find_map(mails_about_a_short_pause);
    assert_eq!(mails.expect("no pause ended within a minute"), Vec::<String>::new());
}

/// Returns the mails about a pause, or `None` if it lasted a minute on a mail clock of this speed.
fn mails_about_a_short_pause(speed: u32) -> Option<Vec<String>> {
    let minute = Duration::from_mins(1) / speed;
    let guest = Guest::start_on_own_cluster();
    guest.node.write("/dev/kmsg", "");
    let mails = Mailbox::of(&guest.node);
    let options = ["--resume", "--mail", "root", "--mail-speed", &speed.to_string()];
    let watcher = Watcher::with(&guest.node, "1", &options);
    guest.node.lab.pause("osd");
    wait_until("the guest to be paused", HANG, || guest.status() == "io-error");
    guest.node.lab.resume("osd");
    let told = watcher.tells("guest-paused", 2);
    let lasted = told[1]["at"].as_u64().unwrap() - told[0]["at"].as_u64().unwrap();
    if lasted >= minute.as_secs() {
        println!("the pause lasted {lasted} s, which is too long for speed {speed}");
        return None;
    }
    std::thread::sleep(minute);
    watcher.looks(2);
    Some(mails.begun())
}

#[test]
fn a_node_without_sendmail_and_node_exporter_is_told_of_sendmail_once() {
    let (node, ..) = guest(Lab::shared(), "ceph-librbd");
    let start = || Watcher::with(&node, "1", &["--mail", "root"]);
    let watcher = start();
    watcher.looks(2);
    let told = watcher.complaints();
    assert!(
        told.lines().count() == 1 && told.contains("there is no /usr/sbin/sendmail: install"),
        "{told}"
    );
    watcher.end();
    let again = start();
    again.looks(2);
    assert_eq!(again.complaints(), "");
    let watch = node.command(["watch", "--every", "1", "--metrics", "/no/such/folder/watch.prom"]);
    let mut command = with_rights_of_the_unit(&watch, "");
    let mut child = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    let loaded = || {
        std::fs::read_to_string(format!("/proc/{}/maps", child.id())).unwrap().contains("librados")
    };
    wait_until("a look at the cluster", HANG, loaded);
    std::thread::sleep(Duration::from_secs(2));
    kill(Pid::from_raw(child.id() as i32), Signal::SIGTERM).unwrap();
    let mut told = String::new();
    child.stderr.take().unwrap().read_to_string(&mut told).unwrap();
    assert_eq!((child.wait().unwrap().code(), told.as_str()), (Some(0), ""));
}

#[test]
fn what_the_kernel_says_of_a_guests_device_is_told_with_the_guest() {
    let (node, vmid, image) = guest(Lab::shared(), "ceph-krbd");
    let _kernel = node.lab.writer(&image);
    maps(&node, 0, &image, &watchers(&node, &image)[0]);
    let watcher = Watcher::every(&node, "3600");
    says(&node, "rbd: rbd0: write result -5");
    let told = watcher.tells("io-errors", 1).remove(0);
    assert_eq!(
        (&told["guests"], &told["device"]),
        (&serde_json::json!([vmid]), &"/dev/rbd0".into())
    );
    assert_eq!(told["errno"], 5);
    // A device that was mapped after the last check.
    let (other, second) = (new_vmid(), format!("rbd/vm-{}-disk-0", new_vmid()));
    node.image(&second, DEFAULT);
    node.vm(other, &format!("scsi3: ceph-krbd:{},size=8M\n", second.split_once('/').unwrap().1));
    runs(&node, other);
    maps(&node, 1, &second, "127.0.0.1:0/4294967291");
    says(&node, "rbd: rbd1: write result -108");
    let told = watcher.tells("disk-dead", 1).remove(0);
    assert_eq!((&told["guests"], &told["disk"]), (&serde_json::json!([other]), &"scsi3".into()));
    watcher.tells("client-dead", 1);
}

#[test]
fn an_entry_for_a_kernel_client_is_told_with_all_guests_that_run_on_it() {
    let (node, vmid, image) = guest(Lab::shared(), "ceph-krbd");
    let address = format!("127.0.0.1:0/{}", 3_000_000_000 + u64::from(std::process::id()));
    maps(&node, 0, &image, &address);
    let watcher = Watcher::start(&node);
    node.lab.ceph(&["osd", "blocklist", "add", &address, "3600"]);
    let told = watcher.tells("client-dead", 1).remove(0);
    assert_eq!(
        (&told["guests"], told["client"].as_str()),
        (&serde_json::json!([vmid]), Some(&*address))
    );
    watcher.tells("disk-dead", 1);
    watcher.looks(3);
    watcher.tells("client-dead", 1);
    node.lab.ceph(&["osd", "blocklist", "rm", &address]);
}

#[test]
fn a_watch_that_is_lost_is_told_and_one_that_is_there_is_not() {
    let (node, vmid, image) = guest(Lab::shared(), "ceph-krbd");
    let writer = node.lab.writer(&image);
    maps(&node, 0, &image, &watchers(&node, &image)[0]);
    let watcher = Watcher::start(&node);
    says(&node, "rbd: rbd0: encountered watch error: -107");
    watcher.looks(12);
    assert_eq!(watcher.told("watch-lost"), [] as [Value; 0]);
    writer.stop();
    says(&node, "rbd: rbd0: encountered watch error: -107");
    let told = watcher.tells("watch-lost", 1).remove(0);
    assert_eq!(
        (&told["guests"], &told["device"]),
        (&serde_json::json!([vmid]), &"/dev/rbd0".into())
    );
    stops(&node, vmid);
    assert_eq!(watcher.tells("watch-lost", 2)[1]["over"], true);
}

#[test]
fn a_silent_cluster_an_entry_for_the_whole_node_and_files_that_are_gone_are_told_once() {
    let (node, vmid, image) = guest(Lab::own(&["--watch-timeout", "10"]), "ceph-librbd");
    let _writer = node.lab.writer(&image);
    let watcher = Watcher::start(&node);
    let away = node.path("/etc/pve-away");
    std::fs::rename(node.path("/etc/pve"), &away).unwrap();
    watcher.tells("pve-unreadable", 1);
    watcher.looks(3);
    std::fs::rename(&away, node.path("/etc/pve")).unwrap();
    assert_eq!(watcher.tells("pve-unreadable", 2)[1]["over"], true);
    node.lab.pause("all");
    let told = watcher.tells("cluster-silent", 1).remove(0);
    assert_eq!(told["guests"], serde_json::json!([vmid]));
    watcher.looks(2);
    node.lab.resume("all");
    assert_eq!(watcher.tells("cluster-silent", 2)[1]["over"], true);
    assert_eq!(
        watcher.told("disk-dead"),
        [] as [Value; 0],
        "a silent cluster says nothing of its clients"
    );
    node.lab.ceph(&["osd", "blocklist", "add", "127.0.0.1:0/0", "3600"]);
    let told = watcher.tells("node-fenced", 1).remove(0);
    assert_eq!(told["guests"], serde_json::json!([vmid]));
    // The watcher exits on request even while the cluster does not respond.
    node.lab.pause("all");
    watcher.end();
    node.lab.resume("all");
}

#[test]
fn a_storage_that_is_off_is_not_asked() {
    let (node, ..) = guest(Lab::shared(), "ceph-librbd");
    node.write("/etc/rbd-preflight/config.yaml", "storages:\n  ceph-librbd:\n    mode: off\n");
    let watcher = Watcher::start(&node);
    watcher.looks(3);
    let maps = std::fs::read_to_string(format!("/proc/{}/maps", watcher.child.id())).unwrap();
    assert!(!maps.contains("librados"), "Ceph's library was loaded");
    assert_eq!(watcher.metric("watch_disks").remove(0).split(' ').nth(1), Some("0"));
}

/// Collects every file under `directory`, with its contents.
fn tree(directory: &Path, files: &mut BTreeMap<PathBuf, Vec<u8>>) {
    for entry in std::fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        match std::fs::symlink_metadata(&path).unwrap() {
            meta if meta.is_dir() => {
                files.insert(path.clone(), b"directory".to_vec());
                tree(&path, files);
            }
            meta if meta.is_symlink() => {
                let target = std::fs::read_link(&path).unwrap();
                drop(files.insert(path, target.into_os_string().into_encoded_bytes()));
            }
            _ => drop(files.insert(path.clone(), std::fs::read(&path).unwrap())),
        }
    }
}

#[test]
fn the_tree_and_the_image_are_the_same_before_and_after() {
    let (node, vmid, image) = guest(Lab::shared(), "ceph-krbd");
    // Set up everything that `repair` would change: an invalid object map, a missing feature, a
    // dead client's lock and a leftover mapping.
    node.lab.rbd(&["feature", "disable", &image, "object-map"]);
    node.lab.rbd(&["feature", "enable", &image, "object-map"]);
    let writer = node.lab.writer(&image);
    let address = watchers(&node, &image).remove(0);
    maps(&node, 0, &image, &address);
    writer.kill();
    wait_until("the dead writer's watch to go", HANG, || watchers(&node, &image).is_empty());
    node.lab.ceph(&["osd", "blocklist", "add", &address, "3600"]);
    let seen = || {
        let mut files = BTreeMap::new();
        tree(&node.path("/"), &mut files);
        files.remove(&node.path("/dev/kmsg"));
        let said = |command: &[&str]| node.lab.rbd(&[command, &[image.as_str()]].concat());
        let header =
            format!("rbd_header.{}", node.lab.rbd_json(&["info", &image])["id"].as_str().unwrap());
        let omap = node.lab.rados(&["-p", "rbd", "listomapvals", &header]);
        let listed = node.lab.ceph(&["osd", "blocklist", "ls"]).contains(&address);
        (files, said(&["info"]), said(&["status"]), said(&["lock", "ls"]), omap, listed)
    };
    let before = seen();
    let watcher = Watcher::start(&node);
    says(&node, "rbd: rbd0: encountered watch error: -107");
    says(&node, "rbd: rbd0: write result -108");
    watcher.tells("disk-dead", 1);
    watcher.tells("io-errors", 1);
    watcher.looks(5);
    watcher.end();
    let after = seen();
    assert_eq!(before.0.keys().collect::<Vec<_>>(), after.0.keys().collect::<Vec<_>>());
    assert!(
        before == after,
        "something of guest {vmid} was changed:\n{:#?}\n{:#?}",
        before.1,
        after.1
    );
    node.lab.ceph(&["osd", "blocklist", "rm", &address]);
}

/// Each event becomes one systemd journal entry, sent with the native protocol.
#[test]
fn the_journal_gets_one_entry_with_its_fields() {
    let (node, vmid, image) = guest(Lab::shared(), "ceph-krbd");
    maps(&node, 0, &image, "127.0.0.1:0/4294967290");
    // Use a private /run, in which the script provides the journal socket.
    let mut command = Command::new("unshare");
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/common/journal.py");
    command.args([
        "--mount",
        "sh",
        "-c",
        "mount -t tmpfs none /run && exec \"$0\" \"$@\"",
        "/usr/bin/python3",
    ]);
    command.arg(script).args(["CODE=io-errors", "setpriv", &bounding_set("")]);
    command.args([env!("CARGO_BIN_EXE_rbd-preflight"), "watch"]);
    command.env("RBD_PREFLIGHT_ROOT", node.path("/")).stdout(Stdio::piped());
    let child = command.spawn().unwrap();
    std::thread::scope(|scope| {
        let waited = scope.spawn(|| child.wait_with_output().unwrap());
        while !waited.is_finished() {
            says(&node, "rbd: rbd0: write result -5");
            std::thread::sleep(Duration::from_secs(1));
        }
        let output = waited.join().unwrap();
        assert!(output.status.success());
        let fields: BTreeMap<String, Vec<String>> = serde_json::from_slice(&output.stdout).unwrap();
        let vmid = vmid.to_string();
        for (name, value) in [
            ("MESSAGE_ID", "5a31408741ac4bca85c193c5da3f03fb"),
            ("PRIORITY", "3"),
            ("SYSLOG_IDENTIFIER", "rbd-preflight"),
            ("STATE", "begun"),
            ("VMID", &vmid),
            ("DISK", "scsi0"),
            ("DEVICE", "/dev/rbd0"),
            ("IMAGE", &image),
            ("ERRNO", "5"),
        ] {
            assert_eq!(fields.get(name), Some(&vec![value.to_owned()]), "{name} in {fields:?}");
        }
        assert!(fields["MESSAGE"][0].contains("write failed with error 5"), "{fields:?}");
    });
}

/// Returns a field of /proc/PID/status, in KiB.
fn kibibytes(pid: u32, name: &str) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find(|line| line.starts_with(name)).unwrap();
    line.split_whitespace().nth(1).unwrap().parse().unwrap()
}

/// Returns the CPU time used so far, in ticks of 10 ms.
fn ticks(pid: u32) -> u64 {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
    let fields: Vec<&str> = stat.rsplit_once(") ").unwrap().1.split(' ').collect();
    fields[11].parse::<u64>().unwrap() + fields[12].parse::<u64>().unwrap()
}

/// The watcher's resource usage is only printed. The test fails if the watcher grows with every
/// check, or opens a new connection for each.
#[test]
fn it_does_not_grow_and_keeps_its_connection() {
    const LOOKS: usize = 60;
    const MOST: u64 = 32 << 10;
    let (node, _, image) = guest(Lab::shared(), "ceph-librbd");
    let _writer = node.lab.writer(&image);
    let watcher = Watcher::every(&node, "1");
    watcher.looks(10);
    let pid = watcher.child.id();
    let (before, begun) = (watcher.size(), ticks(pid));
    watcher.looks(LOOKS);
    let (after, time) = (watcher.size(), (ticks(pid) - begun) * 10);
    println!(
        "{LOOKS} looks: {} ms of processor time each, {} KiB in memory",
        time / LOOKS as u64,
        after.kibibytes
    );
    assert!(after.kibibytes < before.kibibytes + MOST, "{before:?} became {after:?}");
    assert!(after.descriptors < before.descriptors + 10, "{before:?} became {after:?}");
}
