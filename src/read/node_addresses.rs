//! Which node of the cluster an address belongs to, so that a watcher or lock owner can be named.
//!
//! PVE keeps no list of its nodes' addresses in Ceph's network. The sources are, the strongest
//! first: this node's own addresses, pmxcfs's `.members`, corosync.conf's rings, the daemons'
//! sections of ceph.conf, and `/etc/hosts`. A node may have other addresses too.

use crate::base::reading::{Failure, Reading};
use crate::facts::ceph::conf::{SectionType, lines};
use crate::rbd::address::{host_of, is_on_interface};
use crate::read::pve::members::Members;
use crate::read::pve::node::{node_name, nodes};
use crate::sys::limited_read::read_config;
use crate::sys::root::Root;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};

#[derive(Debug, Clone)]
pub struct NodeAddresses {
    this_node: Option<String>,
    /// This node's own addresses without those of the loopback, which every host has.
    own: Reading<BTreeSet<IpAddr>>,
    nodes: BTreeMap<IpAddr, String>,
}

impl NodeAddresses {
    /// Reads all available sources.
    pub fn read(root: &Root) -> Self {
        let text = |file: &str| {
            let bytes = read_config(root.path(file)).unwrap_or_default();
            String::from_utf8_lossy_owned(bytes)
        };
        Self::of(&Sources {
            this_node: node_name(root).ok(),
            own: own_addresses(root).into(),
            nodes: nodes(root).unwrap_or_default(),
            members: Members::read(root).ok().flatten().unwrap_or_default(),
            corosync: text("/etc/pve/corosync.conf"),
            ceph: text("/etc/pve/ceph.conf"),
            hosts: text("/etc/hosts"),
        })
    }

    pub fn of(sources: &Sources) -> Self {
        let listed = sources.members.nodes.iter();
        let members: Vec<NamedAddress> =
            listed.filter_map(|(node, member)| Some((node.clone(), member.ip.clone()?))).collect();
        let rings = rings(&sources.corosync);
        let ceph = sections(&sources.ceph);
        let hosts = hosts(&sources.hosts);
        let mut known: BTreeSet<&str> =
            sources.nodes.iter().chain(&sources.this_node).map(String::as_str).collect();
        known.extend(members.iter().chain(&rings).map(|(node, _)| node.as_str()));
        known.remove("");
        let named = members.iter().cloned().chain(rings.iter().cloned()).chain(daemons(&ceph));
        let by_name =
            |name: &str| hosts.iter().find(|(host, _)| host == name).map(|(_, address)| *address);
        let resolved =
            named.filter_map(|(node, at)| Some((node, host_of(&at).or_else(|| by_name(&at))?)));
        let mut nodes = BTreeMap::new();
        for (host, address) in resolved.chain(hosts.iter().cloned()) {
            let node = host.split('.').next().unwrap_or_default();
            if known.contains(node) && !address.is_loopback() {
                nodes.entry(address).or_insert_with(|| node.to_owned());
            }
        }
        Self { this_node: sources.this_node.clone(), own: sources.own.clone(), nodes }
    }

    /// The node that has this address, in any of Ceph's spellings: `10.0.0.2:0/77`,
    /// `[fd00::2]:0/77`, `v1:…`.
    pub fn node_of(&self, address: &str) -> Option<String> {
        if self.is_own(address) {
            return self.this_node.clone();
        }
        self.nodes.get(&host_of(address)?).cloned()
    }

    /// Whether an interface of this node has the address, the loopback included; `None` if that is
    /// unknown. If Ceph sees this node at an address that none has, the node is behind NAT.
    pub fn is_on_interface(&self, address: &str) -> Option<bool> {
        is_on_interface(address, self.own.known())
    }

    /// Whether the address is known to be one of this node's own.
    pub fn is_own(&self, address: &str) -> bool {
        let own = self.own.known();
        own.is_some_and(|own| host_of(address).is_some_and(|address| own.contains(&address)))
    }
}

/// The sources of nodes' addresses; the text of a missing file is empty.
#[derive(Debug, Clone)]
pub struct Sources {
    pub this_node: Option<String>,
    pub own: Reading<BTreeSet<IpAddr>>,
    pub nodes: Vec<String>,
    pub members: Members,
    /// `/etc/pve/corosync.conf`
    pub corosync: String,
    /// `/etc/pve/ceph.conf`
    pub ceph: String,
    /// `/etc/hosts`
    pub hosts: String,
}

/// A node, or a host's name, and an address or another name of it.
type NamedAddress = (String, String);

/// The `node { name: …; ring0_addr: … }` sections of corosync.conf(5), one setting a line.
fn rings(text: &str) -> Vec<NamedAddress> {
    let mut all = Vec::new();
    let mut name = String::new();
    let mut addresses = Vec::new();
    for line in text.lines().map(str::trim) {
        if line.ends_with('{') || line == "}" {
            all.extend(addresses.drain(..).map(|address| (name.clone(), address)));
            name.clear();
        } else if let Some((key, value)) = line.split_once(':') {
            match key.trim() {
                "name" => value.trim().clone_into(&mut name),
                key if key.starts_with("ring") && key.ends_with("_addr") => {
                    addresses.push(value.trim().to_owned())
                }
                _ => {}
            }
        }
    }
    all
}

/// A section of ceph.conf: its name, and its settings.
type ConfSection = (String, Vec<(String, String)>);

fn sections(text: &str) -> Vec<ConfSection> {
    let mut sections: Vec<ConfSection> = Vec::new();
    for line in lines(text) {
        match (line.kind, sections.last_mut()) {
            (SectionType::Section, _) => sections.push((line.section, Vec::new())),
            (SectionType::Option { name, value }, Some((_, settings))) => {
                settings.push((name, value))
            }
            _ => {}
        }
    }
    sections
}

/// The hosts of daemons in ceph.conf: `[osd.3] host = pve1`, or `[mon.pve1]`, since monitors and
/// metadata servers have the node's name.
fn daemons(sections: &[ConfSection]) -> Vec<NamedAddress> {
    const ADDRESSES: [&str; 4] = ["public_addr", "cluster_addr", "mon_addr", "addr"];
    let named = sections.iter().filter_map(|(section, settings)| {
        let (_, id) = section.split_once('.')?;
        let host = settings.iter().find(|(key, _)| key == "host").map_or(id, |(_, host)| host);
        let addresses = settings.iter().filter(|(key, _)| ADDRESSES.contains(&key.as_str()));
        Some(addresses.flat_map(move |(_, value)| {
            listed(value).map(move |at| (host.to_owned(), at.to_owned()))
        }))
    });
    named.flatten().collect()
}

/// The addresses of `10.0.0.1:6789` or of `[v2:10.0.0.1:3300/0,v1:10.0.0.1:6789/0]`.
fn listed(value: &str) -> impl Iterator<Item = &str> {
    let several = value.starts_with("[v");
    let list = if several { value.trim_start_matches('[').trim_end_matches(']') } else { value };
    list.split(',').map(str::trim)
}

/// hosts(5): an address, then its names.
fn hosts(text: &str) -> Vec<(String, IpAddr)> {
    let named = text.lines().filter_map(|line| {
        let mut words = line.split('#').next()?.split_whitespace();
        let address = words.next()?.parse::<IpAddr>().ok()?.to_canonical();
        Some(words.map(move |name| (name.to_owned(), address)))
    });
    named.flatten().collect()
}

/// This node's addresses, from `/proc/net`: IPv4 from the routing table's local entries, IPv6 where
/// the kernel has it.
pub(crate) fn own_addresses(root: &Root) -> Result<BTreeSet<IpAddr>, Failure> {
    let path = root.path("/proc/net/fib_trie");
    let trie =
        std::fs::read_to_string(&path).map_err(|error| Failure::path("read", &path, &error))?;
    let v6 = root.read("/proc/net/if_inet6")?.unwrap_or_default();
    let mut own = local_v4(&trie);
    own.extend(String::from_utf8_lossy(&v6).lines().filter_map(v6_of_line));
    own.retain(|address| !address.is_loopback());
    Ok(own)
}

/// fib_trie: a leaf `|-- 10.0.0.2`, and below it `/32 host LOCAL` where it is an address of this
/// host.
fn local_v4(trie: &str) -> BTreeSet<IpAddr> {
    let mut local = BTreeSet::new();
    let mut leaf: Option<IpAddr> = None;
    for line in trie.lines().map(str::trim) {
        if let Some(address) = line.strip_prefix("|-- ") {
            leaf = address.parse().ok();
        } else if line == "/32 host LOCAL" {
            local.extend(leaf);
        }
    }
    local
}

/// if_inet6: 32 hexadecimal digits, then the interface's.
fn v6_of_line(line: &str) -> Option<IpAddr> {
    let digits = line.split_whitespace().next().filter(|digits| digits.len() == 32)?;
    Some(Ipv6Addr::from(u128::from_str_radix(digits, 16).ok()?).into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::tree;

    const TRIE: &str = "Main:\n  +-- 0.0.0.0/0 3 0 5\n\
        |-- 10.0.0.0\n        /24 link UNICAST\n     |-- 10.0.0.1\n        /32 host LOCAL\n\
        |-- 10.0.0.255\n /32 link BROADCAST\n     |-- 127.0.0.1\n        /32 host LOCAL\n";
    const IF_INET6: &str = "fd000000000000000000000000000001 04 40 00 82     eth0\n\
        00000000000000000000000000000001 01 80 10 80       lo\n";
    const MEMBERS: &str = r#"{"nodename":"pve1","version":4,"cluster":{"name":"c","quorate":1},
        "nodelist":{"pve1":{"id":1,"online":1,"ip":"10.0.0.1"},"new":{"id":2,"online":0,"ip":"10.0.0.9"},
        "pve3":{"id":3,"ip":"10.0.0.3"},"off":{"id":4,"online":0}}}"#;
    const COROSYNC: &str = "nodelist {\n\
        node {\n name: pve2\n nodeid: 2\n ring0_addr: 10.0.0.2\n ring1_addr: fd00::2\n }\n\
        node {\n ring0_addr: pve3-ring\n name: pve3\n }\n\
        node {\n ring0_addr: 10.0.0.4\n }\n}\n\
        totem {\n  cluster_name: c\n  interface {\n    linknumber: 0\n  }\n}\n";
    const CEPH: &str = "[global]\n\tpublic_network = 10.2.0.0/24, fd00:2::/64\n\
        \tcluster network = 10.3.0.0/16\n\
        [client]\n\tkeyring = /etc/pve/priv/$cluster.$name.keyring\n\
        [mon.pve2]\n\tpublic_addr = 10.2.0.2\n\
        [mon.a]\n\thost = pve3.example.org # old\n\tmon addr = 10.2.0.3:6789\n\
        [mds.pve3]\n\tpublic addr = [v2:[fd00:2::3]:6800/0,v1:[fd00:2::3]:6801/0]\n\
        [osd.6]\n\thost = pve2\n\tpublic_addr = [v2:10.2.0.6:6800]\n\
        [osd.7]\n\thost = far\n\tpublic_addr = 10.2.0.99\n";
    const HOSTS: &str = "127.0.0.1 localhost\n127.0.1.1 pve2\n10.0.0.1 pve2\n10.0.0.3 pve2\n\
        10.1.0.3 pve3-ring # the ring\n10.4.0.2 pve2.example.org pve2\n10.4.0.5 printer\n";

    #[test]
    fn each_file_names_nodes_and_none_outweighs_an_earlier_one() {
        let (_directory, root) = tree(&[
            ("/proc/net/fib_trie", TRIE),
            ("/proc/net/if_inet6", IF_INET6),
            ("/etc/pve/nodes/pve1/x", ""),
            ("/etc/pve/nodes/pve2/x", ""),
            ("/etc/pve/nodes/pve3/x", ""),
            ("/etc/pve/.members", MEMBERS),
            ("/etc/pve/corosync.conf", COROSYNC),
            ("/etc/pve/ceph.conf", CEPH),
            ("/etc/hosts", HOSTS),
        ]);
        std::os::unix::fs::symlink("nodes/pve1", root.path("/etc/pve/local")).unwrap();
        let places = NodeAddresses::read(&root);
        for (address, node, why) in [
            ("10.0.0.1:0/7", Some("pve1"), "its own address, whatever the files say"),
            ("[fd00::1]:0/7", Some("pve1"), "its own address"),
            ("10.0.0.255:0/1", None, "a broadcast"),
            ("127.0.0.1:0/1", None, "the loopback"),
            ("127.0.1.1:0/1", None, "the loopback, in hosts"),
            ("10.0.0.9:0/1", Some("new"), "members"),
            ("10.0.0.3:0/1", Some("pve3"), "members, against hosts"),
            ("10.0.0.8:0/1", None, "nobody's"),
            ("10.0.0.2:0/1", Some("pve2"), "a ring"),
            ("[fd00::2]:0/1", Some("pve2"), "a second ring"),
            ("10.1.0.3:0/1", Some("pve3"), "a ring by its name"),
            ("10.0.0.4:0/1", None, "a ring of a node without a name"),
            ("10.2.0.2:0/1", Some("pve2"), "a monitor"),
            ("10.2.0.3:0/1", Some("pve3"), "a monitor with a host"),
            ("[fd00:2::3]:0/1", Some("pve3"), "a metadata server"),
            ("10.2.0.6:0/1", Some("pve2"), "an OSD"),
            ("10.2.0.99:0/1", None, "an OSD on no node of this cluster"),
            ("10.4.0.2:0/1", Some("pve2"), "hosts"),
            ("10.4.0.5:0/1", None, "a host that is no node"),
        ] {
            assert_eq!(places.node_of(address).as_deref(), node, "{address}: {why}");
        }
    }

    #[test]
    fn only_a_missing_list_of_ipv6_addresses_means_that_there_are_none() {
        let (_directory, root) = tree(&[("/proc/net/fib_trie", TRIE)]);
        assert_eq!(NodeAddresses::read(&root).is_on_interface("[fd00::1]:0/7"), Some(false));
        std::fs::create_dir(root.path("/proc/net/if_inet6")).unwrap();
        assert_eq!(NodeAddresses::read(&root).is_on_interface("[fd00::1]:0/7"), None);
    }

    #[test]
    fn without_any_file_nothing_is_known() {
        let (_directory, root) = tree::<&str>(&[]);
        let places = NodeAddresses::read(&root);
        assert_eq!(places.node_of("10.0.0.1:0/1"), None);
        assert_eq!(places.is_on_interface("10.0.0.1:0/1"), None);
        assert_eq!(places.is_on_interface("127.0.0.1:0/1"), Some(true));
        assert_eq!(places.own.failure().unwrap().errno, Some(2));
    }
}
