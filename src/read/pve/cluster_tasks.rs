//! Finds out whether a task is working on a guest anywhere in the cluster. Each node broadcasts its
//! task list when a task starts or ends (`PVE::Cluster::broadcast_tasklist`), and `pvesh` lists
//! them.

use crate::base::command::Command;
use crate::base::reading::{Failure, Reading};
use crate::facts::pve::guest::Guest;
use crate::facts::pve::task::{MIGRATIONS, RunningTask};
use crate::read::pve::members::{Member, Members};
use crate::sys::process;
use crate::sys::root::Root;
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How long to wait for the task behind a config's lock, which only changes the advice.
const LOCK_TASK_LIMIT: Duration = Duration::from_secs(10);

/// An entry in the cluster's task list. A running task has no `endtime`.
#[derive(Debug, Deserialize)]
pub struct ListedTask {
    node: String,
    #[serde(rename = "type")]
    kind: String,
    /// The VMID. Empty for a backup of several guests.
    #[serde(default)]
    id: String,
    endtime: Option<serde_json::Value>,
}

impl ListedTask {
    /// Whether it may have set this lock on a guest, whose config is on `node`. A task for several
    /// guests, or for a clone's source, locks only guests of its own node.
    fn may_lock(&self, vmid: u32, node: &str, lock: &str) -> bool {
        let task = RunningTask { kind: self.kind.clone(), vmid: self.id.parse().ok() };
        self.endtime.is_none()
            && task.works_on(vmid, Some(lock))
            && (task.vmid == Some(vmid) || self.node == node)
    }
}

/// Describes the running task that may have set a guest's lock, or returns `None` if there is none
/// on any node.
pub fn find_lock_task(root: &Root, guest: &Guest, lock: &str) -> Reading<Option<String>> {
    let members = Members::read(root).map(Option::unwrap_or_default);
    list_tasks(LOCK_TASK_LIMIT)
        .and_then(|tasks| judge(&tasks, &members?, guest.vmid, &guest.node, lock))
        .into()
}

/// The running tasks that may move guests away from a node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Migrations {
    /// The guests that are being migrated.
    pub guests: BTreeSet<u32>,
    /// The bulk migrations, each as "`migrateall` on pve2". They pause between two guests.
    pub bulk: Vec<String>,
}

/// Returns the migrations from a node. The list does not say which guests the cluster's own bulk
/// migration moves, so that counts if the node `has_guests`.
pub fn find_migrations(
    tasks: &[ListedTask],
    node: &str,
    has_guests: bool,
    members: &BTreeMap<String, Member>,
) -> Migrations {
    let mut found = Migrations::default();
    for task in tasks.iter().filter(|task| task.endtime.is_none()) {
        let is_here = task.node == node;
        // The list keeps the tasks of a node that has gone down.
        let is_online = members.get(&task.node).is_some_and(|member| member.online == 1);
        let is_bulk = match task.kind.as_str() {
            "migrateall" => is_here,
            "bulk-migrate" => is_here || has_guests && is_online,
            _ => false,
        };
        if is_bulk {
            found.bulk.push(format!("`{}` on {}", task.kind, task.node));
        } else if is_here && MIGRATIONS.contains(&task.kind.as_str()) {
            found.guests.extend(task.id.parse::<u32>().ok());
        }
    }
    found
}

/// Returns the running and the recently ended tasks of all nodes.
pub fn list_tasks(limit: Duration) -> Result<Vec<ListedTask>, Failure> {
    let ask = Command::new("pvesh")
        .args(["get", "/cluster/tasks", "--output-format", "json"])
        .deadline(limit);
    let answer = process::ask(&ask).and_then(|outcome| outcome.json());
    answer.map_err(|error| Failure::new("list the cluster's tasks", format!("{error:#}")))
}

fn judge(
    tasks: &[ListedTask],
    members: &Members,
    vmid: u32,
    node: &str,
    lock: &str,
) -> Result<Option<String>, Failure> {
    if let Some(task) = tasks.iter().find(|task| task.may_lock(vmid, node, lock)) {
        return Ok(Some(format!("`{}` on {}", task.kind, task.node)));
    }
    match members.nodes.iter().find(|(_, member)| member.online != 1) {
        Some((node, _)) => Err(Failure::new(format!("ask {node} for its tasks"), "it is offline")),
        None => Ok(None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bulk_migration_counts_if_it_may_take_guests_from_the_node() {
        let members = [("pve1", 1), ("pve2", 1), ("pve3", 0)]
            .map(|(node, online)| (node.to_owned(), Member { online, ..Member::default() }))
            .into();
        for (kind, node, has_guests, counts) in [
            ("migrateall", "pve2", false, true),
            ("migrateall", "pve1", true, false),
            ("bulk-migrate", "pve2", false, true),
            ("bulk-migrate", "pve1", true, true),
            ("bulk-migrate", "pve1", false, false),
            ("bulk-migrate", "pve3", true, false),
            ("startall", "pve2", true, false),
        ] {
            let task = ListedTask {
                node: node.into(),
                kind: kind.into(),
                id: String::new(),
                endtime: None,
            };
            let found = find_migrations(&[task], "pve2", has_guests, &members);
            assert_eq!(found.bulk.len(), usize::from(counts), "{kind} on {node}");
        }
    }

    #[test]
    fn a_lock_is_left_behind_only_if_no_task_on_any_node_may_have_set_it() {
        let task = |kind: &str, id: &str, end: &str| {
            format!(r#"{{"node":"pve2","type":"{kind}","id":"{id}","starttime":5{end}}}"#)
        };
        let found = |task: &str, online: u8, lock: &str| {
            let tasks: Vec<ListedTask> = serde_json::from_str(&format!("[{task}]")).unwrap();
            let members =
                format!(r#"{{"nodelist":{{"pve1":{{"online":1}},"pve2":{{"online":{online}}}}}}}"#);
            judge(&tasks, &Members::parse(members.as_bytes()).unwrap(), 516, "pve2", lock)
        };
        let runs = |kind: &str| Ok(Some(format!("`{kind}` on pve2")));
        let (migration, ended) =
            (task("qmigrate", "516", ""), task("qmigrate", "516", r#","endtime":9"#));
        assert_eq!(found(&migration, 1, "migrate"), runs("qmigrate"));
        assert_eq!(found(&ended, 1, "migrate"), Ok(None));
        assert_eq!(found(&task("qmigrate", "517", ""), 1, "migrate"), Ok(None));
        let offline = found("", 0, "migrate").unwrap_err().to_string();
        assert_eq!(offline, "cannot ask pve2 for its tasks: it is offline");
        assert_eq!(found(&migration, 0, "migrate"), runs("qmigrate"));
        assert_eq!(found(&task("vzdump", "", ""), 1, "backup"), runs("vzdump"));
        assert_eq!(found(&task("vzdump", "517", ""), 1, "backup"), Ok(None));
        assert_eq!(found(&task("qmclone", "100", ""), 1, "clone"), runs("qmclone"));
        assert_eq!(found(&task("qmclone", "100", ""), 1, "migrate"), Ok(None));
        let beside_backup = |other: String| format!("{},{other}", task("vzdump", "", ""));
        let rollback = beside_backup(task("qmrollback", "516", ""));
        assert_eq!(found(&rollback, 1, "rollback"), runs("qmrollback"));
        assert_eq!(found(&beside_backup(task("qmclone", "100", "")), 1, "clone"), runs("qmclone"));
        assert_eq!(found(&beside_backup(task("vncproxy", "516", "")), 1, "rollback"), Ok(None));
        let elsewhere = task("vzdump", "", "").replace("pve2", "pve1");
        assert_eq!(found(&elsewhere, 1, "backup"), Ok(None));
    }
}
