//! Writes an image's own `rbd_default_map_options` straight to its header. `rbd config image set`
//! would take the exclusive lock, and so fence a dead owner or disturb a live one.

use crate::base::reading::{Failure, OrFailure};
use crate::facts::pve::connection::Connection;
use crate::journal::permit::Permit;
use crate::rbd::action::Action;
use crate::read::ceph::deadline;
use crate::read::ceph::session::open_own;
use libc::{ECANCELED, ETIMEDOUT};
use std::time::Duration;

/// Makes the change that the permit names. Returns at most a second after `limit`.
///
/// The option and our record of it are written together, so a run that is killed leaves both or
/// neither. A write that arrives after its timeout does no harm for the same reason.
pub fn write_map_options(
    permit: Permit<Action>,
    connection: &Connection,
    limit: Duration,
) -> Result<(), Failure> {
    let spec = permit.change().target.spec.clone();
    let connection = connection.clone();
    let what = format!("write the map options of {spec}");
    deadline::answer(limit, Failure::errno(&what, ETIMEDOUT), move |_| {
        let pool = open_own(&connection, limit)?.pool(&spec.pool, spec.namespace.as_deref());
        match pool.or_failure(&what)?.change_map_options(&permit) {
            Err(ECANCELED) => Err(Failure::new(what, "they were changed just now")),
            written => written.or_failure(what),
        }
    })
}
