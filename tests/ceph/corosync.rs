//! Compares the answer of `leave` with the quorum that a real corosync has left once the node is
//! down. Each node has namespaces of its own, and their network leads nowhere else.

use crate::common::node::{Node, Ran, program};
use crate::common::{HANG, executable, succeed, wait_until};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Map, Value, json};
use std::io::{BufRead as _, BufReader};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

const CONF: &str = "/etc/pve/corosync.conf";
/// The address of corosync-qnetd.
const ARBITER: &str = "10.78.0.100";
/// How long the nodes' quorum must stay as it is to count as settled.
const SETTLED: Duration = Duration::from_secs(2);

/// A process that ends with the test.
struct Daemon(Child);

impl Daemon {
    fn start(arguments: &[&str]) -> Self {
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "KILL"]).args(arguments).stdout(Stdio::piped());
        Self(command.spawn().unwrap())
    }

    fn end(&mut self, signal: Signal) {
        if self.0.try_wait().unwrap().is_none() {
            kill(Pid::from_raw(self.0.id().try_into().unwrap()), signal).unwrap();
            wait_until("the daemon to end", HANG, || self.0.try_wait().unwrap().is_some());
        }
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A network, and the directories in which corosync keeps its state.
struct Machine(Daemon);

impl Machine {
    fn new() -> Self {
        let script = "for at in /run /var/lib /dev/shm; do mount -t tmpfs lab $at; done
            mkdir /var/lib/corosync /run/corosync-qdevice /run/corosync-qnetd
            ip link set lo up; echo ready; exec sleep infinity";
        let mut holder = Daemon::start(&["unshare", "--net", "--mount", "sh", "-ec", script]);
        let mut lines = BufReader::new(holder.0.stdout.take().unwrap()).lines();
        assert_eq!(lines.next().unwrap().unwrap(), "ready");
        Self(holder)
    }

    fn pid(&self) -> u32 {
        self.0.0.id()
    }

    /// Returns a line for a shell that runs this command on the machine.
    fn line(&self, command: &str) -> String {
        format!("exec nsenter --target {} --net --mount --root --wd {command}", self.pid())
    }

    fn run(&self, script: &str) {
        succeed(Command::new("sh").args(["-c", &self.line(&format!("sh -ec '{script}'"))]));
    }

    fn start(&self, command: &str) -> Daemon {
        Daemon::start(&["sh", "-c", &self.line(command)])
    }
}

struct Host {
    node: Node,
    qdevice: Option<Daemon>,
    corosync: Daemon,
    machine: Machine,
}

impl Host {
    /// Starts the node `pveID`, which has neither Ceph nor guests.
    fn start(id: usize, conf: &str, switch: &Machine) -> Self {
        let (node, machine) = (Node::new(), Machine::new());
        let pid = machine.pid();
        switch.run(&format!(
            "ip link add port{id} type veth peer name eth0 netns {pid}
             ip link set port{id} master switch up"
        ));
        machine.run(&format!("ip addr add 10.78.0.{id}/24 dev eth0; ip link set eth0 up"));
        node.write(CONF, conf);
        node.write("/etc/pve/storage.cfg", "");
        for file in ["/etc/pve/ceph.conf", "/etc/pve/local"] {
            std::fs::remove_file(node.path(file)).unwrap();
        }
        std::os::unix::fs::symlink(format!("nodes/pve{id}"), node.path("/etc/pve/local")).unwrap();
        let tool = machine.line("/usr/sbin/corosync-quorumtool \"$@\"");
        executable(&node.path("/bin/corosync-quorumtool"), &format!("#!/bin/sh\n{tool}\n"));
        executable(&node.path("/bin/pvesh"), "#!/bin/sh\necho []\n");
        let corosync = machine.start(&format!("corosync -f -c {}", node.path(CONF).display()));
        Self { node, qdevice: None, corosync, machine }
    }

    /// Returns what corosync says, with single spaces between all words.
    fn status(&self) -> String {
        let mut tool = Command::new(self.node.path("/bin/corosync-quorumtool"));
        tool.arg("-s");
        Ran::of(tool).stdout.split_whitespace().collect::<Vec<_>>().join(" ")
    }
}

/// The state of the QDevice. The first node stays longest, and the last one leaves first.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Device {
    Absent,
    Healthy,
    ArbiterDown,
    StoppedOnFirst,
    KilledOnFirst,
    CutOffFromFirst,
    StoppedOnLast,
}

/// Returns a corosync.conf as `pvecm` writes it, but without encryption and real-time priority.
fn conf(votes: &[u32], options: &str, device: Device) -> String {
    let node = |(id, votes)| {
        format!(
            "node {{\nname: pve{id}\nnodeid: {id}\nquorum_votes: {votes}\n\
             ring0_addr: 10.78.0.{id}\n}}\n"
        )
    };
    let nodes: String = (1..).zip(votes).map(node).collect();
    // An odd number of nodes needs `pvecm qdevice setup --force`.
    let (algorithm, own) = if votes.len() % 2 == 1 { ("lms", "") } else { ("ffsplit", "votes: 1") };
    let device = match device {
        Device::Absent => String::new(),
        _ => format!(
            "device {{\nmodel: net\n{own}\n\
             net {{\nalgorithm: {algorithm}\nhost: {ARBITER}\ntls: off\n}}\n}}\n"
        ),
    };
    format!(
        "system {{\nsched_rr: no\nmove_to_root_cgroup: no\n}}\n\
         logging {{\nto_syslog: no\nto_stderr: no\n}}\n\
         totem {{\nversion: 2\ncluster_name: lab\n}}\nnodelist {{\n{nodes}}}\n\
         quorum {{\nprovider: corosync_votequorum\n{options}\n{device}}}\n"
    )
}

struct Cluster {
    /// The nodes that are up.
    hosts: Vec<Host>,
    size: usize,
    arbiter: Option<Daemon>,
    switch: Machine,
}

impl Cluster {
    fn start(votes: &[u32], options: &str, device: Device) -> Self {
        let (switch, size, conf) = (Machine::new(), votes.len(), conf(votes, options, device));
        switch.run(&format!(
            "ip link add switch address 02:00:00:00:00:01 type bridge
             ip addr add {ARBITER}/24 dev switch; ip link set switch up"
        ));
        let hosts: Vec<Host> = (1..=size).map(|id| Host::start(id, &conf, &switch)).collect();
        for (id, peer) in (1..).zip(&hosts) {
            let root = peer.node.path("/");
            let (root, program) = (root.display(), program());
            let script =
                format!("#!/bin/sh\nshift\nRBD_PREFLIGHT_ROOT='{root}' exec '{program}' \"$@\"\n");
            for host in &hosts {
                let directory = host.node.path(&format!("/etc/pve/nodes/pve{id}"));
                std::fs::create_dir_all(directory).unwrap();
                executable(&host.node.path(&format!("/peers/pve{id}")), &script);
            }
        }
        let mut cluster = Self { hosts, size, arbiter: None, switch };
        assert!(cluster.settle());
        if device != Device::Absent {
            cluster.start_device(device);
        }
        cluster
    }

    fn start_device(&mut self, device: Device) {
        self.arbiter = Some(self.switch.start(&format!("corosync-qnetd -f -s off -l {ARBITER}")));
        for host in &mut self.hosts {
            host.qdevice = Some(host.machine.start("corosync-qdevice -f"));
        }
        self.wait_for_device(self.size);
        let mut end = |host: usize, signal| self.hosts[host].qdevice.take().unwrap().end(signal);
        match device {
            Device::Absent | Device::Healthy => return,
            Device::ArbiterDown => self.arbiter = None,
            Device::StoppedOnFirst => end(0, Signal::SIGTERM),
            Device::KilledOnFirst => end(0, Signal::SIGKILL),
            Device::StoppedOnLast => end(self.size - 1, Signal::SIGTERM),
            Device::CutOffFromFirst => {
                self.hosts[0].machine.run(&format!("ip route add blackhole {ARBITER}"));
            }
        }
        self.wait_for_device(if device == Device::ArbiterDown { 0 } else { self.size - 1 });
    }

    fn wait_for_device(&self, nodes: usize) {
        wait_until(&format!("the QDevice to vote for {nodes} nodes"), HANG, || {
            self.hosts.iter().all(|host| host.status().matches(" A,V,").count() == nodes)
        });
    }

    /// Waits until the nodes that are up see each other and no more, and writes that down as pmxcfs
    /// does. Returns whether all of them have quorum.
    fn settle(&self) -> bool {
        let up = self.hosts.len();
        let (mut last, mut since) = (None, Instant::now());
        wait_until("corosync to settle", HANG, || {
            let all: Vec<String> = self.hosts.iter().map(Host::status).collect();
            let all_say = |words: &str| all.iter().all(|status| status.contains(words));
            let now = all_say(&format!("Nodes: {up} ")).then(|| all_say("Quorate: Yes"));
            if now != last {
                (last, since) = (now, Instant::now());
            }
            last.is_some() && since.elapsed() > SETTLED
        });
        let member = |id| {
            let member = json!({ "id": id, "online": u8::from(id <= up), "ip": "127.0.0.2" });
            (format!("pve{id}"), member)
        };
        let nodes: Map<String, Value> = (1..=self.size).map(member).collect();
        for (id, host) in (1..).zip(&self.hosts) {
            let members = json!({ "nodename": format!("pve{id}"), "nodelist": nodes,
                "cluster": { "quorate": u8::from(last.unwrap()) } });
            host.node.write("/etc/pve/.members", &members.to_string());
        }
        last.unwrap()
    }
}

/// Asks every node about the last one and stops that, until quorum is lost or one node is left.
/// Returns how many nodes could leave.
fn compare(votes: &[u32], options: &str, device: Device) -> usize {
    let mut cluster = Cluster::start(votes, options, device);
    for id in (2..=votes.len()).rev() {
        let ask = |host: &Host| (host.node.run(["leave", &format!("pve{id}")]), host.status());
        let answers: Vec<(Ran, String)> = cluster.hosts.iter().map(ask).collect();
        let mut host = cluster.hosts.pop().unwrap();
        for daemon in host.qdevice.iter_mut().chain([&mut host.corosync]) {
            daemon.end(Signal::SIGTERM);
        }
        let is_quorate = cluster.settle();
        println!("{votes:?} {options} {device:?}: quorum without pve{id}: {is_quorate}");
        let expected = if is_quorate { (0, false) } else { (3, true) };
        for (ran, status) in answers {
            let said = (ran.code, ran.stdout.contains("would lose its quorum"));
            assert_eq!(said, expected, "{ran:#?}\n{status}\n{}", cluster.hosts[0].status());
        }
        if !is_quorate {
            return votes.len() - id;
        }
    }
    votes.len() - 1
}

#[test]
fn a_qdevice_counts_only_if_it_votes_for_the_node_that_stays() {
    assert_eq!(compare(&[1, 1], "", Device::StoppedOnFirst), 0);
    assert_eq!(compare(&[1, 1], "", Device::StoppedOnLast), 1);
}

#[test]
fn expected_votes_that_corosync_overrides_do_not_count() {
    assert_eq!(compare(&[1, 1], "expected_votes: 1", Device::Absent), 0);
}

#[test]
fn there_is_no_yes_if_corosync_does_not_answer() {
    let mut cluster = Cluster::start(&[1, 1], "two_node: 1", Device::Absent);
    let host = &mut cluster.hosts[0];
    assert_eq!(host.node.run(["leave"]).code, 0);
    host.corosync.end(Signal::SIGKILL);
    let ran = host.node.run(["leave"]);
    assert!(ran.code == 1 && ran.stdout.contains("cannot ask corosync"), "{ran:#?}");
}

fn compare_each_device(nodes: usize) -> [usize; 7] {
    use Device::*;
    [Absent, Healthy, ArbiterDown, StoppedOnFirst, KilledOnFirst, CutOffFromFirst, StoppedOnLast]
        .map(|device| compare(&vec![1; nodes], "", device))
}

#[test]
#[ignore = "nightly: tests/run slow"]
fn leave_agrees_with_two_nodes() {
    assert_eq!(compare_each_device(2), [0, 1, 0, 0, 0, 0, 1]);
    assert_eq!(compare(&[1, 1], "two_node: 1", Device::Absent), 1);
    assert_eq!(compare(&[2, 1], "", Device::Absent), 1);
    assert_eq!(compare(&[1, 2], "", Device::Absent), 0);
}

#[test]
#[ignore = "nightly: tests/run slow"]
fn leave_agrees_with_three_nodes() {
    assert_eq!(compare_each_device(3), [1, 2, 0, 0, 0, 0, 2]);
}

#[test]
#[ignore = "nightly: tests/run slow"]
fn leave_agrees_with_four_nodes() {
    assert_eq!(compare_each_device(4), [1, 2, 1, 1, 1, 1, 2]);
}

#[test]
#[ignore = "nightly: tests/run slow"]
fn leave_agrees_with_five_nodes() {
    assert_eq!(compare_each_device(5), [2, 4, 0, 0, 0, 0, 4]);
}
