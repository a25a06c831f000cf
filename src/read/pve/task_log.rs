//! Finds and orders the logs of Proxmox VE's tasks on this node:
//! `/var/log/pve/tasks/X/UPID:NODE:PID:PSTART:START:TYPE:ID:USER:`. START is the task's start time
//! in Unix seconds and X is its last digit. PSTART is the start time of its process in hundredths
//! of a second since boot. All are hexadecimal (`PVE::Tools::upid_decode`, `PVE::RESTEnvironment`).
//!
//! After a power loss a node may boot with a clock that is years off and is corrected while guests
//! start. Tasks are therefore ordered by PSTART. The clock is only used to tell which logs are from
//! earlier boots, and the service records that before the first guest starts.

use crate::facts::boot::{TaskFacts, TaskKind, TaskStatus};
use crate::journal::run_files::{read_json, write_json};
use crate::read::pve::start_trigger::bulk_starter;
use crate::read::pve::task_status::TaskLog;
use crate::sys::procfs::{read_process_stat, was_killed};
use crate::sys::root::Root;
use crate::sys::time::{now, since_boot};
use anyhow::Result;
use serde::{Deserialize, Serialize};
use std::cell::RefCell;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

pub(super) const TASKS: &str = "/var/log/pve/tasks";
/// The file in `/run/rbd-preflight` that holds [`EarlierTasks`].
const EARLIER: &str = "late-start-earlier-tasks.json";
/// The errors of a task that was stopped. `pvesh` writes the last one for a worker that was killed
/// (`PVE::RESTEnvironment::fork_worker`).
const INTERRUPTED: [&str; 4] = [
    "received interrupt",
    "interrupted by signal",
    // A start that is waiting for QEMU swallows the signal's message. -1 is no exit code, but what
    // `PVE::Cmd::run` returns if it has none.
    "start failed: QEMU exited with code -1",
    "got unexpected control message",
];
/// How far a file's timestamp can lag behind the clock, because the kernel updates it per tick.
const FILE_TIMES: Duration = Duration::from_millis(20);
/// How many tasks of each type a report considers per guest.
const LATEST: usize = 5;
/// Task types that mean a stopped guest should not be started automatically, because it was stopped
/// on purpose or has been replaced. Each is prefixed with `qm`, `vz` or `ha`.
const AGAINST_START: [&str; 7] =
    ["stop", "shutdown", "suspend", "destroy", "create", "restore", "rollback"];

/// This node's tasks since a given point in time.
#[derive(Debug)]
pub struct Tasks {
    root: Root,
    earlier: EarlierTasks,
    /// The status of each task that is known to have ended.
    ended: RefCell<BTreeMap<PathBuf, TaskStatus>>,
    /// The snapshot taken by [`Tasks::latest`], which is never refreshed.
    latest: Option<LatestTasks>,
}

/// The latest tasks of each guest, and those that belong to no guest.
#[derive(Debug)]
struct LatestTasks {
    /// The newest first.
    by_guest: BTreeMap<Option<u32>, Vec<Task>>,
    /// Whether the service has recorded which tasks are from earlier boots.
    knows_boot: bool,
}

#[derive(Debug, Serialize, Deserialize)]
struct EarlierTasks {
    /// The boot time since the Unix epoch, according to the clock when the list was made.
    booted: Duration,
    logs: BTreeSet<PathBuf>,
}

/// [`EarlierTasks`] as text, since paths are slow to compare.
#[derive(Deserialize)]
struct EarlierNames {
    booted: Duration,
    logs: Vec<String>,
}

impl EarlierNames {
    fn names(&self) -> impl Iterator<Item = &str> {
        self.logs.iter().filter_map(|log| log.rsplit('/').next())
    }
}

/// The sort key of a task: its start time since boot (if it is known to be from this boot), whether
/// its date is not in the future, its date, and its start time since its own boot.
type TaskOrder = (Option<Duration>, bool, Duration, Duration);

impl Tasks {
    /// Returns a view of the tasks that start from now on.
    pub fn from_now(root: &Root) -> Self {
        Self::after(root, EarlierTasks { booted: Duration::ZERO, logs: logs(root).collect() })
    }

    /// Returns a view of this boot's tasks, including those that start later.
    pub fn of_this_boot(root: &Root) -> Self {
        Self::of_boot(root, since_boot(), now())
    }

    /// Returns a snapshot of the latest few tasks of each type for each guest. That is enough for a
    /// report, which then lists the logs once and reads a bounded number of them.
    pub fn latest(root: &Root) -> Self {
        Self::latest_at(root, since_boot(), now())
    }

    fn latest_at(root: &Root, uptime: Duration, now: Duration) -> Self {
        let recorded: Option<EarlierNames> = read_json(root, EARLIER).ok().flatten();
        let booted =
            recorded.as_ref().map_or(now.saturating_sub(uptime), |recorded| recorded.booted);
        let mut earlier_names: Vec<&str> = recorded.iter().flat_map(EarlierNames::names).collect();
        earlier_names.sort_unstable();
        let listed: Vec<(PathBuf, Vec<String>)> = directories(root).map(with_names).collect();
        let mut kinds: BTreeMap<_, Vec<(TaskOrder, &Path, &str)>> = BTreeMap::new();
        for (directory, names) in &listed {
            for name in names {
                let Some(task) = TaskName::parse(name) else { continue };
                let is_new = recorded.is_some() && earlier_names.binary_search(&&**name).is_err();
                let order = (is_new.then_some(task.begun), task.at <= now, task.at, task.begun);
                let latest = kinds.entry((task.vmid, task.kind)).or_default();
                if latest.get(LATEST - 1).is_none_or(|(oldest, ..)| *oldest < order) {
                    let position = latest.partition_point(|(other, ..)| *other > order);
                    latest.insert(position, (order, directory, name));
                    latest.truncate(LATEST);
                }
            }
        }
        let mut all: Vec<_> = kinds.into_values().flatten().collect();
        all.sort_by_key(|(order, ..)| Reverse(*order));
        let mut earlier = EarlierTasks { booted, logs: BTreeSet::new() };
        let mut latest = LatestTasks { by_guest: BTreeMap::new(), knows_boot: recorded.is_some() };
        for ((in_this_boot, ..), directory, name) in all {
            let Some(task) = Task::of(&directory.join(name)) else { continue };
            let by_clock = recorded.is_none() && task.fits_boot(uptime, now);
            if in_this_boot.is_none() && !by_clock {
                earlier.logs.insert(task.path.clone());
            }
            latest.by_guest.entry(task.vmid).or_default().push(task);
        }
        Self { latest: Some(latest), ..Self::after(root, earlier) }
    }

    /// A guest's tasks among the [`Tasks::latest`], of any boot, the newest first.
    pub fn latest_of(&self, vmid: u32) -> impl Iterator<Item = &Task> {
        self.latest.iter().filter_map(move |latest| latest.by_guest.get(&Some(vmid))).flatten()
    }

    /// How long ago one of the [`Tasks::latest`] began; `None` if its date is in the future.
    pub fn age_of(&self, task: &Task) -> Option<Duration> {
        let knows_boot = self.latest.as_ref().is_some_and(|latest| latest.knows_boot);
        let is_of_this_boot = knows_boot && !self.earlier.logs.contains(&task.path);
        let by_uptime = since_boot().checked_sub(task.begun).filter(|_| is_of_this_boot);
        by_uptime.or_else(|| now().checked_sub(task.at))
    }

    /// Returns the tasks of all boots, in no particular order.
    fn of_all_boots(&self) -> Vec<Task> {
        match &self.latest {
            Some(latest) => latest.by_guest.values().flatten().cloned().collect(),
            None => logs(&self.root).filter_map(|log| Task::of(&log)).collect(),
        }
    }

    fn of_boot(root: &Root, uptime: Duration, now: Duration) -> Self {
        let by_clock = || {
            let booted = now.saturating_sub(uptime);
            let is_of_this_boot = |task: Task| task.fits_boot(uptime, now);
            let logs = logs(root).filter(|log| !Task::of(log).is_some_and(is_of_this_boot));
            EarlierTasks { booted, logs: logs.collect() }
        };
        Self::after(root, read_json(root, EARLIER).ok().flatten().unwrap_or_else(by_clock))
    }

    fn after(root: &Root, earlier: EarlierTasks) -> Self {
        Self { root: root.clone(), earlier, ended: RefCell::default(), latest: None }
    }

    /// Records which tasks are from earlier boots, so that a clock jump has no effect.
    pub fn keep_boot(&self) -> Result<()> {
        write_json(&self.root, EARLIER, &self.earlier)
    }

    /// Returns the tasks, oldest first. Unreadable ones are skipped.
    pub fn read(&self) -> Vec<Task> {
        let mut tasks = self.of_all_boots();
        tasks.retain(|task| !self.earlier.logs.contains(&task.path));
        tasks.sort_by_key(|task| task.begun);
        tasks
    }

    /// Returns the tasks that start, stop or back up guests, each with its status.
    pub fn facts(&self) -> Vec<TaskFacts> {
        let facts = |task: &Task| {
            let kind = match task.vmid {
                Some(vmid) if task.is_start(vmid) => TaskKind::Start(vmid),
                Some(vmid) if task.is_against_start(vmid) => TaskKind::Stop(vmid),
                _ if task.kind == "vzdump" => TaskKind::Backup,
                _ if task.kind == "startall" => {
                    let starter = bulk_starter(&self.root, task.pid);
                    let is_at_work = task.worker(&self.root) == Worker::AtWork;
                    TaskKind::BulkStart(is_at_work.then_some(starter))
                }
                _ => return None,
            };
            Some(TaskFacts { kind, begun: task.begun, status: self.status(task) })
        };
        self.read().iter().filter_map(facts).collect()
    }

    fn status(&self, task: &Task) -> TaskStatus {
        if let Some(status) = self.ended.borrow().get(&task.path) {
            return status.clone();
        }
        // The log is complete once the worker is gone, so it is read second.
        let worker = task.worker(&self.root);
        let status = match (task.logged_status(), worker) {
            (Some(status), _) => status,
            (None, Worker::AtWork) => return TaskStatus::Running,
            // A stop would keep all deferred guests down, and would have left a line in this log.
            (None, Worker::Gone) if task.kind == "startall" => return TaskStatus::Done,
            (None, Worker::Killed | Worker::Gone) => TaskStatus::Stopped,
        };
        self.ended.borrow_mut().insert(task.path.clone(), status.clone());
        status
    }

    /// Whether one of `tasks` was working on this guest at that time, in seconds since 1970.
    pub fn was_working_on(&self, tasks: &[Task], vmid: u32, time: u64) -> bool {
        let mut tasks = tasks.iter().filter(|it| it.vmid == Some(vmid) || it.kind == "vzdump");
        tasks.any(|task| self.was_running_at(task, Duration::from_secs(time)))
    }

    /// `time` is since the Unix epoch.
    fn was_running_at(&self, task: &Task, time: Duration) -> bool {
        let end = modified(&task.path).filter(|_| self.status(task) != TaskStatus::Running);
        let end = end.unwrap_or_else(now) + Duration::from_secs(1);
        // If the clock was set back during the task, match after its start or before its end.
        match end < task.at {
            true => time >= task.at || time <= end,
            false => time >= task.at && time <= end,
        }
    }

    /// Returns when a start failed that was allowed at `allowed_at` and did not leave the guest
    /// running. Both times are since boot. Returns `None` if its task succeeded or is still
    /// running. A backup or rollback starts a guest without a start task, and such a start counts
    /// as having failed immediately.
    pub fn start_failed_at(&self, vmid: u32, allowed_at: Duration) -> Option<Duration> {
        let is_earlier_start = |task: &Task| {
            task.is_start(vmid) && task.begun <= allowed_at && !self.status(task).is_turned_away()
        };
        let Some(task) = self.read().into_iter().rfind(is_earlier_start) else {
            return Some(allowed_at);
        };
        let status = task.logged_status()?;
        let ended = since_boot().saturating_sub(now().checked_sub(modified(&task.path)?)?);
        match status {
            _ if ended + FILE_TIMES < allowed_at => Some(allowed_at),
            TaskStatus::Done => None,
            _ => Some(ended.max(allowed_at)),
        }
    }

    /// Returns when a file was last written, as time since boot, or zero if that was before the
    /// boot. Returns `None` if the guest has started since, in this boot or an earlier one.
    pub fn written_since_last_start(&self, vmid: u32, file: &Path) -> Option<Duration> {
        let Some(written) = modified(file) else { return Some(since_boot()) };
        let by_boot_clock = self.by_boot_clock(written);
        let is_later_start = |task: &&Task| {
            let is_comparable = by_boot_clock.is_none() || !self.earlier.logs.contains(&task.path);
            task.is_start(vmid) && task.at > written && is_comparable
        };
        let tasks = match self.latest {
            Some(_) => self.latest_of(vmid).cloned().collect(),
            None => self.of_all_boots(),
        };
        let mut starts = tasks.iter().filter(is_later_start);
        let is_old = starts.any(|task| task.logged_status() == Some(TaskStatus::Done));
        (!is_old).then_some(self.time_since_boot(written))
    }

    /// Converts a time since the Unix epoch. A time before the boot becomes zero.
    fn time_since_boot(&self, time: Duration) -> Duration {
        let by_clock = since_boot().saturating_sub(now().saturating_sub(time));
        self.by_boot_clock(time).unwrap_or(by_clock)
    }

    /// The same by the clock that the node has booted with, if the time then falls into this boot.
    /// If that clock was behind, a freshly written file looks old.
    fn by_boot_clock(&self, time: Duration) -> Option<Duration> {
        time.checked_sub(self.earlier.booted).filter(|at| *at <= since_boot())
    }
}

fn entries(directory: &Path) -> impl Iterator<Item = std::fs::DirEntry> + use<> {
    std::fs::read_dir(directory).into_iter().flatten().flatten()
}

fn directories(root: &Root) -> impl Iterator<Item = PathBuf> + use<> {
    entries(&root.path(TASKS)).map(|directory| directory.path())
}

fn with_names(directory: PathBuf) -> (PathBuf, Vec<String>) {
    let names = entries(&directory).filter_map(|log| log.file_name().into_string().ok()).collect();
    (directory, names)
}

fn logs(root: &Root) -> impl Iterator<Item = PathBuf> + use<> {
    directories(root).flat_map(|directory| entries(&directory)).map(|log| log.path())
}

/// Returns a file's modification time since the Unix epoch.
pub(super) fn modified(file: &Path) -> Option<Duration> {
    std::fs::metadata(file).ok()?.modified().ok()?.duration_since(UNIX_EPOCH).ok()
}

/// A task on this node, parsed from the name of its log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Task {
    /// Its start time: `begun` is since boot, and `at` is since the Unix epoch.
    begun: Duration,
    at: Duration,
    /// `qmstart`, `vzstop`, `startall`, …
    pub kind: String,
    pub vmid: Option<u32>,
    pid: u32,
    path: PathBuf,
}

/// The fields of a [`Task`], as the name of its log has them.
struct TaskName<'n> {
    begun: Duration,
    at: Duration,
    kind: &'n str,
    vmid: Option<u32>,
    pid: &'n str,
}

impl<'n> TaskName<'n> {
    fn parse(name: &'n str) -> Option<Self> {
        let mut fields = name.strip_prefix("UPID:")?.split(':').skip(1);
        let number = |text: Option<&str>| u64::from_str_radix(text?, 16).ok();
        Some(Self {
            pid: fields.next()?,
            begun: Duration::from_millis(number(fields.next())?.checked_mul(10)?),
            at: Duration::from_secs(number(fields.next())?),
            kind: fields.next()?,
            vmid: fields.next()?.parse().ok(),
        })
    }
}

impl Task {
    /// Parses the name of a task's log, which is its UPID.
    pub fn of(log: &Path) -> Option<Self> {
        let TaskName { begun, at, kind, vmid, pid } = TaskName::parse(log.file_name()?.to_str()?)?;
        let pid = u32::from_str_radix(pid, 16).ok()?;
        Some(Self { begun, at, kind: kind.to_owned(), vmid, pid, path: log.to_owned() })
    }

    /// Returns its start time since the Unix epoch.
    pub fn began_at(&self) -> Duration {
        self.at
    }

    /// The file of its log.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Whether, according to the clock, it started during the current boot.
    fn fits_boot(&self, uptime: Duration, now: Duration) -> bool {
        self.begun <= uptime && (now.saturating_sub(uptime)..=now).contains(&self.at)
    }

    /// Whether it starts this guest.
    pub fn is_start(&self, vmid: u32) -> bool {
        ["qmstart", "vzstart"].contains(&self.kind.as_str()) && self.vmid == Some(vmid)
    }

    /// Whether this task means that the guest should not be started automatically. A bulk shutdown
    /// (`stopall`) has a task for each running guest, and says nothing about the others.
    pub fn is_against_start(&self, vmid: u32) -> bool {
        let mut tools = ["qm", "vz", "ha"].iter();
        let action = tools.find_map(|tool| self.kind.strip_prefix(tool));
        action.is_some_and(|action| AGAINST_START.contains(&action)) && self.vmid == Some(vmid)
    }

    /// The end of its log; `None` if that cannot be read.
    pub fn log(&self) -> Option<TaskLog> {
        TaskLog::read(&self.path)
    }

    /// Returns its output and the error it ended with.
    pub fn said(&self) -> Option<(String, Option<String>)> {
        self.log().map(|TaskLog { said, error }| (said, error))
    }

    /// Whether its log shows that it was stopped.
    pub fn was_stopped(&self, TaskLog { said, error }: &TaskLog) -> bool {
        // `startall` catches the stop signal, prints it, and continues until it is killed.
        let has_caught_stop =
            self.kind == "startall" && said.lines().any(|line| INTERRUPTED.contains(&line));
        let is_stop = |error: &String| INTERRUPTED.iter().any(|words| error.contains(words));
        has_caught_stop || error.as_ref().is_some_and(is_stop)
    }

    /// Returns its final status, if the log has one.
    fn logged_status(&self) -> Option<TaskStatus> {
        let log = self.log()?;
        if self.was_stopped(&log) {
            return Some(TaskStatus::Stopped);
        }
        log.quote_error().map(TaskStatus::Failed).or(log.is_done().then_some(TaskStatus::Done))
    }

    /// Whether its worker may still be running.
    pub fn is_running(&self, root: &Root) -> bool {
        matches!(self.worker(root), Worker::AtWork)
    }

    /// Returns the state of its worker, which a later process with the same PID is not.
    fn worker(&self, root: &Root) -> Worker {
        let Ok(stat) = read_process_stat(root, self.pid) else { return Worker::AtWork };
        match stat.filter(|stat| u128::from(stat.started) == self.begun.as_millis() / 10) {
            Some(stat) if !stat.is_zombie() => Worker::AtWork,
            Some(_) => match was_killed(root, self.pid) {
                Some(true) => Worker::Killed,
                Some(false) => Worker::AtWork,
                None => Worker::Gone,
            },
            None => Worker::Gone,
        }
    }
}

/// The process of a task. If a command such as `pvesh` has begun the task, that command writes the
/// log's last line, however late, and only then reaps the worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Worker {
    /// It may still be running, or it has exited by itself and the last line is still to come.
    AtWork,
    /// A signal has ended it. There may be no last line for as long as its guests run.
    Killed,
    Gone,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::facts::boot::Starter;
    use crate::flow::deferred_starts::node_reading::has_failed_to_start;
    use crate::testing::{put, tree};

    /// Writes the log of a task, given its start in seconds after boot and the boot time.
    fn write(root: &Root, booted: u64, begun: u64, what: &str, text: &str) {
        let at = format!("{:08X}", booted + begun);
        let upid = format!("UPID:pve1:0000ABCD:{:08X}:{at}:{what}:root@pam:", begun * 100);
        put(root, &format!("{TASKS}/{}/{upid}", &at[7..]), text);
    }

    /// Creates a node with tasks of these start times, types and outputs.
    fn node(tasks: &[(u64, &str, &str)]) -> (tempfile::TempDir, Root) {
        let (directory, root) = tree::<&str>(&[]);
        tasks.iter().for_each(|(begun, what, text)| write(&root, 1_000_000, *begun, what, text));
        (directory, root)
    }

    /// Gives the tasks a worker process with this state and start time in seconds after boot.
    fn worker(root: &Root, state: &str, begun: u64) {
        let stat = format!("43981 (task UPID:a) b) {state} {}{} 0", "1 ".repeat(18), begun * 100);
        put(root, "/proc/43981/stat", stat);
    }

    fn of_boot(root: &Root, uptime: u64, now: u64) -> Tasks {
        Tasks::of_boot(root, Duration::from_secs(uptime), Duration::from_secs(now))
    }

    fn begun(tasks: &Tasks) -> Vec<u64> {
        tasks.read().iter().map(|task| task.begun.as_secs()).collect()
    }

    fn only_task(root: &Root) -> TaskFacts {
        of_boot(root, 60, 1_000_060).facts().remove(0)
    }

    fn set_modified(file: &Path, time: u64) {
        let file = std::fs::File::options().append(true).open(file).unwrap();
        file.set_modified(UNIX_EPOCH + Duration::from_secs(time)).unwrap();
    }

    #[test]
    fn a_clock_that_is_set_right_hides_no_task_of_this_boot_and_shows_none_of_another() {
        // The node boots with a clock that is days behind or a year ahead, and is soon corrected.
        for booted in [500_000, 32_000_000] {
            let (_directory, root) = node(&[(30, "startall:", "TASK OK\n")]);
            let of_service = of_boot(&root, 20, booted + 20);
            of_service.keep_boot().unwrap();
            assert_eq!(begun(&of_service), [0; 0], "the start of all guests was another boot's");
            write(&root, booted, 25, "qmstart:516", "");
            write(&root, 1_000_900, 40, "qmstart:517", "");
            assert_eq!(begun(&of_service), [25, 40]);
            assert_eq!(begun(&of_boot(&root, 50, 1_000_950)), [25, 40], "a hook after the jump");
        }
        let (_directory, root) = node(&[(30, "startall:", "TASK OK\n")]);
        assert_eq!(begun(&of_boot(&root, 600, 1_000_600)), [30], "without a service");
        assert_eq!(begun(&of_boot(&root, 600, 1_000_620)), [30], "and set by 20 s since");
        // Without a battery each boot has the same date.
        assert_eq!(begun(&of_boot(&root, 20, 1_000_020)), [0; 0]);
    }

    #[test]
    fn a_report_goes_by_the_latest_tasks_whatever_the_clock_said() {
        let latest = |root: &Root| {
            let tasks =
                Tasks::latest_at(root, Duration::from_mins(10), Duration::from_secs(2_000_000));
            let of_guest = tasks.latest_of(516).map(|task| task.begun.as_secs()).collect();
            (of_guest, begun(&tasks))
        };
        let (_directory, root) = node(&[(1, "qmstop:516", ""), (2, "qmstart:517", "")]);
        (10..100).for_each(|begun| write(&root, 1_000_000, begun, "qmstart:516", ""));
        write(&root, 32_000_000, 3, "qmstart:516", "");
        assert_eq!(latest(&root), (vec![99, 98, 97, 96, 95, 1], vec![]), "none is of next year");
        // This boot's clock is days behind.
        of_boot(&root, 0, 500_000).keep_boot().unwrap();
        write(&root, 500_000, 7, "qmstart:516", "");
        assert_eq!(latest(&root), (vec![7, 99, 98, 97, 96, 1], vec![7]));
    }

    #[test]
    fn what_begins_from_now_on_is_new() {
        let (_directory, root) = node(&[(30, "qmstart:516", "TASK OK\n")]);
        let tasks = Tasks::from_now(&root);
        assert_eq!(begun(&tasks), [0; 0]);
        let log = "kvm: no\nTASK ERROR: start failed:\nQEMU exited\n";
        write(&root, 1_000_000, 7, "qmstart:516", log);
        let said = ("kvm: no\n".to_owned(), Some("start failed:\nQEMU exited".to_owned()));
        assert_eq!(tasks.read()[0].said(), Some(said));
    }

    /// Makes the worker of a task that began after one second a zombie with this wait status.
    fn zombie(root: &Root, status: i32) {
        let stat = format!("43981 (task) Z {}100 {}{status}", "1 ".repeat(18), "0 ".repeat(29));
        put(root, "/proc/43981/stat", stat);
    }

    #[test]
    fn a_task_runs_until_its_worker_is_killed_gone_or_another_process() {
        let (_directory, root) = node(&[(1, "startall:", "Starting VM 516\n")]);
        put(&root, "/proc/43981/cgroup", "0::/system.slice/pvedaemon.service\n");
        worker(&root, "S", 1);
        let TaskFacts { kind, status, .. } = only_task(&root);
        assert_eq!(
            (kind, status),
            (TaskKind::BulkStart(Some(Starter::Person)), TaskStatus::Running)
        );
        zombie(&root, libc::SIGKILL);
        let TaskFacts { kind, status, .. } = only_task(&root);
        assert_eq!((kind, status), (TaskKind::BulkStart(None), TaskStatus::Stopped));
        let (_directory, root) = node(&[(1, "qmstart:516", "")]);
        for (state, begun) in [("Z", 1), ("S", 50)] {
            worker(&root, state, begun);
            assert_eq!(only_task(&root).status, TaskStatus::Stopped, "{state}");
        }
    }

    #[test]
    fn a_last_line_counts_however_late_it_comes() {
        let failed = TaskStatus::Failed("no".to_owned());
        for (what, exit_code, before, line, after) in [
            ("startall:", Some(0), TaskStatus::Running, "TASK OK\n", TaskStatus::Done),
            ("qmstart:516", Some(255), TaskStatus::Running, "TASK ERROR: no\n", failed),
            ("startall:", None, TaskStatus::Done, "received interrupt\n", TaskStatus::Stopped),
        ] {
            let (_directory, root) = node(&[(1, what, "")]);
            worker(&root, "S", 50);
            exit_code.inspect(|code| zombie(&root, code << 8));
            let tasks = of_boot(&root, 60, 1_000_060);
            assert_eq!(tasks.facts()[0].status, before, "{line}");
            write(&root, 1_000_000, 1, what, line);
            assert_eq!(tasks.facts()[0].status, after, "{line}");
        }
    }

    #[test]
    fn a_log_says_how_its_task_has_ended() {
        let failed = |error: &str| TaskStatus::Failed(error.to_owned());
        let timeout =
            format!("TASK ERROR: command 'kvm {}' failed: got timeout\n", "x".repeat(500));
        let short = "command 'kvm …' failed: got timeout";
        let refusal = "rbd-preflight: start refused (image-missing)\nrbd-preflight: see more\n\
            TASK ERROR: hookscript error for 516\n";
        for (what, log, status) in [
            ("qmstop:516", "TASK OK\n", TaskStatus::Done),
            ("qmstart:516", "TASK WARNINGS: 1\n", TaskStatus::Done),
            ("qmstart:516", "note\nTASK ERROR: no such bridge\n", failed("no such bridge")),
            ("qmstart:516", "kvm: no\nTASK ERROR: QEMU exited\n", failed("kvm: no; QEMU exited")),
            ("qmstart:516", &timeout, failed(short)),
            (
                "qmstart:516",
                refusal,
                failed("rbd-preflight: start refused (image-missing); hookscript error for 516"),
            ),
            ("qmstart:516", "TASK ERROR: received interrupt\n", TaskStatus::Stopped),
            (
                "qmstart:516",
                "\nTASK ERROR: start failed: QEMU exited with code -1\n",
                TaskStatus::Stopped,
            ),
            ("startall:", "TASK ERROR: got unexpected control message: \n", TaskStatus::Stopped),
            ("startall:", "received interrupt\nStarting VM 517\n", TaskStatus::Stopped),
            ("startall:", "received interrupt\nTASK OK\n", TaskStatus::Stopped),
            ("startall:", "Starting VM 5 failed: received interrupt\nTASK OK\n", TaskStatus::Done),
        ] {
            let (_directory, root) = node(&[(1, what, log)]);
            worker(&root, "S", 1);
            assert_eq!(only_task(&root).status, status, "{log}");
        }
    }

    #[test]
    fn a_person_decides_against_a_start_by_tasks_of_that_guest_alone() {
        let is_against = |what: &str| {
            let (_directory, root) = node(&[(1, what, "TASK OK\n")]);
            of_boot(&root, 60, 1_000_060).facts().iter().any(|it| it.kind == TaskKind::Stop(516))
        };
        for what in ["qmstop:516", "vzshutdown:516", "qmrestore:516", "vzcreate:516", "hastop:516"]
        {
            assert!(is_against(what), "{what}");
        }
        for what in ["qmstop:517", "stopall:", "qmstart:516", "vzdump:516", "qmigrate:516"] {
            assert!(!is_against(what), "{what}");
        }
    }

    #[test]
    fn a_task_was_at_work_on_its_guest_from_its_beginning_to_its_last_line() {
        let (_directory, root) = node(&[(5, "vzstart:516", "TASK ERROR: no\n")]);
        let tasks = of_boot(&root, 60, 1_000_060);
        set_modified(&tasks.read()[0].path, 1_000_020);
        let was_at = |vmid, time| tasks.was_working_on(&tasks.read(), vmid, time);
        assert!(was_at(516, 1_000_005) && was_at(516, 1_000_020));
        assert!(!was_at(516, 1_000_004) && !was_at(516, 1_000_030) && !was_at(517, 1_000_010));
        set_modified(&tasks.read()[0].path, 20);
        assert!(was_at(516, 1_000_006) && was_at(516, 19) && !was_at(516, 30), "set back");
    }

    #[test]
    fn a_start_has_failed_when_its_task_did() {
        // The task ended 4 s ago. Returns how long ago the start failed.
        let age = |what: &str, log: &str, let_through: u64| {
            let (_directory, root) = node(&[(1, what, log)]);
            let tasks = of_boot(&root, 60, 1_000_060);
            let file = std::fs::File::options().append(true).open(&tasks.read()[0].path).unwrap();
            let uptime = since_boot();
            file.set_modified(UNIX_EPOCH + now() - Duration::from_secs(4)).unwrap();
            let failed = tasks.start_failed_at(516, uptime - Duration::from_secs(let_through))?;
            Some((uptime - failed).as_secs_f32().round())
        };
        assert_eq!(age("qmstart:516", "TASK ERROR: QEMU exited\n", 9), Some(4.0));
        assert_eq!(age("qmstart:516", "TASK OK\n", 9), None);
        assert_eq!(age("qmstart:516", "still starting\n", 9), None);
        assert_eq!(age("qmstart:517", "TASK OK\n", 9), Some(9.0), "it has no task");
        assert_eq!(age("qmstart:516", "TASK OK\n", 2), Some(2.0), "that was an earlier start");
    }

    /// The second start has waited for the first one's lock, so it began before the hook ended.
    #[test]
    fn a_start_that_was_turned_away_hides_neither_a_success_nor_a_failure() {
        let timeout = "TASK ERROR: start failed: command 'kvm' failed: got timeout\n";
        for error in [
            "VM 516 already running",
            "VM is locked (snapshot)",
            "can't lock file '/var/lock/qemu-server/lock-516.conf' - got timeout",
        ] {
            let second = format!("TASK ERROR: {error}\n");
            for (first, has_failed) in [("TASK OK\n", false), (timeout, true)] {
                let (_directory, root) =
                    node(&[(1, "qmstart:516", first), (2, "qmstart:516", &second)]);
                let tasks = of_boot(&root, 60, 1_000_060);
                assert_eq!(has_failed_to_start(&tasks.facts(), 516), has_failed, "{error}");
                let failed_at = tasks.start_failed_at(516, Duration::from_secs(3));
                assert_eq!(failed_at.is_some(), has_failed, "{error}");
            }
        }
    }

    #[test]
    fn a_config_is_an_old_copy_only_if_the_guest_has_started_since() {
        let (_directory, root) =
            node(&[(100, "qmstart:516", "TASK OK\n"), (200, "qmstart:516", "TASK ERROR: no\n")]);
        put(&root, "/copy.conf", "");
        let written = |tasks: &Tasks, vmid, time| {
            set_modified(&root.path("/copy.conf"), time);
            tasks.written_since_last_start(vmid, &root.path("/copy.conf"))
        };
        let tasks = Tasks::of_this_boot(&root);
        assert_eq!(written(&tasks, 516, 1_000_050), None);
        assert_eq!(written(&tasks, 516, 1_000_150), Some(Duration::ZERO), "that start failed");
        assert_eq!(written(&tasks, 517, 1_000_050), Some(Duration::ZERO), "no start is known");
        assert!(written(&tasks, 516, now().as_secs()) > Some(Duration::ZERO));
        let behind = of_boot(&root, 10, 5010);
        assert_eq!(written(&behind, 516, 5001), Some(Duration::from_secs(1)), "written just now");
    }
}
