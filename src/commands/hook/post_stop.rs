//! The post-stop phase: the repairs for which the next pre-start hook would run too late.

use crate::base::reading::error_text;
use crate::change::session::GuestSession;
use crate::commands::hook::ending::Ending;
use crate::commands::hook::messages::{print_event, say, say_and_log};
use crate::commands::hook::unfinished::UnfinishedWork;
use crate::diagnose::finding::Finding;
use crate::diagnose::kernel::maps_without_hook::start_by_hand;
use crate::facts::pve::config_types::Kind;
use crate::flow::deadlines::{Deadlines, Patience};
use crate::flow::repair::RepairRun;
use crate::flow::world::RunEvent;
use crate::node::guest::RealGuest;
use crate::plan::assessment::GuestReport;
use crate::plan::next_start::obstacles;
use crate::rbd::action::ActionReport;
use crate::rbd::findings::Advice;
use crate::read::pve::{container, guest_flock};
use crate::report::same_problems::same_problems;
use crate::report::text;
use crate::settings::policy::Policy;
use std::time::Duration;

/// Lets a container count as stopped, although the task that stops it still waits for this hook.
pub fn take_for_stopped(session: &mut GuestSession) {
    let GuestSession { root, guest, policy, .. } = session;
    if guest.kind == Kind::Lxc {
        container::enter_post_stop(guest.vmid);
        let is_lock_held = guest_flock::is_held(root, guest.vmid).known().copied();
        let socket = container::command_socket(root, guest.vmid);
        policy.is_locked_by_stop = socket.is_ok_and(|it| it.is_locked_by_stop(is_lock_held));
    }
}

/// Repairs what it can, and says if the next start is still blocked. Only guests of this node are
/// changed, because a failed migration calls this on the target while the guest still runs on the
/// source. Never fails the stop, and prints nothing if there is nothing to do.
pub fn repair_after_stop(session: &GuestSession, begun: Duration, ending: &Ending) {
    let policy = &session.policy;
    let work = &ending.unfinished;
    let (deadlines, latest) = Deadlines::after_stop(begun, policy, &session.guest);
    ending.set_deadline_or_later(deadlines.watchdog, latest);

    let vmid = session.guest.vmid.to_string();
    let by_hand = start_by_hand(&session.guest, policy);
    work.set_stopped(&session.guest, by_hand.unwrap_or(Advice::StartByToolIfItFails { vmid }));
    let world = RealGuest::new(session, |event| {
        work.follow(event, policy);
        // What the next start does not need is only worth a line if it was done.
        let can_wait =
            |it: &ActionReport| !it.done() && !work.needed().changes.contains(&it.action);
        if !matches!(event, RunEvent::Changed(report) if can_wait(report)) {
            print_event(event);
        }
    });
    let patience = Patience::after_stop(&session.guest);
    match RepairRun::new(&world, policy, deadlines).repair(patience) {
        Ok(report) => tell_outcome(&report, policy, work),
        Err(error) => say_and_log(&format!(
            "the stop itself succeeded, but the guest could not be checked: {}",
            error_text(&error)
        )),
    }
}

fn tell_outcome(report: &GuestReport, policy: &Policy, work: &UnfinishedWork) {
    let title = text::title(&report.survey.guest);
    let vmid = report.survey.guest.vmid.to_string();
    let needed = work.needed();
    if report.survey.is_unanswered() && needed.are_done() {
        return;
    }
    let obstacles = &obstacles(&report.survey, &report.findings, policy);
    if !obstacles.is_empty() {
        let is = if obstacles.iter().any(Finding::stops) { "is" } else { "may be" };
        say_and_log(&format!(
            "{title}: the stop itself succeeded, but the next start {is} blocked"
        ));
        for group in same_problems(text::with_causes(report, obstacles)) {
            let unrepaired = group[0].remedy.unrepaired.as_ref();
            let why = unrepaired.map_or_default(|why| format!("; not repaired: {why}"));
            for line in text::lines_of_problem(&group) {
                say_and_log(&(line + &why));
            }
        }
        let by_hand = start_by_hand(&report.survey.guest, policy);
        say_and_log(&by_hand.unwrap_or(Advice::StartByTool { vmid }).text());
    } else if let Some(failure) = report.survey.node.running.failure() {
        say_and_log(&format!(
            "{title}: nothing was repaired, since it is not known whether it has stopped: {failure}"
        ));
    } else if !needed.changes.is_empty() || report.survey.is_unanswered() {
        work.tell();
    } else if !report.actions.iter().all(ActionReport::done) {
        say(&format!("{title}: the stop itself succeeded; the next start checks the disks again"));
    }
}
