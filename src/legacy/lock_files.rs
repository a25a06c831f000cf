//! The lock files of release 0.1.0. Both programs can run on one node during an upgrade, so an
//! image is locked there too.

/// Where release 0.1.0 has its locks. Any user may write to the directory above it.
pub const LEGACY_LOCKS: &str = "/run/lock/rbd-preflight";
