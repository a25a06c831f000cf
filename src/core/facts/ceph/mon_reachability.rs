//! How far this node gets on its way to a storage's monitors, and how their addresses are written.

use crate::base::reading::Reading;
use crate::facts::ceph::mon_probe::{MonProbe, ProbeAnswer, Protocol};
use crate::rbd::address::unbracketed;
use serde::{Deserialize, Serialize};
use std::net::{IpAddr, SocketAddr};

/// How far this node gets when it tries to reach the monitors.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "MonitorPath"))]
pub struct MonReachability {
    /// The ceph.conf that Proxmox VE passes to `rbd` and QEMU, or Ceph's default file.
    pub conf: Reading<ConfFile>,
    /// Where the monitors are named; `None`: nowhere.
    pub named: Option<MonitorNames>,
    /// The monitors' hosts, in the order in which they are named.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hosts: Vec<Host>,
    /// The probe results for their addresses. Only probed if a connection got no answer.
    #[serde(rename = "knocks", default, skip_serializing_if = "Vec::is_empty")]
    pub probes: Vec<MonProbe>,
    /// The addresses from the monitors' own sections of ceph.conf that `mon_host` lacks, and at
    /// which a monitor answers. Only probed if a connection got no answer.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub moved_to: Vec<IpAddr>,
    /// This node's MTU, if packets of that size do not reach the first monitor but small ones do.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lost: Option<u32>,
    /// Ceph's `public_network`, where all monitors are in it and this node has no address there.
    /// Only read if a connection got no answer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network_without_us: Option<String>,
    /// Whether the cluster lets the user in without a key. Only queried if it has refused the user
    /// with one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub without_key: Option<bool>,
}

/// A ceph.conf that was read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ConfFile {
    /// The file's path, as Proxmox VE passes it.
    pub path: String,
    /// The first line that Ceph cannot parse, counting from 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub junk: Option<usize>,
    /// What is wrong with that line.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub why: Option<String>,
    /// The line that was most likely meant to name the monitors, and why Ceph does not read it so.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub near: Option<String>,
}

/// Where the monitors are named.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct MonitorNames {
    /// `monhost` of storage.cfg, or a line of a ceph.conf: `/etc/pve/ceph.conf, line 4`.
    pub by: String,
    /// The monitor list as written there.
    pub text: String,
}

/// A monitor's host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Host {
    /// Its address or name.
    pub name: String,
    /// Its port, where one is named.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// The protocol that is configured for it.
    pub protocol: Protocol,
    /// The result of resolving it.
    pub found: ResolvedHost,
}

/// The result of resolving a host's name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum ResolvedHost {
    /// The addresses that the name resolves to here.
    At(Vec<IpAddr>),
    /// The name does not exist. Holds the resolver's message.
    Unknown(String),
    /// The resolver did not answer.
    NotNow(String),
}

/// The maximum number of monitors to try.
pub const MAX_MONITORS: usize = 16;
/// Ports of a monitor (`CEPH_MON_PORT_LEGACY`, `CEPH_MON_PORT_IANA`).
pub const PORT_V1: u16 = 6789;
pub const PORT_V2: u16 = 3300;

impl MonReachability {
    /// Whether ceph.conf was read or certainly does not exist.
    pub fn is_read(&self) -> bool {
        self.conf.failure().is_none_or(|failure| failure.errno == Some(libc::ENOENT))
    }
}

/// The hosts in a list of nothing but addresses.
pub fn addresses(text: &str) -> Option<Vec<Host>> {
    let all: Option<Vec<_>> = entries(text).into_iter().map(address_entry).collect();
    Some(all?.into_iter().flatten().collect())
}

/// Returns an address in a bracketed group that an earlier entry may name too. Ceph skips a
/// repeated address that stands alone, but asserts that those of a group are new (`MonMap::add`).
pub fn repeated_address(text: &str) -> Option<String> {
    let mut earlier: Vec<Host> = Vec::new();
    for entry in entries(text).into_iter().filter_map(address_entry) {
        let is_repeated = |host: &&Host| {
            let same_port = |other: &Host| host.port.zip(other.port).is_none_or(|(a, b)| a == b);
            earlier.iter().any(|other| other.name == host.name && same_port(other))
        };
        if let Some(Host { name, port, .. }) =
            entry.iter().find(is_repeated).filter(|_| entry.len() > 1)
        {
            let address = name.parse().ok().zip(*port).map(|(ip, port)| SocketAddr::new(ip, port));
            return Some(address.map_or_else(|| name.clone(), |address| address.to_string()));
        }
        earlier.extend(entry);
    }
    None
}

/// Splits a list into entries. A bracketed group is one entry.
pub fn entries(text: &str) -> Vec<&str> {
    let mut depth = 0_usize;
    let separates = |c: char| {
        match c {
            '[' => depth += 1,
            ']' => depth = depth.saturating_sub(1),
            _ => {}
        }
        depth == 0 && (matches!(c, ',' | ';') || c.is_ascii_whitespace())
    };
    text.split(separates).filter(|entry| !entry.is_empty()).collect()
}

/// `10.0.0.1`, `[fd00::1]:6789`, `v2:10.0.0.1:3300/0`, or several of these in brackets.
fn address_entry(entry: &str) -> Option<Vec<Host>> {
    if let Some(one) = address(entry) {
        return Some(vec![one]);
    }
    let group = entry.strip_circumfix('[', ']')?;
    entries(group).into_iter().map(address).collect()
}

fn address(text: &str) -> Option<Host> {
    let (protocol, rest) = match text.split_at_checked(3) {
        Some(("v1:", rest)) => (Protocol::V1, rest),
        Some(("v2:", rest)) => (Protocol::V2, rest),
        _ => (Protocol::Any, text.trim_prefix("any:")),
    };
    let rest = rest.split('/').next().unwrap_or(rest);
    let bare = unbracketed(rest);
    let (host, port) = match (bare.parse::<IpAddr>(), rest.parse::<SocketAddr>()) {
        (Ok(host), _) => (host, None),
        (_, Ok(address)) => (address.ip(), Some(address.port()).filter(|port| *port != 0)),
        _ => return None,
    };
    Some(Host::new(host.to_string(), port, protocol))
}

/// Converts an address list to the format of `monhost` in Proxmox VE: ports only if non-default,
/// brackets only around IPv6. `None` if the list has anything but addresses.
pub fn as_pve_takes(text: &str) -> Option<String> {
    let mut hosts: Vec<String> = Vec::new();
    for Host { name: host, port, .. } in addresses(text)?.into_iter().take(MAX_MONITORS) {
        let host = match port.filter(|port| ![PORT_V1, PORT_V2].contains(port)) {
            Some(port) if host.contains(':') => format!("[{host}]:{port}"),
            Some(port) => format!("{host}:{port}"),
            None => host,
        };
        if !hosts.contains(&host) {
            hosts.push(host);
        }
    }
    (!hosts.is_empty()).then(|| hosts.join(","))
}

impl Host {
    pub fn new(name: String, port: Option<u16>, protocol: Protocol) -> Self {
        let found = match name.parse() {
            Ok(address) => ResolvedHost::At(vec![address]),
            Err(_) => ResolvedHost::NotNow("no answer yet".to_owned()),
        };
        Self { name, port, protocol, found }
    }

    /// The ports and protocols to try for this monitor (`MonMap::_add_ambiguous_addr`).
    pub fn ports(&self) -> Vec<(u16, Protocol)> {
        match (self.protocol, self.port) {
            (Protocol::Any, None) => vec![(PORT_V2, Protocol::V2), (PORT_V1, Protocol::V1)],
            (Protocol::Any, Some(PORT_V2)) | (Protocol::V2, None) => vec![(PORT_V2, Protocol::V2)],
            (Protocol::Any, Some(PORT_V1)) | (Protocol::V1, None) => vec![(PORT_V1, Protocol::V1)],
            (protocol, Some(port)) => vec![(port, protocol)],
        }
    }
}

/// Whether a monitor's port for msgr2 takes no connection, although its host answers in msgr1.
pub fn is_closed_beside_msgr1(probe: &MonProbe, all: &[MonProbe]) -> bool {
    let speaks_msgr1 = |other: &MonProbe| {
        other.address.ip() == probe.address.ip() && other.asked == Protocol::V1 && other.is_right()
    };
    probe.asked == Protocol::V2
        && matches!(probe.answer, ProbeAnswer::Failed(_))
        && all.iter().any(speaks_msgr1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_pve_takes_is_hosts_and_no_protocols() {
        let list = |text| as_pve_takes(text).unwrap_or_default();
        let expected = "10.0.0.1,10.0.0.2";
        assert_eq!(list("[v2:10.0.0.1:3300/0,v1:10.0.0.1:6789/0],[v2:10.0.0.2:3300/0]"), expected);
        let expected = "127.0.0.1:25980,127.0.0.1:25981";
        assert_eq!(list("[v2:127.0.0.1:25980,v1:127.0.0.1:25981]"), expected);
        assert_eq!(list("[v2:[fd00::1]:3300,v1:[fd00::1]:7000]"), "fd00::1,[fd00::1]:7000");
        assert_eq!((list("mon_a"), list("")), (String::new(), String::new()));
    }
}
