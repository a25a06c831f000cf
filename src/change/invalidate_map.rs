//! Flags an object map invalid, straight in the image's header. `rbd object-map check` would take
//! the lock from the guest, and a rebuild would keep a guest with a large disk waiting for minutes.
//!
//! Each call returns at most a second after its `limit`. A write that arrives later does no harm.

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
use libc::ETIMEDOUT;
use std::time::Duration;

/// Flags the map of a paused guest's disk.
pub fn invalidate_map(
    permit: Permit<InvalidateMap>,
    connection: &Connection,
    limit: Duration,
) -> Result<(), Failure> {
    let spec = permit.change().target.spec.clone();
    update_header(spec, connection, limit, move |pool| pool.invalidate_object_map(&permit))
}

/// Flags a map of an image that no client has open.
pub fn invalidate_unused_map(
    permit: Permit<Action>,
    facts: ImageFacts,
    connection: &Connection,
    limit: Duration,
) -> Result<(), Failure> {
    let spec = permit.change().target.spec.clone();
    update_header(spec, connection, limit, move |pool| pool.invalidate_unused_map(&permit, &facts))
}

fn update_header(
    spec: Spec,
    connection: &Connection,
    limit: Duration,
    write: impl FnOnce(&Pool) -> Result<(), i32> + Send + 'static,
) -> Result<(), Failure> {
    let connection = connection.clone();
    let what = "update the image's header";
    deadline::answer(limit, Failure::errno(what, ETIMEDOUT), move |_| {
        let pool = open_own(&connection, limit)?.pool(&spec.pool, spec.namespace.as_deref());
        write(&*pool.or_failure(what)?).or_failure(what)
    })
}
