//! Searches a cluster for lock owners that do not watch the locked image. Covers every image that
//! the storages' Ceph users may read. For a librbd owner in a start by HA, it covers only the
//! guest's own images.

use crate::base::reading::{Failure, Reading};
use crate::facts::ceph::pools::PoolName;
use crate::facts::lock_owner::{
    disks_needing_owner_search, owner_without_watch, searches_only_own_images,
};
use crate::facts::pve::connection::Connection;
use crate::facts::pve::storage::RbdStorage;
use crate::facts::survey::{OwnerLook, Survey};
use crate::rbd::address::same_client;
use crate::rbd::spec::Spec;
use crate::read::ceph::watches::{Search, WATCH_TIMEOUT, Watches, read_watches};
use crate::read::fsids::Fsids;
use crate::read::pve::connection::connection;
use crate::read::pve::storage::StorageConfig;
use crate::read::unwatched_since::{UnwatchedRecords, silent_for, silent_for_some_locks};
use crate::sys::root::Root;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The time spent, before a change, on images that the owner has not locked. For a kernel client
/// and in a repair by hand, reads that have begun by then still finish.
const UNLOCKED_SEARCH_LIMIT: Duration = Duration::from_secs(1);

/// The images that are searched for a lock's owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum SearchScope {
    /// The disks of the surveyed guest, however many images its cluster has.
    OwnImages,
    Cluster,
}

/// The clients of one cluster whose watches are searched for.
struct OwnerQuery<'a> {
    fsid: &'a str,
    clients: &'a [u64],
    limit: Duration,
    /// The part of that time which images without a lock may take.
    others: Duration,
    /// As in [`Search`].
    finishes_others: bool,
}

/// Searches for lock owners whose liveness is otherwise unknown, for at most `limit`. `changes`
/// says whether an image may be changed afterwards. No start waits for a run that `is_by_hand`.
pub fn add_lock_owners(
    root: &Root,
    config: &StorageConfig,
    fsids: &Fsids,
    surveys: &mut [Survey],
    limit: Duration,
    changes: bool,
    is_by_hand: bool,
) {
    let others = if changes { UNLOCKED_SEARCH_LIMIT } else { Duration::ZERO };
    add_owner_looks(root, surveys, |surveys, fsid, scope, clients| {
        let finishes_others = is_by_hand || may_have_kernel_client(surveys, fsid, clients);
        let query = OwnerQuery { fsid, clients, limit, others, finishes_others };
        match scope {
            SearchScope::OwnImages => ClusterWatches::of_own_images(root, surveys, &query),
            SearchScope::Cluster => ClusterWatches::of(root, config, fsids, surveys, &query),
        }
    });
}

/// Whether one of these owners is not known to be a librbd client. Fencing a kernel client cuts off
/// every disk of its node, so each sign of life is worth waiting for. QEMU has one librbd client
/// for each disk, and a slow node must not delay its next start for the sake of other images.
fn may_have_kernel_client(surveys: &[Survey], fsid: &str, clients: &[u64]) -> bool {
    for survey in surveys {
        for disk in disks_needing_owner_search(survey) {
            let Some(owner) = SilentOwner::of(survey, disk) else { continue };
            if owner.fsid == fsid && clients.contains(&owner.client) && !owner.is_librbd {
                return true;
            }
        }
    }
    false
}

/// Does the same with a custom `search`, which receives a cluster's fsid, the scope, and the client
/// IDs.
pub fn add_owner_looks(
    records: &impl UnwatchedRecords,
    surveys: &mut [Survey],
    search: impl Fn(&[Survey], &str, SearchScope, &[u64]) -> ClusterWatches,
) {
    let living: BTreeSet<_> = watchers(surveys).map(|(fsid, _, address)| (fsid, address)).collect();
    records.forget(living);
    let mut wanted: BTreeMap<(String, SearchScope), Vec<u64>> = BTreeMap::new();
    for survey in surveys.iter() {
        let disks = disks_needing_owner_search(survey).into_iter();
        for owner in disks.filter_map(|disk| SilentOwner::of(survey, disk)) {
            wanted.entry((owner.fsid, owner.scope)).or_default().push(owner.client);
        }
    }
    let begun = records.since_boot();
    let mut found = BTreeMap::new();
    for ((fsid, scope), clients) in wanted {
        let watches = search(surveys, &fsid, scope, &clients);
        found.insert((fsid, scope), watches);
    }
    for survey in surveys {
        for disk in disks_needing_owner_search(survey) {
            let Some(owner) = SilentOwner::of(survey, disk) else { continue };
            let Some(watches) = found.get(&(owner.fsid.clone(), owner.scope)) else { continue };
            survey.disks[disk].lock_owner = Some(record_search(records, &owner, watches, begun));
        }
    }
}

/// Returns what a search that began at `begun` says of an owner, and updates the node's record of
/// since when that owner has been silent.
fn record_search(
    records: &impl UnwatchedRecords,
    owner: &SilentOwner,
    watches: &ClusterWatches,
    begun: Duration,
) -> OwnerLook {
    let client = (owner.fsid.as_str(), owner.address.as_str());
    let open = watches.open_by(&owner.address);
    let mut unwatched_for = Duration::ZERO;
    if !open.is_empty() {
        records.forget([client]);
    } else if watches.unread.is_empty() {
        // Only a complete search shows that the owner is silent.
        if let Some(locks) = watches.locks_of(owner.client) {
            unwatched_for = match owner.scope {
                SearchScope::OwnImages => silent_for_some_locks(records, client, &locks, begun),
                SearchScope::Cluster => silent_for(records, client, &locks, begun),
            };
        }
    }
    OwnerLook {
        open,
        looked_at: watches.images.len(),
        unread: watches.unread.clone(),
        skipped: Arc::clone(&watches.skipped),
        unwatched_for: unwatched_for.as_secs(),
        watch_timeout: watches.watch_timeout.unwrap_or(WATCH_TIMEOUT).as_secs(),
    }
}

/// A lock owner that does not watch the image.
struct SilentOwner {
    fsid: String,
    scope: SearchScope,
    /// 4127 of `client.4127`.
    client: u64,
    address: String,
    is_librbd: bool,
}

impl SilentOwner {
    fn of(survey: &Survey, disk: usize) -> Option<Self> {
        let disk = &survey.disks[disk];
        let owner = owner_without_watch(disk)?;
        let client = owner.client.strip_prefix("client.")?.parse().ok()?;
        let fsid = survey.cluster_facts(disk)?.fsid.clone();
        let scope = if searches_only_own_images(survey, owner) {
            SearchScope::OwnImages
        } else {
            SearchScope::Cluster
        };
        let is_librbd = owner.watch().is_some() && !owner.is_kernel_client();
        Some(Self { fsid, scope, client, address: owner.address.clone(), is_librbd })
    }
}

/// Yields the guests' own images as (cluster fsid, image, watcher addresses).
fn read_already(
    surveys: &[Survey],
) -> impl Iterator<Item = (&str, Spec, impl Iterator<Item = &str>)> {
    let disks =
        surveys.iter().flat_map(|survey| survey.disks.iter().map(move |disk| (survey, disk)));
    disks.filter_map(|(survey, disk)| {
        let watchers =
            disk.facts()?.watchers.known()?.iter().map(|watcher| watcher.address.as_str());
        Some((survey.identity(disk)?.fsid, disk.spec()?, watchers))
    })
}

/// Yields the watchers of the guests' own images as (cluster fsid, image, client address).
pub fn watchers(surveys: &[Survey]) -> impl Iterator<Item = (&str, Spec, &str)> {
    read_already(surveys).flat_map(|(fsid, spec, watchers)| {
        watchers.map(move |address| (fsid, spec.clone(), address))
    })
}

pub fn pool_of(storage: &RbdStorage) -> PoolName {
    (storage.pool.clone(), storage.namespace.clone())
}

/// The watchers and locks found on a cluster's images.
#[derive(Default)]
pub struct ClusterWatches {
    /// The addresses of each image's watchers.
    pub images: BTreeMap<Spec, Vec<String>>,
    /// As in [`crate::read::ceph::watches::Watches`].
    pub locks: BTreeSet<(u64, String)>,
    pub unread: Vec<String>,
    /// As in [`OwnerLook`].
    pub skipped: Arc<BTreeSet<String>>,
    pub watch_timeout: Option<Duration>,
}

/// The pools not yet searched, each with its failure, or `None` if it has not been tried.
type UnsearchedPools = BTreeMap<PoolName, Option<Failure>>;

impl ClusterWatches {
    /// Returns the watchers of the guests' own images in a cluster, which are known already.
    fn of_surveys(surveys: &[Survey], fsid: &str) -> Self {
        let read = read_already(surveys).filter(|(cluster, ..)| *cluster == fsid);
        let images = read.map(|(_, spec, watchers)| (spec, watchers.map(str::to_owned).collect()));
        Self { images: images.collect(), ..Self::default() }
    }

    /// Reads only the locks that the clients have on the guests' own images. It lists no pool, and
    /// starts no `rados`.
    fn of_own_images(root: &Root, surveys: &[Survey], query: &OwnerQuery<'_>) -> Self {
        let &OwnerQuery { fsid, clients, limit, .. } = query;
        let mut seen = Self::of_surveys(surveys, fsid);
        let until = Instant::now() + limit;
        for survey in surveys {
            for index in disks_needing_owner_search(survey) {
                let is_wanted = SilentOwner::of(survey, index)
                    .is_some_and(|owner| owner.fsid == fsid && clients.contains(&owner.client));
                if !is_wanted {
                    continue;
                }
                let disk = &survey.disks[index];
                let (Some(storage), Some(spec), Some(facts)) =
                    (survey.storage_of(disk), disk.spec(), disk.facts())
                else {
                    continue;
                };
                let search = Search {
                    pools: Vec::new(),
                    everywhere: false,
                    images: vec![(spec.clone(), facts.id.clone())],
                    known: BTreeSet::from([spec]),
                    clients: clients.to_vec(),
                    others: Duration::ZERO,
                    finishes_others: false,
                };
                let left = until.saturating_duration_since(Instant::now());
                let mut unsearched = UnsearchedPools::from([(pool_of(&storage.section), None)]);
                let route = SearchRoute::of(root, surveys, &storage.section);
                if !seen.ask(route, fsid, &search, left, &mut unsearched) {
                    seen.unread.extend(unsearched.into_values().flatten().map(|it| it.to_string()));
                }
            }
        }
        seen
    }

    /// Searches all images of a cluster over the connection of one of the guests' storages. Pools
    /// that its user may not list are retried through the other storages, even those this node does
    /// not use. A pool that no user may list is reported only if a storage of this node uses it.
    fn of(
        root: &Root,
        config: &StorageConfig,
        fsids: &Fsids,
        surveys: &[Survey],
        query: &OwnerQuery<'_>,
    ) -> Self {
        let &OwnerQuery { fsid, clients, limit, others, finishes_others } = query;
        let mut seen = Self::of_surveys(surveys, fsid);
        let known: BTreeSet<Spec> = seen.images.keys().cloned().collect();
        let Some(node) = surveys.first().map(|survey| survey.node.name.as_str()) else {
            return seen;
        };
        let until = Instant::now() + limit;
        let mut storages: Vec<&RbdStorage> =
            config.rbd.iter().filter(|storage| fsids.of(&storage.id) == Some(fsid)).collect();
        // The guests' own storages come first, and then the others that this node uses.
        storages.sort_by_key(|storage| {
            let is_own = surveys.iter().any(|survey| survey.storages.contains_key(&storage.id));
            (!is_own, !storage.is_on(node))
        });
        let here = storages.iter().filter(|storage| storage.is_on(node));
        let needed: BTreeSet<PoolName> = here.map(|storage| pool_of(storage)).collect();
        let mut unsearched: UnsearchedPools =
            needed.iter().map(|pool| (pool.clone(), None)).collect();
        // All pools are searched until one storage has led to the cluster.
        let mut everywhere = true;
        let mut users = BTreeSet::new();
        for storage in storages {
            let may_know_more =
                unsearched.contains_key(&pool_of(storage)) || !users.contains(&storage.username);
            if !everywhere && (unsearched.is_empty() || !may_know_more) {
                continue;
            }
            let left = until.saturating_duration_since(Instant::now());
            // A storage that this node does not use may not answer.
            let left = if storage.is_on(node) { left } else { left / 2 };
            let pools = unsearched.keys().cloned().collect();
            let known = known.clone();
            let clients = clients.to_vec();
            let others = others.min(left / 2);
            let search = Search {
                pools,
                everywhere,
                images: Vec::new(),
                known,
                clients,
                others,
                finishes_others,
            };
            let route = SearchRoute::of(root, surveys, storage);
            if seen.ask(route, fsid, &search, left, &mut unsearched) {
                everywhere = false;
                users.insert(&storage.username);
            }
        }
        if everywhere {
            seen.unread.push("no storage led to the cluster's pools".to_owned());
        }
        for (pool, failure) in unsearched {
            match failure {
                Some(failure) if failure.is_refusal() && !needed.contains(&pool) => {}
                Some(failure) => seen.unread.push(failure.to_string()),
                // `ask` leaves a failure for each pool that it has not searched, which covers this.
                None => seen.unread.push(format!("the pool {} was not looked into", pool.0)),
            }
        }
        seen
    }

    /// Searches over one storage's connection and returns whether it reached the cluster. Pools
    /// that its user may not list are added to `unsearched`.
    fn ask(
        &mut self,
        SearchRoute { storage, connection }: SearchRoute<'_>,
        fsid: &str,
        search: &Search,
        limit: Duration,
        unsearched: &mut UnsearchedPools,
    ) -> bool {
        let reading = match connection {
            Ok(connection) => read_watches(&connection, search, limit),
            Err(failure) => Reading::Unknown(failure),
        };
        let failure = match reading {
            Reading::Known(watches) if watches.fsid == fsid => {
                for pool in &search.pools {
                    unsearched.remove(pool);
                }
                self.add(watches, unsearched);
                return true;
            }
            Reading::Known(watches) => {
                let why = format!("it leads to another cluster, {}", watches.fsid);
                Failure::new(format!("ask the storage {}", storage.id), why)
            }
            Reading::Unknown(failure) => failure,
        };
        for why in unsearched.values_mut().filter(|why| why.is_none()) {
            *why = Some(failure.clone());
        }
        false
    }

    /// Adds what one search has found.
    fn add(&mut self, watches: Watches, unsearched: &mut UnsearchedPools) {
        for (pool, failure) in watches.closed {
            unsearched.insert(pool, Some(failure));
        }
        self.watch_timeout = self.watch_timeout.max(watches.watch_timeout);
        self.unread.extend(watches.unread.iter().map(Failure::to_string));
        self.locks.extend(watches.locks);
        for (spec, watchers) in watches.images {
            let addresses = watchers.into_iter().map(|watcher| watcher.address).collect();
            self.images.insert(spec, addresses);
        }
        let skipped = Arc::make_mut(&mut self.skipped);
        skipped.extend(watches.others.iter().map(Spec::to_string));
        for spec in self.images.keys() {
            skipped.remove(&spec.to_string());
        }
    }

    /// Returns the images that the client at this address watches.
    fn open_by(&self, address: &str) -> Vec<String> {
        let mut open = Vec::new();
        for (spec, watchers) in &self.images {
            if watchers.iter().any(|watcher| same_client(watcher, address)) {
                open.push(spec.to_string());
            }
        }
        open
    }

    /// Returns all locks of a client, one per line, or `None` if none was found.
    fn locks_of(&self, client: u64) -> Option<String> {
        let locks = self.locks.iter().filter(|(owner, _)| *owner == client);
        let locks: Vec<&str> = locks.map(|(_, lock)| lock.as_str()).collect();
        if locks.is_empty() { None } else { Some(locks.join("\n")) }
    }
}

/// A storage through which a search reaches the cluster.
struct SearchRoute<'a> {
    storage: &'a RbdStorage,
    connection: Result<Connection, Failure>,
}

impl<'a> SearchRoute<'a> {
    /// Takes QEMU's connection if a survey had to, because the storage's own key does not work.
    fn of(root: &Root, surveys: &[Survey], storage: &'a RbdStorage) -> Self {
        let mut surveyed = surveys.iter().filter_map(|survey| survey.storages.get(&storage.id));
        let connection = match surveyed.find(|facts| facts.unusable_key.is_some()) {
            Some(facts) => Ok(facts.connection.clone()),
            None => connection(root, storage),
        };
        Self { storage, connection }
    }
}

#[cfg(test)]
mod tests;
