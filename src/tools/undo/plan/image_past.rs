//! What a run did to the features of one image, by its journal.

use crate::journal::runs::{JournaledChange, JournaledRun};
use crate::rbd::action::{Action, ActionResult, Change, Target};
use crate::rbd::features::{Changeable, Features};
use libc::ETIMEDOUT;
use serde_json::Value;

#[derive(Debug, Clone, Default)]
pub struct ImageHistory {
    /// The image as the journal names it.
    pub image: String,
    /// Which image it was; `None` where another version recorded what this one does not understand.
    pub target: Option<Target>,
    /// The features that the run changed, or may have changed.
    pub touched: Features,
    /// Of these, those of which the journal does not say whether it did.
    uncertain: Features,
    before: Features,
    /// The features after it, the uncertain ones aside.
    after: Features,
    /// What cannot come back, or need not.
    pub remarks: Vec<String>,
    /// Why it is not known what the run did.
    pub unknown: Option<String>,
}

/// Each image that the run changed, in the order of its first change.
pub fn image_pasts(run: &JournaledRun) -> Vec<ImageHistory> {
    let mut all: Vec<ImageHistory> = Vec::new();
    for change in &run.changes {
        let image = change.image.clone().unwrap_or_default();
        let action = change.action();
        let place =
            all.iter().position(|past| past.is_of(&image, action.as_ref())).unwrap_or_else(|| {
                all.push(ImageHistory { image, ..ImageHistory::default() });
                all.len() - 1
            });
        all[place].add(change, action);
    }
    all
}

/// Whether a change was made; `None` where it timed out or has no outcome, and so may have been.
fn was_made(change: &JournaledChange) -> Option<bool> {
    match change.outcome()? {
        ActionResult::Done { .. } => Some(true),
        ActionResult::Failed { errno, .. } if errno.is_none_or(|errno| errno == ETIMEDOUT) => None,
        ActionResult::Failed { .. } | ActionResult::Withheld { .. } => Some(false),
        ActionResult::Planned | ActionResult::Busy { .. } => Some(false),
    }
}

impl ImageHistory {
    /// A change of an image of this name is one of this image. A name alone is none: a run may
    /// change two images of one name, in two clusters. What is not understood is counted where it
    /// may belong.
    pub(super) fn is_of(&self, image: &str, action: Option<&Action>) -> bool {
        match (&self.target, action) {
            (Some(own), Some(action)) => own.identity().may_be(action.target.identity()),
            _ => self.image == image,
        }
    }

    fn add(&mut self, change: &JournaledChange, action: Option<Action>) {
        let Some(action) = action else {
            self.unknown =
                Some("that run changed it in a way that this version does not know".to_owned());
            return;
        };
        self.target = Some(action.target.clone());
        let made = was_made(change);
        if made == Some(false) {
            return;
        }
        let (features, on) = match action.change {
            Change::EnableFeatures { features } => (features, true),
            Change::DisableFeatures { features } => (features, false),
            Change::BreakLock { owner, .. } => {
                return self.remark(format!(
                    "the lock that {} left behind was broken: its owner is gone, so there is \
                        nothing to give back",
                    owner.client
                ));
            }
            Change::InvalidateObjectMap { .. } => {
                return self.remark("its object map was flagged invalid; only a rebuild ends that");
            }
            Change::RebuildObjectMap { .. } => {
                return self.remark("its object map was rebuilt, which needs no undoing");
            }
            Change::AddNoshare { .. } => {
                return self.remark(
                    "noshare was added to its map options: they are restored once that is no \
                        longer needed, and by `detach`",
                );
            }
            Change::RestoreMapOptions { .. } => {
                return self.remark("its map options were restored, which needs no undoing");
            }
            Change::Map { .. } => {
                return self.remark("it was mapped: it is unmapped when its guest stops");
            }
            Change::Unmap { .. } => {
                return self
                    .remark("a leftover mapping was unmapped: the next start maps it again");
            }
        };
        let Some(previous) = features_before(&change.before) else {
            self.unknown =
                Some("the journal does not say which features it had before that run".to_owned());
            return;
        };
        if self.touched.is_empty() {
            self.before = previous;
        }
        let changed = if on { features.paired() - previous } else { features.paired() & previous };
        self.touched = self.touched | changed;
        // The state recorded before this change shows the result of the earlier ones.
        self.uncertain = if made.is_some() { Features::NONE } else { changed };
        self.after = if on { previous | changed } else { previous - changed };
    }

    fn remark(&mut self, remark: impl Into<String>) {
        let remark = remark.into();
        if !self.remarks.contains(&remark) {
            self.remarks.push(remark);
        }
    }

    /// What of the touched features the run left on, given what the image has now: where the
    /// journal does not say what became of the last change, the image itself does.
    fn left(&self, present: Features) -> Features {
        ((self.after - self.uncertain) | (present & self.uncertain)) & self.touched
    }

    /// The features that undoing the run leads to; those that it did not touch stay as they are.
    pub fn target(&self, present: Features) -> Features {
        (present - self.touched) | (self.before & self.touched)
    }

    /// Returns which of the touched features were enabled and which disabled since the run. Returns
    /// `None` if the image is as the run left it, or at any stage of the undo, which first disables
    /// and then enables features.
    pub fn changed_since(&self, present: Features) -> Option<(Features, Features)> {
        let left = self.left(present);
        let target = self.before & self.touched;
        let now = present & self.touched;
        let lost = (target - left) & Features::with_change(Changeable::DisableOnly);
        let on_the_way = [left, left & target, target - lost, target].contains(&now);
        (!on_the_way).then_some((now - left, left - now))
    }
}

fn features_before(before: &Value) -> Option<Features> {
    serde_json::from_value(before.get("features")?.clone()).ok()
}
