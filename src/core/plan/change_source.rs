//! The justification for a change, evaluated during planning and again on a fresh survey just
//! before the change is made. No I/O.

use crate::diagnose::clients::lock_takeover;
use crate::diagnose::kernel::device;
use crate::diagnose::objection::Objection;
use crate::diagnose::start_verdict::StartVerdict;
use crate::diagnose::{diagnose, safety};
use crate::facts::ceph::object_maps::ObjectMaps;
use crate::facts::run_id::RunId;
use crate::facts::survey::Survey;
use crate::plan::order::plan;
use crate::rbd::action::{Action, Change, is_same_image};
use crate::settings::policy::Policy;

pub trait ChangeSource: Sync {
    /// The changes that it asks for now, in the order in which they are made.
    /// [`crate::diagnose::safety`] must allow each of them.
    fn wanted(&self, survey: &Survey) -> Vec<Action>;

    fn why_not(&self, survey: &Survey, action: &Action) -> Option<String>;

    /// The run that its changes undo, for the journal.
    fn undoes(&self) -> Option<&RunId> {
        None
    }
}

/// Checks that a change is still allowed, given the survey taken under its image's lock. `wanted`
/// is what the source asks for based on that survey.
///
/// # Errors
/// Why it may not be made yet, or not at all.
pub fn allow_now(
    source: &dyn ChangeSource,
    wanted: &[Action],
    survey: &Survey,
    action: &Action,
) -> Result<(), Objection> {
    if !wanted.iter().any(|it| is_same_image(it, action) && it.change == action.change) {
        let gone = || "a fresh check of the image shows that it is no longer needed".to_owned();
        return Err(Objection::No(source.why_not(survey, action).unwrap_or_else(gone)));
    }
    if let Some(storage) = survey.storages.get(&action.target.storage) {
        safety::allow_storage(storage).map_err(Objection::No)?;
    }
    if let Change::RebuildObjectMap { snapshot } = &action.change {
        let unread = || Objection::No("a fresh check does not find the image".to_owned());
        let facts = survey.image(action.target.identity()).ok_or_else(unread)?;
        ObjectMaps::of(facts).allow_rebuild(snapshot.as_deref()).map_err(Objection::No)?;
    }
    lock_takeover::allow_now(survey, action)?;
    device::allow_now(survey, action)
}

/// The changes that the findings ask for: those of `repair` and the hook.
#[derive(Debug, Clone, Copy)]
pub struct RepairFindings<'a>(pub &'a Policy);

impl ChangeSource for RepairFindings<'_> {
    fn wanted(&self, survey: &Survey) -> Vec<Action> {
        plan(&diagnose(survey, self.0), self.0)
    }

    fn why_not(&self, survey: &Survey, action: &Action) -> Option<String> {
        let findings = diagnose(survey, self.0);
        let image = action.target.spec.to_string();
        let mut of_image = findings
            .iter()
            .filter(|finding| finding.image.as_ref().is_none_or(|own| *own == image));
        let refusal = StartVerdict::of(&findings).reasons_after_repair(&self.0.trigger);
        let refused =
            || (!refusal.is_empty()).then(|| "the start is going to be refused".to_owned());
        of_image.find_map(|finding| finding.remedy.unrepaired.clone()).or_else(refused)
    }
}
