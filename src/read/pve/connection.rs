//! How Proxmox VE connects to a storage's Ceph cluster: conf file, monitors, user and keyring.

use crate::base::reading::{Failure, Origin};
use crate::facts::ceph::conf::{DEFAULT_CONF, effective_setting, settings};
use crate::facts::ceph::keyring::ADMIN;
use crate::facts::pve::connection::Connection;
use crate::facts::pve::perl::{is_true, split_list};
use crate::facts::pve::storage::RbdStorage;
use crate::facts::pve::version::Version;
use crate::read::pve::hosts::monitor;
use crate::read::pve::packages::has_version;
use crate::sys::limited_read::read_config_text;
use crate::sys::root::Root;
use std::fs;
use std::path::PathBuf;

/// The ceph.conf of the node's own cluster.
const OWN_CONF: &str = "/etc/pve/ceph.conf";

/// The first version of libpve-storage-perl that leaves the authentication to that file.
const AUTHENTICATION_BY_CONF: Version = [9, 1, 12];

/// Returns the options Proxmox VE uses to connect to the storage's cluster. Fails if it cannot tell
/// whether a file exists.
///
/// Keyrings are only checked for existence, never read.
pub fn connection(root: &Root, storage: &RbdStorage) -> Result<Connection, Failure> {
    let private = format!("/etc/pve/priv/ceph/{}", storage.id);
    let conf = match storage.monhost {
        None => Some(shown(root.path(OWN_CONF))),
        Some(_) => existing(root, &format!("{private}.conf"))?,
    };
    let monitors = storage.monhost.as_deref().map(mon_host);
    let user = storage.username.clone().filter(|user| user != "0");
    let user = user.unwrap_or_else(|| ADMIN.to_owned());
    Ok(Connection {
        conf_authentication: match storage.monhost {
            None => conf_authentication(root, &user)?,
            Some(_) => None,
        },
        needs_conf_option: match storage.monhost {
            None => needs_conf_option(root),
            Some(_) => !default_conf(root).exists(),
        },
        conf,
        mon_host: monitors.filter(|list| is_true(list.as_bytes())),
        user,
        keyring: existing(root, &format!("{private}.keyring"))?,
        ..Connection::default()
    })
}

/// Returns what the own cluster's ceph.conf says of a user's authentication, if the installed
/// Proxmox VE goes by that. Like Proxmox VE, it takes an unreadable file for an empty one.
fn conf_authentication(root: &Root, user: &str) -> Result<Option<String>, Failure> {
    let text = read_config_text(root.path(OWN_CONF)).unwrap_or_default();
    let mut lines = settings(&text, "auth_client_required");
    lines.retain(|line| !line.value.is_empty());
    let Some(line) = effective_setting(&lines, user) else { return Ok(None) };
    let goes_by_conf = has_version(root, "libpve-storage-perl", AUTHENTICATION_BY_CONF);
    Ok(goes_by_conf.map_err(|failure| failure.on(Origin::Own))?.then(|| line.value.clone()))
}

/// Whether a plain `ceph` on this node misses the node's own cluster. Proxmox VE links Ceph's
/// default file to its own only on nodes that have had a Ceph daemon, or `pveceph init`.
pub fn needs_conf_option(root: &Root) -> bool {
    let own = root.path(OWN_CONF);
    let default = default_conf(root);
    if fs::read_link(&default).is_ok_and(|target| target == own) {
        return false;
    }
    let Ok(own) = read_config_text(own) else { return false };
    let fsid =
        |text: &str| effective_setting(&settings(text, "fsid"), ADMIN).map(|it| it.value.clone());
    !read_config_text(default).is_ok_and(|default| fsid(&default) == fsid(&own))
}

/// Returns the ceph.conf that a plain `ceph` reads.
fn default_conf(root: &Root) -> PathBuf {
    std::env::var_os("CEPH_CONF").map_or(root.path(DEFAULT_CONF), PathBuf::from)
}

/// A `monhost` line as PVE hands it to `rbd -m` (`PVE::CephConfig::hostlist`).
pub fn mon_host(monhost: &str) -> String {
    // Proxmox VE also splits at the raw bytes 0x85 and 0xA0, which decoding turned into U+FFFD.
    let monhost = monhost.replace('\u{fffd}', " ");
    split_list(monhost.as_bytes()).into_iter().map(monitor).collect::<Vec<_>>().join(",")
}

fn existing(root: &Root, path: &str) -> Result<Option<String>, Failure> {
    // Only root can access /etc/pve/priv, so a failure here is ours and not the storage's.
    let exists = root.exists(path).map_err(|failure| failure.on(Origin::Own))?;
    Ok(exists.then(|| shown(root.path(path))))
}

fn shown(path: PathBuf) -> String {
    path.to_string_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::facts::pve::connection::rbd_arguments;
    use crate::read::pve::storage;
    use crate::testing::tree;

    fn section(text: &str) -> RbdStorage {
        storage::parse("storage.cfg", text.as_bytes()).rbd.remove(0)
    }

    #[test]
    fn the_clusters_own_storage() {
        let files = ["/etc/pve/priv/ceph/ceph.keyring", "/etc/pve/priv/ceph/ceph.conf"];
        let (_directory, root) = tree(&files.map(|file| (file, "")));
        let storage = section("rbd: ceph\n\tpool p\n\tnamespace ns\n");
        let found = connection(&root, &storage).unwrap();
        let (keyring, conf) = (shown(root.path(files[0])), shown(root.path("/etc/pve/ceph.conf")));
        assert_eq!(found.conf.as_ref(), Some(&conf), "an own conf of a managed storage is ignored");
        let user = "--auth_client_required cephx -n client.admin";
        let expected = format!("-p p --namespace ns -c {conf} {user} --keyring {keyring}");
        assert_eq!(rbd_arguments(&storage, &found).join(" "), expected);
    }

    #[test]
    fn since_9_3_the_own_clusters_conf_decides_on_cephx() {
        let (own, far) = ("rbd: ceph\n\tusername vms\n", "rbd: ceph\n\tmonhost 127.0.0.9\n");
        for (version, storage, conf, expected) in [
            ("9.1.12", own, "[global]\nauth client required = cephx\n", (None, true)),
            ("9.1.12", own, "[client.vms]\nauth_client_required = none\n", (None, false)),
            ("9.1.12", own, "[client.b]\nauth_client_required = cephx\n", (Some("none"), false)),
            ("9.1.12", own, "[global]\nauth_client_required =\n", (Some("none"), false)),
            ("9.1.12", far, "[global]\nauth_client_required = cephx\n", (Some("none"), false)),
            ("9.1.11", own, "[global]\nauth_client_required = cephx\n", (Some("none"), false)),
        ] {
            let status = format!("Package: libpve-storage-perl\nVersion: {version}\n");
            let (_directory, root) = tree(&[(OWN_CONF, conf), ("/var/lib/dpkg/status", &status)]);
            let found = connection(&root, &section(storage)).unwrap();
            assert_eq!((found.authentication(), found.offers_key()), expected, "{version} {conf}");
        }
    }

    #[test]
    fn an_external_storage() {
        let (_directory, root) = tree::<&str>(&[]);
        let storage = section("rbd: far\n\tmonhost 10.0.0.1; fd00::1.6789\n\tusername vms\n");
        let found = connection(&root, &storage).unwrap();
        assert_eq!(found.conf, None);
        let expected =
            "-p rbd -m 10.0.0.1,[fd00::1]:6789 --auth_client_required none -n client.vms";
        assert_eq!(rbd_arguments(&storage, &found).join(" "), expected);
    }

    #[test]
    fn an_empty_monhost_list_is_still_external() {
        let (_directory, root) = tree::<&str>(&[]);
        let found = connection(&root, &section("rbd: far\n\tmonhost ,\n")).unwrap();
        assert_eq!((found.conf, found.mon_host), (None, None));
    }

    #[test]
    fn a_file_that_cannot_be_looked_for_is_a_failure() {
        let (_directory, root) = tree(&[("/etc/pve/priv/x", "")]);
        std::os::unix::fs::symlink("ceph", root.path("/etc/pve/priv/ceph")).unwrap();
        let failure = connection(&root, &section("rbd: ceph\n")).unwrap_err();
        assert_eq!((failure.errno, failure.origin), (Some(40), Origin::Own), "ELOOP");
    }
}
