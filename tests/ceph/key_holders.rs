//! `keys`: which clients still hold which key. A Ceph user may only be removed when no client can
//! have its key, and a guest that Ceph has not heard from may still have it.

use crate::common::node::{DEFAULT, Node, Ran};
use crate::common::watch_unit::with_rights_of_the_unit;
use crate::common::{HANG, Lab, Writer, executable, succeed, tool, wait_until};
use serde_json::Value;
use std::io::BufRead as _;
use std::process::{Child, Command, Stdio};

/// A storage that was switched from the user `vms` to `pve-shop`.
const STORAGES: &str = "rbd: shop\n\tcontent images\n\tpool rbd\n\tusername pve-shop\n";
/// The node pve3 is known to the cluster and offline.
const THREE: &str = "\"pve3\": { \"id\": 3, \"online\": 0, \"ip\": \"10.77.0.4\"},\n  \"pve1\": {";

/// A cluster of the nodes pve1, pve2 and pve3, with pve3 offline. The storage's keyring holds both
/// the old and the new key.
struct Nodes {
    one: Node,
    /// The root directory of pve2.
    two: tempfile::TempDir,
}

impl Nodes {
    fn new(lab: Lab) -> Self {
        let (one, two) = (Node::on(lab), tempfile::tempdir().unwrap());
        succeed(tool("pve-tree").arg(one.lab.directory()).arg(two.path()).arg("pve2"));
        one.write("/etc/pve/storage.cfg", STORAGES);
        let caps = ["mon", "profile rbd", "osd", "profile rbd"];
        let new =
            one.lab.ceph(&[&["auth", "get-or-create", "client.pve-shop"][..], &caps].concat());
        let old = std::fs::read_to_string(one.lab.keyring("vms")).unwrap();
        std::fs::remove_dir_all(one.path("/etc/pve/priv/ceph")).unwrap();
        one.write("/etc/pve/priv/ceph/shop.keyring", &format!("{old}\n{new}"));
        let members = std::fs::read_to_string(one.path("/etc/pve/.members")).unwrap();
        one.write("/etc/pve/.members", &members.replacen("\"pve1\": {", THREE, 1));
        let nodes = Self { one, two };
        nodes.pve2_answers(true);
        nodes
    }

    /// Sets whether pve2 is reachable over ssh.
    fn pve2_answers(&self, answers: bool) {
        let (root, program) = (self.two.path().display(), env!("CARGO_BIN_EXE_rbd-preflight"));
        let answer = format!("shift; exec env RBD_PREFLIGHT_ROOT='{root}' '{program}' \"$@\"");
        let refusal = "echo 'connect to host pve2 port 22: No route to host' >&2; exit 255";
        let script = if answers { answer.as_str() } else { refusal };
        executable(&self.one.path("/peers/pve2"), &format!("#!/bin/sh\n{script}\n"));
    }

    /// Replaces all guests of the cluster with a single one on `node`, with a disk on the storage.
    fn only_guest(&self, vmid: u32, node: &str) {
        for other in ["pve1", "pve2", "pve3"] {
            for root in [self.one.path("/"), self.two.path().to_owned()] {
                let directory = root.join(format!("etc/pve/nodes/{other}/qemu-server"));
                let _ = std::fs::remove_dir_all(&directory);
                std::fs::create_dir_all(&directory).unwrap();
                if other == node {
                    let config = format!("name: web\nscsi0: shop:vm-{vmid}-disk-0,size=8M\n");
                    std::fs::write(directory.join(format!("{vmid}.conf")), config).unwrap();
                }
            }
        }
    }

    /// Writes the files that make the guest's QEMU appear to run on `node`.
    fn runs(&self, vmid: u32, node: &str) {
        let root = if node == "pve2" { self.two.path().to_owned() } else { self.one.path("/") };
        let write = |file: String, text: String| {
            let path = root.join(file);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        };
        write(format!("run/qemu-server/{vmid}.pid"), format!("{vmid}\n"));
        write(format!("proc/{vmid}/cmdline"), format!("/usr/bin/kvm\0-id\0{vmid}\0"));
    }

    fn keys(&self) -> Ran {
        self.one.run(["keys"])
    }

    /// Returns the entry for client.vms from `keys --json`.
    fn old_user(&self) -> Value {
        let ran = self.one.run(["keys", "--json"]);
        let told: Value =
            serde_json::from_str(&ran.stdout).unwrap_or_else(|error| panic!("{error}: {ran:?}"));
        let users = told["storages"][0]["users"].as_array().unwrap();
        users.iter().find(|one| one["user"] == "vms").unwrap_or_else(|| panic!("{told:#}")).clone()
    }

    /// Asserts that `keys` does not suggest removing client.vms, and that it gives this reason.
    fn assert_unknown(&self, why: &str) {
        let (old, ran) = (self.old_user(), self.keys());
        assert_eq!(old["state"]["state"], "unknown", "{why}: {old:#}");
        assert!(!ran.stdout.contains("auth rm"), "{why}: {ran:?}");
        assert!(ran.stdout.contains(why), "no `{why}` in {}", ran.stdout);
    }
}

/// A client that has an image open like a guest, but has never written to it and so holds no lock.
struct Opened(Child);

impl Opened {
    fn new(lab: &Lab, user: &str, image: &str) -> Self {
        const OPEN: &str = "import rados, rbd, signal, sys
with rados.Rados(conffile=sys.argv[1], rados_id=sys.argv[2]) as cluster, cluster.open_ioctx('rbd') \
as pool:
    with rbd.Image(pool, sys.argv[3]):
        print('open', flush=True)
        signal.sigwait([signal.SIGTERM])";
        let mut command = Command::new("/usr/bin/python3");
        command.args(["-c", OPEN, &lab.conf(), user, image]).stdout(Stdio::piped());
        let mut child = command.spawn().unwrap();
        let mut line = String::new();
        std::io::BufReader::new(child.stdout.as_mut().unwrap()).read_line(&mut line).unwrap();
        assert_eq!(line, "open\n");
        Self(child)
    }

    fn signal(&self, signal: &str) {
        succeed(Command::new("kill").args([&format!("-{signal}"), &self.0.id().to_string()]));
    }
}

impl Drop for Opened {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn image(lab: &Lab, vmid: u32) -> String {
    let name = format!("vm-{vmid}-disk-0");
    lab.rbd(&["create", &name, "--size", "8M", "--image-feature", DEFAULT]);
    name
}

/// The service `rbd-preflight-watch` keeps a connection as the storage's user.
fn assert_the_watcher_is_no_other_client(nodes: &Nodes) {
    nodes.only_guest(102, "pve1");
    nodes.runs(102, "pve1");
    let mut watch = with_rights_of_the_unit(&nodes.one.command(["watch", "--every", "5"]), "");
    watch.env("NODE_NAME", "rbd-preflight-watch@pve1.example.org").stdout(Stdio::null());
    let mut watch = watch.spawn().unwrap();
    let new_user = || {
        let told: Value = serde_json::from_str(&nodes.one.run(["keys", "--json"]).stdout).unwrap();
        told["storages"][0]["users"][0].clone()
    };
    wait_until("the watcher is connected", HANG, || new_user()["watchers"]["pve1"] == 1);
    let (user, text) = (new_user(), nodes.keys().stdout);
    watch.kill().unwrap();
    watch.wait().unwrap();
    assert_eq!(user["programs"], serde_json::json!({}), "{user:#}");
    assert!(text.contains("rbd-preflight's own watcher on pve1"), "{text}");
    std::fs::remove_dir_all(nodes.one.path("/run/qemu-server")).unwrap();
}

/// Three guests have the key of client.vms, and all their watches and monitor sessions have
/// expired.
#[test]
fn a_silent_guest_keeps_its_user_off_the_list_of_what_may_be_removed() {
    let nodes = Nodes::new(Lab::own(&["--watch-timeout", "5"]));
    let lab = &nodes.one.lab;
    // The default is five minutes. Clients contact the monitor every ten seconds.
    lab.ceph(&["config", "set", "mon", "mon_session_timeout", "15"]);
    let writer: Writer = lab.writer_as("vms", &format!("rbd/{}", image(lab, 101)));
    let idle = [102, 103].map(|vmid| Opened::new(lab, "vms", &image(lab, vmid)));
    nodes.only_guest(102, "pve2");
    wait_until("the clients are known", HANG, || nodes.old_user()["state"]["state"] == "in-use");

    assert_the_watcher_is_no_other_client(&nodes);

    let all = |signal: &str| {
        writer.signal(signal);
        idle.iter().for_each(|guest| guest.signal(signal));
    };
    all("STOP");
    wait_until("Ceph has forgotten the clients", HANG, || {
        let watchers =
            |vmid: u32| lab.rbd_json(&["status", &format!("vm-{vmid}-disk-0")])["watchers"].clone();
        let unwatched =
            [101, 102, 103].map(|vmid| watchers(vmid).as_array().map(Vec::len) == Some(0));
        unwatched == [true; 3] && !lab.ceph(&["tell", "mon.*", "sessions"]).contains("client.vms")
    });

    // Guest 101 has written to its disk, so its lock reveals the client.
    nodes.only_guest(101, "pve1");
    nodes.assert_unknown("scsi0 of guest 101 is locked by client.");
    // Guest 102 has never written, so only its node knows that it is running.
    nodes.only_guest(102, "pve2");
    nodes.runs(102, "pve2");
    nodes.assert_unknown("guest 102 runs on pve2, and no client has scsi0 open");
    nodes.pve2_answers(false);
    nodes.assert_unknown("guest 102 may run on pve2, which could not be asked");
    nodes.pve2_answers(true);
    nodes.only_guest(102, "pve1");
    nodes.runs(102, "pve1");
    nodes.assert_unknown("guest 102 runs on pve1, and no client has scsi0 open");
    nodes.only_guest(103, "pve3");
    nodes.assert_unknown("guest 103 may run on pve3, which is offline");
    all("CONT");
    assert!(writer.alive(), "the guests go on with their key");
}
