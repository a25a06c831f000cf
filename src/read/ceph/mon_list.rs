//! Turns a list of monitors into the addresses that a Ceph client dials.
//!
//! The list is parsed as Ceph does it (`MonMap::build_initial`, `resolve_addrs` in
//! `src/include/addr_parsing.c`; verified on 16.2.15): a list of only addresses is used as is.
//! Otherwise every entry goes to the resolver, and one that does not resolve invalidates the whole
//! list.

use crate::facts::ceph::mon_probe::Protocol;
use crate::facts::ceph::mon_reachability::{Host, MAX_MONITORS, ResolvedHost, addresses};
use crate::rbd::address::unbracketed;
use crate::read::ceph::mon_probe::PROBE_TIMEOUT;
use dns_lookup::{LookupErrorKind, lookup_host};
use std::collections::HashSet;
use std::net::SocketAddr;
use std::sync::mpsc::{Receiver, channel};
use std::thread;
use std::time::Instant;

/// The longest name that a resolver takes (RFC 1035).
const MAX_NAME_BYTES: usize = 255;

/// Returns the hosts in a value of `mon_host`. Resolving their names takes [`PROBE_TIMEOUT`] at
/// most.
pub fn resolve_monitors(mon_host: &str) -> Vec<Host> {
    resolve(monitors(mon_host))
}

/// Returns each address and port of these hosts, with the protocol that is expected there.
pub fn endpoints(hosts: &[Host]) -> Vec<(SocketAddr, Protocol)> {
    let mut endpoints = Vec::new();
    for host in hosts {
        let ResolvedHost::At(addresses) = &host.found else { continue };
        for address in addresses {
            for (port, protocol) in host.ports() {
                endpoints.push((SocketAddr::new(*address, port), protocol));
            }
        }
    }
    endpoints.dedup();
    endpoints.truncate(2 * MAX_MONITORS);
    endpoints
}

/// Parses a monitor list without resolving names.
fn monitors(text: &str) -> Vec<Host> {
    let names =
        || text.split([',', ';', ' ', '\t']).filter(|token| !token.is_empty()).map(name_entry);
    let mut all = addresses(text).unwrap_or_else(|| names().collect());
    all.truncate(MAX_MONITORS);
    all
}

/// Parses an entry as `resolve_addrs` does: a name or address, with an optional port after a single
/// colon or the closing bracket.
fn name_entry(token: &str) -> Host {
    let (host, port) = match token.split_once("]:") {
        Some((host, port)) => (host.trim_prefix('['), Some(port)),
        None => match token.split_once(':').filter(|(_, port)| !port.contains(':')) {
            Some((host, port)) => (host, Some(port)),
            None => (unbracketed(token), None),
        },
    };
    let port = port.and_then(|port| port.parse().ok());
    Host::new(host.chars().take(MAX_NAME_BYTES).collect(), port, Protocol::Any)
}

/// Asks the resolver for all names at once.
fn resolve(mut hosts: Vec<Host>) -> Vec<Host> {
    let ask =
        |host: &Host| matches!(host.found, ResolvedHost::NotNow(_)).then(|| ask_for(&host.name));
    let asked: Vec<_> = hosts.iter().map(ask).collect();
    let until = Instant::now() + PROBE_TIMEOUT;
    for (host, answer) in hosts.iter_mut().zip(asked) {
        let left = until.saturating_duration_since(Instant::now());
        if let Some(Ok(found)) = answer.map(|answer| answer.recv_timeout(left)) {
            host.found = found;
        }
    }
    hosts
}

/// Resolves a name on a thread that is abandoned if the resolver hangs. If the thread cannot be
/// spawned, nothing is sent and the name stays unresolved.
fn ask_for(name: &str) -> Receiver<ResolvedHost> {
    let (sender, receiver) = channel();
    let name = name.to_owned();
    let _ = thread::Builder::new()
        .name("resolver".to_owned())
        .spawn(move || sender.send(lookup(&name)));
    receiver
}

/// Resolves a name as Ceph's libraries do (`getaddrinfo(3)`). The standard library cannot tell an
/// unknown name from a resolver that does not answer.
fn lookup(name: &str) -> ResolvedHost {
    match lookup_host(name) {
        Ok(found) => {
            let mut seen = HashSet::new();
            ResolvedHost::At(found.filter(|address| seen.insert(*address)).collect())
        }
        Err(error) => {
            let kind = error.kind();
            let text = std::io::Error::from(error).to_string();
            let words =
                text.trim_start_matches("failed to lookup address information: ").to_owned();
            match kind {
                LookupErrorKind::NoName | LookupErrorKind::NoData => ResolvedHost::Unknown(words),
                _ => ResolvedHost::NotNow(words),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Neither name reaches a name server: the C library refuses an empty one by itself.
    #[test]
    fn a_name_is_resolved_or_refused_in_the_resolvers_words() {
        assert_eq!(lookup("127.0.0.2"), ResolvedHost::At(vec![[127, 0, 0, 2].into()]));
        assert_eq!(lookup(""), ResolvedHost::Unknown("Name or service not known".to_owned()));
    }

    fn shown(text: &str) -> Vec<String> {
        let shown = |host: &Host| {
            let port = host.port.map_or_default(|port| format!(" {port}"));
            format!("{}{port} {:?}", host.name, host.protocol)
        };
        monitors(text).iter().map(shown).collect()
    }

    #[test]
    fn a_list_of_addresses_is_taken_as_ceph_takes_it() {
        for (text, expected) in [
            ("10.0.0.1", "10.0.0.1 Any"),
            ("10.0.0.1:3300, 10.0.0.2;10.0.0.3", "10.0.0.1 3300 Any, 10.0.0.2 Any, 10.0.0.3 Any"),
            ("[v2:10.0.0.1:3300/0,v1:10.0.0.1:6789/0]", "10.0.0.1 3300 V2, 10.0.0.1 6789 V1"),
            ("[v2:10.0.0.1] v1:10.0.0.2", "10.0.0.1 V2, 10.0.0.2 V1"),
            ("[fd00::1]:6789,[fd00::2],fd00::3", "fd00::1 6789 Any, fd00::2 Any, fd00::3 Any"),
            ("[v2:[fd00::1]:3300,v1:[fd00::1]:6789]", "fd00::1 3300 V2, fd00::1 6789 V1"),
            ("", ""),
        ] {
            assert_eq!(shown(text).join(", "), expected, "{text}");
        }
    }

    /// `rbd` 16.2.15 says of the last: `server name not found: [v2 …`.
    #[test]
    fn one_name_in_a_list_makes_each_entry_a_name() {
        assert_eq!(shown("mon-a, 10.0.0.1:6789"), ["mon-a Any", "10.0.0.1 6789 Any"]);
        assert_eq!(shown("mon-a.example:3300"), ["mon-a.example 3300 Any"]);
        let expected = ["[v2:mon-a:3300 Any", "v1:mon-a:6789] Any"];
        assert_eq!(shown("[v2:mon-a:3300,v1:mon-a:6789]"), expected);
        assert_eq!(shown(&"a".repeat(1 << 20))[0].len(), MAX_NAME_BYTES + " Any".len());
        assert_eq!(shown(&"a,".repeat(1000)).len(), MAX_MONITORS);
    }

    #[test]
    fn a_port_says_which_protocol_is_asked() {
        for (text, expected) in [
            ("10.0.0.1", &[(3300, Protocol::V2), (6789, Protocol::V1)][..]),
            ("10.0.0.1:3300", &[(3300, Protocol::V2)]),
            ("10.0.0.1:6789", &[(6789, Protocol::V1)]),
            ("10.0.0.1:7000", &[(7000, Protocol::Any)]),
            ("[v1:10.0.0.1]", &[(6789, Protocol::V1)]),
            ("[v2:10.0.0.1:6789]", &[(6789, Protocol::V2)]),
        ] {
            assert_eq!(monitors(text)[0].ports(), expected, "{text}");
        }
    }
}
