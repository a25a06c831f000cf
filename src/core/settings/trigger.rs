//! What triggered this run (hook phase, boot or manual command), and what that allows. No I/O.

use crate::facts::pve::config_types::Kind;
use std::time::Duration;

/// Why the tool runs.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum Trigger {
    /// An administrator calls `check`, `repair` or `undo`.
    #[default]
    ByHand,
    /// `start` starts the guest next.
    Start {
        /// Whether to first disable the changeable features of every disk and enable them again.
        reset: bool,
    },
    /// Proxmox VE calls the hook before a start.
    BeforeStart,
    /// `repair --onboot`: no guest of the node starts before it has ended.
    AtBoot {
        /// The time that is left for rebuilding object maps.
        rebuilds: Duration,
    },
    /// Proxmox VE calls the hook after a stop.
    AfterStop,
    /// A read-only run, with the reason: the guest may be running elsewhere, or its start may be
    /// refused.
    LookOnly(String),
}

impl Trigger {
    /// Why nothing may be changed; `None` if changes are allowed.
    pub fn forbids(&self) -> Option<&str> {
        match self {
            Self::LookOnly(why) => Some(why),
            _ => None,
        }
    }

    /// Whether the guest starts right after this run. If so, nothing may take long, and krbd disks
    /// are mapped.
    pub fn starts(&self) -> bool {
        matches!(self, Self::Start { .. } | Self::BeforeStart)
    }

    /// Whether a start follows, either immediately or later with its own hook run.
    pub fn comes_before_a_start(&self) -> bool {
        self.starts() || matches!(self, Self::AtBoot { .. })
    }

    /// Whether Proxmox VE called us as a hook, and so has already made its own checks.
    pub fn is_by_pve(&self) -> bool {
        matches!(self, Self::BeforeStart | Self::AfterStop)
    }

    /// Whether Proxmox VE always blocks other tasks on the guest during such a run. A container's
    /// post-stop hook is also called after a poweroff from inside, when no task holds its lock.
    pub fn keeps_tasks_away(&self, kind: Kind) -> bool {
        self.is_by_pve() && !(*self == Self::AfterStop && kind == Kind::Lxc)
    }

    /// Whether the run has to predict why Proxmox VE itself would refuse the start.
    pub fn foresees_pve(&self) -> bool {
        self.forbids().is_none() && !self.is_by_pve()
    }

    /// Returns the time limit for object map rebuilds, given the configured `limit` for a start.
    /// `None` means unlimited.
    pub fn rebuild_budget(&self, limit: Duration) -> Option<Duration> {
        match self {
            Self::ByHand | Self::Start { .. } | Self::LookOnly(_) => None,
            Self::BeforeStart => Some(limit),
            Self::AtBoot { rebuilds } => Some(limit.min(*rebuilds)),
            // The hook has only seconds then, and a rebuild that is killed delays the next start.
            Self::AfterStop => Some(Duration::ZERO),
        }
    }
}

/// The start for which a guest's config is read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum WhichStart {
    /// A start that has not begun yet. It will apply pending changes, unless it resumes a VM.
    #[default]
    Next,
    /// The start that called the hook, or that the guest is running from. Changes still pending are
    /// ignored: Proxmox VE could not apply them, or the VM is being resumed or migrated.
    Begun,
    /// Like `Begun`, but at the end of a rollback, which loads the VM's memory from the snapshot.
    Rollback,
}

impl WhichStart {
    /// The start that has called a hook from a task of this type.
    pub fn of_task(task: Option<&str>) -> Self {
        if task == Some("qmrollback") { Self::Rollback } else { Self::Begun }
    }
}
