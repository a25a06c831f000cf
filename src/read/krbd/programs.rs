//! Finds the librados clients on this node: QEMU, `rbd`, `rbd-nbd`, backups. Nothing maps a client
//! address to a process, because a client has no port and the library picks the address's nonce
//! (`Messenger::create_client_messenger` in Ceph's `src/msg/Messenger.cc`). The only evidence is
//! which processes have the library loaded, and their command lines.

use crate::facts::krbd::holders::Process;
use crate::facts::pve::own_snippet::NAME;
use crate::facts::watcher_location::WatcherLocation;
use crate::rbd::spec::Spec;
use crate::read::krbd::holders::{process, processes};
use crate::sys::root::Root;
use crate::sys::time::since_boot;
use libc::{ENOENT, ESRCH};
use std::time::Duration;
use std::{fs, io};

/// The maximum number of processes to list.
const MAX_LISTED: usize = 4;
/// How long after boot a client without a process is attributed to the previous boot. Ceph drops a
/// dead client within 30 s of its own start, but may be slow to start after a power failure.
const AFTER_BOOT: Duration = Duration::from_secs(600);

/// The programs of this node that have librados loaded.
#[derive(Debug)]
pub struct Programs {
    found: Vec<Program>,
    /// Every process of the node could be read.
    complete: bool,
}

#[derive(Debug)]
struct Program {
    process: Process,
    /// This tool runs it.
    is_own: bool,
    /// Its command line, which may hold a key: it is never shown.
    arguments: Vec<String>,
}

/// Finds all of them, except this tool's own processes.
pub fn of_ceph(root: &Root) -> Programs {
    let Ok(mut pids) = processes(root) else {
        return Programs { found: Vec::new(), complete: false };
    };
    pids.sort_unstable();
    let mut all = Programs { found: Vec::new(), complete: true };
    for pid in pids {
        match read_process(root, pid) {
            Ok(program) => all.found.extend(program),
            Err(error) if matches!(error.raw_os_error(), Some(ENOENT | ESRCH)) => {}
            Err(_) => all.complete = false,
        }
    }
    all
}

/// Reads a process; `None` if it does not use Ceph's library, or is one of this tool's.
fn read_process(root: &Root, pid: u32) -> io::Result<Option<Program>> {
    let directory = root.path(format!("/proc/{pid}"));
    if pid == std::process::id() || is_this_tool(root, pid) {
        return Ok(None);
    }
    let maps = fs::read(directory.join("maps"))?;
    if !String::from_utf8_lossy(&maps).contains("/librados.so") {
        return Ok(None);
    }
    let line = fs::read(directory.join("cmdline"))?;
    let words = line.split(|byte| *byte == 0);
    let arguments = words.map(|word| String::from_utf8_lossy(word).into_owned()).collect();
    let status = fs::read_to_string(directory.join("status")).unwrap_or_default();
    let parent = status.lines().find_map(|line| line.strip_prefix("PPid:")?.trim().parse().ok());
    let is_own = parent.is_some_and(|parent| is_this_tool(root, parent));
    Ok(Some(Program { process: process(pid, &directory), is_own, arguments }))
}

fn is_this_tool(root: &Root, pid: u32) -> bool {
    let name = fs::read_to_string(root.path(format!("/proc/{pid}/comm")));
    name.is_ok_and(|name| name.trim_end() == NAME)
}

impl Programs {
    pub fn pids(&self) -> impl Iterator<Item = u32> {
        self.found.iter().map(|program| program.process.pid)
    }

    /// Locates a client of this node that has an image open. A process is named only if its command
    /// line contains the image, because administrators may kill it. `guests` are the guests whose
    /// configs reference the image.
    pub fn place_of(&self, image: &Spec, guests: &[u32]) -> WatcherLocation {
        let naming = |program: &&Program| !program.is_own && program.names(image);
        let naming: Vec<&Program> = self.found.iter().filter(naming).collect();
        if !naming.is_empty() {
            return WatcherLocation::ThisNode(Some(list(&naming)));
        }
        let may_have_it = |program: &Program| match program.process.guest {
            _ if program.is_own => program.names(image),
            // A disk that was added while the VM runs is not on its command line.
            Some(guest) => guests.contains(&guest),
            None => true,
        };
        if !self.complete || self.found.iter().any(may_have_it) {
            return WatcherLocation::ThisNode(None);
        }
        WatcherLocation::Lost { by_reboot: since_boot() < AFTER_BOOT }
    }
}

fn list(programs: &[&Program]) -> String {
    let named = programs.iter().take(MAX_LISTED).map(|program| program.process.to_string());
    let named = named.collect::<Vec<_>>().join(", ");
    match programs.len().saturating_sub(MAX_LISTED) {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}

impl Program {
    fn names(&self, image: &Spec) -> bool {
        names_image(self.arguments.iter().map(String::as_str), image)
    }
}

/// Whether a command line names the image. Paths of krbd devices do not count, since the kernel has
/// its own client.
pub fn names_image<'a>(mut arguments: impl Iterator<Item = &'a str>, image: &Spec) -> bool {
    arguments.any(|word| {
        !word.contains("/dev/rbd")
            && holds_name(word, &image.image)
            && !is_of_another_pool(word, &image.pool)
    })
}

/// Whether a word of QEMU's command line (`"pool":"vms"`) is about an image of another pool.
fn is_of_another_pool(word: &str, pool: &str) -> bool {
    let named = word.split_once("\"pool\":\"").and_then(|(_, rest)| rest.split('"').next());
    named.is_some_and(|named| named != pool)
}

/// Whether `word` contains `name`, other than as part of a longer name.
pub fn holds_name(word: &str, name: &str) -> bool {
    let part = |c: char| c.is_alphanumeric() || ['-', '_', '.'].contains(&c);
    word.match_indices(name).any(|(at, _)| {
        let before = word[..at].chars().next_back();
        let after = word[at + name.len()..].chars().next();
        !before.is_some_and(part) && !after.is_some_and(part)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIBRARY: &str = "7f0000000000-7f0000001000 r-xp 00000000 08:01 5 \
        /usr/lib/x86_64-linux-gnu/librados.so.2.0.0\n";

    /// A node with these processes: number, name, command line, whether it uses Ceph's library.
    fn node(processes: &[(u32, &str, &str, bool)]) -> (tempfile::TempDir, Root) {
        let directory = tempfile::tempdir().unwrap();
        let root = Root::new(directory.path());
        for (pid, name, line, uses) in processes {
            let place = root.path(format!("/proc/{pid}"));
            fs::create_dir_all(&place).unwrap();
            fs::write(place.join("comm"), format!("{name}\n")).unwrap();
            fs::write(place.join("cmdline"), line.replace(' ', "\0")).unwrap();
            fs::write(place.join("maps"), if *uses { LIBRARY } else { "" }).unwrap();
        }
        (directory, root)
    }

    fn image() -> Spec {
        Spec { pool: "rbd".into(), namespace: None, image: "vm-100-disk-0".into() }
    }

    fn seen(processes: &[(u32, &str, &str, bool)]) -> WatcherLocation {
        let (_directory, root) = node(processes);
        of_ceph(&root).place_of(&image(), &[100])
    }

    fn is_lost(place: &WatcherLocation) -> bool {
        matches!(place, WatcherLocation::Lost { .. })
    }

    #[test]
    fn a_client_on_this_node_is_named_by_its_command_line() {
        let line = r#"/usr/bin/kvm -id 105 -blockdev {"driver":"rbd","pool":"rbd","image":"vm-100-disk-0"}"#;
        let kvm = (7, "kvm", line, true);
        let line = "/usr/bin/kvm -id 100 -drive file=/dev/rbd-pve/f/rbd/vm-100-disk-0";
        let krbd = (8, "kvm", line, true);
        let other = (9, "rbd", "rbd export rbd/vm-100-disk-01 -", true);
        let tail = (10, "tail", "tail -f rbd/vm-100-disk-0", false);
        let named = |words: &str| WatcherLocation::ThisNode(Some(words.to_owned()));
        assert_eq!(seen(&[kvm, krbd, other, tail]), named("process 7 (kvm, guest 105)"));
        let nbd = (11, "rbd-nbd", "rbd-nbd map rbd/vm-100-disk-0@s --keyring=/k", true);
        assert_eq!(seen(&[nbd]), named("process 11 (rbd-nbd)"), "and no more of its command line");
    }

    /// People end what is named.
    #[test]
    fn no_process_is_named_that_may_have_another_image_open() {
        let backup = (5, "python3", "python3 backup.py", true);
        assert_eq!(seen(&[backup]), WatcherLocation::ThisNode(None));
        let hot_plugged = (6, "kvm", "/usr/bin/kvm -id 100", true);
        assert_eq!(seen(&[hot_plugged]), WatcherLocation::ThisNode(None));
        let line = r#"/usr/bin/kvm -id 105 -blockdev {"driver":"rbd","pool":"old","image":"vm-100-disk-0"}"#;
        let other_pool = (7, "kvm", line, true);
        assert!(is_lost(&seen(&[other_pool])));
    }

    /// After a power cut: the client is gone, and this tool's service starts one guest after
    /// another.
    #[test]
    fn neither_this_tool_nor_other_guests_are_taken_for_a_client_that_is_gone() {
        let service = (183, NAME, "/usr/bin/rbd-preflight start --all --onboot", true);
        let line = r#"/usr/bin/kvm -id 105 -blockdev {"driver":"rbd","pool":"rbd","image":"vm-105-disk-0"}"#;
        let guest = (185, "kvm", line, true);
        assert!(is_lost(&seen(&[service, guest])));
    }

    #[test]
    fn a_command_that_this_tool_runs_is_not_named() {
        let service = (183, NAME, "/usr/bin/rbd-preflight repair 100", true);
        let rebuild = (184, "rbd", "rbd object-map rebuild rbd/vm-100-disk-0", true);
        let (_directory, root) = node(&[service, rebuild]);
        fs::write(root.path("/proc/184/status"), "Name:\trbd\nPPid:\t183\n").unwrap();
        assert_eq!(of_ceph(&root).place_of(&image(), &[100]), WatcherLocation::ThisNode(None));
    }
}
