//! Queries a cluster's users: which clients are connected as which user, their keys and their caps.
//!
//! Each client has a session with one monitor in the quorum. The `sessions` command lists them,
//! with the same fields from 16.2.15 to 20.2.4, and needs full rights. A monitor that is out of
//! quorum for more than a few seconds drops its sessions (`Monitor::tick`).

use crate::base::reading::{Failure, OrFailure, Reading};
use crate::facts::ceph::caps::{Caps, grants, words};
use crate::facts::ceph::keyring::holders;
use crate::facts::pve::connection::Connection;
use crate::rbd::address::same_client;
use crate::read::ceph::caps::{self, admin};
use crate::read::ceph::connect::describe_connection;
use crate::read::ceph::deadline::{self, StillWanted};
use crate::read::ceph::ffi::Cluster;
use crate::read::ceph::monitors::{MonitorAddress, read_own_addresses};
use crate::read::ceph::session::{ask, open, open_own};
use crate::read::ceph::strict_json::to_strict_json;
use crate::sys::limited_read::read_config;
use crate::sys::parallel::for_each;
use crate::sys::root::Root;
use libc::ENOENT;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// Seconds after a monitor election during which a client may still have no session.
const SETTLE: u64 = 30;

/// What the monitors say of a cluster's users.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterUsers {
    pub fsid: String,
    /// The newest type of key that a new user can get: `aes`, or `aes256k`.
    pub key_type: String,
    /// A connection that can create users; `None` if no user on this node has full rights.
    pub administrator: Option<Connection>,
    /// The clients that are connected now, without this process.
    pub clients: Reading<Vec<ConnectedClient>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConnectedClient {
    /// Its user without `client.`.
    pub user: String,
    /// Its global id, which its watches also carry.
    pub number: u64,
    /// Its address, `10.0.0.1:0/492268007`.
    pub address: String,
    /// Its host name, if it reported one. Kernel clients do not.
    pub host: Option<String>,
    /// The key that it has, by its [`fingerprint`]; `None` where the monitor does not say.
    pub key: Option<String>,
    /// Whether it is the service `rbd-preflight-watch`.
    pub is_watcher: bool,
}

/// What the service `rbd-preflight-watch` puts before its host's name. Its unit sets NODE_NAME,
/// which Ceph's libraries take for the host's name (`src/common/hostname.cc`).
pub const WATCHER: &str = "rbd-preflight-watch@";

/// The keys that a user has, each by its [`fingerprint`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fingerprints {
    pub current: String,
    /// A second key that is also valid until it replaces the first
    /// (`ceph auth get-or-create-pending`).
    pub pending: Option<String>,
}

/// Identifies a key without revealing it: the first 16 hex digits of the SHA-256 of its base64
/// form. Monitors report this for each session since 19.2.6-pve4 and 20.2.4-pve4
/// (`auth_key_fingerprint`).
pub fn fingerprint(key: &str) -> String {
    Sha256::digest(key).iter().take(FINGERPRINT / 2).map(|byte| format!("{byte:02x}")).collect()
}

const FINGERPRINT: usize = 16;

/// A user's key. It is written only to files that only root can read, and is never displayed.
pub struct Secret(pub String);

/// Reads the users of the clusters that these connections lead to, over connections of its own. No
/// call takes longer than `limit`.
pub fn read_users(
    root: &Root,
    connections: &[Connection],
    limit: Duration,
) -> Vec<Reading<ClusterUsers>> {
    let all = connections.to_vec();
    let others: Vec<Connection> =
        admin(root).into_iter().chain(connections.iter().flat_map(earlier_users)).collect();
    let late = |connection| {
        Reading::Unknown(Failure::late(format!("ask {}", describe_connection(connection))))
    };
    let ask = move |_: &StillWanted| Ok(ask_all(&all, &others, limit));
    deadline::answer(limit * CALLS, Failure::late("ask the monitors"), ask)
        .unwrap_or_else(|_| connections.iter().map(late).collect())
}

/// Returns connections as the other users in an external storage's keyring. After a renewal, the
/// admin key of its cluster is only there.
fn earlier_users(connection: &Connection) -> Vec<Connection> {
    let keyring = connection.keyring.as_ref().filter(|_| connection.mon_host.is_some());
    let text = keyring.and_then(|path| read_config(path).ok()).unwrap_or_default();
    let others = holders(&text).into_iter().filter(|user| *user != connection.user);
    others.map(|user| Connection { user, ..connection.clone() }).collect()
}

/// The overall deadline of a query, as a multiple of the limit for one call.
pub const CALLS: u32 = 4;

/// `others` may have more rights than a connection's own user, each in its own cluster.
fn ask_all(
    connections: &[Connection],
    others: &[Connection],
    limit: Duration,
) -> Vec<Reading<ClusterUsers>> {
    // Open all connections first, so that none of ours is mistaken for another client.
    let all = connections.iter().chain(others);
    let sessions = for_each(all, usize::MAX, |connection| open_own(connection, limit));
    let mut sessions: Vec<_> = sessions.into_iter().map(|session| session?).collect();
    let others = others.iter().zip(sessions.split_off(connections.len()));
    let others: Vec<_> =
        others.filter_map(|(other, session)| Some((other, session.ok()?))).collect();
    let every = sessions.iter().flatten().chain(others.iter().map(|(_, session)| session));
    let own: Vec<String> = every.flat_map(|session| read_own_addresses(session)).collect();
    let of = |(connection, session): (&Connection, Result<Arc<Cluster>, Failure>)| {
        let session = session?;
        let fsid = session.fsid()?;
        let others = others.iter().map(|(other, session)| (*other, session));
        let others = others.filter(|(_, other)| other.fsid().is_ok_and(|other| other == fsid));
        let mut candidates = [(connection, &session)].into_iter().chain(others);
        let administrator =
            candidates.find(|(connection, session)| has_all_rights(session, &connection.user));
        let monitors: MonitorMap = request(&session, json!({ "prefix": "mon dump" }))?;
        let nobody = "no user on this node is allowed to query the monitors";
        let clients = match administrator {
            Some((_, session)) => clients(session, &monitors, &own),
            None => Err(Failure::new("ask the monitors", nobody)),
        };
        Ok(ClusterUsers {
            fsid,
            key_type: monitors.newest_key_type(),
            administrator: administrator.map(|(connection, _)| connection.clone()),
            clients: clients.into(),
        })
    };
    connections.iter().zip(sessions).map(|pair| of(pair).into()).collect()
}

pub fn request<T: DeserializeOwned>(cluster: &Cluster, command: Value) -> Result<T, Failure> {
    let what = format!("ask the monitors for `{}`", command["prefix"].as_str().unwrap_or_default());
    let answer = cluster.mon_command(&in_json(command)).or_failure(&what)?;
    // Drop the parser's error, because it could quote the reply, which may contain a key.
    serde_json::from_str(&to_strict_json(&answer))
        .map_err(|_| Failure::new(what, "answer not understood"))
}

fn in_json(mut command: Value) -> String {
    command["format"] = json!("json");
    command.to_string()
}

/// The user has `allow *` on the monitors, as client.admin has.
fn has_all_rights(cluster: &Cluster, user: &str) -> bool {
    let caps = caps::ask(cluster, user).unwrap_or_default();
    let mon = caps.0.get("mon").map_or_default(String::as_str);
    grants(mon).any(|grant| words(grant) == ["allow", "*"])
}

#[derive(Deserialize)]
struct MonitorMap {
    mons: Vec<MonitorRank>,
    quorum: Vec<u64>,
    /// Missing before Ceph 19.2.6 and 20.2.4, which have only one key type. Any listed type can be
    /// requested with `--key_type`.
    #[serde(default)]
    auth_allowed_ciphers: Vec<CipherName>,
}

impl MonitorMap {
    fn newest_key_type(&self) -> String {
        let knows = |name: &str| self.auth_allowed_ciphers.iter().any(|cipher| cipher.name == name);
        if knows("aes256k") { "aes256k" } else { "aes" }.to_owned()
    }
}

#[derive(Deserialize)]
struct MonitorRank {
    rank: u64,
    name: String,
}

#[derive(Deserialize)]
struct CipherName {
    name: String,
}

#[derive(Deserialize)]
struct QuorumAge {
    /// Seconds since the last election.
    quorum_age: u64,
}

fn clients(
    cluster: &Cluster,
    monitors: &MonitorMap,
    own: &[String],
) -> Result<Vec<ConnectedClient>, Failure> {
    let QuorumAge { quorum_age } = request(cluster, json!({ "prefix": "quorum_status" }))?;
    if quorum_age < SETTLE {
        let left = SETTLE - quorum_age;
        let why = format!(
            "a monitor has just started, and clients are still reconnecting: try again in {left} s"
        );
        return Err(Failure::new("ask the monitors", why));
    }
    let mut clients = Vec::new();
    let in_quorum = monitors.mons.iter().filter(|monitor| monitors.quorum.contains(&monitor.rank));
    for MonitorRank { name, .. } in in_quorum {
        let what = format!("ask mon.{name} for its sessions");
        let answer = cluster.tell_monitor(name, &in_json(json!({ "prefix": "sessions" })));
        let sessions = parse_sessions(&answer.or_failure(&what)?);
        clients.extend(sessions.ok_or_else(|| Failure::new(what, "answer not understood"))?);
    }
    clients.retain(|client| !own.iter().any(|own| same_client(own, &client.address)));
    clients.sort_by_key(|client| client.number);
    clients.dedup_by_key(|client| client.number);
    Ok(clients)
}

#[derive(Deserialize)]
struct MonitorSession {
    entity_name: String,
    global_id: u64,
    socket_addr: MonitorAddress,
    #[serde(default)]
    remote_host: String,
    #[serde(default)]
    auth_key_fingerprint: Value,
}

impl MonitorSession {
    /// The key's fingerprint; `None` if its format is unknown.
    fn key(&self) -> Option<String> {
        let text = self.auth_key_fingerprint.as_str()?;
        let is_digit = |byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
        (text.len() == FINGERPRINT && text.bytes().all(is_digit)).then(|| text.to_owned())
    }
}

/// The clients in a monitor's answer to `sessions`, which lists daemons too.
fn parse_sessions(answer: &[u8]) -> Option<Vec<ConnectedClient>> {
    let sessions: Vec<MonitorSession> = serde_json::from_slice(answer).ok()?;
    let client = |session: MonitorSession| {
        let host = session.remote_host.strip_prefix(WATCHER);
        Some(ConnectedClient {
            user: session.entity_name.strip_prefix("client.")?.to_owned(),
            number: session.global_id,
            address: session.socket_addr.text(),
            host: Some(host.unwrap_or(&session.remote_host).to_owned())
                .filter(|host| !host.is_empty()),
            key: session.key(),
            is_watcher: host.is_some(),
        })
    };
    Some(sessions.into_iter().filter_map(client).collect())
}

#[derive(Deserialize)]
struct WithKeys {
    key: String,
    #[serde(default)]
    pending_key: Option<String>,
}

/// Returns `None` if there is no such user. This takes an open connection, because connecting fails
/// with ENOENT too if ceph.conf or the keyring is missing.
fn ask_for_keys(cluster: &Cluster, user: &str) -> Result<Option<WithKeys>, Failure> {
    let command = json!({ "prefix": "auth get", "entity": format!("client.{user}") });
    match request::<[WithKeys; 1]>(cluster, command) {
        Ok([keys]) => Ok(Some(keys)),
        Err(failure) if failure.errno == Some(ENOENT) => Ok(None),
        Err(failure) => Err(failure),
    }
}

/// The keys of users, by name; `None` for a user that does not exist.
pub fn read_fingerprints(
    administrator: &Connection,
    users: BTreeSet<String>,
    limit: Duration,
) -> Reading<BTreeMap<String, Option<Fingerprints>>> {
    let connection = administrator.clone();
    let of = |session: &Cluster, user: String| {
        let keys =
            ask_for_keys(session, &user)?.map(|WithKeys { key, pending_key }| Fingerprints {
                current: fingerprint(&key),
                pending: pending_key.filter(|key| !key.is_empty()).map(|key| fingerprint(&key)),
            });
        Ok((user, keys))
    };
    let work = move |_: &StillWanted| {
        let session = open(&connection, limit)?;
        users.into_iter().map(|user| of(&session, user)).collect()
    };
    let late = Failure::late(format!("ask {}", describe_connection(administrator)));
    deadline::answer(limit * CALLS, late, work).into()
}

/// The key of a user; `None` if there is no such user.
pub fn key_of(
    administrator: &Connection,
    user: &str,
    limit: Duration,
) -> Result<Option<Secret>, Failure> {
    let late = Failure::late(format!("ask {}", describe_connection(administrator)));
    let connection = administrator.clone();
    let user = user.to_owned();
    deadline::answer(limit * CALLS, late, move |_| {
        let keys = ask_for_keys(&*open_own(&connection, limit)?, &user)?;
        Ok(keys.map(|keys| Secret(keys.key)))
    })
}

/// The caps of a user that exists.
pub fn caps_of(administrator: &Connection, user: &str, limit: Duration) -> Result<Caps, Failure> {
    let late = Failure::late(format!("read the caps of client.{user}"));
    let user = user.to_owned();
    ask(administrator, limit, late, move |cluster| caps::ask(cluster, &user))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_are_told_from_daemons() {
        let answer = br#"[{"name":"osd.0","entity_name":"osd.0","global_id":4,"socket_addr":{"type":"v2","addr":"10.0.0.1:6800","nonce":7}},
            {"name":"client.?","entity_name":"client.vms","global_id":4111,"remote_host":"pve1",
             "socket_addr":{"type":"any","addr":"10.0.0.1:0","nonce":1024850591}},
            {"name":"client.?","entity_name":"client.admin","global_id":5,"remote_host":"",
             "socket_addr":{"type":"v1","addr":"[fd00::1]:0","nonce":9}}]"#;
        let client = |user: &str, number, address: &str, host: Option<&str>| ConnectedClient {
            user: user.to_owned(),
            number,
            address: address.to_owned(),
            host: host.map(str::to_owned),
            key: None,
            is_watcher: false,
        };
        let expected = [
            client("vms", 4111, "10.0.0.1:0/1024850591", Some("pve1")),
            client("admin", 5, "[fd00::1]:0/9", None),
        ];
        assert_eq!(parse_sessions(answer).unwrap(), expected);
        assert_eq!(parse_sessions(b"{}"), None);
    }

    #[test]
    fn a_session_names_its_key_in_one_form_alone() {
        let key = |value: &str| {
            let answer = format!(
                r#"[{{"name":"client.?","entity_name":"client.vms","global_id":4111,"remote_host":"pve1",
                "socket_addr":{{"type":"any","addr":"10.0.0.1:0","nonce":1}},"auth_key_type":"aes256k",
                "auth_key_fingerprint":{value},"auth_key_pending":true}}]"#
            );
            parse_sessions(answer.as_bytes()).unwrap().remove(0).key
        };
        // `printf %s made-up | sha256sum`
        assert_eq!(fingerprint("made-up"), "da53422a4618735f");
        assert_eq!(key("\"0123456789abcdef\"").as_deref(), Some("0123456789abcdef"));
        for other in [
            "\"\"",
            "null",
            "7",
            "[]",
            "\"0123456789ABCDEF\"",
            "\"0123456789abcdef0\"",
            "\"sha256:0123456789\"",
        ] {
            assert_eq!(key(other), None, "{other}");
        }
    }

    #[test]
    fn the_watcher_is_known_by_the_name_that_its_unit_gives_it() {
        let unit = include_str!("../../../packaging/rbd-preflight-watch.service");
        assert!(unit.lines().any(|line| line == format!("Environment=NODE_NAME={WATCHER}%H")));
        let answer = format!(
            r#"[{{"entity_name":"client.vms","global_id":4,"remote_host":"{WATCHER}pve1",
            "socket_addr":{{"addr":"10.0.0.1:0","nonce":1}}}}]"#
        );
        let client = parse_sessions(answer.as_bytes()).unwrap().remove(0);
        assert_eq!((client.host.as_deref(), client.is_watcher), (Some("pve1"), true));
    }
}
