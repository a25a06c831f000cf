//! Checks whether a watcher may be one of Ceph's own daemons: rbd-mirror or the manager. Applies
//! only to watched images that a guest is about to start from.

use crate::base::reading::Reading;
use crate::facts::ceph::manager::Manager;
use crate::facts::lock_owner::is_expected_open;
use crate::facts::survey::{DiskFacts, StorageFacts, Survey};
use crate::rbd::features::Features;
use crate::rbd::lock::Watcher;
use crate::read::ceph::manager::{read_clients, read_running_task, read_task};
use crate::read::ceph::mirror::read_mirror_daemons;
use crate::read::ceph::pool_images::ConnectedPool;
use crate::sys::root::Root;
use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

/// The time limit for each `rados` command. It is short because a healthy start waits for these
/// objects, which the guest itself does not need.
const RADOS_LIMIT: Duration = Duration::from_secs(5);

/// rbd-mirror comes first, because the manager is only looked for among the other watchers.
pub fn add_daemons(root: &Root, surveys: &mut [Survey], limit: Duration) {
    add_mirrors(surveys, limit.min(RADOS_LIMIT));
    add_managers(root, surveys, limit);
}

/// Reads which watchers of mirrored images are rbd-mirror's daemons: once for each pool and
/// namespace, which may take `limit` each.
fn add_mirrors(surveys: &mut [Survey], limit: Duration) {
    let mut known: HashMap<ConnectedPool, Reading<Vec<Watcher>>> = HashMap::new();
    for survey in surveys.iter_mut().filter(|survey| !is_expected_open(survey)) {
        for disk in 0..survey.disks.len() {
            let Some(place) = place(survey, &survey.disks[disk]) else { continue };
            let ConnectedPool { connection, pool, namespace } = &place;
            let read = || read_mirror_daemons(connection, pool, namespace.as_deref(), limit);
            let daemons = known.entry(place.clone()).or_insert_with(read).clone();
            survey.disks[disk].mirror_daemons = Some(daemons);
        }
    }
}

/// Returns the pool to query for a disk, or `None` unless its image is primary and has watchers.
fn place(survey: &Survey, disk: &DiskFacts) -> Option<ConnectedPool> {
    let facts = disk.facts()?;
    let primary = facts.mirroring.known()?.as_ref()?.primary;
    let watched = !facts.watchers.known()?.is_empty();
    ConnectedPool::of_disk(survey, disk).filter(|_| primary && watched)
}

/// Checks whether the manager may be working on a watched image. Queries the monitors once per
/// storage and the pool once per image. The total time may slightly exceed `limit`.
fn add_managers(root: &Root, surveys: &mut [Survey], limit: Duration) {
    let until = Instant::now() + limit;
    let left = || until.saturating_duration_since(Instant::now());
    let mut known: BTreeMap<String, Reading<Vec<String>>> = BTreeMap::new();
    for survey in surveys.iter_mut().filter(|survey| !is_expected_open(survey)) {
        for index in 0..survey.disks.len() {
            let disk = &survey.disks[index];
            let Some(id) = concerned(survey, disk) else { continue };
            let Some(StorageFacts { section, connection, .. }) = survey.storage_of(disk) else {
                continue;
            };
            let read = || read_clients(root, connection, left().max(Duration::from_secs(1)));
            let clients = known.entry(section.id.clone()).or_insert_with(read).clone();
            let namespace = disk.disk.namespace.as_deref();
            // If the manager's clients are known, they can be identified without a task.
            let read = if clients.known().is_some() { read_task } else { read_running_task };
            let task = read(
                connection,
                &disk.disk.pool,
                namespace,
                id,
                left().clamp(Duration::from_secs(1), RADOS_LIMIT),
            );
            survey.disks[index].manager = Some(Manager { clients, task });
        }
    }
}

/// Returns the image's ID if it is a clone, migrating or mirrored, and has a watcher that is
/// neither this node's kernel nor rbd-mirror.
fn concerned<'a>(survey: &Survey, disk: &'a DiskFacts) -> Option<&'a str> {
    let facts = disk.facts()?;
    let daemons = disk.mirror_daemons.as_ref().and_then(Reading::known);
    let other = |watcher: &&Watcher| {
        !survey.is_own_kernel_client(&watcher.address)
            && !daemons
                .is_some_and(|daemons| daemons.iter().any(|daemon| daemon.client == watcher.client))
    };
    let watched = facts.watchers.known()?.iter().any(|watcher| other(&watcher));
    let may_be = facts.parents.known().is_none_or(|parents| !parents.is_empty())
        || facts.features.contains(Features::MIGRATING)
        || facts.mirroring.known().is_none_or(Option::is_some);
    (watched && may_be).then_some(facts.id.as_str())
}
