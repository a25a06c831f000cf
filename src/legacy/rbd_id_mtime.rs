//! Reads when an image got its name, from the mtime of `rbd_id.NAME`. That object holds the image's
//! id (`src/cls/rbd/cls_rbd_types.h`). Ceph writes it only when an image is created, renamed or
//! restored from the trash. If it is older than some event, the image already had the name then.
//! `create_timestamp` does not prove that, because an older image can be renamed.

use crate::base::reading::{Errno, OrFailure, Reading};
use crate::facts::pve::connection::Connection;
use crate::rbd::spec::Spec;
use crate::read::ceph::connect::describe_connection;
use crate::read::ceph::encoding::Decoder;
use crate::read::ceph::ffi::Cluster;
use crate::read::ceph::session::read_each;
use libc::EIO;
use std::sync::Arc;
use std::time::Duration;

/// Which image has a name, and since when.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RbdIdMtime {
    pub id: String,
    /// In seconds since 1970, by the clock of the client that gave the name.
    pub at: u64,
}

/// Reads when each of some images of one cluster was given its name, in the order of `specs`, over
/// a connection of its own. Returns by `deadline` and at most a second; changes nothing.
pub fn read_names(
    connection: &Connection,
    specs: &[Spec],
    deadline: Duration,
) -> Vec<Reading<RbdIdMtime>> {
    let what = format!("read when images got their names from {}", describe_connection(connection));
    read_each(connection, specs, what, deadline, |session, spec| {
        read_name(session, spec).or_failure(format_args!("read when {spec} got its name"))
    })
}

/// The id is read before the time: a rename in between makes the time later, never earlier.
fn read_name(session: &Arc<Cluster>, spec: &Spec) -> Result<RbdIdMtime, Errno> {
    let pool = session.pool(&spec.pool, spec.namespace.as_deref())?;
    let object = format!("rbd_id.{}", spec.image);
    let id = Decoder::new(&pool.read(&object)?).text().ok_or(EIO)?;
    let at = u64::try_from(pool.modified(&object)?).map_err(|_| EIO)?;
    Ok(RbdIdMtime { id, at })
}
