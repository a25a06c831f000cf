//! Flags an object map invalid, straight in the image's header. `rbd object-map check` would take
//! the lock from the guest, and a rebuild would keep a guest with a large disk paused for minutes.

use crate::base::reading::{Failure, OrFailure};
use crate::facts::ceph::map_invalidation::InvalidateMap;
use crate::facts::pve::connection::Connection;
use crate::journal::permit::Permit;
use crate::read::ceph::deadline;
use crate::read::ceph::session::open_own;
use libc::ETIMEDOUT;
use std::time::Duration;

/// Sets the flags that the permit names. Returns at most a second after `limit`; a write that
/// arrives later does no harm.
pub fn invalidate_map(
    permit: Permit<InvalidateMap>,
    connection: &Connection,
    limit: Duration,
) -> Result<(), Failure> {
    let spec = permit.change().target.spec.clone();
    let connection = connection.clone();
    let what = "update the image's header";
    deadline::answer(limit, Failure::errno(what, ETIMEDOUT), move |_| {
        let pool = open_own(&connection, limit)?.pool(&spec.pool, spec.namespace.as_deref());
        pool.or_failure(what)?.invalidate_object_map(&permit).or_failure(what)
    })
}
