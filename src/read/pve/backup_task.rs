//! Recognizes the start with which vzdump backs up a stopped VM. In its mode `stop`, vzdump starts
//! a VM that was running in the same way, and then resumes it. Only the task's log tells the two
//! apart (`PVE::VZDump::exec_backup_task`).

use crate::read::pve::guest_flock::title;
use crate::read::pve::task_log::TASKS;
use crate::read::pve::task_status::TaskLog;
use crate::sys::root::Root;

/// Whether this process was called by a backup task that found the VM stopped. A task leads its
/// process group.
pub fn is_backup_of_stopped_vm(root: &Root, vmid: u32) -> bool {
    let title = title(root, nix::unistd::getpgrp().as_raw().unsigned_abs());
    let log = title.and_then(|title| TaskLog::read(&root.path(backup_log(&title)?)));
    log.is_some_and(|log| found_stopped(&log, vmid))
}

/// Returns the path of the log, if this is the title of a backup's worker.
fn backup_log(title: &str) -> Option<String> {
    let upid = title.trim_end().strip_prefix("task ")?;
    let mut fields = upid.split(':').skip(4);
    let directory = fields.next()?.chars().next_back()?;
    (fields.next()? == "vzdump").then(|| format!("{TASKS}/{directory}/{upid}"))
}

/// One task backs up many guests, so only the last one counts. Its first status is vzdump's own;
/// later lines may come from a script.
fn found_stopped(TaskLog { said, error }: &TaskLog, vmid: u32) -> bool {
    // An earlier guest's hookscript may have printed the error of another task.
    let text = format!("\n{said}{}", error.as_deref().unwrap_or_default());
    let Some((_, last)) = text.rsplit_once("\nINFO: Starting Backup of VM ") else { return false };
    let status = last.lines().find_map(|line| line.strip_prefix("INFO: status = "));
    last.starts_with(&format!("{vmid} (qemu)\n")) && status == Some("stopped")
}
