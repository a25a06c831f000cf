//! Simulates a failover: rewrites a survey as if the guest were stopped and on this node, to show
//! what a start here would run into. Does no I/O.
//!
//! The watch and lock held by the guest's current node are removed. Only that node knows whether
//! the guest is running and which clients are its own, and therefore whether its disks have other
//! users.

use crate::base::reading::{Failure, Reading};
use crate::facts::ceph::image::{ImageFacts, ImageReading};
use crate::facts::survey::{DiskFacts, Survey};
use crate::facts::watcher_location::WatcherLocation;
use crate::rbd::lock::{Watcher, watcher_of};
use std::sync::Arc;

/// Turns the survey of a guest into that of the stopped guest on this node. `home` is the guest's
/// own node.
#[must_use]
pub fn as_if_stopped_here(mut survey: Survey, home: &str) -> Survey {
    let is_home = survey.node.name == home;
    let runs = is_home && survey.node.running != Reading::Known(false);
    survey.guest.node.clone_from(&survey.node.name);
    if runs {
        unmap_own(&mut survey);
    }
    survey.node.running = Reading::Known(false);
    let clients = |disk: &DiskFacts| -> Vec<String> {
        let mapped = survey.mapped(disk);
        mapped.known().into_iter().flatten().map(|mapping| mapping.client_address.clone()).collect()
    };
    let mapped: Vec<Vec<String>> = survey.disks.iter().map(clients).collect();
    let places = survey.node.watcher_locations.clone();
    for (disk, mapped) in survey.disks.iter_mut().zip(mapped) {
        let mirrors =
            disk.mirror_daemons.as_ref().and_then(Reading::known).cloned().unwrap_or_default();
        let Some(ImageReading::Found(facts)) = &mut disk.reading else { continue };
        if runs {
            // The guest's own client cannot be distinguished from others.
            facts.watchers = Reading::Known(Vec::new());
            without_owners(facts, None);
        } else if !is_home {
            let known =
                |watcher: &Watcher| mirrors.contains(watcher) || mapped.contains(&watcher.address);
            let at_home = |watcher: &Watcher| match places.get(&watcher.address) {
                Some(WatcherLocation::Node { name, .. }) => name == home,
                _ => false,
            };
            remove_home_node_clients(facts, home, &known, &at_home);
        }
    }
    survey
}

/// Removes the mappings of a guest running here, since they are unmapped when it stops.
fn unmap_own(survey: &mut Survey) {
    let own = survey.disks.iter().filter_map(|disk| survey.mapped(disk).known().cloned()).flatten();
    let own: Vec<u32> = own.map(|mapping| mapping.id).collect();
    if let Reading::Known(all) = &survey.node.kernel.mappings {
        let others = all.iter().filter(|mapping| !own.contains(&mapping.id)).cloned();
        survey.node.kernel.mappings = Reading::Known(Arc::new(others.collect()));
    }
    for disk in &mut survey.disks {
        disk.linked_device = None;
    }
}

/// Removes the watches and locks of clients on the guest's own node. Any other unrecognized client
/// makes the watchers unknown, because only that node knows whether it is the guest.
fn remove_home_node_clients(
    facts: &mut ImageFacts,
    home: &str,
    known: &dyn Fn(&Watcher) -> bool,
    at_home: &dyn Fn(&Watcher) -> bool,
) {
    let Reading::Known(watchers) = facts.watchers.clone() else { return };
    let (stay, go): (Vec<Watcher>, Vec<Watcher>) = watchers.into_iter().partition(known);
    without_owners(facts, Some(&go));
    let unexplained = go.iter().filter(|watcher| !at_home(watcher));
    let unexplained =
        unexplained.map(|watcher| watcher.address.as_str()).collect::<Vec<_>>().join(", ");
    facts.watchers = if unexplained.is_empty() {
        Reading::Known(stay)
    } else {
        let what = format!("find out whether the client at {unexplained} is the guest itself");
        let why = format!("only {home}, the guest's own node, knows that");
        Reading::Unknown(Failure::new(what, why))
    };
}

/// Removes the locks of the given clients, or of all clients. Manually set locks are kept.
fn without_owners(facts: &mut ImageFacts, of: Option<&[Watcher]>) {
    let Reading::Known(lock) = &mut facts.lock else { return };
    if lock.set_by_hand().is_some() {
        return;
    }
    lock.lockers.retain(|locker| of.is_some_and(|of| watcher_of(locker, of).is_none()));
}
