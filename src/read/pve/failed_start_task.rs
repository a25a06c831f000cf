//! Finds a guest's last start on this node, if it failed and nothing suggests it has been fixed.

use crate::facts::pve::perl::lossy;
use crate::facts::pve::start_requirements::FailedStartTask;
use crate::read::pve::config::parse_config;
use crate::read::pve::node::GuestFile;
use crate::read::pve::task_log::{Task, Tasks, modified};
use crate::read::pve::task_status::quotable;
use crate::sys::root::Root;

/// Task types that make earlier starts irrelevant, because the VMID now belongs to another guest or
/// the guest has been on another node. Each is prefixed with `qm` or `vz`, except `qmigrate`.
const HISTORY_RESET_TASKS: [&str; 4] = ["create", "restore", "destroy", "migrate"];

/// Returns the last start of a stopped guest on this node if it failed, or `None` if its log is
/// unreadable.
/// A start that failed inside a backup has no start task, so it is not found.
pub fn failed_start_task(root: &Root, tasks: &Tasks, file: &GuestFile) -> Option<FailedStartTask> {
    let is_last = |task: &&Task| task.is_start(file.vmid) || is_new_beginning(task);
    let task = tasks.latest_of(file.vmid).find(is_last).filter(|task| task.is_start(file.vmid))?;
    let log = task.log().filter(|log| !task.was_stopped(log))?;
    let error = log.error.as_deref()?;
    // In both cases the guest was running at the time.
    let was_running = error.ends_with(" already running") || log.is_of_migration();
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
    })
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
