//! Queries a pool: whether it exists, its images and trash, which images make `rbd ls -l` fail, and
//! whether an image's header answers.

use crate::base::command::Command;
use crate::base::reading::{Errno, Failure, OrFailure, Reading};
use crate::facts::ceph::image::{ImageReading, Trashed};
use crate::facts::pve::connection::{Connection, arguments};
use crate::facts::survey::{DiskFacts, Survey};
use crate::rbd::spec::Spec;
use crate::read::ceph::cluster::read_cluster;
use crate::read::ceph::ffi::{Cluster, Pool};
use crate::read::ceph::image_names;
use crate::read::ceph::objects::{header, image_id};
use crate::read::ceph::session::ask;
use crate::read::ceph::watches::listed_by_rados;
use crate::sys::process::{self, Status};
use libc::{ENOENT, ETIMEDOUT};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// A pool or a namespace in it, and the connection by which it is reached.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct ConnectedPool {
    pub connection: Connection,
    pub pool: String,
    pub namespace: Option<String>,
}

impl ConnectedPool {
    /// Where a disk's image is, by the connection of its storage.
    pub fn of_disk(survey: &Survey, facts: &DiskFacts) -> Option<Self> {
        Some(Self {
            connection: survey.storage_of(facts)?.connection.clone(),
            pool: facts.disk.pool.clone(),
            namespace: facts.disk.namespace.clone(),
        })
    }
}

/// Runs a query on a pool. `what` describes it in a failure.
fn ask_pool<T: Send + 'static>(
    ConnectedPool { connection, pool, namespace }: &ConnectedPool,
    limit: Duration,
    what: String,
    question: impl FnOnce(&Pool) -> Result<T, Errno> + Send + 'static,
) -> Result<T, Failure> {
    let pool = pool.clone();
    let namespace = namespace.clone();
    ask(connection, limit, Failure::late(&what), move |cluster| {
        let pool = cluster.pool(&pool, namespace.as_deref());
        pool.and_then(|pool| question(&pool)).or_failure(what)
    })
}

/// The names of all images, each with its id.
pub fn find_image_names(
    place: &ConnectedPool,
    limit: Duration,
) -> Result<Vec<(String, String)>, Failure> {
    ask_pool(place, limit, format!("list the images of {}", place.pool), image_names::images)
}

/// The images in the trash that can be restored, each with the name that it had.
pub fn find_trashed(
    ConnectedPool { connection, pool, namespace }: &ConnectedPool,
    limit: Duration,
) -> Result<Vec<(String, Trashed)>, Failure> {
    let pool = pool.clone();
    let namespace = namespace.clone();
    let what = format!("list the trash of {pool}");
    ask(connection, limit, Failure::late(&what), move |cluster| {
        let mut all = cluster.pool(&pool, namespace.as_deref()).or_failure(what)?.trash()?;
        all.retain(|(_, trashed)| trashed.can_be_restored());
        Ok(all)
    })
}

/// Whether it is certain that no client has the image of this id open for writing.
pub fn is_unwatched(
    ConnectedPool { connection, pool, namespace }: &ConnectedPool,
    id: &str,
    limit: Duration,
) -> bool {
    listed_by_rados(connection, pool, namespace.as_deref(), &header(id), limit)
        .is_ok_and(|watchers| watchers.is_empty())
}

/// Whether the cluster has a pool of this name.
pub fn is_pool(connection: &Connection, pool: &str, limit: Duration) -> Reading<bool> {
    let (pool, what) = (pool.to_owned(), format!("look for the pool {pool}"));
    let answer = ask(connection, limit, Failure::late(&what), move |cluster| {
        match cluster.pool(&pool, None) {
            Ok(_) => Ok(true),
            Err(ENOENT) => Ok(false),
            Err(errno) => Err(Failure::errno(what, errno)),
        }
    });
    answer.into()
}

/// Whether the user may write an image's objects. Tests the data objects if `data_of` is the id of
/// the image's own pool, otherwise the header. Changes nothing.
pub fn may_write(
    place: &ConnectedPool,
    id: &str,
    data_of: Option<i64>,
    limit: Duration,
) -> Reading<bool> {
    let ConnectedPool { connection, pool, .. } = place;
    let what = format!("ask an OSD whether client.{} may write to {pool}", connection.user);
    let object = data_of.map_or_else(|| header(id), |pool| format!("rbd_data.{pool}.{id}"));
    ask_pool(place, limit, what, move |pool| pool.may_write_beside(&object)).into()
}

/// Why Proxmox VE shows none of a storage's images: it lists them with `rbd ls -l`, which fails as
/// soon as it cannot open one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unlisted {
    /// The error message of `rbd`.
    pub message: String,
    /// The images that cannot be opened, each with its lookup result.
    pub images: Vec<(String, ImageReading)>,
}

/// `None` if the images are listed, or if that was not found out in time.
pub fn find_unlisted(place: &ConnectedPool, limit: Duration) -> Option<Unlisted> {
    let ConnectedPool { connection, pool, namespace } = place;
    let command = Command::new("rbd")
        .args(arguments(pool, namespace.as_deref(), connection))
        .args(["ls", "-l", "--format", "json"]);
    let outcome = process::ask(&command.deadline(limit)).ok()?;
    if !matches!(outcome.status, Status::Exit(code) if code != 0) {
        return None;
    }
    // librbd lists an image whose removal has begun among the others. One that was killed at its
    // very beginning is in both lists.
    let names = ask_pool(place, limit, format!("list the images of {pool}"), |pool| {
        let removed = image_names::being_removed(pool)?.into_iter().map(|(name, _)| name);
        let listed = image_names::images(pool)?.into_iter().map(|(name, _)| name);
        Ok(listed.chain(removed).collect::<BTreeSet<String>>())
    });
    let spec = |image| Spec { pool: pool.clone(), namespace: namespace.clone(), image };
    let specs: Vec<Spec> = names.ok()?.into_iter().map(spec).collect();
    let (_, readings) = read_cluster(connection, &specs, limit).take().ok()?;
    let unopened = specs.into_iter().zip(readings).filter(|(_, reading)| match reading {
        ImageReading::Unknown(failure) => failure.errno.is_some() && !failure.is_no_answer(),
        reading => !matches!(reading, ImageReading::Found(_)),
    });
    let images: Vec<_> = unopened.map(|(spec, reading)| (spec.image, reading)).collect();
    let message = outcome.stderr_tail.lines().rfind(|line| line.starts_with("rbd: "))?.to_owned();
    (!images.is_empty()).then_some(Unlisted { message, images })
}

/// Fails unless an image's header answers within `limit`. The image is not opened.
pub fn probe_header(connection: &Connection, image: Spec, limit: Duration) -> Result<(), Failure> {
    let what = format!("read the header of {image}");
    let late = Failure::errno(&what, ETIMEDOUT);
    if limit.is_zero() {
        return Err(late);
    }
    ask(connection, limit, late, move |cluster| read_header(cluster, &image).or_failure(what))
}

/// Reads the objects that librbd reads when it refreshes an image: the header, and the pool's
/// settings (`RefreshRequest` in Ceph's `src/librbd/image`). "No such object" is an answer too.
fn read_header(cluster: &Arc<Cluster>, image: &Spec) -> Result<(), Errno> {
    let read = || {
        let place = cluster.pool(&image.pool, image.namespace.as_deref())?;
        match image_id(&place, &image.image) {
            Ok(id) => place.stat(&header(&id))?,
            // An image of format 1 has no ID.
            Err(ENOENT) => return place.stat(&format!("{}.rbd", image.image)),
            Err(errno) => return Err(errno),
        }
        cluster.pool(&image.pool, None)?.stat("rbd_info")
    };
    match read() {
        Err(ENOENT) => Ok(()),
        answer => answer,
    }
}
