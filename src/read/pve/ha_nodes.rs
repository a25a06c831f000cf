//! Reads what the cluster's files say about the other nodes during a start by HA.

use crate::facts::pve::ha::{HaNode, HaStart};
use crate::read::pve::ha::{RESOURCES, STATUS};
use crate::read::pve::members::{Member, Members};
use crate::sys::root::Root;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
use std::time::UNIX_EPOCH;

/// The latest statistics that each node's pvestatd has sent.
const STATISTICS: &str = "/etc/pve/.rrd";

#[derive(Deserialize)]
struct ManagerStatus {
    node_status: BTreeMap<String, String>,
}

#[derive(Deserialize)]
struct LrmStatus {
    state: String,
    mode: String,
    timestamp: u64,
}

/// Returns `None` if HA's own files cannot be read. `now` is in seconds since 1970.
pub fn read_ha_start(
    root: &Root,
    this_node: &str,
    owner_nodes: BTreeMap<String, String>,
    now: u64,
) -> Option<HaStart> {
    let requested = root.path(RESOURCES).metadata().ok()?.modified().ok()?;
    let requested_ago = now.saturating_sub(requested.duration_since(UNIX_EPOCH).ok()?.as_secs());
    let manager: ManagerStatus = read_json(root, STATUS)?;
    let statistics = root.read_text(STATISTICS).ok().flatten().unwrap_or_default();
    let read_node = |(name, member): (String, Member)| {
        let lrm: LrmStatus = read_json(root, &format!("/etc/pve/nodes/{name}/lrm_status"))?;
        let node = HaNode {
            is_online: member.online != 0,
            state: manager.node_status.get(&name)?.clone(),
            lrm_state: lrm.state,
            lrm_mode: lrm.mode,
            silent_for: now.saturating_sub(lrm.timestamp),
            uptime: uptime(&statistics, &name, now),
        };
        Some((name, node))
    };
    let members = Members::read(root).ok()??.nodes.into_iter();
    let nodes = members.filter(|(name, _)| name != this_node).filter_map(read_node).collect();
    Some(HaStart { requested_ago, nodes, owner_nodes })
}

fn read_json<T: DeserializeOwned>(root: &Root, path: &str) -> Option<T> {
    serde_json::from_slice(&root.read(path).ok()??).ok()
}

/// Parses `pve-node-9.0/NAME:UPTIME:SUBSCRIPTION:TIME:…`, which is `pve2-node/…` before Proxmox VE
/// 9 (`update_node_status` in `PVE::Service::pvestatd`).
fn uptime(statistics: &str, node: &str, now: u64) -> Option<u64> {
    statistics.lines().find_map(|line| {
        let mut fields = line.split(':');
        let (kind, name) = fields.next()?.split_once('/')?;
        let uptime: u64 = fields.next()?.parse().ok()?;
        let age = now.saturating_sub(fields.nth(1)?.parse().ok()?);
        let is_node = kind == "pve2-node" || kind.starts_with("pve-node-");
        (is_node && name == node).then_some(uptime.saturating_add(age))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_nodes_uptime_is_read_in_both_formats() {
        let text = "pve2.3-vm/a:7:name:990\npve2-node/a:40::995:0.1\npve-node-9.0/b:50:c:990:0.1\n\
            pve2-node/c:U::990\n";
        let uptimes = ["a", "b", "c", "d"].map(|node| uptime(text, node, 1000));
        assert_eq!(uptimes, [Some(45), Some(60), None, None]);
    }
}
