//! Distinguishes an unavailable cluster from a slow one within two seconds.
//!
//! A timeout cannot do that: authenticating and opening an image take dozens of round trips. But
//! every daemon sends its banner as soon as it accepts a connection, so a slow cluster shows signs
//! of life long before it serves an image.
//!
//! Monitors in an election also send their banner. The probe waits for them, and the two seconds
//! begin again when they answer. OSDs whose placement groups are peering send their banner too.
//! Such a cluster counts as slow, and can hold up the boot for up to `connect_timeout`.

use crate::facts::ceph::mon_probe::{ProbeAnswer, Protocol};
use crate::facts::ceph::mon_reachability::{Host, ResolvedHost};
use crate::facts::pve::connection::Connection;
use crate::rbd::spec::Spec;
use crate::read::ceph::ffi::Cluster;
use crate::read::ceph::header_placement::{PoolSize, map_object};
use crate::read::ceph::mon_probe::probe_monitor;
use crate::read::ceph::mon_reachability::monitor_hosts;
use crate::read::ceph::monitors::ask;
use crate::read::ceph::osds::MapOsd;
use crate::read::ceph::session::open_own;
use crate::sys::parallel::{AT_ONCE, beside, for_each};
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};
use std::{fmt, thread};

/// How long a cluster has to show signs of life.
const LIMIT: Duration = Duration::from_secs(2);
/// The minimum wait for an OSD's banner, even if the monitors have used up most of [`LIMIT`].
const LEAST_FOR_OSDS: Duration = Duration::from_millis(700);
/// The pause before a daemon that has refused the connection is tried again. It may be starting.
const RETRY: Duration = Duration::from_millis(200);
/// How many images of a pool are sampled to find the OSDs that it needs.
const SAMPLES: usize = 16;

/// Why a pool cannot serve images now.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Absence {
    /// Authentication has not succeeded, and too few monitors for a quorum sent a banner.
    NoMajority,
    /// Enough monitors sent a banner, but they did not answer a request within this time.
    MonitorsLate(Duration),
    /// `ceph osd pause`.
    Paused,
    /// A placement group has fewer OSDs than the pool's `min_size`.
    OsdsDown,
    /// These OSDs sent no banner, although they are still in an acting set. Writes wait for every
    /// OSD of a placement group.
    OsdsSilent(BTreeSet<u32>),
}

/// Returns the unavailable pools among those of `images`. A pool that could not be probed is not
/// included. Monitors that show signs of life get `patience` more time to answer.
pub fn find_absent_pools(
    connection: &Connection,
    images: &[Spec],
    patience: Duration,
) -> BTreeMap<String, Absence> {
    probe_pools(connection, images, patience).unwrap_or_default()
}

fn probe_pools(
    connection: &Connection,
    images: &[Spec],
    patience: Duration,
) -> Option<BTreeMap<String, Absence>> {
    let mut until = Instant::now() + LIMIT;
    let (sender, receiver) = channel();
    let own = connection.clone();
    let samples = sample(images);
    in_background(move || {
        // Ceph's own timeout must come after ours.
        let Ok(cluster) = open_own(&own, 2 * LIMIT + patience) else { return };
        let _ = sender.send(read_needs(&cluster, samples));
    })?;
    // A healthy cluster answers within this time, so its monitors need not be probed.
    let mut answer = receiver.recv_timeout(RETRY);
    if matches!(answer, Err(RecvTimeoutError::Timeout)) {
        let monitors = group_monitors(monitor_hosts(connection)).unwrap_or_default();
        let greetings = probe_until(monitors.values().flatten().flatten().copied(), until)?;
        answer = receiver.recv_timeout(until.saturating_duration_since(Instant::now()));
        if matches!(answer, Err(RecvTimeoutError::Timeout)) {
            if lacks_majority(&monitors, &greetings.try_iter().collect()) {
                return Some(all_absent(images, &Absence::NoMajority));
            }
            answer = receiver.recv_timeout(patience);
            if matches!(answer, Err(RecvTimeoutError::Timeout)) {
                return Some(all_absent(images, &Absence::MonitorsLate(LIMIT + patience)));
            }
            until = Instant::now() + LIMIT;
        }
    }
    let needs = answer.ok()??;
    let until = until.max(Instant::now() + LEAST_FOR_OSDS);
    let osds = || needs.values().flatten().flat_map(BTreeMap::values);
    let greetings = probe_until(osds().flatten().copied(), until)?;
    let mut greeted = BTreeSet::new();
    while !osds().all(|osd| has_greeted(osd, &greeted)) {
        match greetings.recv_timeout(until.saturating_duration_since(Instant::now())) {
            Ok(address) => greeted.insert(address),
            Err(_) => break,
        };
    }
    let absent = |(pool, need)| Some((pool, judge_pool(need, &greeted)?));
    Some(needs.into_iter().filter_map(absent).collect())
}

fn all_absent(images: &[Spec], absence: &Absence) -> BTreeMap<String, Absence> {
    images.iter().map(|image| (image.pool.clone(), absence.clone())).collect()
}

/// Starts a thread that is left behind if it hangs. Returns `None` if none can be started.
fn in_background(work: impl FnOnce() + Send + 'static) -> Option<()> {
    thread::Builder::new().name("ceph".to_owned()).spawn(work).ok().map(drop)
}

/// Probes all addresses in parallel, and reports each one that sends a Ceph banner.
fn probe_until(
    addresses: impl Iterator<Item = SocketAddr>,
    until: Instant,
) -> Option<Receiver<SocketAddr>> {
    let (sender, receiver) = channel();
    for address in addresses.collect::<BTreeSet<_>>() {
        let sender = sender.clone();
        in_background(move || {
            while let Some(left) = until.checked_duration_since(Instant::now()) {
                if let ProbeAnswer::Ceph(_) = probe_monitor(address, Protocol::Any, left).answer {
                    let _ = sender.send(address);
                    return;
                }
                thread::sleep(RETRY);
            }
        })?;
    }
    Some(receiver)
}

/// The addresses of one daemon.
type DaemonAddresses = Vec<SocketAddr>;

fn has_greeted(daemon: &DaemonAddresses, greeted: &BTreeSet<SocketAddr>) -> bool {
    daemon.iter().any(|address| greeted.contains(address))
}

/// The monitors that are named with `v1:`, and the others. A list may name each monitor once for
/// each protocol, and only one of the protocols needs to get through.
type MonitorGroups = BTreeMap<bool, BTreeSet<DaemonAddresses>>;

/// Returns `None` if a name does not resolve, because the monitors cannot be counted then.
fn group_monitors(hosts: Vec<Host>) -> Option<MonitorGroups> {
    let mut groups = MonitorGroups::new();
    for host in hosts {
        let ResolvedHost::At(ips) = &host.found else { return None };
        let addresses = |ip| host.ports().into_iter().map(move |(port, _)| (ip, port).into());
        let monitors = ips.iter().map(|ip| addresses(*ip).collect());
        groups.entry(host.protocol == Protocol::V1).or_default().extend(monitors);
    }
    Some(groups)
}

fn lacks_majority(groups: &MonitorGroups, greeted: &BTreeSet<SocketAddr>) -> bool {
    let has_majority = |monitors: &BTreeSet<DaemonAddresses>| {
        2 * monitors.iter().filter(|monitor| has_greeted(monitor, greeted)).count() > monitors.len()
    };
    !groups.is_empty() && !groups.values().any(has_majority)
}

/// The OSDs that a pool needs, or why the OSD map alone shows that it is unavailable.
type PoolNeed = Result<BTreeMap<u32, DaemonAddresses>, Absence>;

/// `osd dump`.
#[derive(Deserialize)]
struct ServiceMap {
    #[serde(default)]
    flags: String,
    pools: Vec<PoolSize>,
    osds: Vec<MapOsd>,
}

fn sample(images: &[Spec]) -> Vec<Spec> {
    let mut pools: BTreeMap<&str, Vec<Spec>> = BTreeMap::new();
    for image in images {
        pools.entry(&image.pool).or_default().push(image.clone());
    }
    pools.into_values().flat_map(|images| images.into_iter().take(SAMPLES)).collect()
}

/// Asks the monitors which OSDs hold the first object that a client reads of each image.
fn read_needs(cluster: &Cluster, images: Vec<Spec>) -> Option<BTreeMap<String, PoolNeed>> {
    let place = |image: Spec| {
        let mapping = map_object(cluster, &image, &format!("rbd_id.{}", image.image)).ok()?;
        Some((image.pool, Vec::from_iter(mapping.osds())))
    };
    let (map, placed) =
        beside(|| ask::<ServiceMap>(cluster, "osd dump"), || for_each(images, AT_ONCE, place));
    let map = map.ok()?.ok()?;
    let mut pools: BTreeMap<String, Vec<Vec<u32>>> = BTreeMap::new();
    for (pool, acting) in placed.into_iter().flatten().flatten() {
        pools.entry(pool).or_default().push(acting);
    }
    Some(pools.iter().map(|(pool, groups)| (pool.clone(), map.need_of(pool, groups))).collect())
}

impl ServiceMap {
    /// `groups` holds the acting sets of some of the pool's placement groups. One inactive group
    /// makes the pool unavailable, because every image is spread over all groups.
    fn need_of(&self, pool: &str, groups: &[Vec<u32>]) -> PoolNeed {
        if self.flags.split(',').any(|flag| flag == "pauserd") {
            return Err(Absence::Paused);
        }
        let pool = self.pools.iter().find(|one| one.pool_name == pool);
        let min_size = pool.map_or(0, |pool| pool.min_size);
        if groups.iter().any(|acting| acting.len() < min_size) {
            return Err(Absence::OsdsDown);
        }
        let needed = self.osds.iter().filter(|osd| groups.iter().flatten().any(|n| *n == osd.osd));
        let needed = needed.map(|osd| (osd.osd, osd.addresses()));
        Ok(needed.filter(|(_, addresses)| !addresses.is_empty()).collect())
    }
}

fn judge_pool(need: PoolNeed, greeted: &BTreeSet<SocketAddr>) -> Option<Absence> {
    let osds = match need {
        Ok(osds) => osds,
        Err(absence) => return Some(absence),
    };
    let silent = osds.iter().filter(|(_, addresses)| !has_greeted(addresses, greeted));
    let silent: BTreeSet<u32> = silent.map(|(osd, _)| *osd).collect();
    (!silent.is_empty()).then_some(Absence::OsdsSilent(silent))
}

impl fmt::Display for Absence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seconds = LIMIT.as_secs();
        match self {
            Self::NoMajority => {
                write!(f, "too few monitors for a quorum answered within {seconds} s")
            }
            Self::MonitorsLate(waited) => {
                write!(f, "the monitors did not answer within {} s", waited.as_secs())
            }
            Self::Paused => f.write_str("the cluster is paused"),
            Self::OsdsDown => f.write_str("too few of the pool's OSDs are up"),
            Self::OsdsSilent(osds) => {
                let names: Vec<String> = osds.iter().map(|osd| format!("osd.{osd}")).collect();
                write!(f, "{} did not answer within {seconds} s", names.join(", "))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{from_value, json};

    fn addresses(list: &str) -> BTreeSet<SocketAddr> {
        list.split_whitespace().map(|address| address.parse().unwrap()).collect()
    }

    #[test]
    fn each_monitor_counts_once_for_the_majority() {
        let three = "127.0.0.1,127.0.0.2,127.0.0.3";
        let both = "[v2:127.0.0.1:1,v1:127.0.0.1:2],[v2:127.0.0.1:3,v1:127.0.0.1:4],\
            [v2:127.0.0.1:5,v1:127.0.0.1:6]";
        for (list, greeted, is_away) in [
            (three, "", true),
            (three, "127.0.0.1:3300 127.0.0.1:6789", true),
            (three, "127.0.0.1:3300 127.0.0.3:6789", false),
            ("127.0.0.1,127.0.0.2", "127.0.0.1:3300", true),
            ("127.0.0.1", "127.0.0.1:6789", false),
            (both, "127.0.0.1:1 127.0.0.1:2", true),
            (both, "127.0.0.1:1 127.0.0.1:3", false),
            (both, "127.0.0.1:2 127.0.0.1:6", false),
            // Ceph finds the monitors in DNS then.
            ("", "", false),
        ] {
            let connection = Connection {
                conf: Some("/nonexistent/ceph.conf".to_owned()),
                mon_host: Some(list.to_owned()),
                user: "admin".to_owned(),
                keyring: None,
                ..Connection::default()
            };
            let groups = group_monitors(monitor_hosts(&connection)).unwrap();
            assert_eq!(lacks_majority(&groups, &addresses(greeted)), is_away, "{list}: {greeted}");
        }
    }

    #[test]
    fn monitors_are_not_counted_while_a_name_does_not_resolve() {
        let host =
            |found| Host { name: "a".to_owned(), port: None, protocol: Protocol::Any, found };
        let found =
            [ResolvedHost::At(vec![[127, 0, 0, 1].into()]), ResolvedHost::NotNow("".into())];
        assert_eq!(group_monitors(found.map(host).into()), None);
    }

    #[test]
    fn a_pool_is_away_only_for_osds_that_it_needs() {
        let osd = |osd: u32| {
            let addrvec = [1, 2].map(|port| json!({ "addr": format!("127.0.0.{osd}:{port}") }));
            json!({ "osd": osd, "up": 1, "public_addrs": { "addrvec": addrvec } })
        };
        let pool = json!({ "pool_name": "vms", "size": 3, "min_size": 2, "crush_rule": 0 });
        let osds = [1, 2, 3, 4].map(osd);
        let greeted = addresses("127.0.0.1:1 127.0.0.2:2 127.0.0.3:1");
        for (flags, groups, expected) in [
            ("noout", vec![vec![1, 2, 3], vec![2, 1]], None),
            ("", vec![vec![1, 2, 3], vec![1]], Some(Absence::OsdsDown)),
            ("", vec![vec![2]], Some(Absence::OsdsDown)),
            ("", vec![vec![1, 2, 4]], Some(Absence::OsdsSilent([4].into()))),
            ("pauserd,pausewr", vec![vec![1, 2, 3]], Some(Absence::Paused)),
        ] {
            let map = json!({ "flags": flags, "pools": [pool], "osds": osds });
            let need = from_value::<ServiceMap>(map).unwrap().need_of("vms", &groups);
            assert_eq!(judge_pool(need, &greeted), expected, "{flags} {groups:?}");
        }
    }
}
