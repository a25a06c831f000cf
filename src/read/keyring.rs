//! Inspects a storage's keyring: the type of its user's key, and whether the file passes Proxmox
//! VE's own check ([`crate::read::pve::keyring`]).

use crate::base::reading::{Failure, Reading};
use crate::facts::ceph::keyring::{KeyType, Keyring, read_key};
use crate::facts::pve::connection::Connection;
use crate::facts::pve::keyring::KeyringFacts;
use crate::read::pve::keyring::{KeyringPattern, accepts, accepts_aes256k};
use crate::sys::limited_read::read_config;
use std::io::ErrorKind;
use std::time::UNIX_EPOCH;

/// Reads a keyring. The failure names the file, and never has its content.
pub fn read_keyring(path: &str) -> Result<Vec<u8>, Failure> {
    read_config(path).map_err(|error| Failure::path("read", path, &error))
}

/// Returns when a keyring was last written, in seconds since 1970.
pub fn keyring_written(path: &str) -> Option<u64> {
    let written = std::fs::metadata(path).and_then(|file| file.modified()).ok()?;
    written.duration_since(UNIX_EPOCH).ok().map(|time| time.as_secs())
}

/// Inspects a connection's keyring. Returns `None` if it has none, which Proxmox VE treats as a
/// cluster without authentication.
pub fn keyring_facts(connection: &Connection, check: &KeyringPattern) -> Option<KeyringFacts> {
    let path = connection.keyring.as_deref()?;
    let (content, accepted) = match read_config(path) {
        Ok(text) => {
            let content = read_key(&text, &connection.user);
            (Reading::Known(content), check.map(|check| accepts(check, &text)))
        }
        Err(error) if error.kind() == ErrorKind::NotFound => {
            let content =
                Keyring { key: KeyType::NoFile, newer: None, others: Vec::new(), odd: None };
            (Reading::Known(content), Reading::Known(true))
        }
        Err(error) => {
            let failure = Failure::path("read", path, &error);
            (Reading::Unknown(failure.clone()), Reading::Unknown(failure))
        }
    };
    let accepts_aes256k = Some(check.known().is_some_and(accepts_aes256k));
    Some(KeyringFacts { content, accepted, accepts_aes256k })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::read::pve::keyring::installed_check;
    use crate::testing::tree;
    use regex::bytes::Regex;

    #[test]
    fn a_keyring_is_looked_at_and_not_kept() {
        let text = "[client.v]\n\tkey = AQBaWlpaWlpaWhAApaWlpaWlpaWlpaWlpaWlpQ==\n";
        let (_directory, root) = tree(&[("/k", text)]);
        let at = |name: &str| Some(root.path(name).display().to_string());
        let look = |keyring, check: &KeyringPattern| {
            let user = "v".to_owned();
            keyring_facts(
                &Connection { conf: None, mon_host: None, user, keyring, ..Connection::default() },
                check,
            )
        };
        let unknown = installed_check(&root);
        assert_eq!(unknown.failure().unwrap().errno, Some(2));
        assert_eq!(look(None, &unknown), None);
        assert_eq!(
            look(at("gone"), &unknown).unwrap().content.known().unwrap().key,
            KeyType::NoFile
        );
        let seen = look(at("k"), &unknown).unwrap();
        assert_eq!(seen.content.known().unwrap().key, KeyType::Aes);
        assert_eq!(seen.accepted.known(), None);
        assert!(!serde_json::to_string(&seen).unwrap().contains("AQBa"));
        let check = Reading::Known(Regex::new(r"key = \S+").unwrap());
        assert_eq!(look(at("k"), &check).unwrap().accepted, Reading::Known(true));
        assert!(look(at("."), &unknown).unwrap().content.failure().is_some(), "a directory");
    }
}
