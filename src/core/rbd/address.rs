//! Addresses of Ceph's clients: host, port and nonce, `10.0.0.1:0/492268007` or `[fd00::1]:0/4`.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

/// Strips the messenger type: `v1:10.0.0.1:0/4` and `v2:10.0.0.1:0/4` are the same client. librbd's
/// `BreakRequest` and krbd's `find_watcher` also ignore the type.
pub fn bare_address(address: &str) -> &str {
    ["v1:", "v2:", "any:"].iter().find_map(|kind| address.strip_prefix(kind)).unwrap_or(address)
}

/// Strips the brackets around an IPv6 address or a list of addresses, if there are any.
pub fn unbracketed(text: &str) -> &str {
    text.strip_circumfix('[', ']').unwrap_or(text)
}

pub fn same_client(a: &str, b: &str) -> bool {
    bare_address(a) == bare_address(b)
}

/// Whether an address is in a CIDR range such as `10.0.0.0:0/24`, where 24 is the prefix length.
pub fn in_range(address: &str, range: &str) -> bool {
    // Returns an IP address as an integer, and its width in bits.
    let bits = |host: IpAddr| match host {
        IpAddr::V4(host) => (u128::from(host.to_bits()), 32_u32),
        IpAddr::V6(host) => (host.to_bits(), 128),
    };
    let covers = || {
        let (network, length) = range.rsplit_once('/')?;
        let (first, size) = bits(host_of(network)?);
        let (host, own_size) = bits(host_of(address)?);
        let host_bits = size.checked_sub(length.parse().ok()?)?;
        let prefix = |host: u128| host.checked_shr(host_bits).unwrap_or(0);
        Some(size == own_size && prefix(first) == prefix(host))
    };
    covers().unwrap_or(false)
}

/// Returns the IP address of `10.0.0.1:0/492268007`, `v2:[fd00::1]:3300/0`, `[fd00::1]` or
/// `fd00::1`. An IPv4-mapped IPv6 address is returned as IPv4. `None` for a host name.
pub fn host_of(address: &str) -> Option<IpAddr> {
    let addr = bare_address(address.trim()).split('/').next()?;
    let bare = unbracketed(addr);
    let with_port = || Some(addr.parse::<SocketAddr>().ok()?.ip());
    bare.parse().ok().or_else(with_port).map(|host: IpAddr| host.to_canonical())
}

/// Whether one of a host's `interfaces` or its loopback has the address; `None` if that is unknown.
pub fn is_on_interface(address: &str, interfaces: Option<&BTreeSet<IpAddr>>) -> Option<bool> {
    let host = host_of(address)?;
    Some(host.is_loopback() || interfaces?.contains(&host))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_lose_their_type_only() {
        assert_eq!(bare_address("v1:10.0.0.1:0/492268007"), "10.0.0.1:0/492268007");
        assert_eq!(bare_address("v2:[fd00::1]:0/7"), "[fd00::1]:0/7");
        assert_eq!(bare_address("10.0.0.1:0/7"), "10.0.0.1:0/7");
    }

    #[test]
    fn addresses_are_read_in_every_spelling() {
        let ip = |text: &str| host_of(text).map(|ip| ip.to_string());
        for text in
            ["10.0.0.2:0/77", "v1:10.0.0.2:0/77", "10.0.0.2", "10.0.0.2:6789", "::ffff:10.0.0.2"]
        {
            assert_eq!(ip(text).as_deref(), Some("10.0.0.2"), "{text}");
        }
        for text in ["[fd00::2]:0/77", "v2:[fd00::2]:0/77", "fd00::2", "[fd00:0:0::2]"] {
            assert_eq!(ip(text).as_deref(), Some("fd00::2"), "{text}");
        }
        for text in ["", "-", "pve2:0/7", "10.0.0.2.3"] {
            assert_eq!(ip(text), None, "{text}");
        }
    }
}
