//! Matches client addresses against the OSD blocklist. A blocklisted kernel client breaks all its
//! mappings, and every new mapping that shares it ([`crate::facts::krbd::client`]).

use crate::rbd::address::{host_of, in_range};
use serde::{Deserialize, Serialize};

/// An address on the OSD blocklist.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct BlocklistEntry {
    /// `10.0.0.1:0/492268007`, or a range `10.0.0.0:0/24`.
    pub address: String,
    /// When the entry ends, as the monitor writes it (`2026-11-23T05:00:00.000000+0000`).
    pub until: String,
    /// A CIDR range, not one address.
    pub range: bool,
}

/// Returns the entry that covers a client address such as `10.0.0.1:0/492268007`.
pub fn entry_of<'a>(address: &str, blocklist: &'a [BlocklistEntry]) -> Option<&'a BlocklistEntry> {
    let is_named = |entry: &BlocklistEntry| !entry.range && entry.address == address;
    blocklist.iter().find(|entry| is_named(entry) || covers_host(entry, address))
}

/// Returns the entry that covers all clients on the host of an address.
pub fn entry_of_host<'a>(
    address: &str,
    blocklist: &'a [BlocklistEntry],
) -> Option<&'a BlocklistEntry> {
    blocklist.iter().find(|entry| covers_host(entry, address))
}

/// Whether an entry covers the whole host of an address. Apart from a range, only port 0 with nonce
/// 0 does that (`OSDMap::is_blocklisted`): `10.0.0.1:6800/0` is a single daemon's address.
fn covers_host(entry: &BlocklistEntry, address: &str) -> bool {
    if entry.range {
        return in_range(address, &entry.address);
    }
    let host = entry.address.strip_suffix(":0/0").and_then(host_of);
    host.is_some() && host == host_of(address)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(address: &str, range: bool) -> BlocklistEntry {
        BlocklistEntry { address: address.into(), until: "later".into(), range }
    }

    #[test]
    fn entries_are_clients_hosts_or_ranges() {
        let mine = "10.0.0.1:0/77";
        for (address, range, hit) in [
            ("10.0.0.1:0/77", false, true),
            ("10.0.0.1:0/78", false, false),
            ("10.0.0.1:0/0", false, true),
            ("10.0.0.1:6800/0", false, false),
            ("10.0.0.2:0/0", false, false),
            ("10.0.0.0:0/24", true, true),
            ("10.0.1.0:0/24", true, false),
            ("0.0.0.0:0/0", true, true),
            ("nonsense", true, false),
            ("10.0.0.0:0/33", true, false),
        ] {
            assert_eq!(entry_of(mine, &[entry(address, range)]).is_some(), hit, "{address}");
        }
        for (address, range, hit) in [
            ("10.0.0.1:0/77", false, false),
            ("10.0.0.1:0/0", false, true),
            ("10.0.0.1:6800/0", false, false),
            ("10.0.0.0:0/24", true, true),
        ] {
            assert_eq!(entry_of_host(mine, &[entry(address, range)]).is_some(), hit, "{address}");
        }
        assert!(entry_of("[fd00::1]:0/5", &[entry("[fd00::]:0/64", true)]).is_some());
        assert!(entry_of("[fd00::1]:0/5", &[entry("[fd00::1]:0/0", false)]).is_some());
        assert!(entry_of("[fd00::1]:0/5", &[entry("[fd00::1]:6800/0", false)]).is_none());
    }
}
