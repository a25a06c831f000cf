//! Why the node that owns a guest cannot start it.

use serde::{Deserialize, Serialize};

pub const MEMBERS_FILE: &str = "/etc/pve/.members";

/// Why a node cannot start the guests it owns.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum OwnerAway {
    /// Corosync does not see it: it is off, or cut off from the cluster.
    Offline,
    /// The cluster has no node of this name: it was removed or renamed.
    NoMember,
}
