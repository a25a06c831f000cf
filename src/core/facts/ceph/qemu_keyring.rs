//! The key that QEMU finds if Proxmox VE gives it no keyring.

use crate::base::reading::Reading;
use serde::{Deserialize, Serialize};

/// The paths that QEMU searches without finding the user's key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct NoKeyForQemu {
    /// The files, in the order in which they are looked for.
    pub paths: Vec<String>,
    /// The first of them that exists, which is the only one that Ceph reads.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub found: Option<String>,
    /// Whether the disk is attached with `-blockdev`, which passes no keyring; `None` if unknown.
    pub by_blockdev: Option<bool>,
}

impl NoKeyForQemu {
    /// Returns the file that would have to hold the key.
    pub fn file(&self) -> &str {
        self.found.as_ref().or(self.paths.first()).map_or_default(String::as_str)
    }
}

/// A second copy of the user's key that QEMU reads. Rotating the key in the storage's keyring does
/// not update it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct SecondKey {
    /// The file that QEMU reads.
    pub path: String,
    /// It is the same key as the one in the storage's own keyring.
    pub same: bool,
    /// Whether Ceph accepts it. Only tried if it is another key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub accepted: Option<Reading<bool>>,
    /// Whether the disk is attached with `-blockdev`, which passes no keyring; `None` if unknown.
    pub by_blockdev: Option<bool>,
}
