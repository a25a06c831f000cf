//! The cause behind an errno with which an image could not be opened or created.

use crate::base::reading::Reading;
use crate::facts::ceph::image::WriteCache;
use serde::{Deserialize, Serialize};

/// Why an image cannot be opened or created.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "Obstacle"))]
#[serde(rename_all = "snake_case")]
pub enum OpenFailureCause {
    /// librbd is told to load a plugin that this node does not have.
    PluginMissing(MissingPlugin),
    /// The OSDs do not let the user read an ancestor of the clone.
    AncestorRefused {
        /// The ancestor's pool.
        pool: String,
        /// Its namespace in that pool.
        namespace: Option<String>,
    },
    /// The cloud-init image is still to be created, and this data pool is erasure coded without
    /// `allow_ec_overwrites`.
    NoOverwrites(String),
}

/// A plugin in `rbd_plugins` whose file does not exist on this node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct MissingPlugin {
    /// `pwl_cache`.
    pub name: String,
    /// The file that librbd looks for first.
    pub path: String,
    /// Where the option is set.
    pub set_for: OptionLevel,
    /// The image's persistent cache, if it has writes that the cluster does not have yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unwritten: Option<Reading<WriteCache>>,
}

/// Where a librbd option is set. The first one overrides the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum OptionLevel {
    /// `rbd config image set`.
    Image,
    /// `rbd config pool set`.
    Pool,
    /// ceph.conf, or `ceph config set`.
    Client,
}
