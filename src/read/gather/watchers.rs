//! Adds where an image's watchers are, which guests may be behind them, and whose watch is missing.

use crate::base::reading::Reading;
use crate::facts::lock_owner::is_expected_open;
use crate::facts::survey::Survey;
use crate::facts::watcher_location::{ITS_KERNEL, WatcherLocation};
use crate::journal::run_lock;
use crate::read::gather::image_users::ImageUsers;
use crate::read::gather::readers::add_readers;
use crate::read::krbd::programs::{self, Programs};
use crate::read::node_addresses::NodeAddresses;
use crate::read::pve::node::GuestFile;
use crate::read::{lost_watch, owner_search};
use crate::sys::root::Root;
use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;
use std::time::Duration;

pub fn add_watcher_facts(
    root: &Root,
    image_users: &ImageUsers,
    surveys: &mut [Survey],
    limit: Duration,
) {
    let addresses = LazyCell::new(|| NodeAddresses::read(root));
    let programs = LazyCell::new(|| programs::of_ceph(root, limit));
    for survey in surveys.iter_mut() {
        add_sharing_guests(image_users, survey);
        survey.node.watcher_locations =
            watcher_locations(root, &addresses, &programs, image_users, survey);
        add_readers(root, &programs, survey, limit);
    }
    // A watch is lost if no watcher was located on this node.
    lost_watch::add_lost_watches(root, surveys);
    add_own_runs(root, surveys);
}

/// Records which other guests use each disk's image. The same name in two clusters means two
/// different images (Proxmox VE bug 3969).
fn add_sharing_guests(image_users: &ImageUsers, survey: &mut Survey) {
    let own = survey.guest.vmid;
    for disk in &mut survey.disks {
        let Some(spec) = disk.spec() else { continue };
        let same = |storage: &str| image_users.fsids.same(storage, &disk.disk.storage);
        let others = image_users
            .index
            .naming(&spec)
            .filter(|(guest, storage)| guest.vmid != own && same(storage));
        let others: BTreeSet<u32> = others.map(|(guest, _)| guest.vmid).collect();
        disk.shared_with = others.into_iter().collect();
    }
}

/// Locates the clients that have the guest's images open, keyed by client address.
fn watcher_locations(
    root: &Root,
    addresses: &impl Deref<Target = NodeAddresses>,
    programs: &impl Deref<Target = Programs>,
    image_users: &ImageUsers,
    survey: &Survey,
) -> BTreeMap<String, WatcherLocation> {
    let may_ask = !is_expected_open(survey);
    let cookie_of = |address: &str| {
        let watchers = survey.disks.iter().filter_map(|disk| disk.facts()?.watchers.known());
        watchers.flatten().find(|watcher| watcher.address == address).map_or(0, |it| it.cookie)
    };
    let watchers = owner_search::watchers(std::slice::from_ref(survey));
    let found = watchers.filter_map(|(fsid, spec, address)| {
        if is_here(survey, addresses, fsid, address) {
            let place = match survey.is_own_kernel_client(address) {
                true => WatcherLocation::ThisNode(Some(ITS_KERNEL.to_owned())),
                false => {
                    let guests: Vec<u32> =
                        image_users.by(fsid, &spec).map(|guest| guest.vmid).collect();
                    let is_behind_nat = addresses.is_on_interface(address) == Some(false);
                    match programs.locate(root, &spec, cookie_of(address), &guests, may_ask) {
                        named @ WatcherLocation::ThisNode(Some(_)) => named,
                        _ if is_behind_nat => WatcherLocation::BehindNat,
                        place => place,
                    }
                }
            };
            return Some((address.to_owned(), place));
        }
        let node = addresses.node_of(address)?;
        let there = |guest: &&GuestFile| guest.node == node;
        let guests: Vec<String> =
            image_users.by(fsid, &spec).filter(there).map(|guest| guest.vmid.to_string()).collect();
        let name = node.to_owned();
        let guests = guests.join(", ");
        Some((address.to_owned(), WatcherLocation::Node { name, guests }))
    });
    found.collect()
}

/// Whether a client is on this node: it has one of the node's addresses, or that of the tool's own
/// client.
fn is_here(survey: &Survey, addresses: &NodeAddresses, fsid: &str, address: &str) -> bool {
    let clusters = survey.clusters.iter().filter_map(Reading::known);
    let mut own = clusters.filter(|cluster| cluster.fsid == fsid);
    addresses.is_own(address) || own.any(|cluster| cluster.is_of_this_node(address))
}

/// Checks, for each image with watchers, whether another run of this tool is working on it.
fn add_own_runs(root: &Root, surveys: &mut [Survey]) {
    for survey in surveys {
        for index in 0..survey.disks.len() {
            let watchers = survey.disks[index].facts().and_then(|facts| facts.watchers.known());
            let watched = watchers.is_some_and(|watchers| !watchers.is_empty());
            let run = survey.identity(&survey.disks[index]).filter(|_| watched);
            survey.disks[index].own_run = run.and_then(|image| run_lock::changing_run(root, image));
        }
    }
}
