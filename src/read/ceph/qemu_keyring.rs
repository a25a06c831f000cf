//! Finds the key that QEMU uses when Proxmox VE passes it no keyring: in the file named in
//! ceph.conf, or in one of Ceph's default paths.
//!
//! `rbd` gets `-n`, `-c` and `--keyring`. QEMU with `-blockdev` gets only a user and a ceph.conf.

use crate::base::reading::{Failure, Reading};
use crate::facts::ceph::conf::{DEFAULT_CONF, effective_setting, settings};
use crate::facts::ceph::keyring::{ADMIN, KeyType, has_same_key, read_key};
use crate::facts::ceph::keyring_paths::keyring_paths;
use crate::facts::ceph::qemu_keyring::{NoKeyForQemu, SecondKey};
use crate::facts::pve::connection::Connection;
use crate::read::ceph::deadline;
use crate::read::ceph::session::open_own;
use crate::sys::limited_read::{read_config, read_config_text};
use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

/// What a ceph.conf says of a user's key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KeySetting {
    /// It holds the key itself (`key`, `keyfile`).
    Conf,
    /// The key is in the first of these files that is there.
    Files(Vec<String>),
    /// The ceph.conf cannot be read, or its paths cannot be predicted.
    Unknown,
}

/// Ceph's default keyring paths (`src/common/options/global.yaml.in`).
const USUAL: &str = "/etc/ceph/$cluster.$name.keyring,/etc/ceph/$cluster.keyring,\
    /etc/ceph/keyring,/etc/ceph/keyring.bin";

/// Where QEMU looks for the user's key. `None` if it needs none.
pub fn source(connection: &Connection) -> Option<KeySetting> {
    connection.keyring.as_ref()?;
    let user = &connection.user;
    let (conf, Ok(text)) = read_conf(connection) else { return Some(KeySetting::Unknown) };
    let value = |option: &str| {
        let all = settings(&text, option);
        effective_setting(&all, user).map(|setting| setting.value.clone())
    };
    let keyless =
        ["auth_client_required", "auth_supported"].iter().filter_map(|option| value(option));
    if keyless.into_iter().any(|how| how.contains("none")) {
        return None;
    }
    if value("key").is_some() || value("keyfile").is_some() {
        return Some(KeySetting::Conf);
    }
    let named = value("keyring").unwrap_or_else(|| USUAL.to_owned());
    Some(keyring_paths(&named, conf, user).map_or(KeySetting::Unknown, KeySetting::Files))
}

/// Returns the path and the text of the ceph.conf that QEMU reads. Ceph's default may be missing.
pub fn read_conf(connection: &Connection) -> (&str, std::io::Result<String>) {
    let path = connection.conf.as_deref().unwrap_or(DEFAULT_CONF);
    match read_config_text(path) {
        Err(error) if error.kind() == ErrorKind::NotFound && connection.conf.is_none() => {
            (path, Ok(String::new()))
        }
        text => (path, text),
    }
}

/// The file that QEMU reads the user's key in; `None` where there is none, or that is not known.
pub fn file(connection: &Connection) -> Option<String> {
    let KeySetting::Files(paths) = source(connection)? else { return None };
    paths.into_iter().find(|path| Path::new(path).exists())
}

/// Where QEMU looks for the user's key and does not find it. `None`: it finds the key, needs none,
/// or that is not known.
pub fn lacking(connection: &Connection) -> Option<NoKeyForQemu> {
    let KeySetting::Files(paths) = source(connection)? else { return None };
    for path in &paths {
        match read_config(path) {
            Ok(text) if matches!(read_key(&text, &connection.user).key, KeyType::NoKey) => {
                return Some(NoKeyForQemu { found: Some(path.clone()), paths, by_blockdev: None });
            }
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            // It has the key, or it cannot be told.
            Ok(_) | Err(_) => return None,
        }
    }
    Some(NoKeyForQemu { paths, found: None, by_blockdev: None })
}

/// The path of a user's keyring according to the ceph.conf of Proxmox VE.
pub fn by_name(user: &str) -> String {
    format!("/etc/pve/priv/ceph.client.{user}.keyring")
}

/// Finds a copy of the user's key that QEMU reads instead of the storage's keyring, if it differs
/// or Proxmox VE would not rotate it with the keyring. `None` also if unknown.
pub fn second_key(connection: &Connection) -> Option<SecondKey> {
    let own = connection.keyring.as_ref()?;
    let path = file(connection)?;
    let user = &connection.user;
    if path == *own {
        return None;
    }
    let same = has_same_key(&read_config(own).ok()?, &read_config(&path).ok()?, user)?;
    // Proxmox VE rotates client.admin's copy, and never the key of an external cluster.
    let is_left_out = user != ADMIN
        && connection.mon_host.is_none()
        && Path::new(&path).ends_with(by_name(user).trim_start_matches('/'));
    (!same || is_left_out).then_some(SecondKey { path, same, accepted: None, by_blockdev: None })
}

/// Whether Ceph accepts the user's key in this keyring. Takes at most `limit` plus a second.
pub fn is_accepted(connection: &Connection, keyring: &str, limit: Duration) -> Reading<bool> {
    let with_it = Connection { keyring: Some(keyring.to_owned()), ..connection.clone() };
    let late = Failure::late(format!("connect with the key in {keyring}"));
    match deadline::answer(limit, late, move |_| open_own(&with_it, limit).map(drop)) {
        Ok(()) => Reading::Known(true),
        Err(failure) if failure.is_refusal() => Reading::Known(false),
        Err(failure) => Reading::Unknown(failure),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Two keys that open nothing.
    const ONE: &str = "AQBaWlpaWlpaWhAApaWlpaWlpaWlpaWlpaWlpQ==";
    const OTHER: &str = "AQBaWlpaWlpaWhAApaWlpaWlpaWlpaWlpaWlpA==";

    fn connection(directory: &Path, conf: &str, user: &str) -> Connection {
        let at = |name: &str| directory.join(name).display().to_string();
        std::fs::write(at("conf"), conf.replace("DIR", &at(""))).unwrap();
        Connection {
            conf: Some(at("conf")),
            mon_host: None,
            user: user.to_owned(),
            keyring: Some(at("own")),
            ..Connection::default()
        }
    }

    #[test]
    fn a_second_copy_is_seen_where_it_differs_or_would_be_forgotten() {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        std::fs::create_dir_all(directory.join("etc/pve/priv")).unwrap();
        let write = |name: &str, user: &str, key: &str| {
            std::fs::write(directory.join(name), format!("[client.{user}]\n\tkey = {key}\n"))
                .unwrap();
        };
        let by_name = "[client]\nkeyring = DIRetc/pve/priv/$cluster.$name.keyring\n";
        let seen = |connection: &Connection| second_key(connection).map(|second| second.same);
        for (user, key, expected) in [
            ("vms", ONE, Some(true)),
            ("vms", OTHER, Some(false)),
            ("admin", ONE, None),
            ("admin", OTHER, Some(false)),
        ] {
            write("own", user, ONE);
            write(&format!("etc/pve/priv/ceph.client.{user}.keyring"), user, key);
            assert_eq!(seen(&connection(directory, by_name, user)), expected, "{user}");
        }
        write("own", "vms", ONE);
        let led = format!("{by_name}[client.vms]\nkeyring = DIRown\n");
        assert_eq!(seen(&connection(directory, &led, "vms")), None);
        write("elsewhere", "vms", ONE);
        let elsewhere = "[client]\nkeyring = DIRelsewhere\n";
        assert_eq!(seen(&connection(directory, elsewhere, "vms")), None, "an administrator's own");
        let in_conf = connection(directory, "[client]\nkey = x\n", "vms");
        assert_eq!((seen(&in_conf), source(&in_conf)), (None, Some(KeySetting::Conf)));
        assert!(lacking(&in_conf).is_none());
    }
}
