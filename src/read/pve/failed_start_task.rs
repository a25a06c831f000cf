//! Finds a guest's last start on this node, if it failed and nothing suggests it has been fixed.

use crate::facts::pve::perl::lossy;
use crate::facts::pve::start_requirements::FailedStartTask;
use crate::facts::pve::task::is_already_running;
use crate::read::pve::config::parse_config;
use crate::read::pve::node::GuestFile;
use crate::read::pve::task_log::{Task, Tasks, modified};
use crate::read::pve::task_status::quotable;
use crate::sys::root::Root;
use std::collections::BTreeSet;

/// Task types that make earlier starts irrelevant, because the VMID now belongs to another guest or
/// the guest has been on another node. Each is prefixed with `qm` or `vz`, except `qmigrate`.
const HISTORY_RESET_TASKS: [&str; 4] = ["create", "restore", "destroy", "migrate"];

/// Returns the last start of a stopped guest on this node if it failed, or `None` if its log is
/// unreadable.
/// A start that failed inside a backup has no start task, so it is not found.
pub fn failed_start_task(root: &Root, tasks: &Tasks, file: &GuestFile) -> Option<FailedStartTask> {
    let is_last = |task: &&Task| task.is_start(file.vmid) || is_new_beginning(task);
    let mut latest = tasks.latest_of(file.vmid).filter(is_last).peekable();
    let had_process = latest.peek().is_some_and(|task| has_found_process(task));
    let task = latest.find(|task| !has_found_process(task))?;
    if !task.is_start(file.vmid) {
        return None;
    }
    let log = task.log().filter(|log| !task.was_stopped(log))?;
    let error = log.error.as_deref()?;
    // A start that times out can leave its QEMU behind. After any other failure, a process shows
    // that the guest has run since. The target of a migration starts a guest that runs elsewhere.
    let was_running = had_process && !error.ends_with("got timeout") || log.is_of_migration();
    // `check` evaluates our own hook's reasons again anyway.
    if was_running || log.own_refusal().is_some() {
        return None;
    }
    if created_at(root, file).is_some_and(|created| created > task.began_at().as_secs()) {
        return None;
    }
    let ended = modified(task.path());
    let written = modified(&root.path(&file.file));
    Some(FailedStartTask {
        age: tasks.age_of(task)?.as_secs(),
        error: quotable(error),
        cause: log.cause(),
        log: task.path().display().to_string(),
        config_changed: ended.zip(written).is_some_and(|(ended, written)| written > ended),
        unowned_cookies: BTreeSet::new(),
    })
}

/// Whether a start has failed only because the guest had a process already.
fn has_found_process(task: &Task) -> bool {
    task.log().and_then(|log| log.error).is_some_and(|error| is_already_running(&error))
}

fn is_new_beginning(task: &Task) -> bool {
    let action = task.kind.strip_prefix("qm").or_else(|| task.kind.strip_prefix("vz"));
    let is_listed = task.kind == "qmigrate"
        || action.is_some_and(|action| HISTORY_RESET_TASKS.contains(&action));
    is_listed && task.log().is_some_and(|log| log.is_done())
}

/// Returns a VM's creation time in Unix seconds, from `meta:
/// creation-qemu=10.1.2,ctime=1795410000`. The task logs are not enough, because the VM may have
/// been created on another node.
fn created_at(root: &Root, file: &GuestFile) -> Option<u64> {
    let config = parse_config(file.kind, &file.file, &file.read(root).ok()?);
    let meta = lossy(&config.main.last("meta")?.value);
    meta.split(',').find_map(|part| part.strip_prefix("ctime=")?.parse().ok())
}
