//! What answered at the address of a monitor or an OSD, before any authentication.

use crate::base::reading::Failure;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};

/// A Ceph messenger protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Protocol {
    /// Either protocol.
    Any,
    /// msgr1, at port 6789.
    V1,
    /// msgr2, at port 3300.
    V2,
}

/// The result of a TCP probe of a daemon's address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "Knock"))]
pub struct MonProbe {
    /// `10.0.0.1:3300`.
    pub address: SocketAddr,
    /// The protocol expected at this address.
    pub asked: Protocol,
    /// What answered.
    pub answer: ProbeAnswer,
    /// The daemon's own address, if it differs from the probed one. Only msgr1 reports it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub goes_by: Option<SocketAddr>,
    /// This node's address as the daemon sees it, if it differs from the local one. Only msgr2
    /// reports it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seen_as: Option<SocketAddr>,
}

/// What answers at an address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum ProbeAnswer {
    /// A Ceph daemon that speaks this protocol.
    Ceph(Protocol),
    /// Something other than Ceph.
    Other,
    /// The connection was accepted, but nothing was received.
    Silence,
    /// Connecting failed.
    Failed(Failure),
}

impl MonProbe {
    /// Whether a Ceph daemon answered in the expected protocol.
    pub fn is_right(&self) -> bool {
        matches!(self.answer,
            ProbeAnswer::Ceph(spoken) if self.asked == Protocol::Any || spoken == self.asked)
    }
}

/// Returns one probe for each monitor, in a protocol in which one of them has greeted. A monitor
/// need not speak both. Returns `None` if no monitor has greeted.
pub fn one_per_monitor(probes: &[MonProbe]) -> Option<Vec<&MonProbe>> {
    let protocol = probes.iter().find(|probe| probe.is_right())?.asked;
    Some(probes.iter().filter(|probe| probe.asked == protocol).collect())
}

/// Returns the monitors that have greeted as a value for `mon_host`, if they are a majority and
/// another address has not. A minority may belong to another cluster.
pub fn remaining_majority(probes: &[MonProbe]) -> Option<String> {
    if probes.iter().all(MonProbe::is_right) {
        return None;
    }
    let monitors = one_per_monitor(probes)?;
    let mut remaining = Vec::new();
    for monitor in monitors.iter().filter(|monitor| monitor.is_right()) {
        let prefix = if monitor.answer == ProbeAnswer::Ceph(Protocol::V1) { "v1" } else { "v2" };
        remaining.push(format!("{prefix}:{}", monitor.address));
    }
    if 2 * remaining.len() > monitors.len() { Some(remaining.join(",")) } else { None }
}

pub fn failure(address: SocketAddr, error: &std::io::Error) -> Failure {
    let what = format!("connect to {address}");
    // The standard library's own time limit has no errno.
    match error.raw_os_error() {
        None if error.kind() == ErrorKind::TimedOut => Failure::errno(what, libc::ETIMEDOUT),
        _ => Failure::io(what, error),
    }
}

/// `CEPH_BANNER` and `CEPH_BANNER_V2_PREFIX`.
pub fn spoken(banner: &[u8]) -> ProbeAnswer {
    match banner {
        b"" => ProbeAnswer::Silence,
        b"ceph v2\n" => ProbeAnswer::Ceph(Protocol::V2),
        bytes if bytes.starts_with(b"ceph v0") => ProbeAnswer::Ceph(Protocol::V1),
        _ => ProbeAnswer::Other,
    }
}

impl fmt::Display for Protocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Any => "msgr1 or msgr2",
            Self::V1 => "msgr1 (v1)",
            Self::V2 => "msgr2 (v2)",
        })
    }
}

impl fmt::Display for MonProbe {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { address, asked, answer, goes_by, seen_as } = self;
        if let ProbeAnswer::Ceph(_) = answer
            && let Some(own) = goes_by
        {
            return write!(f, "{address} leads to a Ceph daemon whose own address is {own}");
        }
        match answer {
            ProbeAnswer::Ceph(spoken) if !self.is_right() => {
                write!(f, "{address} speaks {spoken}, but the configuration asks for {asked}")
            }
            ProbeAnswer::Ceph(spoken) => {
                write!(f, "{address} accepts the connection and speaks {spoken}")?;
                let Some(other) = seen_as else { return Ok(()) };
                write!(f, "; it sees this node as {other}, so something in between ")?;
                f.write_str("relays the connection")
            }
            ProbeAnswer::Other => {
                write!(f, "{address} is not a port of Ceph: something else listens there")
            }
            ProbeAnswer::Silence => {
                write!(f, "{address} accepts the connection, but sends nothing")
            }
            ProbeAnswer::Failed(failure) => match failure.errno {
                Some(errno) => write!(f, "{address}: error {errno} ({})", failure.message),
                None => write!(f, "{address}: {}", failure.message),
            },
        }
    }
}

/// Bytes of the IP and ICMP headers of a ping.
pub fn packet_header_size(host: IpAddr) -> u32 {
    if host.is_ipv4() { 28 } else { 48 }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each monitor is given by whether its ports for msgr2 and msgr1 greet.
    fn remaining(monitors: &[[bool; 2]]) -> Option<String> {
        let mut probes = Vec::new();
        for (host, &[v2, v1]) in (1..).zip(monitors) {
            for (port, asked, greets) in [(3300, Protocol::V2, v2), (6789, Protocol::V1, v1)] {
                let address = SocketAddr::from(([127, 0, 0, host], port));
                let answer = if greets { ProbeAnswer::Ceph(asked) } else { ProbeAnswer::Silence };
                probes.push(MonProbe { address, asked, answer, goes_by: None, seen_as: None });
            }
        }
        remaining_majority(&probes)
    }

    #[test]
    fn only_a_majority_beside_a_missing_address_remains() {
        let (up, down) = ([true; 2], [false; 2]);
        assert_eq!(remaining(&[down, up, up]).unwrap(), "v2:127.0.0.2:3300,v2:127.0.0.3:3300");
        assert_eq!(remaining(&[[false, true]]).unwrap(), "v1:127.0.0.1:6789");
        for monitors in [&[up, up, up][..], &[up, down], &[up, down, down], &[down], &[]] {
            assert_eq!(remaining(monitors), None, "{monitors:?}");
        }
    }

    #[test]
    fn a_daemon_says_at_once_what_it_speaks() {
        for (banner, expected) in [
            (&b"ceph v2\n"[..], ProbeAnswer::Ceph(Protocol::V2)),
            (b"ceph v02", ProbeAnswer::Ceph(Protocol::V1)),
            (b"SSH-2.0-", ProbeAnswer::Other),
            (b"ceph", ProbeAnswer::Other),
            (b"", ProbeAnswer::Silence),
        ] {
            assert_eq!(spoken(banner), expected);
        }
    }
}
