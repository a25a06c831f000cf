//! Whether the kernel can use a Ceph key of type aes256k.

use crate::base::reading::{Failure, Reading};

/// The first kernel version that supports aes256k without a backport.
pub const AES256K_SINCE: (u32, u32) = (7, 0);

/// Whether this kernel version lacks aes256k support unless it was backported. `(0, 0)` means that
/// the version is unknown.
pub fn unlikely(version: (u32, u32)) -> bool {
    version != (0, 0) && version < AES256K_SINCE
}

/// The placeholder for a kernel that was not asked.
pub fn not_asked() -> Reading<bool> {
    Reading::Unknown(Failure::new(AES256K_PROBE, "it was not asked"))
}

pub const AES256K_PROBE: &str = "ask the kernel for keys of type aes256k";
