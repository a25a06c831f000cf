//! A start that we retry is one start to the guest's own hookscript. Many scripts cannot run twice:
//! they create a directory or mount something in pre-start, and undo that in post-stop. Only
//! `start` runs the script again, once, before it gives up ([`crate::flow::start`]).

use crate::facts::boot::{Starter, TaskKind, TaskStatus};
use crate::flow::deferred_starts::ledger::{EntryState, LedgerEntry, WaitingGuest};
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
    let Ok(ledger) = node.ledger() else { return None };
    let entry = ledger.entries.get(&vmid)?;
    match starter {
        Starter::Deferred => Some(entry.episode),
        Starter::Program if follows_hand_back(node, vmid, entry) => Some(entry.episode),
        Starter::Program | Starter::Person | Starter::Boot => None,
    }
}

/// Whether HA is starting the guest because the service has handed it back.
fn follows_hand_back(node: &impl NodeReader, vmid: u32, entry: &LedgerEntry) -> bool {
    let EntryState::Waiting(WaitingGuest { asked: Some(asked), .. }) = entry.state else {
        return false;
    };
    let mut starts = node.tasks();
    starts.retain(|task| task.kind == TaskKind::Start(vmid) && task.begun >= asked);
    // A backup also calls the hook, but has no start task.
    let is_starting = starts.iter().any(|task| task.status == TaskStatus::Running);
    // A service that was stopped has not noticed that the guest has run since.
    let has_run = starts.iter().any(|task| task.status == TaskStatus::Done);
    is_starting && !has_run
}
