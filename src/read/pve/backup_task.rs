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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{put, tree};

    fn backup_of(vmid: u32, status: &str) -> String {
        format!("INFO: Starting Backup of VM {vmid} (qemu)\nINFO: status = {status}\n")
    }

    /// Whether VM 516 counts as a reader if a task of this type starts it.
    fn only_reads(kind: &str, log: Option<&str>) -> bool {
        let upid = format!("UPID:pve1:0000ABCD:00000001:6700000A:{kind}:516:root@pam:");
        let title = format!("/proc/{}/cmdline", nix::unistd::getpgrp());
        let (_directory, root) = tree(&[(&title, format!("task {upid}"))]);
        if let Some(log) = log {
            put(&root, &format!("{TASKS}/A/{upid}"), log);
        }
        is_backup_of_stopped_vm(&root, 516)
    }

    #[test]
    fn a_vm_that_may_run_after_its_backup_does_not_start_beside_another_writer() {
        let (stopped, running) = (backup_of(516, "stopped"), backup_of(516, "running"));
        assert!(only_reads("vzdump", Some(&stopped)));
        assert!(!only_reads("vzdump", None));
        assert!(!only_reads("qmstart", Some(&stopped)));
        for log in [
            running.clone(),
            backup_of(515, "stopped"),
            // A script may print anything, such as the log of an earlier backup.
            format!("{running}INFO: status = stopped\n"),
            format!("{stopped}{running}"),
            format!("{stopped}TASK ERROR: job errors\n{running}"),
        ] {
            assert!(!only_reads("vzdump", Some(&log)), "{log}");
        }
    }
}
