//! The guests running on this node and the kernel's RBD mappings. `watch` reads them every 30 s
//! without querying Ceph.

use crate::base::reading::{Failure, Reading};
use crate::facts::pve::connection::Connection;
use crate::facts::pve::guest::{Disk, Guest, RefusalKind};
use crate::read::ceph::connect::describe_connection;
use crate::read::ceph::sharing::share;
use crate::read::krbd::sysfs;
use crate::read::pve::connection::connection;
use crate::read::pve::guest;
use crate::read::pve::node::{guests_of_node, node_name, nodes, running};
use crate::read::pve::storage::{self, StorageConfig};
use crate::settings::Mode;
use crate::sys::root::Root;
use crate::tools::watch::facts::{self, NodeLook, RunningGuests};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug)]
pub struct Running {
    pub look: NodeLook,
    /// The connections to the disks' clusters, keyed by
    /// [`crate::tools::watch::facts::RunningDisk::cluster`]. `None` if the guests could not be
    /// read, in which case the previous connections stay in use.
    pub clusters: Option<ClusterConnections>,
}

impl Running {
    /// Reads only the kernel's mappings, because this failure hides the guests.
    pub fn unknown(root: &Root, failure: Failure) -> Self {
        let look = NodeLook { guests: Reading::Unknown(failure), mappings: sysfs::mappings(root) };
        Self { look, clusters: None }
    }
}

/// Returns the mode of a guest's disk.
pub type ModeOf<'a> = &'a dyn Fn(&Guest, &Disk) -> Mode;

/// Reads this node's state.
pub fn look_at_running_guests(root: &Root, mode_of: ModeOf<'_>) -> Running {
    let mappings = sysfs::mappings(root);
    match guests(root, mode_of) {
        Ok((guests, clusters)) => {
            let look = NodeLook { guests: Reading::Known(guests), mappings };
            Running { look, clusters: Some(clusters) }
        }
        Err(failure) => Running::unknown(root, failure),
    }
}

pub type ClusterConnections = BTreeMap<String, Result<Connection, Failure>>;

fn guests(
    root: &Root,
    mode_of: ModeOf<'_>,
) -> Result<(RunningGuests, ClusterConnections), Failure> {
    let is_off = |guest: &Guest, disk: &Disk| mode_of(guest, disk) == Mode::Off;
    let node = node_name(root)?;
    let all = nodes(root)?;
    if !all.contains(&node) {
        let what = "look for this node under /etc/pve/nodes";
        return Err(Failure::new(what, format!("there is no {node}")));
    }
    let config = storage::load(root)?;
    let mut guests = RunningGuests::default();
    let mut disks = Vec::new();
    for file in guests_of_node(root, &node)? {
        let is_running = running(root, file.kind, file.vmid);
        let guest = guest::load(root, &file, &config).ok();
        for guest in guest.iter().filter(|guest| !guest.template) {
            let early = guest.disks.iter().filter(|disk| disk.is_mapped_without_hook());
            let early = early.filter(|disk| !is_off(guest, disk));
            guests.mapped_without_hook.extend(early.map(|it| (guest.vmid, it.storage.clone())));
        }
        let guest = match is_running {
            Reading::Known(false) => continue,
            Reading::Known(true) => guest,
            Reading::Unknown(_) => None,
        };
        let Some(guest) = guest else {
            guests.unsure.insert(file.vmid);
            continue;
        };
        let unread =
            guest.refusals.iter().filter(|refusal| refusal.kind == RefusalKind::StorageUnknown);
        guests.unread.extend(unread.map(|refusal| (guest.vmid, refusal.key.clone())));
        let (off, on): (Vec<Disk>, Vec<Disk>) =
            guest.disks.iter().cloned().partition(|disk| is_off(&guest, disk));
        guests.off.extend(off.iter().filter_map(Disk::spec));
        if on.iter().any(|disk| mode_of(&guest, disk) == Mode::Report) {
            guests.report_only.insert(guest.vmid);
        }
        disks.extend(on.into_iter().map(|disk| (guest.vmid, disk)));
    }
    let (places, clusters) = reached(root, &config, &disks);
    guests.disks =
        disks.into_iter().filter_map(|(vmid, disk)| seen_disk(vmid, disk, &places)).collect();
    Ok((guests, clusters))
}

/// Returns a cluster label for each storage, and the connection for each label.
fn reached(
    root: &Root,
    config: &StorageConfig,
    disks: &[(u32, Disk)],
) -> (BTreeMap<String, String>, ClusterConnections) {
    let mut places = BTreeMap::new();
    let mut clusters = ClusterConnections::new();
    let mut reachable = Vec::new();
    let used: BTreeSet<&str> = disks.iter().map(|(_, disk)| disk.storage.as_str()).collect();
    for id in used {
        let Some(section) = config.rbd(id) else { continue };
        match connection(root, section) {
            Ok(connection) => reachable.push((id, connection)),
            Err(failure) => {
                let label = format!("the storage {id}");
                clusters.insert(label.clone(), Err(failure));
                places.insert(id.to_owned(), label);
            }
        }
    }
    let (ids, connections): (Vec<&str>, Vec<Connection>) = reachable.into_iter().unzip();
    let shared = share(&connections);
    for (id, index) in ids.into_iter().zip(shared.of) {
        if let Some(connection) = shared.connections.get(index) {
            let label = describe_connection(connection);
            clusters.insert(label.clone(), Ok(connection.clone()));
            places.insert(id.to_owned(), label);
        }
    }
    (places, clusters)
}

fn seen_disk(
    vmid: u32,
    disk: Disk,
    places: &BTreeMap<String, String>,
) -> Option<facts::RunningDisk> {
    let image = disk.spec()?;
    let cluster = places.get(&disk.storage)?.clone();
    if !disk.is_open_while_running() {
        return None;
    }
    let writes = disk.usage().is_open_for_writing();
    let Disk { key, storage, access, .. } = disk;
    Some(facts::RunningDisk { vmid, key, storage, cluster, image, access, writes })
}
