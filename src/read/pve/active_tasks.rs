//! Reads the list of this node's running and recently ended tasks, which Proxmox VE rewrites
//! whenever one starts or ends (`PVE::RESTEnvironment::active_workers`). A line is `UPID SAVED` for
//! a running task, and `UPID SAVED END STATUS` for one that has ended.

use crate::facts::pve::task::RunningTask;
use crate::facts::survey::Survey;
use crate::read::pve::task_log::{TASKS, Task};
use crate::sys::root::Root;
use std::path::Path;

/// A task that ended up to this many seconds before a survey's time may still show in that survey.
const JUST_ENDED_SECS: u64 = 2;

/// Adds the tasks that were working on the guest during the survey. They only change advice, so a
/// list that cannot be read counts as empty.
pub fn add_running_tasks(root: &Root, survey: &mut Survey) {
    let list = root.read_text(format!("{TASKS}/active")).ok().flatten().unwrap_or_default();
    let since = survey.taken_at.saturating_sub(JUST_ENDED_SECS);
    let mut tasks = Vec::from_iter(list.lines().filter_map(|line| running(root, line, since)));
    tasks.retain(|task| task.works_on(survey.guest.vmid, survey.guest.locked()));
    survey.node.running_tasks = tasks;
}

/// Returns the task of a line, unless it had ended by the Unix time `since`.
fn running(root: &Root, line: &str, since: u64) -> Option<RunningTask> {
    let mut words = line.split(' ');
    let task = Task::of(Path::new(words.next()?))?;
    let was_running = match words.nth(1) {
        Some(end) => u64::from_str_radix(end, 16).ok()? >= since,
        // A task that was killed stays in the list until the next one starts.
        None => task.is_running(root),
    };
    was_running.then_some(RunningTask { kind: task.kind, vmid: task.vmid })
}
