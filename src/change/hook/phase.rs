//! The phases in which Proxmox VE calls a hookscript, and what each one triggers. No I/O.
//!
//! Facts: `PVE::QemuServer::vm_start_nolock`, `PVE::QemuMigrate`, `PVE::VZDump::QemuServer`,
//! `PVE::LXC::vm_start`.

use crate::settings::trigger::Trigger;

/// When Proxmox VE calls a hookscript (`PVE::GuestHelpers::exec_hookscript`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HookPhase {
    /// Before the start; a failure stops it.
    PreStart,
    PostStart,
    PreStop,
    PostStop,
    /// A phase of a later Proxmox VE.
    Other(String),
}

impl From<&str> for HookPhase {
    fn from(name: &str) -> Self {
        let known = [Self::PreStart, Self::PostStart, Self::PreStop, Self::PostStop];
        known
            .into_iter()
            .find(|phase| phase.name() == name)
            .unwrap_or_else(|| Self::Other(name.to_owned()))
    }
}

impl HookPhase {
    pub fn name(&self) -> &str {
        match self {
            Self::PreStart => "pre-start",
            Self::PostStart => "post-start",
            Self::PreStop => "pre-stop",
            Self::PostStop => "post-stop",
            Self::Other(name) => name,
        }
    }

    /// The trigger, by the type of the calling task, `PVE_MIGRATED_FROM` and the guest's `lock:`;
    /// `None` if nothing is to do.
    pub fn trigger(
        &self,
        task: Option<&str>,
        migrated_from: Option<&str>,
        lock: Option<&str>,
    ) -> Option<Trigger> {
        // Proxmox VE never sets the variable for a container, so it is left from a VM's start.
        let migrated_from = migrated_from.filter(|_| task != Some("vzstart"));
        // A plain start only gets past a lock with `--skiplock`. The lock is then another task's,
        // and usually left over.
        let lock = lock.filter(|_| !matches!(task, Some("qmstart" | "vzstart")));
        match (self, migrated_from, lock) {
            (Self::PostStart | Self::PreStop | Self::Other(_), ..) => None,
            (Self::PostStop, ..) => Some(Trigger::AfterStop),
            // PVE 7.3 and later export an empty variable on every ordinary start.
            (Self::PreStart, Some(node), _) if !node.is_empty() => {
                let why = format!(
                    "the guest is being migrated here from {node}, where it is still running"
                );
                Some(Trigger::LookOnly(why))
            }
            // `migrate` without it is a migration from another cluster, `create` a live restore.
            (Self::PreStart, _, Some(lock @ ("migrate" | "create"))) => Some(Trigger::LookOnly(
                format!("the guest's config is locked ({lock}); its disks are being filled"),
            )),
            // By hand, at boot, by HA, from hibernation, after a rollback, paused for a backup.
            (Self::PreStart, ..) => Some(Trigger::BeforeStart),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use HookPhase::{PostStart, PostStop, PreStart, PreStop};

    /// Each row by what PVE really passes.
    #[test]
    fn the_occasion_is_told_by_phase_variable_and_lock() {
        for (phase, migrated_from, lock, expected) in [
            (PreStart, None, None, Ok(Some(Trigger::BeforeStart))),
            (PreStart, Some(""), None, Ok(Some(Trigger::BeforeStart))),
            (PreStart, Some(""), Some("suspended"), Ok(Some(Trigger::BeforeStart))),
            (PreStart, Some(""), Some("backup"), Ok(Some(Trigger::BeforeStart))),
            (PreStart, Some("pve2"), Some("migrate"), Err("still running")),
            (PreStart, Some("pve2"), None, Err("still running")),
            (PreStart, Some(""), Some("migrate"), Err("filled")),
            (PreStart, None, Some("create"), Err("filled")),
            (PostStart, None, None, Ok(None)),
            (PreStop, None, None, Ok(None)),
            (PostStop, None, None, Ok(Some(Trigger::AfterStop))),
            (PostStop, Some("pve2"), Some("migrate"), Ok(Some(Trigger::AfterStop))),
        ] {
            let trigger = phase.trigger(None, migrated_from, lock);
            match expected {
                Ok(expected) => {
                    assert_eq!(trigger, expected, "{phase:?} {migrated_from:?} {lock:?}")
                }
                // Where the guest may be alive elsewhere nothing is changed.
                Err(word) => {
                    let why = trigger.as_ref().and_then(Trigger::forbids).unwrap_or_default();
                    assert!(why.contains(word), "{phase:?} {lock:?}: {trigger:?}");
                }
            }
        }
    }

    #[test]
    fn a_plain_start_is_no_migration_whatever_one_has_left_behind() {
        for (task, migrated_from, lock, is_ordinary) in [
            ("qmstart", Some(""), Some("migrate"), true),
            ("vzstart", None, Some("create"), true),
            ("vzstart", Some("pve2"), None, true),
            ("qmstart", Some("pve2"), Some("migrate"), false),
            ("qmtunnel", Some(""), Some("migrate"), false),
            ("qmrestore", Some(""), Some("create"), false),
        ] {
            let trigger = PreStart.trigger(Some(task), migrated_from, lock);
            assert_eq!(trigger == Some(Trigger::BeforeStart), is_ordinary, "{task} {lock:?}");
        }
    }
}
