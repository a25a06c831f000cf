//! Invariant 12: a guest that starts safely without the tool starts with it, and every delay is one
//! that the manual names.
//!
//! Two plays of a history part at its first delay, after which the same start meets other clients.
//! So each history's cluster also plays a quiet one: nothing fails by chance, and each event ends
//! before the next begins. Its starts are compared one by one, until the first that is not safe.

use super::ceph::{Handle, Program, WATCH_TIMEOUT};
use super::cluster::Cluster;
use super::invariants::time_to_close;
use super::pve::LATEST_FIRST_WRITE_MS;
use super::scenario::{Event, FIRST, HOSTS, HostId, ImageId, OUTSIDER, Scenario};
use super::{Counts, total};
use crate::chance::{NEVER, between, pick, rng_of, seconds};
use crate::excuses::{self, Excuse};
use crate::scheduler::Pid;
use rbd_preflight::rbd::features::Features;
use rbd_preflight::settings::GuestSettings;
use std::collections::BTreeSet;
use std::time::Duration;

/// How much later a start may be for no reason but the hook itself.
const TOLERANCE: Duration = seconds(5);
/// The time from one event to the next.
const SPACING: Duration = seconds(400);

/// The delays that the manual names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Delay {
    /// Ceph has yet to drop the watch of a dead client that nothing shows to be dead.
    DeadWatch,
    /// A peering has begun the time of that watch anew.
    Peering,
    /// After a failover, the guest boots once the dead watch is gone. Without the tool, it boots
    /// meanwhile, and only its first write waits.
    BootAfterWatch,
    /// A process has yet to close the disk's device.
    Holder { is_old_qemu: bool },
    /// The second check of a lock's owner.
    SecondCheck,
    /// Features are enabled, or an object map is rebuilt.
    Repair,
}

impl Delay {
    fn longest(self) -> Duration {
        match self {
            Self::DeadWatch | Self::SecondCheck => seconds(32),
            Self::Peering => WATCH_TIMEOUT,
            Self::BootAfterWatch => Duration::from_millis(LATEST_FIRST_WRITE_MS),
            Self::Holder { is_old_qemu } => time_to_close(is_old_qemu),
            Self::Repair => GuestSettings::default().rebuild_deadline,
        }
    }
}

/// One `qm start`, and what was true when it began.
#[derive(Debug, Default)]
pub struct Start {
    vmid: u32,
    begun: Duration,
    /// How long it took until QEMU could use all of its disks.
    took: Option<Duration>,
    /// Whether it was a second writer, or has fenced a living client.
    is_harmful: bool,
    fenced_before: u64,
    /// Whether a reader on another host could not be told from a writer, as the manual admits.
    has_unknown_reader: bool,
    delays: BTreeSet<Delay>,
    /// What is unusual about it.
    traits: BTreeSet<&'static str>,
}

impl Scenario {
    /// Draws a quiet history for the same images, guests and hosts.
    pub fn quiet(&self, seed: u64) -> Self {
        let rng = &mut rng_of(!seed);
        let guest = rng.usize(0..self.guests.len());
        let (vmid, plan) = (FIRST + guest as u32, &self.guests[guest]);
        let others = (FIRST..).take(self.guests.len()).filter(|other| *other != vmid);
        let mut events: Vec<_> = others.map(|other| (SPACING, Event::Start(other))).collect();
        if rng.bool() {
            let (image, any_host) = (pick(rng, &plan.disks), rng.usize(0..HOSTS.len()));
            let (host, lasts) = (pick(rng, &[plan.node, OUTSIDER, any_host]), SPACING * 4);
            let reader = Event::Reader { host, image, lasts };
            let writer = Event::Script { host, image, lasts, crashes: false };
            events.push((SPACING, pick(rng, &[reader, reader, writer])));
        }
        let backup = Event::BackUpStopped { vmid, is_resumed: false };
        events.extend(rng.bool().then_some((SPACING, backup)));
        events.push((SPACING, Event::Start(vmid)));
        let (host, recovery) = (plan.node, between(rng, 120, 150));
        let lasts = seconds(pick(rng, &[80, 900]));
        let image = pick(rng, &plan.disks);
        if self.images[image].by_kernel && rng.bool() {
            let is_old_qemu = rng.bool();
            let lasts = between(rng, 1, time_to_close(is_old_qemu).as_secs());
            events.push((SPACING, Event::StartBesideHolder { vmid, image, is_old_qemu, lasts }));
        }
        match rng.u32(0..5) {
            0 => events.extend([
                (SPACING, Event::KillQemu(vmid)),
                (between(rng, 10, 60), Event::Start(vmid)),
            ]),
            1 => events.push((SPACING, Event::PowerCut { host, lasts, recovery: seconds(90) })),
            // If the node ran an OSD, the time of a watch may begin only just before HA's start.
            // A recovery that is this fast has the same effect.
            2 => events.extend([
                (SPACING, Event::Failover { host, lasts, recovery: seconds(1) }),
                (between(rng, 2, 29), Event::Peering),
            ]),
            _ => events.push((SPACING, Event::Failover { host, lasts, recovery })),
        }
        let GuestSettings { readers, shared_disks, .. } = self.settings.clone();
        Self {
            events,
            settings: GuestSettings { readers, shared_disks, ..GuestSettings::default() },
            is_quiet: true,
            latency: 50,
            kills_one_in: 0,
            failures_one_in: 0,
            meddles_one_in: 0,
            stalls_one_in: 0,
            ..self.clone()
        }
    }
}

impl Cluster {
    pub fn note_start(&mut self, node: HostId, vmid: u32, now: Duration) {
        let fenced_before = total(&self.outcome.fenced);
        let mut start = Start { vmid, begun: now, fenced_before, ..Start::default() };
        for &image in &self.guest(vmid).disks {
            self.note_users(&mut start, node, image);
            self.note_delays(&mut start, node, image);
        }
        self.outcome.starts.push(start);
    }

    /// The guest's QEMU can use all of its disks.
    pub fn note_running(&mut self, vmid: u32, now: Duration) {
        let fenced = total(&self.outcome.fenced);
        if let Some(start) = self.outcome.starts.iter_mut().rfind(|start| start.vmid == vmid) {
            start.took.get_or_insert(now - start.begun);
            start.is_harmful |= fenced > start.fenced_before;
        }
    }

    /// Ceph has timed all watches anew, which concerns the starts that are under way.
    pub fn note_peering(&mut self) {
        for start in self.outcome.starts.iter_mut().filter(|start| start.took.is_none()) {
            start.traits.insert("starts during a peering");
            if start.delays.contains(&Delay::DeadWatch) {
                start.delays.insert(Delay::Peering);
            }
        }
    }

    fn note_users(&self, start: &mut Start, node: HostId, image: ImageId) {
        let has_lock = self.ceph.images[image].model.features.contains(Features::EXCLUSIVE_LOCK);
        let addresses = self.scenario.addresses;
        let is_listed = self.scenario.lists_outsider()
            && has_lock
            && !addresses[..OUTSIDER].contains(&addresses[OUTSIDER]);
        for user in self.ceph.watchers(image, start.begun).filter(|it| self.ceph.is_open(*it)) {
            let client = &self.ceph.clients[user.client];
            let devices = self.devices(node).filter(|device| device.handle == user);
            let holders = devices.flat_map(|device| &device.holders);
            let (passing, staying): (Vec<&(Pid, Option<u32>)>, Vec<_>) =
                holders.partition(|(pid, _)| self.hosts[node].passing_holder == Some(*pid));
            if let Some((_, guest)) = passing.first() {
                start.delays.insert(Delay::Holder { is_old_qemu: guest.is_some() });
                start.traits.insert("holders that pass");
            }
            // Proxmox VE maps every image for writing, so only its own node knows better.
            let only_reads = match client.program {
                Program::Kernel if client.host == node => {
                    staying.iter().all(|(_, guest)| self.only_reads(*guest, image))
                }
                _ => client.only_reads,
            };
            start.traits.insert(match () {
                () if self.only_reads(Some(start.vmid), image) => "read-only disks in use",
                () if !self.writes(start.vmid, image) => "backups of a disk in use",
                () if self.scenario.shares(image) && !has_lock => "shared disks",
                () if !only_reads => {
                    start.is_harmful = true;
                    continue;
                }
                () if client.host == node => "readers on the same node",
                () if matches!(client.program, Program::Qemu(_)) => "recorded readers",
                () if client.host == OUTSIDER && is_listed => "listed readers",
                () => {
                    start.has_unknown_reader = true;
                    continue;
                }
            });
        }
    }

    fn note_delays(&self, start: &mut Start, node: HostId, id: ImageId) {
        let (ceph, image) = (&self.ceph, &self.ceph.images[id]);
        let by_kernel = self.scenario.images[id].by_kernel;
        let is_dead = |handle: &Handle| ceph.lapses_at(*handle) != NEVER;
        let is_own = |handle: &Handle| {
            let client = &ceph.clients[handle.client];
            client.host == node && client.program == Program::Qemu(start.vmid)
        };
        let owner = image.owner.filter(is_dead);
        let needs_repair =
            image.model.map_invalid || by_kernel && !image.model.features.contains(Features::PVE);
        if owner.is_some_and(|it| self.is_failover(start.vmid, node, it, start.begun)) {
            start.traits.insert("failovers");
            if ceph.watchers(id, start.begun).any(|it| Some(it) == owner) {
                start.delays.insert(Delay::BootAfterWatch);
            }
            return;
        }
        start.delays.extend(needs_repair.then_some(Delay::Repair));
        if self.writes(start.vmid, id) {
            let mut dead = ceph.watchers(id, start.begun).filter(is_dead);
            start.delays.extend(dead.any(|it| !is_own(&it)).then_some(Delay::DeadWatch));
            // A script leaves no record, and only a librbd disk's lock is left to QEMU.
            let has_exited = |it: &Handle| {
                let client = &ceph.clients[it.client];
                client.host == node && !(by_kernel && client.program == Program::Script)
            };
            start.traits.extend(owner.filter(has_exited).map(|_| "locks of a dead QEMU or boot"));
            start.delays.extend(owner.filter(|it| !has_exited(it)).map(|_| Delay::SecondCheck));
        }
    }

    /// Whether HA recovers the guest, and the lock's owner has another address than the node.
    fn is_failover(&self, vmid: u32, node: HostId, owner: Handle, now: Duration) -> bool {
        let (client, addresses) = (&self.ceph.clients[owner.client], self.scenario.addresses);
        self.guest(vmid).recovered_at.is_some_and(|at| now < at + SPACING)
            && addresses[client.host] != addresses[node]
    }
}

/// Compares the starts of a quiet history, and returns the violation if there is one.
pub fn compare(with_tool: &[Start], alone: &[Start], counts: &mut Counts) -> Option<String> {
    for (with_tool, alone) in with_tool.iter().zip(alone) {
        let is_safe = !alone.is_harmful && !with_tool.has_unknown_reader;
        let took_alone = alone.took.filter(|_| is_safe)?;
        let Some(took) = with_tool.took else {
            return Some("12: a guest that starts safely without the tool stays down".to_owned());
        };
        let named: Duration = with_tool.delays.iter().map(|delay| delay.longest()).sum();
        if took > took_alone + named + TOLERANCE {
            return Some("12: a start is delayed for a reason that the manual lacks".to_owned());
        }
        for what in with_tool.traits.iter().chain(&["starts"]) {
            *counts.entry(what).or_default() += 1;
        }
    }
    None
}

/// Returns the excuses that [`compare`] needs for the same starts.
pub fn excuses(with_tool: &[Start], alone: &[Start]) -> BTreeSet<Excuse> {
    for (with_tool, alone) in with_tool.iter().zip(alone) {
        if alone.is_harmful || alone.took.is_none() {
            break;
        }
        if with_tool.has_unknown_reader && with_tool.took.is_none() {
            return BTreeSet::from([excuses::UNKNOWN_READER]);
        }
    }
    BTreeSet::new()
}
