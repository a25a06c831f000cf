//! The `lock:` setting of a guest config: what each value means, and when it is safe to unlock.
//!
//! The values come from `PVE::QemuServer` (`$confdesc->{lock}`) and `PVE::LXC::Config` (`lock`).
//! A live import sets `import`, which is not in that list (`PVE::API2::Qemu`).
//! `PVE::AbstractConfig::check_lock` fails a start on any of them. The one exception is a VM's
//! `suspended`, because starting the VM resumes it.

use crate::base::reading::Reading;
use crate::facts::pve::config_types::Kind;
use crate::rbd::findings::Advice;
use crate::rbd::findings::guard::rechecked;

/// Whether Proxmox VE starts a guest of this kind with this lock in its config.
pub fn lets_start(kind: Kind, lock: &str) -> bool {
    kind == Kind::Qemu && lock == "suspended"
}

/// Returns what sets a lock, and what is needed besides `qm unlock` (`pct unlock`) if it is stale.
fn meaning(lock: &str) -> Option<(&'static str, UnlockCaveat)> {
    Some(match lock {
        "backup" => (
            "A backup (vzdump) sets this lock, and leaves it behind if it was killed or its node \
                went down",
            UnlockCaveat::Nothing,
        ),
        "snapshot" => (
            "A snapshot is being taken, or was interrupted",
            UnlockCaveat::Then(
                "Then delete incomplete snapshots (`listsnapshot`) with `delsnapshot … --force`",
            ),
        ),
        "snapshot-delete" => (
            "A snapshot is being deleted, or that was interrupted",
            UnlockCaveat::Then("Then delete the snapshot again with `delsnapshot … --force`"),
        ),
        "rollback" => (
            "A rollback to a snapshot is in progress, or was interrupted: some disks may be rolled \
                back and others not",
            UnlockCaveat::Then("Then roll back once more before you start the guest"),
        ),
        "migrate" => (
            "The guest is being moved to another node, or that was interrupted",
            UnlockCaveat::If("the guest runs on neither node (`qm status` or `pct status`)"),
        ),
        "create" => (
            "The guest is being created or restored: its disks are incomplete until that has \
                finished. The task's log shows whether all disks were copied; after a live \
                restore, it then says \"restore-drive jobs finished successfully\"",
            UnlockCaveat::Then(
                "Only if the disks are incomplete, repeat that task before you start the guest. A \
                    restore over the guest discards what it has written since",
            ),
        ),
        // The lock is removed last, so it stays if anything fails after the copy
        // (`PVE::QemuServer::live_import_from_files`).
        "import" => (
            "A live import sets this lock, and can leave it behind even after it has finished. It \
                has finished if the log of the task that created the VM says \"restore-drive jobs \
                finished successfully\"; until then, the disks are only half copied",
            UnlockCaveat::Then(
                "If the import has finished, the VM can then be started. Otherwise do not start \
                    it, and import it again under a new VMID. Keep this VM until you are sure that \
                    you need nothing that it has written",
            ),
        ),
        "clone" => (
            "The guest is being cloned: its disks are incomplete until that has finished",
            UnlockCaveat::Then(
                "If the task's log shows that not all disks were copied, clone the source again, \
                    and then destroy this incomplete clone",
            ),
        ),
        "suspending" => (
            "The guest is being suspended to disk, or that was interrupted: its memory may be \
                saved only in part",
            UnlockCaveat::Then("The guest then starts as after a power cut"),
        ),
        "suspended" => {
            ("The guest is suspended to disk; a start of a VM resumes it", UnlockCaveat::Nothing)
        }
        "disk" => (
            "A volume of the container is being moved or resized, or that was interrupted",
            UnlockCaveat::Nothing,
        ),
        "fstrim" => ("`pct fstrim` is running, or was interrupted", UnlockCaveat::Nothing),
        "destroyed" => (
            "The container is being destroyed, or that was interrupted: some of its volumes may be \
                gone",
            UnlockCaveat::Then("Then destroy the container once more"),
        ),
        _ => return None,
    })
}

/// An extra condition or follow-up step for the unlock command.
enum UnlockCaveat {
    Nothing,
    /// One more condition.
    If(&'static str),
    Then(&'static str),
}

/// The lock that `pct mount` sets and `pct unmount` removes.
const MOUNTED: &str = "mounted";

/// Whether Proxmox VE holds this lock only while a task runs. Some commands lock a container
/// without starting a task.
pub fn is_of_task(lock: &str) -> bool {
    meaning(lock).is_some() && !["suspended", "fstrim"].contains(&lock)
}

/// Returns advice on a lock, including the unlock command, for an administrator to decide on.
/// `task` is the running task that may have set it (`read::pve::cluster_tasks`), or `None` if
/// the task list was not queried.
pub fn lock_advice(
    kind: Kind,
    vmid: u32,
    lock: &str,
    task: Option<&Reading<Option<String>>>,
) -> Advice {
    if lock == MOUNTED {
        return Advice::UnmountContainer { vmid: vmid.to_string() };
    }
    let (what, besides) = meaning(lock).unwrap_or((
        "This is not a lock that rbd-preflight knows",
        UnlockCaveat::If("whatever set it has ended"),
    ));
    let what = what.to_owned();
    let (condition, after) = match besides {
        UnlockCaveat::Nothing => (String::new(), String::new()),
        UnlockCaveat::If(text) => (format!(", and {text}"), String::new()),
        UnlockCaveat::Then(text) => (String::new(), format!(". {text}")),
    };
    let unlock = format!("{} unlock {vmid}", kind.tool());
    let unknown = match task {
        Some(Reading::Known(Some(task))) => {
            return Advice::WaitForLockTask { what, task: task.clone() };
        }
        Some(Reading::Known(None)) => {
            let unlock = rechecked(&format!("check {vmid}"), [unlock]);
            return Advice::UnlockLeftBehind { what, condition, unlock, after };
        }
        Some(Reading::Unknown(why)) => format!(" (it is not known whether one is running: {why})"),
        None => String::new(),
    };
    Advice::UnlockIfLeftBehind { what, unknown, condition, unlock, after }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::reading::Failure;

    /// The values that PVE 9 has (qemu-server 9.2.6, pve-container 6.1.10).
    const VM: &str =
        "backup clone create import migrate rollback snapshot snapshot-delete suspending suspended";
    const CONTAINER: &str = "backup create destroyed disk fstrim migrate mounted rollback snapshot \
        snapshot-delete";

    #[test]
    fn every_lock_of_proxmox_ve_is_explained() {
        let known = VM.split(' ').chain(CONTAINER.split(' ')).filter(|lock| *lock != MOUNTED);
        for lock in known {
            assert!(meaning(lock).is_some(), "{lock}");
        }
    }

    #[test]
    fn only_a_suspended_vm_starts_with_its_lock() {
        let started = VM.split(' ').filter(|lock| lets_start(Kind::Qemu, lock));
        assert_eq!(started.collect::<Vec<_>>(), ["suspended"]);
        assert!(!CONTAINER.split(' ').any(|lock| lets_start(Kind::Lxc, lock)));
    }

    #[test]
    fn the_way_out_names_the_command_and_when_it_is_safe() {
        let text = lock_advice(Kind::Qemu, 516, "backup", None).text();
        assert!(text.contains("`qm unlock 516`") && text.contains("no such task"), "{text}");
        assert!(lock_advice(Kind::Lxc, 101, "mounted", None).text().contains("pct unmount"));
    }

    #[test]
    fn a_lock_that_was_left_behind_is_not_waited_for() {
        let of = |task| lock_advice(Kind::Qemu, 516, "migrate", Some(&task)).text();
        let left = of(Reading::Known(None));
        assert!(left.contains("runs on neither node") && !left.contains("Wait"), "{left}");
        let runs = of(Reading::Known(Some("`qmigrate` on pve2".to_owned())));
        assert!(runs.ends_with("Wait for the task `qmigrate` on pve2 to end"), "{runs}");
        let text = of(Reading::Unknown(Failure::new("ask pve2 for its tasks", "it is offline")));
        assert!(
            text.contains("is running: cannot ask pve2") && text.contains("`qm unlock 516`"),
            "{text}"
        );
        assert_eq!(["migrate", "backup"].map(is_of_task), [true; 2]);
        assert_eq!(["suspended", "mounted", "else"].map(is_of_task), [false; 3]);
    }
}
