//! Ceph as it really is: clients, their watches, the images' locks, and the blocklist. What a
//! change does to an image is in `tests/common/model.rs`.

use super::Process;
use super::invariants::Work;
use super::scenario::{HostId, ImageId};
use crate::chance::{NEVER, seconds};
use crate::model::{self, EBUSY, Locker, OK, Step};
use crate::scheduler::Pid;
use rbd_preflight::facts::ceph::image_meta::ImageRecords;
use rbd_preflight::rbd::features::Features;
use std::time::Duration;

/// How long an OSD keeps the watch of a client that it does not hear of.
pub const WATCH_TIMEOUT: Duration = seconds(30);
pub const ESHUTDOWN: i32 = 108;
/// In place of an errno: the time for a command was over.
pub const TIMED_OUT: i32 = -1;

/// An index into [`Ceph::clients`].
pub type ClientId = usize;

#[derive(Default)]
pub struct Ceph {
    pub images: Vec<Image>,
    pub clients: Vec<Client>,
    /// Every image that a client has opened and not closed, also if it has died since.
    pub watches: Vec<Watch>,
    cookies: u64,
}

pub struct Image {
    /// Its `locker` only holds during a step.
    pub model: model::Image,
    pub owner: Option<Handle>,
    pub records: ImageRecords,
    /// Counts the writes to its header; each new watch is one.
    pub modified: u32,
    /// The last run of the tool that has turned its `exclusive-lock` off.
    pub features_off_by: Option<Pid>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Program {
    Kernel,
    Qemu(u32),
    Script,
    /// The tool, or an `rbd` that it runs.
    Tool,
}

pub struct Client {
    pub program: Program,
    pub host: HostId,
    /// It dies with this process. A kernel's client has none.
    pub process: Option<Pid>,
    /// As Ceph sees it, which need not be its host's own.
    pub address: String,
    pub is_alive: bool,
    /// Whether it has opened its image read-only. It watches that all the same.
    pub only_reads: bool,
    /// Whether it is on the blocklist. No history is long enough for an entry to expire.
    pub is_fenced: bool,
}

/// An image that a client has open for writing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Handle {
    pub image: ImageId,
    pub client: ClientId,
    pub cookie: u64,
}

pub struct Watch {
    pub handle: Handle,
    /// When Ceph drops it, or has dropped it; [`NEVER`] while Ceph hears of the client.
    pub lapses_at: Duration,
    pub is_lost_for_good: bool,
}

impl Client {
    pub fn can_write(&self) -> bool {
        self.is_alive && !self.is_fenced
    }
}

impl Ceph {
    /// The watches that Ceph lists for an image.
    pub fn watchers(&self, image: ImageId, now: Duration) -> impl Iterator<Item = Handle> {
        let is_listed = move |watch: &&Watch| watch.handle.image == image && now < watch.lapses_at;
        self.watches.iter().filter(is_listed).map(|watch| watch.handle)
    }

    /// When Ceph drops a watch; zero if its image was closed.
    pub fn lapses_at(&self, handle: Handle) -> Duration {
        let watch = self.watches.iter().find(|watch| watch.handle == handle);
        watch.map_or(Duration::ZERO, |watch| watch.lapses_at)
    }

    /// Whether the client still has the image open, and could write to it.
    pub fn is_open(&self, handle: Handle) -> bool {
        let is_there = self.watches.iter().any(|watch| watch.handle == handle);
        is_there && self.clients[handle.client].can_write()
    }

    pub fn open(&mut self, client: ClientId, image: ImageId) -> Handle {
        // librbd's cookie is an address in its process's memory.
        let first = self.clients[client].process.map_or(0xffff << 48, |pid| (pid as u64) << 32);
        self.cookies += 1;
        let handle = Handle { image, client, cookie: first + self.cookies };
        self.watches.push(Watch { handle, lapses_at: NEVER, is_lost_for_good: false });
        self.images[image].modified += 1;
        handle
    }

    /// A fenced client cannot give its lock back.
    pub fn close(&mut self, handle: Handle) {
        self.watches.retain(|watch| watch.handle != handle);
        if !self.clients[handle.client].is_fenced {
            self.images[handle.image].owner.take_if(|owner| *owner == handle);
        }
    }

    /// Has Ceph drop the watches of some clients at that time, if not before.
    pub fn lapse(&mut self, at: Duration, is_meant: impl Fn(Handle, &Client) -> bool) {
        for watch in &mut self.watches {
            if is_meant(watch.handle, &self.clients[watch.handle.client]) {
                watch.lapses_at = watch.lapses_at.min(at);
            }
        }
    }

    /// After a peering, the OSD does not know when it last heard of a client.
    pub fn time_watches_anew(&mut self, now: Duration) {
        for watch in self.watches.iter_mut().filter(|watch| now < watch.lapses_at) {
            watch.lapses_at = watch.lapses_at.max(now + WATCH_TIMEOUT);
        }
    }

    /// Ceph drops a watch, and its client does not register it again.
    pub fn lose_watch(&mut self, handle: Handle, now: Duration) {
        for watch in self.watches.iter_mut().filter(|watch| watch.handle == handle) {
            (watch.lapses_at, watch.is_lost_for_good) = (watch.lapses_at.min(now), true);
        }
    }

    /// A living client registers a watch again, or keeps it from lapsing.
    pub fn renew(&mut self, handle: Handle, now: Duration) {
        let is_open = self.is_open(handle);
        let is_it = |watch: &&mut Watch| watch.handle == handle && !watch.is_lost_for_good;
        if let Some(watch) = self.watches.iter_mut().find(is_it)
            && is_open
        {
            self.images[handle.image].modified += u32::from(watch.lapses_at <= now);
            watch.lapses_at = NEVER;
        }
    }

    /// Clients die, and leave their watches and locks behind.
    pub fn kill(&mut self, now: Duration, is_meant: impl Fn(ClientId, &Client) -> bool) {
        for (id, client) in self.clients.iter_mut().enumerate() {
            client.is_alive &= !is_meant(id, client);
        }
        self.lapse(now + WATCH_TIMEOUT, |_, client| !client.is_alive);
    }

    /// Puts the owner of a lock on the blocklist, with all its images, and frees the lock.
    pub fn break_lock(&mut self, owner: Handle, now: Duration) {
        self.clients[owner.client].is_fenced = true;
        self.lapse(now + seconds(1), |handle, _| handle.client == owner.client);
        self.watches.retain(|watch| watch.handle != owner);
        self.images[owner.image].owner = None;
    }

    /// Changes an image whose lock, if it has one, is the caller's or a living client's.
    pub fn apply(&mut self, image: ImageId, step: Step) -> Result<(), i32> {
        let image = &mut self.images[image];
        image.model.locker = if image.owner.is_some() { Locker::Live } else { Locker::Nobody };
        let exit = image.model.step(step);
        image.owner.take_if(|_| image.model.locker == Locker::Nobody);
        if exit == OK { Ok(()) } else { Err(exit) }
    }
}

impl Process<'_> {
    /// Makes one request to Ceph, which waits for the network until that time.
    pub fn request(&self, host: HostId, until: Duration) -> Result<(), i32> {
        let latency = self.machine().scenario.latency;
        let takes = Duration::from_millis(self.machine().rng.u64(latency / 5..=latency));
        loop {
            let sent = self.machine().hosts[host].cut_until.max(self.time());
            self.pause_until((sent + takes).min(until));
            self.step();
            if self.time() >= until {
                return Err(TIMED_OUT);
            }
            if self.machine().hosts[host].cut_until <= self.time() {
                return Ok(());
            }
        }
    }

    pub fn connect(&self, host: HostId, program: Program) -> ClientId {
        let machine = &mut *self.machine();
        let id = machine.ceph.clients.len();
        machine.ceph.clients.push(Client {
            program,
            host,
            process: (program != Program::Kernel).then_some(self.pid),
            address: format!("{}:0/{}", machine.scenario.addresses[host], id + 1),
            is_alive: true,
            only_reads: false,
            is_fenced: false,
        });
        id
    }

    /// Takes the image's lock, if it has one, as krbd and librbd do. An owner that answers hands it
    /// over, one that is silent is waited for, and one without a watch is fenced.
    pub fn acquire(&self, handle: Handle, until: Duration) -> Result<(), i32> {
        let host = self.machine().ceph.clients[handle.client].host;
        loop {
            self.request(host, until)?;
            let mut machine = self.machine();
            let image = &machine.ceph.images[handle.image];
            if machine.ceph.clients[handle.client].is_fenced {
                return Err(ESHUTDOWN);
            }
            if !image.model.features.contains(Features::EXCLUSIVE_LOCK) {
                return Ok(());
            }
            match image.owner.map(|owner| (owner, machine.ceph.lapses_at(owner))) {
                None | Some((_, NEVER)) => {
                    machine.ceph.images[handle.image].owner = Some(handle);
                    return Ok(());
                }
                Some((owner, lapsed)) if lapsed <= self.time() => {
                    drop(machine);
                    self.fence(owner);
                }
                Some((_, lapses)) => {
                    drop(machine);
                    self.pause_until(lapses.min(until).min(self.time() + seconds(5)));
                }
            }
        }
    }

    pub fn fence(&self, owner: Handle) {
        let client = self.machine().describe(owner.client);
        trace!(self, "breaks the lock of disk-{}, and fences {client}", owner.image);
        self.check_fence(owner);
        self.machine().ceph.break_lock(owner, self.time());
    }

    /// `rbd map`. Devices share one client unless `noshare` is given, even if that is fenced.
    pub fn map(
        &self,
        (host, image): (HostId, ImageId),
        noshare: bool,
        until: Duration,
    ) -> Result<u32, i32> {
        self.request(host, until)?;
        let shared = self.machine().hosts[host].shared_client.filter(|_| !noshare);
        if shared.is_some_and(|client| self.machine().ceph.clients[client].is_fenced) {
            return Err(ESHUTDOWN);
        }
        let features = self.machine().ceph.images[image].model.features;
        if features.contains(Features::JOURNALING) {
            return Err(libc::ENXIO);
        }
        self.check_change(image, Work::Map);
        let client = shared.unwrap_or_else(|| self.connect(host, Program::Kernel));
        let handle = self.machine().ceph.open(client, image);
        let id = self.machine().add_device(handle, noshare, self.pid);
        let locked = self.acquire(handle, until);
        self.machine().finish_map(host, self.pid, locked.is_ok().then(|| self.time()));
        trace!(self, "maps disk-{image} as /dev/rbd{id} on host {host}: {locked:?}");
        locked.map(|()| id)
    }

    /// `rbd unmap`, which the kernel refuses for a device that is open.
    pub fn unmap(&self, host: HostId, id: u32, until: Duration) -> Result<(), i32> {
        let handle = self.machine().device(host, id).ok_or(model::EINVAL)?.handle;
        self.request(host, until)?;
        match self.machine().device(host, id).filter(|device| device.handle == handle) {
            None => return Err(model::EINVAL),
            Some(device) if !device.holders.is_empty() => return Err(EBUSY),
            Some(_) => {}
        }
        trace!(self, "unmaps /dev/rbd{id} (disk-{}) on host {host}", handle.image);
        self.check_unmap(host, id);
        self.machine().remove_device(host, handle);
        Ok(())
    }
}
