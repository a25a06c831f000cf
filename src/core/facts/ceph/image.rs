//! Types for the state of one RBD image: features, snapshots, lock, watchers, parents.

use crate::base::reading::{Failure, Reading};
use crate::facts::ceph::image_meta::ImageRecords;
use crate::rbd::features::Features;
use crate::rbd::lock::{Lock, Locker, Watcher};
use crate::rbd::spec::Spec;
use serde::{Deserialize, Serialize};

/// `RBD_FLAG_*`: whether the object map or fast-diff of a head or snapshot is invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Flags {
    /// `RBD_FLAG_OBJECT_MAP_INVALID`.
    pub object_map_invalid: bool,
    /// `RBD_FLAG_FAST_DIFF_INVALID`.
    pub fast_diff_invalid: bool,
}

impl Flags {
    /// Returns the flags of an invalid object map on an image with these features.
    pub fn invalid(features: Features) -> Self {
        Self { object_map_invalid: true, fast_diff_invalid: features.contains(Features::FAST_DIFF) }
    }

    /// Whether either flag is set. Only a rebuild clears them.
    pub fn any(self) -> bool {
        self.object_map_invalid || self.fast_diff_invalid
    }
}

/// A snapshot of an image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Snapshot {
    /// Its number in the pool.
    pub id: u64,
    /// The snapshot's name.
    pub name: String,
    /// What it is: `user`, `group`, `trash`, `mirror`.
    pub namespace: String,
    /// Its object map's flags.
    pub flags: Reading<Flags>,
    /// It is protected (clone v1 parents).
    pub protected: bool,
}

/// One ancestor of a clone; the direct parent comes first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Parent {
    /// The parent image. Its name is its id where only that is known.
    pub spec: Spec,
    /// The parent image's id.
    pub id: String,
    /// The parent's snapshot.
    pub snapshot: String,
    /// Whether the parent is in the trash.
    pub trashed: bool,
    /// The parent's features; unknown where it cannot be opened.
    pub features: Reading<Features>,
    /// How many snapshots the parent has, of all kinds; `None` where that could not be read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshots: Option<usize>,
}

/// How an image is mirrored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Mirroring {
    /// `journal` or `snapshot`.
    pub mode: String,
    /// `enabled`, `disabling`, `creating`.
    pub state: String,
    /// This cluster's copy is the one to write to.
    pub primary: bool,
}

/// The state of one image. Read failures are recorded per field.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ImageFacts {
    /// The image's id; empty for format 1, which has none.
    pub id: String,
    /// Image format 1 (old) or 2.
    pub format: u8,
    /// The image's size in bytes.
    pub size: u64,
    /// Bytes in an object.
    pub object_size: u64,
    /// The number of objects that the size corresponds to, allocated or not.
    pub objects: u64,
    /// The image's features, all bits of them.
    pub features: Features,
    /// `RBD_OPERATION_FEATURE_*`, by name (`clone-parent`, `clone-child`, `group`, `snap-trash`).
    pub op_features: Reading<Vec<String>>,
    /// The head's flags.
    pub flags: Reading<Flags>,
    /// Snapshots of all kinds.
    pub snapshots: Reading<Vec<Snapshot>>,
    /// The locks on the image's header object.
    pub lock: Reading<Lock>,
    /// Every watcher; this process's own read-only opens register none.
    pub watchers: Reading<Vec<Watcher>>,
    /// Ancestors, nearest first; empty for an image that is no clone.
    pub parents: Reading<Vec<Parent>>,
    /// How it is mirrored; `Known(None)` is not at all.
    pub mirroring: Reading<Option<Mirroring>>,
    /// The state of a live migration (`prepared`, `executing`, …); `Known(None)` is none.
    pub migration: Reading<Option<String>>,
    /// The persistent cache with writes that the cluster does not have yet; `None`: there is none,
    /// or all in it was written back.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unwritten: Option<Reading<WriteCache>>,
    /// The pool's id, which survives a rename.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool_id: Option<i64>,
    /// The other pool in which its data is; `None`: it is in the image's own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data_pool: Option<Reading<DataPool>>,
    /// This tool's records in the image metadata. `None` for a format 1 image, which has none,
    /// or in a survey from an earlier release.
    #[serde(rename = "marks", default, skip_serializing_if = "Option::is_none")]
    pub records: Option<Reading<ImageRecords>>,
    /// The client that a guest on this node used for the image, if it is proven dead.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lost_client: Option<LostClient>,
}

/// A guest's client that died with its QEMU, or when its node went down.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct LostClient {
    /// The client's number: 4140 of `client.4140`.
    pub client: u64,
    /// Its address, `10.0.0.1:0/492268007`.
    pub address: String,
    /// Whether Ceph still has its stale watch, which is omitted from `watchers`.
    pub watches: bool,
    /// The process ID of the QEMU that it died with; `None` if the node has booted since.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub qemu: Option<u32>,
}

impl LostClient {
    pub fn is(&self, client: u64, address: &str) -> bool {
        (self.client, self.address.as_str()) == (client, address)
    }

    pub fn owns(&self, locker: &Locker) -> bool {
        locker.client == format!("client.{}", self.client) && locker.address == self.address
    }
}

/// librbd's persistent write-back cache (`rbd_persistent_cache_mode`), a file on one host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct WriteCache {
    /// The host's name, without its domain.
    pub host: String,
    /// The file there.
    pub path: String,
}

/// A write cache that librbd uses for an image even if QEMU asks for none.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum LibrbdCache {
    /// The image's own `rbd_cache` is on.
    ByImage,
    /// The pool's `rbd_cache` is on, and the image has no such setting.
    ByPool,
    /// The persistent write log is in use, or `rbd_persistent_cache_mode` asks for it.
    Persistent,
    /// One of the others was seen earlier, while the same QEMU process was running.
    Earlier,
}

/// A pool that holds an image's data, and nothing else of it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct DataPool {
    /// The pool's name.
    pub name: String,
    /// The storage's user may read there: an OSD was asked for an object.
    pub readable: Reading<bool>,
    /// The storage's user may write there, according to an OSD. Only queried if its caps could not
    /// be read and the guest writes to the disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub writable: Option<Reading<bool>>,
}

impl ImageFacts {
    /// Whether this watcher owns the image's lock. False if the lock could not be read.
    pub fn is_locked_by(&self, watcher: &Watcher) -> bool {
        self.lock.known().is_some_and(|lock| lock.is_owned_by(watcher))
    }

    /// Returns the ID of the user's snapshot with this name.
    pub fn snapshot_id(&self, name: &str) -> Option<u64> {
        let mut snapshots = self.snapshots.known()?.iter();
        snapshots.find(|it| it.namespace == "user" && it.name == name).map(|it| it.id)
    }

    /// Whether the image has clones, or a snapshot that is protected for them.
    pub fn is_parent(&self) -> bool {
        self.op_features.known().into_iter().flatten().any(|name| name == "clone-parent")
            || self.snapshots.known().into_iter().flatten().any(|snapshot| snapshot.protected)
    }

    /// Whether it is a non-primary mirror image, which only rbd-mirror may write to.
    pub fn is_non_primary(&self) -> bool {
        let mirroring = self.mirroring.known().and_then(Option::as_ref);
        self.features.contains(Features::NON_PRIMARY) || mirroring.is_some_and(|m| !m.primary)
    }

    /// The records on the image; `None` if they were not read.
    pub fn records(&self) -> Option<&ImageRecords> {
        self.records.as_ref()?.known()
    }
}

/// The trash source of an image whose removal has begun.
pub const REMOVING: &str = "removing";
/// The trash source of the old image of an `rbd migration`.
pub const MIGRATION: &str = "migration";

/// An image that was moved to its pool's trash, and can be restored from there.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Trashed {
    /// The image's id, by which it is restored.
    pub id: String,
    /// What moved it there: `user`, `mirroring`, `migration` (a live migration's source),
    /// `removing` (its removal has begun), `user-parent` (a clone's parent).
    pub source: String,
    /// When, in seconds since 1970.
    pub deleted: u64,
    /// Until when `rbd trash purge` leaves it alone, in seconds since 1970.
    pub kept_until: u64,
}

impl Trashed {
    /// Whether `rbd trash restore` brings it back.
    pub fn can_be_restored(&self) -> bool {
        ![REMOVING, MIGRATION].contains(&self.source.as_str())
    }
}

/// An image that no guest config references, and that may be a missing image after a rename.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Namesake {
    /// The image's name.
    pub image: String,
    /// It is certain that no client has it open for writing.
    pub unused: bool,
}

/// An image in another pool that has the name of a missing one, and is no guest's disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ImageElsewhere {
    /// The image.
    pub spec: Spec,
    /// A storage that has its pool; `None` if there is none.
    pub storage: Option<String>,
    /// Its size in bytes.
    pub size: u64,
    /// When its header was last changed, in seconds since 1970. A client that writes to the image
    /// changes the header when it takes or releases the lock.
    pub changed: u64,
}

/// The result of looking up an image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum ImageReading {
    /// It was opened and read.
    Found(Box<ImageFacts>),
    /// Ceph says that there is no such image.
    ImageMissing,
    /// The image does not exist, but the trash has images of that name, newest first.
    InTrash(Vec<Trashed>),
    /// The pool's directory lists the image, but its `rbd_id` object is missing. Holds the id.
    NameLost(String),
    /// Ceph says that there is no such pool.
    PoolMissing,
    /// Ceph says that the pool has no such namespace.
    NamespaceMissing,
    /// The pool is erasure coded, so it can hold only data and no image headers.
    PoolErasureCoded,
    /// An ancestor of the clone is gone, so the image cannot be opened.
    ParentMissing(Failure),
    /// It could not be read.
    Unknown(Failure),
}

/// What [`ImageReading::without_header`] says before and after the header's name.
const HEADER_MISSING: [&str; 2] = ["its header ", " is missing"];

impl ImageReading {
    /// The reading of an image whose name leads to this header object, which does not exist.
    pub fn without_header(spec: &Spec, header: &str) -> Self {
        let failure = Failure::errno(format!("open {spec}"), libc::ENOENT);
        Self::Unknown(Failure { message: HEADER_MISSING.join(header), ..failure })
    }

    pub fn lacks_header(&self) -> bool {
        let [before, after] = HEADER_MISSING;
        matches!(self, Self::Unknown(Failure { message, .. })
            if message.starts_with(before) && message.ends_with(after))
    }

    /// Ceph says that its pool has no image of this name.
    pub fn is_gone(&self) -> bool {
        matches!(self, Self::ImageMissing | Self::InTrash(_))
    }
}
