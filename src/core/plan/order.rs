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
    // Each entry has the changes of one image.
    let mut images: Vec<Vec<Action>> = Vec::new();
    for action in wanted_changes(findings, policy) {
        match images.iter_mut().find(|changes| is_same_image(&changes[0], action)) {
            Some(changes) => add(changes, action),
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

/// Returns the changes that are worth making. Few are if the start will be refused anyway.
fn wanted_changes<'a>(findings: &'a [Finding], policy: &Policy) -> Vec<&'a Action> {
    let reasons = StartVerdict::of(findings).reasons_after_repair(&policy.trigger);
    let is_refused = !reasons.is_empty();
    let are_transient = reasons.iter().all(|reason| reason.remedy.kind == RemedyKind::Wait);
    let mut wanted = Vec::new();
    for finding in findings {
        let actions = finding.remedy.actions.iter();
        if !is_refused || only_restores_features(finding) || finding.code == Code::NoshareAdded {
            wanted.extend(actions);
        } else if are_transient {
            // The start may be waiting for a leftover device, and an unmap changes no image.
            wanted.extend(actions.filter(|action| matches!(action.change, Change::Unmap { .. })));
        }
    }
    wanted
}

/// Returns the part of a plan that is made before the next survey. An image whose object map gets
/// flagged is mapped by the next plan, after its rebuilds: a mapped image cannot be rebuilt.
pub fn until_next_survey(planned: &[Action]) -> Vec<Action> {
    let mut due = planned.to_vec();
    due.retain(|action| !(action.is_map() && flags_object_map_of(planned, action)));
    due
}

/// Whether the plan flags an object map of the image that `action` is for.
fn flags_object_map_of(planned: &[Action], action: &Action) -> bool {
    planned.iter().any(|other| other.is_invalidation() && is_same_image(other, action))
}

/// Whether a finding only re-enables the features that this run disabled.
fn only_restores_features(finding: &Finding) -> bool {
    let mut actions = finding.remedy.actions.iter();
    finding.code == Code::FeatureReset
        && !actions.any(|action| matches!(action.change, Change::DisableFeatures { .. }))
}

/// Drops rebuilds of an object map that the same plan disables permanently, since `rbd` would fail
/// with 22 (EINVAL).
fn drop_needless_rebuilds(image: &mut Vec<Action>) {
    let mut disables_map = false;
    let mut enables_map = false;
    for action in image.iter() {
        match action.change {
            Change::DisableFeatures { features } if features.contains(Features::OBJECT_MAP) => {
                disables_map = true;
            }
            Change::EnableFeatures { features } if features.contains(Features::OBJECT_MAP) => {
                enables_map = true;
            }
            _ => {}
        }
    }
    if disables_map && !enables_map {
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
        let other_off = Change::DisableFeatures { features: Features::JOURNALING };
        let other_on = Change::EnableFeatures { features: Features::EXCLUSIVE_LOCK };
        assert!(changes(&[&other_off, &rebuild]).contains(&rebuild));
        assert!(!changes(&[&disable, &other_on, &rebuild]).contains(&rebuild));
        assert_eq!(changes(&[&disable, &rebuild, &enable]), [disable.clone(), enable, rebuild]);
    }

    #[test]
    fn a_read_only_policy_plans_nothing() {
        let findings = [finding("a", vec![Change::RebuildObjectMap { snapshot: None }])];
        let policy = Policy::default().on(Trigger::LookOnly("it runs elsewhere".into()));
        assert!(plan(&findings, &policy).is_empty());
    }
}
