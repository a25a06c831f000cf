//! The survey: all facts collected about a guest, as one serializable value.
//!
//! The doc comments of the types and fields become the descriptions in the published JSON schema.

use crate::base::lookup::Lookup;
use crate::base::reading::{Failure, Origin, Reading};
use crate::facts::ceph::caps::Caps;
use crate::facts::ceph::cluster::ClusterFacts;
use crate::facts::ceph::image::{ImageElsewhere, ImageFacts, ImageReading, LibrbdCache, Namesake};
use crate::facts::ceph::keyring::ADMIN;
use crate::facts::ceph::manager::Manager;
use crate::facts::ceph::map_options::{MapOptionLevels, MapOptionsRecord};
use crate::facts::ceph::migration::Migration;
use crate::facts::ceph::mon_reachability::{ConfFile, MonReachability};
use crate::facts::ceph::open_failure_cause::OpenFailureCause;
use crate::facts::ceph::qemu_keyring::{NoKeyForQemu, SecondKey};
use crate::facts::client_evidence::ClientEvidence;
use crate::facts::krbd::{KernelFacts, Mapping, holders};
use crate::facts::pve::connection::{Connection, rbd_arguments};
use crate::facts::pve::guest::{Disk, DiskUsage, Guest};
use crate::facts::pve::keyring::{KeyringFacts, UnusableKey};
use crate::facts::pve::members::OwnerAway;
use crate::facts::pve::qemu::{QemuFacts, QemuPorts};
use crate::facts::pve::snippet::SnippetFacts;
use crate::facts::pve::start_requirements::{
    FailedStartTask, MissingResource, OfflineFile, StuckProcess,
};
use crate::facts::pve::storage::RbdStorage;
use crate::facts::pve::task::RunningTask;
use crate::facts::run_id::LockHolder;
use crate::facts::watcher_location::WatcherLocation;
use crate::rbd::action::ActionReport;
use crate::rbd::address::same_client;
use crate::rbd::blocklist::{BlocklistEntry, entry_of};
use crate::rbd::features::Features;
use crate::rbd::identity::{ImageIdentity, Same};
use crate::rbd::lock::Watcher;
use crate::rbd::spec::Spec;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The version of the survey's JSON format.
pub const SCHEMA: u32 = 1;

/// Everything that was seen of a guest at one time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Survey {
    /// The version of the survey's format, [`SCHEMA`].
    pub schema: u32,
    /// When it was taken, seconds since 1970.
    pub taken_at: u64,
    /// The node on which the survey was taken.
    pub node: NodeFacts,
    /// The guest, as its config has it.
    pub guest: Guest,
    /// The rbd storages that hold the guest's disks, by id.
    pub storages: BTreeMap<String, StorageFacts>,
    /// The clusters, one per connection.
    pub clusters: Vec<Reading<ClusterFacts>>,
    /// The guest's disks and the state of their images.
    pub disks: Vec<DiskFacts>,
    /// What this run has done so far, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub history: Vec<ActionReport>,
    /// The settings that switch the tool off for the guest or some of its disks, if these were read
    /// all the same because an administrator asked for this guest.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub checked_despite: Vec<ModeOff>,
}

/// A `mode: off` in the settings.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ModeOff {
    /// The storage that it holds for; `None` if it holds for the whole guest.
    pub storage: Option<String>,
    /// Its file and line.
    pub origin: String,
}

/// What a start needs besides the guest's RBD disks, and how the last one ended.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct BeyondDisks {
    /// What the guest needs and the node does not have.
    pub lacks: Vec<MissingResource>,
    /// The guest's files on shares whose servers do not answer.
    pub offline_files: Vec<OfflineFile>,
    /// The guest's last start, if it failed and nothing shows that the failure is over.
    pub failed_start: Option<FailedStartTask>,
    /// Processes of the stopped VM that cannot end.
    pub stuck_processes: Vec<StuckProcess>,
}

impl BeyondDisks {
    fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// The state of the node on which the survey was taken.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct NodeFacts {
    /// The node's name.
    pub name: String,
    /// The PVE cluster has quorum.
    pub quorate: Reading<bool>,
    /// The guest runs here.
    pub running: Reading<bool>,
    /// What the kernel can do and has mapped.
    pub kernel: KernelFacts,
    /// The users of this node's mappings, by the mapping's number.
    #[serde(default)]
    pub mapping_users: BTreeMap<u32, MappingUsers>,
    /// The location of each client that has one of the guest's images open, by its address.
    #[serde(rename = "whereabouts", default)]
    #[cfg_attr(test, schemars(with = "BTreeMap<String, String>"))]
    pub watcher_locations: BTreeMap<String, WatcherLocation>,
    /// Why nobody can start the guest on the node that has its config. Only read if that is another
    /// one and HA does not manage the guest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner_away: Option<OwnerAway>,
    /// The guest's disks that its node has and this one does not, by their keys. Only read if that
    /// node is away.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub left_behind: Vec<String>,
    /// Snippets in the guest's config that would make a start here fail, or that could not be
    /// checked. Only read if the guest is this node's.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub snippets: Vec<SnippetFacts>,
    /// The guest is in HA's `error` state, in which the HA manager refuses to start it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ha_error: bool,
    /// The running task that may have set the lock in the guest's config, on any node; only asked
    /// for one guest that does not start with its lock.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lock_task: Option<Reading<Option<String>>>,
    /// This node's tasks that were working on the guest during the survey. Only read by `check`,
    /// and by `repair` for a guest whose config is locked.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub running_tasks: Vec<RunningTask>,
    /// The release of this node's `rbd`, `20.2.4`. Only read if one of its kernel clients is dead.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rbd_release: Option<Reading<String>>,
    /// The guest's status according to QEMU. Only queried if it is a VM that runs here.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub qemu: Option<Reading<QemuFacts>>,
    /// The process of a QEMU that does not answer because a signal has stopped it (state T).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stopped_qemu: Option<u32>,
    /// The disks whose images a `qemu-img convert` on this node is copying, rather than a snapshot.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub copied_disks: BTreeSet<String>,
    /// What shows whether clients of this node are alive. Only read if an image of the guest is
    /// watched or locked.
    #[serde(default, skip_serializing_if = "ClientEvidence::is_empty")]
    pub client_evidence: ClientEvidence,
    /// Only read by `check`, for a stopped guest of this node, and by `rehearse`.
    #[serde(default, skip_serializing_if = "BeyondDisks::is_empty")]
    pub beyond_disks: BeyondDisks,
}

/// The users of a mapping of this node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct MappingUsers {
    /// What holds the device open.
    pub holders: Reading<Vec<holders::Holder>>,
    /// Guests of this node whose configs name the image, and whether each runs.
    pub guests: BTreeMap<u32, Reading<bool>>,
    /// For each guest that names the image and is stopped or on another node: whether a task of
    /// this node holds its lock, and so may be about to open the device (`read::pve::guest_flock`).
    /// The guest whose hook this is does not count, because the task that called the hook holds its
    /// lock.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub locked: BTreeMap<u32, Reading<bool>>,
    /// udev is probing the device: it cannot be unmapped for a moment.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub udev: bool,
}

/// A storage and how to reach it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct StorageFacts {
    /// The section of storage.cfg.
    pub section: RbdStorage,
    /// The connection through which it was read: Proxmox VE's, or with an `unusable_key` QEMU's.
    pub connection: Connection,
    /// Proxmox VE cannot connect with the storage's key, but this VM's start does not need to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unusable_key: Option<UnusableKey>,
    /// The node's default ceph.conf, if `rbd` reads it for this storage and cannot parse it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rejected_conf: Option<ConfFile>,
    /// Index into [`Survey::clusters`].
    pub cluster: usize,
    /// What its user may do. Only read if a lock is to be broken.
    #[serde(default)]
    pub caps: Option<Reading<Caps>>,
    /// Its user may write to its pool, according to an OSD. Only queried if its caps could not be
    /// read and the guest writes to a disk there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub may_write: Option<Reading<bool>>,
    /// Facts about its keyring, which include the key's type but never the key; `None` without one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keyring: Option<KeyringFacts>,
    /// QEMU does not find the user's key, which `rbd` is given. Only read if QEMU opens one of the
    /// guest's disks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub qemu_keyring: Option<NoKeyForQemu>,
    /// A copy of the user's key that QEMU reads in place of the storage's keyring. Only read if
    /// QEMU opens one of the guest's disks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub second_key: Option<SecondKey>,
    /// QEMU may be sent to port 3300 of every monitor. Only read if the monitors have no address
    /// for msgr2.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub qemu_ports: Option<QemuPorts>,
    /// The cluster's id as `[global]` of /etc/pve/ceph.conf has it, by which Proxmox VE looks for
    /// devices, where that is not the cluster's own; empty where the file has none.
    /// `null` if that is not known.
    #[serde(default, skip_serializing_if = "Lookup::is_absent")]
    #[cfg_attr(test, schemars(with = "Option<String>"))]
    pub device_fsid: Lookup<String>,
    /// Whether this node can reach its monitors. Only read if they could not be asked.
    #[serde(rename = "way", default, skip_serializing_if = "Option::is_none")]
    pub reachability: Option<MonReachability>,
    /// When its keyring was last written, seconds since 1970. Only read if a kernel client of the
    /// cluster is dead.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keyring_written: Option<u64>,
    /// On this node, `rbd` reaches its cluster with its key even without Proxmox VE's options.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reached_by_default: bool,
}

impl StorageFacts {
    /// Returns the `rbd` and `rados` arguments for a command that an administrator runs on this
    /// node: those Proxmox VE uses, minus any that only repeat the node's defaults.
    pub fn arguments_by_hand(&self) -> Vec<String> {
        let all = rbd_arguments(&self.section, &self.connection);
        let mut needed = Vec::new();
        for option_and_value in all.chunks(2) {
            let is_needed = match option_and_value[0].as_str() {
                "-p" | "--namespace" => true,
                "-n" if self.connection.user != ADMIN => true,
                _ => !self.reached_by_default,
            };
            if is_needed {
                needed.extend_from_slice(option_and_value);
            }
        }
        needed
    }
}

/// A disk and the state of its image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct DiskFacts {
    /// The disk in the guest's config.
    #[serde(flatten)]
    pub disk: Disk,
    /// The image's state; `None` where there is no image to look for.
    pub reading: Option<ImageReading>,
    /// Images of the same pool that may be this one under another name. Only read if the image is
    /// missing.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub namesakes: Vec<Namesake>,
    /// Images of its name in other pools. Only read if the image, its pool or its namespace is
    /// missing.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub elsewhere: Vec<ImageElsewhere>,
    /// The `rbd migration` that has taken the image away, or has lost its old pool.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub migration: Option<Migration>,
    /// Why the image cannot be opened or created, where the error does not say it. `null` if that
    /// is not known.
    #[serde(rename = "obstacle", default, skip_serializing_if = "Lookup::is_absent")]
    #[cfg_attr(test, schemars(with = "Option<OpenFailureCause>"))]
    pub open_failure_cause: Lookup<OpenFailureCause>,
    /// The data pool in which Proxmox VE would recreate the image, if the cluster has no such pool.
    /// Only read if the cloud-init image is missing. `null` if that is not known.
    #[serde(default, skip_serializing_if = "Lookup::is_absent")]
    #[cfg_attr(test, schemars(with = "Option<String>"))]
    pub lost_data_pool: Lookup<String>,
    /// The device that PVE's link to the image leads to: `rbd0`.
    #[serde(default)]
    pub linked_device: Option<String>,
    /// The default options of `rbd map` for the image (`rbd_default_map_options`). Only read if the
    /// kernel opens it and a kernel client of its cluster is dead.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub map_options: Option<Reading<String>>,
    /// Where those options come from. Read along with them, and if the image has a record of them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub map_option_levels: Option<Reading<MapOptionLevels>>,
    /// The write cache that Ceph's settings give the disk; `Known(None)` is none. Only read if QEMU
    /// writes to it through librbd, and the guest is paused or has a dead disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub librbd_cache: Option<Reading<Option<LibrbdCache>>>,
    /// The size of a regular file that lies where Proxmox VE looks for the device, in bytes. `null`
    /// if that place could not be checked, neither for a file nor for a link.
    #[serde(default, skip_serializing_if = "Lookup::is_absent")]
    #[cfg_attr(test, schemars(with = "Option<u64>"))]
    pub file_at_link: Lookup<u64>,
    /// For how many seconds no client of this node has been seen to watch the image, although the
    /// kernel has it mapped for writing or the guest runs on it; absent where one does, or none
    /// should. `null` if that is not known.
    #[serde(default, skip_serializing_if = "Lookup::is_absent")]
    #[cfg_attr(test, schemars(with = "Option<u64>"))]
    pub unwatched_for: Lookup<u64>,
    /// Another run of this tool on this node that is working on the image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub own_run: Option<LockHolder>,
    /// Other guests whose configs name the same image.
    pub shared_with: Vec<u32>,
    /// Features that an interrupted run of this tool left disabled. Only read if the image has no
    /// exclusive lock.
    #[serde(rename = "taken_off", default, skip_serializing_if = "Option::is_none")]
    pub disabled_features: Option<DisabledFeatures>,
    /// rbd-mirror's daemons at the image's pool. Only read if a mirrored primary image is watched.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mirror_daemons: Option<Reading<Vec<Watcher>>>,
    /// What the cluster's manager may be doing with the image. Only read if somebody watches it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub manager: Option<Manager>,
    /// The search for the lock's owner on other images. Only made if the owner does not watch this
    /// image and nothing else shows whether it is alive (`diagnose::lock_takeover`).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lock_owner: Option<OwnerLook>,
}

/// Features that a run has disabled on an image and not re-enabled.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "TakenOff"))]
pub struct DisabledFeatures {
    /// The run, by its name in the journal.
    pub run: String,
    /// The features.
    pub features: Features,
    /// The node whose journal has the run; `None` is the surveyed node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
}

/// The result of searching the cluster's images for a client.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct OwnerLook {
    /// The images that it watches.
    pub open: Vec<String>,
    /// How many images were checked.
    pub looked_at: usize,
    /// What could not be checked, and why.
    pub unread: Vec<String>,
    /// The images that it has not locked and whose watchers were not read, for lack of time or
    /// after an error. There may be thousands, and no finding rests on them, so they are not saved.
    #[serde(skip)]
    pub skipped: Arc<BTreeSet<String>>,
    /// How long ago this node first saw it without any watch, in seconds; 0 in the first search.
    pub unwatched_for: u64,
    /// How long an OSD keeps the watch of a client that has stopped pinging, in seconds
    /// (`osd_client_watch_timeout`).
    pub watch_timeout: u64,
}

impl OwnerLook {
    /// Whether the search may have missed that the client watches this image.
    pub fn may_have_missed(&self, image: &str) -> bool {
        !self.unread.is_empty() || self.skipped.contains(image)
    }
}

impl Survey {
    /// Returns the identity of a disk's image, or `None` if Proxmox VE cannot parse the volume name
    /// or the cluster is unknown.
    pub fn identity<'a>(&'a self, disk: &'a DiskFacts) -> Option<ImageIdentity<'a>> {
        let id = disk.facts().map(|facts| facts.id.as_str());
        let fsid = &self.cluster_facts(disk)?.fsid;
        let Disk { pool, namespace, image, .. } = &disk.disk;
        let namespace = namespace.as_deref();
        let name = image.as_deref()?;
        Some(ImageIdentity { fsid, pool, namespace, name, id })
    }

    pub fn is_of(&self, disk: &DiskFacts, image: ImageIdentity<'_>) -> Same {
        self.identity(disk).map_or(Same::No, |own| own.same(image))
    }

    /// Returns the facts about exactly this image, whatever its name now refers to. Returns `None`
    /// unless one of the disks is certain to be this image.
    pub fn image(&self, image: ImageIdentity<'_>) -> Option<&ImageFacts> {
        self.disks.iter().find(|disk| self.is_of(disk, image) == Same::Yes)?.facts()
    }

    /// Returns this node's kernel mappings of the disk's image. Snapshot mappings are read-only and
    /// are ignored.
    pub fn mapped(&self, disk: &DiskFacts) -> Reading<Vec<Mapping>> {
        self.node.kernel.mappings.map(|all| {
            all.iter().filter(|mapping| self.is_mapping_of(disk, mapping)).cloned().collect()
        })
    }

    pub fn is_mapping_of(&self, disk: &DiskFacts, mapping: &Mapping) -> bool {
        let gone = disk.reading.as_ref().is_some_and(ImageReading::is_gone);
        mapping.snapshot.is_none()
            && !gone
            && self.is_of(disk, self.as_named_now(disk, mapping)) != Same::No
    }

    /// The image of a mapping, with the name that its pool has now: a pool keeps its number when it
    /// is renamed.
    fn as_named_now<'a>(&self, disk: &'a DiskFacts, mapping: &'a Mapping) -> ImageIdentity<'a> {
        let own_pool = disk.facts().and_then(|facts| facts.pool_id);
        let renamed = own_pool.is_some() && own_pool == mapping.pool_id;
        let identity = mapping.identity();
        if renamed { ImageIdentity { pool: &disk.disk.pool, ..identity } } else { identity }
    }

    /// Returns mappings of a different image that could be mistaken for this disk, because they
    /// were mapped under its name or Proxmox VE's device link points to them. This can happen
    /// because `rbd rename` does not check whether an image is mapped.
    pub fn wrong_devices<'a>(&'a self, disk: &'a DiskFacts) -> impl Iterator<Item = &'a Mapping> {
        self.mappings().filter(move |mapping| self.is_wrong_device(disk, mapping))
    }

    fn is_wrong_device(&self, disk: &DiskFacts, mapping: &Mapping) -> bool {
        // If the image was not read, its ID is unknown and no mapping can be ruled wrong.
        let is_gone = disk.reading.as_ref().is_some_and(ImageReading::is_gone);
        if disk.facts().is_none() && !is_gone {
            return false;
        }
        let mapped_name = ImageIdentity { id: None, ..mapping.identity() };
        let has_disks_name = mapping.snapshot.is_none()
            && self.identity(disk).is_some_and(|image| image.may_be(mapped_name));
        let is_linked = disk.linked_number() == Some(mapping.id);
        (has_disks_name || is_linked) && !self.is_mapping_of(disk, mapping)
    }

    /// Yields this node's kernel mappings, or nothing if they could not be read.
    pub fn mappings(&self) -> impl Iterator<Item = &Mapping> {
        self.node.kernel.mappings.known().into_iter().flat_map(|all| all.iter())
    }

    /// Yields the mappings whose kernel client is blocklisted, each with its blocklist entry.
    pub fn dead_mappings(&self) -> impl Iterator<Item = (&Mapping, &BlocklistEntry)> {
        self.mappings().filter_map(|mapping| Some((mapping, self.entry_of_mapping(mapping)?)))
    }

    fn entry_of_mapping(&self, mapping: &Mapping) -> Option<&BlocklistEntry> {
        // Two users may reach one cluster, and only one of them may read the blocklist.
        self.clusters
            .iter()
            .filter_map(Reading::known)
            .filter(|cluster| cluster.fsid == mapping.fsid)
            .filter_map(|cluster| cluster.blocklist.known())
            .find_map(|blocklist| entry_of(&mapping.client_address, blocklist))
    }

    /// Returns the blocklist entry of a device's kernel client, if the device is dead.
    pub fn entry_of_device(&self, device: u32) -> Option<&BlocklistEntry> {
        self.dead_mappings().find(|(dead, _)| dead.id == device).map(|(_, entry)| entry)
    }

    /// Whether the address is that of a kernel client of this node.
    pub fn is_own_kernel_client(&self, address: &str) -> bool {
        self.mappings().any(|mapping| same_client(&mapping.client_address, address))
    }

    /// The disk's storage; `None` where storage.cfg has none of that name.
    pub fn storage_of(&self, disk: &DiskFacts) -> Option<&StorageFacts> {
        self.storages.get(&disk.disk.storage)
    }

    /// The reading of the disk's cluster.
    pub fn cluster_of(&self, disk: &DiskFacts) -> Option<&Reading<ClusterFacts>> {
        self.clusters.get(self.storage_of(disk)?.cluster)
    }

    /// The disk's cluster, if it could be read.
    pub fn cluster_facts(&self, disk: &DiskFacts) -> Option<&ClusterFacts> {
        self.cluster_of(disk)?.known()
    }

    /// Whether any request went unanswered or timed out, so a retry with more time may help.
    pub fn is_unanswered(&self) -> bool {
        let images = self.disks.iter().filter_map(DiskFacts::failure);
        let mut failures = self.clusters.iter().filter_map(Reading::failure).chain(images);
        failures.any(|failure| failure.is_timeout())
    }

    /// Ignores the config lock on a guest, for use when this run's own task holds it.
    pub fn forget_task(&mut self, vmid: u32) {
        for users in self.node.mapping_users.values_mut() {
            users.locked.remove(&vmid);
        }
    }

    /// Marks unanswered requests as cut short by our own deadline. Use it after a survey that had
    /// less than `connect_timeout`, since its timeouts do not prove that a cluster is down.
    #[must_use]
    pub fn timeouts_are_ours(mut self) -> Self {
        for cluster in &mut self.clusters {
            if let Reading::Unknown(failure) = cluster {
                blame_own_deadline(failure);
            }
        }
        for disk in &mut self.disks {
            if let Some(ImageReading::Unknown(failure)) = &mut disk.reading {
                blame_own_deadline(failure);
            }
        }
        self
    }
}

/// Rewrites a failure that says "no answer", so that it is not held against the cluster.
fn blame_own_deadline(failure: &mut Failure) {
    if failure.is_no_answer() {
        failure.origin = Origin::Late;
        failure.message = "there was not enough time left to wait for an answer".to_owned();
        failure.errno = None;
    }
}

impl NodeFacts {
    /// Whether a client of an image is on this node, and not only behind the same NAT.
    pub fn has_own_client(&self, address: &str) -> bool {
        self.has_client(address)
            && self.watcher_locations.get(address) != Some(&WatcherLocation::BehindNat)
    }

    /// Whether a client that has an image of the guest open has this node's address, as Ceph sees
    /// it.
    pub fn has_client(&self, address: &str) -> bool {
        let place = self.watcher_locations.get(address);
        matches!(
            place,
            Some(
                WatcherLocation::ThisNode(_)
                    | WatcherLocation::Lost { .. }
                    | WatcherLocation::BehindNat
            )
        )
    }
}

impl DiskFacts {
    pub fn usage(&self) -> DiskUsage {
        self.disk.usage()
    }

    /// `N` of the `/dev/rbdN` that PVE's link to the image leads to.
    pub fn linked_number(&self) -> Option<u32> {
        holders::device_number_of(self.linked_device.as_ref()?)
    }

    /// What Ceph says of the image; `None` if it was not found, or not read.
    pub fn facts(&self) -> Option<&ImageFacts> {
        let Some(ImageReading::Found(facts)) = &self.reading else { return None };
        Some(facts)
    }

    /// Our record of the image's map options; `None` if there is none, or it was not read.
    pub fn map_options_record(&self) -> Option<&MapOptionsRecord> {
        self.facts()?.records()?.map_options.as_ref()
    }

    /// Why the image could not be read.
    pub fn failure(&self) -> Option<&Failure> {
        let Some(ImageReading::Unknown(failure)) = &self.reading else { return None };
        Some(failure)
    }

    /// The disk's image; `None` where PVE cannot parse the volume's name.
    pub fn spec(&self) -> Option<Spec> {
        self.disk.spec()
    }

    /// Whether the disk's line has a choice that may be a typo, or a newer PVE's.
    pub fn has_unknown_choice(&self) -> bool {
        self.disk.pve_drops.as_ref().is_some_and(|dropped| dropped.unknown_choice)
    }

    /// Whether PVE drops the disk's line because of what is or may be a mistake in it, and not of
    /// an option that a newer PVE may know.
    pub fn is_dropped(&self) -> bool {
        self.disk.is_dropped()
    }
}
