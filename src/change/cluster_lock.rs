//! Cluster-wide locks as Proxmox VE takes them: directories in pmxcfs that only one node at a time
//! can create (`PVE::Cluster`, `cfs_lock`).

use crate::base::reading::Failure;
use crate::sys::root::Root;
use nix::sys::stat::utimes;
use nix::sys::time::{TimeVal, TimeValLike};
use std::io::ErrorKind;
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// Where the locks are. The directory comes with `pvecm updatecerts`.
pub const LOCKS: &str = "/etc/pve/priv/lock";
/// How long Proxmox VE waits for such a lock.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);
/// Between two tries.
const PAUSE: Duration = Duration::from_millis(200);

/// A lock that this process holds, released when it is dropped. Keep it for seconds only: pmxcfs
/// gives it to another node after 120 s.
#[derive(Debug)]
#[must_use = "the lock is released as soon as this is dropped"]
pub struct ClusterLock(PathBuf);

impl ClusterLock {
    /// Takes the lock of this name; `None` if another task keeps it for longer than Proxmox VE
    /// would wait.
    ///
    /// # Errors
    /// The lock cannot be made, such as without quorum.
    pub fn take(root: &Root, name: &str) -> Result<Option<Self>, Failure> {
        let locks = root.path(LOCKS);
        let began = Instant::now();
        let path = locks.join(name);
        loop {
            match std::fs::create_dir(&path) {
                Ok(()) => return Ok(Some(Self(path))),
                Err(error)
                    if error.kind() == ErrorKind::NotFound
                        && std::fs::create_dir(&locks).is_ok() => {}
                Err(error) if error.kind() != ErrorKind::AlreadyExists => {
                    return Err(Failure::path("make the lock", &path, &error));
                }
                Err(_) if began.elapsed() > LOCK_TIMEOUT => return Ok(None),
                Err(_) => {
                    // Setting both timestamps to 0 asks pmxcfs to drop a lock older than 120 s.
                    // Otherwise it keeps the lock of a killed owner forever.
                    let _ = utimes(&path, &TimeVal::zero(), &TimeVal::zero());
                    std::thread::sleep(PAUSE);
                }
            }
        }
    }
}

impl Drop for ClusterLock {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir(&self.0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::tree;

    #[test]
    fn one_task_at_a_time_has_a_lock() {
        let (_tree, root) = tree(&[("/etc/pve/priv/x", "")]);
        let lock = ClusterLock::take(&root, "file-x").unwrap().unwrap();
        std::thread::scope(|scope| {
            let other = scope.spawn(|| ClusterLock::take(&root, "file-x").unwrap().is_some());
            std::thread::sleep(PAUSE);
            assert!(!other.is_finished());
            drop(lock);
            assert!(other.join().unwrap());
        });
        assert!(!root.path("/etc/pve/priv/lock/file-x").exists());
    }

    #[test]
    fn without_a_cluster_file_system_there_is_no_lock() {
        let (_tree, root) = tree::<&str>(&[]);
        assert_eq!(ClusterLock::take(&root, "file-x").unwrap_err().errno, Some(2));
    }
}
