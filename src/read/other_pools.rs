//! Searches other pools for a missing image, in case the disk was moved and an old config restored,
//! or its pool was renamed. Runs only if an image is missing.

use crate::base::reading::{Errno, Failure, OrFailure};
use crate::facts::ceph::image::{ImageElsewhere, ImageReading};
use crate::facts::pve::connection::Connection;
use crate::facts::pve::guest::Role;
use crate::facts::pve::storage::RbdStorage;
use crate::facts::survey::{DiskFacts, Survey};
use crate::rbd::spec::Spec;
use crate::read::ceph::ffi::Cluster;
use crate::read::ceph::objects::{HEAD, HeaderObject, image_id};
use crate::read::ceph::session::ask;
use crate::read::fsids::Fsids;
use crate::read::pve::connection::connection;
use crate::read::pve::node::all_guests;
use crate::read::pve::storage::StorageConfig;
use crate::sys::parallel::{AT_ONCE, for_each};
use crate::sys::root::Root;
use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The longest that the search delays a report or a refusal: another cluster may be down.
const SEARCH_LIMIT: Duration = Duration::from_secs(4);
const WHAT: &str = "look for the image in other pools";

/// A pool to look in, and the storage that leads to it.
struct Candidate<'a> {
    connection: Connection,
    spec: Spec,
    storage: Option<&'a str>,
}

/// Looks in the pools of this node's other storages, and in the other pools of the disk's cluster.
/// `is_off` says which storages to leave alone for a guest.
pub fn add_images_elsewhere(
    root: &Root,
    config: &StorageConfig,
    fsids: &Fsids,
    is_off: &dyn Fn(u32, &str) -> bool,
    surveys: &mut [Survey],
    limit: Duration,
) {
    let until = LazyCell::new(|| Instant::now() + limit.min(SEARCH_LIMIT));
    let named = LazyCell::new(|| volumes_in_configs(root));
    for survey in surveys {
        for index in 0..survey.disks.len() {
            let disk = &survey.disks[index];
            let missing = disk.spec().filter(|_| is_missing(disk) && Instant::now() < *until);
            let (Some(spec), Some(own)) = (missing, survey.storage_of(disk)) else { continue };
            // Suggest nothing if a config is unreadable, since it may reference the image.
            let Ok(named) = &*named else { return };
            // Each storage numbers a guest's disks from 0, so the name may be another disk's.
            let is_candidate = |storage: &RbdStorage| {
                storage.is_on(&survey.node.name)
                    && !is_off(survey.guest.vmid, &storage.id)
                    && !named.contains(&(storage.id.clone(), spec.image.clone()))
            };
            let mut candidates = of_storages(root, config, fsids, &spec, is_candidate);
            candidates.extend(without_storage(config, &own.connection, &spec, *until));
            let mut found = search(&candidates, *until);
            // A storage with an unknown fsid may have found the same image a second time.
            found.sort_by(|one, other| one.spec.cmp(&other.spec));
            found.dedup_by(|a, b| (&a.spec, a.size, a.changed) == (&b.spec, b.size, b.changed));
            survey.disks[index].elsewhere = found;
        }
    }
}

fn is_missing(disk: &DiskFacts) -> bool {
    use ImageReading::{ImageMissing, NamespaceMissing, PoolMissing};
    matches!(disk.reading, Some(ImageMissing | PoolMissing | NamespaceMissing))
        && !matches!(disk.disk.role, Role::Cloudinit | Role::Vmstate)
}

/// Returns a candidate in the pool of each eligible storage. If several storages share a pool, it
/// is skipped unless all of them are eligible.
fn of_storages<'a>(
    root: &Root,
    config: &'a StorageConfig,
    fsids: &Fsids,
    missing: &Spec,
    is_candidate: impl Fn(&RbdStorage) -> bool,
) -> Vec<Candidate<'a>> {
    let (others, mut seen): (Vec<_>, Vec<_>) = config.rbd.iter().partition(|it| is_candidate(it));
    let is_new = |storage: &&'a RbdStorage| {
        let is_same = |other: &&RbdStorage| {
            (&other.pool, &other.namespace) == (&storage.pool, &storage.namespace)
                && (other.monhost == storage.monhost || fsids.same(&other.id, &storage.id))
        };
        let is_new = !seen.iter().any(is_same);
        seen.push(storage);
        is_new
    };
    let candidate = |storage: &'a RbdStorage| {
        let pool = storage.pool.clone();
        let namespace = storage.namespace.clone();
        let spec = Spec { pool, namespace, image: missing.image.clone() };
        Some(Candidate {
            connection: connection(root, storage).ok()?,
            spec,
            storage: Some(&storage.id),
        })
    };
    others.into_iter().filter(is_new).filter_map(candidate).collect()
}

/// Returns a candidate in each pool of the disk's cluster that no storage uses.
fn without_storage(
    config: &StorageConfig,
    connection: &Connection,
    missing: &Spec,
    until: Instant,
) -> Vec<Candidate<'static>> {
    let list = |cluster: &Arc<Cluster>| cluster.pools().or_failure(WHAT);
    let pools = ask(connection, left(until), Failure::late(WHAT), list).unwrap_or_default();
    let has_storage = |pool: &String| {
        config.rbd.iter().any(|it| it.pool == *pool && it.namespace == missing.namespace)
    };
    let candidate = |pool| {
        let spec = Spec { pool, ..missing.clone() };
        Candidate { connection: connection.clone(), spec, storage: None }
    };
    pools.into_iter().filter(|pool| !has_storage(pool)).map(candidate).collect()
}

fn left(until: Instant) -> Duration {
    until.saturating_duration_since(Instant::now()).max(Duration::from_secs(1))
}

fn search(candidates: &[Candidate], until: Instant) -> Vec<ImageElsewhere> {
    let look = |Candidate { connection, spec, storage }: &Candidate| {
        let spec = spec.clone();
        let storage = storage.map(str::to_owned);
        let read =
            move |cluster: &Arc<Cluster>| read_image(cluster, spec, storage).or_failure(WHAT);
        let is_in_time = Instant::now() < until;
        is_in_time.then(|| ask(connection, left(until), Failure::late(WHAT), read).ok()).flatten()
    };
    for_each(candidates, AT_ONCE, look).into_iter().flatten().flatten().collect()
}

fn read_image(
    cluster: &Arc<Cluster>,
    spec: Spec,
    storage: Option<String>,
) -> Result<ImageElsewhere, Errno> {
    let pool = cluster.pool(&spec.pool, spec.namespace.as_deref())?;
    let header = HeaderObject::of(&pool, &image_id(&pool, &spec.image)?);
    let (_, size) = header.sizes(HEAD)?;
    let changed = pool.modified(header.object())?.try_into().unwrap_or_default();
    Ok(ImageElsewhere { spec, storage, size, changed })
}

/// The storage and the image of every volume in the guests' configs, snapshots included.
fn volumes_in_configs(root: &Root) -> Result<BTreeSet<(String, String)>, Failure> {
    let mut volumes = BTreeSet::new();
    for file in all_guests(root)? {
        volumes.extend(volumes_in(&String::from_utf8_lossy(&file.read(root)?)));
    }
    Ok(volumes)
}

/// Skips unused disks, because moving a disk leaves the source behind as one.
fn volumes_in(config: &str) -> BTreeSet<(String, String)> {
    let lines = config.lines().filter(|line| !line.starts_with("unused"));
    let words = lines.flat_map(|line| line.split([' ', '\t', ',', '=']));
    let volumes = words.filter_map(|word| word.split_once(':'));
    let images = volumes.flat_map(|(id, name)| name.split('/').map(move |image| (id, image)));
    images.map(|(storage, image)| (storage.to_owned(), image.to_owned())).collect()
}
