//! Whether the kernel can use a Ceph key of type aes256k.

use crate::base::reading::{Failure, Reading};

/// The first kernel version that supports aes256k without a backport.
pub const SINCE: (u32, u32) = (7, 0);

/// Whether this kernel version lacks aes256k support unless it was backported. `(0, 0)` means that
/// the version is unknown.
pub fn unlikely(version: (u32, u32)) -> bool {
    version != (0, 0) && version < SINCE
}

/// The placeholder for a kernel that was not asked.
pub fn not_asked() -> Reading<bool> {
    Reading::Unknown(Failure::new(WHAT, "it was not asked"))
}

pub const WHAT: &str = "ask the kernel for keys of type aes256k";
