//! What the hook leaves undone if it runs out of time in post-start, pre-stop or post-stop. It says
//! that, so that the start or the stop itself is not taken for failed.

use crate::change::hook::phase::HookPhase;
use crate::commands::hook::messages::say_and_log;
use crate::facts::pve::guest::Guest;
use crate::flow::world::RunEvent;
use crate::plan::next_start::NeededChanges;
use crate::rbd::action::Action;
use crate::rbd::findings::Advice;
use crate::read::krbd::dead_client;
use crate::settings::policy::Policy;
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
    /// After a start, these are all planned changes.
    needed: NeededChanges,
    /// What to do if the next start fails, once the settings are read.
    advice: Option<Advice>,
    /// Speaks for the disks with `mode: report`, once only they are left.
    tell_instead: Option<Box<dyn Fn() + Send>>,
    /// Whether map options had to be written, which is worth a longer wait.
    has_map_options: bool,
    /// Whether Ceph has answered a check.
    is_checked: bool,
    /// Whether the guest has a disk that is mapped without the hook.
    has_early_disk: bool,
}

impl UnfinishedWork {
    pub fn new(root: &Root, vmid: u32, phase: &HookPhase) -> Self {
        Self { root: root.clone(), vmid, phase: phase.clone(), left: Arc::default() }
    }

    /// Keeps track of the changes that a run plans and makes.
    pub fn follow(&self, event: RunEvent<'_>, policy: &Policy) {
        let mut left = self.left();
        match event {
            RunEvent::Diagnosed(survey, findings) => {
                left.is_checked |= !survey.is_unanswered();
                left.needed.update(survey, findings, policy);
            }
            RunEvent::Planned(changes) => {
                left.has_map_options |= changes.iter().any(Action::is_of_map_options);
                if self.phase != HookPhase::PostStop {
                    left.needed.changes = changes.to_vec();
                }
            }
            RunEvent::Changed(report) if report.done() => {
                left.needed.changes.retain(|change| *change != report.action);
            }
            _ => {}
        }
    }

    pub fn needed(&self) -> NeededChanges {
        self.left().needed.clone()
    }

    /// Sets the guest that has stopped, and what to do if its next start fails.
    pub fn set_stopped(&self, guest: &Guest, advice: Advice) {
        let mut left = self.left();
        left.has_early_disk = guest.has_disk_mapped_without_hook();
        left.advice = Some(advice);
    }

    /// Replaces what [`Self::tell`] says.
    pub fn tell_instead(&self, tell: impl Fn() + Send + 'static) {
        self.left().tell_instead = Some(Box::new(tell));
    }

    /// Whether there are map options to write, or the kernel's log suggests that there may be
    /// ([`crate::flow::deadlines`]). Ask only once the time is up, so that a healthy node does not
    /// pay for reading the log.
    pub fn is_worth_waiting_for(&self) -> bool {
        dead_client::is_in_kernel_log(&self.root) || self.left().has_map_options
    }

    /// Says that the time is up, and what was not done, unless the next start has all it needs.
    pub fn tell(&self) {
        if let Some(tell) = &self.left().tell_instead {
            return tell();
        }
        let vmid = self.vmid;
        let needed = self.needed();
        if needed.are_done() {
            return;
        }
        if self.phase == HookPhase::PostStop && !self.has_reason_to_doubt() {
            return log::info!("guest {vmid}: its disks were not checked in time after the stop");
        }
        let (outcome, usual_work) = match self.phase {
            HookPhase::PostStop => ("the stop itself succeeded", "check its disks"),
            HookPhase::PreStop => ("the stop goes on", "record its Ceph clients"),
            _ => ("the start itself succeeded", "record its Ceph clients"),
        };
        let changes: Vec<String> = needed.changes.iter().map(Action::describe).collect();
        let undone = if changes.is_empty() { usual_work.to_owned() } else { changes.join("; ") };
        say_and_log(&format!(
            "guest {vmid}: {outcome}, but the hook ran out of time. Not done: {undone}"
        ));
        if let Some(advice) = &self.left().advice {
            say_and_log(&advice.text());
        }
    }

    /// Whether anything suggests that the next start depends on work that is left. A slow answer
    /// alone does not: one dead monitor can cause it, and the next hook checks the disks anyway.
    fn has_reason_to_doubt(&self) -> bool {
        let WorkLeft { is_checked, has_early_disk, .. } = *self.left();
        is_checked || has_early_disk && dead_client::is_in_kernel_log(&self.root)
    }

    fn left(&self) -> MutexGuard<'_, WorkLeft> {
        self.left.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
