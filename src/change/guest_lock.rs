//! Holds Proxmox VE's lock on a guest, to keep its tasks out while an image is changed.
//!
//! A task waits 10 s for the lock and then fails with "got timeout". That is intended for a task
//! that would delete the image, because Ceph refuses to delete an open image and the task would
//! remove only the config. It is intended for every task during a rescue, because a resume would
//! run the guest on dead disks. It is intended for a migration during short work, because a device
//! that is mapped after the guest has left would keep it from starting on its new node. In all
//! other cases a task, such as a start, is given the lock in time: librbd hands over its exclusive
//! lock, and a rebuild continues while the guest runs. That includes a task whose title cannot be
//! read, since it may be a start.

use crate::base::plain::plain;
use crate::base::reading::Failure;
use crate::rbd::action::ActionResult;
use crate::read::pve::guest_flock::{self, HeldLock, Waiting};
use crate::sys::root::Root;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// How long a task is kept waiting before the lock is yielded to it. It gives up after 10 s.
const PVE_PATIENCE: Duration = Duration::from_secs(7);
const POLL: Duration = Duration::from_millis(200);

/// How long the change takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WorkLength {
    /// Seconds. A task waits for its end.
    Short,
    /// Minutes. A task waits only if it would harm, or be harmed.
    Long,
    /// As long as it takes. No task gets the lock before the end.
    Rescue,
}

/// Proxmox VE's lock on a guest, released on drop.
#[must_use = "the guest is PVE's again as soon as this is dropped"]
pub struct GuestLock {
    /// The lock during a rescue, which is never yielded. Otherwise the keeper thread holds it.
    _held: Option<HeldLock>,
    done: Option<Sender<()>>,
    keeper: Option<JoinHandle<()>>,
}

impl GuestLock {
    /// Takes the lock without waiting.
    ///
    /// # Errors
    /// The result of the change, which cannot be made now.
    pub fn take(root: &Root, vmid: u32, work: WorkLength) -> Result<Self, ActionResult> {
        let held = match guest_flock::hold(root, vmid) {
            Ok(Some(held)) => held,
            Ok(None) => {
                let why =
                    format!("another task is working on guest {vmid} (Proxmox VE holds its lock)");
                return Err(ActionResult::Busy { why });
            }
            Err(failure) => return Err(ActionResult::withheld(failure.to_string())),
        };
        if work == WorkLength::Rescue {
            return Ok(Self { _held: Some(held), done: None, keeper: None });
        }
        let (done, ended) = channel();
        let root = root.clone();
        let keeper = std::thread::Builder::new()
            .spawn(move || keep(&root, vmid, held, work, &ended))
            // Without a thread the lock has been given back already.
            .map_err(|error| {
                ActionResult::withheld(format!("cannot hold the lock of guest {vmid}: {error}"))
            })?;
        Ok(Self { _held: None, done: Some(done), keeper: Some(keeper) })
    }
}

impl Drop for GuestLock {
    fn drop(&mut self) {
        drop(self.done.take());
        if let Some(keeper) = self.keeper.take() {
            let _ = keeper.join();
        }
    }
}

/// Holds the lock until the work is done or a task needs it. Long work reacquires it afterwards.
fn keep(root: &Root, vmid: u32, held: HeldLock, work: WorkLength, ended: &Receiver<()>) {
    let mut held = Some(held);
    let mut since = Instant::now();
    let mut has_warned = false;
    while ended.recv_timeout(POLL) == Err(RecvTimeoutError::Timeout) {
        let Some(lock) = &held else {
            if work == WorkLength::Long {
                held = guest_flock::hold(root, vmid).ok().flatten();
                since = Instant::now();
            }
            continue;
        };
        let waiting = lock.waiting(root);
        let replacing = waiting.iter().flatten().find_map(Waiting::replaces_images);
        if !has_warned
            && work == WorkLength::Long
            && let Some(task) = replacing
        {
            has_warned = true;
            let line = format!(
                "the task {task} has to wait and may time out: an image of its guest is being \
                    changed, and Ceph cannot delete or rename an open image. If so, run it again \
                    afterwards"
            );
            errln!("rbd-preflight: {}", plain(&line));
        }
        if gives_way(&waiting, work, since.elapsed()) {
            held = None;
        }
    }
}

/// Whether to yield the lock to the waiting tasks.
fn gives_way(
    waiting: &Result<Vec<Waiting>, Failure>,
    work: WorkLength,
    held_for: Duration,
) -> bool {
    let long_enough = held_for >= PVE_PATIENCE;
    match waiting {
        Err(_) => long_enough,
        Ok(tasks) => {
            tasks.iter().filter(|task| task.replaces_images().is_none()).any(|task| match work {
                WorkLength::Long if !task.is_unknown() => true,
                _ => long_enough && !task.is_migration(),
            })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::reading::Reading;
    use crate::read::pve::guest_flock::is_held;
    use crate::testing::wait_until;
    use std::assert_matches;
    use std::process::{Child, Command};

    /// A node with the VM 516, on which processes and their locks are the real ones.
    fn node() -> (tempfile::TempDir, Root) {
        let (directory, root) = crate::change::tests::node("a");
        std::os::unix::fs::symlink("/proc", root.path("/proc")).unwrap();
        (directory, root)
    }

    /// A task that waits for the guest's lock, as PVE's do, for at most 10 s.
    fn task(root: &Root, kind: &str) -> Child {
        const LOCKS: &str = "import fcntl, signal, sys
signal.alarm(10)
fcntl.flock(open(sys.argv[1], 'a'), fcntl.LOCK_EX)";
        let title = format!("task UPID:pve1:0000ABCD:00000001:67000000:{kind}:516:root@pam:");
        let file = root.path("/var/lock/qemu-server/lock-516.conf");
        Command::new("python3").args(["-c", LOCKS]).arg(file).arg(title).spawn().unwrap()
    }

    /// Whether the task still waits for the lock after the keeper has had time to see it.
    fn is_kept_waiting(task: &mut Child) -> bool {
        let pid = format!(" {} ", task.id());
        wait_until("the task asks for the lock", || {
            let locks = std::fs::read_to_string("/proc/locks").unwrap();
            locks.contains(&pid) || task.try_wait().unwrap().is_some()
        });
        std::thread::sleep(5 * POLL);
        task.try_wait().unwrap().is_none()
    }

    #[test]
    fn a_start_gets_the_lock_while_a_map_is_rebuilt_and_a_removal_does_not() {
        let (_directory, root) = node();
        let lock = GuestLock::take(&root, 516, WorkLength::Long).unwrap();
        assert_eq!(is_held(&root, 516), Reading::Known(true));
        let mut removal = task(&root, "qmdestroy");
        assert!(is_kept_waiting(&mut removal));
        removal.kill().unwrap();
        removal.wait().unwrap();
        let mut start = task(&root, "qmstart");
        assert!(start.wait().unwrap().success());
        // The start is over, and the rebuild is not.
        let mut removal = task(&root, "qmdestroy");
        std::thread::sleep(Duration::from_secs(1));
        drop(lock);
        let _ = removal.wait();
        assert_eq!(is_held(&root, 516), Reading::Known(false));
    }

    /// `qm resume` would let the guest run on dead disks.
    #[test]
    fn no_task_gets_the_lock_during_a_rescue() {
        let (_directory, root) = node();
        let lock = GuestLock::take(&root, 516, WorkLength::Rescue).unwrap();
        let mut resume = task(&root, "qmresume");
        // It gives up by itself.
        assert!(!resume.wait().unwrap().success());
        assert_eq!(is_held(&root, 516), Reading::Known(true));
        drop(lock);
        assert_eq!(is_held(&root, 516), Reading::Known(false));
    }

    #[test]
    fn a_lock_that_a_task_has_is_not_taken() {
        let (_directory, root) = node();
        let _task = guest_flock::hold(&root, 516).unwrap().unwrap();
        let busy = GuestLock::take(&root, 516, WorkLength::Short).err().unwrap();
        assert_matches!(busy, ActionResult::Busy { why } if why.contains("another task"));
    }

    #[test]
    fn no_task_waits_longer_than_it_can_for_what_is_not_known_or_takes_long() {
        let (soon, late) = (Duration::from_secs(1), PVE_PATIENCE);
        let unread = || Err(Failure::errno("read /proc/locks", 2));
        assert!(
            !gives_way(&unread(), WorkLength::Long, soon)
                && gives_way(&unread(), WorkLength::Long, late)
        );
        assert!(!gives_way(&Ok(Vec::new()), WorkLength::Short, late));
    }

    #[test]
    fn a_migration_waits_for_the_end_of_a_map_but_not_of_a_rebuild() {
        let migration = Ok(vec![Waiting::titled("task UPID:pve1:1:1:1:qmigrate:516:root@pam:")]);
        assert!(!gives_way(&migration, WorkLength::Short, 2 * PVE_PATIENCE));
        assert!(gives_way(&migration, WorkLength::Long, Duration::ZERO));
    }

    #[test]
    fn long_work_gives_way_to_a_start_at_once() {
        let start = Ok(vec![Waiting::titled("task UPID:pve1:1:1:1:qmstart:516:root@pam:")]);
        assert!(gives_way(&start, WorkLength::Long, Duration::ZERO));
        assert!(!gives_way(&start, WorkLength::Short, Duration::ZERO));
    }
}
