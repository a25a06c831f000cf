//! Reads the state of the OSDs from the OSD map, and probes which of them answer this node.

use crate::base::reading::{Failure, Reading};
use crate::facts::ceph::cluster::{Osds, SilentOsd, is_activating};
use crate::facts::ceph::mon_probe::Protocol;
use crate::read::ceph::ffi::Cluster;
use crate::read::ceph::mon_probe::{PROBE_TIMEOUT, probe_monitor};
use crate::read::ceph::monitors::{ask, count_groups_by_state};
use crate::sys::parallel;
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

/// The maximum number of OSDs to probe.
const MAX_PROBED_OSDS: usize = 32;

/// The maximum number of removed OSDs to name.
const MAX_REMOVED_OSDS: usize = 32;

/// `osd dump`.
#[derive(Deserialize)]
struct OsdMap {
    osds: Vec<MapOsd>,
    #[serde(default)]
    flags: String,
    /// One more than the highest number that an OSD has ever had.
    #[serde(default)]
    max_osd: u32,
    full_ratio: Option<f64>,
    #[serde(default)]
    crush_node_flags: BTreeMap<String, Vec<String>>,
    #[serde(default)]
    device_class_flags: BTreeMap<String, Vec<String>>,
}

#[derive(Deserialize)]
pub(super) struct MapOsd {
    pub osd: u32,
    up: u8,
    /// `exists`, `up`, `full`, `destroyed`, `noup`.
    #[serde(default)]
    state: Vec<String>,
    #[serde(default)]
    public_addrs: Addresses,
}

impl MapOsd {
    fn has_state(&self, wanted: &str) -> bool {
        self.state.iter().any(|state| state == wanted)
    }

    /// Returns the addresses at which clients reach the OSD, one for each protocol.
    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.public_addrs.addrvec.iter().filter_map(|one| one.addr.parse().ok()).collect()
    }
}

#[derive(Deserialize, Default)]
struct Addresses {
    #[serde(default)]
    addrvec: Vec<OsdAddress>,
}

#[derive(Deserialize)]
struct OsdAddress {
    addr: String,
}

/// The hosts of the OSDs, by the OSDs' numbers.
pub(super) struct OsdHosts(BTreeMap<u32, String>);

impl OsdHosts {
    /// Reads the OSDs' hosts. Empty if the user may not, so that OSDs are shown by id only.
    pub fn read(cluster: &Cluster) -> Self {
        Self::of(ask(cluster, "osd metadata"))
    }

    fn of(places: Result<Vec<OsdMetadata>, Failure>) -> Self {
        let hosts = places.into_iter().flatten();
        Self(hosts.filter_map(|place| Some((place.id, place.hostname?))).collect())
    }

    #[cfg(test)]
    pub fn none() -> Self {
        Self(BTreeMap::new())
    }

    /// `osd.0 on pve1`.
    pub fn name(&self, osd: u32) -> String {
        match self.0.get(&osd) {
            Some(host) => format!("osd.{osd} on {host}"),
            None => format!("osd.{osd}"),
        }
    }
}

/// `osd metadata`.
#[derive(Deserialize)]
struct OsdMetadata {
    id: u32,
    /// Missing until the OSD's first start.
    hostname: Option<String>,
}

/// Reads what the OSD map says, without probing any OSD.
pub fn read_osds(cluster: &Cluster) -> Reading<Osds> {
    let map = ask::<OsdMap>(cluster, "osd dump");
    map.map(|map| summarize_osds(&map, &OsdHosts::read(cluster))).into()
}

/// Reads the OSD map and probes the OSDs that are up.
pub fn probe_osds(cluster: &Cluster) -> Reading<Osds> {
    let map = ask::<OsdMap>(cluster, "osd dump");
    let hosts = OsdHosts::read(cluster);
    let modes = cluster.option("ms_client_mode").unwrap_or_default();
    let modes: Vec<&str> = modes.split([' ', ',']).filter(|mode| !mode.is_empty()).collect();
    let only_mode = if let [one] = modes[..] { Some(one.to_owned()) } else { None };
    let activating = count_groups_by_state(cluster).ok().map(|states| {
        states.iter().filter(|(state, _)| is_activating(state)).map(|(_, count)| count).sum()
    });
    let with_probes = |map: OsdMap| {
        let silent = probe_endpoints(endpoints_to_probe(&map, &hosts));
        Osds { silent, only_mode, activating, ..summarize_osds(&map, &hosts) }
    };
    map.map(with_probes).into()
}

fn summarize_osds(map: &OsdMap, hosts: &OsdHosts) -> Osds {
    let existing: Vec<&MapOsd> =
        map.osds.iter().filter(|osd| !osd.has_state("destroyed")).collect();
    let names = |is_meant: fn(&MapOsd) -> bool| {
        existing.iter().filter(|osd| is_meant(osd)).map(|osd| hosts.name(osd.osd)).collect()
    };
    let numbers: BTreeSet<u32> = existing.iter().map(|osd| osd.osd).collect();
    let removed = (0..map.max_osd).filter(|osd| !numbers.contains(osd));
    let groups = map.crush_node_flags.iter().chain(&map.device_class_flags);
    let groups = groups.filter(|(_, flags)| flags.iter().any(|flag| flag == "noup"));
    let single = existing.iter().filter(|osd| osd.has_state("noup"));
    let single = single.map(|osd| format!("osd.{}", osd.osd));
    Osds {
        all: existing.len(),
        down: names(|osd| osd.up != 1),
        removed: removed.take(MAX_REMOVED_OSDS).map(|osd| hosts.name(osd)).collect(),
        full: names(|osd| osd.has_state("full")),
        full_ratio: map.full_ratio.map(|ratio| (ratio * 10_000.0).round() as u32),
        noup: map.flags.split(',').any(|flag| flag == "noup"),
        noup_groups: single.chain(groups.map(|(name, _)| name.clone())).collect(),
        ..Osds::default()
    }
}

/// Returns the OSDs that are up; if they are many, one of each host first.
fn endpoints_to_probe(map: &OsdMap, hosts: &OsdHosts) -> Vec<(String, SocketAddr)> {
    let up = map.osds.iter().filter(|osd| osd.up == 1);
    let endpoints = up.filter_map(|osd| Some((hosts.name(osd.osd), *osd.addresses().first()?)));
    let mut seen = BTreeSet::new();
    let (first, rest): (Vec<_>, Vec<_>) =
        endpoints.partition(|(_, address)| seen.insert(address.ip()));
    first.into_iter().chain(rest).take(MAX_PROBED_OSDS).collect()
}

/// Probes an OSD. It is only silent if the probe says so.
pub(super) fn probe_osd(osd: String, address: SocketAddr) -> SilentOsd {
    SilentOsd { osd, probe: probe_monitor(address, Protocol::Any, PROBE_TIMEOUT) }
}

fn probe_endpoints(endpoints: Vec<(String, SocketAddr)>) -> Vec<SilentOsd> {
    let all = parallel::for_each(endpoints, usize::MAX, |(osd, address)| probe_osd(osd, address))
        .into_iter()
        .flatten();
    all.filter(|osd| !osd.probe.is_right()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{from_value, json};

    #[test]
    fn osds_are_told_with_their_hosts_and_one_of_each_host_is_probed_first() {
        let osd = |osd: u32, up: u8, host: u8| {
            let addr = format!("10.0.0.{host}:680{osd}");
            json!({ "osd": osd, "up": up, "public_addrs": { "addrvec": [{ "addr": addr }] } })
        };
        let map = json!({
            "flags": "noup,sortbitwise",
            "osds": [osd(0, 1, 1), osd(1, 1, 1), osd(2, 1, 2), osd(3, 0, 3), osd(4, 0, 4)],
        });
        let places = json!([{ "id": 0, "hostname": "pve1" }, { "id": 3, "hostname": "pve3" },
            { "id": 4 }]);
        let map: OsdMap = from_value(map).unwrap();
        let hosts = OsdHosts::of(Ok(from_value(places).unwrap()));
        let doors = endpoints_to_probe(&map, &hosts).into_iter();
        let doors = Vec::from_iter(doors.map(|(osd, address)| format!("{osd}, {address}")));
        let Osds { all, down, noup, .. } = summarize_osds(&map, &hosts);
        assert_eq!((all, noup), (5, true));
        assert_eq!(down, ["osd.3 on pve3", "osd.4"]);
        let first = ["osd.0 on pve1, 10.0.0.1:6800", "osd.2, 10.0.0.2:6802"];
        assert_eq!(doors, [&first[..], &["osd.1, 10.0.0.1:6801"]].concat());
    }

    #[test]
    fn osds_that_are_full_removed_or_kept_down_are_named() {
        let map = json!({
            "max_osd": 4, "full_ratio": 0.949_999_988,
            "crush_node_flags": { "pve2": ["noout"], "pve3": ["noup"] },
            "osds": [{ "osd": 0, "up": 1, "state": ["exists", "full", "up"] },
                { "osd": 1, "up": 0, "state": ["exists", "noup"] },
                { "osd": 2, "up": 0, "state": ["destroyed", "exists"] }],
        });
        let osds = summarize_osds(&from_value(map).unwrap(), &OsdHosts::none());
        assert_eq!((osds.all, osds.full_ratio, osds.noup), (2, Some(9500), false));
        assert_eq!([osds.full, osds.down], [["osd.0"], ["osd.1"]]);
        assert_eq!([osds.removed, osds.noup_groups], [["osd.2", "osd.3"], ["osd.1", "pve3"]]);
    }
}
