//! Probes which OSDs answer this node. Used when the monitors answer but an image is slow to open.

use crate::base::reading::{Failure, Reading};
use crate::facts::ceph::cluster::{Osds, SilentOsd};
use crate::facts::ceph::mon_probe::Protocol;
use crate::read::ceph::ffi::Cluster;
use crate::read::ceph::mon_probe::probe_monitor;
use crate::read::ceph::mon_reachability::PROBE_TIMEOUT;
use crate::read::ceph::monitors::{ask, count_activating_groups};
use crate::sys::parallel;
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

/// The maximum number of OSDs to probe.
const MAX_PROBED_OSDS: usize = 32;

/// `osd dump`.
#[derive(Deserialize)]
struct OsdMap {
    osds: Vec<MapOsd>,
    #[serde(default)]
    flags: String,
}

#[derive(Deserialize)]
pub(super) struct MapOsd {
    pub osd: u32,
    up: u8,
    #[serde(default)]
    public_addrs: Addresses,
}

impl MapOsd {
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

/// Reads the OSD map and probes the OSDs that are up; if they are many, one of each host first.
pub fn probe_osds(cluster: &Cluster) -> Reading<Osds> {
    let map = ask::<OsdMap>(cluster, "osd dump");
    let hosts = OsdHosts::read(cluster);
    let modes = cluster.option("ms_client_mode").unwrap_or_default();
    let modes: Vec<&str> = modes.split([' ', ',']).filter(|mode| !mode.is_empty()).collect();
    let only_mode = if let [one] = modes[..] { Some(one.to_owned()) } else { None };
    let activating = count_activating_groups(cluster).ok();
    map.map(|map| Osds { only_mode, activating, ..summarize_osds(map, &hosts, knock_at) }).into()
}

fn summarize_osds(
    map: OsdMap,
    hosts: &OsdHosts,
    knock_at: impl FnOnce(Vec<(String, SocketAddr)>) -> Vec<SilentOsd>,
) -> Osds {
    let name = |osd: &MapOsd| hosts.name(osd.osd);
    let (up, down): (Vec<&MapOsd>, Vec<&MapOsd>) = map.osds.iter().partition(|osd| osd.up == 1);
    let mut seen = BTreeSet::new();
    let endpoints = up.into_iter().filter_map(|osd| Some((name(osd), *osd.addresses().first()?)));
    let (first, rest): (Vec<_>, Vec<_>) =
        endpoints.partition(|(_, address)| seen.insert(address.ip()));
    let silent = knock_at(first.into_iter().chain(rest).take(MAX_PROBED_OSDS).collect());
    let noup = map.flags.split(',').any(|flag| flag == "noup");
    let down = down.into_iter().map(name).collect();
    Osds { all: map.osds.len(), down, silent, noup, only_mode: None, activating: None }
}

/// Probes an OSD. It is only silent if the probe says so.
pub(super) fn knock(osd: String, address: SocketAddr) -> SilentOsd {
    SilentOsd { osd, knock: probe_monitor(address, Protocol::Any, PROBE_TIMEOUT) }
}

fn knock_at(endpoints: Vec<(String, SocketAddr)>) -> Vec<SilentOsd> {
    let all = parallel::for_each(endpoints, usize::MAX, |(osd, address)| knock(osd, address))
        .into_iter()
        .flatten();
    all.filter(|osd| !osd.knock.is_right()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{from_value, json};

    #[test]
    fn osds_are_told_with_their_hosts_and_one_of_each_host_is_knocked_at_first() {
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
        let mut doors = Vec::new();
        let knock_at = |all: Vec<(String, SocketAddr)>| {
            doors = all.into_iter().map(|(osd, address)| format!("{osd}, {address}")).collect();
            Vec::new()
        };
        let Osds { all, down, noup, .. } = summarize_osds(
            from_value(map).unwrap(),
            &OsdHosts::of(Ok(from_value(places).unwrap())),
            knock_at,
        );
        assert_eq!((all, noup), (5, true));
        assert_eq!(down, ["osd.3 on pve3", "osd.4"]);
        let first = ["osd.0 on pve1, 10.0.0.1:6800", "osd.2, 10.0.0.2:6802"];
        assert_eq!(doors, [&first[..], &["osd.1, 10.0.0.1:6801"]].concat());
    }
}
