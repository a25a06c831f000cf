//! Checks the predictions of `leave` against the Ceph daemons of three hosts, with guests on all of
//! them. When a host really goes down, exactly the guests that `leave` named must freeze.
//! RBD_PREFLIGHT_LEAVE_LAYOUTS=N repeats this with N random layouts.

mod beyond_ok_to_stop;
mod leaving;

use crate::common::node::{DEFAULT, Node, Ran};
use crate::common::{HANG, Lab, executable, succeed, wait_until};
use crate::examples::{assert_shown, faults};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

const LAB: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/lab");
const BINARY: &str = env!("CARGO_BIN_EXE_rbd-preflight");
const HOSTS: [&str; 3] = ["pve1", "pve2", "pve3"];
const COROSYNC: &str = "/etc/pve/corosync.conf";

/// How long a write may take on a busy machine while a node comes back: a monitor that rejoins
/// delays the placement groups that are peering.
const ROOM: Duration = Duration::from_secs(5);

/// A xorshift random number generator: the same seed gives the same sequence.
struct Dice(u64);

impl Dice {
    fn below(&mut self, sides: usize) -> usize {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        usize::try_from(self.0 >> 11).unwrap() % sides
    }

    fn one_of<T: Copy>(&mut self, all: &[T]) -> T {
        all[self.below(all.len())]
    }
}

/// A pool's name, `size`, `min_size`, and whether each replica is on a different host.
type Pool = (&'static str, u8, u8, bool);

/// Pools that tolerate the loss of one host.
const SOUND: [Pool; 2] = [("three", 3, 2, true), ("two", 2, 1, true)];
/// Pools that do not, but that are also found in practice.
const FRAGILE: [Pool; 4] =
    [("both", 2, 2, true), ("careless", 2, 1, false), ("single", 1, 1, false), ("all", 3, 3, true)];

fn names(pools: &[Pool]) -> Vec<&'static str> {
    pools.iter().map(|(name, ..)| *name).collect()
}

/// A cluster of three nodes, each with its own root directory and its own Ceph daemons.
struct Cluster {
    one: Node,
    others: Vec<tempfile::TempDir>,
    next: u32,
    pools: Vec<&'static str>,
}

impl Cluster {
    fn new(hosts: &str) -> Self {
        let one = Node::on(Lab::own(&["--watch-timeout", "10", "--hosts", hosts]));
        one.write(
            "/etc/pve/.members",
            r#"{"nodename": "pve1", "version": 4, "cluster": {"name": "lab", "version": 2, "nodes": 3, "quorate": 1},
                "nodelist": {"pve1": {"id": 1, "online": 1, "ip": "10.77.0.2"},
                "pve2": {"id": 2, "online": 1, "ip": "10.77.0.3"}, "pve3": {"id": 3, "online": 1, "ip": "10.77.0.4"}}}"#,
        );
        for host in HOSTS {
            std::fs::create_dir_all(one.path(&format!("/etc/pve/nodes/{host}/qemu-server")))
                .unwrap();
        }
        let node = |name: &str| format!("  node {{\n    name: {name}\n    quorum_votes: 1\n  }}\n");
        one.write(COROSYNC, &format!("nodelist {{\n{}}}\n", HOSTS.map(node).concat()));
        symlink(
            format!("{LAB}/../fakes/corosync-quorumtool"),
            one.path("/bin/corosync-quorumtool"),
        )
        .unwrap();
        symlink(format!("{LAB}/../fakes/pvesh"), one.path("/bin/pvesh")).unwrap();
        one.write("/etc/pve/rbd-preflight/x", "");
        std::fs::create_dir_all(one.path("/etc/pve/priv/lock")).unwrap();
        // The boot ID, uptime and systemd state of a running node.
        one.write("/proc/sys/kernel/random/boot_id", "first\n");
        one.write("/proc/uptime", "5000.00 1.00\n");
        one.write("/state", "running\n");
        executable(&one.path("/bin/systemctl"), "#!/bin/sh\ncat \"$RBD_PREFLIGHT_ROOT/state\"\n");
        let others = [(); 2].map(|()| tempfile::tempdir().unwrap()).into();
        let cluster = Self { one, others, next: 100, pools: Vec::new() };
        std::fs::write(cluster.one.path("/base"), [b'x'; 12 << 16]).unwrap();
        cluster.monitors(&[
            json!({ "prefix": "config set", "who": "mgr", "name": "mgr_stats_period",
                "value": "1" }),
            json!({ "prefix": "osd crush rule \
                create-replicated", "name": "anywhere", "root": "default", "type": "osd" }),
            // With `noout`, an OSD that is stopped for a reboot keeps its placement groups.
            json!({ "prefix": "osd set", "key": "noout" }),
        ]);
        cluster
    }

    /// Creates the pools, each with a base image that clones can use as their parent.
    fn pools(&mut self, pools: &[Pool]) {
        let commands = pools.iter().flat_map(|(pool, size, min_size, apart)| {
            let rule = if *apart { "replicated_rule" } else { "anywhere" };
            [
                json!({ "prefix": "osd pool create", "pool": pool, "pg_num": 8, "rule": rule,
                    "size": size }),
                json!({ "prefix": "osd pool set", "pool": pool, "var": "min_size",
                    "val": min_size.to_string() }),
                json!({ "prefix": "osd pool application enable", "pool": pool, "app": "rbd" }),
            ]
        });
        self.monitors(&commands.collect::<Vec<_>>());
        self.pools.extend(names(pools));
        self.settle(&names(pools));
        let base = self.one.path("/base");
        for pool in names(pools) {
            let image = format!("{pool}/base");
            let import =
                ["import", "--no-progress", "--object-size", "64K", "--image-feature", "layering"];
            self.one.lab.rbd(&[&import[..], &[base.to_str().unwrap(), &image]].concat());
            self.one.lab.rbd(&["snap", "create", "--no-progress", &format!("{image}@s")]);
            self.one.storage(pool, &format!("krbd 0; pool {pool}"));
        }
    }

    fn lab(&self, arguments: &[&str]) {
        let (command, rest) = arguments.split_first().unwrap();
        succeed(
            Command::new(format!("{LAB}/ceph"))
                .arg(command)
                .arg(self.one.lab.directory())
                .args(rest),
        );
    }

    /// Sends JSON commands to the monitors over a single connection.
    fn monitors(&self, commands: &[Value]) {
        let mut python = Command::new("/usr/bin/python3");
        python
            .arg(format!("{LAB}/mon_commands.py"))
            .arg("60")
            .env("CEPH_CONF", self.one.lab.conf());
        let mut python = python.stdin(Stdio::piped()).spawn().unwrap();
        let lines: String = commands.iter().map(|command| format!("{command}\n")).collect();
        python.stdin.take().unwrap().write_all(lines.as_bytes()).unwrap();
        assert!(python.wait().unwrap().success());
    }

    /// Waits until every placement group of these pools is in a stable state.
    fn settle(&self, pools: &[&str]) {
        wait_until("the placement groups are settled", HANG, || {
            let stats = self.one.lab.ceph(&["pg", "dump", "pgs_brief", "--format", "json"]);
            let stats: Value = serde_json::from_str(&stats).unwrap();
            let numbers = self.one.lab.ceph(&["osd", "lspools", "--format", "json"]);
            let numbers: Vec<Value> = serde_json::from_str(&numbers).unwrap();
            let of_pool = |id: &str| {
                let pool =
                    numbers.iter().find(|pool| id.starts_with(&format!("{}.", pool["poolnum"])));
                pool.is_some_and(|pool| pools.contains(&pool["poolname"].as_str().unwrap()))
            };
            let moving =
                ["unknown", "peering", "stale", "activating", "creating", "recover", "backfill"];
            let is_moving = |state: &str| moving.iter().any(|word| state.contains(word));
            let groups = stats["pg_stats"].as_array().unwrap().iter();
            let mut of_pools = groups.filter(|group| of_pool(group["pgid"].as_str().unwrap()));
            of_pools.all(|group| !is_moving(group["state"].as_str().unwrap()))
        });
    }

    /// Creates a running guest with a random disk in one of these pools, and returns its VMID and
    /// image.
    fn guest(&mut self, dice: &mut Dice, pools: &[&str]) -> (u32, String) {
        self.next += 1;
        let (vmid, pool, node) = (self.next, dice.one_of(pools), dice.one_of(&HOSTS));
        let image = format!("{pool}/vm-{vmid}-disk-0");
        let features = dice.one_of(&[
            "layering",
            "layering,exclusive-lock",
            "layering,exclusive-lock,object-map,fast-diff",
        ]);
        let most = 1 + dice.below(12);
        let size = format!("{}K", 64 * (1 + dice.below(most)));
        let parent = format!("{}/base@s", dice.one_of(pools));
        let data = dice.one_of(pools);
        let common = ["--object-size", "64K", "--image-feature", features];
        match dice.below(3) {
            0 => self.one.lab.rbd(&[&["create", &image, "--size", &size], &common[..]].concat()),
            1 => self.one.lab.rbd(
                &[&["create", &image, "--size", &size, "--data-pool", data], &common[..]].concat(),
            ),
            _ => {
                let clone = ["clone", "--rbd-default-clone-format", "2", &parent, &image];
                self.one.lab.rbd(&[&clone[..], &common[..]].concat())
            }
        };
        self.running(vmid, node, &format!("memory: 16\nscsi0: {pool}:vm-{vmid}-disk-0,size=1M\n"));
        (vmid, image)
    }

    fn running(&self, vmid: u32, node: &str, config: &str) {
        self.one.write(&format!("/etc/pve/nodes/{node}/qemu-server/{vmid}.conf"), config);
        self.one.write(&format!("/run/qemu-server/{vmid}.pid"), &format!("{vmid}\n"));
        self.one.write(&format!("/proc/{vmid}/cmdline"), &format!("/usr/bin/kvm\0-id\0{vmid}\0"));
    }

    /// Sets whether corosync sees the node as online.
    fn online(&self, node: &str, online: bool) {
        let members = std::fs::read_to_string(self.one.path("/etc/pve/.members")).unwrap();
        let (before, after) = members.split_once(&format!("\"{node}\": {{")).unwrap();
        let (from, to) = (
            format!("\"online\": {}", u8::from(!online)),
            format!("\"online\": {}", u8::from(online)),
        );
        // Replace the file atomically, because another node may be reading it.
        let new = self.one.path("/etc/pve/.members.new");
        std::fs::write(&new, format!("{before}\"{node}\": {{{}", after.replacen(&from, &to, 1)))
            .unwrap();
        std::fs::rename(new, self.one.path("/etc/pve/.members")).unwrap();
    }

    /// Returns the node's root directory.
    fn root(&self, host: &str) -> PathBuf {
        match HOSTS[1..].iter().position(|other| *other == host) {
            Some(other) => self.others[other].path().to_owned(),
            None => self.one.path("/"),
        }
    }

    /// Writes a file on this node only.
    fn write_on(&self, host: &str, file: &str, text: &str) {
        std::fs::write(self.root(host).join(file), text).unwrap();
    }

    /// Returns a command that runs the real binary on this node.
    fn on<const N: usize>(&self, host: &str, arguments: [&str; N]) -> Command {
        let (mut command, root) = (self.one.command(arguments), self.root(host));
        let path = format!("{}:{}", root.join("bin").display(), std::env::var("PATH").unwrap());
        command.env("RBD_PREFLIGHT_ROOT", root).env("PATH", path);
        command
    }

    /// Reboots a node as systemd does: its guests shut down first.
    fn reboot(&self, host: &str) {
        self.write_on(host, "state", "stopping\n");
        std::thread::sleep(Duration::from_secs(3));
        self.lab(&["host-down", host, "osd"]);
        self.lab(&["host-down", host, "mon"]);
        self.online(host, false);
        std::thread::sleep(Duration::from_secs(5));
        let id = std::fs::read_to_string("/proc/sys/kernel/random/uuid").unwrap();
        self.write_on(host, "proc/sys/kernel/random/boot_id", &id);
        self.write_on(host, "proc/uptime", "5.00 1.00\n");
        self.write_on(host, "state", "running\n");
        self.lab(&["host-up", host]);
        self.online(host, true);
    }

    /// Copies pve1's files to the other nodes, and makes each node answer over ssh. All nodes share
    /// one /etc/pve.
    fn sync(&self) {
        let shared = self.one.path("/etc/pve");
        for name in HOSTS {
            let root = self.root(name);
            if name != HOSTS[0] {
                std::fs::remove_dir_all(&root).unwrap();
                succeed(Command::new("cp").arg("-aT").arg(self.one.path("/")).arg(&root));
                let own = root.join("etc/pve");
                std::fs::remove_dir_all(&own).unwrap();
                std::fs::create_dir(&own).unwrap();
                for entry in std::fs::read_dir(&shared).unwrap().map(Result::unwrap) {
                    if entry.file_name() != "local" {
                        symlink(entry.path(), own.join(entry.file_name())).unwrap();
                    }
                }
                symlink(format!("nodes/{name}"), own.join("local")).unwrap();
            }
            let root = root.display();
            let script = format!(
                "#!/bin/sh\nshift\nPATH='{root}/bin':$PATH RBD_PREFLIGHT_ROOT='{root}' exec \
                    '{BINARY}' \"$@\"\n"
            );
            executable(&self.one.path("/peers").join(name), &script);
        }
    }

    /// Runs `leave --json` for this host, and validates the report against the schema.
    fn leave(&self, host: &str) -> Said {
        let ran = Ran::of(self.one.command(["leave", host, "--json"]));
        let said: Value =
            serde_json::from_str(&ran.stdout).unwrap_or_else(|error| panic!("{error}: {ran:?}"));
        assert_eq!(faults("docs/report.schema.json", "leave", &said), "", "{said:#}");
        let reasons = said["reasons"].as_array().unwrap().iter();
        let frozen = reasons.filter(|reason| reason["code"] == "disks-freeze");
        let frozen =
            frozen.map(|reason| u32::try_from(reason["guest"]["vmid"].as_u64().unwrap()).unwrap());
        (said.clone(), ran.code, frozen.collect())
    }
}

/// The JSON report of `leave`, its exit code, and the guests that it expects to freeze.
type Said = (Value, i32, BTreeSet<u32>);

/// Returns the codes of the reasons in the report.
fn reasons((said, ..): &Said) -> Vec<&str> {
    said["reasons"]
        .as_array()
        .unwrap()
        .iter()
        .map(|reason| reason["code"].as_str().unwrap())
        .collect()
}

/// A process that writes to an image continuously.
struct Writing {
    child: Child,
    ask: ChildStdin,
    answer: BufReader<ChildStdout>,
}

impl Writing {
    fn begin(lab: &Lab, image: &str) -> Self {
        let mut python = Command::new("/usr/bin/python3");
        python.arg(format!("{LAB}/longest_write.py")).args([&lab.conf(), image]);
        let mut child = python.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let (ask, answer) =
            (child.stdin.take().unwrap(), BufReader::new(child.stdout.take().unwrap()));
        let mut writing = Self { child, ask, answer };
        writing.read();
        writing
    }

    fn read(&mut self) -> String {
        let mut line = String::new();
        assert!(self.answer.read_line(&mut line).unwrap() > 0, "the writer died");
        line
    }

    /// Returns the duration of the slowest write since the previous call.
    fn longest(&mut self) -> Duration {
        writeln!(self.ask).unwrap();
        Duration::from_secs_f64(self.read().trim().parse().unwrap())
    }
}

impl Drop for Writing {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// A process that stands in for the guests and keeps their images open.
struct Guests {
    child: Child,
    ask: ChildStdin,
    answer: BufReader<ChildStdout>,
    all: Vec<(u32, String)>,
}

impl Guests {
    fn open(lab: &Lab, all: Vec<(u32, String)>) -> Self {
        let mut python = Command::new("/usr/bin/python3");
        python
            .arg(format!("{LAB}/guests.py"))
            .arg(lab.conf())
            .args(all.iter().map(|(_, image)| image));
        let mut child = python.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let (ask, answer) =
            (child.stdin.take().unwrap(), BufReader::new(child.stdout.take().unwrap()));
        let mut guests = Self { child, ask, answer, all };
        assert_eq!(guests.read(), BTreeSet::new());
        guests
    }

    fn read(&mut self) -> BTreeSet<u32> {
        let mut line = String::new();
        assert!(self.answer.read_line(&mut line).unwrap() > 0, "the guests' program died");
        let waits = |image: &str| self.all.iter().find(|(_, own)| own == image).unwrap().0;
        line.split_whitespace().map(waits).collect()
    }

    /// Returns the guests that are blocked on I/O. If `word` is `write`, they first write all over
    /// their disks.
    fn waiting(&mut self, word: &str) -> BTreeSet<u32> {
        writeln!(self.ask, "{word}").unwrap();
        self.read()
    }
}

impl Drop for Guests {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Creates ten guests with disks in these pools, and opens the disks.
fn guests(cluster: &mut Cluster, dice: &mut Dice, pools: &[&str]) -> Guests {
    let guests = (0..10).map(|_| cluster.guest(dice, pools)).collect();
    cluster.sync();
    Guests::open(&cluster.one.lab, guests)
}

/// Takes a host down, and asserts that exactly the guests that `leave` predicted freeze.
fn assert_named_freeze(cluster: &Cluster, guests: &mut Guests, host: &str, context: &str) {
    let (said, code, named) = cluster.leave(host);
    let title = format!("{host} leaves, {context}");
    let context = format!("{title}: {said:#}\n{:?}", guests.all);
    let yes = said["reasons"] == json!([]);
    assert_eq!((code, &said["may_go_down"]), (if yes { 0 } else { 3 }, &json!(yes)), "{context}");
    // An OSD that shuts down notifies the monitors, which takes a moment. If they lose their
    // quorum, that notification comes too late, so stop the monitors first in that case.
    let majority_lost = said["reasons"][0]["code"] == "monitors-without-majority";
    let order = if majority_lost { ["mon", "osd"] } else { ["osd", "mon"] };
    order.iter().for_each(|kind| cluster.lab(&["host-down", host, kind]));
    guests.waiting("write");
    let what = format!("the guests that were not named write on; {context}");
    wait_until(&what, HANG, || guests.waiting("").is_subset(&named));
    std::thread::sleep(Duration::from_secs(3));
    assert_eq!(guests.waiting(""), named, "who was named does not write; {context}");
    eprintln!("{title}: {} of {} froze", named.len(), guests.all.len());
}

/// Brings the hosts back up, waits for all blocked writes to complete, and removes the guests.
fn recover(cluster: &Cluster, mut guests: Guests, hosts: &[&str]) {
    for host in hosts {
        cluster.lab(&["host-up", host]);
    }
    wait_until("all write again", HANG, || guests.waiting("").is_empty());
    for (vmid, _) in &guests.all {
        for node in HOSTS {
            let _ = std::fs::remove_file(
                cluster.one.path(&format!("/etc/pve/nodes/{node}/qemu-server/{vmid}.conf")),
            );
        }
    }
    drop(guests);
    cluster.settle(&cluster.pools);
}

/// Follows the three steps of docs/reboot-a-node.md: `leave` says yes, then no while another node
/// is down, then yes again.
#[test]
fn exactly_the_guests_freeze_that_are_named() {
    let mut cluster = Cluster::new("pve1=mon,osd pve2=mon,osd,osd pve3=mon,osd");
    let mut dice = Dice(0x9e37_79b9);
    cluster.pools(&SOUND[..1]);
    for (vmid, name, node) in [(101, "web", "pve1"), (102, "mail", "pve1"), (103, "db", "pve3")] {
        let image = format!("three/vm-{vmid}-disk-0");
        cluster.one.image(&image, DEFAULT);
        cluster.running(
            vmid,
            node,
            &format!("name: {name}\nmemory: 16\nscsi0: three:vm-{vmid}-disk-0,size=8M\n"),
        );
    }
    cluster.sync();
    let known = [101, 102, 103].map(|vmid| (vmid, format!("three/vm-{vmid}-disk-0")));
    let mut running = Guests::open(&cluster.one.lab, known.into());
    let yes = cluster.one.run(["leave", "pve2"]);
    assert_eq!(yes.code, 0, "{yes:?}");
    assert_shown(
        &["docs/reboot-a-node.md"],
        &format!("# rbd-preflight leave pve2\n{}", yes.stdout),
    );
    let refused = || {
        cluster.online("pve2", false);
        let no = cluster.one.run(["leave", "pve3"]);
        assert_eq!(no.code, 3, "{no:?}");
        assert_shown(
            &["docs/reboot-a-node.md"],
            &format!("# rbd-preflight leave pve3\n{}", no.stdout),
        );
        no
    };
    // Ceph has not noticed yet that pve2 is down.
    refused();
    cluster.online("pve2", true);
    assert_named_freeze(&cluster, &mut running, "pve2", "all is well but for `noout`");
    let no = refused();
    let mut wait = cluster.one.command(["leave", "pve3", "--wait", "--deadline", "300"]);
    let mut wait = wait.stdout(Stdio::piped()).spawn().unwrap();
    let mut told = BufReader::new(wait.stdout.take().unwrap()).lines().map(Result::unwrap);
    assert_eq!(told.next().as_deref(), no.stdout.lines().next());
    cluster.online("pve2", true);
    recover(&cluster, running, &["pve2"]);
    let last = told.filter(|line| line.starts_with("pve3 may")).last();
    assert_eq!(last.as_deref(), Some("pve3 may go down now"));
    assert!(wait.wait().unwrap().success());
    assert_eq!(Ran::of(cluster.on("pve3", ["leave", "--cancel"])).code, 0);

    cluster.pools(&[&SOUND[1..], &FRAGILE[..]].concat());
    let all = cluster.pools.clone();
    let mut running = guests(&mut cluster, &mut dice, &all);
    assert_named_freeze(&cluster, &mut running, "pve1", "some pools need each host");
}

/// Ceph has not noticed yet that pve2's OSDs are gone. The monitors are all on pve1.
#[test]
fn a_node_that_has_just_gone_down_keeps_the_next_one_up() {
    let mut cluster = Cluster::new("pve1=mon,osd pve2=osd pve3=osd");
    cluster.pools(&SOUND[..1]);
    cluster.one.image("three/vm-101-disk-0", DEFAULT);
    cluster.running(101, "pve3", "memory: 16\nscsi0: three:vm-101-disk-0,size=8M\n");
    cluster.sync();
    assert_eq!(cluster.leave("pve3").1, 0);
    cluster.online("pve2", false);
    let (said, code, named) = cluster.leave("pve3");
    assert_eq!((code, named), (3, [101].into()), "{said:#}");
}

/// Returns three nodes, with a guest running on pve1 whose pool tolerates the loss of one node.
fn three_nodes(hosts: &str) -> Cluster {
    let mut cluster = Cluster::new(hosts);
    cluster.pools(&SOUND[..1]);
    cluster.one.image("three/vm-101-disk-0", DEFAULT);
    cluster.running(101, "pve1", "memory: 16\nscsi0: three:vm-101-disk-0,size=8M\n");
    cluster.sync();
    cluster
}

/// The node that was cleared to go down is still up, because it is shutting down its guests.
#[test]
fn a_yes_that_is_acted_on_holds_the_other_nodes_back() {
    let cluster = three_nodes("pve1=mon,osd pve2=mon,osd pve3=mon,osd");
    let answer = |host| cluster.leave(host).1;
    assert_eq!(HOSTS.map(answer), [0; 3], "who only asks blocks nobody");
    let promise = || {
        let ran = Ran::of(cluster.on("pve2", ["leave", "--wait", "--deadline", "300"]));
        assert_eq!((ran.code, ran.stdout.as_str()), (0, "pve2 may go down now\n"), "{ran:?}");
    };
    promise();
    let (said, code, named) = cluster.leave("pve3");
    assert_eq!((code, named), (3, [101].into()), "{said:#}");
    assert_eq!(
        (&said["away"][0]["node"], &said["away"][0]["why"]),
        (&json!("pve2"), &json!("promised"))
    );
    assert_eq!(answer("pve2"), 0, "its own promise is nothing against it");

    let cancelled = Ran::of(cluster.on("pve2", ["leave", "--cancel"]));
    assert_eq!((cancelled.code, answer("pve3")), (0, 0), "{cancelled:?}");

    // The reservation allows a quarter of an hour to begin the shutdown, and then lasts until it
    // ends.
    promise();
    cluster.write_on("pve2", "proc/uptime", "5900.00 1.00\n");
    cluster.write_on("pve2", "state", "stopping\n");
    assert_eq!(answer("pve3"), 3);
    assert_eq!(Ran::of(cluster.on("pve2", ["leave", "--cancel"])).code, 4, "it is going down");
    cluster.write_on("pve2", "state", "running\n");
    assert_eq!(answer("pve3"), 0);
    // A node that is shutting down counts as down even without a reservation.
    Ran::of(cluster.on("pve2", ["leave", "--cancel"]));
    cluster.write_on("pve2", "state", "stopping\n");
    assert_eq!(answer("pve3"), 3);
    cluster.write_on("pve2", "state", "running\n");

    promise();
    cluster.write_on("pve2", "proc/sys/kernel/random/boot_id", "second\n");
    assert_eq!(answer("pve3"), 0, "it has rebooted");

    // `leave` does not say yes if it cannot share the reservation with the other nodes.
    let members = std::fs::read_to_string(cluster.one.path("/etc/pve/.members")).unwrap();
    cluster.one.write("/etc/pve/.members", &members.replace("\"quorate\": 1", "\"quorate\": 0"));
    assert_eq!(answer("pve3"), 1, "without quorum this node may not know what was promised");
    cluster.one.write("/etc/pve/.members", &members);
    std::fs::remove_dir_all(cluster.one.path("/etc/pve/priv/lock")).unwrap();
    cluster.one.write("/etc/pve/priv/lock", "");
    let mut wait = cluster.on("pve3", ["leave", "--wait", "--deadline", "300"]);
    let mut wait = wait.stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(wait.stdout.take().unwrap()).lines().map(Result::unwrap);
    assert!(lines.any(|line| line.starts_with("not known: the other nodes cannot be told: ")));
    assert_eq!(wait.try_wait().unwrap(), None, "it looks again");
    wait.kill().unwrap();
    wait.wait().unwrap();
}

/// Its daemons may be needed, and a reservation needs the ID of its boot.
#[test]
fn a_node_whose_answer_is_incomplete_gets_no_yes() {
    let cluster = three_nodes("pve1=mon,osd pve2=mon,osd pve3=mon,osd");
    assert_eq!(cluster.leave("pve2").1, 0);
    let peer = cluster.one.path("/peers/pve2");
    let complete = cluster.one.path("/peers/pve2-complete");
    std::fs::rename(&peer, &complete).unwrap();
    for (lacking, question) in [
        ("boot=None, ceph_daemons=None", "which Ceph daemons run on it"),
        ("boot=None", "when it has booted"),
    ] {
        let edit =
            format!("import json, sys; print(json.dumps(json.load(sys.stdin) | dict({lacking})))");
        let script = format!("#!/bin/sh\n'{}' \"$@\" | python3 -c '{edit}'\n", complete.display());
        executable(&peer, &script);
        let mut wait = cluster.on("pve1", ["leave", "pve2", "--wait", "--deadline", "300"]);
        let mut wait = wait.env("COLUMNS", "200").stdout(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(wait.stdout.take().unwrap()).lines().map(Result::unwrap);
        assert!(lines.any(|line| line.starts_with("not known: ") && line.contains(question)));
        assert_eq!(wait.try_wait().unwrap(), None, "it looks again");
        wait.kill().unwrap();
        wait.wait().unwrap();
        assert!(!cluster.one.path("/etc/pve/rbd-preflight/leaving/pve2").exists());
    }
}

#[test]
fn a_node_is_needed_for_more_than_the_ceph_of_proxmox_ve() {
    let mut cluster = three_nodes("pve1=mon,osd,mds pve2=mon,osd,mds pve3=mon,osd");
    // A fourth node without Ceph is offline, so only two of four votes would be left.
    let members = std::fs::read_to_string(cluster.one.path("/etc/pve/.members")).unwrap();
    let offline = r#""nodelist": {"pve4": {"id": 4, "online": 0, "ip": "10.77.0.5"},"#;
    cluster.one.write("/etc/pve/.members", &members.replace("\"nodelist\": {", offline));
    let said = cluster.leave("pve2");
    assert_eq!((said.1, reasons(&said)), (3, vec!["quorum-lost"]), "{:#}", said.0);
    cluster.one.write("/etc/pve/.members", &members);
    assert_eq!(cluster.leave("pve2").1, 0);

    // CephFS has a metadata server on pve1 and one on pve2.
    cluster.monitors(&[
        json!({ "prefix": "osd pool create", "pool": "files", "pg_num": 8 }),
        json!({ "prefix": "osd pool create", "pool": "names", "pg_num": 8 }),
        json!({ "prefix": "fs new", "fs_name": "shared", "metadata": "names", "data": "files" }),
    ]);
    let servers = |states: &str| {
        wait_until(states, HANG, || cluster.one.lab.ceph(&["mds", "stat"]).contains(states));
    };
    servers("up:active} 1 up:standby");
    cluster.settle(&["files", "names"]);
    assert_eq!(cluster.leave("pve2").1, 0);
    cluster.lab(&["host-down", "pve1", "mds"]);
    servers("=b=up:active}");
    wait_until("the file system is whole", HANG, || {
        !cluster.one.lab.ceph(&["mds", "stat"]).contains("standby")
    });
    let said = cluster.leave("pve2");
    assert_eq!((said.1, reasons(&said)), (3, vec!["no-metadata-server"]), "{:#}", said.0);
    cluster.lab(&["host-up", "pve1", "mds"]);
    servers("up:active} 1 up:standby");

    // The same daemons, but as an external cluster that Proxmox VE does not manage.
    cluster.pools(&FRAGILE[..1]);
    cluster.one.lab.rbd(&["create", "both/vm-102-disk-0", "--size", "8M", "--object-size", "64K"]);
    cluster.running(102, "pve1", "memory: 16\nscsi0: far:vm-102-disk-0,size=8M\n");
    let settings = std::fs::read_to_string(cluster.one.lab.directory().join("env")).unwrap();
    let monitor = settings.split("MONHOST='").nth(1).unwrap().split('\'').next().unwrap();
    cluster.one.storage("far", &format!("krbd 0; monhost {monitor}; pool both"));
    std::fs::remove_file(cluster.one.path("/etc/pve/ceph.conf")).unwrap();
    cluster.sync();
    let said = cluster.leave("pve2");
    assert_eq!((said.1, &said.2), (3, &[102].into()), "{:#}", said.0);
}

/// Each node runs an updater that calls `leave --wait && reboot`.
#[test]
fn nodes_that_would_reboot_at_once_go_one_after_another() {
    let cluster = three_nodes("pve1=mon,osd pve2=mon,osd pve3=mon,osd");
    let mut writing = Writing::begin(&cluster.one.lab, "three/vm-101-disk-0");
    let settle = || {
        wait_until("all daemons are back", HANG, || {
            let status: Value =
                serde_json::from_str(&cluster.one.lab.ceph(&["status", "--format", "json"]))
                    .unwrap();
            status["quorum"].as_array().unwrap().len() == 3 && status["osdmap"]["num_up_osds"] == 3
        });
        cluster.settle(&cluster.pools);
    };
    writing.longest();
    let alone = HOSTS.map(|host| {
        cluster.reboot(host);
        settle();
        writing.longest()
    });
    let update = &|host| {
        let ran = Ran::of(cluster.on(host, ["leave", "--wait", "--deadline", "900"]));
        assert_eq!(ran.code, 0, "{ran:?}");
        let begun = Instant::now();
        cluster.reboot(host);
        (begun, Instant::now(), host)
    };
    let mut turns = std::thread::scope(|scope| {
        let updaters = HOSTS.map(|host| scope.spawn(move || update(host)));
        updaters.map(|updater| updater.join().unwrap())
    });
    settle();
    let together = writing.longest();
    eprintln!(
        "the longest write took {alone:?} as one node rebooted, {together:?} as all wanted to"
    );
    turns.sort();
    assert!(
        turns.windows(2).all(|pair| pair[0].1 <= pair[1].0),
        "two were away at once: {turns:?}"
    );
    let alone = alone.into_iter().max().unwrap();
    assert!(together <= 2 * alone.max(ROOM), "{together:?}, and {alone:?} as one node rebooted");
}

/// A stretch cluster: two data centres, whose pools need an OSD in each
/// (`peering_crush_bucket_count`), and a tiebreaker monitor elsewhere. Ceph only counts replicas,
/// so `osd ok-to-stop` says yes.
#[test]
#[ignore = "nightly: tests/run slow"]
fn a_stretched_cluster_does_without_a_site_only_if_all_of_it_is_down() {
    // The last monitor of pve3 belongs to the eastern site, and stays up.
    let mut cluster = Cluster::new("pve1=mon,osd,osd pve2=mon,osd,osd pve3=mon,mon,mon");
    let sites = r#"set -e
        for site in east west; do
            ceph osd crush add-bucket $site datacenter
            ceph osd crush move $site root=default
        done
        ceph osd crush move pve1 datacenter=east
        ceph osd crush move pve2 datacenter=west
        ceph osd getcrushmap -o "$LAB/crush"
        crushtool -d "$LAB/crush" -o "$LAB/crush.txt"
        sizes=$(grep -m 1 -A 1 min_size "$LAB/crush.txt" || true)
        sed -i '/^# end/d' "$LAB/crush.txt"
        leaves='step chooseleaf firstn 2 type osd'
        printf '%s\n' 'rule sites {' 'id 7' 'type replicated' "$sizes" 'step take east' "$leaves" \
            'step emit' 'step take west' "$leaves" 'step emit' '}' >>"$LAB/crush.txt"
        crushtool -c "$LAB/crush.txt" -o "$LAB/crush"
        ceph osd setcrushmap -i "$LAB/crush"
        ceph mon set election_strategy connectivity
        for at in a=east b=west c=arbiter d=west e=east; do
            ceph mon set_location ${at%=*} datacenter=${at#*=}
        done
        ceph mon enable_stretch_mode c sites datacenter"#;
    cluster.lab(&["exec", "bash", "-c", sites]);
    cluster.pools(&[("sites", 4, 2, true)]);
    cluster.one.image("sites/vm-101-disk-0", DEFAULT);
    cluster.running(101, "pve3", "memory: 16\nscsi0: sites:vm-101-disk-0,size=8M\n");
    cluster.sync();
    let mut running = Guests::open(&cluster.one.lab, vec![(101, "sites/vm-101-disk-0".to_owned())]);
    assert_eq!(cluster.leave("pve1").2, [101].into());
    assert_named_freeze(&cluster, &mut running, "pve1", "a monitor of its site stays");
    recover(&cluster, running, &["pve1"]);
}

/// Run by hand: RBD_PREFLIGHT_LEAVE_LAYOUTS sets the number of random clusters.
#[test]
fn exactly_the_guests_freeze_that_are_named_whatever_the_layout() {
    let layouts =
        std::env::var("RBD_PREFLIGHT_LEAVE_LAYOUTS").map_or(0, |number| number.parse().unwrap());
    let seed =
        std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap().as_secs();
    let mut dice = Dice(seed);
    for layout in 0..layouts {
        let daemons = ["mon,osd", "mon,osd", "mon,osd,osd", "osd,osd", "mon,mon,osd"];
        let hosts = HOSTS.map(|host| format!("{host}={}", dice.one_of(&daemons))).join(" ");
        if !hosts.contains("mon") {
            continue;
        }
        eprintln!("layout {layout}: {hosts}");
        let mut cluster = Cluster::new(&hosts);
        cluster.pools(&[&SOUND[..], &FRAGILE[..]].concat());
        for _ in 0..4 {
            let host = dice.below(3);
            let (host, other) = (HOSTS[host], HOSTS[(host + 1 + dice.below(2)) % 3]);
            let pools = cluster.pools.clone();
            match dice.below(3) {
                0 => {
                    let mut running = guests(&mut cluster, &mut dice, &pools);
                    assert_named_freeze(&cluster, &mut running, host, "all is well");
                    recover(&cluster, running, &[host]);
                }
                fault => {
                    let mut running = guests(&mut cluster, &mut dice, &names(&SOUND));
                    // Stopping the host's monitors too could cost the quorum, and then Ceph would
                    // not answer at all.
                    let whole = fault == 2
                        && hosts.matches("mon").count() == 3
                        && !hosts.contains("mon,mon");
                    let kinds = if whole {
                        &["host-down", other][..]
                    } else {
                        &["host-down", other, "osd"]
                    };
                    cluster.lab(kinds);
                    cluster.settle(&names(&SOUND));
                    assert_named_freeze(&cluster, &mut running, host, &format!("{kinds:?}"));
                    recover(&cluster, running, &[host, other]);
                }
            }
        }
    }
}
