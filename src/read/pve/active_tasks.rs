//! Reads the list of this node's running and recently ended tasks, which Proxmox VE rewrites
//! whenever one starts or ends (`PVE::RESTEnvironment::active_workers`). A line is `UPID SAVED` for
//! a running task, and `UPID SAVED END STATUS` for one that has ended.
//!
//! A survey can show the traces of each task that had not ended when it began. The list is read
//! before and after the survey to find those, because its times depend on the node's clock.

use crate::facts::pve::task::RunningTask;
use crate::facts::survey::Survey;
use crate::read::pve::task_log::{TASKS, Task};
use crate::sys::root::Root;
use std::path::Path;

/// The list as it was before a survey.
pub struct TasksBeforeSurvey {
    /// `None` if the list could not be read.
    listed: Option<Vec<Task>>,
    running: Vec<Task>,
}

impl TasksBeforeSurvey {
    pub fn read(root: &Root) -> Self {
        let Some(list) = read_list(root) else { return Self { listed: None, running: Vec::new() } };
        let mut listed = Vec::new();
        let mut running = Vec::new();
        for ActiveListEntry { task, has_ended } in list {
            // A task that was killed has no end in the list until the next one starts.
            if !has_ended && task.is_running(root) {
                running.push(task.clone());
            }
            listed.push(task);
        }
        Self { listed: Some(listed), running }
    }

    /// Adds the tasks that were working on the guest during the survey. They only change advice, so
    /// none is added if the list cannot be read.
    pub fn add_running_tasks(&self, root: &Root, survey: &mut Survey) {
        let mut tasks = self.running.clone();
        tasks.extend(self.begun_since(root));
        let tasks = tasks.into_iter().map(|task| RunningTask { kind: task.kind, vmid: task.vmid });
        let guest = &survey.guest;
        survey.node.running_tasks =
            tasks.filter(|task| task.works_on(guest.vmid, guest.locked())).collect();
    }

    fn begun_since(&self, root: &Root) -> Vec<Task> {
        let Some(before) = &self.listed else { return Vec::new() };
        let now = read_list(root).into_iter().flatten().map(|entry| entry.task);
        now.filter(|task| !before.contains(task)).collect()
    }
}

struct ActiveListEntry {
    task: Task,
    has_ended: bool,
}

/// Returns `None` if the list cannot be read. It does not exist before the node's first task.
fn read_list(root: &Root) -> Option<Vec<ActiveListEntry>> {
    let text = root.read_text(format!("{TASKS}/active")).ok()?.unwrap_or_default();
    Some(text.lines().filter_map(parse_entry).collect())
}

fn parse_entry(line: &str) -> Option<ActiveListEntry> {
    let mut words = line.split(' ');
    let task = Task::of(Path::new(words.next()?))?;
    Some(ActiveListEntry { task, has_ended: words.nth(1).is_some() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::samples::sample_survey;
    use crate::testing::{put, tree};

    const ACTIVE: &str = "/var/log/pve/tasks/active";

    /// Returns the types of the tasks that count for guest 516. Only the process 2 is alive.
    fn counted(before: &str, after: &str) -> Vec<String> {
        let (_directory, root) = tree(&[(ACTIVE, before)]);
        put(&root, "/proc/2/stat", format!("2 (task) S {}100 0", "1 ".repeat(18)));
        let tasks = TasksBeforeSurvey::read(&root);
        put(&root, ACTIVE, after);
        let mut survey = sample_survey();
        tasks.add_running_tasks(&root, &mut survey);
        survey.node.running_tasks.into_iter().map(|task| task.kind).collect()
    }

    #[test]
    fn a_task_counts_unless_it_had_ended_when_the_survey_began() {
        let line = |pid: u32, what: &str, rest: &str| {
            format!("UPID:pve1:{pid:08X}:00000064:67000000:{what}:root@pam: {rest}\n")
        };
        let running = line(2, "qmstop:516", "0");
        let ended = line(2, "qmstop:516", "1 7FFFFFFF OK");
        let killed = line(3, "qmstop:516", "0");
        let of_other_guest = line(2, "qmstop:517", "0");
        for (before, after, counts) in [
            (&*running, &*running, true),
            (&running, &ended, true),
            // The list keeps only a few of the tasks that have ended.
            (&running, "", true),
            ("", &running, true),
            ("", &ended, true),
            (&ended, &ended, false),
            (&killed, &killed, false),
            (&of_other_guest, &of_other_guest, false),
        ] {
            let expected: &[&str] = if counts { &["qmstop"] } else { &[] };
            assert_eq!(counted(before, after), expected, "{before:?}, then {after:?}");
        }
    }
}
