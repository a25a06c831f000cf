//! pmxcfs's list of the cluster's nodes, `/etc/pve/.members` (pmxcfs's
//! `cfs_create_memberlist_msg`).

use crate::base::reading::Failure;
use crate::facts::pve::members::{MEMBERS_FILE, OwnerAway};
use crate::sys::root::Root;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::net::IpAddr;

/// The cluster membership as pmxcfs reports it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Deserialize)]
pub struct Members {
    /// The cluster's state. `None` on a standalone node, and after every boot until pmxcfs has
    /// connected to corosync.
    pub cluster: Option<ClusterState>,
    /// The nodes by name. Empty on a standalone node.
    #[serde(default, rename = "nodelist")]
    pub nodes: BTreeMap<String, Member>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
pub struct ClusterState {
    /// 1 if it has quorum.
    pub quorate: u8,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Deserialize)]
pub struct Member {
    /// Its node ID in corosync.
    pub id: Option<u32>,
    /// 1 if corosync sees it: it is up and in the cluster.
    #[serde(default)]
    pub online: u8,
    /// Its unvalidated address (see [`Self::address`]), or `None` if pmxcfs does not know it yet.
    pub ip: Option<String>,
}

impl Member {
    /// Returns its address, or `None` if that is missing or invalid.
    pub fn address(&self) -> Option<IpAddr> {
        self.ip.as_ref()?.parse().ok()
    }
}

impl Members {
    /// Returns why a node cannot start its guests, or `None` if it can or that is unknown.
    /// `is_standalone` means that this node is not in a cluster.
    pub fn owner_away(&self, node: &str, is_standalone: bool) -> Option<OwnerAway> {
        match (&self.cluster, self.nodes.get(node)) {
            (Some(_), Some(member)) => (member.online == 0).then_some(OwnerAway::Offline),
            (Some(_), None) if !self.nodes.is_empty() => Some(OwnerAway::NoMember),
            (None, _) if is_standalone => Some(OwnerAway::NoMember),
            _ => None,
        }
    }

    /// Reads the file. Returns `None` if it does not exist.
    pub fn read(root: &Root) -> Result<Option<Self>, Failure> {
        root.read(MEMBERS_FILE)?.map(|text| Self::parse(&text)).transpose()
    }

    pub fn parse(text: &[u8]) -> Result<Self, Failure> {
        let error = |error| {
            Failure::new(format!("read {MEMBERS_FILE}"), format!("not pmxcfs's JSON: {error}"))
        };
        serde_json::from_slice(text).map_err(error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_an_address() {
        let text = br#"{"nodename":"a","cluster":{"quorate":1},"nodelist":{"a":{"id":1,"online":1,"ip":"10.0.0.1"},
            "b":{"id":2,"online":0},"c":{"id":3,"online":1,"ip":"-oProxyCommand=x"},"d":{"online":1,"ip":"fd00::4"}}}"#;
        let members = Members::parse(text).unwrap();
        let address = |node: &str| members.nodes[node].address();
        assert_eq!((address("a"), address("d")), ("10.0.0.1".parse().ok(), "fd00::4".parse().ok()));
        assert_eq!((address("b"), address("c")), (None, None));
        assert_eq!((members.nodes["a"].online, members.nodes["b"].online), (1, 0));
        assert!(Members::parse(b"{").is_err());
    }

    #[test]
    fn a_node_that_is_off_or_renamed_starts_none_of_its_guests() {
        let text = br#"{"cluster":{"quorate":1},"nodelist":{"a":{"online":1},"b":{"online":0}}}"#;
        let members = Members::parse(text).unwrap();
        let away = |node: &str| members.owner_away(node, false);
        let expected = [None, Some(OwnerAway::Offline), Some(OwnerAway::NoMember)];
        assert_eq!([away("a"), away("b"), away("c")], expected);
        // Right after a boot, pmxcfs has not joined the cluster yet.
        let alone = Members::default();
        assert_eq!(alone.owner_away("old", false), None);
        assert_eq!(alone.owner_away("old", true), Some(OwnerAway::NoMember));
    }

    #[test]
    fn a_node_alone_has_no_cluster_and_no_nodes() {
        let members = Members::parse(br#"{"nodename":"pve1","version":3}"#).unwrap();
        assert_eq!(members, Members::default());
    }
}
