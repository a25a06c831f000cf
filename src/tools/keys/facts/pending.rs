//! Determines which key each client holds during a key rotation. Proxmox VE keeps the old key valid
//! until the administrator confirms the new one (`pve-cephx-rotate-service-keys`). Does no I/O.

pub use crate::tools::keys::pve_key_migration::RECORD;

use crate::tools::keys::ceph_users::{ConnectedClient, Fingerprints};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Which of its user's keys a client holds, in order of increasing severity.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum HeldKey {
    /// The new one.
    New,
    /// The monitors do not say.
    Unknown,
    /// The key that expires when the new one is confirmed.
    Old,
    /// A key that the user no longer has. The client hangs when the OSDs next restart.
    Ended,
}

/// The progress of a user's key rotation across the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize)]
pub struct KeyChange {
    /// Guests with a disk opened with the old key or a revoked one.
    pub old: BTreeSet<u32>,
    /// Guests whose key the monitors do not report.
    pub unknown: BTreeSet<u32>,
    /// Guests that use only the new key.
    pub new: BTreeSet<u32>,
    /// Other clients that have the old key, or may have it, by host.
    pub programs: BTreeMap<String, usize>,
    /// Every visible client has the new key, and no guest is silent.
    pub done: bool,
}

impl KeyChange {
    /// Files a guest under the most severe of its keys.
    pub fn add_guest(&mut self, guest: u32, key: HeldKey) {
        let mut by_gravity = [&mut self.new, &mut self.unknown, &mut self.old];
        let gravity = match key {
            HeldKey::New => 0,
            HeldKey::Unknown => 1,
            HeldKey::Old | HeldKey::Ended => 2,
        };
        if by_gravity[gravity + 1..].iter().all(|guests| !guests.contains(&guest)) {
            for guests in &mut by_gravity {
                guests.remove(&guest);
            }
            by_gravity[gravity].insert(guest);
        }
    }
}

/// Returns which key a client holds, or `None` if its user has a single key and nothing suggests a
/// mismatch. `keys` is `None` if the user no longer exists. `connected_before` lists the clients
/// that Proxmox VE saw when it created the new key.
pub fn held_key(
    client: &ConnectedClient,
    keys: Option<&Fingerprints>,
    connected_before: Option<&BTreeSet<u64>>,
) -> Option<HeldKey> {
    let Some(Fingerprints { current, pending }) = keys else { return Some(HeldKey::Ended) };
    match (&client.key, pending) {
        (Some(key), Some(pending)) if key == pending => Some(HeldKey::New),
        (Some(key), _) if key == current => pending.as_ref().map(|_| HeldKey::Old),
        (Some(_), _) => Some(HeldKey::Ended),
        (None, None) => None,
        (None, Some(_)) => {
            let is_old = connected_before.is_some_and(|clients| clients.contains(&client.number));
            Some(if is_old { HeldKey::Old } else { HeldKey::Unknown })
        }
    }
}

/// Parses [`RECORD`]: per user, the clients that were connected when Proxmox VE created the new
/// key. Returns an empty map if the format is not recognized.
pub fn connected_before(record: &[u8]) -> BTreeMap<String, BTreeSet<u64>> {
    #[derive(Deserialize)]
    struct RefreshRecord {
        client_refresh: BTreeMap<String, Refresh>,
    }
    #[derive(Deserialize)]
    struct Refresh {
        #[serde(default)]
        session_ids: Vec<Number>,
    }
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum Number {
        Number(u64),
        Text(String),
    }
    let number = |number| match number {
        Number::Number(number) => Some(number),
        Number::Text(text) => text.parse().ok(),
    };
    let Ok(RefreshRecord { client_refresh }) = serde_json::from_slice(record) else {
        return BTreeMap::new();
    };
    let of = |(user, refresh): (String, Refresh)| {
        let numbers = refresh.session_ids.into_iter().filter_map(number).collect();
        Some((user.strip_prefix("client.")?.to_owned(), numbers))
    };
    client_refresh.into_iter().filter_map(of).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn client(number: u64, key: Option<&str>) -> ConnectedClient {
        ConnectedClient {
            user: "vms".into(),
            number,
            address: String::new(),
            host: None,
            key: key.map(str::to_owned),
            is_watcher: false,
        }
    }

    #[test]
    fn a_client_has_the_key_that_the_monitor_names() {
        let of = |pending: Option<&str>| Fingerprints {
            current: "old".into(),
            pending: pending.map(Into::into),
        };
        let (one, two) = (of(None), of(Some("new")));
        let before = BTreeSet::from([7]);
        for (number, key, keys, expected) in [
            (1, Some("new"), Some(&two), Some(HeldKey::New)),
            (1, Some("old"), Some(&two), Some(HeldKey::Old)),
            (1, Some("older"), Some(&two), Some(HeldKey::Ended)),
            (1, Some("older"), Some(&one), Some(HeldKey::Ended)),
            (1, Some("old"), Some(&one), None),
            (1, None, Some(&one), None),
            (1, None, None, Some(HeldKey::Ended)),
            // What the monitor says counts more than who was connected.
            (7, Some("new"), Some(&two), Some(HeldKey::New)),
            (7, None, Some(&two), Some(HeldKey::Old)),
            (8, None, Some(&two), Some(HeldKey::Unknown)),
        ] {
            let held = held_key(&client(number, key), keys, Some(&before));
            assert_eq!(held, expected, "{number} {key:?} {keys:?}");
        }
    }

    #[test]
    fn a_guest_counts_by_its_oldest_key() {
        let mut change = KeyChange::default();
        for (guest, key) in [
            (1, HeldKey::New),
            (1, HeldKey::Old),
            (2, HeldKey::Unknown),
            (2, HeldKey::New),
            (3, HeldKey::New),
            (4, HeldKey::Ended),
            (4, HeldKey::Unknown),
        ] {
            change.add_guest(guest, key);
        }
        let expected = ([1, 4].into(), [2].into(), [3].into());
        assert_eq!((change.old, change.unknown, change.new), expected);
    }

    #[test]
    fn the_record_of_another_form_says_nothing() {
        let record =
            br#"{"client_refresh":{"client.vms":{"rotated":1,"session_ids":[4111,"4122"]},"mon.":{}},
            "previous_keys":{"client.vms":{"key":"made-up","saved":1}}}"#;
        let expected = BTreeMap::from([("vms".to_owned(), [4111, 4122].into())]);
        assert_eq!(connected_before(record), expected);
        for other in
            ["", "[]", "{}", r#"{"client_refresh":[]}"#, r#"{"client_refresh":{"client.a":7}}"#]
        {
            assert!(connected_before(other.as_bytes()).is_empty(), "{other}");
        }
    }
}
