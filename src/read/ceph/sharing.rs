//! Groups the storages that can share one Ceph connection.

use crate::facts::pve::connection::Connection;
use crate::sys::limited_read::read_config;
use std::collections::BTreeSet;

/// The distinct connections, and which of them serves each input connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SharedConnections {
    /// One connection for each cluster, user and key, in order of first use.
    pub connections: Vec<Connection>,
    /// For each connection given, the index into `connections`.
    pub of: Vec<usize>,
}

/// Groups connections with the same cluster, user and key. Proxmox VE writes a separate keyring for
/// each storage (`/etc/pve/priv/ceph/<storage>.keyring`), so the files' contents are compared. They
/// are not kept.
pub fn share(connections: &[Connection]) -> SharedConnections {
    let mut different: Vec<(ConnectionIdentity, Connection)> = Vec::new();
    let mut of = Vec::with_capacity(connections.len());
    for connection in connections {
        let identity = ConnectionIdentity::of(connection);
        let known = different.iter().position(|(other, _)| *other == identity);
        of.push(known.unwrap_or(different.len()));
        if known.is_none() {
            different.push((identity, connection.clone()));
        }
    }
    SharedConnections {
        connections: different.into_iter().map(|(_, connection)| connection).collect(),
        of,
    }
}

/// What makes two connections the same. No `Debug`: it holds a key.
#[derive(PartialEq, Eq)]
struct ConnectionIdentity {
    conf: Option<Content>,
    monitors: Option<BTreeSet<String>>,
    user: String,
    keyring: Option<Content>,
}

/// A file's bytes, or its path where it cannot be read.
type Content = Result<Vec<u8>, String>;

impl ConnectionIdentity {
    fn of(connection: &Connection) -> Self {
        let Connection { conf, mon_host, user, keyring, .. } = connection;
        let content = |path: &String| read_config(path).map_err(|_| path.clone());
        let monitors = |list: &String| {
            let names = list.split([',', ';', ' ']).filter(|name| !name.is_empty());
            names.map(str::to_owned).collect()
        };
        Self {
            conf: conf.as_ref().map(content),
            monitors: mon_host.as_ref().map(monitors),
            user: user.clone(),
            keyring: keyring.as_ref().map(content),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::path::Path;

    fn file(directory: &Path, name: &str, content: &str) -> Option<String> {
        let path = directory.join(name);
        fs::write(&path, content).unwrap();
        Some(path.to_str().unwrap().to_owned())
    }

    fn connection(conf: Option<String>, user: &str, keyring: Option<String>) -> Connection {
        Connection { conf, mon_host: None, user: user.to_owned(), keyring, ..Connection::default() }
    }

    #[test]
    fn equal_keys_in_different_files_share_a_connection() {
        let directory = tempfile::tempdir().unwrap();
        let at = directory.path();
        let conf = file(at, "ceph.conf", "[global]\n");
        let with = |keyring, user| connection(conf.clone(), user, keyring);
        let one = with(file(at, "a.keyring", "key = 1"), "admin");
        let same = with(file(at, "b.keyring", "key = 1"), "admin");
        let other_key = with(file(at, "c.keyring", "key = 2"), "admin");
        let other_user = with(one.keyring.clone(), "vms");
        let shared =
            share(&[one.clone(), same, other_key.clone(), other_user.clone(), one.clone()]);
        assert_eq!(shared.of, [0, 0, 1, 2, 0]);
        assert_eq!(shared.connections, [one, other_key, other_user]);
    }

    #[test]
    fn monitors_in_another_order_are_the_same_cluster() {
        let with = |monitors: &str| Connection {
            mon_host: Some(monitors.to_owned()),
            ..connection(None, "admin", None)
        };
        let shared =
            share(&[with("10.0.0.1,10.0.0.2"), with("10.0.0.2,10.0.0.1"), with("10.0.0.3")]);
        assert_eq!(shared.of, [0, 0, 1]);
    }

    #[test]
    fn files_that_cannot_be_read_are_told_apart_by_path() {
        let with = |keyring: &str| connection(None, "admin", Some(keyring.to_owned()));
        let all = ["/nonexistent/a", "/nonexistent/b", "/nonexistent/a"].map(with);
        assert_eq!(share(&all).of, [0, 1, 0]);
    }
}
