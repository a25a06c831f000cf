//! A task: a worker with a title and a log of its own, as `PVE::RESTEnvironment::fork_worker` makes
//! it.

use super::{Died, Outcome, config, guests};
use crate::layout::IN_HOST;
use nix::fcntl::{Flock, FlockArg};
use serde_json::{Value, json};
use std::fs::{File, OpenOptions, create_dir_all, read_dir, read_to_string};
use std::io::Write as _;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, ExitCode};
use std::time::{SystemTime, UNIX_EPOCH};

/// Runs `ACTION VMID ...` as a task of this kind, and follows it to its end. Its output comes on
/// stdout, and its error is returned.
pub fn run(kind: &str, id: &str, action: &[&str]) -> Outcome {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let (node, pid, begun) = (config::node()?, std::process::id(), begun()?);
    let upid = format!("UPID:{node}:{pid:08X}:{begun:08X}:{now:08X}:{kind}:{id}:root@pam:");
    let directory = format!("/var/log/pve/tasks/{:X}", now % 16);
    create_dir_all(&directory)?;
    let path = format!("{directory}/{upid}");
    let log = File::create(&path)?;
    let _listed = list_as_running(&upid)?;
    let mut worker = Command::new(format!("{IN_HOST}/bin/qm"));
    worker.arg0(format!("task {upid}")).args(action).env("STORM_TASK_LOG", &path);
    let status =
        worker.stdout(log.try_clone()?).stderr(log).stdin(std::process::Stdio::null()).status()?;
    let said = read_to_string(&path)?;
    let (said, end) = said.rsplit_once("TASK ").unwrap_or((&said, "ERROR: unexpected status"));
    print!("{said}");
    match end.trim_end().strip_prefix("ERROR: ") {
        Some(error) => Err(Died(error.to_owned())),
        None if status.success() => Ok(()),
        None => Err(Died("unexpected status".to_owned())),
    }
}

/// The tasks of all hosts. One runs for as long as its file is locked, so a power cut ends it.
fn task_list() -> String {
    format!("{IN_HOST}/guests/tasks")
}

fn list_as_running(upid: &str) -> Outcome<Flock<File>> {
    create_dir_all(task_list())?;
    let file = File::create(format!("{}/{upid}", task_list()))?;
    Flock::lock(file, FlockArg::LockExclusive).map_err(|(_, errno)| Died(errno.to_string()))
}

/// `pvesh get /cluster/tasks`, without the tasks that have ended.
pub fn running() -> Outcome<Value> {
    create_dir_all(task_list())?;
    let mut tasks = Vec::new();
    for entry in read_dir(task_list())? {
        let entry = entry?;
        let upid = entry.file_name().to_string_lossy().into_owned();
        let has_ended =
            Flock::lock(File::open(entry.path())?, FlockArg::LockSharedNonblock).is_ok();
        if !has_ended && let [_, node, _, _, _, kind, id, ..] = &Vec::from_iter(upid.split(':'))[..]
        {
            tasks.push(json!({ "upid": upid, "node": node, "type": kind, "id": id }));
        }
    }
    Ok(tasks.into())
}

/// When this process began, in hundredths of a second since the boot.
fn begun() -> Result<u64, Died> {
    let stat = read_to_string("/proc/self/stat")?;
    let field = stat.rsplit(')').next().and_then(|fields| fields.split_whitespace().nth(19));
    field.and_then(|begun| begun.parse().ok()).ok_or_else(|| Died(format!("not a stat: {stat}")))
}

/// The worker's side.
pub fn work(action: &[&str]) -> ExitCode {
    let outcome = guests::work(action);
    let log = std::env::var("STORM_TASK_LOG").and_then(|path| {
        OpenOptions::new().append(true).open(path).map_err(|_| std::env::VarError::NotPresent)
    });
    if let Ok(mut log) = log {
        let _ = match &outcome {
            Ok(()) => writeln!(log, "TASK OK"),
            Err(died) => writeln!(log, "TASK ERROR: {died}"),
        };
    }
    ExitCode::from(u8::from(outcome.is_err()))
}
