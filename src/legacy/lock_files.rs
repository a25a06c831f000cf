//! The lock files of release 0.1.0. Both programs can run on one node during an upgrade, so an
//! image is locked there too.

use crate::sys::private_dir::PrivateDir;
use crate::sys::root::Root;
use nix::fcntl::OFlag;
use std::fs::File;

/// Where release 0.1.0 has its locks. Any user may write to the directory above it.
pub const LEGACY_LOCKS: &str = "/run/lock/rbd-preflight";

/// Opens or creates a lock file. Returns `None` if the directory is a link or another user's.
/// Release 0.1.0 refuses such a directory too, and then changes no image.
pub fn open(root: &Root, name: &str) -> Option<File> {
    PrivateDir::create(&root.path(LEGACY_LOCKS))
        .and_then(|directory| directory.file(name, OFlag::O_CREAT | OFlag::O_RDWR))
        .inspect_err(|error| log::debug!("{name} is not locked against release 0.1.0: {error:#}"))
        .ok()
}
