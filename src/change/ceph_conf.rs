//! The lock that Proxmox VE's own commands hold while they change /etc/pve/ceph.conf.

use crate::base::exit::{Exit, ExitCodeError};
use crate::change::cluster_lock::{ClusterLock, LOCKS};
use crate::sys::root::Root;
use anyhow::{Context, Result};

/// The ceph.conf that pmxcfs replicates to every node.
pub const CONF: &str = "/etc/pve/ceph.conf";
/// What Proxmox VE's own commands hold while they change it (`PVE::Cluster::cfs_lock_file`).
const LOCK: &str = "file-ceph_conf";

/// Takes the lock of the file.
///
/// # Errors
/// [`Exit::Busy`] if another task holds it.
pub fn lock(root: &Root) -> Result<ClusterLock> {
    let lock = ClusterLock::take(root, LOCK).with_context(|| format!("cannot lock {CONF}"))?;
    lock.ok_or_else(|| {
        let why = format!(
            "another task has locked {CONF} ({LOCKS}/{LOCK}), so it stays as it is; try again later"
        );
        ExitCodeError::error(Exit::Busy, why)
    })
}
