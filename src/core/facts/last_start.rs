//! The watches that a VM's images had when its last start was let through.

use crate::rbd::lock::Watcher;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

/// The watches that existed when the hook allowed a start.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct StartNote {
    /// When that was, since the boot.
    pub at: Duration,
    /// The watches of each image that QEMU was to open, by `FSID/POOL/ID`. An image whose watches
    /// could not be read is missing.
    pub images: BTreeMap<String, Vec<EarlierWatch>>,
}

/// A watch that an image had before a start.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct EarlierWatch {
    /// Its client and cookie.
    pub watcher: Watcher,
    /// If the previous start left this watcher behind, the time since boot at which it failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub left_at: Option<Duration>,
}
