//! The hosts as they really are: their processes, devices and locks, and the guests.

use super::Process;
use super::ceph::{Ceph, ClientId, Handle, Image, Program};
use super::invariants::{Outcome, Witness};
use super::scenario::{Event, FIRST, Fact, GuestPlan, HOSTS, HostId, ImageId, ImagePlan, Scenario};
use crate::model;
use crate::scheduler::{Name, Pid};
use fastrand::Rng;
use rbd_preflight::change::own_maps::MapRecord;
use rbd_preflight::facts::ceph::image_meta::ImageRecords;
use rbd_preflight::facts::last_start::StartNote;
use rbd_preflight::rbd::features::Features;
use rbd_preflight::read::unwatched_since::UnwatchedSince;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::{Rc, Weak};
use std::time::Duration;

/// A run that has turned features off is killed at one step in so many, if the history has kills.
const KILL_ODDS_WITH_FEATURES_OFF: u32 = 3;

/// Proxmox VE's lock on a guest.
#[derive(Default)]
pub struct GuestLock {
    pub file: Flock,
    /// When its holder gives it to a task that waits.
    pub gives_way: Duration,
    pub keeps_migration_waiting: bool,
}

pub struct Cluster {
    pub has_tool: bool,
    pub rng: Rng,
    pub scenario: Scenario,
    pub ceph: Ceph,
    pub hosts: [Host; 3],
    pub guests: Vec<Guest>,
    /// The living processes that end with their host's power.
    pub processes: BTreeMap<Pid, HostId>,
    /// The runs of the tool that may be killed at any step, each with the odds of its next one.
    pub doomed: BTreeMap<Pid, u32>,
    /// The processes of the events that are not over.
    pub under_way: BTreeSet<Pid>,
    /// The events that came during a survey, and when.
    pub meddlings: Vec<(Duration, Event)>,
    /// Whether the trouble is over: nothing fails any more, and people finish their work.
    pub is_calm: bool,
    /// What the invariants know of each run of the tool.
    pub witnesses: BTreeMap<Pid, Witness>,
    /// The runs of the tool that were killed.
    pub killed_runs: BTreeSet<Pid>,
    /// The images whose last `rbd map` by the tool on a node has not ended by itself.
    pub maps_in_doubt: BTreeSet<(HostId, ImageId)>,
    /// The features whose record was removed while a run of the other node was turning them off.
    pub lost_records: BTreeMap<ImageId, Features>,
    pub outcome: Outcome,
}

/// All of it is lost in a power cut, but the number of the boot and the network's state.
#[derive(Default)]
pub struct Host {
    pub is_down: bool,
    pub boot: u32,
    pub booted_at: Duration,
    /// Whether it has begun to start a guest since its boot, so that its LRM is active.
    pub has_guests: bool,
    /// It cannot reach Ceph until then.
    pub cut_until: Duration,
    /// What the tool cannot read, of which image or of all, and until when.
    pub unreadable: Vec<(Fact, Option<ImageId>, Duration)>,
    pub devices: Vec<Device>,
    pub shared_client: Option<ClientId>,
    /// Proxmox VE's lock of each guest, and from when its holder gives way to a task that waits.
    pub guest_locks: BTreeMap<u32, GuestLock>,
    /// The living processes by the IDs that the host shows. It gives out the lowest free one.
    pub process_ids: BTreeMap<u32, Pid>,
    /// The states of the QEMUs that were killed, and do not exit.
    pub stuck: BTreeMap<Pid, char>,
    /// A process that has a device open, writes no more, and closes it in time for a start.
    pub passing_holder: Option<Pid>,
    // The rest is in /run/rbd-preflight.
    /// The note of each guest's last start, and when that failed, as its task log shows.
    pub last_starts: BTreeMap<u32, (StartNote, Option<Duration>)>,
    pub run_locks: BTreeMap<ImageId, RunLock>,
    pub map_records: BTreeMap<ImageId, (Flock, MapRecord)>,
    pub unwatched: BTreeMap<String, UnwatchedSince>,
}

/// A lock on a file. It is held until its [`Held`] is dropped, as it is when a process is killed.
#[derive(Default)]
pub struct Flock(Weak<Pid>);
pub type Held = Rc<Pid>;

impl Flock {
    pub fn holder(&self) -> Option<Pid> {
        self.0.upgrade().map(|pid| *pid)
    }

    pub fn try_lock(&mut self, pid: Pid) -> Option<Held> {
        let held = self.holder().is_none().then(|| Rc::new(pid))?;
        self.0 = Rc::downgrade(&held);
        Some(held)
    }
}

/// The tool's lock of an image.
#[derive(Default)]
pub struct RunLock {
    pub file: Flock,
    pub is_for_rebuild: bool,
    /// Whether its holder has begun the change.
    pub is_changing: bool,
}

pub struct Device {
    pub id: u32,
    pub handle: Handle,
    pub noshare: bool,
    /// Those that the image had when it was mapped.
    pub features: Features,
    pub made_by: Pid,
    /// `None` while the kernel waits for the image's lock; nobody sees the device until then.
    pub made_at: Option<Duration>,
    /// The processes that have it open, each with its guest.
    pub holders: Vec<(Pid, Option<u32>)>,
    /// The task of Proxmox VE that has activated it, and is about to start QEMU on it.
    pub activated_by: Option<Pid>,
}

pub struct Guest {
    pub node: HostId,
    pub disks: Vec<ImageId>,
    /// Its QEMU on each node. It has two during a live migration.
    pub qemu: [Option<Pid>; 2],
    /// The disks on the command line of each.
    pub started_with: [Vec<ImageId>; 2],
    /// `lock: migrate` in its config.
    pub migration: Flock,
    /// `lock: backup` in its config.
    pub backup: Flock,
    /// When HA last took it from a fenced node.
    pub recovered_at: Option<Duration>,
    /// What QEMU says in each of the next starts, before it exits.
    pub failures: Vec<&'static str>,
}

impl Cluster {
    pub fn new(scenario: Scenario, seed: u64) -> Self {
        let image = |plan: &ImagePlan| {
            let model = model::Image::new(plan.features);
            Image {
                model,
                owner: None,
                records: ImageRecords::default(),
                modified: 0,
                features_off_by: None,
            }
        };
        let guest = |GuestPlan { node, disks, .. }: &GuestPlan| Guest {
            node: *node,
            disks: disks.clone(),
            qemu: [None; 2],
            started_with: Default::default(),
            migration: Flock::default(),
            backup: Flock::default(),
            recovered_at: None,
            failures: Vec::new(),
        };
        let mut ceph = Ceph::default();
        ceph.images = scenario.images.iter().map(image).collect();
        Self {
            has_tool: true,
            rng: Rng::with_seed(seed),
            ceph,
            hosts: Default::default(),
            guests: scenario.guests.iter().map(guest).collect(),
            scenario,
            processes: BTreeMap::new(),
            doomed: BTreeMap::new(),
            under_way: BTreeSet::new(),
            meddlings: Vec::new(),
            is_calm: false,
            witnesses: BTreeMap::new(),
            killed_runs: BTreeSet::new(),
            maps_in_doubt: BTreeSet::new(),
            lost_records: BTreeMap::new(),
            outcome: Outcome::default(),
        }
    }

    /// The same history with Proxmox VE alone. What happened during a survey happens at that time.
    pub fn without_tool(&self, seed: u64) -> Self {
        let meddlings = self.meddlings.clone();
        Self { has_tool: false, meddlings, ..Self::new(self.scenario.clone(), seed) }
    }

    /// Whether a run has turned an image's features off, and has yet to turn them on again.
    pub fn has_features_off(&self, run: Pid) -> bool {
        let is_off = |image: &Image| {
            image.features_off_by == Some(run)
                && !image.model.features.contains(Features::EXCLUSIVE_LOCK)
        };
        self.ceph.images.iter().any(is_off)
    }

    pub fn vmids(&self) -> Range<u32> {
        FIRST..FIRST + self.guests.len() as u32
    }

    pub fn guest(&self, vmid: u32) -> &Guest {
        &self.guests[(vmid - FIRST) as usize]
    }

    pub fn guest_mut(&mut self, vmid: u32) -> &mut Guest {
        &mut self.guests[(vmid - FIRST) as usize]
    }

    /// The guests whose configs name an image.
    pub fn naming(&self, image: ImageId) -> impl Iterator<Item = u32> {
        self.vmids().filter(move |vmid| self.guest(*vmid).disks.contains(&image))
    }

    /// Whether the user of an image is a guest that has it with `ro=1`.
    pub fn only_reads(&self, guest: Option<u32>, image: ImageId) -> bool {
        guest.is_some_and(|it| {
            self.scenario.guests[(it - FIRST) as usize].read_only.contains(&image)
        })
    }

    pub fn is_backed_up(&self, vmid: u32) -> bool {
        self.guest(vmid).backup.holder().is_some()
    }

    /// Whether a start of the guest would now write to the image.
    pub fn writes(&self, vmid: u32, image: ImageId) -> bool {
        !self.only_reads(Some(vmid), image) && !self.is_backed_up(vmid)
    }

    /// Whether that start takes the image's lock. librbd needs it even to read a journaled image.
    pub fn takes_lock(&self, vmid: u32, image: ImageId) -> bool {
        !self.only_reads(Some(vmid), image)
            || self.scenario.images[image].by_kernel
            || self.ceph.images[image].model.features.contains(Features::JOURNALING)
    }

    pub fn runs(&self, vmid: u32, node: HostId) -> bool {
        self.guest(vmid).qemu[node].is_some()
    }

    /// Whether something goes wrong that does so once in so many times until the calm; 0 is never.
    pub fn happens(&mut self, one_in: u32) -> bool {
        !self.is_calm && one_in > 0 && self.rng.u32(0..one_in) == 0
    }

    pub fn can_read(
        &self,
        host: HostId,
        fact: Fact,
        image: Option<ImageId>,
        now: Duration,
    ) -> bool {
        !self.hosts[host].unreadable.iter().any(|(failing, of, until)| {
            *failing == fact && now < *until && of.zip(image).is_none_or(|(of, image)| of == image)
        })
    }

    pub fn describe(&self, id: ClientId) -> String {
        let client = &self.ceph.clients[id];
        let life = if client.is_alive { "living" } else { "dead" };
        format!("client.{id}, a {life} {:?} on {}", client.program, HOSTS[client.host])
    }

    /// The devices that a host shows.
    pub fn devices(&self, host: HostId) -> impl Iterator<Item = &Device> {
        self.hosts[host].devices.iter().filter(|device| device.made_at.is_some())
    }

    pub fn device(&mut self, host: HostId, id: u32) -> Option<&mut Device> {
        self.hosts[host].devices.iter_mut().find(|it| it.id == id && it.made_at.is_some())
    }

    /// The device to which Proxmox VE's link for an image leads.
    pub fn linked(&self, host: HostId, image: ImageId) -> Option<&Device> {
        self.devices(host).filter(|device| device.handle.image == image).last()
    }

    /// Begins a map, and returns the lowest free number.
    pub fn add_device(&mut self, handle: Handle, noshare: bool, made_by: Pid) -> u32 {
        let host = &mut self.hosts[self.ceph.clients[handle.client].host];
        let is_free = |id: &u32| host.devices.iter().all(|device| device.id != *id);
        let id = (0..u32::MAX).find(is_free).expect("there are few devices");
        let features = self.ceph.images[handle.image].model.features;
        let (made_at, holders, activated_by) = (None, Vec::new(), None);
        let device =
            Device { id, handle, noshare, features, made_by, made_at, holders, activated_by };
        host.devices.push(device);
        host.shared_client = host.shared_client.or((!noshare).then_some(handle.client));
        id
    }

    /// Ends the map that a process has begun. Without a time, the kernel backs it out.
    pub fn finish_map(&mut self, host: HostId, pid: Pid, made_at: Option<Duration>) {
        let mut devices = self.hosts[host].devices.iter_mut();
        let Some(device) = devices.find(|it| it.made_by == pid && it.made_at.is_none()) else {
            return;
        };
        device.made_at = made_at;
        if made_at.is_none() {
            let handle = device.handle;
            self.remove_device(host, handle);
        }
    }

    /// A kernel client ends with its last device.
    pub fn remove_device(&mut self, host: HostId, handle: Handle) {
        self.ceph.close(handle);
        let host = &mut self.hosts[host];
        host.devices.retain(|device| device.handle != handle);
        if host.devices.iter().all(|device| device.handle.client != handle.client) {
            self.ceph.clients[handle.client].is_alive = false;
            host.shared_client.take_if(|client| *client == handle.client);
        }
    }

    /// Takes from a process all that it has. What it has not closed stays behind in Ceph.
    fn reap(&mut self, pid: Pid, now: Duration) {
        let Some(host) = self.processes.remove(&pid) else { return };
        self.ceph.kill(now, |_, client| client.process == Some(pid));
        self.hosts[host].process_ids.retain(|_, process| *process != pid);
        self.finish_map(host, pid, None);
        for device in &mut self.hosts[host].devices {
            device.holders.retain(|(holder, _)| *holder != pid);
            device.activated_by.take_if(|task| *task == pid);
        }
        for qemu in self.guests.iter_mut().flat_map(|guest| &mut guest.qemu) {
            qemu.take_if(|qemu| *qemu == pid);
        }
    }
}

impl Process<'_> {
    /// Pauses for a random number of milliseconds.
    pub fn pause_between(&self, least: u64, most: u64) {
        let is_quiet = self.machine().scenario.is_quiet;
        let time = if is_quiet { (least + most) / 2 } else { self.machine().rng.u64(least..=most) };
        self.pause(Duration::from_millis(time));
    }

    /// Starts a process on a host; `None` if that is down.
    pub fn spawn_on(
        &self,
        host: HostId,
        name: Name,
        body: impl FnOnce(&Process) + 'static,
    ) -> Option<Pid> {
        (!self.machine().hosts[host].is_down).then_some(())?;
        let pid = self.spawn(name, |p| {
            body(p);
            p.machine().reap(p.pid, p.time());
        });
        self.machine().processes.insert(pid, host);
        let ids = &mut self.machine().hosts[host].process_ids;
        let id = (2..u32::MAX).find(|id| !ids.contains_key(id)).expect("there are few processes");
        ids.insert(id, pid);
        Some(pid)
    }

    /// Runs a process on a host to its end. Returns its result, unless it was killed.
    pub fn run_on<T: 'static>(
        &self,
        host: HostId,
        name: Name,
        body: impl FnOnce(&Process) -> T + 'static,
    ) -> Option<T> {
        let result = Rc::new(std::cell::Cell::new(None));
        let own = Rc::clone(&result);
        let pid = self.spawn_on(host, name, move |p| own.set(Some(body(p))))?;
        self.wait_for(pid, crate::chance::NEVER);
        result.take()
    }

    /// `kill -9`.
    pub fn sigkill(&self, pid: Pid) {
        self.machine().reap(pid, self.time());
        self.kill(pid);
    }

    /// A point at which a run of the tool may be killed.
    pub fn step(&self) {
        let odds = match &*self.machine() {
            cluster if cluster.scenario.kills_one_in > 0 && cluster.has_features_off(self.pid) => {
                Some(KILL_ODDS_WITH_FEATURES_OFF)
            }
            cluster => cluster.doomed.get(&self.pid).copied(),
        };
        if odds.is_some_and(|one_in| self.machine().happens(one_in)) {
            trace!(self, "is killed");
            self.machine().note_kill(self.pid);
            self.sigkill(self.pid);
            self.pause(Duration::ZERO);
        }
    }

    pub fn cut_power(&self, host: HostId) {
        self.machine().ceph.kill(self.time(), |_, client| client.host == host);
        let Host { boot, cut_until, .. } = self.machine().hosts[host];
        self.machine().hosts[host] = Host { is_down: true, boot, cut_until, ..Host::default() };
        let mut here = self.machine().processes.clone();
        here.retain(|_, of| *of == host);
        here.into_keys().for_each(|pid| self.sigkill(pid));
    }

    /// Opens an image with a librbd client of its own.
    pub fn open(
        &self,
        (host, image): (HostId, ImageId),
        program: Program,
        until: Duration,
    ) -> Result<Handle, i32> {
        self.request(host, until)?;
        let client = self.connect(host, program);
        trace!(self, "opens disk-{image} as client.{client} on host {host}");
        Ok(self.machine().ceph.open(client, image))
    }

    /// Closes an image and ends its librbd client.
    pub fn close(&self, handle: Handle, until: Duration) -> Result<(), i32> {
        let host = self.machine().ceph.clients[handle.client].host;
        self.request(host, until)?;
        trace!(self, "closes disk-{}", handle.image);
        let ceph = &mut self.machine().ceph;
        ceph.close(handle);
        ceph.clients[handle.client].is_alive = false;
        Ok(())
    }
}
