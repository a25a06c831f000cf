//! Finds the `rbd migration` that explains why a disk's image is not found or cannot be opened. It
//! reads the images' headers, because librbd says nothing once the old pool is gone.

use crate::base::reading::{Errno, Failure, OrFailure};
use crate::facts::ceph::image::{ImageReading, MIGRATION};
use crate::facts::ceph::migration::Migration;
use crate::facts::survey::{DiskFacts, Survey};
use crate::rbd::spec::Spec;
use crate::read::ceph::ffi::Cluster;
use crate::read::ceph::objects::{HeaderObject, image_id};
use crate::read::ceph::session::ask;
use libc::ENOENT;
use std::sync::Arc;
use std::time::Duration;

const WHAT: &str = "read the image's migration";

/// An image that may be at one end of a disk's migration.
enum Lead {
    /// The old image, by its ID in the trash.
    Source(Spec, String),
    Destination(Spec),
}

/// A migration that cannot be read is left out, and the disk keeps its general finding.
pub fn add_migrations(surveys: &mut [Survey], limit: Duration) {
    for survey in surveys {
        let found: Vec<_> =
            survey.disks.iter().map(|disk| read_migration(survey, disk, limit)).collect();
        for (disk, migration) in survey.disks.iter_mut().zip(found) {
            disk.migration = migration;
        }
    }
}

fn read_migration(survey: &Survey, disk: &DiskFacts, limit: Duration) -> Option<Migration> {
    let connection = &survey.storage_of(disk)?.connection;
    leads(disk).into_iter().find_map(|lead| {
        let follow = move |cluster: &Arc<Cluster>| follow(cluster, lead).or_failure(WHAT);
        ask(connection, limit, Failure::late(WHAT), follow).ok().flatten()
    })
}

fn leads(disk: &DiskFacts) -> Vec<Lead> {
    let (Some(spec), Some(reading)) = (disk.spec(), &disk.reading) else { return Vec::new() };
    let is_not_found = |failure: &Failure| failure.is_one_of(&[ENOENT]);
    match reading {
        ImageReading::InTrash(trashed) => {
            let sources = trashed.iter().filter(|trashed| trashed.source == MIGRATION);
            sources.map(|source| Lead::Source(spec.clone(), source.id.clone())).collect()
        }
        ImageReading::PoolMissing => {
            disk.elsewhere.iter().map(|image| Lead::Destination(image.spec.clone())).collect()
        }
        ImageReading::Unknown(failure) if is_not_found(failure) => vec![Lead::Destination(spec)],
        ImageReading::Found(facts) if facts.migration.failure().is_some_and(is_not_found) => {
            vec![Lead::Destination(spec)]
        }
        _ => Vec::new(),
    }
}

fn follow(cluster: &Arc<Cluster>, lead: Lead) -> Result<Option<Migration>, Errno> {
    let (Lead::Source(spec, _) | Lead::Destination(spec)) = &lead;
    let pool = cluster.pool(&spec.pool, spec.namespace.as_deref())?;
    match lead {
        Lead::Source(_, id) => {
            let link = HeaderObject::of(&pool, &id).migration()?;
            let destination = Spec {
                pool: cluster.pool_name(link.pool)?,
                namespace: Some(link.namespace).filter(|name| !name.is_empty()),
                image: link.image,
            };
            Ok(Some(Migration { destination, is_copied: link.is_executed, is_source_gone: false }))
        }
        Lead::Destination(destination) => {
            let link =
                HeaderObject::of(&pool, &image_id(&pool, &destination.image)?).migration()?;
            let is_source_gone = link.is_destination
                && link.pool >= 0
                && cluster.pool_name(link.pool) == Err(ENOENT);
            let migration = Migration { destination, is_copied: link.is_executed, is_source_gone };
            Ok(is_source_gone.then_some(migration))
        }
    }
}
