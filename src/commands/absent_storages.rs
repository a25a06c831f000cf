//! Finds the storages whose Ceph is unavailable at boot. All guests wait for the boot-time repair,
//! even those on local disks, so it skips guests on these storages instead of waiting for timeouts.

use crate::base::plain::plain;
use crate::facts::pve::guest::Disk;
use crate::rbd::spec::Spec;
use crate::read::ceph::liveness::{Absence, find_absent_pools};
use crate::read::ceph::sharing::share;
use crate::read::pve::connection::connection;
use crate::read::pve::node::all_guests;
use crate::read::pve::{guest, storage};
use crate::read::settings::load_settings;
use crate::report::layout::listed;
use crate::settings::policy::Policy;
use crate::sys::parallel::for_each;
use crate::sys::root::Root;
use anyhow::Result;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The unavailable storages, by storage ID.
#[derive(Default)]
pub struct AbsentStorages(BTreeMap<String, Absence>);

impl AbsentStorages {
    /// Probes all clusters of these guests in parallel, and waits for their monitors for at most
    /// `limit`. A read error does not count as unavailable.
    pub fn probe(root: &Root, vmids: &[u32], limit: Duration) -> Self {
        Self(find_absent_storages(root, vmids, limit).unwrap_or_default())
    }

    /// Whether a storage is unavailable and none of these guests is left to repair.
    pub fn leave_no_work(&self, root: &Root, vmids: &[u32]) -> bool {
        let has_work = |disks: &Vec<Disk>| !disks.is_empty() && !self.has_any(disks);
        !self.0.is_empty() && read_disks(root, vmids).is_ok_and(|all| !all.values().any(has_work))
    }

    /// Returns those of the guests that have no disk on these storages.
    pub fn available_guests(&self, root: &Root, vmids: Vec<u32>) -> Vec<u32> {
        if self.0.is_empty() {
            return vmids;
        }
        let all = read_disks(root, &vmids).unwrap_or_default().into_iter();
        all.filter(|(_, disks)| !self.has_any(disks)).map(|(vmid, _)| vmid).collect()
    }

    fn has_any(&self, disks: &[Disk]) -> bool {
        disks.iter().any(|disk| self.0.contains_key(&disk.storage))
    }

    /// Returns the guests that have a disk on one of these storages, and reports them as skipped.
    pub fn skip_guests(&self, root: &Root, vmids: &[u32]) -> BTreeSet<u32> {
        let mut skipped = BTreeSet::new();
        if self.0.is_empty() {
            return skipped;
        }
        let all = read_disks(root, vmids).unwrap_or_default();
        for (storage, absence) in &self.0 {
            let is_on_it = |disks: &[Disk]| disks.iter().any(|disk| disk.storage == *storage);
            let guests = all.iter().filter(|(_, disks)| is_on_it(disks)).map(|(vmid, _)| *vmid);
            let guests: Vec<u32> = guests.collect();
            let subject = match guests[..] {
                [] => continue,
                [vmid] => format!("guest {vmid} is"),
                _ => format!("guests {} are", listed(&guests)),
            };
            errln!(
                "rbd-preflight: storage {} is not available: {absence}; {subject} not checked now",
                plain(storage)
            );
            skipped.extend(guests);
        }
        skipped
    }
}

/// Returns the RBD disks of each guest that can be read, except those in `off` or `report`.
fn read_disks(root: &Root, vmids: &[u32]) -> Result<BTreeMap<u32, Vec<Disk>>> {
    let config = storage::load(root)?;
    let settings = load_settings(root)?;
    let files = all_guests(root)?.into_iter().filter(|file| vmids.contains(&file.vmid));
    let guests = files.filter_map(|file| guest::load(root, &file, &config).ok());
    let disks = guests.map(|mut guest| {
        let (policy, _) = Policy::of(&settings, &guest);
        guest.disks.retain(|disk| policy.disk(&disk.storage).mode.acts());
        (guest.vmid, guest.disks)
    });
    Ok(disks.collect())
}

fn find_absent_storages(
    root: &Root,
    vmids: &[u32],
    limit: Duration,
) -> Result<BTreeMap<String, Absence>> {
    let config = storage::load(root)?;
    let settings = load_settings(root)?;
    let mut images: BTreeMap<String, Vec<Spec>> = BTreeMap::new();
    // The monitors get as long as the check of the most patient guest would give them.
    let mut patience = Duration::ZERO;
    for (vmid, disks) in read_disks(root, vmids)? {
        for disk in disks {
            let own = settings.for_guest(vmid, [&disk.storage]);
            patience = patience.max(own.connect_timeout.min(own.check_deadline).min(limit));
            images.entry(disk.storage.clone()).or_default().extend(disk.spec());
        }
    }
    let (storages, connections): (Vec<_>, Vec<_>) = images
        .keys()
        .filter_map(|id| config.rbd(id))
        .filter_map(|storage| Some((storage, connection(root, storage).ok()?)))
        .unzip();
    let shared = share(&connections);
    let probed = for_each(shared.connections.iter().enumerate(), usize::MAX, |(index, cluster)| {
        let own = || storages.iter().zip(&shared.of).filter(|(_, of)| **of == index);
        let specs = own().filter_map(|(storage, _)| images.get(&storage.id)).flatten();
        let pools = find_absent_pools(cluster, &specs.cloned().collect::<Vec<_>>(), patience);
        own()
            .filter_map(|(storage, _)| {
                Some((storage.id.clone(), pools.get(&storage.pool)?.clone()))
            })
            .collect::<Vec<_>>()
    });
    Ok(probed.into_iter().flatten().flatten().collect())
}
