//! An `rbd:` section of storage.cfg, and the lines that Proxmox VE drops from that file.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// An rbd section of storage.cfg, after Proxmox VE's validation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct RbdStorage {
    /// The storage's id.
    pub id: String,
    /// The pool (`rbd` where the section names none).
    pub pool: String,
    /// The RBD namespace.
    pub namespace: Option<String>,
    /// The pool that holds the data of an erasure coded storage.
    pub data_pool: Option<String>,
    /// `krbd 1`: the kernel opens VMs' disks too, not only containers'.
    pub krbd: bool,
    /// The Ceph user without `client.`. Proxmox VE defaults to `admin`.
    pub username: Option<String>,
    /// The `monhost` line. Without it, the storage uses Proxmox VE's own Ceph cluster.
    pub monhost: Option<String>,
    /// A `monhost` line that Proxmox VE ignores. Only set if there is no valid one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub monhost_dropped: Option<DroppedLine>,
    /// The ignored lines that were meant to give `monhost`, `namespace`, `pool` or `username`
    /// another value than it has, by that key.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub ignored_lines: BTreeMap<String, DroppedLine>,
    /// The allowed content types.
    pub content: Vec<String>,
    /// The nodes it is restricted to. `None` means all nodes.
    pub nodes: Option<Vec<String>>,
    /// The storage is switched off (`disable`).
    pub disabled: bool,
}

/// A line of storage.cfg that PVE ignores.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct DroppedLine {
    /// Its number, from 1.
    pub line: usize,
    /// The text after the key.
    pub text: String,
}

impl RbdStorage {
    /// Whether Proxmox VE uses this node's own cluster only because it ignores a `monhost` line.
    pub fn is_monhost_ignored(&self) -> bool {
        self.ignored_line("monhost").is_some()
    }

    /// Returns the ignored line that was meant to give this key another value.
    pub fn ignored_line(&self, key: &str) -> Option<&DroppedLine> {
        match &self.monhost_dropped {
            Some(line) if key == "monhost" => Some(line),
            _ => self.ignored_lines.get(key),
        }
    }

    /// Whether it is enabled and available on this node.
    pub fn is_on(&self, node: &str) -> bool {
        !self.disabled
            && self.nodes.as_ref().is_none_or(|nodes| nodes.iter().any(|name| name == node))
    }
}
