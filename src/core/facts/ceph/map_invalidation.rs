//! The change that `rescue` makes to an image's header before it resumes a guest.

use crate::facts::ceph::image::Flags;
use crate::rbd::action::Target;

/// Flags an image's object map invalid, so that no client relies on it until it is rebuilt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InvalidateMap {
    /// The disk, `scsi0`.
    pub key: String,
    pub target: Target,
    /// The flags to set. No flag is ever cleared.
    pub flags: Flags,
}
