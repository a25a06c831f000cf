//! Asks the monitors for the caps of a Ceph user.

use crate::base::reading::{Failure, OrFailure, Reading};
use crate::facts::ceph::caps::Caps;
use crate::facts::ceph::keyring::ADMIN;
use crate::facts::pve::connection::Connection;
use crate::read::ceph::connect::describe_connection;
use crate::read::ceph::deadline::{self, StillWanted};
use crate::read::ceph::ffi::Cluster;
use crate::read::ceph::session::open;
use crate::read::pve::connection::needs_conf_option;
use crate::sys::root::Root;
use libc::ETIMEDOUT;
use serde::Deserialize;
use serde_json::json;
use std::time::Duration;

/// Reads a user's caps from the monitors. Errno 13: permission denied; 2: no such user.
pub fn ask(cluster: &Cluster, user: &str) -> Result<Caps, Failure> {
    let what = format!("ask the monitors for `auth get client.{user}`");
    let entity = format!("client.{user}");
    let request = json!({ "prefix": "auth get", "entity": entity, "format": "json" });
    let answer = cluster.mon_command(&request.to_string()).or_failure(&what)?;
    // Drop the parser's error, because it could quote the reply, which contains the key.
    parse(&answer).ok_or_else(|| Failure::new(what, "answer not understood"))
}

/// One user in the reply. Other fields, especially the key, are never deserialized.
#[derive(Deserialize)]
struct RawUser {
    caps: Caps,
}

/// The caps in the answer to `auth get`.
pub fn parse(answer: &[u8]) -> Option<Caps> {
    let [user] =
        <[RawUser; 1]>::try_from(serde_json::from_slice::<Vec<RawUser>>(answer).ok()?).ok()?;
    Some(user.caps)
}

/// Reads a user's caps over the storage's connection. If that fails, falls back to client.admin,
/// whose keyring a hyperconverged node has, provided that it is for the same cluster. Takes up to
/// `deadline` plus a second, so it is meant for when breaking a lock has failed.
///
/// If both fail, the result is unknown with the error of the storage's connection.
pub fn find_caps(
    root: &Root,
    connection: &Connection,
    user: &str,
    deadline: Duration,
) -> Reading<Caps> {
    let what =
        format!("read the caps of client.{user} through {}", describe_connection(connection));
    let own = connection.clone();
    let admin = admin(root);
    let user = user.to_owned();
    let work = move |_: &StillWanted| {
        let session = open(&own, deadline);
        let ask = |session: &Cluster| ask(session, &user);
        let found = session.as_deref().map_err(Failure::clone).and_then(ask);
        let as_admin =
            || ask_as_admin(admin.as_ref()?, &own, session.as_deref().ok(), deadline, ask);
        found.or_else(|failure| as_admin().ok_or(failure))
    };
    deadline::answer(deadline, Failure::errno(what, ETIMEDOUT), work).into()
}

/// Runs a query as client.admin, but only if it certainly reaches the same cluster as the storage's
/// user. `session` is the storage's connection, if one is open.
pub fn ask_as_admin<T>(
    admin: &Connection,
    own: &Connection,
    session: Option<&Cluster>,
    limit: Duration,
    ask: impl Fn(&Cluster) -> Result<T, Failure>,
) -> Option<T> {
    let as_admin = open(admin, limit).ok()?;
    let same = match session {
        Some(session) => session.fsid().ok()? == as_admin.fsid().ok()?,
        None => own.mon_host.is_none() && own.conf == admin.conf,
    };
    if same { ask(&as_admin).ok() } else { None }
}

/// The client.admin connection to the local Proxmox VE cluster (`PVE::Ceph::Tools`:
/// `pve_ckeyring_path`).
pub fn admin(root: &Root) -> Option<Connection> {
    let file = |path: &str| {
        Some(root.path(path)).filter(|path| path.is_file())?.to_str().map(str::to_owned)
    };
    Some(Connection {
        conf: Some(file("/etc/pve/ceph.conf")?),
        mon_host: None,
        user: "admin".to_owned(),
        keyring: Some(file("/etc/pve/priv/ceph.client.admin.keyring")?),
        needs_conf_option: needs_conf_option(root),
        ..Connection::default()
    })
}

/// Reads a user's caps as client.admin of the local Proxmox VE cluster, which is cheap. `None` for
/// client.admin itself and for external clusters: their admin key is not on this node, and other
/// users can rarely read caps.
pub fn find_caps_as_admin(
    root: &Root,
    connection: &Connection,
    deadline: Duration,
) -> Option<Reading<Caps>> {
    let admin = admin(root)?;
    if connection.user == ADMIN || connection.mon_host.is_some() || connection.conf != admin.conf {
        return None;
    }
    Some(find_caps(root, &admin, &connection.user, deadline))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::facts::ceph::caps::{caps_template, pool_grant, template_remark};
    use crate::read::pve::storage;

    fn caps(all: &[(&str, &str)]) -> Caps {
        Caps(
            all.iter().map(|(service, caps)| ((*service).to_owned(), (*caps).to_owned())).collect(),
        )
    }

    #[test]
    fn without_known_caps_the_line_names_the_storages_pools_and_says_what_it_replaces() {
        let text = b"rbd: sa\n\tpool p\n\tdata-pool d\n\nrbd: sb\n\tpool p\n\tdata-pool d\n\nrbd: \
            sc\n\tpool q\n\tnamespace n\n";
        let storages = storage::parse("storage.cfg", text).rbd;
        let expected = "ceph auth caps client.v mon 'profile rbd' osd 'profile rbd pool=p, profile \
            rbd pool=d, profile rbd pool=q namespace=n'";
        assert_eq!(caps_template("v", &storages).display(), expected);
        assert_eq!(pool_grant("a b", Some("c,d")), r#"profile rbd pool="a b" namespace="c,d""#);
        assert!(template_remark("v").contains("`ceph auth get client.v`"));
    }

    #[test]
    fn an_answer_is_read_without_its_key() {
        let answer = br#"[{"entity":"client.v","key":"AQB==","caps":{"mon":"allow r","osd":"profile rbd"}}]"#;
        assert_eq!(parse(answer), Some(caps(&[("mon", "allow r"), ("osd", "profile rbd")])));
        for not in [&b"[]"[..], b"{", b"[{\"key\":\"AQB==\"}]"] {
            assert_eq!(parse(not), None);
        }
    }
}
