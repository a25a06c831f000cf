//! The nodes in HA's maintenance mode. The manager moves no guest to them
//! (`PVE::HA::NodeStatus::list_online_nodes`).

use crate::base::reading::Failure;
use crate::sys::root::Root;
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};

const STATUS: &str = "/etc/pve/ha/manager_status";

#[derive(Deserialize, Default)]
#[serde(default)]
struct HaNodes {
    node_status: BTreeMap<String, String>,
    node_request: Option<BTreeMap<String, HaNodeRequest>>,
}

#[derive(Deserialize)]
struct HaNodeRequest {
    #[serde(default)]
    maintenance: u8,
}

/// Returns the nodes that are in maintenance mode, or have been asked to enter it.
pub fn read_maintenance(root: &Root) -> Result<BTreeSet<String>, Failure> {
    let nodes = match root.read(STATUS)?.unwrap_or_default().trim_ascii() {
        b"" => HaNodes::default(),
        status => serde_json::from_slice(status)
            .map_err(|error| Failure::new(format!("read {STATUS}"), error.to_string()))?,
    };
    let entered = nodes.node_status.into_iter().filter(|(_, state)| state == "maintenance");
    let asked = nodes.node_request.into_iter().flatten().filter(|(_, it)| it.maintenance != 0);
    Ok(entered.map(|(node, _)| node).chain(asked.map(|(node, _)| node)).collect())
}
