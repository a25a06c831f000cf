//! What `rbd` makes of this node's default ceph.conf: whether that leads to a storage's cluster, so
//! that suggested commands can omit the connection options, and whether `rbd` can parse it.

use crate::facts::ceph::conf::DEFAULT_CONF;
use crate::facts::ceph::keyring::has_same_key;
use crate::facts::ceph::mon_reachability::ConfFile;
use crate::facts::pve::connection::Connection;
use crate::read::ceph::connect::{default_conf_path, refuse_fatal_conf};
use crate::read::ceph::ffi::Cluster;
use crate::read::ceph::mon_reachability::conf_file;
use crate::read::ceph::qemu_keyring;
use crate::sys::limited_read::read_config;
use std::fs;
use std::path::Path;

/// Each of these can lead `rbd` to another cluster or key.
const VARIABLES: [&str; 3] = ["CEPH_CONF", "CEPH_ARGS", "CEPH_KEYRING"];

/// Whether `rbd`, given only the storage's user, reads the storage's own ceph.conf and finds the
/// storage's key. Anything that cannot be read makes this false.
pub fn is_reached_by_default(connection: &Connection) -> bool {
    VARIABLES.iter().all(|name| std::env::var_os(name).is_none())
        && is_reached_by(Path::new(DEFAULT_CONF), connection) == Some(true)
}

fn is_reached_by(default_conf: &Path, connection: &Connection) -> Option<bool> {
    let Connection { conf: Some(conf), mon_host: None, user, keyring: Some(own), .. } = connection
    else {
        return None;
    };
    if fs::canonicalize(default_conf).ok()? != fs::canonicalize(conf).ok()? {
        return None;
    }
    // `rbd` looks for a keyring as QEMU does.
    let found = qemu_keyring::file(connection)?;
    has_same_key(&read_config(own).ok()?, &read_config(found).ok()?, user)
}

/// Returns the default ceph.conf if `rbd` reads it for this connection and fails on it. `None` also
/// if that is not known.
pub fn rejected_default_conf(connection: &Connection) -> Option<ConfFile> {
    if connection.conf.is_some() || connection.mon_host.is_none() {
        return None;
    }
    let path = default_conf_path();
    let text = read_config(&path).ok()?;
    let conf = conf_file(path, &text);
    conf.junk?;
    // Releases differ in what they accept, so this node's own parser decides. A file that would
    // crash it is reported by the connection.
    refuse_fatal_conf(Some(&conf.path)).ok()?;
    let client = Cluster::create(&connection.user).ok()?;
    (client.read_conf(Some(&conf.path)) == Err(libc::EINVAL)).then_some(conf)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_same_conf_and_the_same_key_count() {
        let directory = tempfile::tempdir().unwrap();
        let file = |name: &str, text: &str| {
            let path = directory.path().join(name);
            fs::write(&path, text).unwrap();
            path.display().to_string()
        };
        let keyring = |name: &str, key: &str| file(name, &format!("[client.admin]\nkey = {key}\n"));
        let text = format!("[client]\nkeyring = {}\n", keyring("default", "AQAA"));
        let (conf, copy) = (file("ceph.conf", &text), file("copy.conf", &text));
        let link = directory.path().join("link");
        std::os::unix::fs::symlink(&conf, &link).unwrap();
        let own = Connection {
            conf: Some(conf),
            mon_host: None,
            user: "admin".to_owned(),
            keyring: Some(keyring("own", "AQAA")),
            ..Connection::default()
        };
        assert_eq!(is_reached_by(&link, &own), Some(true));
        assert_ne!(is_reached_by(&directory.path().join("none"), &own), Some(true));
        for other in [
            Connection { conf: Some(copy), ..own.clone() },
            Connection { mon_host: Some("127.0.0.9".to_owned()), ..own.clone() },
            Connection { user: "vms".to_owned(), ..own.clone() },
            Connection { keyring: Some(keyring("other", "AQBB")), ..own.clone() },
            Connection { keyring: None, ..own.clone() },
        ] {
            assert_ne!(is_reached_by(&link, &other), Some(true), "{other:?}");
        }
    }
}
