//! Determines what triggered a guest's start: a person, who sees a refusal and can retry, or a
//! program that tries only once. The titles of the hookscript's ancestor processes show which.
//!
//! Facts: `PVE::API2::Nodes` (`startall`), `PVE::RESTEnvironment::fork_worker`,
//! `PVE::HA::Resources::PVEVM`, `PVE::VZDump::QemuServer`, `PVE::CLI::qm` (`cleanup`, which
//! `qmeventd` runs after a guest's own reboot).

use crate::facts::boot::Starter;
use crate::read::pve::guest_flock::title;
use crate::read::pve::ha;
use crate::sys::procfs::read_process_stat;
use crate::sys::root::Root;
use std::time::Duration;

/// The transient unit in which our service has Proxmox VE start guests.
pub const BULK_START: &str = "rbd-preflight-bulk-start.service";
/// Set in that unit. Proxmox VE passes it on to each hookscript, which so recognizes its start even
/// if the bulk start has been killed. Whatever a hookscript leaves running inherits it too.
pub const DEFERRED: &str = "RBD_PREFLIGHT_DEFERRED_START";

/// The maximum number of ancestor processes to examine. A hookscript never has more.
const MAX_ANCESTORS: usize = 16;

/// Returns what is starting the guest, as seen from a process that Proxmox VE called for that
/// start. Unreadable processes count as a manual start, because they look the same.
pub fn starter(root: &Root, vmid: u32, parent: u32) -> Starter {
    if std::env::var_os(DEFERRED).is_some() && !is_requested_by_command(root, parent) {
        return Starter::Deferred;
    }
    for pid in above(root, parent) {
        let Some(title) = title(root, pid) else { break };
        match program(&title) {
            Some(Starter::Boot) => return bulk_starter(root, pid),
            Some(starter) => return starter,
            None => {}
        }
    }
    let is_managed = ha::managed(root).is_ok_and(|managed| managed.contains_key(&vmid));
    if is_managed { Starter::Program } else { Starter::Person }
}

/// Whether HA's local resource manager is among a process's ancestors.
pub fn is_below_ha(root: &Root, pid: u32) -> bool {
    let mut titles = above(root, pid).map_while(|pid| title(root, pid));
    titles.any(|title| title.split([' ', '/']).any(|word| word == "pve-ha-lrm"))
}

/// If `rbd-preflight start VMID` is among a process's ancestors, returns when it began, as a time
/// since the boot.
pub fn start_command_began(root: &Root, pid: u32) -> Option<Duration> {
    let is_start = |title: String| {
        let words: Vec<&str> = title.split(' ').collect();
        words[0].rsplit('/').next() == Some("rbd-preflight")
            && words.contains(&"start")
            && !words.contains(&"--all")
    };
    let command = above(root, pid).find(|pid| title(root, *pid).is_some_and(is_start))?;
    let started = read_process_stat(root, command).ok()??.started;
    Some(Duration::from_millis(started.checked_mul(10)?))
}

/// Whether the nearest task above a process is the child of a command such as `qm start`. One that
/// a bulk start has begun is that task's child, or an orphan.
fn is_requested_by_command(root: &Root, pid: u32) -> bool {
    let titles = above(root, pid).map_while(|pid| title(root, pid));
    let mut from_task = titles.skip_while(|title| task_type(title).is_none());
    let is_bulk_start = |title: &String| task_type(title) == Some("startall");
    from_task.next().is_some_and(|task| !is_bulk_start(&task))
        && from_task.next().is_some_and(|parent| !is_bulk_start(&parent))
}

/// Returns the type of the task that has called this hook, such as `qmstart`. A task leads its
/// process group (`PVE::RESTEnvironment::fork_worker`).
pub fn task_of_hook(root: &Root) -> Option<String> {
    let title = title(root, nix::unistd::getpgrp().as_raw().unsigned_abs())?;
    task_type(&title).map(str::to_owned)
}

/// Returns the type of a task, if this is the title of its worker.
fn task_type(title: &str) -> Option<&str> {
    title.strip_prefix("task UPID:")?.split(':').nth(4)
}

/// Returns a process and its ancestors.
pub fn above(root: &Root, pid: u32) -> impl Iterator<Item = u32> {
    let parent = |pid: &u32| Some(read_process_stat(root, *pid).ok()??.parent);
    let above = std::iter::successors(Some(pid), parent);
    above.take_while(|pid| *pid > 1).take(MAX_ANCESTORS)
}

/// Returns what triggered a bulk start, based on the cgroup of its task.
pub fn bulk_starter(root: &Root, pid: u32) -> Starter {
    let group = root.read_text(format!("/proc/{pid}/cgroup")).ok().flatten().unwrap_or_default();
    if group.contains(BULK_START) {
        Starter::Deferred
    } else if group.contains("/pvedaemon.service") || group.contains("/user.slice/") {
        // "Bulk Start" in the web interface, or `pvenode startall` in a shell.
        Starter::Person
    } else {
        Starter::Boot
    }
}

/// Classifies a process by its title, if it is a program that starts guests.
fn program(title: &str) -> Option<Starter> {
    if let Some(task) = task_type(title) {
        return match task {
            "startall" => Some(Starter::Boot),
            "vzdump" => Some(Starter::Program),
            _ => None,
        };
    }
    let mut words = title.split(' ').map(|word| word.rsplit('/').next().unwrap_or(word));
    let is_cleanup = title.split(' ').any(|word| word == "cleanup");
    let is_program = words.any(|word| word == "pve-ha-lrm" || word == "qm" && is_cleanup);
    is_program.then_some(Starter::Program)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sys::procfs::stat_text;
    use crate::testing::{put, tree};

    /// Returns the starter for a hookscript with these ancestors, nearest first.
    fn below(titles: &[&str]) -> Starter {
        let (_directory, root) = tree::<&str>(&[]);
        for (pid, title) in (100..).zip(titles) {
            put(&root, &format!("/proc/{pid}/cmdline"), title.replace(' ', "\0"));
            put(&root, &format!("/proc/{pid}/stat"), stat_text('S', pid + 1, 1, 0));
        }
        starter(&root, 516, 100)
    }

    #[test]
    fn a_start_at_boot_or_by_the_ha_manager_is_a_programs() {
        let task =
            |kind: &str| format!("task UPID:pve1:0000ABCD:00000001:67000000:{kind}:root@pam:");
        let (start, script) =
            (task("qmstart:516"), "/bin/sh /var/lib/vz/snippets/rbd-preflight 516 pre-start");
        let by = |above: &str| below(&[script, &start, above, "/sbin/init"]);
        assert_eq!(by(&task("startall:")), Starter::Boot);
        for above in [
            task("vzdump:516"),
            "pve-ha-lrm".to_owned(),
            "/usr/bin/perl -T /usr/sbin/qm cleanup 516 1 1".to_owned(),
        ] {
            assert_eq!(by(&above), Starter::Program, "{above}");
        }
        for above in ["pvedaemon worker", "/usr/bin/perl -T /usr/sbin/qm start 516", "-bash"] {
            assert_eq!(by(above), Starter::Person, "{above}");
        }
        assert_eq!(below(&[]), Starter::Person, "nothing can be read");
    }

    #[test]
    fn a_bulk_start_is_by_whom_its_service_belongs_to() {
        let title = "task UPID:pve1:0000ABCD:00000001:67000000:startall::root@pam:";
        for (service, starter_then) in [
            ("pve-guests", Starter::Boot),
            ("pvedaemon", Starter::Person),
            ("user.slice/user@0", Starter::Person),
            ("rbd-preflight-bulk-start", Starter::Deferred),
        ] {
            let group = format!("0::/system.slice/{service}.service\n");
            let (_directory, root) =
                tree(&[("/proc/100/cmdline", title), ("/proc/100/cgroup", &group)]);
            assert_eq!(starter(&root, 516, 100), starter_then);
        }
    }

    #[test]
    fn a_guest_that_ha_manages_is_started_by_it() {
        let resources = [("/etc/pve/ha/resources.cfg", "vm: 516\n\tstate started\n")];
        let (_directory, root) = tree(&resources);
        assert_eq!(starter(&root, 516, 100), Starter::Program);
        assert_eq!(starter(&root, 517, 100), Starter::Person);
    }
}
