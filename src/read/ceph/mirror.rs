//! Identifies rbd-mirror daemons among an image's watchers.
//!
//! The remote site's daemon opens each image that it replicates for writing, so it is a watcher
//! (`BootstrapRequest`, `snapshot::Replayer` in Ceph's `src/tools/rbd_mirror/image_replayer`). On a
//! primary image it writes only the state of its own snapshots. Unlike a writer, it also watches
//! the pool's `rbd_mirroring` object (`librbd::MirroringWatcher`), which nothing else in Ceph does.
//! Seen on 16.2.15, 18.2.7 and 20.2.4.

use crate::base::reading::Reading;
use crate::facts::pve::connection::Connection;
use crate::rbd::lock::Watcher;
use crate::read::ceph::objects::MIRRORING;
use crate::read::ceph::watches::listed_by_rados;
use std::time::Duration;

/// Lists the rbd-mirror daemons that watch a pool and namespace. Uses `rados`, because the librados
/// C API has no call for it. Times out after `limit`.
pub fn read_mirror_daemons(
    connection: &Connection,
    pool: &str,
    namespace: Option<&str>,
    limit: Duration,
) -> Reading<Vec<Watcher>> {
    listed_by_rados(connection, pool, namespace, MIRRORING, limit).into()
}
