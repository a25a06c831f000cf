//! Which changes to make, and in which order. No I/O.

use crate::diagnose::finding::Finding;
use crate::diagnose::start_verdict::StartVerdict;
use crate::rbd::action::{Action, Change, is_same_image};
use crate::rbd::features::Features;
use crate::rbd::findings::{Code, RemedyKind};
use crate::settings::policy::Policy;

/// Returns the changes of all automatic remedies, grouped by image and deduplicated. Features are
/// disabled, or enabled, in one command. Locks come before features, and features before object
/// maps. If the start will be refused anyway, features that this run disabled are still re-enabled
/// and map options restored, but no other image change is made.
pub fn plan(findings: &[Finding], policy: &Policy) -> Vec<Action> {
    if policy.trigger.forbids().is_some() {
        return Vec::new();
    }
    let reasons = StartVerdict::of(findings).reasons_after_repair(&policy.trigger);
    let refused = !reasons.is_empty();
    let may_pass = reasons.iter().all(|reason| reason.remedy.kind == RemedyKind::Wait);
    // Leftover devices are still unmapped if all reasons are transient, since the start may be
    // waiting for exactly that, and it changes no image.
    let is_allowed_unmap =
        |action: &Action| may_pass && matches!(action.change, Change::Unmap { .. });
    let mut images: Vec<Vec<Action>> = Vec::new();
    let wanted = findings.iter().flat_map(|finding| {
        let all = !refused || puts_back(finding) || finding.code == Code::NoshareAdded;
        finding.remedy.actions.iter().filter(move |action| all || is_allowed_unmap(action))
    });
    for action in wanted {
        let same = |of: &&mut Vec<Action>| is_same_image(&of[0], action);
        match images.iter_mut().find(same) {
            Some(image) => add(image, action),
            None => images.push(vec![action.clone()]),
        }
    }
    for image in &mut images {
        drop_needless_rebuilds(image);
        image.sort_by(|a, b| a.change.order(&b.change));
    }
    images.sort_by(|a, b| a[0].target.spec.cmp(&b[0].target.spec));
    images.into_iter().flatten().collect()
}

/// Returns the part of a plan that is made before the next survey. An image whose object map gets
/// flagged is mapped by the next plan, after its rebuilds: a mapped image cannot be rebuilt.
pub fn until_next_survey(planned: &[Action]) -> Vec<Action> {
    let is_flagged = |action: &Action| {
        planned.iter().any(|other| other.is_invalidation() && is_same_image(other, action))
    };
    planned.iter().filter(|action| !(action.is_map() && is_flagged(action))).cloned().collect()
}

/// Whether a finding only re-enables the features that this run disabled.
fn puts_back(finding: &Finding) -> bool {
    let takes_off = |action: &Action| matches!(action.change, Change::DisableFeatures { .. });
    finding.code == Code::FeatureReset && !finding.remedy.actions.iter().any(takes_off)
}

/// Drops rebuilds of an object map that the same plan disables permanently, since `rbd` would fail
/// with 22 (EINVAL).
fn drop_needless_rebuilds(image: &mut Vec<Action>) {
    let has_map = |features: &Features| features.contains(Features::OBJECT_MAP);
    let disables_map =
        |a: &Action| matches!(&a.change, Change::DisableFeatures { features } if has_map(features));
    let enables_map =
        |a: &Action| matches!(&a.change, Change::EnableFeatures { features } if has_map(features));
    if image.iter().any(disables_map) && !image.iter().any(enables_map) {
        image.retain(|action| !matches!(action.change, Change::RebuildObjectMap { .. }));
    }
}

/// Adds a change to those of its image; feature changes of one direction become one command.
fn add(image: &mut Vec<Action>, action: &Action) {
    // Each finding lists its rebuilds in order, and a later one may name older snapshots too.
    if action.may_take_long() {
        image.retain(|known| known.change != action.change);
    }
    for known in image.iter_mut() {
        match (&mut known.change, &action.change) {
            (Change::DisableFeatures { features: all }, Change::DisableFeatures { features })
            | (Change::EnableFeatures { features: all }, Change::EnableFeatures { features }) => {
                *all = *all | *features;
                return;
            }
            (known, change) if known == change => return,
            _ => {}
        }
    }
    image.push(action.clone());
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rbd::action::Target;
    use crate::rbd::spec::Spec;
    use crate::settings::trigger::Trigger;

    fn finding(image: &str, changes: Vec<Change>) -> Finding {
        let target = Target {
            storage: "ceph".into(),
            fsid: "f".into(),
            spec: Spec { pool: "rbd".into(), namespace: None, image: image.into() },
            id: Some(image.into()),
            rbd_arguments: Vec::new(),
        };
        let mut finding = Finding::new(Code::ObjectMapInvalid, "");
        finding.remedy.actions =
            changes.into_iter().map(|change| Action { target: target.clone(), change }).collect();
        finding
    }

    #[test]
    fn changes_of_an_image_come_in_a_valid_order_and_once() {
        let rebuild = Change::RebuildObjectMap { snapshot: None };
        let enable = |features| Change::EnableFeatures { features };
        let disable = Change::DisableFeatures { features: Features::JOURNALING };
        let findings = [
            finding("b", vec![rebuild.clone()]),
            finding("a", vec![enable(Features::OBJECT_MAP), rebuild.clone()]),
            finding("a", vec![enable(Features::FAST_DIFF)]),
            finding("a", vec![rebuild.clone(), disable.clone()]),
        ];
        let actions = plan(&findings, &Policy::default()).into_iter();
        let planned: Vec<_> = actions.map(|a| (a.target.spec.image, a.change)).collect();
        let both = enable(Features::OBJECT_MAP | Features::FAST_DIFF);
        let expected = [("a", disable), ("a", both), ("a", rebuild.clone()), ("b", rebuild)];
        assert_eq!(planned, expected.map(|(image, change)| (image.to_owned(), change)));
    }

    #[test]
    fn rebuilds_keep_their_order_if_two_findings_ask_for_them() {
        let rebuild =
            |name: Option<&str>| Change::RebuildObjectMap { snapshot: name.map(Into::into) };
        let all = [Some("old"), Some("new"), None].map(rebuild);
        let (whole, rest) = (finding("a", all.to_vec()), finding("a", all[1..].to_vec()));
        for findings in [[whole.clone(), rest.clone()], [rest, whole]] {
            let planned = plan(&findings, &Policy::default());
            assert_eq!(Vec::from_iter(planned.into_iter().map(|action| action.change)), all);
        }
    }

    #[test]
    fn an_object_map_that_goes_is_not_rebuilt() {
        let map = Features::OBJECT_MAP | Features::FAST_DIFF;
        let disable = Change::DisableFeatures { features: map };
        let enable = Change::EnableFeatures { features: map };
        let rebuild = Change::RebuildObjectMap { snapshot: None };
        let changes = |changes: &[&Change]| -> Vec<Change> {
            let findings = [finding("a", changes.iter().copied().cloned().collect())];
            plan(&findings, &Policy::default()).into_iter().map(|action| action.change).collect()
        };
        assert_eq!(changes(&[&disable, &rebuild]), changes(&[&disable]));
        assert_eq!(changes(&[&disable, &rebuild, &enable]), [disable.clone(), enable, rebuild]);
    }

    #[test]
    fn a_read_only_policy_plans_nothing() {
        let findings = [finding("a", vec![Change::RebuildObjectMap { snapshot: None }])];
        let policy = Policy::default().on(Trigger::LookOnly("it runs elsewhere".into()));
        assert!(plan(&findings, &policy).is_empty());
    }
}
