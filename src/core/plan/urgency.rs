//! Classifies how urgent a change is, which limits how long it may take before a start. No I/O.

use crate::diagnose::finding::Finding;
use crate::diagnose::images::rebuild_budget;
use crate::diagnose::start_verdict::StartVerdict;
use crate::facts::survey::Survey;
use crate::rbd::action::{Action, ActionReport, Change, is_same_image};
use crate::rbd::features::Features;
use crate::rbd::identity::Same;
use std::time::Duration;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Urgency {
    /// The start does not need it. It is made only if there is this much time to spare.
    Optional(Duration),
    /// Without it the start would be refused, the guest would trust a suspect object map, or
    /// features that an earlier run disabled would stay off. It may use all remaining time,
    /// provided that at least this much is left.
    Required(Duration),
    /// It begins a reset of features, which empties the image's object map. It is made only if
    /// there is time to re-enable them, and then this much for the rebuild.
    Reset(Duration),
    /// It is made regardless of the deadline: it re-enables features that this run disabled, or it
    /// adds `noshare`, for which no later hook comes in time.
    Owed,
}

pub fn urgency(
    survey: &Survey,
    findings: &[Finding],
    planned: &[Action],
    action: &Action,
    history: &[ActionReport],
) -> Urgency {
    if puts_back(history, action) || matches!(action.change, Change::AddNoshare { .. }) {
        return Urgency::Owed;
    }
    if put_back(planned, action).is_some() {
        let of_image = planned.iter().filter(|other| is_same_image(other, action));
        let rebuilds = of_image.map(|other| rebuild_budget::needed(survey, other));
        return Urgency::Reset(rebuilds.fold(Duration::ZERO, Duration::saturating_add));
    }
    // A later snapshot would inherit the map that this run has emptied.
    let refills_map = refills_object_map(history, action);
    if refills_map || is_owed(survey, action) || action.is_invalidation() {
        return Urgency::Required(Duration::ZERO);
    }
    let is_required =
        |other: &Action| StartVerdict::of(findings).requires(|wanted| is_part(wanted, other));
    // What comes before a required change of the same image is required too.
    let mut rest = planned.iter().skip_while(|other| *other != action);
    let takes = rebuild_budget::needed(survey, action);
    match rest.any(|other| is_same_image(other, action) && is_required(other)) {
        true => Urgency::Required(takes),
        false => Urgency::Optional(takes),
    }
}

/// Whether a change re-enables exclusive-lock after an earlier change disabled it.
pub fn is_owed(survey: &Survey, action: &Action) -> bool {
    let Change::EnableFeatures { features } = action.change else { return false };
    let image = action.target.identity();
    let disk = survey.disks.iter().find(|disk| survey.is_of(disk, image) == Same::Yes);
    features.contains(Features::EXCLUSIVE_LOCK)
        && disk.is_some_and(|disk| disk.disabled_features.is_some())
}

/// For a change that disables exclusive-lock, returns the features that the same plan re-enables.
/// Returns `None` for any other change.
pub fn put_back(planned: &[Action], action: &Action) -> Option<Features> {
    let disables_lock =
        matches!(action.change, Change::DisableFeatures { .. }) && toggles_exclusive_lock(action);
    let same = |other: &&Action| {
        disables_lock && toggles_exclusive_lock(other) && is_same_image(other, action)
    };
    planned.iter().filter(same).find_map(|other| match other.change {
        Change::EnableFeatures { features } => Some(features),
        _ => None,
    })
}

/// Whether a change begins a reset of features, after which the plan rebuilds an object map.
pub fn empties_object_map(planned: &[Action], action: &Action) -> bool {
    put_back(planned, action).is_some()
        && planned.iter().any(|other| other.may_take_long() && is_same_image(other, action))
}

/// Whether a change rebuilds an object map that one of the changes in `history` has emptied.
pub fn refills_object_map(history: &[ActionReport], action: &Action) -> bool {
    let is_reset = |it: &ActionReport| has_begun_reset(it) && is_same_image(&it.action, action);
    action.may_take_long() && history.iter().any(is_reset)
}

/// Whether a change has turned exclusive-lock off, which only a reset of features does before a
/// start.
pub fn has_begun_reset(report: &ActionReport) -> bool {
    let disables = matches!(report.action.change, Change::DisableFeatures { .. });
    report.done() && disables && toggles_exclusive_lock(&report.action)
}

/// Whether a change re-enables features that this run disabled.
fn puts_back(history: &[ActionReport], action: &Action) -> bool {
    let of_image = |report: &&ActionReport| {
        report.done()
            && toggles_exclusive_lock(&report.action)
            && is_same_image(&report.action, action)
    };
    let last = history.iter().rev().find(of_image);
    let off = last.is_some_and(has_begun_reset);
    off && toggles_exclusive_lock(action) && matches!(action.change, Change::EnableFeatures { .. })
}

/// Whether a change enables or disables exclusive-lock.
fn toggles_exclusive_lock(action: &Action) -> bool {
    match action.change {
        Change::DisableFeatures { features } | Change::EnableFeatures { features } => {
            features.contains(Features::EXCLUSIVE_LOCK)
        }
        _ => false,
    }
}

/// Whether a planned change includes the wanted one.
pub(super) fn is_part(wanted: &Action, planned: &Action) -> bool {
    let same = match (&wanted.change, &planned.change) {
        (Change::DisableFeatures { features }, Change::DisableFeatures { features: all })
        | (Change::EnableFeatures { features }, Change::EnableFeatures { features: all }) => {
            all.contains(*features)
        }
        (wanted, planned) => wanted == planned,
    };
    same && is_same_image(wanted, planned)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::facts::survey::DisabledFeatures;
    use crate::rbd::action::ActionResult;
    use crate::rbd::findings::Code;
    use crate::samples::{action, of_example, owner, sample_survey};
    use std::assert_matches;

    const LOCK: Features = Features::EXCLUSIVE_LOCK;

    fn off(image: &str, features: Features) -> Action {
        action(image, Change::DisableFeatures { features })
    }

    fn on(image: &str, features: Features) -> Action {
        action(image, Change::EnableFeatures { features })
    }

    fn of(planned: &[Action], action: &Action, stopping: &[Action], history: &[Action]) -> Urgency {
        let mut finding = Finding::new(Code::JournalingOnKrbd, "");
        finding.remedy.actions = stopping.to_vec();
        let done = |action: &Action| ActionReport::new(action.clone(), ActionResult::done());
        let history: Vec<ActionReport> = history.iter().map(done).collect();
        urgency(&sample_survey(), &[finding], planned, action, &history)
    }

    #[test]
    fn what_this_run_has_taken_off_is_owed_until_it_is_back() {
        let (off, on) = (off("a", LOCK | Features::MAPS), on("a", LOCK | Features::MAPS));
        let urgency = |history: &[&Action]| {
            let history: Vec<Action> = history.iter().copied().cloned().collect();
            of(std::slice::from_ref(&on), &on, &[], &history)
        };
        assert_eq!(urgency(&[&off]), Urgency::Owed);
        assert_eq!(urgency(&[&off, &on]), Urgency::Optional(Duration::ZERO), "it is back");
        assert_eq!(urgency(&[]), Urgency::Optional(Duration::ZERO));
        let plan = [off.clone(), on.clone()];
        assert_eq!(of(&plan, &off, &[], &[]), Urgency::Reset(Duration::ZERO));
        let others = of(&[], &action("b", on.change.clone()), &[], &[off]);
        assert_eq!(others, Urgency::Optional(Duration::ZERO), "another image's");
    }

    #[test]
    fn a_reset_needs_the_time_for_its_rebuild_which_is_then_required() {
        let off = of_example(Change::DisableFeatures { features: LOCK | Features::MAPS });
        let on = of_example(Change::EnableFeatures { features: LOCK | Features::MAPS });
        let rebuild = of_example(Change::RebuildObjectMap { snapshot: None });
        let other = action("b", rebuild.change.clone());
        let takes = rebuild_budget::needed(&sample_survey(), &rebuild);
        let plan = [off.clone(), on.clone(), rebuild.clone(), other.clone()];
        assert!(!takes.is_zero());
        assert_eq!(of(&plan, &off, &[], &[]), Urgency::Reset(takes));
        assert_eq!(of(&plan, &rebuild, &[], &plan[..2]), Urgency::Required(Duration::ZERO));
        assert_eq!(of(&plan, &rebuild, &[], &[on]), Urgency::Optional(takes));
        assert_matches!(of(&plan, &other, &[], &plan[..2]), Urgency::Optional(_));
    }

    #[test]
    fn what_removes_a_reason_against_the_start_is_required_with_all_before_it() {
        let lock = action("a", Change::BreakLock { owner: owner(), readers: Vec::new() });
        let journaling = off("a", Features::JOURNALING);
        let rebuild = action("a", Change::RebuildObjectMap { snapshot: None });
        let other = off("b", Features::JOURNALING);
        let plan = [lock.clone(), journaling.clone(), rebuild.clone(), other.clone()];
        let urgency = |action: &Action| of(&plan, action, std::slice::from_ref(&journaling), &[]);
        assert_eq!(urgency(&journaling), Urgency::Required(Duration::ZERO));
        assert_eq!(urgency(&lock), Urgency::Required(Duration::ZERO), "it comes first");
        assert_matches!(urgency(&rebuild), Urgency::Optional(_), "it comes later");
        assert_matches!(urgency(&other), Urgency::Optional(_), "it is another image's");
        let later =
            of(&[other, journaling.clone()], &plan[3], std::slice::from_ref(&journaling), &[]);
        assert_matches!(later, Urgency::Optional(_), "it is required later, on another image");
        let both = off("a", Features::JOURNALING | Features::DEEP_FLATTEN);
        let merged = of(std::slice::from_ref(&both), &both, &[journaling], &[]);
        assert_eq!(merged, Urgency::Required(Duration::ZERO), "one command does both");
    }

    #[test]
    fn what_an_earlier_run_has_taken_off_may_take_all_the_time_that_is_left() {
        let mut survey = sample_survey();
        let on = of_example(Change::EnableFeatures { features: LOCK });
        let plan = std::slice::from_ref(&on);
        assert_eq!(urgency(&survey, &[], plan, &on, &[]), Urgency::Optional(Duration::ZERO));
        survey.disks[0].disabled_features =
            Some(DisabledFeatures { run: "r".into(), features: LOCK, node: None });
        assert_eq!(urgency(&survey, &[], plan, &on, &[]), Urgency::Required(Duration::ZERO));
    }
}
