//! The hosts while a round is played: events act on them from their own threads, and one thread
//! keeps them as they have to be.

use crate::advice;
use crate::ceph;
use crate::cluster::Cluster;
use crate::condition::{Condition, Trouble, later, troubles};
use crate::events::{Daemon, Event, On};
use crate::host::must;
use crate::layout::{HOSTS, address, here, scaled};
use crate::log::{now, say};
use crate::manager::Manager;
use crate::pve::config;
use serde_json::Value;
use std::os::unix::process::ExitStatusExt as _;
use std::process::{Output, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

#[derive(Debug)]
pub struct State {
    pub cluster: Cluster,
    pub conditions: [Condition; 3],
    pub manager: Manager,
}

/// A node was told that it may go down, and went.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Promise {
    pub host: usize,
    pub from: Duration,
    /// When all was as before.
    pub to: Duration,
    /// The guests that were shut down with it.
    pub stopped: Vec<u32>,
}

#[derive(Debug)]
pub struct Stage {
    state: Mutex<State>,
    pub with_tool: bool,
    over: AtomicBool,
    pub promises: Mutex<Vec<Promise>>,
    /// What the driver itself has put on the blocklist.
    pub fenced: Mutex<Vec<String>>,
    /// When hosts lost their power, and their addresses.
    pub cuts: Mutex<Vec<(Duration, String)>>,
    /// Our own programs that ended by a fault of theirs.
    pub crashed: Mutex<Vec<String>>,
    /// What the hosts' programs said, with when: for the report of a failure.
    pub said: Mutex<Vec<String>>,
}

/// A command of ours that nobody kills has to end within so many seconds.
const NO_END: f32 = 300.0;

/// What a command did on a host; `None` if the host was down, or went down.
pub type Ran = Option<Output>;

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Stage {
    pub fn new(cluster: Cluster, spare_off: bool, with_tool: bool) -> Self {
        let state =
            State { cluster, conditions: Default::default(), manager: Manager::new(spare_off) };
        Self {
            state: Mutex::new(state),
            with_tool,
            over: AtomicBool::new(false),
            promises: Mutex::default(),
            fenced: Mutex::default(),
            cuts: Mutex::default(),
            crashed: Mutex::default(),
            said: Mutex::default(),
        }
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        locked(&self.state)
    }

    /// Keeps the hosts as they have to be, until the round is over.
    pub fn keep(&self) {
        while !self.over.load(Ordering::Relaxed) {
            let mut state = self.state();
            let State { cluster, conditions, manager } = &mut *state;
            for (host, condition) in cluster.hosts.iter_mut().zip(conditions.iter_mut()) {
                let was_up = host.is_up();
                match condition.reconcile(host, Instant::now()) {
                    Ok(news) => news.iter().for_each(|news| say(news)),
                    Err(error) => say(&format!("{}: {error}", host.name())),
                }
                if was_up && !host.is_up() {
                    locked(&self.cuts).push((now(), address(host.number)));
                }
                if !was_up || !host.is_up() {
                    manager.forget(host.number);
                }
            }
            if let Err(error) = manager.tick(&cluster.hosts, conditions) {
                say(&format!("the manager: {error}"));
            }
            drop(state);
            std::thread::sleep(Duration::from_millis(200));
        }
    }

    pub fn end(&self) {
        self.over.store(true, Ordering::Relaxed);
    }

    /// The node whose guest it is.
    pub fn node_of(&self, vmid: u32) -> Option<usize> {
        HOSTS
            .iter()
            .position(|name| here(&format!("pve/nodes/{name}/qemu-server/{vmid}.conf")).exists())
    }

    /// Runs a command on a host, to its end.
    pub fn run(&self, host: usize, line: &[&str]) -> Ran {
        let command = self.state().cluster.hosts[host].command(line);
        let child = command?.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().ok()?;
        child.wait_with_output().ok()
    }

    /// The same, printed with what came of it.
    pub fn tell(&self, host: usize, line: &[&str]) -> Ran {
        let began = now();
        let ran = self.run(host, line);
        let took = (now() - began).as_secs_f32();
        let shown = format!("{}# {}", HOSTS[host], line.join(" "));
        match &ran {
            None => say(&format!("{shown}: the host is down")),
            Some(Output { status, stdout, stderr }) => {
                let code =
                    status.code().map_or_else(|| "killed".to_owned(), |code| code.to_string());
                let text = String::from_utf8_lossy(stdout) + String::from_utf8_lossy(stderr);
                let text: Vec<&str> = text.lines().collect();
                locked(&self.said).push(format!(
                    "{:.1} s  {shown}: {code} after {took:.1} s\n{}",
                    began.as_secs_f32(),
                    text.join("\n")
                ));
                let line: Vec<&str> =
                    line.iter().copied().skip_while(|word| *word != "rbd-preflight").collect();
                if !line.is_empty() && is_crash(status) {
                    locked(&self.crashed).push(format!(
                        "{} on {}: {status}",
                        line.join(" "),
                        HOSTS[host]
                    ));
                } else if took >= NO_END && status.code() == Some(128 + 9) {
                    locked(&self.crashed).push(format!(
                        "{} on {} did not end within {took:.0} s",
                        line.join(" "),
                        HOSTS[host]
                    ));
                }
                if let Some(hook) =
                    text.iter().find(|line| line.contains("rbd-preflight itself failed"))
                {
                    locked(&self.crashed).push(format!("the hook on {}: {hook}", HOSTS[host]));
                }
                let last = text.iter().rev().find(|line| !line.trim().is_empty()).unwrap_or(&"");
                say(&format!(
                    "{shown}: {code} after {took:.1} s: {}",
                    last.chars().take(200).collect::<String>()
                ));
            }
        }
        ran
    }

    pub fn play(&self, event: &Event) {
        let troubles = troubles(event);
        let mut state = self.state();
        for (host, trouble, away) in &troubles {
            state.conditions[*host].suffer(*trouble, later(*away));
        }
        drop(state);
        match event {
            Event::PowerCut { hosts, away, between } => {
                let mut state = self.state();
                for (turn, host) in (0..).zip(hosts) {
                    state.conditions[*host].power_off(later(away + turn * between));
                }
            }
            Event::Reboot { hosts } => std::thread::scope(|scope| {
                for host in hosts {
                    scope.spawn(|| self.reboot(*host));
                }
            }),
            Event::Fence { vmid, lasts } => self.fence(*vmid, *lasts),
            Event::Qm { verb, vmid } => {
                if let Some(host) = self.node_of(*vmid) {
                    self.tell(host, &["qm", verb, &vmid.to_string()]);
                }
            }
            Event::Migrate { vmid, to } => match self.node_of(*vmid) {
                Some(host) if host != *to => {
                    drop(self.tell(host, &["qm", "migrate", &vmid.to_string(), HOSTS[*to]]))
                }
                _ => {}
            },
            Event::BackUp { vmid, stops } => {
                if let Some(host) = self.node_of(*vmid) {
                    self.tell(
                        host,
                        &["vzdump", &vmid.to_string(), if *stops { "stop" } else { "snapshot" }],
                    );
                }
            }
            Event::Clone { vmid } => {
                if let Some(host) = self.node_of(*vmid) {
                    let new = (vmid + 800).to_string();
                    self.tell(host, &["qm", "clone", &vmid.to_string(), &new]);
                    self.tell(host, &["qm", "destroy", &new]);
                }
            }
            Event::MoveDisk { vmid } => {
                if let Some(host) = self.node_of(*vmid) {
                    self.tell(host, &["qm", "disk-move", &vmid.to_string()]);
                }
            }
            Event::StorageOff { host, away } => {
                self.tell(*host, &["pvesm", "set", "ceph-vm", "--disable", "1"]);
                std::thread::sleep(Duration::from_secs((*away).into()));
                // Where this one has no quorum by now, another does it, or somebody tries again.
                (0..30 * HOSTS.len()).any(|next| {
                    let host = (host + next) % HOSTS.len();
                    if next >= HOSTS.len() {
                        std::thread::sleep(Duration::from_secs(1));
                    }
                    let ran = self.tell(host, &["pvesm", "set", "ceph-vm", "--disable", "0"]);
                    ran.is_some_and(|ran| ran.status.success())
                });
            }
            Event::Tool { on, words, killed, obeyed } => self.tool(*on, words, *killed, *obeyed),
            _ => {}
        }
    }

    fn tool(&self, on: On, words: &[String], killed: Option<u32>, obeyed: bool) {
        let host = match on {
            On::Host(host) => Some(host),
            On::NodeOf(vmid) => self.node_of(vmid),
        };
        let Some(host) = host else { return };
        let limit = killed.map_or_else(
            || NO_END.to_string(),
            |after| format!("{:.1}", f64::from(after) / 1000.0),
        );
        let mut line = vec!["timeout", "--foreground", "-s", "KILL", &limit, "rbd-preflight"];
        line.extend(words.iter().map(String::as_str));
        if self.with_tool {
            let said = self.tell(host, &line).map_or_default(|ran| ran.stdout);
            let told =
                if obeyed { advice::commands(&String::from_utf8_lossy(&said)) } else { vec![] };
            for command in told {
                self.tell(host, &["timeout", "-s", "KILL", &limit, "sh", "-c", &command]);
            }
        } else if let ["start", vmid, ..] = &line[6..] {
            // What somebody does who has no such tool.
            self.tell(host, &["qm", "start", vmid]);
        }
    }

    /// The guests shut down, then the daemons, then the power goes.
    fn reboot(&self, host: usize) {
        if self.with_tool {
            let limit = scaled(300).as_secs().to_string();
            let ran = self.tell(host, &["rbd-preflight", "leave", "--wait", "--deadline", &limit]);
            if ran.is_none_or(|ran| ran.status.code() != Some(0)) {
                return;
            }
        }
        let from = now();
        let mut stopped = guests_of(host);
        let guests = "rm -f /run/storm-ready; echo stopping >/run/state; for f in \
            /run/qemu-server/*.pid; do f=${f##*/}; [ \"$f\" = '*.pid' ] || pve-ha-lrm shutdown \
            ${f%.pid}; done";
        let daemons = "for f in /run/ceph.mgr.* /run/ceph.osd.* /run/ceph.mon.*; do kill $(cat \
            $f); done; while pidof ceph-mon ceph-osd >/dev/null; do sleep 0.2; done";
        self.tell(host, &["sh", "-c", guests]);
        // A migration may have brought another one meanwhile.
        stopped.extend(guests_of(host));
        self.run(host, &["timeout", "20", "sh", "-c", daemons]);
        // A server with much memory takes minutes until its kernel begins.
        let away = scaled(150);
        self.state().conditions[host].power_off(Instant::now() + away);
        std::thread::sleep(away);
        let back = self.wait_for_ceph(Duration::from_mins(1));
        say(&format!(
            "{} is back from its reboot{}",
            HOSTS[host],
            if back { "" } else { ", and Ceph is not whole" }
        ));
        if self.with_tool {
            locked(&self.promises).push(Promise { host, from, to: now(), stopped });
        }
    }

    fn fence(&self, vmid: u32, lasts: u32) {
        for image in images(vmid) {
            let said = must(&mut ceph::client(&format!("rbd status --format json {image}")))
                .unwrap_or_default();
            let status: Value = serde_json::from_str(&said).unwrap_or_default();
            for watcher in status["watchers"].as_array().into_iter().flatten() {
                let Some(address) = watcher["address"].as_str() else { continue };
                locked(&self.fenced).push(address.to_owned());
                let done =
                    must(&mut ceph::client(&format!("ceph osd blocklist add {address} {lasts}")));
                say(&format!(
                    "fenced {address} of {image}{}",
                    if done.is_ok() { "" } else { ": no answer" }
                ));
            }
        }
    }

    pub fn restart_ceph(&self) {
        say("Ceph does not become whole: its daemons are restarted");
        for condition in &mut self.state().conditions {
            condition.suffer(Trouble::Dead(Daemon::Mon), later(2));
            condition.suffer(Trouble::Dead(Daemon::Osd), later(2));
        }
        std::thread::sleep(Duration::from_secs(4));
    }

    /// Waits until all placement groups are served by all OSDs, and a manager answers.
    pub fn wait_for_ceph(&self, limit: Duration) -> bool {
        let began = Instant::now();
        while began.elapsed() < limit {
            let said = must(&mut ceph::client("ceph status --format json")).unwrap_or_default();
            let status: Value = serde_json::from_str(&said).unwrap_or_default();
            let groups = &status["pgmap"];
            let states = groups["pgs_by_state"].as_array().cloned().unwrap_or_default();
            let clean = states.iter().all(|state| {
                state["state_name"].as_str().is_some_and(|name| name.starts_with("active+clean"))
            });
            let quorum = status["quorum"].as_array().map_or(0, Vec::len);
            if quorum == 3
                && status["osdmap"]["num_up_osds"] == 3
                && groups["num_pgs"] != 0
                && clean
                && ceph::is_served()
            {
                return true;
            }
            std::thread::sleep(Duration::from_millis(500));
        }
        false
    }
}

/// Whether a program has ended by a signal that says that it is broken, or by a panic.
fn is_crash(status: &std::process::ExitStatus) -> bool {
    let signals = [4, 6, 7, 8, 11];
    status.signal().is_some_and(|signal| signals.contains(&signal))
        || status.code().is_some_and(|code| code == 101 || signals.contains(&(code - 128)))
}

/// The guests whose configs a host has.
pub fn guests_of(host: usize) -> Vec<u32> {
    let names = std::fs::read_dir(here(&format!("pve/nodes/{}/qemu-server", HOSTS[host])))
        .into_iter()
        .flatten()
        .flatten();
    let number = |name: std::ffi::OsString| name.to_str()?.strip_suffix(".conf")?.parse().ok();
    names.filter_map(|entry| number(entry.file_name())).collect()
}

/// The guest's images, `POOL/IMAGE`, in the order of its disks.
pub fn images(vmid: u32) -> Vec<String> {
    let file = |name: &&str| here(&format!("pve/nodes/{name}/qemu-server/{vmid}.conf"));
    let config = HOSTS.iter().find_map(|name| std::fs::read_to_string(file(name)).ok());
    let config = config::Config::parse(&config.unwrap_or_default());
    let image = |(_, volume)| config::image(volume).map(|(pool, name)| format!("{pool}/{name}"));
    config.disks().into_iter().filter_map(image).collect()
}
