//! A start that we retry is one start to the guest's own hookscript. Many scripts cannot run twice:
//! they create a directory or mount something in pre-start, and undo that in post-stop. Only
//! `start` runs the script again, once, before it gives up ([`crate::flow::start`]).

use crate::facts::boot::{Starter, TaskKind, TaskStatus};
use crate::flow::deferred_starts::ledger::{EntryState, WaitingGuest};
use crate::flow::world::NodeReader;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The guest's own hookscript has succeeded in pre-start, and no post-start or post-stop has
/// followed. Only the hook writes this, and a later failure of the script leaves it as it is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScriptSuccess {
    /// The script's volume ID.
    pub script: String,
    /// The time since the boot of the last attempt that ran the script, or relied on this success.
    pub at: Duration,
}

impl ScriptSuccess {
    /// Whether it stands in for the pre-start of `script` in an attempt that we have asked for.
    /// `requested` is when the start was first requested, so a person's request runs the script.
    pub fn covers(&self, script: &str, requested: Option<Duration>) -> bool {
        self.script == script && requested.is_some_and(|requested| requested <= self.at)
    }
}

/// If the service has asked for this attempt, returns when the guest's episode began.
pub fn episode_of_attempt(node: &impl NodeReader, vmid: u32, starter: Starter) -> Option<Duration> {
    let entry = node.ledger().ok()?.entries.remove(&vmid)?;
    let is_asked_for = match (starter, entry.state) {
        (Starter::Deferred, _) => true,
        // The service has handed it back to HA. A backup also calls the hook, but has no start
        // task. A service that was stopped has not noticed that the guest has run since.
        (Starter::Program, EntryState::Waiting(WaitingGuest { asked: Some(asked), .. })) => {
            let mut starts = node.tasks();
            starts.retain(|task| task.kind == TaskKind::Start(vmid) && task.begun >= asked);
            let has = |status| starts.iter().any(|task| task.status == status);
            has(TaskStatus::Running) && !has(TaskStatus::Done)
        }
        _ => false,
    };
    is_asked_for.then_some(entry.episode)
}
