//! Which changes after a stop the next start depends on.

use crate::cases::{base, cases};
use rbd_preflight::base::reading::{Failure, Reading};
use rbd_preflight::diagnose::diagnose;
use rbd_preflight::facts::survey::Survey;
use rbd_preflight::plan::next_start::NeededChanges;
use rbd_preflight::plan::order::plan;
use rbd_preflight::rbd::action::{Action, Change};
use rbd_preflight::settings::policy::Policy;
use rbd_preflight::settings::trigger::Trigger;
use std::assert_matches;

fn after_stop(name: &str) -> (Survey, Policy) {
    let case = cases().into_iter().find(|case| case.name == name).unwrap();
    let survey = case.survey(&base());
    let policy = case.policy(&survey).on(Trigger::AfterStop);
    (survey, policy)
}

fn updated(mut needed: NeededChanges, survey: &Survey, policy: &Policy) -> NeededChanges {
    needed.update(survey, &diagnose(survey, policy), policy);
    needed
}

#[test]
fn noshare_is_all_that_the_incident_needs_even_if_ceph_does_not_answer_again() {
    let (mut survey, policy) = after_stop("not-mapped-after-a-stop");
    let mut needed = updated(NeededChanges::default(), &survey, &policy);
    assert_matches!(needed.changes[..], [Action { change: Change::AddNoshare { .. }, .. }]);
    assert!(!needed.are_done());
    needed.changes.clear();
    survey.clusters[0] = Reading::Unknown(Failure::late("connect"));
    assert!(updated(needed, &survey, &policy).are_done());
    assert!(!updated(NeededChanges::default(), &survey, &policy).are_done());
}

#[test]
fn a_stale_lock_can_wait() {
    let (mut survey, policy) = after_stop("lock-stale");
    survey.disks.iter_mut().for_each(|disk| disk.disk.before_hook = true);
    assert_eq!(plan(&diagnose(&survey, &policy), &policy).len(), 1);
    assert!(updated(NeededChanges::default(), &survey, &policy).are_done());
}

#[test]
fn neither_an_unmap_nor_an_empty_plan_shows_that_the_next_start_works() {
    for (name, changes) in [("mapping-dead", 1), ("image-missing", 0)] {
        let (mut survey, policy) = after_stop(name);
        survey.disks[1].disk.before_hook = true;
        let mut needed = updated(NeededChanges::default(), &survey, &policy);
        assert_eq!(std::mem::take(&mut needed.changes).len(), changes, "{name}");
        assert!(!needed.are_done(), "{name}");
    }
}
