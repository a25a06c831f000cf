//! Compares the Ceph options of two users, in a ceph.conf and in the monitors' database. Only names
//! are returned, because a value may be a secret.

use crate::base::reading::Failure;
use crate::facts::ceph::conf::{SectionType, effective_setting, lines, settings};
use crate::facts::pve::connection::Connection;
use crate::read::ceph::session::ask;
use crate::tools::keys::ceph_users::request;
use serde::Deserialize;
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The options that are meant to differ between users.
const OF_KEY: [&str; 3] = ["key", "keyfile", "keyring"];

/// Returns the options that a ceph.conf sets differently for the two users.
pub fn differing_in_conf(text: &str, users: [&str; 2]) -> BTreeSet<String> {
    let names = lines(text).into_iter().filter_map(|line| match line.kind {
        SectionType::Option { name, .. } => Some(name),
        _ => None,
    });
    let differs = |name: &String| {
        let all = settings(text, name);
        let [one, other] = users.map(|user| effective_setting(&all, user).map(|it| &it.value));
        one != other
    };
    names.filter(|name| !OF_KEY.contains(&name.as_str())).filter(differs).collect()
}

/// A row of `ceph config dump`.
#[derive(Deserialize)]
struct MonitorOption {
    section: String,
    name: String,
    value: String,
    #[serde(default)]
    mask: String,
}

/// Returns the options that the monitors hold differently for the two users, on any host.
pub fn differing_in_monitors(
    connection: &Connection,
    users: [&str; 2],
    limit: Duration,
) -> Result<BTreeSet<String>, Failure> {
    let late = Failure::late("ask the monitors for their options");
    let dump = json!({ "prefix": "config dump" });
    let rows: Vec<MonitorOption> = ask(connection, limit, late, |cluster| request(cluster, dump))?;
    let [one, other] = users.map(|user| {
        // The section `client.a` also applies to client.a.b, whose own rows come later.
        let name = format!("client.{user}.");
        let own = rows.iter().filter(|row| name.starts_with(&format!("{}.", row.section)));
        own.map(|row| ((&row.name, &row.mask), &row.value)).collect::<BTreeMap<_, _>>()
    });
    let differing = one.keys().chain(other.keys()).filter(|key| one.get(*key) != other.get(*key));
    Ok(differing.map(|(name, _)| (*name).clone()).collect())
}
