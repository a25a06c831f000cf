//! The watchdog of the phases that cannot stop anything: post-start, pre-stop and post-stop. It
//! says what the hook leaves undone, so that nobody takes the start or the stop itself for failed.

use crate::base::exit::Exit;
use crate::change::hook::chained_hookscript::ChainedHookscript;
use crate::change::hook::phase::HookPhase;
use crate::commands::hook::messages::warn;
use crate::flow::world::RunEvent;
use crate::rbd::action::Action;
use crate::rbd::findings::Advice;
use crate::read::krbd::dead_client;
use crate::sys::root::Root;
use crate::sys::shutdown;
use crate::sys::time::since_boot;
use crate::sys::watchdog::Watchdog;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// The work that a phase has yet to do. Clones share it.
#[derive(Clone)]
pub struct UnfinishedWork {
    root: Root,
    vmid: u32,
    phase: HookPhase,
    chained: ChainedHookscript,
    left: Arc<Mutex<WorkLeft>>,
}

#[derive(Default)]
struct WorkLeft {
    changes: Vec<Action>,
    /// Whether map options had to be written, which is worth a longer wait.
    has_map_options: bool,
}

impl UnfinishedWork {
    pub fn new(root: &Root, vmid: u32, phase: &HookPhase, chained: &ChainedHookscript) -> Self {
        let (root, phase, chained) = (root.clone(), phase.clone(), chained.clone());
        Self { root, vmid, phase, chained, left: Arc::default() }
    }

    /// Keeps track of the changes that a run plans and makes.
    pub fn follow(&self, event: RunEvent<'_>) {
        let mut left = self.left();
        match event {
            RunEvent::Planned(changes) => {
                left.changes = changes.to_vec();
                left.has_map_options |= changes.iter().any(Action::is_of_map_options);
            }
            RunEvent::Changed(report) if report.done() => {
                left.changes.retain(|change| *change != report.action);
            }
            _ => {}
        }
    }

    pub fn has_changes(&self) -> bool {
        !self.left().changes.is_empty()
    }

    /// Starts a watchdog that ends the process at `end`, a time since the boot.
    pub fn end_at(&self, end: Duration) -> Watchdog {
        self.end_at_or_later(end, end)
    }

    /// The same, but it waits until `latest` if there are map options to write, or if the kernel's
    /// log suggests that there may be ([`crate::flow::deadlines`]). The log is only read once the
    /// time is up, so a healthy node does not pay for that.
    pub fn end_at_or_later(&self, end: Duration, latest: Duration) -> Watchdog {
        let work = self.clone();
        Watchdog::start(end.saturating_sub(since_boot()), move || {
            let has_map_options = || work.left().has_map_options;
            if latest > end && (dead_client::is_in_kernel_log(&work.root) || has_map_options()) {
                std::thread::sleep(latest.saturating_sub(since_boot()));
            }
            // Our own work may be finished, with the chained hookscript running now.
            if !shutdown::is_claimed() {
                work.tell();
                work.chained.end(Exit::Ready)
            }
        })
    }

    /// Says that the time is up, and what was not done.
    pub fn tell(&self) {
        let (vmid, changes) = (self.vmid, self.left().changes.clone());
        let (outcome, usual_work) = match self.phase {
            HookPhase::PostStop => ("the stop itself succeeded", "check its disks"),
            HookPhase::PreStop => ("the stop goes on", "record its Ceph clients"),
            _ => ("the start itself succeeded", "record its Ceph clients"),
        };
        let changes: Vec<String> = changes.iter().map(Action::describe).collect();
        let undone = if changes.is_empty() { usual_work.to_owned() } else { changes.join("; ") };
        warn(&format!("guest {vmid}: {outcome}, but the hook ran out of time. Not done: {undone}"));
        if self.phase == HookPhase::PostStop {
            warn(&Advice::StartByToolIfItFails { vmid: vmid.to_string() }.text());
        }
    }

    fn left(&self) -> MutexGuard<'_, WorkLeft> {
        self.left.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
