//! The facts that the `watch` command collects, as plain values.

use crate::base::reading::Reading;
use crate::facts::krbd::Mapping;
use crate::facts::pve::guest::RbdDriver;
use crate::rbd::spec::Spec;
use crate::tools::watch::persistent_connection::WatchersAnswer;
use std::collections::BTreeSet;
use std::sync::Arc;

/// What this node's files and its kernel say.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeLook {
    pub guests: Reading<RunningGuests>,
    pub mappings: Reading<Arc<Vec<Mapping>>>,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RunningGuests {
    /// Their RBD disks, except those on storages with `mode: off`.
    pub disks: Vec<RunningDisk>,
    /// Guests whose running state or disks could not be determined.
    pub unsure: BTreeSet<u32>,
    /// Disks, by VMID and key, whose storage is missing from storage.cfg. A running guest still has
    /// them open.
    pub unread: BTreeSet<(u32, String)>,
    /// Images on storages with `mode: off`. Nothing is reported about them.
    pub off: BTreeSet<Spec>,
    /// The running guests with a disk that has `mode: report`.
    pub report_only: BTreeSet<u32>,
    /// The guests of this node, running or not, with a disk that is mapped without the hook, each
    /// with that disk's storage.
    pub mapped_without_hook: BTreeSet<(u32, String)>,
}

/// A disk of a guest that runs here.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunningDisk {
    pub vmid: u32,
    /// The key of its config: `scsi0`.
    pub key: String,
    pub storage: String,
    /// A description of the cluster connection, the same for all storages that share it.
    pub cluster: String,
    pub image: Spec,
    pub access: RbdDriver,
    /// It is open for writing, so its client watches it.
    pub writes: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterLook {
    /// How it is reached, as in [`RunningDisk::cluster`].
    pub cluster: String,
    pub answer: Reading<WatchersAnswer>,
}
