//! Finds the librados clients on this node (QEMU, `rbd`, `rbd-nbd`, backups), and which of them
//! owns a watch. Nothing maps a client address to a process, because a client has no port and the
//! library picks the address's nonce (`Messenger::create_client_messenger` in Ceph's
//! `src/msg/Messenger.cc`). But a watch's cookie is an address in the memory of its process.

use crate::base::reading::Failure;
use crate::facts::krbd::holders::Process;
use crate::facts::pve::our_snippet::NAME;
use crate::facts::watcher_location::WatcherLocation;
use crate::rbd::spec::Spec;
use crate::read::krbd::holders::{process, processes};
use crate::read::open_purpose::{OpenImages, is_copying_disk, names_image, vm_of};
use crate::sys::procfs::{in_memory, own_memory};
use crate::sys::root::Root;
use crate::sys::time::since_boot;
use libc::{ENOENT, ESRCH};
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::OnceLock;
use std::time::Duration;
use std::{fs, io};

/// The maximum number of processes to list.
const MAX_LISTED: usize = 4;
/// How long after boot a client without a process is attributed to the previous boot. Ceph drops a
/// dead client within 30 s of its own start, but may be slow to start after a power failure.
const AFTER_BOOT: Duration = Duration::from_mins(10);

/// The programs of this node that have librados loaded.
pub struct Programs {
    found: Vec<Program>,
    /// Every process of the node could be read.
    complete: bool,
    /// How long a VM's headers have to answer before its QEMU is asked for its images.
    limit: Duration,
}

pub struct Program {
    pub process: Process,
    /// This tool runs it.
    is_own: bool,
    /// Its command line, which may hold a key: it is never shown.
    arguments: Vec<String>,
    /// Its writable memory, including a guest's RAM.
    memory: Vec<Range<u64>>,
    open_images: OnceLock<Option<OpenImages>>,
}

/// Finds all of them, except this tool's own processes.
pub fn of_ceph(root: &Root, limit: Duration) -> Programs {
    let Ok(mut pids) = processes(root) else {
        return Programs { found: Vec::new(), complete: false, limit };
    };
    pids.sort_unstable();
    let mut all = Programs { found: Vec::new(), complete: true, limit };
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
    let maps = String::from_utf8_lossy(&maps);
    if !maps.contains("/librados.so") {
        return Ok(None);
    }
    let line = fs::read(directory.join("cmdline"))?;
    let words = line.split(|byte| *byte == 0);
    let arguments: Vec<_> = words.map(|word| String::from_utf8_lossy(word).into_owned()).collect();
    let status = fs::read_to_string(directory.join("status")).unwrap_or_default();
    let parent = status.lines().find_map(|line| line.strip_prefix("PPid:")?.trim().parse().ok());
    let is_own = parent.is_some_and(|parent| is_this_tool(root, parent));
    let mut process = process(pid, &directory);
    process.guest = process.guest.or_else(|| vm_of(&arguments));
    let memory = own_memory(&maps);
    Ok(Some(Program { process, is_own, arguments, memory, open_images: OnceLock::new() }))
}

fn is_this_tool(root: &Root, pid: u32) -> bool {
    let name = fs::read_to_string(root.path(format!("/proc/{pid}/comm")));
    name.is_ok_and(|name| name.trim_end() == NAME)
}

impl Programs {
    /// Returns the programs into whose memory any of these watch cookies points, each with those
    /// cookies. A cookie may also fit a program by chance.
    pub fn owners(
        &self,
        root: &Root,
        cookies: &[u64],
    ) -> Result<Vec<(&Program, BTreeSet<u64>)>, Failure> {
        let mut owners = Vec::new();
        for program in self.found.iter().filter(|it| cookies.iter().any(|at| it.may_hold(*at))) {
            let own = BTreeSet::from_iter(in_memory(root, program.process.pid, cookies)?);
            owners.extend((!own.is_empty()).then_some((program, own)));
        }
        Ok(owners)
    }

    /// Locates a watch of this node on an image. A process is named only if it has the image open,
    /// because administrators may kill it. `guests` are the guests whose configs reference the
    /// image. Unless `may_ask`, no QEMU is queried.
    pub fn locate(
        &self,
        root: &Root,
        image: &Spec,
        cookie: u64,
        guests: &[u32],
        may_ask: bool,
    ) -> WatcherLocation {
        let is_in_config =
            |program: &Program| program.process.guest.is_some_and(|vmid| guests.contains(&vmid));
        let owners: Vec<&Program> = match may_ask {
            true => self.owners(root, &[cookie]).into_iter().flatten().map(|it| it.0).collect(),
            false => self.found.iter().filter(|program| program.may_hold(cookie)).collect(),
        };
        let mut named = owners.clone();
        named.retain(|program| {
            let is_expected = program.names(image) || is_in_config(program);
            !program.is_own && (is_expected || may_ask && self.has_added(root, program, image))
        });
        if owners.is_empty() {
            let all = self.found.iter().filter(|program| !program.is_own && program.names(image));
            named = all.filter(|it| !may_ask || self.still_has(root, it, image)).collect();
        }
        if !named.is_empty() {
            return WatcherLocation::ThisNode(Some(list(&named)));
        }
        let may_have_it = |program: &Program| match program.process.guest {
            _ if program.is_own => program.names(image),
            // A disk that was added while the VM runs is not on its command line.
            Some(_) => is_in_config(program) || program.may_hold(cookie),
            None => true,
        };
        if !self.complete || self.found.iter().any(may_have_it) {
            return WatcherLocation::ThisNode(None);
        }
        WatcherLocation::Lost { by_reboot: since_boot() < AFTER_BOOT }
    }

    /// Asks a program what it has open, at most once. Returns `None` if it could not be asked.
    pub fn open_images<'a>(&self, root: &Root, program: &'a Program) -> Option<&'a OpenImages> {
        let read = || OpenImages::read(root, program.process.pid, self.limit);
        program.open_images.get_or_init(read).as_ref()
    }

    /// Whether the owner of a watch is a VM that has opened the image since its start. QEMU does
    /// not safely say which image is the target of a copy, so there the watch has to suffice.
    fn has_added(&self, root: &Root, owner: &Program, image: &Spec) -> bool {
        is_copying_disk(root, owner.process.pid, &owner.arguments)
            || self.open_images(root, owner).is_some_and(|open| open.has(image))
    }

    /// Whether a program that was started with the image has it open. A VM may have given it back.
    fn still_has(&self, root: &Root, program: &Program, image: &Spec) -> bool {
        vm_of(&program.arguments).is_none()
            || self.open_images(root, program).is_some_and(|open| open.has(image))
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
    fn may_hold(&self, cookie: u64) -> bool {
        self.memory.iter().any(|piece| piece.contains(&cookie))
    }

    fn names(&self, image: &Spec) -> bool {
        names_image(self.arguments.iter().map(String::as_str), image)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIBRARY: &str = "7f0000000000-7f0000001000 r-xp 00000000 08:01 5 \
        /usr/lib/x86_64-linux-gnu/librados.so.2.0.0\n";

    const COOKIE: u64 = 0x7e00_0000_1000;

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
        of_ceph(&root, Duration::ZERO).locate(&root, &image(), COOKIE, &[100], true)
    }

    /// Neither QEMU answers. Both were started with the image, and one has given it back.
    #[test]
    fn the_cookie_tells_which_process_owns_a_watch() {
        let line = |vmid| format!("kvm -id {vmid} -drive file=rbd:rbd/vm-100-disk-0");
        let (_directory, root) =
            node(&[(7, "kvm", &line(105), true), (8, "kvm", &line(106), true)]);
        let heap = "7e0000000000-7e0000021000 rw-p 00000000 00:00 0\n";
        fs::write(root.path("/proc/8/maps"), format!("{heap}{LIBRARY}")).unwrap();
        let named = WatcherLocation::ThisNode(Some("process 8 (kvm, guest 106)".to_owned()));
        assert_eq!(
            of_ceph(&root, Duration::ZERO).locate(&root, &image(), COOKIE, &[100], true),
            named
        );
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
        let place = of_ceph(&root, Duration::ZERO).locate(&root, &image(), COOKIE, &[100], true);
        assert_eq!(place, WatcherLocation::ThisNode(None));
    }
}
