//! What the hook leaves undone if it runs out of time in post-start, pre-stop or post-stop. It says
//! that, so that the start or the stop itself is not taken for failed.

use crate::change::hook::phase::HookPhase;
use crate::commands::hook::messages::warn;
use crate::flow::world::RunEvent;
use crate::rbd::action::Action;
use crate::rbd::findings::Advice;
use crate::read::krbd::dead_client;
use crate::sys::root::Root;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The work that a phase has yet to do. Clones share it.
#[derive(Clone)]
pub struct UnfinishedWork {
    root: Root,
    vmid: u32,
    phase: HookPhase,
    left: Arc<Mutex<WorkLeft>>,
}

#[derive(Default)]
struct WorkLeft {
    changes: Vec<Action>,
    /// Whether map options had to be written, which is worth a longer wait.
    has_map_options: bool,
}

impl UnfinishedWork {
    pub fn new(root: &Root, vmid: u32, phase: &HookPhase) -> Self {
        Self { root: root.clone(), vmid, phase: phase.clone(), left: Arc::default() }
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

    /// Whether there are map options to write, or the kernel's log suggests that there may be
    /// ([`crate::flow::deadlines`]). Ask only once the time is up, so that a healthy node does not
    /// pay for reading the log.
    pub fn is_worth_waiting_for(&self) -> bool {
        dead_client::is_in_kernel_log(&self.root) || self.left().has_map_options
    }

    /// Says that the time is up, and what was not done.
    pub fn tell(&self) {
        let vmid = self.vmid;
        let changes = self.left().changes.clone();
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
