//! What HA's files say about the cluster's nodes.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The state of HA during a start that this node's LRM makes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct HaStart {
    /// The seconds since HA's resources were last written, as they are by each `qm start`.
    pub requested_ago: u64,
    /// The other nodes whose status could be read.
    pub nodes: BTreeMap<String, HaNode>,
    /// The node of each lock owner's address, where the cluster's files name one.
    pub owner_nodes: BTreeMap<String, String>,
}

/// A node as HA sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct HaNode {
    /// Corosync sees it.
    pub is_online: bool,
    /// Its state for the HA manager. That is `fence` until fencing has succeeded, then `unknown`.
    pub state: String,
    /// The state in its LRM's last status: `active`, `wait_for_agent_lock`.
    pub lrm_state: String,
    /// The mode in that status: `active`, `shutdown`, `restart`.
    pub lrm_mode: String,
    /// The age of that status in seconds.
    pub silent_for: u64,
    /// The seconds since its boot, if it has reported them.
    pub uptime: Option<u64>,
}
