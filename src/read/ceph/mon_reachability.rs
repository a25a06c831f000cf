//! Checks step by step whether this node can reach a storage's monitors: ceph.conf, `mon_host`,
//! name resolution, and what answers at each address.
//!
//! Runs only if a connection failed or is slow.

use crate::base::reading::{Failure, Origin, Reading};
use crate::facts::ceph::cluster::{NO_ANSWER, REFUSED};
use crate::facts::ceph::conf::{
    DEFAULT_CONF, effective_setting, first_junk, first_refused, first_without_section, nearly_set,
    settings,
};
use crate::facts::ceph::mon_probe::{MonProbe, Protocol};
use crate::facts::ceph::mon_reachability::{
    ConfFile, Host, MonReachability, MonitorNames, PORT_V1, PORT_V2, ResolvedHost, addresses,
    is_closed_beside_msgr1,
};
use crate::facts::pve::connection::Connection;
use crate::rbd::address::in_range;
use crate::read::ceph::mon_list::{endpoints, resolve_monitors};
use crate::read::ceph::mon_probe::{PROBE_TIMEOUT, probe_monitor};
use crate::read::ceph::path_mtu::find_dropped_packet_size;
use crate::read::ceph::session::open_own;
use crate::read::node_addresses::own_addresses;
use crate::sys::limited_read::read_config;
use crate::sys::parallel;
use crate::sys::root::Root;
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

/// The time for all three steps, plus the rest of the handshake.
const PROBE_BUDGET: Duration = PROBE_TIMEOUT.saturating_mul(4);

/// Runs `read`, which takes up to `limit`, and checks the monitors' reachability if it `failed`. If
/// `limit` is long enough, an unresponsive cluster is probed before it expires. Otherwise the probe
/// runs afterwards and adds [`PROBE_BUDGET`].
pub fn beside<T>(
    connection: &Connection,
    limit: Duration,
    read: impl FnOnce() -> T,
    failed: impl FnOnce(&T) -> Option<&Failure>,
) -> (T, Option<MonReachability>) {
    let (done, late) = channel::<()>();
    let wait = limit.saturating_sub(PROBE_BUDGET);
    let probe = move || match late.recv_timeout(wait) {
        Err(RecvTimeoutError::Timeout) if wait >= PROBE_BUDGET => Some(find_path(connection, true)),
        Ok(()) | Err(_) => None,
    };
    let read = || {
        let result = read();
        drop(done);
        result
    };
    let (probed, result) = parallel::beside(probe, read);
    let probed = probed.ok().flatten();
    let reachability = failed(&result).and_then(|failure| match failure.origin {
        Origin::Outside | Origin::Conf => {
            let silent = failure.is_one_of(&NO_ANSWER);
            let mut reachability = probed.unwrap_or_else(|| find_path(connection, silent));
            let refused = failure.is_one_of(&REFUSED);
            // The one monitor that answers may be another cluster's.
            if refused && reachability.hosts.len() > 1 && reachability.probes.is_empty() {
                reachability = find_path(connection, true);
            }
            Some(MonReachability {
                without_key: if refused { without_key(connection) } else { None },
                ..reachability
            })
        }
        Origin::Late => Some(probed.unwrap_or_else(|| find_path(connection, true))),
        // The failure occurred before the monitors were involved.
        Origin::Own | Origin::Library | Origin::Keyring => None,
    });
    (result, reachability)
}

/// Checks the monitors' reachability; with `should_probe` it also probes their addresses. Takes up
/// to [`PROBE_BUDGET`], or longer if `ip` or `ping` hang: see [`find_dropped_packet_size`].
fn find_path(connection: &Connection, should_probe: bool) -> MonReachability {
    let path = connection.conf.clone().unwrap_or_else(|| DEFAULT_CONF.to_owned());
    let text = read_config(&path);
    let words = String::from_utf8_lossy(text.as_deref().unwrap_or_default()).into_owned();
    let named = named(connection, &path, &words);
    let conf = match text {
        Ok(text) => Reading::Known(conf_file(path, &text)),
        Err(error) => Reading::Unknown(Failure::path("read", path, &error)),
    };
    let hosts = named.as_ref().map_or_default(|named| resolve_monitors(&named.text));
    let (moved_to, (probes, lost)) = match should_probe {
        true => parallel::beside(|| moved_to(&words, &hosts), || probe_hosts(&hosts)),
        false => (Ok(Vec::new()), (Vec::new(), None)),
    };
    MonReachability {
        network_without_us: should_probe.then(|| network_without_us(&words, &hosts)).flatten(),
        moved_to: moved_to.unwrap_or_default(),
        without_key: None,
        conf,
        named,
        hosts,
        probes,
        lost,
    }
}

/// Returns the addresses that only the monitors' own sections of ceph.conf have, and at which a
/// monitor answers. Clients do not read those sections.
fn moved_to(conf: &str, hosts: &[Host]) -> Vec<IpAddr> {
    let named = endpoints(hosts);
    let lines = ["public_addr", "mon_addr"].into_iter().flat_map(|option| settings(conf, option));
    let of_monitors = lines.filter(|line| line.section.starts_with("mon."));
    let hosts: Vec<Host> =
        of_monitors.filter_map(|line| addresses(&line.value)).flatten().collect();
    let mut others = endpoints(&hosts);
    others.retain(|(other, _)| named.iter().all(|(address, _)| address.ip() != other.ip()));
    let probe = |(address, asked)| probe_monitor(address, asked, PROBE_TIMEOUT);
    let probes = parallel::for_each(others, usize::MAX, probe).into_iter().flatten();
    let answering = probes.filter(MonProbe::is_right).map(|probe| probe.address.ip());
    BTreeSet::from_iter(answering).into_iter().collect()
}

/// Looks for the mistakes in a ceph.conf. Not every release of Ceph rejects the line that it names.
pub(super) fn conf_file(path: String, text: &[u8]) -> ConfFile {
    let words = String::from_utf8_lossy(text);
    let (junk, why) = first_junk(text)
        .or_else(|| first_without_section(&words))
        .or_else(|| first_refused(&words))
        .unzip();
    ConfFile { path, junk, why, near: nearly_set(&words, "mon_host") }
}

/// Returns the hosts of a storage's monitors. Resolving their names takes [`PROBE_TIMEOUT`] at
/// most.
pub(super) fn monitor_hosts(connection: &Connection) -> Vec<Host> {
    find_path(connection, false).hosts
}

/// Returns the addresses of a storage's monitors, as far as their names can be resolved.
pub fn monitor_addresses(connection: &Connection) -> BTreeSet<IpAddr> {
    resolved_addresses(&monitor_hosts(connection)).collect()
}

fn resolved_addresses(hosts: &[Host]) -> impl Iterator<Item = IpAddr> {
    let addresses = hosts.iter().filter_map(|host| match &host.found {
        ResolvedHost::At(addresses) => Some(addresses),
        ResolvedHost::Unknown(_) | ResolvedHost::NotNow(_) => None,
    });
    addresses.flatten().copied()
}

/// The monitors' network, if this node has no address in it. Clients behind a router need none.
fn network_without_us(conf: &str, hosts: &[Host]) -> Option<String> {
    let networks = settings(conf, "public_network");
    let networks = &networks.iter().rfind(|setting| setting.section == "global")?.value;
    let monitors: Vec<IpAddr> = resolved_addresses(hosts).collect();
    let own = own_addresses(&Root::new("/")).ok()?;
    is_without_us(networks, &monitors, &own).then(|| networks.clone())
}

fn is_without_us(networks: &str, monitors: &[IpAddr], own: &BTreeSet<IpAddr>) -> bool {
    let networks = networks.split([',', ' ']).filter(|network| !network.is_empty());
    let networks: Vec<&str> = networks.collect();
    let is_in = |address: &IpAddr| {
        let address = SocketAddr::new(*address, 0);
        networks.iter().any(|network| in_range(&format!("{address}/0"), network))
    };
    !monitors.is_empty() && monitors.iter().all(is_in) && !own.iter().any(is_in)
}

/// Whether the cluster lets the user in without a key. A cluster with cephx switched off refuses a
/// client that offers one.
fn without_key(connection: &Connection) -> Option<bool> {
    if connection.is_of_qemu || !connection.offers_key() {
        return None;
    }
    let keyless = Connection { keyring: None, conf_authentication: None, ..connection.clone() };
    match open_own(&keyless, PROBE_BUDGET) {
        Ok(_) => Some(true),
        Err(failure) => failure.is_one_of(&REFUSED).then_some(false),
    }
}

/// Finds the monitor list. `-m` takes precedence over any file.
fn named(connection: &Connection, path: &str, text: &str) -> Option<MonitorNames> {
    if let Some(text) = &connection.mon_host {
        return Some(MonitorNames { by: "monhost in storage.cfg".to_owned(), text: text.clone() });
    }
    let all = settings(text, "mon_host");
    let setting = effective_setting(&all, &connection.user)?;
    let by = format!("{path}, line {}", setting.line);
    (!setting.value.trim().is_empty()).then(|| MonitorNames { by, text: setting.value.clone() })
}

/// Probes all addresses in parallel, while testing whether MTU-sized packets reach the first.
fn probe_hosts(hosts: &[Host]) -> (Vec<MonProbe>, Option<u32>) {
    let mut endpoints = endpoints(hosts);
    // A client that has reached a monitor by msgr1 changes to msgr2 if the monitor offers that.
    let of_v1 = endpoints.iter().filter(|(address, _)| address.port() == PORT_V1);
    let unnamed = of_v1.map(|(address, _)| (SocketAddr::new(address.ip(), PORT_V2), Protocol::V2));
    let unnamed: Vec<_> = unnamed.filter(|endpoint| !endpoints.contains(endpoint)).collect();
    endpoints.extend(&unnamed);
    let first = endpoints.first().map(|(address, _)| address.ip());
    let probe = |(address, asked)| probe_monitor(address, asked, PROBE_TIMEOUT);
    let large = move || find_dropped_packet_size(first?);
    let (lost, probes) =
        parallel::beside(large, || parallel::for_each(endpoints, usize::MAX, probe));
    let is_named = |probe: &MonProbe| !unnamed.contains(&(probe.address, probe.asked));
    let (mut probes, unnamed): (Vec<_>, Vec<_>) = probes.into_iter().flatten().partition(is_named);
    let closed: Vec<MonProbe> =
        unnamed.into_iter().filter(|probe| is_closed_beside_msgr1(probe, &probes)).collect();
    probes.extend(closed);
    (probes, lost.ok().flatten())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_outside_the_monitors_network_is_told_apart_from_a_routed_one() {
        let addresses = |all: &[&str]| -> Vec<IpAddr> {
            all.iter().map(|address| address.parse().unwrap()).collect()
        };
        for (networks, monitors, own, expected) in [
            ("10.77.0.0/24", &["10.77.0.1", "10.77.0.2"][..], &["192.168.1.2"][..], true),
            ("10.77.0.1/24", &["10.77.0.1"], &["10.77.0.9"], false),
            ("10.77.0.0/24, fd00::/64", &["fd00::1"], &["fd00::2"], false),
            ("10.77.0.0/24, fd00::/64", &["fd00::1"], &["fd01::2"], true),
            // The monitors are elsewhere, so the line says nothing of the way to them.
            ("10.77.0.0/24", &["10.78.0.1"], &["192.168.1.2"], false),
            ("10.77.0.0/24", &[], &["192.168.1.2"], false),
            ("", &["10.77.0.1"], &["192.168.1.2"], false),
        ] {
            let own = addresses(own).into_iter().collect();
            let found = is_without_us(networks, &addresses(monitors), &own);
            assert_eq!(found, expected, "{networks} {monitors:?} {own:?}");
        }
    }
}
