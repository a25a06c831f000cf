//! Runs the watcher under disturbances: a guest is fenced and rescued, clients of clones die,
//! daemons hang or restart, and the watcher's own client is blocklisted. The watcher must neither
//! exit nor leak resources.

use super::rescue::Guest;
use super::watch::{Size, Watcher, runs};
use crate::common::guest::USUAL;
use crate::common::node::{DEFAULT, Node, new_vmid};
use crate::common::{Lab, Writer, wait_until};
use serde_json::Value;
use std::collections::BTreeSet;
use std::thread::sleep;
use std::time::{Duration, Instant};

/// How long anything may take on a machine that is slow and busy.
const SOON: Duration = Duration::from_mins(5);
/// How often a long run samples the watcher's resource usage.
const EACH: Duration = Duration::from_mins(1);
/// Makes glibc overwrite freed memory at once, so that a use after free cannot work by luck.
const OVERWRITE: (&str, &str) =
    ("GLIBC_TUNABLES", "glibc.malloc.tcache_count=0:glibc.malloc.perturb=90");
/// As in the watcher's unit.
const ARENAS: (&str, &str) = ("MALLOC_ARENA_MAX", "2");

#[derive(Debug, Clone, Copy)]
enum Disturbance {
    /// All clients of a guest are fenced, and the guest is rescued.
    Rescue,
    /// A clone's client is fenced and killed, and a new client takes its place.
    Clone,
    /// These daemons are paused for this many seconds.
    Silent(&'static str, u64),
    MonitorRestarts,
    /// The watcher's own clients are fenced.
    Own,
}

use Disturbance::{Clone as CloneDies, MonitorRestarts, Own, Rescue, Silent};

/// A short run only gets through the first few.
const ALL: [Disturbance; 16] = [
    Rescue,
    Silent("mon", 2),
    CloneDies,
    Own,
    Rescue,
    Silent("osd", 3),
    CloneDies,
    Silent("all", 4),
    Rescue,
    MonitorRestarts,
    CloneDies,
    Silent("mon", 15),
    Rescue,
    Silent("osd", 25),
    Own,
    Silent("all", 40),
];

/// One running guest, and other guests whose disks are clones of one template.
struct Cluster {
    guest: Guest,
    clones: Vec<(String, Option<Writer>)>,
}

impl Cluster {
    fn start(clones: usize) -> Self {
        let node = Node::on(Lab::own(&["--watch-timeout", "10"]));
        // Makes the watcher give up on a hung cluster quickly and reconnect.
        node.write("/etc/rbd-preflight/config.yaml", "connect_timeout: 4\n");
        let template = format!("rbd/base-{}-disk-0", new_vmid());
        node.image(&template, DEFAULT);
        node.lab.rbd(&["snap", "create", &format!("{template}@__base__")]);
        let clone = |_| {
            let vmid = new_vmid();
            let image = format!("rbd/vm-{vmid}-disk-0");
            let snapshot = format!("{template}@__base__");
            node.lab.rbd(&["clone", "--rbd-default-clone-format", "2", &snapshot, &image]);
            node.vm(vmid, &format!("scsi0: ceph-librbd:vm-{vmid}-disk-0,size=8M\n"));
            runs(&node, vmid);
            let writer = node.lab.writer(&image);
            (image, Some(writer))
        };
        let clones = (0..clones).map(clone).collect();
        node.write("/dev/kmsg", "");
        Self { guest: Guest::start_on(node, "ceph-librbd", 2, USUAL), clones }
    }

    fn lab(&self) -> &Lab {
        &self.guest.node.lab
    }

    /// Returns the addresses of the monitor's clients, including the watcher's.
    fn clients(&self) -> BTreeSet<String> {
        let mut said = Vec::new();
        wait_until("the monitor to say who is connected", SOON, || {
            let ran =
                self.lab().command("ceph").args(["tell", "mon.a", "sessions"]).output().unwrap();
            said = ran.stdout;
            ran.status.success()
        });
        let sessions: Value = serde_json::from_slice(&said).unwrap();
        let clients =
            sessions.as_array().unwrap().iter().filter(|session| session["con_type"] == "client");
        let address = |session: &Value| {
            let address = &session["socket_addr"];
            format!("{}/{}", address["addr"].as_str().unwrap(), address["nonce"])
        };
        clients.map(address).collect()
    }

    fn disturb(&mut self, how: Disturbance, turn: usize) {
        match how {
            Rescue => {
                self.guest.fence_until_paused();
                wait_until("the guest to be rescued", SOON, || {
                    let ran = self.guest.rescue();
                    // If the test fails, this shows why the rescue was refused.
                    print!("{}", ran.stderr);
                    ran.code == 0
                });
            }
            CloneDies => {
                let place = turn % self.clones.len();
                let image = self.clones[place].0.clone();
                self.guest.fence_images(&[&image]);
                self.clones[place].1.take().unwrap().kill();
                self.clones[place].1 = Some(self.lab().writer(&image));
            }
            Silent(daemons, seconds) => {
                self.lab().pause(daemons);
                sleep(Duration::from_secs(seconds));
                self.lab().resume(daemons);
                // This returns once all daemons are back.
                self.lab().rbd(&["ls", "rbd"]);
            }
            MonitorRestarts => self.lab().restart_monitor(),
            Own => {
                let images = self.guest.images.iter().chain([&self.guest.efi]);
                let images = images.chain(self.clones.iter().map(|(image, _)| image));
                let used: BTreeSet<String> = images
                    .flat_map(|image| super::watch::watchers(&self.guest.node, image))
                    .collect();
                for address in self.clients().difference(&used) {
                    self.lab().ceph(&["osd", "blocklist", "add", address, "60"]);
                }
            }
        }
    }
}

impl Drop for Cluster {
    /// If one of the test's own commands fails with error 108, this shows which fence has hit it.
    fn drop(&mut self) {
        if std::thread::panicking() {
            let listed = self.lab().limited("ceph", &["osd", "blocklist", "ls"]).output();
            let blocklist = listed.map_or_default(|listed| listed.stdout);
            println!("the blocklist:\n{}", String::from_utf8_lossy(&blocklist));
        }
    }
}

/// Disturbs the watchers for `time`, and returns each one's name and resource usage samples.
fn disturb_for(time: Duration, clones: usize) -> Vec<(&'static str, Vec<Size>)> {
    let mut cluster = Cluster::start(clones);
    let watch =
        |variables: &[(&str, &str)]| Watcher::in_env(&cluster.guest.node, "1", &[], variables);
    let watchers = [
        ("as its unit", watch(&[ARENAS])),
        ("freed memory overwritten", watch(&[ARENAS, OVERWRITE])),
    ];
    let mut sizes: Vec<_> = watchers.iter().map(|(name, _)| (*name, Vec::new())).collect();
    let begun = Instant::now();
    let mut next = begun;
    for (turn, how) in ALL.iter().cycle().enumerate() {
        let elapsed = begun.elapsed();
        if elapsed >= time {
            break;
        }
        let now = Instant::now();
        cluster.disturb(*how, turn);
        println!("{} s: {how:?} took {:.1} s", elapsed.as_secs(), now.elapsed().as_secs_f32());
        // Vary the delay, so that the next disturbance hits different stages of the watcher's
        // reaction.
        sleep(Duration::from_millis(turn as u64 * 700 % 3000));
        for (name, watcher) in &watchers {
            assert!(
                watcher.lives(),
                "{name}: ended after {how:?}, turn {turn}: {}",
                watcher.complaints()
            );
        }
        if next <= Instant::now() {
            next = Instant::now() + EACH;
            for ((name, watcher), (_, sizes)) in watchers.iter().zip(&mut sizes) {
                let size = watcher.size();
                println!("{} s: {name}: {size:?}", elapsed.as_secs());
                sizes.push(size);
            }
        }
    }
    for ((_, watcher), (_, sizes)) in watchers.iter().zip(&mut sizes) {
        // The watcher must also still be running its checks.
        watcher.looks(2);
        sizes.push(watcher.size());
    }
    watchers.into_iter().for_each(|(_, watcher)| watcher.end());
    sizes
}

#[test]
fn the_watcher_lives_through_fences_rescues_and_silence() {
    disturb_for(Duration::from_secs(8), 2);
}

/// Runs for two hours, or for `RBD_PREFLIGHT_WATCH_SECONDS`. Use `--nocapture`.
#[test]
#[ignore = "nightly: tests/run slow"]
fn the_watcher_lives_through_hours_of_it_and_does_not_grow() {
    let seconds = std::env::var("RBD_PREFLIGHT_WATCH_SECONDS").map_or(7200, |n| n.parse().unwrap());
    for (name, sizes) in disturb_for(Duration::from_secs(seconds), 6) {
        // Caches fill during the first tenth of the run.
        let tenth = sizes.len() / 10 + 1;
        let largest =
            |sizes: &[Size]| sizes.iter().fold(Size::default(), |one, other| one.max(other));
        let (early, late) = (largest(&sizes[..tenth * 2]), largest(&sizes[sizes.len() - tenth..]));
        println!("{name}: {early:?} became {late:?}");
        assert!(late.kibibytes < early.kibibytes + (16 << 10), "{name}: {early:?} became {late:?}");
        assert!(late.threads < early.threads + 16, "{name}: {early:?} became {late:?}");
        assert!(late.descriptors < early.descriptors + 16, "{name}: {early:?} became {late:?}");
    }
}
