//! Flags an object map invalid, straight in the image's header. `rbd object-map check` would take
//! the lock from the guest, and a rebuild would keep a guest with a large disk waiting for minutes.
//!
//! Each call returns at most a second after its time limit. A write that arrives later does no
//! harm.

use crate::base::reading::{Failure, OrFailure};
use crate::facts::ceph::image::ImageFacts;
use crate::facts::ceph::map_invalidation::InvalidateMap;
use crate::facts::pve::connection::Connection;
use crate::journal::permit::Permit;
use crate::rbd::action::Action;
use crate::rbd::spec::Spec;
use crate::read::ceph::deadline;
use crate::read::ceph::ffi::Pool;
use crate::read::ceph::session::open_own;
use crate::sys::deferred_drop::drop_at;
use libc::ETIMEDOUT;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

const WHAT: &str = "update the image's header";

/// Flags the map of a paused guest's disk.
pub fn invalidate_map(
    permit: Permit<InvalidateMap>,
    connection: &Connection,
    limit: Duration,
) -> Result<(), Failure> {
    let connection = connection.clone();
    deadline::answer(limit, Failure::errno(WHAT, ETIMEDOUT), move |_| {
        let pool = open_pool(&connection, &permit.change().target.spec, limit)?;
        pool.invalidate_object_map(&permit).or_failure(WHAT)
    })
}

/// An image that no client has open. All its maps are flagged over one connection, which the first
/// flag opens.
pub struct UnusedImage {
    facts: ImageFacts,
    connection: Connection,
    pool: OnceLock<Result<Arc<Pool>, Failure>>,
}

impl UnusedImage {
    pub fn new(facts: &ImageFacts, connection: &Connection) -> Self {
        Self { facts: facts.clone(), connection: connection.clone(), pool: OnceLock::new() }
    }

    /// Flags the map that the permit names.
    pub fn invalidate_map(
        self: &Arc<Self>,
        permit: Permit<Action>,
        limit: Duration,
    ) -> Result<(), Failure> {
        let image = Arc::clone(self);
        deadline::answer(limit, Failure::errno(WHAT, ETIMEDOUT), move |_| {
            let spec = &permit.change().target.spec;
            let pool = image.pool.get_or_init(|| open_pool(&image.connection, spec, limit));
            pool.clone()?.invalidate_unused_map(&permit, &image.facts).or_failure(WHAT)
        })
    }
}

impl Drop for UnusedImage {
    /// Closing the connection can block if the cluster does not answer.
    fn drop(&mut self) {
        drop_at(Instant::now(), self.pool.take());
    }
}

fn open_pool(connection: &Connection, spec: &Spec, limit: Duration) -> Result<Arc<Pool>, Failure> {
    open_own(connection, limit)?.pool(&spec.pool, spec.namespace.as_deref()).or_failure(WHAT)
}
