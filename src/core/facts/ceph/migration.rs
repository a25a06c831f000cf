//! An `rbd migration` that keeps a disk from being found, opened or committed.

use crate::rbd::spec::Spec;
use serde::{Deserialize, Serialize};

/// An unfinished `rbd migration` of a disk's image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Migration {
    /// The image's new place.
    pub destination: Spec,
    /// Whether all data has been copied there.
    pub is_copied: bool,
    /// Whether the old pool has been deleted. Ceph can then neither finish nor abort the migration.
    pub is_source_gone: bool,
}
