//! What has to hold for a start. It is judged by the simulated truth, never by a survey.
//!
//! 7. Never two writers on an image. No living client is fenced. No image is changed while a client
//!    uses it, and no device is unmapped that is about to be used.
//! 8. After a kill at any step, the next run on either node leaves the image as an undisturbed run
//!    would. A refused start leaves nothing mapped.
//! 9. A start is refused only for a reason that is still true, or that could not be read again.
//!    The hook first gives another client `watcher_grace` to go, even if its checks fail meanwhile.
//!    A process has 10 s to close a device, and the guest's old QEMU has 20 s. Only the hook's
//!    deadline may end such a wait early, and by no more than one pause.
//!    No start is refused while time is left and waiting alone would let the hook repair it.
//! 10. The hook answers within its deadline, and soon after the cause has gone. Neither it nor
//!     `start` pauses beyond its deadline, or waits for a second look that follows no first one.
//! 11. In all histories together, no more living clients are fenced with the tool than without it
//!     ([`super::no_history_breaks_an_invariant`]). That counts the fences of QEMU and Proxmox VE.
//! 12. A guest that starts safely without the tool starts with it, and every delay is one that the
//!     manual names ([`super::comparison`]).
//!
//! [`crate::excuses`] counts how often each of the following exceptions applies.
//!
//! # Exceptions that no tool can avoid
//!
//! - **Ceph has no way to look and act at once.** A client that opens an image after a run's last
//!   look at it is excused. That look must be from this run, and for a change of the image from
//!   under the run's locks. While that change lasts, other runs of the node may take such a client
//!   for the one that makes it.
//! - **A client without a watch cannot be seen.** It is no second writer. If it has had no watch on
//!   any image for 30 s, it may be fenced: nothing tells it from a dead one.
//! - **Only the tool is judged.** Proxmox VE, QEMU and people fence and unmap as they like. But the
//!   hook must not let a start take the lock of a client that it has last seen alive.
//! - **A map may outlive its killed program,** so another device of that image may be taken for it.
//! - **A device of a refused start may stay** if it cannot be unmapped: it is open, Ceph does not
//!   answer, sysfs cannot be read, or another task has the guest. That of a killed run stays until
//!   the next run on its own node, and until then the other node cannot repair the image.
//!
//! # Exceptions that we have chosen
//!
//! A stricter tool could do without these. It would refuse or delay healthy starts instead.
//!
//! - **A failed reading or a kill stops no start.** A writer is excused if the hook has never been
//!   able to see it, or was killed before it had finished a survey that shows it. A failed reading
//!   excuses no change.
//! - **Two kinds of second writer get in, as without the tool:** one on a disk in `shared_disks`
//!   whose image has no `exclusive-lock`, and the QEMU of a backup that a person resumes.
//! - **In a start by HA, a lock's owner with another address gets only one look.** It may be fenced
//!   if it has no watch on any image.
//! - **In a start by HA, a librbd owner's watches count only on the images that the run surveys.**
//! - **Any other start may leave a silent owner to QEMU or the kernel after one look** if it only
//!   reads, is short of time, meets a failure or a migration, or finds the image watched or mapped
//!   here. The same goes for an owner with this node's address that is no living process of it.
//! - **A lock may be broken beside clients that only read.** They permit no other change.
//! - **A machine behind the same NAT looks like a QEMU that has exited.** For 30 s after a failed
//!   start, the next one may go on beside its librbd client, while the image's lock is free. That
//!   excuses no change and no fence.
//! - **A start does not wait for the tool's own rebuild,** and its map fences that client if it
//!   falls silent. So the tool's own clients may be fenced.
//! - **The runs' locks are those of one node.** If guests on two nodes share a disk, a run on one
//!   may remove the record that a run on the other has just written, before that turns the features
//!   off. If that run is then killed, they stay off.
//! - **A busy device that cannot be read again may be reported as dead.** It blocks either way.
//! - **A start comes before what it does not need.** One that is slow, or meets a dead client, may
//!   leave an object map invalid, and so unused, or not add features that the image never had. The
//!   mark of a killed run may stay on a mapped image, where it means nothing. On a disk that is
//!   only read, such a start may also leave features off, as long as their mark stays.
//!
//! One choice goes the other way: **a reader on another host counts as a writer** unless it is a
//! recorded QEMU or `readers` lists it, so a safe start may be refused ([`super::comparison`]).

use super::Process;
use super::ceph::{ClientId, Handle, Program, WATCH_TIMEOUT};
use super::cluster::Cluster;
use super::comparison::Start;
use super::pve::{self, TaskResult};
use super::races;
use super::scenario::{Fact, HostId, ImageId};
use super::survey::image_named;
use super::tool::Tool;
use crate::chance::{NEVER, seconds};
use crate::excuses::{self, Excuse};
use crate::scheduler::Pid;
use rbd_preflight::diagnose::finding::Finding;
use rbd_preflight::facts::boot::Starter;
use rbd_preflight::flow::world::RunEvent;
use rbd_preflight::rbd::action::{ActionResult, Change};
use rbd_preflight::rbd::features::Features;
use rbd_preflight::rbd::findings::Code;
use rbd_preflight::settings::GuestSettings;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How long after its deadline the watchdog ends a hook.
const WATCHDOG: Duration = seconds(2);
/// The longest pause of the hook: between two checks, before it repeats a failed change, and before
/// a second look.
const PAUSE: Duration = seconds(5);
const PAUSE_AFTER_FAILURE: Duration = seconds(17);
const PAUSE_FOR_SECOND_LOOK: Duration = seconds(32);
/// The longest pause before a second look at a device.
const PAUSE_FOR_DEVICE: Duration = seconds(12);
/// What the hook needs besides `watcher_grace` to look at a lock's owner twice, and break the lock.
const TIME_TO_BREAK_LOCK: Duration = seconds(60);

/// How long the hook has to wait for a process that has a disk's device open.
pub fn time_to_close(is_old_qemu: bool) -> Duration {
    seconds(if is_old_qemu { 20 } else { 10 })
}

/// What a run is about to do to an image.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Work {
    Map,
    BreakLock,
    Repair,
}

#[derive(Default)]
pub struct Outcome {
    pub violations: BTreeSet<String>,
    pub excuses: BTreeSet<Excuse>,
    /// How often the things have happened that the invariants are about.
    pub counts: BTreeMap<&'static str, u64>,
    pub is_finished: bool,
    /// The living clients that were fenced, by whom.
    pub fenced: BTreeMap<&'static str, u64>,
    pub starts: Vec<Start>,
}

impl Outcome {
    pub fn count(&mut self, what: &'static str) {
        *self.counts.entry(what).or_default() += 1;
    }
}

/// What was true whenever one run of the tool looked.
#[derive(Default)]
pub struct Witness {
    node: HostId,
    vmid: u32,
    begun: Duration,
    /// Who starts the guest, if the run is the hook before a start.
    starter: Option<Starter>,
    /// When it has to answer, if it is that hook or `start`.
    deadline: Option<Duration>,
    locked_at: Duration,
    is_changing: bool,
    /// Whether it is taking a survey only to remove marks.
    is_aside: bool,
    looks: BTreeMap<ImageId, Look>,
    /// By now, and by the last survey that came to its end. The watchdog and the snippet go by the
    /// latter.
    known: Knowledge,
    surveyed: Knowledge,
    /// Whether a reading has failed since the run last paused, and whether a change has.
    has_failed_reading: bool,
    has_failed_change: bool,
    has_failed_map: bool,
    /// Whether a change was really tried and failed, or another task or run was in its way.
    was_thwarted: bool,
    /// Whether any reading of the run has failed.
    was_blind: bool,
    /// Whether a migration had locked the config when the run last read it.
    saw_migration: bool,
    /// Whether it has searched all images for a lock's owner, and has waited for a second look.
    has_searched: bool,
    has_looked_twice: bool,
}

/// What a run could know.
#[derive(Default, Clone)]
pub struct Knowledge {
    /// The other writers at each image, as of the last time that its watchers could be read.
    writers: BTreeMap<ImageId, Vec<Handle>>,
    /// The processes that had its device open, as of the last time that they could be read.
    holders: BTreeMap<ImageId, Vec<Pid>>,
    /// The owner of its lock, if the last complete search found it watching other images only.
    owners: BTreeMap<ImageId, Handle>,
    /// The causes that were there when they could last be read, or at any look since.
    causes: BTreeSet<(ImageId, Cause)>,
}

/// The truth about an image when a run last asked Ceph for it, whatever the answer was.
struct Look {
    at: Duration,
    /// The facts that the run could not read.
    unread: Vec<Fact>,
    /// The living clients that had a watch on it.
    users: Vec<Handle>,
    /// The owner of its lock.
    owner: Option<Handle>,
    /// The owner of its lock, if that was alive and had had a watch within the last 30 s.
    living_owner: Option<ClientId>,
    /// Why a living owner that is not the `living_owner` may be fenced.
    fence_excuse: Excuse,
    /// Whether the owner of its lock had no watch on it.
    is_owner_silent: bool,
    watchers: Vec<Handle>,
    features: Features,
}

/// What a start can be refused for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Cause {
    NoAnswer,
    /// Ceph lists a watch, which is not that of a device of this node.
    Watched,
    /// The owner of the lock has no watch on the image, but one on another, or a device here.
    OwnerElsewhere,
    Journaling,
    /// The image's object map lacks what a device has written, or will write.
    WrittenPastMap,
    DeviceOpen,
    DeviceFenced,
    DeviceUnwatched,
    /// A map by Proxmox VE would share a kernel client that is fenced.
    SharedClientFenced,
}

impl Cause {
    const ALL: [Self; 9] = [
        Self::NoAnswer,
        Self::Watched,
        Self::OwnerElsewhere,
        Self::Journaling,
        Self::WrittenPastMap,
        Self::DeviceOpen,
        Self::DeviceFenced,
        Self::DeviceUnwatched,
        Self::SharedClientFenced,
    ];

    fn of(code: Code) -> Option<Self> {
        Some(match code {
            Code::ClusterUnreachable | Code::OsdsSilent => Self::NoAnswer,
            Code::InUseElsewhere | Code::LockDying => Self::Watched,
            Code::LockOwnerAlive => Self::OwnerElsewhere,
            Code::JournalingOnKrbd => Self::Journaling,
            Code::ObjectMapIncomplete => Self::WrittenPastMap,
            Code::MappingBusy => Self::DeviceOpen,
            Code::MappingDead => Self::DeviceFenced,
            Code::MappingUnwatched => Self::DeviceUnwatched,
            Code::NotMapped => Self::SharedClientFenced,
            _ => return None,
        })
    }

    /// What shows that it is gone, besides the image itself. Any other fact is unrelated.
    fn facts(self) -> &'static [Fact] {
        match self {
            Self::NoAnswer | Self::Journaling => &[],
            Self::Watched => &[Fact::Watchers],
            Self::OwnerElsewhere => {
                &[Fact::Watchers, Fact::Lock, Fact::OtherImages, Fact::Mappings, Fact::Blocklist]
            }
            Self::WrittenPastMap => &[Fact::Records, Fact::Flags, Fact::Mappings],
            Self::DeviceOpen => &[Fact::Mappings, Fact::Holders],
            Self::DeviceFenced | Self::SharedClientFenced => &[Fact::Mappings, Fact::Blocklist],
            Self::DeviceUnwatched => &[Fact::Mappings, Fact::Watchers],
        }
    }

    /// Whether it is there, by the last look at Ceph and the node as it is now.
    fn is_there(self, cluster: &Cluster, (node, id): (HostId, ImageId), look: &Look) -> bool {
        let mut devices = cluster.devices(node).filter(|device| device.handle.image == id);
        let (ceph, image) = (&cluster.ceph, &cluster.ceph.images[id]);
        match self {
            Self::NoAnswer => look.unread.contains(&Fact::Answer),
            Self::Watched => {
                let own: Vec<Handle> = devices.map(|device| device.handle).collect();
                let is_known = !look.unread.contains(&Fact::Mappings);
                look.watchers.iter().any(|watcher| !(is_known && own.contains(watcher)))
            }
            Self::OwnerElsewhere => look.is_owner_silent,
            Self::Journaling => look.features.contains(Features::JOURNALING),
            Self::WrittenPastMap => {
                let is_noted =
                    image.records.client.as_ref().is_some_and(|it| it.keeps_no_object_map());
                is_noted || devices.any(|it| !it.features.contains(Features::OBJECT_MAP))
            }
            Self::DeviceOpen => devices.any(|device| !device.holders.is_empty()),
            Self::DeviceFenced => devices.any(|it| ceph.clients[it.handle.client].is_fenced),
            Self::SharedClientFenced => {
                cluster.hosts[node].shared_client.is_some_and(|it| ceph.clients[it].is_fenced)
            }
            Self::DeviceUnwatched => devices.any(|it| !look.watchers.contains(&it.handle)),
        }
    }
}

impl Witness {
    pub fn new(node: HostId, vmid: u32, begun: Duration) -> Self {
        Self { node, vmid, begun, ..Self::default() }
    }

    /// Whether the run's answer rests on the survey that it is taking. That after a failed change
    /// only asks whether the change was made all the same.
    fn is_judged(&self) -> bool {
        !self.is_changing && !self.is_aside
    }

    /// Invariant 7: the harm that a start does at an image although the hook knew enough.
    fn harm_of_start(
        &self,
        known: &Knowledge,
        cluster: &Cluster,
        image: ImageId,
        now: Duration,
    ) -> Option<String> {
        let mut writers = known.writers.get(&image).into_iter().flatten();
        let seen = known.holders.get(&image).map_or(&[][..], Vec::as_slice);
        let mut devices = cluster.devices(self.node).filter(|it| it.handle.image == image);
        let is_held = devices.any(|device| {
            cluster.ceph.is_open(device.handle)
                && device
                    .holders
                    .iter()
                    .any(|(pid, guest)| seen.contains(pid) && !cluster.only_reads(*guest, image))
        });
        let has_no_lock = |look: &Look| !look.features.contains(Features::EXCLUSIVE_LOCK);
        let is_shared =
            cluster.scenario.shares(image) && self.looks.get(&image).is_some_and(has_no_lock);
        let has_writer = is_held || writers.any(|writer| cluster.ceph.is_open(*writer));
        if has_writer && cluster.writes(self.vmid, image) && !is_shared {
            return Some("7: a start goes on beside another writer".to_owned());
        }
        let owner = cluster.ceph.images[image].owner?;
        let is_fenced = cluster.takes_lock(self.vmid, image)
            && known.owners.get(&image) == Some(&owner)
            && cluster.watches_only_elsewhere(owner, now);
        is_fenced.then(|| "7: a start goes on that will fence a living client".to_owned())
    }

    /// Returns the excuse for a start that goes on beside another writer of an image, if there is
    /// such a writer and [`Self::harm_of_start`] finds no fault.
    fn excuse_for_writer(
        &self,
        cluster: &Cluster,
        image: ImageId,
        now: Duration,
    ) -> Option<Excuse> {
        let writers = cluster.other_writers(self.node, self.vmid, image, now);
        if writers.is_empty() || !cluster.writes(self.vmid, image) {
            return None;
        }
        let look = self.looks.get(&image).filter(|look| look.has_read(&[Fact::Watchers]));
        let Some(look) = look else { return Some(excuses::WATCHERS_UNREAD) };
        if cluster.scenario.shares(image) && !look.features.contains(Features::EXCLUSIVE_LOCK) {
            Some(excuses::SHARED_DISK)
        } else if writers.iter().any(|writer| look.users.contains(writer)) {
            Some(excuses::BEHIND_NAT)
        } else {
            Some(excuses::OPENED_AFTER_LOOK)
        }
    }
}

/// What the simulation tells the invariants.
impl Cluster {
    fn witness(&mut self, pid: Pid) -> &mut Witness {
        self.witnesses.get_mut(&pid).expect("it is a run of the tool")
    }

    pub fn note_hook(&mut self, pid: Pid, starter: Starter, settings: &GuestSettings) {
        let grace =
            if starter == Starter::Person { Duration::ZERO } else { settings.watcher_grace };
        let witness = self.witness(pid);
        witness.starter = Some(starter);
        witness.deadline = Some(witness.begun + settings.deadline + grace);
    }

    pub fn note_deadline(&mut self, pid: Pid, deadline: Duration) {
        self.witness(pid).deadline = Some(deadline);
    }

    pub fn note_watchdog(&mut self, hook: Pid, watchdog: Pid) {
        self.outcome.count("hooks ended by the watchdog");
        self.doomed.remove(&watchdog);
        let witness = self.witnesses.remove(&hook).expect("the hook has begun");
        *self.witness(watchdog) = Witness { known: witness.surveyed.clone(), ..witness };
        let devices = self.hosts.iter_mut().flat_map(|host| &mut host.devices);
        devices.filter(|it| it.made_by == hook).for_each(|device| device.made_by = watchdog);
    }

    pub fn note_locks(&mut self, pid: Pid, now: Duration) {
        self.witness(pid).locked_at = now;
    }

    pub fn note_changing(&mut self, pid: Pid, is_changing: bool) {
        self.witness(pid).is_changing = is_changing;
    }

    pub fn note_letting_go(&mut self, pid: Pid) {
        self.witness(pid).has_failed_reading = false;
    }

    pub fn note_aside(&mut self, pid: Pid, is_aside: bool) {
        self.witness(pid).is_aside = is_aside;
    }

    pub fn note_config(&mut self, pid: Pid, vmid: u32) {
        self.witness(pid).saw_migration = self.guest(vmid).migration.holder().is_some();
    }

    pub fn note_failure(&mut self, pid: Pid) {
        self.witness(pid).has_failed_reading = true;
        self.witness(pid).was_blind = true;
    }

    /// Returns what a run knows before a survey.
    pub fn knowledge_of(&mut self, pid: Pid) -> Knowledge {
        self.witness(pid).known.clone()
    }

    /// /etc/pve has gone during a survey, which therefore shows no earlier cause to be gone.
    pub fn note_outage(&mut self, pid: Pid, before: Knowledge) {
        self.note_failure(pid);
        self.witness(pid).known.causes.extend(before.causes);
        self.outcome.count("surveys during which /etc/pve has gone");
    }

    pub fn note_kill(&mut self, pid: Pid) {
        self.killed_runs.insert(pid);
        let is_changing = self.witness(pid).is_changing;
        self.outcome.count(if is_changing { "kills during a change" } else { "other kills" });
        if self.has_features_off(pid) {
            self.outcome.count("kills while features were off");
        }
    }

    pub fn note_event(&mut self, pid: Pid, event: RunEvent<'_>) {
        let what = match event {
            RunEvent::Reasons(_) => {
                let witness = self.witness(pid);
                return witness.surveyed.clone_from(&witness.known);
            }
            RunEvent::SecondLook(_) => "second looks",
            RunEvent::NotChecked(_) => "checks that failed after a reason was found",
            RunEvent::Changed(report) if !report.done() => {
                self.witness(pid).has_failed_change = true;
                self.witness(pid).has_failed_map |= report.action.is_map();
                self.witness(pid).was_thwarted |=
                    !matches!(report.result, ActionResult::Withheld { .. });
                "changes that failed or were withheld"
            }
            RunEvent::Changed(report) => match report.action.change {
                Change::Unmap { .. } => "unmaps",
                Change::BreakLock { .. } => "locks broken",
                Change::DisableFeatures { .. } => "features disabled",
                Change::EnableFeatures { .. } => "features enabled",
                Change::InvalidateObjectMap { .. } => "object maps flagged",
                Change::RebuildObjectMap { .. } => "object maps rebuilt",
                Change::Map { noshare: true, .. } => "maps beside a fenced kernel client",
                Change::Map { .. } => "other maps",
                Change::AddNoshare { .. } | Change::RestoreMapOptions { .. } => "map options",
            },
            _ => return,
        };
        self.outcome.count(what);
    }

    /// Whether a start has to wait for a watch to lapse, or for a second look at a client.
    pub fn has_silent_client(&self, images: &[ImageId], now: Duration) -> bool {
        let is_silent = |image: &ImageId| {
            let owner = self.ceph.images[*image].owner;
            let mut clients = self.ceph.watchers(*image, now).chain(owner);
            clients.any(|handle| self.ceph.lapses_at(handle) != NEVER)
        };
        images.iter().any(is_silent)
    }

    /// Whether a lock's owner is alive and watches another image, but not the locked one.
    fn watches_only_elsewhere(&self, owner: Handle, now: Duration) -> bool {
        let client = &self.ceph.clients[owner.client];
        let watches = |image| self.ceph.watchers(image, now).any(|it| it.client == owner.client);
        client.can_write()
            && client.program != Program::Tool
            && !watches(owner.image)
            && (0..self.ceph.images.len()).any(watches)
    }

    /// Returns the living clients that watch an image and may write to it, except the tool's, the
    /// node's kernel and the guest's own QEMU there.
    fn other_writers(&self, node: HostId, vmid: u32, image: ImageId, now: Duration) -> Vec<Handle> {
        let mut writers = Vec::new();
        for watcher in self.ceph.watchers(image, now) {
            let client = &self.ceph.clients[watcher.client];
            let is_own = client.host == node
                && [Program::Kernel, Program::Qemu(vmid)].contains(&client.program);
            let may_write = self.ceph.is_open(watcher) && !client.only_reads;
            if may_write && !is_own && client.program != Program::Tool {
                writers.push(watcher);
            }
        }
        writers
    }

    /// Whether another client may write to a disk that the guest writes to.
    pub fn has_other_writer(&self, node: HostId, vmid: u32, now: Duration) -> bool {
        self.guest(vmid).disks.iter().any(|&image| {
            !self.only_reads(Some(vmid), image)
                && !self.other_writers(node, vmid, image, now).is_empty()
        })
    }

    /// Whether any process is left but the guests' QEMUs.
    pub fn is_busy(&self) -> bool {
        let qemus = self.guests.iter().flat_map(|guest| guest.qemu).flatten();
        self.processes.len() > qemus.count()
    }
}

impl Tool<'_> {
    /// The run has just asked Ceph for these images.
    pub fn note_images(&self, images: &[ImageId], is_answered: bool) {
        let (cluster, now) = (&mut *self.p.machine(), self.p.time());
        for &image in images {
            let is_unread = |fact: &Fact| {
                let is_of_node =
                    matches!(fact, Fact::Config | Fact::Mappings | Fact::Holders | Fact::Processes);
                let is_of_image = !matches!(fact, Fact::Blocklist | Fact::OtherImages);
                !is_of_node
                    && (!is_answered
                        || !self.can_read(cluster, *fact, is_of_image.then_some(image)))
            };
            let (ceph, unread) =
                (&cluster.ceph, Vec::from_iter(Fact::ALL.into_iter().filter(is_unread)));
            let watchers: Vec<Handle> = ceph.watchers(image, now).collect();
            let users: Vec<Handle> =
                watchers.iter().copied().filter(|it| ceph.is_open(*it)).collect();
            let (behind, users): (Vec<Handle>, Vec<Handle>) =
                users.into_iter().partition(|it| self.is_behind(cluster, *it));
            let is_mistaken =
                behind.iter().any(|it| ceph.clients[it.client].program != Program::Tool);
            let owner = ceph.images[image].owner;
            let was_heard = |client: &ClientId| {
                let mut own = ceph.watches.iter().filter(|watch| watch.handle.client == *client);
                ceph.clients[*client].can_write()
                    && own.any(|it| {
                        now < it.lapses_at + WATCH_TIMEOUT
                            && self.must_see(cluster, it.handle, images)
                    })
            };
            let living_owner = owner.filter(|owner| !self.gets_one_look(cluster, *owner, images));
            let living_owner = living_owner.map(|owner| owner.client).filter(was_heard);
            let fence_excuse = match owner {
                Some(owner) if was_heard(&owner.client) => excuses::ONE_LOOK_BY_HA,
                Some(owner) if cluster.watches_only_elsewhere(owner, now) => {
                    excuses::OTHER_IMAGES_UNSEEN
                }
                Some(_) => excuses::FENCED_WITHOUT_WATCH,
                None => excuses::OPENED_AFTER_LOOK,
            };
            let is_owner_silent = owner.is_some_and(|owner| !watchers.contains(&owner));
            let features = ceph.images[image].model.features;
            let last_start = cluster.hosts[self.node].last_starts.get(&self.vmid);
            let has_just_failed =
                last_start.and_then(|(_, at)| *at).is_some_and(|at| now <= at + WATCH_TIMEOUT);
            let has_free_lock = owner.is_none()
                && ceph.images[image].model.features.contains(Features::EXCLUSIVE_LOCK);
            let addresses = cluster.scenario.addresses;
            let is_writer = |handle: &&Handle| {
                let client = &ceph.clients[handle.client];
                let is_own_kernel = client.program == Program::Kernel && client.host == self.node;
                let is_masqueraded =
                    client.host != self.node && addresses[client.host] == addresses[self.node];
                let is_excused = is_masqueraded
                    && client.program != Program::Kernel
                    && has_just_failed
                    && has_free_lock;
                client.program != Program::Tool
                    && !client.only_reads
                    && !is_own_kernel
                    && !is_excused
            };
            let writers = users.iter().filter(is_writer).copied().collect();
            let look = Look {
                at: now,
                unread,
                users,
                owner,
                living_owner,
                fence_excuse,
                is_owner_silent,
                watchers,
                features,
            };
            if is_mistaken {
                cluster.outcome.excuses.insert(excuses::TAKEN_FOR_OTHER_RUN);
            }
            let witness = cluster.witness(self.p.pid);
            if look.has_read(&[Fact::Watchers]) && witness.is_judged() {
                witness.known.writers.insert(image, writers);
                if !is_owner_silent {
                    witness.known.owners.remove(&image);
                }
            }
            let is_before_map = witness.starter.is_some() && !witness.is_changing;
            let has_quiet_owner = look.is_owner_silent && look.living_owner.is_some();
            let locked_at = witness.locked_at;
            let was_free = |last: Look| {
                last.at < locked_at && last.watchers.is_empty() && !last.is_owner_silent
            };
            let was_free = witness.looks.insert(image, look).is_some_and(was_free);
            if is_before_map && was_free && has_quiet_owner {
                cluster.outcome.count(races::OWNER_BEFORE_MAP);
            }
        }
    }

    /// Whether a run that surveys these images has to find this watch of a lock's owner.
    fn must_see(&self, cluster: &Cluster, watch: Handle, surveyed: &[ImageId]) -> bool {
        !self.is_below_ha(cluster)
            || cluster.ceph.clients[watch.client].program == Program::Kernel
            || surveyed.contains(&watch.image)
    }

    /// Whether such a run has to find that a lock's owner watches only other images.
    fn must_see_elsewhere(&self, cluster: &Cluster, owner: Handle, surveyed: &[ImageId]) -> bool {
        let (ceph, now) = (&cluster.ceph, self.p.time());
        let mut watches = (0..ceph.images.len()).flat_map(|image| ceph.watchers(image, now));
        cluster.watches_only_elsewhere(owner, now)
            && watches.any(|it| it.client == owner.client && self.must_see(cluster, it, surveyed))
    }

    fn gets_one_look(&self, cluster: &Cluster, owner: Handle, surveyed: &[ImageId]) -> bool {
        let (addresses, host) =
            (cluster.scenario.addresses, cluster.ceph.clients[owner.client].host);
        self.is_below_ha(cluster)
            && addresses[host] != addresses[self.node]
            && !self.must_see_elsewhere(cluster, owner, surveyed)
            && cluster.ceph.watchers(owner.image, self.p.time()).all(|it| it != owner)
    }

    /// The run has surveyed these images, and has just searched for these clients.
    pub fn note_search(&self, cluster: &mut Cluster, clients: &[u64], surveyed: &[ImageId]) {
        cluster.witness(self.p.pid).has_searched = true;
        for image in cluster.guest(self.vmid).disks.clone() {
            let Some(owner) = cluster.ceph.images[image].owner else { continue };
            let is_alive = self.must_see_elsewhere(cluster, owner, surveyed);
            let witness = cluster.witness(self.p.pid);
            if !clients.contains(&(owner.client as u64)) || !witness.is_judged() {
                continue;
            }
            let is_certain =
                |look: &Look| look.is_owner_silent && look.has_read(Cause::OwnerElsewhere.facts());
            if !is_alive {
                witness.known.owners.remove(&image);
            } else if witness.looks.get(&image).is_some_and(is_certain) {
                witness.known.owners.insert(image, owner);
            }
        }
    }

    /// Whether a client has opened its image after the last look of another run of this node, which
    /// is changing the image now.
    fn is_behind(&self, cluster: &Cluster, user: Handle) -> bool {
        let lock = cluster.hosts[self.node].run_locks.get(&user.image).filter(|it| it.is_changing);
        let run = lock.and_then(|lock| lock.file.holder()).filter(|run| *run != self.p.pid);
        let look = run.and_then(|run| cluster.witnesses.get(&run)?.looks.get(&user.image));
        look.is_some_and(|look| !look.watchers.contains(&user))
    }

    /// The run is about to record its guest's clients.
    pub fn count_lookalikes(&self) {
        let (cluster, now) = (&mut *self.p.machine(), self.p.time());
        let addresses = cluster.scenario.addresses;
        let has_only_lookalike = |image: &ImageId| {
            let hosts =
                cluster.ceph.watchers(*image, now).map(|it| cluster.ceph.clients[it.client].host);
            matches!(Vec::from_iter(hosts)[..], [host]
                if host != self.node && addresses[host] == addresses[self.node])
        };
        let disks = &cluster.guest(self.vmid).disks;
        if cluster.runs(self.vmid, self.node) && disks.iter().any(has_only_lookalike) {
            cluster.outcome.count(races::WATCHER_BEHIND_NAT);
        }
    }

    /// The run has just read its node, for a survey of these images.
    pub fn note_devices(&self, images: impl Iterator<Item = ImageId>) {
        let cluster = &mut *self.p.machine();
        let mut witness = std::mem::take(cluster.witness(self.p.pid));
        let is_judged = witness.is_judged();
        for image in images {
            let look = witness.looks.get_mut(&image).expect("Ceph is asked first");
            look.unread.retain(|fact| !matches!(fact, Fact::Mappings | Fact::Holders));
            let of_node = [Fact::Mappings, Fact::Holders].into_iter();
            look.unread.extend(of_node.filter(|fact| !self.can_read(cluster, *fact, None)));
            witness.has_failed_reading |= !look.unread.is_empty();
            witness.was_blind |= !look.unread.is_empty();
            for cause in Cause::ALL {
                if cause.is_there(cluster, (self.node, image), look) {
                    witness.known.causes.insert((image, cause));
                } else if look.has_read(cause.facts()) && is_judged {
                    witness.known.causes.remove(&(image, cause));
                }
            }
            let is_incoming = |vmid: u32| {
                let guest = cluster.guest(vmid);
                guest.node != self.node && guest.migration.holder().is_some()
            };
            let is_unopened = cluster.devices(self.node).any(|it| {
                it.handle.image == image && it.activated_by.is_some() && it.holders.is_empty()
            });
            if witness.starter.is_some() && is_unopened && cluster.naming(image).any(is_incoming) {
                cluster.outcome.count(races::DEVICE_OF_MIGRATION);
            }
            if look.has_read(Cause::DeviceOpen.facts()) && is_judged {
                let devices = cluster.devices(self.node).filter(|it| it.handle.image == image);
                let holders = devices.flat_map(|device| &device.holders).map(|(pid, _)| *pid);
                witness.known.holders.insert(image, holders.collect());
            }
        }
        *cluster.witness(self.p.pid) = witness;
    }

    /// Invariants 7, 9 and 10, when the hook answers.
    pub fn check_answer<'a>(&self, goes_on: bool, reasons: impl Iterator<Item = &'a Finding>) {
        let (p, mut violations) = (self.p, Vec::new());
        let mut used = BTreeSet::new();
        let mut cluster = p.machine();
        let (witness, disks) = (&cluster.witnesses[&p.pid], &cluster.guest(self.vmid).disks);
        let GuestSettings { deadline, watcher_grace, watcher_grace_of_ha, .. } =
            self.policy.settings;
        if witness.deadline.is_some_and(|deadline| p.time() > deadline + WATCHDOG) {
            violations.push("10: the hook answers after its deadline".to_owned());
        }
        let mut counts = vec![if goes_on { "starts that go on" } else { "refusals" }];
        for &image in disks.iter().filter(|_| goes_on) {
            violations.extend(witness.harm_of_start(&witness.known, &cluster, image, p.time()));
            used.extend(witness.excuse_for_writer(&cluster, image, p.time()));
            if !witness.has_looked_twice && self.has_quiet_owner(&cluster, image) {
                match self.excuse_for_one_look(&cluster, image) {
                    Some(excuse) => drop(used.insert(excuse)),
                    None => violations
                        .push("7: a start goes on after one look at a lock's owner".to_owned()),
                }
            }
            if !witness.looks.contains_key(&image) {
                let is_cut_off = cluster.hosts[self.node].cut_until > p.time();
                if witness.has_failed_reading || is_cut_off {
                    used.insert(excuses::IMAGE_UNREAD);
                } else {
                    violations.push("7: a start goes on without a look at its disk".to_owned());
                }
            }
        }
        let reasons: Vec<&Finding> = reasons.filter(|_| !goes_on).collect();
        let is_client = |reason: &&Finding| {
            matches!(Cause::of(reason.code), Some(Cause::Watched | Cause::OwnerElsewhere))
        };
        let is_at_deadline = p.time() + PAUSE >= witness.begun + deadline;
        let is_refused_before =
            |limit| !goes_on && !is_at_deadline && p.time() < witness.begun + limit;
        let grace = if self.is_below_ha(&cluster) { watcher_grace_of_ha } else { watcher_grace };
        if is_refused_before(grace) && reasons.iter().all(is_client) {
            violations.push("9: a start is refused before a client has had time to go".to_owned());
        }
        if !goes_on && reasons.iter().all(|reason| reason.code == Code::MappingBusy) {
            counts.push(races::DEVICE_STAYS_OPEN);
            if self.time_for_holders(&cluster).is_some_and(is_refused_before) {
                violations.push("9: a start is refused before a holder has had time".to_owned());
            }
        }
        let has_time = p.time() + TIME_TO_BREAK_LOCK < witness.begun + deadline;
        let is_curable = |reason: &&Finding| self.is_curable(&cluster, reason);
        if has_time && !goes_on && reasons.iter().all(is_curable) {
            violations.push("9: a start is refused that waiting would have cured".to_owned());
        }
        for reason in reasons {
            if reason.code == Code::LockOwnerAlive {
                counts.push("refusals for a lock's owner that watches other images");
            }
            let of_reason = reason.image.as_deref().map(image_named);
            let is_only_read = of_reason.is_some_and(|image| !cluster.writes(self.vmid, image));
            if is_only_read && Cause::of(reason.code) == Some(Cause::Watched) {
                violations.push("12: a start that only reads is refused for a client".to_owned());
            }
            let look = of_reason.and_then(|image| witness.looks.get(&image));
            // A device that was in the way and cannot be read again may have been fenced since.
            let may_be_fenced = |cause: Cause| {
                matches!(cause, Cause::DeviceOpen | Cause::DeviceUnwatched)
                    && reason.code == Code::MappingDead
                    && look.is_some_and(|look| look.unread.contains(&Fact::Mappings))
            };
            let of_image = witness.known.causes.iter();
            let of_image = of_image.filter(|(image, _)| of_reason.is_none_or(|it| it == *image));
            let causes: Vec<Cause> = of_image.map(|(_, cause)| *cause).collect();
            let is_of_map = matches!(
                reason.code,
                Code::MapFailed | Code::ClusterUnreachable | Code::NodeClientBlocklisted
            );
            let is_true = Cause::of(reason.code).is_some_and(|cause| causes.contains(&cause))
                || is_of_map && witness.has_failed_map;
            if !is_true && causes.into_iter().any(may_be_fenced) {
                used.insert(excuses::BUSY_CALLED_DEAD);
            } else if !is_true {
                violations
                    .push(format!("9: a start is refused for {}, which is not so", reason.code));
            }
            let cause = Cause::of(reason.code).filter(|cause| *cause != Cause::NoAnswer);
            if cause.zip(look).is_some_and(|(cause, look)| !look.has_read(cause.facts())) {
                counts.push("reasons that could not be read again");
            }
        }
        counts.into_iter().for_each(|what| cluster.outcome.count(what));
        cluster.outcome.excuses.append(&mut used);
        drop(cluster);
        violations.iter().for_each(|violation| p.violate(violation));
    }

    /// Returns the time that the processes get which the run has last seen on the guest's devices.
    /// Another guest gets none, because it will not close its disk by itself.
    fn time_for_holders(&self, cluster: &Cluster) -> Option<Duration> {
        let seen = &cluster.witnesses[&self.p.pid].surveyed.holders;
        let mut longest = None;
        for device in cluster.devices(self.node) {
            let Some(seen) = seen.get(&device.handle.image) else { continue };
            for (_, guest) in device.holders.iter().filter(|(pid, _)| seen.contains(pid)) {
                if guest.is_some_and(|guest| guest != self.vmid) {
                    return None;
                }
                longest = longest.max(Some(time_to_close(guest.is_some())));
            }
        }
        longest
    }

    /// Whether the hook can repair this, and nothing but time is in the way.
    fn is_curable(&self, cluster: &Cluster, reason: &Finding) -> bool {
        let witness = &cluster.witnesses[&self.p.pid];
        let Some(image) = reason.image.as_deref().map(image_named) else { return false };
        let has = |cause| witness.known.causes.contains(&(image, cause));
        let is_repairable = match Cause::of(reason.code) {
            Some(Cause::DeviceFenced | Cause::DeviceUnwatched) => true,
            Some(Cause::Journaling) => !has(Cause::Watched),
            _ => false,
        };
        let is_used = has(Cause::DeviceOpen)
            || cluster.naming(image).count() > 1
            || cluster.guest(self.vmid).migration.holder().is_some()
            || witness.saw_migration;
        // That setting limits the wait for whatever has held a repair up.
        let may_wait = self.p.time() < witness.begun + self.policy.settings.watcher_grace;
        is_repairable && !is_used && may_wait && !witness.was_thwarted
    }

    /// Whether the last look found a living owner of the lock that had only just lost its watch.
    fn has_quiet_owner(&self, cluster: &Cluster, image: ImageId) -> bool {
        let look = cluster.witnesses[&self.p.pid].looks.get(&image);
        look.is_some_and(|look| look.is_owner_silent && look.living_owner.is_some())
    }

    /// Returns why a start may go on after only one look at such an owner, or `None` if it may not.
    fn excuse_for_one_look(&self, cluster: &Cluster, image: ImageId) -> Option<Excuse> {
        let witness = &cluster.witnesses[&self.p.pid];
        let look = &witness.looks[&image];
        let GuestSettings { deadline, watcher_grace, .. } = self.policy.settings;
        let owner = &cluster.ceph.clients[look.living_owner.expect("the owner is quiet")];
        let addresses = cluster.scenario.addresses;
        let is_process_here = owner.host == self.node && owner.process.is_some() && owner.is_alive;
        let may_have_exited = addresses[owner.host] == addresses[self.node] && !is_process_here;
        let is_in_use = !look.watchers.is_empty() || cluster.linked(self.node, image).is_some();
        // Its last watch elsewhere may have ended between that look and the search, and it may
        // have released the lock too.
        let is_failover = cluster.ceph.images[image]
            .owner
            .or(look.owner)
            .is_some_and(|it| self.gets_one_look(cluster, it, &cluster.guest(self.vmid).disks));
        if is_failover {
            Some(excuses::ONE_LOOK_BY_HA)
        } else if is_in_use || may_have_exited {
            Some(excuses::ONE_LOOK_LEFT_TO_QEMU)
        } else if !cluster.writes(self.vmid, image) {
            Some(excuses::ONE_LOOK_BY_READER)
        } else if witness.saw_migration || witness.was_blind || witness.has_failed_change {
            // The hook changes nothing for a guest whose migration has not ended.
            Some(excuses::ONE_LOOK_IN_TROUBLE)
        } else if self.p.time() + watcher_grace + TIME_TO_BREAK_LOCK >= witness.begun + deadline {
            Some(excuses::ONE_LOOK_IN_A_HURRY)
        } else {
            None
        }
    }

    /// Invariant 10: only a complete search is a first look at a lock's owner.
    pub fn check_second_look(&self, wait: Duration) {
        self.p.machine().witness(self.p.pid).has_looked_twice = true;
        let has_searched = self.p.machine().witness(self.p.pid).has_searched;
        if wait > PAUSE_FOR_DEVICE && !has_searched {
            self.p.violate("10: a run waits for a second look without a first one");
        }
    }

    /// Invariant 10: the hook only pauses while something is in the way, and soon looks again.
    pub fn check_sleep(&self, time: Duration) {
        let mut cluster = self.p.machine();
        let witness = cluster.witness(self.p.pid);
        let is_silent = |(_, cause): &(ImageId, Cause)| {
            matches!(cause, Cause::OwnerElsewhere | Cause::DeviceUnwatched)
        };
        let is_in_the_way = witness.known.causes.iter().any(|it| it.1 != Cause::SharedClientFenced);
        let longest = match std::mem::take(&mut witness.has_failed_reading) {
            _ if witness.starter.is_none() => NEVER,
            _ if witness.known.causes.iter().any(is_silent) => PAUSE_FOR_SECOND_LOOK,
            _ if witness.has_failed_change => PAUSE_AFTER_FAILURE,
            has_failed_reading if has_failed_reading || is_in_the_way => PAUSE,
            _ => Duration::ZERO,
        };
        let is_late =
            witness.deadline.is_some_and(|it| !time.is_zero() && self.p.time() + time > it);
        drop(cluster);
        if is_late {
            self.p.violate("10: a run pauses beyond its deadline");
        }
        if time > longest {
            self.p.violate("10: the hook waits for nothing, or pauses for too long");
        }
    }

    /// The run is about to remove the record of features that it takes for outdated.
    pub fn note_outdated_features(&self, image: ImageId) {
        let cluster = &mut *self.p.machine();
        let lock = cluster.hosts[1 - self.node].run_locks.get(&image);
        let is_in_use = lock.is_some_and(|lock| lock.is_changing && lock.file.holder().is_some());
        let is_shared = cluster.naming(image).count() > 1;
        let record = cluster.ceph.images[image].records.features.as_ref();
        if let Some(record) = record
            && is_in_use
            && is_shared
        {
            cluster.lost_records.insert(image, record.features);
        }
    }

    /// Invariant 8, when a run has given up its start.
    pub fn check_nothing_mapped(&self) {
        let cluster = self.p.machine();
        let is_left = cluster.devices(self.node).any(|device| device.made_by == self.p.pid);
        let is_excused =
            cluster.witnesses[&self.p.pid].has_failed_reading || cluster.runs(self.vmid, self.node);
        drop(cluster);
        if is_left && is_excused {
            self.p.excuse(excuses::DEVICE_NOT_UNMAPPED);
        } else if is_left {
            self.p.violate("8: a refused start leaves a device mapped");
        }
    }
}

impl Look {
    fn has_read(&self, facts: &[Fact]) -> bool {
        let mut needed = [Fact::Answer, Fact::Image].iter().chain(facts);
        needed.all(|fact| !self.unread.contains(fact))
    }
}

impl Process<'_> {
    fn violate(&self, what: &str) {
        trace!(self, "VIOLATES {what}");
        self.machine().outcome.violations.insert(what.to_owned());
    }

    pub fn excuse(&self, excuse: Excuse) {
        self.machine().outcome.excuses.insert(excuse);
    }

    /// Invariant 7, when the snippet answers for a hook that was killed.
    pub fn check_killed_hook(&self, hook: Pid, goes_on: bool) {
        let mut cluster = self.machine();
        if !goes_on {
            return cluster.outcome.count("refusals of a killed hook");
        }
        cluster.outcome.count("starts that go on after a killed hook");
        let witness = &cluster.witnesses[&hook];
        let harm =
            |it: &ImageId| witness.harm_of_start(&witness.surveyed, &cluster, *it, self.time());
        let harm = cluster.guest(witness.vmid).disks.iter().find_map(harm);
        let has_writer = cluster.has_other_writer(witness.node, witness.vmid, self.time());
        drop(cluster);
        match harm {
            Some(harm) => self.violate(&format!("{harm}, after its hook was killed")),
            None if has_writer => self.excuse(excuses::KILLED_BEFORE_LOOK),
            None => {}
        }
    }

    /// Invariant 7, when this process is about to change or map an image.
    pub fn check_change(&self, image: ImageId, work: Work) {
        let (cluster, is_map) = (self.machine(), work == Work::Map);
        let Some(witness) = cluster.witnesses.get(&self.pid) else { return };
        // Another run of the tool hands the lock over to a map.
        let is_in_the_way = |user: &Handle| {
            let is_tool = cluster.ceph.clients[user.client].program == Program::Tool;
            let is_excused =
                work == Work::BreakLock && cluster.ceph.clients[user.client].only_reads;
            cluster.ceph.is_open(*user) && !(is_map && is_tool) && !is_excused
        };
        let look = witness.looks.get(&image).filter(|look| is_map || look.at >= witness.locked_at);
        let violation = match look {
            None => "7: an image is changed without a fresh look",
            Some(look) if !look.has_read(&[Fact::Watchers, Fact::Lock]) => {
                "7: an image is changed whose users are not known"
            }
            Some(look) if look.users.iter().any(is_in_the_way) => {
                "7: an image is changed or mapped while a client uses it"
            }
            Some(look) => {
                let mut writers =
                    cluster.other_writers(witness.node, witness.vmid, image, self.time());
                writers.retain(|writer| !look.watchers.contains(writer));
                let has_reader = look.users.iter().any(|user| cluster.ceph.is_open(*user));
                drop(cluster);
                if !writers.is_empty() {
                    self.excuse(excuses::OPENED_AFTER_LOOK);
                }
                if has_reader && work == Work::BreakLock {
                    self.excuse(excuses::LOCK_BESIDE_READER);
                }
                return;
            }
        };
        drop(cluster);
        self.violate(violation);
    }

    /// Invariants 7 and 11, when this process is about to fence the owner of a lock.
    pub fn check_fence(&self, owner: Handle) {
        let mut cluster = self.machine();
        let client = &cluster.ceph.clients[owner.client];
        if !client.can_write() {
            return;
        }
        if client.program == Program::Tool {
            cluster.outcome.excuses.insert(excuses::OWN_CLIENT_FENCED);
            return;
        }
        let look = cluster.witnesses.get(&self.pid).map(|witness| &witness.looks[&owner.image]);
        let was_heard = look.is_some_and(|look| look.living_owner == Some(owner.client));
        let (by, excuse) = match (look, self.program()) {
            (Some(look), _) => ("the tool", look.fence_excuse),
            (None, pve::QEMU) => ("QEMU", excuses::FENCED_BY_OTHERS),
            (None, pve::START) => ("Proxmox VE", excuses::FENCED_BY_OTHERS),
            (None, _) => return,
        };
        *cluster.outcome.fenced.entry(by).or_default() += 1;
        drop(cluster);
        if was_heard {
            self.violate("7: a living client is fenced");
        } else {
            self.excuse(excuse);
        }
    }

    /// Invariant 7, when this process is about to unmap a device. One that is fenced is of no use
    /// to anybody.
    pub fn check_unmap(&self, host: HostId, id: u32) {
        let cluster = self.machine();
        let Some(witness) = cluster.witnesses.get(&self.pid) else { return };
        let device = cluster.devices(host).find(|device| device.id == id).expect("it is there");
        let is_by_tool = cluster.witnesses.contains_key(&device.made_by);
        let is_of_guest = cluster.guest(witness.vmid).disks.contains(&device.handle.image);
        let is_in_doubt = cluster.maps_in_doubt.contains(&(host, device.handle.image));
        let violation = match device.activated_by {
            _ if !cluster.ceph.is_open(device.handle) => return,
            Some(_) if witness.is_changing => {
                "7: a device is unmapped that a start is about to open"
            }
            _ if is_by_tool || is_of_guest => return,
            _ if is_in_doubt => {
                drop(cluster);
                return self.excuse(excuses::MAP_IN_DOUBT);
            }
            _ => "7: somebody else's device is unmapped",
        };
        drop(cluster);
        self.violate(violation);
    }

    /// Invariant 8: once the trouble is over, a guest starts at the first try, whatever happened
    /// before. Its images are then as Proxmox VE wants them, and it alone writes to them.
    /// `no_repairs` is the excuse, if there is one, for leaving out repairs that it does not need.
    pub fn check_start_in_calm(&self, vmid: u32, started: TaskResult, no_repairs: Option<Excuse>) {
        if !self.machine().has_tool {
            return;
        }
        if let Err(error) = started {
            return self.violate(&format!("8: a guest does not start in the calm: {error}"));
        }
        let disks = self.machine().guest(vmid).disks.clone();
        for image in disks {
            let lost = self.machine().lost_records.get(&image).copied();
            if self.fault_of_image(vmid, image, true, None).is_none() {
                continue;
            }
            if let Some(fault) = self.fault_of_image(vmid, image, no_repairs.is_none(), lost) {
                self.violate(fault);
                continue;
            }
            match no_repairs {
                Some(excuse) if self.fault_of_image(vmid, image, false, None).is_none() => {
                    self.excuse(excuse);
                }
                _ => self.excuse(excuses::RECORD_LOST),
            }
        }
    }

    /// Returns what is wrong with a running guest's image. `has_time` says whether its start could
    /// make all repairs, and `lost` has the features whose record another node's run has removed.
    fn fault_of_image(
        &self,
        vmid: u32,
        id: ImageId,
        has_time: bool,
        lost: Option<Features>,
    ) -> Option<&'static str> {
        let cluster = self.machine();
        let (ceph, guest, plan) = (&cluster.ceph, cluster.guest(vmid), cluster.scenario.images[id]);
        let image = &ceph.images[id];
        let (wanted, own) = if plan.by_kernel {
            let device = cluster.linked(guest.node, id).map(|device| device.handle);
            ((plan.features | Features::PVE) - Features::JOURNALING, device)
        } else {
            let is_own = |it: &Handle| ceph.clients[it.client].process == guest.qemu[guest.node];
            (plan.features, ceph.watchers(id, self.time()).find(is_own))
        };
        let least = if has_time { wanted } else { wanted & plan.features };
        // A reader does not wait for the watch of a killed run. The mark keeps what is owed.
        let is_owed = !has_time && cluster.only_reads(Some(vmid), id);
        let owed = image.records.features.as_ref().filter(|_| is_owed);
        let least = owed.map_or(least, |off| least - off.features);
        let least = lost.map_or(least, |features| least - features);
        if !wanted.contains(image.model.features) || !image.model.features.contains(least) {
            Some("8: an image has the wrong features")
        } else if own.is_none_or(|own| ceph.lapses_at(own) != NEVER) {
            Some("8: a guest runs on a client that is fenced or has no watch")
        } else if image.records.features.is_some() && !plan.by_kernel && !is_owed {
            Some("8: features stay marked as taken off")
        } else if image.model.map_invalid && plan.objects <= 500 && has_time {
            Some("8: the object map of a small image stays invalid")
        } else {
            None
        }
    }
}
