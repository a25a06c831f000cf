//! Facts about the storages' cephx users and keys, and the disks that are open with each.

pub mod nodes;
pub mod pending;
pub mod silent;

use crate::base::reading::Reading;
use crate::facts::ceph::keyring::KeyType;
use crate::facts::pve::config_types::Kind;
use crate::facts::pve::guest::RbdDriver;
use crate::facts::pve::storage::RbdStorage;
use crate::tools::keys::ceph_users::{ClusterUsers, Fingerprints};
use crate::tools::keys::facts::nodes::Answers;
use crate::tools::keys::facts::pending::HeldKey;
use crate::tools::keys::facts::silent::SilentDisk;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};

/// What was gathered of all rbd storages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyFacts {
    pub storages: Vec<StorageKeyFacts>,
    /// The guests' disks that a client has open.
    pub disks: Vec<OpenDisk>,
    /// The guests' disks that may be open although Ceph does not hear from the guest.
    pub silent: Vec<SilentDisk>,
    /// The nodes' answers. Empty unless a user may be removed or a key is being rotated.
    pub nodes: Answers,
    /// The clients that had connected before Proxmox VE made a new key, by their user.
    pub connected_before: BTreeMap<String, BTreeSet<u64>>,
    /// Keyrings on this node that serve something other than the RBD storages, each paired with a
    /// user whose key it holds.
    pub files: Vec<(String, String)>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StorageKeyFacts {
    pub section: RbdStorage,
    /// Its user, without `client.`.
    pub user: String,
    /// `None`: the storage has no keyring, and Proxmox VE connects without a key.
    pub key: Option<KeyType>,
    /// The other users that its keyring has a key of.
    pub others: Vec<String>,
    /// Those of [`KeyFacts::files`] that have the same key as its keyring.
    pub copies: Vec<(String, String)>,
    pub users: Reading<ClusterUsers>,
    /// The keys of its users and of all that are connected; `None` for a user that does not exist
    /// any more.
    pub keys: BTreeMap<String, Option<Fingerprints>>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct OpenDisk {
    pub guest: u32,
    pub kind: Kind,
    pub node: String,
    /// The disk in the guest's config: `scsi0`.
    pub disk: String,
    pub storage: String,
    /// `krbd`: a kernel has it mapped.
    pub access: RbdDriver,
    /// The numbers of the clients that watch its image.
    #[serde(skip)]
    pub clients: Vec<u64>,
    /// Which key the disk was opened with, if its user has more than one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<HeldKey>,
}
