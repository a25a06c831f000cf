//! Finds the causes of permission errors and other failures to open an image. Sends no queries for
//! a healthy disk.

use crate::base::lookup::Lookup;
use crate::base::reading::{Failure, OrFailure, Reading};
use crate::facts::ceph::caps::{ALL, READ, WRITE};
use crate::facts::ceph::image::DataPool;
use crate::facts::ceph::open_failure_cause::OpenFailureCause;
use crate::facts::ceph::osd_caps::{PoolAndNamespace, may};
use crate::facts::pve::guest::Role;
use crate::facts::survey::{DiskFacts, Survey};
use crate::read::ceph::ffi::Cluster;
use crate::read::ceph::monitors::{lacks_overwrites, read_cache_tiers};
use crate::read::ceph::open_failure_cause::{find_missing_plugin, find_refused_ancestor};
use crate::read::ceph::session::ask;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Adds each disk's [`OpenFailureCause`], and the cache tiers of clusters where permissions seem to
/// be missing. The total time may slightly exceed `limit`.
pub fn add_open_failure_causes(surveys: &mut [Survey], limit: Duration) {
    let until = Instant::now() + limit;
    let left = || Some(until.saturating_duration_since(Instant::now())).filter(|it| !it.is_zero());
    let mut tiers = HashMap::new();
    for survey in surveys {
        for index in 0..survey.disks.len() {
            survey.disks[index].open_failure_cause =
                find_cause(survey, &survey.disks[index], left());
            let disk = &survey.disks[index];
            let storage = survey.storage_of(disk).filter(|_| seems_to_lack_rights(survey, disk));
            let Some(storage) = storage else { continue };
            let connection = storage.connection.clone();
            let cluster = storage.cluster;
            let found = tiers.entry(connection).or_insert_with_key(|connection| {
                let late = Failure::late("look for cache tiers");
                ask(connection, left()?, late, |cluster| read_cache_tiers(cluster)).ok()
            });
            if let Some(Reading::Known(facts)) = survey.clusters.get_mut(cluster) {
                facts.cache_tiers = found.clone().unwrap_or_default();
            }
        }
    }
}

type CauseSearch =
    Box<dyn FnOnce(&Arc<Cluster>) -> Result<Option<OpenFailureCause>, Failure> + Send>;

/// `limit` is `None` once there is no time left.
fn find_cause(
    survey: &Survey,
    disk: &DiskFacts,
    limit: Option<Duration>,
) -> Lookup<OpenFailureCause> {
    const WHAT: &str = "find out why an image does not open";
    let (Some(storage), Some(spec)) = (survey.storage_of(disk), disk.spec()) else {
        return Lookup::Absent;
    };
    let is_to_be_created =
        disk.disk.role == Role::Cloudinit && disk.reading.as_ref().is_some_and(|it| it.is_gone());
    let search: CauseSearch = match (disk.failure(), storage.section.data_pool.clone()) {
        (Some(_), _) if survey.cluster_facts(disk).is_none() => return Lookup::Unknown,
        (Some(failure), _) if failure.is_one_of(&[libc::ENOSYS]) => {
            Box::new(move |cluster| find_missing_plugin(cluster, &spec).or_failure(WHAT))
        }
        (Some(failure), _) if failure.is_refusal() => {
            Box::new(move |cluster| find_refused_ancestor(cluster, &spec).or_failure(WHAT))
        }
        (Some(_), _) => return Lookup::Unknown,
        (None, Some(pool)) if is_to_be_created => Box::new(move |cluster| {
            Ok(lacks_overwrites(cluster, &pool)?.then_some(OpenFailureCause::NoOverwrites(pool)))
        }),
        (None, _) => return Lookup::Absent,
    };
    let Some(limit) = limit else { return Lookup::Unknown };
    let found = ask(&storage.connection, limit, Failure::late(WHAT), search);
    found.map_or(Lookup::Unknown, Lookup::known)
}

/// Whether an OSD has refused something, or the user's caps do not cover the disk's pools.
fn seems_to_lack_rights(survey: &Survey, disk: &DiskFacts) -> bool {
    let Some(storage) = survey.storage_of(disk) else { return false };
    let Some(facts) = disk.facts() else { return disk.failure().is_some_and(Failure::is_refusal) };
    let writes = disk.usage().is_open_for_writing();
    let no = Reading::Known(false);
    let lacks = |pool: &str, rights| {
        let place = PoolAndNamespace { pool, namespace: disk.disk.namespace.as_deref() };
        let caps = storage.caps.as_ref().and_then(Reading::known);
        caps.is_some_and(|caps| may(caps, place, rights) == Some(false))
    };
    let lacks_data = |DataPool { name, readable, writable }: &DataPool| {
        let rights = if writes { READ | WRITE } else { READ };
        *readable == no || writable.as_ref() == Some(&no) || lacks(name, rights)
    };
    writes && (storage.may_write.as_ref() == Some(&no) || lacks(&disk.disk.pool, ALL))
        || facts.data_pool.as_ref().and_then(Reading::known).is_some_and(lacks_data)
}
