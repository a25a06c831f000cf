//! The randomized test for krbd disks, as tests/storm is for librbd disks: seeded events on two
//! nodes, with the same checks after each step. A VM is a process that writes to its device
//! (`holder.py`), and a container has its volume mounted (tests/lab/pct).
//!
//! Run it with `tests/run kernel storm::`. STORM_SEED selects the events, and STORM_MINUTES sets
//! the duration.

use crate::Ran;
use crate::before_hook::{PCT, install_snippet};
use crate::common::kernel::{
    Disk, KRBD, Kernel, KernelNode, LIBRBD, Storage, disk, on_the_kernel, say,
};
use crate::common::node::DEFAULT;
use dice::Dice;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// How many times HA tries a start before it gives up.
const TRIES: usize = 4;
/// The exit code of tests/lab/pct if it cannot read the config. It has called no hook then.
const NO_CONFIG: i32 = 2;

#[path = "../storm/src/advice.rs"]
mod advice;
#[path = "../storm/src/dice.rs"]
#[allow(dead_code)] // tests/storm needs more of it
mod dice;
mod running;

#[derive(Debug, Clone, Copy)]
enum Event {
    PowerCut,
    /// The node's kernel client is blocklisted while its guests run.
    Fence,
    NetworkAway(u32),
    OsdAway(u32),
    MonitorRestarts,
    /// The guest's process dies, and its device stays mapped.
    GuestDies,
    /// `hook` or `repair` is killed after this many tenths of a second.
    Killed(&'static str, u32),
    /// A backup of a container in `stop` mode.
    Backup,
}

fn event(dice: &mut Dice, at: &Guest) -> Event {
    let is_container = matches!(at.runs_as, RunsAs::Container(_));
    match dice.below(if is_container { 11 } else { 9 }) {
        0 => Event::PowerCut,
        1 | 2 => Event::Fence,
        3 => Event::NetworkAway(dice.between(1, 40)),
        4 => Event::OsdAway(dice.between(1, 20)),
        5 => Event::MonitorRestarts,
        6 => Event::GuestDies,
        7 => Event::Killed("hook", dice.between(1, 80)),
        8 => Event::Killed("repair", dice.between(1, 80)),
        _ => Event::Backup,
    }
}

/// A fault of a node's /etc/pve that accompanies an event, with its duration in seconds.
#[derive(Debug, Clone, Copy)]
enum Pve {
    Gone(u32),
    NoQuorum(u32),
}

impl Pve {
    /// Injects the fault after `tenths` tenths of a second. The thread ends when the fault does.
    fn play(self, node: KernelNode<'_>, tenths: u32) -> JoinHandle<Ran> {
        let work = match self {
            Self::Gone(seconds) => {
                format!("mount -t tmpfs none /etc/pve; sleep {seconds}; umount /etc/pve")
            }
            Self::NoQuorum(seconds) => {
                let set = |from, to| {
                    format!("sed -i 's/quorate\": {from}/quorate\": {to}/' /etc/pve/.members")
                };
                format!("{}; sleep {seconds}; {}", set(1, 0), set(0, 1))
            }
        };
        node.spawn(&format!("sleep {}.{}; {work}", tenths / 10, tenths % 10))
    }
}

struct Guest<'a> {
    node: KernelNode<'a>,
    vmid: u32,
    disks: Vec<Disk>,
    config: String,
    runs_as: RunsAs,
}

#[derive(Debug, Clone, Copy)]
enum RunsAs {
    /// The VM's PID while it runs.
    Vm(Option<u32>),
    /// The number of records that the container had flushed when it was last checked.
    Container(u32),
}

impl<'a> Guest<'a> {
    fn vm(node: KernelNode<'a>) -> Self {
        let (vmid, disks) = node.guest_with(&[(KRBD, DEFAULT)]);
        let config = node.must(&format!("cat /etc/pve/local/qemu-server/{vmid}.conf"));
        Self { node, vmid, disks, config, runs_as: RunsAs::Vm(None) }
    }

    /// A container's volume is always mapped by the kernel, whatever the storage's `krbd` setting.
    fn container(kernel: &Kernel, node: KernelNode<'a>, storage: &'static Storage) -> Self {
        let vmid = kernel.new_vmid();
        let volume = disk(storage, format!("vm-{vmid}-disk-0"));
        kernel.image_with(&volume, DEFAULT, "ext4");
        let config = format!(
            "arch: amd64\nhookscript: local:snippets/rbd-preflight\nonboot: 1\n\
                rootfs: {}:{},size=8M\n",
            storage.id, volume.image
        );
        let guest = Self { node, vmid, disks: vec![volume], config, runs_as: RunsAs::Container(0) };
        guest.configure();
        guest
    }

    /// Rewrites the guest's config, which is lost when its node loses power.
    fn configure(&self) {
        match self.runs_as {
            RunsAs::Vm(_) => self.node.guest(self.vmid, &self.config),
            RunsAs::Container(_) => {
                install_snippet(self.node);
                self.node.container(self.vmid, &self.config);
            }
        }
    }

    /// Starts the guest as HA does: runs the hook, maps the disks and starts the process. Retries
    /// if a step fails.
    fn start(&mut self) {
        let mut tries = Vec::new();
        for _ in 0..TRIES {
            self.wait_for_pmxcfs();
            match self.try_start() {
                Ok(()) => return,
                Err(why) => tries.push(why),
            }
        }
        panic!("guest {} does not start: {tries:#?}\n{}", self.vmid, self.node.said());
    }

    /// Proxmox VE does not begin a start without quorum and the guest's config.
    fn wait_for_pmxcfs(&self) {
        self.node.must(&format!(
            "until grep -q 'quorate\": 1' /etc/pve/.members && \
                test -e /etc/pve/local/*/{}.conf; do sleep 0.1; done",
            self.vmid
        ));
    }

    fn try_start(&mut self) -> Result<(), (Ran, Vec<i32>)> {
        match self.runs_as {
            RunsAs::Vm(_) => {
                let hook = self.node.hook(self.vmid);
                // This is shown if the test fails, also where the hook has let the start go on.
                println!("the hook of guest {}:\n{}", self.vmid, hook.stderr);
                let maps =
                    if hook.code == 0 { self.node.pve_start(&self.disks) } else { Vec::new() };
                if maps != [0] {
                    return Err((hook, maps));
                }
                self.node.assert_ready(&self.disks);
                self.runs_as = RunsAs::Vm(Some(self.node.run_guest(self.vmid, &self.disks[0])));
            }
            RunsAs::Container(flushed) => {
                let ran = self.in_container("start");
                if ran.code != 0 {
                    return Err((ran, Vec::new()));
                }
                let state = self.node.must(&format!("cat /run/lab-container.{}", self.vmid));
                let found: u32 = state.split(' ').next().unwrap().parse().unwrap();
                assert!(found >= flushed, "container {}: {found} of {flushed}", self.vmid);
            }
        }
        Ok(())
    }

    /// Runs a command of tests/lab/pct on this container.
    fn in_container(&self, what: &str) -> Ran {
        self.node.run(&format!("{PCT} {what} {}", self.vmid))
    }

    fn runs(&mut self) -> bool {
        match &mut self.runs_as {
            RunsAs::Vm(pid) => pid.is_some_and(|pid| self.node.writes(pid)),
            RunsAs::Container(flushed) => {
                // Read the state twice, one second apart.
                let looks = self.node.run(&format!(
                    "cd /run; cat lab-container.{0} && echo && sleep 1 && cat lab-container.{0}",
                    self.vmid
                ));
                let seen: Vec<u32> = looks
                    .stdout
                    .lines()
                    .map(|state| state.split(' ').nth(1).unwrap().parse().unwrap())
                    .collect();
                *flushed = seen.iter().copied().max().unwrap_or(0).max(*flushed);
                matches!(seen[..], [first, second] if first < second)
            }
        }
    }

    fn end(&mut self) {
        match &mut self.runs_as {
            RunsAs::Vm(pid) => {
                if let Some(pid) = pid.take() {
                    self.node.run(&format!(
                        "kill -9 {pid}; while kill -0 {pid}; do sleep 0.1; done; rm -f \
                            /var/run/qemu-server/{}.pid",
                        self.vmid
                    ));
                }
            }
            RunsAs::Container(_) => {
                if self.in_container("stop").code == NO_CONFIG {
                    self.wait_for_pmxcfs();
                    self.in_container("stop");
                }
            }
        }
    }
}

fn play(kernel: &Kernel, event: Event, guests: &mut [Guest], victim: usize) {
    let node = guests[victim].node;
    let vmid = guests[victim].vmid;
    let sleep = |seconds: u32| std::thread::sleep(Duration::from_secs(seconds.into()));
    match event {
        Event::PowerCut => {
            node.crash();
            node.come_up();
            for guest in guests.iter_mut().filter(|guest| guest.node.is(node)) {
                if let RunsAs::Vm(pid) = &mut guest.runs_as {
                    *pid = None;
                }
                guest.configure();
            }
            // The unit that runs before guests start.
            node.preflight("repair --all --onboot --wait-quorum --yes --deadline 120");
        }
        Event::Fence => {
            let clients: Vec<String> =
                node.mapped().into_iter().map(|mapping| mapping.client).collect();
            clients.iter().for_each(|client| kernel.blocklist(client));
        }
        Event::NetworkAway(seconds) => node.without_ceph(|| sleep(seconds)),
        Event::OsdAway(seconds) => kernel.without_the_osd(|| sleep(seconds)),
        Event::MonitorRestarts => kernel.restart_monitor(),
        Event::GuestDies => guests[victim].end(),
        Event::Killed(command, tenths) => {
            let line = match command {
                "hook" => format!("hook {vmid} pre-start"),
                command => format!("{command} --all --yes"),
            };
            // The pre-start hook is only called for a stopped guest.
            if command == "hook" {
                guests[victim].end();
            }
            node.run(&format!(
                "timeout -s KILL {}.{} rbd-preflight {line}",
                tenths / 10,
                tenths % 10
            ));
            for guest in guests.iter().filter(|guest| guest.node.is(node)) {
                node.note_killed_lock_owners(&guest.disks);
            }
        }
        Event::Backup => {
            let ran = guests[victim].in_container("backup");
            assert_eq!(ran.code, 0, "{ran:#?}");
        }
    }
}

/// Returns the seed and the duration in minutes.
fn wanted() -> (u64, u64) {
    let number =
        |name: &str, usual| std::env::var(name).map_or(usual, |text| text.parse().unwrap());
    (number("STORM_SEED", 1), number("STORM_MINUTES", 10))
}

#[test]
#[ignore = "nightly: tests/run kernel"]
fn rounds() {
    go_on(|kernel| [1, 1, 2].map(|number| Guest::vm(kernel.node(number))));
}

#[test]
#[ignore = "nightly: tests/run kernel"]
fn containers() {
    go_on(|kernel| {
        [(1, KRBD), (1, LIBRBD), (2, KRBD)]
            .map(|(number, storage)| Guest::container(kernel, kernel.node(number), storage))
    });
}

/// At the end, `on_the_kernel` uses its own writer to verify that no live client was blocklisted.
fn go_on(guests: impl FnOnce(&Kernel) -> [Guest<'_>; 3]) {
    let (seed, minutes) = wanted();
    on_the_kernel(|kernel| {
        let (mut dice, began) = (Dice::new(seed), Instant::now());
        let mut guests = guests(kernel);
        guests.iter_mut().for_each(Guest::start);
        let mut steps = 0;
        while began.elapsed() < Duration::from_secs(60 * minutes) {
            let victim = dice.below(3);
            let node = guests[victim].node;
            let event = event(&mut dice, &guests[victim]);
            steps += 1;
            say(&format!(
                "{:>5} s  step {steps}: {event:?} at guest {victim}",
                began.elapsed().as_secs()
            ));
            let pve = match dice.below(4) {
                0 | 1 => Some(Pve::Gone(dice.between(1, 5))),
                2 => Some(Pve::NoQuorum(dice.between(1, 10))),
                _ => None,
            };
            let delay = dice.between(0, 80);
            // This test starts a VM without Proxmox VE's guest lock, which would keep `repair`
            // away.
            let is_locked = matches!(guests[victim].runs_as, RunsAs::Container(_));
            let repair = (is_locked && dice.once_in(3)).then(|| {
                say("         and somebody repairs all guests there");
                node.spawn(&format!("sleep {}; rbd-preflight repair --all --yes", delay / 10))
            });
            play(kernel, event, &mut guests, victim);
            let pve = pve.map(|pve| {
                say(&format!("         and {pve:?} there, after {} s", f64::from(delay) / 10.0));
                pve.play(node, delay)
            });
            for guest in &mut guests {
                if !guest.runs() {
                    guest.end();
                    guest.start();
                }
            }
            if let Some(pve) = pve {
                assert_eq!(pve.join().unwrap().code, 0, "/etc/pve is as before");
            }
            if let Some(repair) = repair {
                let ran = repair.join().unwrap();
                // 1: /etc/pve was unavailable; 125: the node lost power.
                assert!([0, 1, 3, 4, 75, 124, 125].contains(&ran.code), "{ran:#?}");
            }
            for guest in &guests {
                let features = kernel.features(&guest.disks[0]);
                assert_eq!(features.join(","), DEFAULT, "step {steps}: guest {}", guest.vmid);
                let marks = kernel.rbd(&["image-meta", "list", &guest.disks[0].spec()]);
                for left in ["rbd-preflight.features", "rbd-preflight.rebuild"] {
                    assert!(!marks.contains(left), "guest {}: {marks}", guest.vmid);
                }
            }
        }
        guests.iter_mut().for_each(Guest::end);
    });
}
