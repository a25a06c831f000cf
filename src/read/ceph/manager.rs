//! Detects the Ceph manager (ceph-mgr) as a watcher of an image. Its rbd_support module flattens,
//! migrates and removes images (`ceph rbd task add`) and takes scheduled mirror snapshots. While it
//! does, it watches the image and owns its lock. It writes nothing that a guest's client would not,
//! and hands the lock over on request.
//!
//! The monitors know its client addresses (`mgr dump`, `active_clients`; named since 16.2.15) and
//! show them to client.admin, but not to `profile rbd`. Its tasks are stored in each pool's
//! `rbd_task` object, which any user of the pool can read (`src/pybind/mgr/rbd_support/task.py`,
//! `RBD_TASK_OID`). It runs one task at a time, in sequence order, and has only that task's image
//! open. The object does not say which task is running; the progress events do, and any user can
//! read them (`status`, `progress_events`).

use crate::base::reading::{Failure, Reading};
use crate::facts::pve::connection::Connection;
use crate::read::ceph::caps::{admin, ask_as_admin};
use crate::read::ceph::ffi::Cluster;
use crate::read::ceph::monitors::{self, MonitorAddress};
use crate::read::ceph::session;
use crate::read::ceph::watches::ask_rados;
use crate::sys::root::Root;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::time::Duration;

/// The module that opens images.
const MODULE: &str = "rbd_support";
/// Where it keeps its tasks.
const TASKS: &str = "rbd_task";

/// Reads the manager's client addresses within `limit` plus a second. Uses the storage's
/// connection, and falls back to client.admin on a hyperconverged node. If both fail, the result is
/// unknown with the error of the storage's connection.
pub fn read_clients(root: &Root, connection: &Connection, limit: Duration) -> Reading<Vec<String>> {
    let own = connection.clone();
    let admin = admin(root);
    let late = Failure::late("ask the monitors for `mgr dump`");
    let clients = session::ask(connection, limit, late, move |session| {
        let as_admin = || ask_as_admin(admin.as_ref()?, &own, Some(session), limit, ask);
        ask(session).or_else(|failure| as_admin().ok_or(failure))
    });
    clients.into()
}

fn ask(cluster: &Cluster) -> Result<Vec<String>, Failure> {
    let clients = monitors::ask_for(cluster, "mgr dump", parse_clients)?;
    if clients.is_empty() {
        // A manager tells its clients' addresses with a beacon, some seconds after it has become
        // the active one.
        let message = format!("the monitors have no address for {MODULE} yet");
        return Err(Failure::new("ask the monitors for `mgr dump`", message));
    }
    Ok(clients)
}

#[derive(Deserialize)]
struct ManagerDump {
    /// Not there before Ceph 15.
    #[serde(default)]
    active_clients: Vec<ModuleClient>,
}

#[derive(Deserialize)]
struct ModuleClient {
    name: Option<String>,
    addrvec: Vec<MonitorAddress>,
}

/// Parses the module's clients from `mgr dump`, including clients without a module name.
fn parse_clients(answer: &[u8]) -> serde_json::Result<Vec<String>> {
    let dump: ManagerDump = serde_json::from_slice(answer)?;
    let ours = |client: &ModuleClient| client.name.as_ref().is_none_or(|name| name == MODULE);
    let addresses = dump.active_clients.into_iter().filter(ours).flat_map(|client| client.addrvec);
    Ok(addresses.map(|address| address.text()).collect())
}

/// Reads the manager's task for an image. Times out after `limit`.
pub fn read_task(
    connection: &Connection,
    pool: &str,
    namespace: Option<&str>,
    id: &str,
    limit: Duration,
) -> Reading<Option<String>> {
    let tasks = read_tasks(connection, pool, namespace, limit);
    tasks.map(|tasks| Some(task_of(&tasks, id)?.message.clone())).into()
}

/// Like `read_task`, but `None` for a task that is queued or waiting for a retry. Takes at most
/// twice `limit` plus a second.
pub fn read_running_task(
    connection: &Connection,
    pool: &str,
    namespace: Option<&str>,
    id: &str,
    limit: Duration,
) -> Reading<Option<String>> {
    let running = |tasks: Vec<ManagerTask>| {
        let task = task_of(&tasks, id)?;
        let first = tasks.iter().all(|other| other.sequence >= task.sequence);
        may_run(task, first, read_status(connection, limit).as_ref()).then(|| task.message.clone())
    };
    read_tasks(connection, pool, namespace, limit).map(running).into()
}

/// Whether the task may be running. `first` means that it is next in the pool's queue.
fn may_run(task: &ManagerTask, first: bool, status: Option<&ClusterStatus>) -> bool {
    let Some(ClusterStatus { mgrmap, progress_events }) = status else { return first };
    match progress_events.get(&task.id) {
        // Progress is reset to 0 when a task fails, until it is retried.
        Some(event) => mgrmap.available && event.progress > 0.0,
        // None at all: progress may be turned off (`ceph progress off`).
        None => mgrmap.available && progress_events.is_empty() && first,
    }
}

/// What `status` says of the manager.
#[derive(Deserialize)]
struct ClusterStatus {
    mgrmap: ManagerMap,
    /// By the task's id, also those of other modules. Not there before Ceph 15.
    #[serde(default)]
    progress_events: BTreeMap<String, Progress>,
}

#[derive(Deserialize)]
struct ManagerMap {
    available: bool,
}

#[derive(Deserialize)]
struct Progress {
    progress: f64,
}

/// `None` if the monitors do not say it in time.
fn read_status(connection: &Connection, limit: Duration) -> Option<ClusterStatus> {
    let late = Failure::late("ask the monitors for `status`");
    session::ask(connection, limit, late, |cluster| monitors::ask(cluster, "status")).ok()
}

/// Reads the manager's tasks in a pool and namespace with `rados`, because it takes five calls in
/// the librados C API.
fn read_tasks(
    connection: &Connection,
    pool: &str,
    namespace: Option<&str>,
    limit: Duration,
) -> Result<Vec<ManagerTask>, Failure> {
    let failed = |message| Failure::new(format!("read {TASKS} in {pool}"), message);
    let text =
        ask_rados(connection, pool, namespace, "listomapvals", TASKS, limit).map_err(failed)?;
    tasks(&text).ok_or_else(|| failed("not understood".to_owned()))
}

#[derive(Deserialize)]
struct ManagerTask {
    sequence: u64,
    id: String,
    message: String,
    refs: References,
}

#[derive(Deserialize)]
struct References {
    #[serde(default)]
    image_id: String,
}

fn task_of<'a>(tasks: &'a [ManagerTask], id: &str) -> Option<&'a ManagerTask> {
    tasks.iter().find(|task| task.refs.image_id == id)
}

/// The values in what `rados listomapvals` writes: for each the key, `value (242 bytes) :`, and its
/// bytes in hexadecimal with their text beside it, sixteen a line.
fn tasks(text: &str) -> Option<Vec<ManagerTask>> {
    let mut values: Vec<(usize, Vec<u8>)> = Vec::new();
    for line in text.lines() {
        let size = line.strip_circumfix("value (", " bytes) :");
        if let Some(size) = size {
            values.push((size.parse().ok()?, Vec::new()));
        } else if let Some((size, value)) = values.last_mut()
            && let Some(bytes) = row(line)
            && value.len() < *size
        {
            value.extend(bytes);
        }
    }
    let whole = |(size, value): (usize, Vec<u8>)| {
        if value.len() == size { serde_json::from_slice(&value).ok() } else { None }
    };
    values.into_iter().map(whole).collect()
}

/// Parses a hex dump line: an offset, then the bytes, as in `000000f0  7d 7d  |}}|`.
fn row(line: &str) -> Option<Vec<u8>> {
    let (place, rest) = line.split_once("  ")?;
    let is_place = place.len() == 8 && u32::from_str_radix(place, 16).is_ok();
    let bytes = rest.split('|').next().filter(|_| is_place)?.split_whitespace();
    bytes.map(|byte| u8::from_str_radix(byte, 16).ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_modules_clients_are_those_of_the_managers_that_may_be_at_images() {
        let named = br#"{"epoch":4,"active_name":"x","active_clients":[
            {"name":"devicehealth","addrvec":[{"type":"v2","addr":"10.0.0.1:0","nonce":1}]},
            {"name":"rbd_support","addrvec":[{"type":"v2","addr":"10.0.0.1:0","nonce":3257005792}]}]}"#;
        assert_eq!(parse_clients(named).unwrap(), ["10.0.0.1:0/3257005792"]);
        let older =
            br#"{"active_clients":[{"addrvec":[{"type":"v2","addr":"10.0.0.1:0","nonce":1}]}]}"#;
        assert_eq!(parse_clients(older).unwrap(), ["10.0.0.1:0/1"]);
        assert_eq!(parse_clients(b"{}").unwrap(), [""; 0]);
        assert!(parse_clients(b"no").is_err());
    }

    #[test]
    fn a_task_is_read_from_what_rados_lists() {
        let json = r#"{"sequence": 1, "id": "5e", "message": "Flattening image rbd/a", "refs": {"action": "flatten", "image_id": "10ab"}}"#;
        let rows = json.as_bytes().chunks(16).enumerate().map(|(n, bytes)| {
            let hex: String = bytes.iter().map(|byte| format!("{byte:02x} ")).collect();
            format!("{:08x}  {hex:<48} |{}|\n", n * 16, String::from_utf8_lossy(bytes))
        });
        let (size, rows) = (json.len(), rows.collect::<String>());
        let text = format!("0000000000000001\nvalue ({size} bytes) :\n{rows}{size:08x}\n\n");
        let tasks = tasks(&text).unwrap();
        let expected = Some("Flattening image rbd/a");
        assert_eq!(task_of(&tasks, "10ab").map(|task| task.message.as_str()), expected);
        assert!(task_of(&tasks, "10a").is_none());
        assert!(super::tasks("").unwrap().is_empty());
        let cut_short = "1\nvalue (90 bytes) :\n00000000  7b 22 |{\"|\n";
        assert!(super::tasks(cut_short).is_none());
    }

    #[test]
    fn a_task_runs_by_its_progress_or_perhaps_where_none_is_told() {
        let refs = References { image_id: String::new() };
        let task = ManagerTask { sequence: 1, id: "5e".to_owned(), message: String::new(), refs };
        let status = |available: bool, events: &str| {
            let map = format!(r#"{{"available":{available}}}"#);
            let text = format!(r#"{{"mgrmap":{map},"progress_events":{{{events}}}}}"#);
            serde_json::from_str::<ClusterStatus>(&text).unwrap()
        };
        let (own, failed, other) =
            (r#""5e":{"progress":0.01}"#, r#""5e":{"progress":0}"#, r#""6f":{"progress":0.5}"#);
        for (available, events, first, runs) in [
            (true, own, false, true),
            (false, own, true, false),
            (true, failed, true, false),
            (true, other, true, false),
            (true, "", true, true),
            (true, "", false, false),
            (false, "", true, false),
        ] {
            let status = status(available, events);
            assert_eq!(may_run(&task, first, Some(&status)), runs, "{available} {events} {first}");
        }
        assert!(may_run(&task, true, None) && !may_run(&task, false, None));
    }
}
