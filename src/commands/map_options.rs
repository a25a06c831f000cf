//! Restores map options outside a repair: after a start, at boot for guests that stay down, and for
//! `detach` ([`crate::plan::map_options`]).

use crate::change::session::{self, GuestSession};
use crate::facts::pve::guest::Disk;
use crate::facts::survey::Survey;
use crate::flow::deadlines::Deadlines;
use crate::flow::repair::RepairRun;
use crate::flow::world::RunEvent;
use crate::node::guest::RealGuest;
use crate::node::many_guests::{BulkSurveyOptions, look_at_guests};
use crate::plan::change_source::ChangeSource;
use crate::plan::map_options::{Restoration, RestoreReason};
use crate::rbd::action::{Action, ActionReport};
use crate::read::pve::node::{guests_of_node, node_name};
use crate::settings::policy::Policy;
use crate::sys::root::Root;
use crate::sys::time::since_boot;
use anyhow::Result;
use std::time::Duration;

/// Whether the guest has a disk that passes the test. A guest that cannot be read has none.
pub fn has_disk(root: &Root, vmid: u32, is_wanted: fn(&Disk) -> bool) -> bool {
    session::guest(root, vmid).is_ok_and(|guest| guest.disks.iter().any(is_wanted))
}

/// The restorations that one guest needs, and the survey that they rest on.
pub struct RestorationPlan {
    pub survey: Survey,
    pub actions: Vec<Action>,
}

/// Surveys those of the guests that are this node's, all at once and in `at_most` that time.
pub fn plan_restorations(
    root: &Root,
    vmids: &[u32],
    reason: RestoreReason,
    at_most: Option<Duration>,
) -> Result<Vec<RestorationPlan>> {
    if vmids.is_empty() {
        return Ok(Vec::new());
    }
    let mut files = guests_of_node(root, &node_name(root)?)?;
    files.retain(|file| vmids.contains(&file.vmid));
    let despite_mode = reason == RestoreReason::Detach;
    let options = BulkSurveyOptions {
        at_most,
        despite_mode,
        is_acting: !despite_mode,
        quiet: true,
        ..Default::default()
    };
    let plan = |survey: Survey, policy: &Policy| {
        let actions = Restoration { policy, reason }.wanted(&survey);
        RestorationPlan { survey, actions }
    };
    Ok(look_at_guests(root, &files, options, &plan)?.reports)
}

/// Makes the restorations of a plan, and returns their results.
pub fn restore_planned(
    root: &Root,
    plan: &RestorationPlan,
    reason: RestoreReason,
    print: impl FnMut(RunEvent<'_>),
) -> Result<Vec<ActionReport>> {
    let mut session = GuestSession::open(root, plan.survey.guest.vmid)?;
    if reason == RestoreReason::Detach {
        session.policy = session.policy.clone().reading_all_disks();
    }
    Ok(restore(&session, reason, &plan.actions, print))
}

/// Makes those of the `planned` restorations that a fresh survey still asks for.
pub fn restore(
    session: &GuestSession,
    reason: RestoreReason,
    planned: &[Action],
    print: impl FnMut(RunEvent<'_>),
) -> Vec<ActionReport> {
    let world = RealGuest::new(session, print);
    let policy = &session.policy;
    let deadlines = Deadlines::within(since_boot(), policy.settings.deadline);
    RepairRun::new(&world, policy, deadlines).make(planned, &Restoration { policy, reason })
}
