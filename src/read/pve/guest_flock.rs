//! Proxmox VE's per-guest `flock` (`PVE::AbstractConfig::lock_config`). A task holds it while it
//! starts, stops, migrates or changes the guest on this node, which includes the time between
//! mapping the disks and QEMU opening them. A clone holds a shared lock on its source
//! (`lock_config_shared`).

use crate::base::reading::{Failure, Reading};
use crate::facts::pve::config_types::Kind;
use crate::facts::pve::task::MIGRATIONS;
use crate::read::pve::node::find_guest;
use crate::sys::private_dir::lock_within;
use crate::sys::root::Root;
use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg, OFlag, open};
use nix::sys::stat::Mode;
use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

/// How long to retry before the lock counts as held. Another run of this tool that only probes the
/// lock holds it for less than a millisecond.
const PROBE: Duration = Duration::from_millis(100);

/// Returns a guest's lock file (`PVE::QemuConfig`, `PVE::LXC::Config`). Proxmox VE creates it when
/// it first locks the guest after a boot.
fn file(kind: Kind, vmid: u32) -> String {
    match kind {
        Kind::Qemu => format!("/var/lock/qemu-server/lock-{vmid}.conf"),
        Kind::Lxc => format!("/run/lock/lxc/pve-config-{vmid}.lock"),
    }
}

/// Blocks Proxmox VE's tasks on a guest until it is dropped. A task waits 10 s for the lock and
/// then fails.
#[derive(Debug)]
#[must_use = "the guest is PVE's again as soon as this is dropped"]
pub struct HeldLock(Vec<Flock<File>>);

impl HeldLock {
    /// Returns the processes currently waiting for the lock.
    pub fn waiting(&self, root: &Root) -> Result<Vec<Waiting>, Failure> {
        let inodes: Vec<u64> =
            self.0.iter().filter_map(|file| Some(file.metadata().ok()?.ino())).collect();
        let missing = || Failure::errno("read /proc/locks", Errno::ENOENT as i32);
        let locks = root.read_text("/proc/locks")?.ok_or_else(missing)?;
        let waiting = locks.lines().filter_map(|line| waiter(line, &inodes));
        Ok(waiting.map(|pid| Waiting { title: title(root, pid) }).collect())
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Waiting {
    /// The process title, or `None` if it is unreadable. A task's title is `task
    /// UPID:NODE:PID:PSTART:START:TYPE:ID:USER:` (`PVE::RESTEnvironment::fork_worker`).
    title: Option<String>,
}

/// Task types that delete, rename or replace a guest's images. Ceph refuses this while the image is
/// open, and the task stops halfway: `qm destroy` removes the config and leaves the image.
const REPLACING: &str = "imgdel move_volume \
    qmcreate qmdelsnapshot qmdestroy qmmove qmrestore qmrollback qmtemplate \
    vzcreate vzdelsnapshot vzdestroy vzrestore vzrollback";

impl Waiting {
    /// The type of the task if it deletes, renames or replaces images: `qmdestroy`.
    pub fn replaces_images(&self) -> Option<&'static str> {
        let kind = self.task_type()?;
        REPLACING.split(' ').find(|replacing| *replacing == kind)
    }

    pub fn is_migration(&self) -> bool {
        self.task_type().is_some_and(|kind| MIGRATIONS.contains(&kind))
    }

    fn task_type(&self) -> Option<&str> {
        let (_, upid) = self.title.as_deref()?.split_once("UPID:")?;
        upid.split(':').nth(4)
    }

    pub fn is_unknown(&self) -> bool {
        self.title.is_none()
    }
}

/// Returns the PID from a `/proc/locks` line if that process is waiting for one of these inodes:
/// `5: -> FLOCK  ADVISORY  WRITE 2110 00:1a:1187 0 EOF`.
fn waiter(line: &str, inodes: &[u64]) -> Option<u32> {
    let mut words = line.split_whitespace().skip(1);
    if (words.next()?, words.next()?) != ("->", "FLOCK") {
        return None;
    }
    let pid = words.nth(2)?;
    let file = words.next()?;
    let inode: u64 = file.rsplit(':').next()?.parse().ok()?;
    inodes.contains(&inode).then(|| pid.parse().ok())?
}

pub(super) fn title(root: &Root, pid: u32) -> Option<String> {
    let line = root.read_text(format!("/proc/{pid}/cmdline")).ok()??;
    let title = line.replace('\0', " ").trim().to_owned();
    (!title.is_empty()).then_some(title)
}

/// Takes Proxmox VE's lock on a guest. Returns `None` if a task holds it, even as a shared lock.
/// Creates the lock file if needed, so that a later task finds it locked.
pub fn hold(root: &Root, vmid: u32) -> Result<Option<HeldLock>, Failure> {
    let create_for = find_guest(root, vmid).ok().flatten().map(|guest| guest.kind);
    take(root, vmid, create_for)
}

/// Whether a task is working on the guest right now. Creates no lock file.
pub fn is_held(root: &Root, vmid: u32) -> Reading<bool> {
    take(root, vmid, None).map(|held| held.is_none()).into()
}

fn take(root: &Root, vmid: u32, create_for: Option<Kind>) -> Result<Option<HeldLock>, Failure> {
    let mut held = Vec::new();
    for kind in [Kind::Qemu, Kind::Lxc] {
        let path = root.path(file(kind, vmid));
        let failure =
            |errno: Errno| Failure::errno(format!("lock {}", path.display()), errno as i32);
        // Without O_NONBLOCK, a FIFO planted at this path would block open().
        let flags = OFlag::O_RDONLY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC | OFlag::O_NONBLOCK;
        let flags = if create_for == Some(kind) { flags | OFlag::O_CREAT } else { flags };
        let file = match open(&path, flags, Mode::from_bits_truncate(0o644)) {
            Ok(file) => File::from(file),
            Err(Errno::ENOENT) => continue,
            Err(errno) => return Err(failure(errno)),
        };
        match lock_within(file, FlockArg::LockExclusiveNonblock, PROBE) {
            Ok(lock) => held.push(lock),
            Err((_, Errno::EWOULDBLOCK)) => return Ok(None),
            Err((_, errno)) => return Err(failure(errno)),
        }
    }
    Ok(Some(HeldLock(held)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{put, tree};

    /// Creates a node with both of Proxmox VE's lock directories and VM 516.
    fn node() -> (tempfile::TempDir, Root) {
        tree(&[
            ("/var/lock/qemu-server/x", ""),
            ("/run/lock/lxc/x", ""),
            ("/etc/pve/nodes/pve1/qemu-server/516.conf", ""),
        ])
    }

    fn opened(root: &Root, kind: Kind) -> File {
        File::create(root.path(file(kind, 516))).unwrap()
    }

    #[test]
    fn a_task_is_seen_by_its_lock_also_by_a_shared_one() {
        let (_directory, root) = node();
        assert_eq!(is_held(&root, 516), Reading::Known(false), "no task since the boot");
        for kind in [Kind::Qemu, Kind::Lxc] {
            for how in [FlockArg::LockExclusiveNonblock, FlockArg::LockSharedNonblock] {
                let task = Flock::lock(opened(&root, kind), how).unwrap();
                assert_eq!(is_held(&root, 516), Reading::Known(true), "{how:?}");
                assert_eq!(is_held(&root, 517), Reading::Known(false));
                assert!(hold(&root, 516).unwrap().is_none());
                drop(task);
                assert_eq!(is_held(&root, 516), Reading::Known(false));
            }
        }
    }

    impl Waiting {
        pub fn titled(title: &str) -> Self {
            Self { title: Some(title.to_owned()) }
        }
    }

    #[test]
    fn what_is_held_here_keeps_tasks_away_from_the_first_one_after_a_boot_on() {
        let (_directory, root) = node();
        let held = hold(&root, 516).unwrap().unwrap();
        assert_eq!(held.0.len(), 1);
        assert!(!root.path(file(Kind::Lxc, 516)).exists(), "it is no container");
        for how in [FlockArg::LockExclusiveNonblock, FlockArg::LockSharedNonblock] {
            let (_, errno) = Flock::lock(opened(&root, Kind::Qemu), how).unwrap_err();
            assert_eq!(errno, Errno::EWOULDBLOCK);
        }
        drop(held);
        Flock::lock(opened(&root, Kind::Qemu), FlockArg::LockExclusiveNonblock).unwrap();
    }

    /// Another run of this tool probes the lock at the same moment.
    #[test]
    fn a_probe_is_not_taken_for_a_task() {
        let (_directory, root) = node();
        let is_taken_for_a_task = || {
            let probe = Flock::lock(opened(&root, Kind::Qemu), FlockArg::LockExclusive).unwrap();
            std::thread::spawn(move || {
                std::thread::sleep(Duration::from_millis(20));
                drop(probe);
            });
            is_held(&root, 516) != Reading::Known(false)
        };
        // A busy machine may keep one probe from ending in time.
        crate::testing::wait_until("a probe is waited for", || !is_taken_for_a_task());
    }

    #[test]
    fn the_tasks_that_wait_are_told_by_the_kernels_list_and_their_titles() {
        let (_directory, root) = node();
        let held = hold(&root, 516).unwrap().unwrap();
        assert!(held.waiting(&root).is_err(), "no /proc/locks");
        let inode = held.0[0].metadata().unwrap().ino();
        let locks = format!(
            "1: POSIX  ADVISORY  WRITE 9 00:19:{inode} 0 EOF\n\
             2: FLOCK  ADVISORY  WRITE 10 00:1a:{inode} 0 EOF\n\
             2: -> FLOCK  ADVISORY  WRITE 11 00:1a:{inode} 0 EOF\n\
             2: -> FLOCK  ADVISORY  READ 12 00:1a:{inode} 0 EOF\n\
             2: -> FLOCK  ADVISORY  WRITE 13 00:1a:{inode} 0 EOF\n\
             3: -> FLOCK  ADVISORY  WRITE 14 00:1a:7{inode} 0 EOF\n"
        );
        for (pid, kind) in [(11, "qmdestroy"), (12, "qmclone")] {
            let upid = format!("UPID:pve1:0000ABCD:00000001:67000000:{kind}:516:root@pam:");
            put(&root, &format!("/proc/{pid}/cmdline"), format!("task {upid}\0\0\0"));
        }
        put(&root, "/proc/locks", locks);
        let waiting = held.waiting(&root).unwrap();
        let told: Vec<_> =
            waiting.iter().map(|task| (task.replaces_images(), task.is_unknown())).collect();
        assert_eq!(told, [(Some("qmdestroy"), false), (None, false), (None, true)]);
    }

    #[test]
    fn what_cannot_be_opened_is_not_known() {
        let (_directory, root) = node();
        std::os::unix::fs::symlink("/dev/null", root.path(file(Kind::Qemu, 516))).unwrap();
        assert_eq!(is_held(&root, 516).failure().unwrap().errno, Some(Errno::ELOOP as i32));
    }
}
