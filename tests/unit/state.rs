//! One state of the model that `diagnose` and `plan` are tested on: the survey it produces, which
//! changes the safety rules forbid in it, and the effect of each change. `tests/unit/space.rs`
//! iterates over all states.

use crate::model::{Image, Locker, OK};
use rbd_preflight::base::lookup::Lookup;
use rbd_preflight::base::reading::{Failure, Reading};
use rbd_preflight::facts::ceph::caps::Caps as Granted;
use rbd_preflight::facts::ceph::image::{Flags, ImageFacts, ImageReading, Mirroring};
use rbd_preflight::facts::ceph::image_meta::{ImageRecords, Rebuild};
use rbd_preflight::facts::ceph::manager::Manager;
use rbd_preflight::facts::ceph::map_options::{MapOptionLevels, MapOptionsRecord};
use rbd_preflight::facts::krbd::Mapping;
use rbd_preflight::facts::krbd::holders::{Holder, Process};
use rbd_preflight::facts::pve::guest::RbdDriver;
use rbd_preflight::facts::survey::{MappingUsers, OwnerLook, Survey};
use rbd_preflight::rbd::action::{Action, ActionReport, ActionResult, Change};
use rbd_preflight::rbd::features::Features;
use rbd_preflight::rbd::lock::{Lock, Locker as LockOwner, Watcher};
use rbd_preflight::settings::Settings;
use rbd_preflight::settings::policy::Policy;
use rbd_preflight::settings::trigger::Trigger;
use serde_json::json;
use std::collections::BTreeMap;
use std::sync::LazyLock;

/// What the image's flags say about the object map.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Map {
    Valid,
    Invalid,
    Unknown,
}

/// Who watches the image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Watchers {
    Nobody,
    /// This node's kernel client, for the mapping or for one that sysfs does not (or no longer)
    /// show.
    Own,
    OwnAndOther,
    Other,
    /// A blocklisted client whose watch has not timed out yet.
    Blocklisted,
    /// rbd-mirror, which copies the image to another cluster.
    Daemon,
    DaemonAndOther,
    /// A client that may be rbd-mirror; the lookup failed.
    PerhapsDaemon,
    /// The Ceph manager, which is running a task on the image.
    Manager,
    ManagerAndOther,
    /// The manager has a task for the image, but it is unknown whether the watcher is the manager.
    PerhapsManager,
    /// A run of this tool on another node that is rebuilding the object map. The image's metadata
    /// names its client.
    Rebuild,
    RebuildAndOther,
    Unknown,
}

/// Whether the storage's user may blocklist a dead lock owner, and whether that is known.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Caps {
    May,
    MayNot,
    /// The user may blocklist, but its caps could not be read.
    UnreadMay,
    /// The user may not blocklist, and its caps could not be read.
    UnreadMayNot,
}

/// What is known about whether a lock owner that does not watch the image is alive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Owner {
    /// The first search found no sign of life, and a second one will find none either.
    FirstLook,
    /// Two searches, far enough apart, found no sign of life.
    Gone,
    /// The owner has another guest's image open.
    Elsewhere,
    /// Some images could not be checked.
    Unknown,
    /// No search was made.
    NotLooked,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mirror {
    No,
    Journal,
    Snapshot,
    NonPrimary,
    /// Only the image's features show that it is non-primary.
    NonPrimaryFeature,
    Unknown,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Migration {
    No,
    UnderWay,
    /// Only the image's features show the migration.
    Feature,
    Unknown,
}

/// How the image is mapped on this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mapped {
    No,
    Leftover,
    Busy,
    /// Mapped through a blocklisted kernel client.
    Dead,
    DeadAndBusy,
    Unknown,
    /// Left over, and the kernel does not report the image's ID.
    NoId,
    /// Left over, and read-only.
    ReadOnly,
    /// Left over, and a task holds the guest's lock. In a manual run that task is a start; in the
    /// hook it is the Proxmox VE task that called the hook.
    Held,
    /// A leftover mapping of another image has this image's name and device link.
    Stranger,
    /// Like `Stranger`, but the device is open.
    StrangerAndBusy,
    /// Left over, and its kernel client has not watched the image for a minute.
    Unwatched,
    /// Like `Unwatched`, but seen only once so far. The second check will find the same.
    UnwatchedAtFirst,
    /// The kernel itself has claimed the device, for example for a ZFS pool or an iSCSI export.
    Claimed,
    /// Something in the kernel has the device open without claiming it, which no survey can detect.
    Unseen,
    /// Like `Unseen`, and the kernel has refused to unmap the device.
    Refused,
}

/// Another guest's image that is mapped on this node through a blocklisted client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Neighbour {
    None,
    /// It uses the client that a plain map of our image would share. The other guest is running.
    Taken,
    /// Like `Taken`, but the mapping is unused.
    TakenLeftover,
    /// It uses a client that a plain map would not share.
    Other,
    OtherLeftover,
    /// A plain map would share its client, but the survey cannot show that.
    Perhaps,
    PerhapsLeftover,
    /// Like `Perhaps`, and a map in this run has failed with error 108 (ESHUTDOWN).
    Proven,
    ProvenLeftover,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Guest {
    Stopped,
    /// `lock: backup`, under which a start is normal.
    Backup,
    Running,
    Elsewhere,
    Locked,
    NoQuorum,
    QuorumUnknown,
    Template,
    Unknown,
}

/// Why the tool runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Context {
    ByHand,
    /// The hook before a start.
    Hook,
    /// The hook on a migration target, while the guest is still running on another node.
    MigrationTarget,
    AfterStop,
    /// `start`.
    Start,
    /// The last attempt of `start`, which disables the features and enables them again.
    LastTry,
    /// `repair --onboot`.
    AtBoot,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct State {
    pub features: Features,
    pub map: Map,
    pub locker: Locker,
    pub watchers: Watchers,
    pub owner: Owner,
    pub caps: Caps,
    pub mirror: Mirror,
    pub migration: Migration,
    pub guest: Guest,
    pub krbd: bool,
    pub mapped: Mapped,
    pub neighbour: Neighbour,
    /// Proxmox VE opens the disk before it calls the hook.
    pub before_hook: bool,
    /// The hook has added `noshare` to the image's map options.
    pub has_noshare: bool,
    pub context: Context,
}

/// The survey that each state modifies: a guest with one disk, ready to start.
static BASE: LazyLock<Survey> = LazyLock::new(|| {
    serde_json::from_value(json!({
        "schema": 1, "taken_at": 0,
        "node": {
            "name": "pve1", "quorate": { "known": true }, "running": { "known": false },
            "kernel": { "release": "6.14.8-2-pve", "version": [6, 14], "module_loaded": true,
                        "supported": { "known": [] }, "mappings": { "known": [] } },
            "rbd_release": { "known": "19.2.6" },
        },
        "guest": { "vmid": 516, "kind": "qemu", "node": "pve1", "name": null, "lock": null,
            "template": false,
                   "hookscript": null, "ostype": null, "disks": [], "refusals": [], "notes": [] },
        "storages": { "ceph": {
            "section": { "id": "ceph", "pool": "rbd", "namespace": null, "data_pool": null,
                "krbd": true,
                         "username": null, "monhost": null, "content": ["images"], "nodes": null,
                         "disabled": false },
            "connection": { "conf": null, "mon_host": null, "user": "vms", "keyring": null },
            "cluster": 0,
        } },
        "clusters": [{ "known": {
            "fsid": "f", "health": { "known": { "status": "HEALTH_OK", "checks": [] } },
            "blocklist": { "known": [
                { "address": "10.0.0.1:0/5", "until": "later", "range": false },
                { "address": "10.0.0.2:0/8", "until": "later", "range": false },
                { "address": "10.0.0.1:0/9", "until": "later", "range": false },
            ] },
            "default_features": { "known": [] }, "blocklist_expire_seconds": { "known": 0 },
        } }],
        "disks": [{
            "key": "scsi0", "volid": "ceph:vm-516-disk-0", "storage": "ceph", "pool": "rbd",
            "namespace": null,
            "image": "vm-516-disk-0", "krbd_storage": true, "access": "krbd", "role": "disk",
            "pve_drops": null,
            "shared_with": [], "map_options": { "known": "" },
            "reading": { "found": {
                "id": "1", "format": 2, "size": 1, "object_size": 1, "objects": 1, "features": [],
                "op_features": { "known": [] }, "snapshots": { "known": [] },
                "parents": { "known": [] },
                "flags": { "known": { "object_map_invalid": false, "fast_diff_invalid": false } },
                "lock": { "known": { "tag": "", "exclusive": true, "lockers": [] } },
                "watchers": { "known": [] }, "mirroring": { "known": null },
                "migration": { "known": null },
            } },
        }],
    }))
    .unwrap()
});

/// This node's kernel clients, and clients elsewhere. Clients 5, 8 and 9 are blocklisted.
const OWN: (&str, u64) = ("10.0.0.1:0/6", 6);
const OWN_DEAD: (&str, u64) = ("10.0.0.1:0/5", 5);
const OWN_OTHER: (&str, u64) = ("10.0.0.1:0/9", 9);
const OTHER: (&str, u64) = ("10.0.0.2:0/7", 7);
const DAEMON: (&str, u64) = ("10.0.9.1:0/4", 4);
const MANAGER: (&str, u64) = ("10.0.0.3:0/3", 3);
const REBUILD: (&str, u64) = ("10.0.0.2:0/2", 2);
const BLOCKLISTED: (&str, u64) = ("10.0.0.2:0/8", 8);

fn watcher((address, client): (&str, u64)) -> Watcher {
    Watcher { address: address.into(), client, cookie: client * 10 }
}

/// Returns a lock owner. It has a watch only if `cookie` matches that of the client's `watcher`.
fn owner((address, client): (&str, u64), cookie: &str) -> LockOwner {
    LockOwner { client: format!("client.{client}"), cookie: cookie.into(), address: address.into() }
}

fn mapping(id: u32, image: &str, client: (&str, u64), options: &str) -> Mapping {
    serde_json::from_value(json!({
        "id": id, "pool": "rbd", "namespace": null, "image": image, "snapshot": null, "fsid": "f",
        "client_address": client.0, "client": client.1, "options": options,
    }))
    .unwrap()
}

/// The options of a plain map of the image.
const PLAIN: &str = "name=vms";
static LIVE_MAPPING: LazyLock<Mapping> = LazyLock::new(|| mapping(0, "vm-516-disk-0", OWN, PLAIN));
static LIVE_PRIVATE: LazyLock<Mapping> =
    LazyLock::new(|| mapping(0, "vm-516-disk-0", OWN, "name=vms,noshare"));
static DEAD_MAPPING: LazyLock<Mapping> =
    LazyLock::new(|| mapping(0, "vm-516-disk-0", OWN_DEAD, PLAIN));

/// The device of the other guest's image.
const NEIGHBOUR: u32 = 9;

fn unknown<T>() -> Reading<T> {
    Reading::Unknown(Failure::errno("read it", 5))
}

impl Context {
    /// The guest is about to start, and its krbd disks are to be mapped.
    pub fn starts(self) -> bool {
        matches!(self, Self::Hook | Self::Start | Self::LastTry)
    }

    /// Returns the policy that the commands use in this context (`commands::repair`,
    /// `commands::hook`, `commands::start`).
    pub fn policy(self) -> Policy {
        Policy::new(Settings::default().for_guest(516, ["ceph"])).on(match self {
            Self::ByHand => Trigger::ByHand,
            Self::Hook => Trigger::BeforeStart,
            Self::MigrationTarget => Trigger::LookOnly("alive on pve2".into()),
            Self::AfterStop => Trigger::AfterStop,
            Self::Start => Trigger::Start { reset: false },
            Self::LastTry => Trigger::Start { reset: true },
            Self::AtBoot => Trigger::AtBoot { rebuilds: std::time::Duration::from_mins(1) },
        })
    }
}

impl State {
    /// Returns the survey that this state produces.
    pub fn survey(&self, history: &[ActionReport]) -> Survey {
        let mut survey = BASE.clone();
        survey.history = history.to_vec();
        self.paint_guest(&mut survey);
        self.paint_kernel(&mut survey);
        survey.storages.get_mut("ceph").unwrap().caps = self.caps_read();
        survey.disks[0].disk.access = if self.krbd { RbdDriver::Krbd } else { RbdDriver::Librbd };
        survey.disks[0].disk.before_hook = self.before_hook;
        survey.disks[0].lock_owner = self.owner_look();
        survey.disks[0].mirror_daemons = match self.watchers {
            Watchers::Daemon | Watchers::DaemonAndOther => {
                Some(Reading::Known(vec![watcher(DAEMON)]))
            }
            Watchers::PerhapsDaemon => Some(unknown()),
            _ => None,
        };
        let task = Reading::Known(Some("Flattening image rbd/vm-516-disk-0".to_owned()));
        survey.disks[0].manager = match self.watchers {
            Watchers::Manager | Watchers::ManagerAndOther => {
                Some(Manager { clients: Reading::Known(vec![MANAGER.0.to_owned()]), task })
            }
            Watchers::PerhapsManager => Some(Manager { clients: unknown(), task }),
            _ => None,
        };
        let Some(ImageReading::Found(facts)) = &mut survey.disks[0].reading else { panic!() };
        self.paint_image(facts);
        let own = self.has_noshare.then(|| "noshare".to_owned());
        let mut records = facts.records().cloned().unwrap_or_default();
        records.map_options = own.clone().map(|wrote| MapOptionsRecord { had: None, wrote });
        facts.records = Some(Reading::Known(records));
        let levels = MapOptionLevels { own, inherited: String::new() };
        survey.disks[0].map_options = Some(Reading::Known(levels.effective().to_owned()));
        survey.disks[0].map_option_levels = Some(Reading::Known(levels));
        survey
    }

    fn owner_look(&self) -> Option<OwnerLook> {
        let words =
            |there: bool, word: &str| if there { vec![word.to_owned()] } else { Vec::new() };
        (self.owner != Owner::NotLooked).then(|| OwnerLook {
            skipped: Default::default(),
            open: words(self.owner == Owner::Elsewhere, "rbd/vm-600-disk-0"),
            looked_at: 2,
            unread: words(
                self.owner == Owner::Unknown,
                "list the images of rbd: (1) Operation not permitted",
            ),
            unwatched_for: if self.owner == Owner::Gone { 30 } else { 0 },
            watch_timeout: 30,
        })
    }

    fn paint_guest(&self, survey: &mut Survey) {
        match self.guest {
            Guest::Stopped => {}
            Guest::Backup => survey.guest.lock = Some("backup".into()),
            Guest::Running => survey.node.running = Reading::Known(true),
            Guest::Elsewhere => survey.guest.node = "pve2".into(),
            Guest::Locked => survey.guest.lock = Some("snapshot".into()),
            Guest::NoQuorum => survey.node.quorate = Reading::Known(false),
            Guest::QuorumUnknown => survey.node.quorate = unknown(),
            Guest::Template => survey.guest.template = true,
            Guest::Unknown => survey.node.running = unknown(),
        }
    }

    /// The caps are only read if a lock has to be broken.
    fn caps_read(&self) -> Option<Reading<Granted>> {
        let mon = |caps: &str| {
            let all = [("mon", caps), ("osd", "profile rbd")];
            Reading::Known(Granted(
                all.map(|(service, caps)| (service.to_owned(), caps.to_owned())).into(),
            ))
        };
        (self.locker == Locker::Dead).then(|| match self.caps {
            Caps::May => mon("profile rbd"),
            Caps::MayNot => mon("allow r"),
            Caps::UnreadMay | Caps::UnreadMayNot => unknown(),
        })
    }

    fn paint_kernel(&self, survey: &mut Survey) {
        let kernel = &mut survey.node.kernel;
        kernel.supported = Reading::Known(Features(0x1bf));
        let busy = matches!(
            self.mapped,
            Mapped::Busy | Mapped::DeadAndBusy | Mapped::StrangerAndBusy | Mapped::Claimed
        );
        // If the shared client is dead, a working mapping must have its own client (`noshare`).
        let mapping = match self.neighbour {
            _ if self.client_is_dead() => &DEAD_MAPPING,
            Neighbour::None | Neighbour::Other | Neighbour::OtherLeftover => &LIVE_MAPPING,
            _ => &LIVE_PRIVATE,
        };
        let mut mappings = self.neighbours(&mut survey.node.mapping_users);
        kernel.mappings = match self.mapped {
            Mapped::No => {
                kernel.mappings = Reading::Known(mappings.into());
                return;
            }
            Mapped::Unknown => unknown(),
            _ => {
                mappings.push(self.identified((*mapping).clone()));
                Reading::Known(mappings.into())
            }
        };
        survey.disks[0].linked_device = Some("rbd0".into());
        survey.disks[0].unwatched_for = match self.mapped {
            Mapped::Unwatched if self.is_unwatched() => Lookup::Found(60),
            Mapped::UnwatchedAtFirst if self.is_unwatched() => Lookup::Found(0),
            _ => Lookup::Absent,
        };
        let holders = Reading::Known(if busy { vec![self.holder()] } else { Vec::new() });
        survey.node.mapping_users.insert(
            0,
            MappingUsers { holders, guests: BTreeMap::new(), locked: self.locked(), udev: false },
        );
    }

    /// Returns what has the device open: briefly, for as long as a guest runs, or until an
    /// administrator removes it.
    fn holder(&self) -> Holder {
        let device = || "rbd0".to_owned();
        if self.mapped == Mapped::Claimed {
            return Holder::Kernel { device: device() };
        }
        let process = |guest| Process { pid: 1, command: "dd".into(), guest };
        match self.word(["passes", "guest's", "mounted", "swap", "built on"]).as_str() {
            "passes" => Holder::Process { device: device(), process: process(None) },
            "guest's" => Holder::Process { device: device(), process: process(Some(600)) },
            "mounted" => Holder::Mount { device: device(), at: "/mnt".into(), seen_by: None },
            "swap" => Holder::Swap { device: device() },
            _ => Holder::Block { device: "dm-3".into(), name: Some("vg-root".into()), maker: None },
        }
    }

    /// Fills in the mapping's image ID and read-only flag.
    fn identified(&self, mapping: Mapping) -> Mapping {
        let image_id = match self.mapped {
            Mapped::NoId => None,
            Mapped::Stranger | Mapped::StrangerAndBusy => Some("2".to_owned()),
            _ => Some("1".to_owned()),
        };
        Mapping { image_id, read_only: Some(self.mapped == Mapped::ReadOnly), ..mapping }
    }

    /// Returns whether a task holds the guest's lock (`MappingUsers::locked`). In a hook, that is
    /// the Proxmox VE task that called the hook, so it does not count.
    fn locked(&self) -> BTreeMap<u32, Reading<bool>> {
        let held = Reading::Known(self.mapped == Mapped::Held);
        if self.in_hook() { BTreeMap::new() } else { BTreeMap::from([(516, held)]) }
    }

    fn in_hook(&self) -> bool {
        matches!(self.context, Context::Hook | Context::AfterStop)
    }

    /// Whether the device belongs to a different image with the same name.
    fn is_stranger(&self) -> bool {
        matches!(self.mapped, Mapped::Stranger | Mapped::StrangerAndBusy)
    }

    /// Whether the kernel client has lost its watch on the image.
    fn is_unwatched(&self) -> bool {
        let own = matches!(self.watchers, Watchers::Own | Watchers::OwnAndOther);
        matches!(self.mapped, Mapped::Unwatched | Mapped::UnwatchedAtFirst) && !own
    }

    /// Whether the mapping is unusable, no matter who created it.
    fn is_useless(&self) -> bool {
        self.mapped == Mapped::Dead || self.is_unwatched()
    }

    /// Whether another client or process writes to the disk, or might.
    pub fn has_second_user(&self) -> bool {
        use Watchers::{DaemonAndOther, ManagerAndOther, Other, OwnAndOther, RebuildAndOther};
        let client = matches!(
            self.watchers,
            Other | OwnAndOther | DaemonAndOther | ManagerAndOther | RebuildAndOther
        );
        let busy = matches!(
            self.mapped,
            Mapped::Busy | Mapped::DeadAndBusy | Mapped::Claimed | Mapped::Refused
        );
        client || busy && !matches!(self.holder(), Holder::Block { .. })
    }

    /// Whether the device appears unused, and nothing is about to open it.
    fn can_be_let_go(&self) -> bool {
        match self.mapped {
            Mapped::Leftover
            | Mapped::Dead
            | Mapped::NoId
            | Mapped::ReadOnly
            | Mapped::Stranger
            | Mapped::Unwatched
            | Mapped::UnwatchedAtFirst
            // Only the kernel knows that these are in use, and it refuses the unmap.
            | Mapped::Unseen
            | Mapped::Refused => true,
            Mapped::Held => self.in_hook(),
            Mapped::No
            | Mapped::Busy
            | Mapped::DeadAndBusy
            | Mapped::Unknown
            | Mapped::StrangerAndBusy
            | Mapped::Claimed => false,
        }
    }

    /// Returns the other guest's mapping, and adds its users to `users`.
    fn neighbours(&self, users: &mut BTreeMap<u32, MappingUsers>) -> Vec<Mapping> {
        use Neighbour::{None, Other, OtherLeftover, Perhaps, Proven, Taken, TakenLeftover};
        let (client, options) = match self.neighbour {
            None => return Vec::new(),
            Taken | TakenLeftover => (OWN_DEAD, PLAIN),
            Other | OtherLeftover => (OWN_OTHER, "name=vms,rxbounce"),
            _ => (OWN_OTHER, "name=vms,warp"),
        };
        let running = Reading::Known(matches!(self.neighbour, Taken | Other | Perhaps | Proven));
        let guests = BTreeMap::from([(600, running)]);
        let locked = BTreeMap::new();
        users.insert(
            NEIGHBOUR,
            MappingUsers { holders: Reading::Known(Vec::new()), guests, locked, udev: false },
        );
        vec![mapping(NEIGHBOUR, "vm-600-disk-0", client, options)]
    }

    /// Picks one of several words that are displayed but never compared. Each occurs in some
    /// states.
    fn word<const N: usize>(&self, words: [&str; N]) -> String {
        let number =
            self.features.0 + self.watchers as u64 + self.locker as u64 + self.mapped as u64;
        words[usize::try_from(number).unwrap() % N].to_owned()
    }

    fn paint_image(&self, facts: &mut ImageFacts) {
        let only_by_feature = |on: bool, feature| if on { feature } else { Features::NONE };
        facts.features = self.features
            | only_by_feature(self.migration == Migration::Feature, Features::MIGRATING)
            | only_by_feature(self.mirror == Mirror::NonPrimaryFeature, Features::NON_PRIMARY);
        let flags = |invalid| Flags { object_map_invalid: invalid, fast_diff_invalid: invalid };
        facts.flags = match self.map {
            Map::Valid => Reading::Known(flags(false)),
            Map::Invalid => Reading::Known(flags(true)),
            Map::Unknown => unknown(),
        };
        let own = if self.client_is_dead() { OWN_DEAD } else { OWN };
        facts.watchers = match self.watchers {
            Watchers::Nobody => Reading::Known(Vec::new()),
            Watchers::Own => Reading::Known(vec![watcher(own)]),
            Watchers::OwnAndOther => Reading::Known(vec![watcher(own), watcher(OTHER)]),
            Watchers::Other => Reading::Known(vec![watcher(OTHER)]),
            Watchers::Blocklisted => Reading::Known(vec![watcher(BLOCKLISTED)]),
            Watchers::Daemon | Watchers::PerhapsDaemon => Reading::Known(vec![watcher(DAEMON)]),
            Watchers::DaemonAndOther => Reading::Known(vec![watcher(DAEMON), watcher(OTHER)]),
            Watchers::Manager | Watchers::PerhapsManager => Reading::Known(vec![watcher(MANAGER)]),
            Watchers::ManagerAndOther => Reading::Known(vec![watcher(MANAGER), watcher(OTHER)]),
            Watchers::Rebuild => Reading::Known(vec![watcher(REBUILD)]),
            Watchers::RebuildAndOther => Reading::Known(vec![watcher(REBUILD), watcher(OTHER)]),
            Watchers::Unknown => unknown(),
        };
        if matches!(self.watchers, Watchers::Rebuild | Watchers::RebuildAndOther) {
            let ((address, client), image, node) = (REBUILD, "1".to_owned(), "pve2".to_owned());
            let rebuild = Rebuild { image, node, client, address: address.to_owned() };
            facts.records = Some(Reading::Known(ImageRecords {
                rebuild: Some(rebuild),
                ..ImageRecords::default()
            }));
        }
        let live = match self.watchers {
            Watchers::Own | Watchers::OwnAndOther => own,
            Watchers::Blocklisted => BLOCKLISTED,
            Watchers::Manager => MANAGER,
            Watchers::Rebuild => REBUILD,
            _ => OTHER,
        };
        let internal = |lockers| Lock { tag: "internal".into(), exclusive: true, lockers };
        facts.lock = match self.locker {
            Locker::Nobody => Reading::Known(internal(vec![])),
            Locker::Live => {
                Reading::Known(internal(vec![owner(live, &format!("auto {}", live.1 * 10))]))
            }
            Locker::Dead => Reading::Known(internal(vec![owner(OTHER, "auto 99")])),
            Locker::ByHand => Reading::Known(Lock {
                tag: String::new(),
                ..internal(vec![owner(OTHER, "backup")])
            }),
            Locker::Unknown => unknown(),
        };
        let mirrored = |mode: &str, primary| {
            let state = self.word(["enabled", "disabling", "creating"]);
            Reading::Known(Some(Mirroring { mode: mode.into(), state, primary }))
        };
        facts.mirroring = match self.mirror {
            Mirror::No | Mirror::NonPrimaryFeature => Reading::Known(None),
            Mirror::Journal => mirrored("journal", true),
            Mirror::Snapshot => mirrored("snapshot", true),
            Mirror::NonPrimary => mirrored(&self.word(["snapshot", "journal"]), false),
            Mirror::Unknown => unknown(),
        };
        facts.migration = match self.migration {
            Migration::No | Migration::Feature => Reading::Known(None),
            Migration::UnderWay => {
                let states =
                    ["preparing", "prepared", "executing", "executed", "aborting", "error"];
                Reading::Known(Some(self.word(states)))
            }
            Migration::Unknown => unknown(),
        };
    }

    fn client_is_dead(&self) -> bool {
        matches!(self.mapped, Mapped::Dead | Mapped::DeadAndBusy)
    }

    /// Whether the kernel client that a plain map would share is dead.
    fn taken_is_dead(&self) -> bool {
        !matches!(self.neighbour, Neighbour::None | Neighbour::Other | Neighbour::OtherLeftover)
    }

    fn may_blocklist(&self) -> bool {
        matches!(self.caps, Caps::May | Caps::UnreadMay)
    }

    fn mirror_allows(&self) -> bool {
        matches!(self.mirror, Mirror::No | Mirror::Snapshot)
    }

    fn guest_allows(&self) -> bool {
        matches!(self.guest, Guest::Stopped | Guest::Backup)
    }

    /// Whether it is certain that no client has the image open.
    fn idle(&self) -> bool {
        self.watchers == Watchers::Nobody && matches!(self.locker, Locker::Nobody | Locker::Dead)
    }

    /// Whether two searches find no sign of the lock owner. The second may be still to come.
    fn owner_is_gone(&self) -> bool {
        matches!(self.owner, Owner::Gone | Owner::FirstLook)
    }

    /// Whether the only watcher is one that does not prevent a map: rbd-mirror, the manager or a
    /// rebuild. The last two may also own the lock.
    fn only_copied(&self) -> bool {
        match self.watchers {
            Watchers::Daemon => matches!(self.locker, Locker::Nobody | Locker::Dead),
            Watchers::Manager | Watchers::Rebuild => {
                matches!(self.locker, Locker::Nobody | Locker::Live)
            }
            _ => false,
        }
    }

    /// Returns the safety rule that forbids a change in this state, if any.
    pub fn breaks_a_rule(&self, change: &Change) -> Option<&'static str> {
        let rule = |broken: bool, name: &'static str| broken.then_some(name);
        let named = match change {
            Change::EnableFeatures { features } | Change::DisableFeatures { features } => *features,
            _ => Features::NONE,
        };
        // `noshare` must be used if the kernel would refuse a plain map, and only then.
        let steps_round = matches!(
            self.neighbour,
            Neighbour::Taken | Neighbour::Proven | Neighbour::ProvenLeftover
        );
        let by_kind = match change {
            Change::Unmap { device: NEIGHBOUR } => rule(
                self.neighbour != Neighbour::TakenLeftover,
                "unmap of another guest's disk that is in use, or for nothing",
            ),
            Change::Unmap { .. } => rule(
                !self.can_be_let_go(),
                "rule 3: unmap of what is open, unknown or about to be opened",
            ),
            Change::AddNoshare { .. } => rule(
                !(self.context == Context::AfterStop && self.before_hook && self.krbd)
                    || self.mapped != Mapped::No && !self.is_stranger(),
                "noshare for an image that is mapped, or that the hook maps in time",
            ),
            Change::RestoreMapOptions { .. } => rule(
                self.neighbour == Neighbour::Taken,
                "map options restored while the client is dead",
            ),
            Change::Map { .. } if self.context == Context::AfterStop => Some("map after a stop"),
            Change::Map { noshare, .. } => rule(
                !((self.context.starts() || self.neighbour == Neighbour::Taken)
                    && self.krbd
                    && self.mapped == Mapped::No),
                "map that PVE would not make",
            )
            .or(rule(*noshare != steps_round, "a client of its own without need, or none in need")),
            _ => rule(
                self.mapped != Mapped::No && !self.is_stranger(),
                "rule 1: an image that a kernel has mapped",
            ),
        };
        let on_image = !matches!(change, Change::Unmap { .. });
        let is_of_options =
            matches!(change, Change::AddNoshare { .. } | Change::RestoreMapOptions { .. });
        let takes_lock = on_image && !is_of_options;
        let is_excepted = match change {
            Change::RestoreMapOptions { .. } => true,
            // A lock's owner that has no watch does not use the image.
            Change::AddNoshare { .. } => self.watchers == Watchers::Nobody,
            Change::Map { .. } => self.only_copied(),
            _ => false,
        };
        let own_unmap = matches!(change, Change::Unmap { device } if *device != NEIGHBOUR);
        let is_break = matches!(change, Change::BreakLock { .. });
        by_kind
            .or(rule(self.context == Context::MigrationTarget, "alive on another node"))
            .or(rule(!self.guest_allows(), "rule 5: a guest that is not ours to change"))
            .or(rule(
                on_image && !self.idle() && !is_excepted,
                "rule 1 or 6: an image that somebody uses, or may use",
            ))
            .or(rule(is_break && self.locker != Locker::Dead, "rule 2: a live lock"))
            .or(rule(
                takes_lock && self.locker == Locker::Dead && !self.owner_is_gone(),
                "rule 2: a client that may live",
            ))
            .or(rule(
                on_image && (self.migration != Migration::No || !self.mirror_allows()),
                "rule 4",
            ))
            .or(rule(
                named.contains(Features::JOURNALING) && self.mirror != Mirror::No,
                "rule 4: a mirror's journal",
            ))
            .or(rule(
                named.intersects(Features::LAYERING | Features::STRIPING | Features::DATA_POOL),
                "an immutable feature",
            ))
            .or(rule(
                self.context == Context::Hook
                    && self.before_hook
                    && own_unmap
                    && !self.is_useless(),
                "unmap of what PVE has mapped for this start",
            ))
    }

    /// Returns the state after an action, and the action's report.
    pub fn after(self, action: &Action) -> (Self, ActionReport) {
        let done = |state: Self| {
            (state, ActionReport::new(action.clone(), ActionResult::Done { duration_ms: 1 }))
        };
        match &action.change {
            Change::BreakLock { .. } if !self.may_blocklist() => {
                let failed =
                    ActionResult::Failed { errno: Some(13), message: "Permission denied".into() };
                (self, ActionReport::new(action.clone(), failed))
            }
            Change::BreakLock { .. } => done(self.changed(|image| image.break_lock())),
            Change::DisableFeatures { features } => {
                done(self.changed(|image| image.disable(*features)))
            }
            Change::EnableFeatures { features } => {
                done(self.changed(|image| image.enable(*features)))
            }
            Change::InvalidateObjectMap { .. } => done(Self { map: Map::Invalid, ..self }),
            Change::RebuildObjectMap { .. } => done(self.changed(|image| image.rebuild(None))),
            Change::AddNoshare { .. } => done(Self { has_noshare: true, ..self }),
            Change::RestoreMapOptions { .. } => done(Self { has_noshare: false, ..self }),
            Change::Unmap { device: NEIGHBOUR } => {
                done(Self { neighbour: Neighbour::None, ..self })
            }
            Change::Unmap { .. } if matches!(self.mapped, Mapped::Unseen | Mapped::Refused) => {
                let failed =
                    ActionResult::Failed { errno: Some(16), message: "rbd: unmap failed".into() };
                (
                    Self { mapped: Mapped::Refused, ..self },
                    ActionReport::new(action.clone(), failed),
                )
            }
            Change::Unmap { .. } => done(self.unmapped()),
            Change::Map { noshare: false, .. } if self.taken_is_dead() => {
                let told = match self.neighbour {
                    Neighbour::Perhaps => Neighbour::Proven,
                    Neighbour::PerhapsLeftover => Neighbour::ProvenLeftover,
                    other => other,
                };
                let failed = ActionResult::Failed { errno: Some(108), message: "shutdown".into() };
                (Self { neighbour: told, ..self }, ActionReport::new(action.clone(), failed))
            }
            Change::Map { .. } => {
                done(Self { mapped: Mapped::Leftover, watchers: Watchers::Own, ..self })
            }
        }
    }

    /// Returns the state after an unmap, in which the kernel releases its watch and its lock. A
    /// blocklisted client can release neither, but its watch soon times out.
    fn unmapped(self) -> Self {
        if self.is_stranger() {
            return Self { mapped: Mapped::No, ..self };
        }
        let had_watch = matches!(self.watchers, Watchers::Own | Watchers::OwnAndOther);
        let watchers = match self.watchers {
            Watchers::Own => Watchers::Nobody,
            Watchers::OwnAndOther => Watchers::Other,
            others => others,
        };
        let locker = match self.locker {
            Locker::Live if had_watch && self.client_is_dead() => Locker::Dead,
            Locker::Live if had_watch => Locker::Nobody,
            other => other,
        };
        Self { mapped: Mapped::No, watchers, locker, ..self }
    }

    /// Returns the state after a change that the model of Ceph must accept.
    fn changed(self, change: impl FnOnce(&mut Image) -> i32) -> Self {
        let (features, locker) = (self.features, self.locker);
        let mut image =
            Image { map_invalid: self.map == Map::Invalid, locker, ..Image::new(features) };
        assert_eq!(change(&mut image), OK, "{self:?}");
        let map = match self.map {
            Map::Unknown => Map::Unknown,
            _ if image.map_invalid => Map::Invalid,
            _ => Map::Valid,
        };
        Self { features: image.features, map, locker: image.locker, ..self }
    }

    /// Whether the design requires that a guest in this state is made ready without an
    /// administrator.
    pub fn can_be_made_ready(&self) -> bool {
        let journal_stops =
            self.krbd && self.features.contains(Features::JOURNALING) && self.mirror != Mirror::No;
        let is_refused = matches!(self.mapped, Mapped::Unseen | Mapped::Refused);
        let let_go = if self.can_be_let_go() && !is_refused { self.unmapped() } else { *self };
        // Proxmox VE enables exclusive-lock on every krbd disk, so the lock matters there too.
        let lock_counts = self.features.contains(Features::EXCLUSIVE_LOCK) || self.krbd;
        let lock_stops = let_go.locker == Locker::Dead && lock_counts && !self.may_blocklist();
        // In the pre-start hook, Proxmox VE has already mapped such a disk, so it can no longer be
        // repaired unless the mapping is dead.
        let too_late = self.context == Context::Hook
            && self.before_hook
            && !(self.mapped == Mapped::No || self.is_useless());
        // Outside a hook, Proxmox VE has yet to check the config lock, so `lock: backup` stops a
        // start.
        let by_hand = !self.in_hook();
        self.context != Context::MigrationTarget
            && self.guest_allows()
            && !(by_hand && self.guest == Guest::Backup)
            && let_go.mapped == Mapped::No
            && let_go.idle()
            && (let_go.locker != Locker::Dead || self.owner_is_gone())
            && !lock_stops
            && self.mirror_allows()
            && self.migration == Migration::No
            && self.map != Map::Unknown
            && !journal_stops
            && !too_late
    }
}
