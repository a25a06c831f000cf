//! The last known state of guests, devices and clusters for `watch`. A value that cannot be read
//! keeps its previous state.

use crate::base::reading::{Failure, Reading};
use crate::facts::krbd::Mapping;
use crate::facts::krbd::messages::{KernelLine, KernelMessage as M, LogSubject};
use crate::facts::pve::guest::RbdDriver;
use crate::facts::pve::qemu::QemuFacts;
use crate::rbd::address::host_of;
use crate::rbd::blocklist::{BlocklistEntry, entry_of};
use crate::rbd::identity::ImageIdentity;
use crate::rbd::lock::Watcher;
use crate::rbd::spec::Spec;
use crate::tools::watch::diagnose::trouble::Trouble;
use crate::tools::watch::facts::{ClusterLook, NodeLook, RunningDisk, RunningGuests};
use crate::tools::watch::persistent_connection::WatchersAnswer;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

/// How long a device must be free of I/O errors before they count as resolved.
pub const QUIET: Duration = Duration::from_mins(5);

/// How long before a pause its cause may have ended: QEMU is asked every half minute.
const RECENT: Duration = Duration::from_mins(1);

#[derive(Debug, Default)]
pub struct Memory {
    /// The disks of the guests that run here.
    pub disks: Vec<RunningDisk>,
    /// Images of which nothing is reported.
    pub off: BTreeSet<Spec>,
    /// As in [`RunningGuests`].
    pub mapped_without_hook: BTreeSet<(u32, String)>,
    /// As in [`RunningGuests`].
    pub report_only: BTreeSet<u32>,
    /// Why the guests cannot be read now.
    pub pve: Option<Failure>,
    /// What QEMU said of the guests that a failed request has paused.
    pub paused: BTreeMap<u32, QemuFacts>,
    /// Guests that an earlier run of the watcher knew to be paused, until their QEMUs answer.
    pub paused_before: BTreeMap<u32, QemuFacts>,
    /// What may have paused each guest: what is wrong with its disks, or was shortly ago.
    pub causes: BTreeMap<u32, FailureCause>,
    /// When the QEMUs were last asked.
    pub qemus_asked: Option<Duration>,
    /// Of some guests it is not known whether they run.
    pub unsure: bool,
    /// What the kernel has mapped.
    pub mappings: Arc<Vec<Mapping>>,
    /// Why that cannot be read now.
    pub sysfs: Option<Failure>,
    /// Why the kernel's log cannot be read now.
    pub log: Option<Failure>,
    /// The clusters, by how they are reached.
    pub clusters: BTreeMap<String, KnownCluster>,
    /// Device state from the kernel log, by number and client, since numbers are reused.
    pub devices: BTreeMap<(u32, String), Device>,
    /// This node's clients that were seen on the blocklist while in use, with the entry's expiry.
    /// They stay dead after it expires, because neither krbd nor librbd re-registers a watch that
    /// was refused with ESHUTDOWN.
    pub fenced: BTreeMap<String, String>,
    /// What the clusters said of images, by cluster.
    pub images: BTreeMap<(String, Spec), KnownImage>,
}

/// Why a guest's requests fail.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailureCause {
    /// When it was last seen, since the boot.
    #[serde(skip)]
    at: Duration,
    pub errno: Option<i32>,
    pub seen: String,
    /// The disk that it is about, if it is about one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk: Option<String>,
}

impl FailureCause {
    pub fn new(now: Duration, trouble: &Trouble) -> Self {
        Self {
            at: now,
            errno: trouble.errno,
            seen: trouble.seen.clone(),
            disk: trouble.disk.clone(),
        }
    }
}

#[derive(Debug, Clone, Default)]
pub struct KnownCluster {
    /// How it was reached first. It stays the same if its storages get other users or monitors.
    first_place: Option<String>,
    /// Its fsid; `None` until it has answered once.
    pub fsid: Option<String>,
    /// The addresses of the watcher's own client.
    pub own: Vec<String>,
    pub blocklist: Vec<BlocklistEntry>,
    /// When a new blocklist entry last appeared.
    pub listed_anew: Option<Duration>,
    /// The number of consecutive queries that it did not answer.
    pub failures: u32,
    /// Why, or why its blocklist is not known.
    pub failure: Option<Failure>,
}

/// A device that the kernel log has mentioned.
#[derive(Debug, Default)]
pub struct Device {
    pub error: Option<IoError>,
    /// Whether the kernel log shows that its client is blocklisted, the only cause of ESHUTDOWN.
    pub killed: bool,
    /// When the kernel last said that its watch is lost.
    pub watch_lost: Option<Duration>,
}

#[derive(Debug)]
pub struct IoError {
    /// When the current series of errors began.
    pub first: Duration,
    /// When the kernel wrote the line, since the boot.
    pub at: Duration,
    pub operation: String,
    pub errno: i32,
}

/// The last known state of an image's watchers.
#[derive(Debug, Clone, Default)]
pub struct KnownImage {
    pub tried: Option<Duration>,
    /// When the query for its watchers was last answered.
    pub asked: Option<Duration>,
    /// The last client of this node that was seen watching it.
    pub watched_by: Option<String>,
    /// Since when no client of this node watches it.
    pub missing_since: Option<Duration>,
    /// The kernel client that was looked for then; `None` for one of QEMU's.
    pub looked_for: Option<String>,
    /// The blocklisted owner of its lock, while no QEMU of this node watches it.
    pub fenced_owner: Option<String>,
}

/// State that a later run cannot rediscover: a blocklisted client stays dead after its entry
/// expires.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct KilledClients {
    /// As [`Memory::fenced`].
    fenced: BTreeMap<String, String>,
    /// Images that no client here watches any more: the cluster, the image, and the last client.
    unwatched: Vec<(String, Spec, String)>,
    /// As [`Memory::paused`]: a QEMU may give no answer at first.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    paused: BTreeMap<u32, QemuFacts>,
    /// As [`Memory::causes`], of those that are paused.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    causes: BTreeMap<u32, FailureCause>,
}

impl Memory {
    pub fn dead(&self) -> KilledClients {
        // An image that has not been queried yet keeps the state from the earlier run.
        let is_unwatched =
            |image: &KnownImage| image.missing_since.is_some() || image.asked.is_none();
        let unwatched = self.images.iter().filter(|(_, image)| is_unwatched(image));
        let unwatched = unwatched.filter_map(|((cluster, spec), image)| {
            Some((cluster.clone(), spec.clone(), image.watched_by.clone()?))
        });
        let paused = self.paused_before.iter().chain(&self.paused);
        let paused: BTreeMap<_, _> = paused.map(|(vmid, qemu)| (*vmid, qemu.clone())).collect();
        let causes = self.causes.iter().filter(|(vmid, _)| paused.contains_key(vmid));
        KilledClients {
            fenced: self.fenced.clone(),
            unwatched: unwatched.collect(),
            causes: causes.map(|(vmid, cause)| (*vmid, cause.clone())).collect(),
            paused,
        }
    }

    pub fn recall(&mut self, dead: KilledClients) {
        self.fenced = dead.fenced;
        let images = dead.unwatched.into_iter().map(|(cluster, spec, client)| {
            ((cluster, spec), KnownImage { watched_by: Some(client), ..KnownImage::default() })
        });
        self.images = images.collect();
        (self.paused_before, self.causes) = (dead.paused, dead.causes);
    }

    /// Whether everything could be checked, so that a problem that was not seen does not exist.
    pub fn is_whole(&self) -> bool {
        let answers = |disk: &RunningDisk| {
            self.clusters.get(&disk.cluster).is_some_and(|cluster| cluster.failure.is_none())
        };
        !self.unsure && self.pve.is_none() && self.sysfs.is_none() && self.disks.iter().all(answers)
    }

    /// Updates the state from the node's files and kernel.
    pub fn take_node(&mut self, look: NodeLook) {
        match look.mappings {
            Reading::Known(mappings) => (self.mappings, self.sysfs) = (mappings, None),
            Reading::Unknown(failure) => self.sysfs = Some(failure),
        }
        if self.sysfs.is_none() {
            let is_same_device = |(id, client): &(u32, String), mapping: &Mapping| {
                mapping.id == *id && mapping.client_address == *client
            };
            self.devices
                .retain(|device, _| self.mappings.iter().any(|it| is_same_device(device, it)));
        }
        match look.guests {
            Reading::Known(guests) => self.take_guests(guests),
            Reading::Unknown(failure) => self.pve = Some(failure),
        }
        self.forget_fenced();
    }

    fn take_guests(&mut self, guests: RunningGuests) {
        self.pve = None;
        self.unsure = !guests.unsure.is_empty();
        self.off = guests.off;
        self.report_only = guests.report_only;
        self.mapped_without_hook = guests.mapped_without_hook;
        let before = std::mem::take(&mut self.disks);
        let is_unread = |disk: &&RunningDisk| {
            guests.unsure.contains(&disk.vmid)
                || guests.unread.contains(&(disk.vmid, disk.key.clone()))
        };
        let kept = before.iter().filter(is_unread).cloned();
        self.disks = kept.chain(guests.disks).collect();
        let vmids: BTreeSet<u32> = self.disks.iter().map(|disk| disk.vmid).collect();
        self.paused.retain(|vmid, _| vmids.contains(vmid));
        self.paused_before.retain(|vmid, _| vmids.contains(vmid));
        self.take_clusters(&before);
        self.take_images();
    }

    /// Keeps the known state of the disks' clusters. `before` lists the disks of the previous poll.
    /// A storage whose connection settings have changed counts as the same cluster until its answer
    /// shows otherwise.
    fn take_clusters(&mut self, before: &[RunningDisk]) {
        let mut known = std::mem::take(&mut self.clusters);
        let used: BTreeMap<&str, &str> =
            self.disks.iter().map(|disk| (disk.cluster.as_str(), disk.storage.as_str())).collect();
        let (same, new): (Vec<_>, Vec<_>) =
            used.into_iter().partition(|(place, _)| known.contains_key(*place));
        let same = same.into_iter().filter_map(|(place, _)| known.remove_entry(place));
        self.clusters = same.collect();
        for (place, storage) in new {
            let Some(disk) = before.iter().find(|disk| disk.storage == storage) else { continue };
            let cluster = if let Some(mut cluster) = known.remove(&disk.cluster) {
                cluster.first_place.get_or_insert_with(|| disk.cluster.clone());
                cluster
            } else if let Some(cluster) = self.clusters.get(&disk.cluster) {
                // Other storages are still reached in the old way.
                KnownCluster { failures: 0, failure: None, first_place: None, ..cluster.clone() }
            } else {
                continue;
            };
            self.clusters.insert(place.to_owned(), cluster);
        }
    }

    /// Keeps the known state of the disks' images, and queries again those whose connection
    /// settings have changed.
    fn take_images(&mut self) {
        let used: BTreeSet<(String, Spec)> =
            self.disks.iter().map(|disk| (disk.cluster.clone(), disk.image.clone())).collect();
        let (same, others): (BTreeMap<_, _>, BTreeMap<_, _>) = std::mem::take(&mut self.images)
            .into_iter()
            .partition(|(image, _)| used.contains(image));
        self.images = same;
        let mut others: BTreeMap<Spec, KnownImage> =
            others.into_iter().map(|((_, spec), image)| (spec, image)).collect();
        for image in used {
            if let Some(known) = others.remove(&image.1)
                && !self.images.contains_key(&image)
            {
                self.images.insert(image, KnownImage { tried: None, asked: None, ..known });
            }
        }
    }

    /// Records the status of each running guest's QEMU. A QEMU that does not answer keeps its
    /// previous state.
    pub fn take_qemus(&mut self, now: Duration, answers: BTreeMap<u32, Reading<QemuFacts>>) {
        self.qemus_asked = Some(now);
        for (vmid, answer) in answers {
            let before = self.paused_before.remove(&vmid);
            match answer {
                Reading::Known(qemu) if qemu.is_paused_by_error() => {
                    drop(self.paused.insert(vmid, qemu))
                }
                Reading::Known(_) => drop(self.paused.remove(&vmid)),
                Reading::Unknown(_) => self.paused.extend(before.map(|qemu| (vmid, qemu))),
            }
        }
    }

    /// Records the problems that could pause a guest. A cause is kept while its guest is paused,
    /// and otherwise briefly, in case a pause follows.
    pub fn take_causes(&mut self, now: Duration, causes: BTreeMap<u32, FailureCause>) {
        self.causes.extend(causes);
        let is_paused =
            |vmid: &u32| self.paused.contains_key(vmid) || self.paused_before.contains_key(vmid);
        self.causes.retain(|vmid, cause| is_paused(vmid) || now.saturating_sub(cause.at) < RECENT);
    }

    /// Forgets blocklisted clients that nothing on this node uses any more.
    fn forget_fenced(&mut self) {
        let used = |address: &String| {
            self.mappings.iter().any(|mapping| mapping.client_address == *address)
                || self.images.values().any(|image| image.watched_by.as_ref() == Some(address))
        };
        let kept = self.fenced.iter().filter(|(address, _)| used(address));
        self.fenced = kept.map(|(address, until)| (address.clone(), until.clone())).collect();
    }

    /// Records which of this node's clients are on a cluster's blocklist.
    fn mark_fenced(&mut self, place: &str) {
        let Some(cluster) = self.clusters.get(place) else { return };
        let mapped =
            self.mappings.iter().filter(|mapping| cluster.fsid.as_ref() == Some(&mapping.fsid));
        let images = self.images.iter().filter(|((of, _), _)| of == place);
        let used = mapped.map(|mapping| &mapping.client_address);
        let used = used.chain(images.filter_map(|(_, image)| image.watched_by.as_ref()));
        let fenced = used.filter_map(|address| {
            Some((address.clone(), entry_of(address, &cluster.blocklist)?.until.clone()))
        });
        self.fenced.extend(fenced.collect::<Vec<_>>());
    }

    pub fn take_line(&mut self, now: Duration, line: &KernelLine) {
        let LogSubject::Disk(number) = line.about else { return };
        let mapping = self.mappings.iter().find(|mapping| mapping.id == number);
        // A device that is not mapped is being mapped or unmapped: no guest has it.
        let Some(address) = mapping.map(|mapping| mapping.client_address.clone()) else { return };
        let device = self.devices.entry((number, address)).or_default();
        let first = device.error.as_ref().filter(|error| now.saturating_sub(error.at) <= QUIET);
        let first = first.map_or(now, |error| error.first);
        let failed = |operation: &str, errno| {
            Some(IoError { first, at: now, operation: operation.to_owned(), errno })
        };
        match &line.message {
            M::IoFailed { operation, errno } => device.error = failed(operation, *errno),
            M::ObjectMapUpdateFailed { errno } => device.error = failed("write", *errno),
            M::WatchLost { .. } => device.watch_lost = Some(now),
            _ => {}
        }
        device.killed |= line.message.shows_dead_client();
    }

    pub fn take_cluster(&mut self, now: Duration, look: ClusterLook) {
        let cluster = self.clusters.entry(look.cluster.clone()).or_default();
        match look.answer {
            Reading::Unknown(failure) => {
                cluster.failures = cluster.failures.saturating_add(1);
                cluster.failure = Some(failure);
            }
            Reading::Known(answer) => {
                if cluster.fsid.as_ref().is_some_and(|fsid| *fsid != answer.fsid) {
                    // The storages were moved to another cluster.
                    *cluster = KnownCluster::default();
                    self.images.retain(|(place, _), _| *place != look.cluster);
                }
                cluster.take(now, &answer);
                self.mark_fenced(&look.cluster);
                for (image, watchers) in &answer.watchers {
                    let known =
                        self.images.entry((look.cluster.clone(), image.clone())).or_default();
                    known.tried = Some(now);
                    if let Reading::Known(watchers) = watchers {
                        let owner = answer.fenced_owner(image);
                        self.take_watchers(now, &look.cluster, image.clone(), watchers, owner);
                    }
                }
                // An image may have got its lock's owner as its client.
                self.mark_fenced(&look.cluster);
            }
        }
    }

    fn take_watchers(
        &mut self,
        now: Duration,
        cluster: &str,
        image: Spec,
        watchers: &[Watcher],
        fenced_owner: Option<&str>,
    ) {
        let Some(disk) =
            self.disks.iter().find(|disk| disk.cluster == cluster && disk.image == image)
        else {
            return;
        };
        let is_librbd = disk.access == RbdDriver::Librbd;
        let hosts = self.hosts(cluster);
        let client = self.mapping_of(disk).map(|mapping| mapping.client_address.clone());
        let is_ours = |address: &&str| match &client {
            Some(client) => address == client,
            None => host_of(address).is_some_and(|host| hosts.contains(&host)),
        };
        let ours: Vec<&str> =
            watchers.iter().map(|watcher| watcher.address.as_str()).filter(is_ours).collect();
        // After a restart, the new QEMU's watch appears next to the old one's stale watch.
        let alive = ours.iter().find(|address| !self.fenced.contains_key(**address));
        let ours = alive.or(ours.first()).map(|address| (*address).to_owned());
        // A client that watches and is not on the list is alive.
        let blocklist = self.clusters.get(cluster).map_or(&[][..], |cluster| &cluster.blocklist);
        if let Some(address) = ours.as_ref().filter(|it| entry_of(it, blocklist).is_none()) {
            self.fenced.remove(address);
        }
        let known = self.images.entry((cluster.to_owned(), image)).or_default();
        known.asked = Some(now);
        known.missing_since = match ours {
            Some(_) => None,
            None => known.missing_since.filter(|_| known.looked_for == client).or(Some(now)),
        };
        known.looked_for = client;
        let fenced_owner = fenced_owner.filter(|_| is_librbd && ours.is_none()).map(str::to_owned);
        // As in `check`, that owner is QEMU's client, even if it was never seen watching. But a
        // QEMU that is starting has no watch yet, so it takes two looks.
        let is_confirmed = fenced_owner.is_some() && fenced_owner == known.fenced_owner;
        known.fenced_owner = fenced_owner;
        if is_confirmed {
            known.watched_by.clone_from(&known.fenced_owner);
        } else if ours.is_some() {
            known.watched_by = ours;
        }
    }

    pub fn hosts(&self, cluster: &str) -> BTreeSet<IpAddr> {
        let Some(cluster) = self.clusters.get(cluster) else { return BTreeSet::new() };
        let mapped =
            self.mappings.iter().filter(|mapping| cluster.fsid.as_ref() == Some(&mapping.fsid));
        let addresses = mapped.map(|mapping| &mapping.client_address).chain(&cluster.own);
        addresses.filter_map(|address| host_of(address)).collect()
    }

    pub fn image(&self, disk: &RunningDisk) -> Option<&KnownImage> {
        self.images.get(&(disk.cluster.clone(), disk.image.clone()))
    }

    /// Returns the mapping of a krbd disk.
    pub fn mapping_of(&self, disk: &RunningDisk) -> Option<&Mapping> {
        self.mappings.iter().find(|mapping| self.is_of(mapping, disk))
    }

    /// What the kernel said of a disk's device.
    pub fn device_of(&self, disk: &RunningDisk) -> Option<&Device> {
        let mapping = self.mapping_of(disk)?;
        self.devices.get(&(mapping.id, mapping.client_address.clone()))
    }

    /// Returns the running guest's disk that a mapping belongs to.
    pub fn disk_of(&self, mapping: &Mapping) -> Option<&RunningDisk> {
        self.disks.iter().find(|disk| self.is_of(mapping, disk))
    }

    /// Whether a mapping belongs to a disk. Until the cluster's fsid is known, only the name is
    /// compared.
    fn is_of(&self, mapping: &Mapping, disk: &RunningDisk) -> bool {
        let fsid = self.clusters.get(&disk.cluster).and_then(|cluster| cluster.fsid.as_deref());
        let theirs = ImageIdentity { id: None, ..mapping.identity() };
        disk.access == RbdDriver::Krbd
            && mapping.snapshot.is_none()
            && theirs.may_be(ImageIdentity::new(fsid.unwrap_or(&mapping.fsid), &disk.image, None))
    }

    /// Nothing is reported of this mapping: its storage is off.
    pub fn is_off(&self, mapping: &Mapping) -> bool {
        self.off.contains(&mapping.spec()) && self.disk_of(mapping).is_none()
    }

    /// The kernel said of a device of this client that it is on the blocklist.
    pub fn is_killed(&self, address: &str) -> bool {
        self.devices.iter().any(|((_, client), device)| client == address && device.killed)
    }
}

impl KnownCluster {
    /// Returns a stable name for the cluster that is currently reached at `place`.
    pub fn name<'a>(&'a self, place: &'a str) -> &'a str {
        self.first_place.as_deref().unwrap_or(place)
    }

    fn take(&mut self, now: Duration, answer: &WatchersAnswer) {
        // The monitors answer, and the OSDs may be silent all the same.
        let no_answer = |(_, watchers): &(_, Reading<Vec<Watcher>>)| {
            watchers.failure().filter(|failure| failure.is_no_answer()).cloned()
        };
        self.failure = answer.watchers.iter().find_map(no_answer);
        self.failures = if self.failure.is_some() { self.failures.saturating_add(1) } else { 0 };
        self.fsid = Some(answer.fsid.clone());
        self.own.clone_from(&answer.own);
        match &answer.blocklist {
            Reading::Known(list) => {
                let known: BTreeSet<&str> =
                    self.blocklist.iter().map(|entry| entry.address.as_str()).collect();
                if list.iter().any(|entry| !known.contains(entry.address.as_str())) {
                    self.listed_anew = Some(now);
                }
                self.blocklist.clone_from(list);
            }
            Reading::Unknown(failure) => self.failure = Some(failure.clone()),
        }
    }
}
