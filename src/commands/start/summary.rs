//! The last lines of `start`, after its tries.

use crate::base::plain::plain;
use crate::change::session::GuestSession;
use crate::commands::start::messages::{describe_withheld_repair, not_started_line, quote_failure};
use crate::commands::start::real_start::{RealStart, node_elsewhere};
use crate::commands::start::refusals::hints;
use crate::commands::{allow_and_run, say, stderr_width};
use crate::diagnose::diagnose;
use crate::flow::start::{TriesEnd, Try, TryResult};
use crate::flow::world::StartWorld;
use crate::node::files::NodeFiles;
use crate::plan::assessment::GuestReport;
use crate::plan::tries::{StartFailureCause, WithheldRepair};
use crate::rbd::findings::guard::only_if;
use crate::rbd::findings::{Advice, Code};
use crate::read::pve::ha;
use crate::report::deferred_starts::starts_later;
use crate::report::layout::hanging;
use crate::report::{json, text};
use serde_json::{Value, json};

/// Some faults, such as a broken object map, only show when the tool maps the disk itself.
const UNEXPLAINED: &str = "A check of the disks finds no cause, and only in `mode: repair` does \
    rbd-preflight try to cure such a failure";

const STILL_REQUESTED: &str = "HA still has the request, and may start the guest at any time";
const STILL_STARTING: &str = "Proxmox VE is still working on its start, which may yet succeed";

/// The reason if no failed start is known, because HA has tried on other nodes.
const HA_GAVE_UP: &str = "HA gave up";

/// What the last lines say. The first outcome that applies counts.
///
/// The exit code does not depend on it, but only on how the tries have ended ([`super`]).
enum StartOutcome<'a> {
    Running,
    /// HA has neither started the guest nor given up on it.
    PendingInHa {
        withheld: Option<WithheldRepair>,
    },
    /// HA has put the guest in the state `error`, which blocks the next try. The mode may have
    /// withheld a repair as well.
    HaGaveUp {
        why: String,
        withheld: Option<WithheldRepair>,
        way_out: String,
    },
    /// The guest needs a repair that its mode forbids.
    RepairWithheld(WithheldRepair),
    /// The check of the last try has found a reason against the start.
    Blocked(&'a GuestReport),
    /// The time was up before the first try.
    NotTried,
    /// Somebody has stopped or replaced the guest meanwhile, or has begun to back it up.
    CalledOff {
        why: String,
    },
    /// Proxmox VE's task for the start has not ended.
    StillStarting,
    /// The start has failed at a disk that looks healthy, and the mode forbids trying a repair.
    FailedAtHealthyDisk {
        why: String,
    },
    /// The try has failed in another way, and `start` has given up or run out of time.
    Failed {
        why: String,
    },
}

/// Prints to stdout. JSON has no field for a start that may still come, so that goes to stderr.
pub fn print_summary(pve: &RealStart, tries: &[Try], end: TriesEnd) {
    let session = pve.session;
    if pve.options.json {
        print_json(session, tries, end == TriesEnd::Running);
        if end == TriesEnd::Running {
            return;
        }
        if pve.is_pending_in_ha() {
            print_on_stderr(&describe_pending_request(pve));
        } else if pve.is_start_under_way() {
            print_on_stderr(&[not_running_yet(session, STILL_STARTING)]);
        }
        return;
    }
    let outcome = find_outcome(pve, tries, end);
    for line in describe_outcome(pve, outcome, tries.len(), end) {
        say("", &line);
    }
    if end != TriesEnd::Running
        && let Some(outlook) = NodeFiles::new(&session.root).start_outlook(session.guest.vmid)
    {
        say("", &format!("{}: {}", text::title(&session.guest), starts_later(outlook)));
    }
}

fn print_on_stderr(lines: &[String]) {
    for line in lines {
        errln!("{}", hanging("", &plain(line), stderr_width()));
    }
}

fn find_outcome<'a>(pve: &RealStart, tries: &'a [Try], end: TriesEnd) -> StartOutcome<'a> {
    if end == TriesEnd::Running {
        return StartOutcome::Running;
    }
    if let Some(why) = pve.withdrawal_from_ha() {
        return StartOutcome::CalledOff { why };
    }
    let withheld = withheld_repair(pve.session, tries);
    // This comes before a stop task, which HA ignores for a guest that it has not begun to start.
    if pve.is_pending_in_ha() {
        return StartOutcome::PendingInHa { withheld };
    }
    if let Some(way_out) = way_out_of_error(pve.session) {
        return StartOutcome::HaGaveUp { why: why_ha_gave_up(tries), withheld, way_out };
    }
    if let Some(withheld) = withheld {
        return StartOutcome::RepairWithheld(withheld);
    }
    if let Some(report) = blocking_report(tries) {
        return StartOutcome::Blocked(report);
    }
    let Some(why) = latest_failure(tries) else { return StartOutcome::NotTried };
    let is_called_off = matches!(tries.last(), Some(Try { result: TryResult::CalledOff(_), .. }));
    if is_called_off || pve.stop_by_a_person().is_some() {
        return StartOutcome::CalledOff { why };
    }
    if pve.is_start_under_way() {
        return StartOutcome::StillStarting;
    }
    if has_failed_at_healthy_disk(tries) {
        return StartOutcome::FailedAtHealthyDisk { why };
    }
    StartOutcome::Failed { why }
}

/// Returns the lines to print after `count` tries.
fn describe_outcome(
    pve: &RealStart,
    outcome: StartOutcome,
    count: usize,
    end: TriesEnd,
) -> Vec<String> {
    let session = pve.session;
    let vmid = session.guest.vmid;
    let tried = if count == 1 { "1 try".to_owned() } else { format!("{count} tries") };
    let ended = match end {
        TriesEnd::TimeUp => format!("the time was up after {tried}"),
        _ => format!("gave up after {tried}"),
    };
    match outcome {
        StartOutcome::Running => {
            let node = node_elsewhere(session).unwrap_or_else(|| session.guest.node.clone());
            vec![format!("{} is running, after {tried}.", text::title_on(&session.guest, &node))]
        }
        StartOutcome::PendingInHa { withheld } => {
            let mut lines = describe_pending_request(pve);
            if let Some(WithheldRepair { allow, .. }) = withheld {
                lines.push(allow_and_run(&allow, "repair", vmid));
            }
            lines
        }
        StartOutcome::HaGaveUp { why, withheld, way_out } => {
            let mut lines = vec![not_started_line(session, &why)];
            if let Some(WithheldRepair { allow, .. }) = withheld {
                lines.push(allow_and_run(&allow, "repair", vmid));
            }
            lines.push(way_out);
            lines
        }
        StartOutcome::RepairWithheld(WithheldRepair { reason, allow }) => {
            vec![not_started_line(session, &reason), allow_and_run(&allow, "start", vmid)]
        }
        StartOutcome::Blocked(report) => {
            let mut lines = vec![not_started_line(session, &text::first_reason(report))];
            lines.extend(hints(session, report));
            lines
        }
        StartOutcome::NotTried => vec![not_started_line(session, &ended)],
        StartOutcome::CalledOff { why } => vec![not_started_line(session, &why)],
        StartOutcome::StillStarting => vec![not_running_yet(session, STILL_STARTING)],
        StartOutcome::FailedAtHealthyDisk { why } => {
            let again = allow_and_run(&session.policy.repair_setting.advice(vmid), "start", vmid);
            vec![not_started_line(session, &format!("{why} ({ended}). {UNEXPLAINED}. {again}"))]
        }
        StartOutcome::Failed { why } => {
            let again = Advice::FixAndStartAgain { vmid: vmid.to_string() }.text();
            vec![not_started_line(session, &format!("{why} ({ended}). {again}"))]
        }
    }
}

fn not_running_yet(session: &GuestSession, outlook: &str) -> String {
    let title = text::title(&session.guest);
    format!("{title} is not running yet, and rbd-preflight has stopped waiting. {outlook}.")
}

/// Says that HA may still start the guest, and how to follow or withdraw the request.
fn describe_pending_request(pve: &RealStart) -> Vec<String> {
    let guest = &pve.session.guest;
    let mut lines = vec![not_running_yet(pve.session, STILL_REQUESTED)];
    if let Some(why) = pve.quote_failed_task() {
        lines.push(format!("One of HA's starts has failed: {why}"));
    }
    let withdraw = only_if(
        &[format!("{} status {} | grep -q stopped", guest.tool(), guest.vmid)],
        &[format!("ha-manager set {} --state stopped", guest.kind.service(guest.vmid))],
        "this node does not show the guest as stopped",
    );
    lines.push(Advice::FollowHaRequest.text());
    lines.push(Advice::WithdrawHaRequest { command: withdraw }.text());
    lines
}

/// If HA has given up on the guest, says so and how to clear that. Any other advice would fail.
fn way_out_of_error(session: &GuestSession) -> Option<String> {
    let GuestSession { root, guest, policy, .. } = session;
    if !ha::is_in_error_state(root, guest.kind, guest.vmid) {
        return None;
    }
    let findings = diagnose(&session.survey_within(policy.settings.check_deadline).ok()?, policy);
    let error = findings.into_iter().find(|finding| finding.code == Code::HaError)?;
    let way_out = match error.remedy.commands.first() {
        Some(command) => Advice::ClearHaError { command: command.to_string() }.text(),
        // If HA has moved the guest, only its new node may be able to name the command.
        None => error.remedy.text,
    };
    Some(format!("HA now has it in the state `error`, and refuses every start: {way_out}"))
}

/// Prefers the error of a start from before HA gave up, because later tries only meet HA's state.
fn why_ha_gave_up(tries: &[Try]) -> String {
    let before = tries.iter().take_while(|it| it.report.finding(Code::HaError).is_none()).count();
    if let Some(why) = latest_failure(&tries[..before]).or_else(|| latest_failure(tries)) {
        return why;
    }
    match blocking_report(tries) {
        Some(report) => text::first_reason(report),
        None => HA_GAVE_UP.to_owned(),
    }
}

/// Returns the repair that the last try has needed, if the mode forbids it. With `mode: check`, the
/// check before the start finds it. With `mode: report`, the disks are only read after a start has
/// failed.
fn withheld_repair(session: &GuestSession, tries: &[Try]) -> Option<WithheldRepair> {
    let last = tries.last()?;
    if let TryResult::Failed(failed) = &last.result {
        if let StartFailureCause::RepairWithheld(withheld) = &failed.cause {
            return Some(withheld.clone());
        }
        // The hook has not stopped the start, so what the check had found is not why it failed.
        if !failed.output.is_by_hookscript() {
            return None;
        }
    }
    describe_withheld_repair(&last.report, &session.policy)
}

/// Returns the check of the last try, if it has a reason against the start and no start followed.
fn blocking_report(tries: &[Try]) -> Option<&GuestReport> {
    let last = tries.last()?;
    if matches!(last.result, TryResult::Failed(_)) || !last.report.start_verdict().stops() {
        return None;
    }
    Some(&last.report)
}

/// Says in one line why the latest try that got past its check has failed.
fn latest_failure(tries: &[Try]) -> Option<String> {
    let (last, earlier) = tries.split_last()?;
    let failed = match &last.result {
        TryResult::Started | TryResult::Blocked(_) => return latest_failure(earlier),
        TryResult::FeaturesOwed(why) | TryResult::CalledOff(why) => return Some(why.clone()),
        TryResult::Failed(failed) => failed,
    };
    if let StartFailureCause::Found(reason) = &failed.cause {
        return Some(reason.clone());
    }
    let why = quote_failure(&failed.output)
        .unwrap_or_else(|| "Proxmox VE has given no reason".to_owned());
    // A script that cannot run twice must not hide why the start had failed.
    if failed.is_by_script_rerun()
        && let Some(before) = latest_failure(earlier)
    {
        return Some(format!("{before}; and when its own hookscript ran again: {why}"));
    }
    Some(why)
}

fn has_failed_at_healthy_disk(tries: &[Try]) -> bool {
    let Some(Try { result: TryResult::Failed(failed), .. }) = tries.last() else { return false };
    matches!(failed.cause, StartFailureCause::DisksLookHealthy)
}

/// Prints the report of `--json`. It has no field for a withheld repair, so that goes to stderr.
pub fn print_json(session: &GuestSession, tries: &[Try], is_running: bool) {
    let vmid = session.guest.vmid;
    let report = json!({
        "schema": json::SCHEMA,
        "vmid": vmid,
        "started": is_running,
        "tries": tries.iter().map(try_json).collect::<Vec<_>>(),
    });
    outln!("{}", json::printed(&report));
    if is_running {
        return;
    }
    if let Some(WithheldRepair { reason, allow }) = withheld_repair(session, tries) {
        errln!("rbd-preflight: {}", plain(&not_started_line(session, &reason)));
        errln!("{}", allow_and_run(&allow, "start", vmid));
    }
}

fn try_json(Try { number, stage, report, result }: &Try) -> Value {
    let (failure, by_a_disk) = match result {
        TryResult::Started => (None, None),
        TryResult::Failed(failed) => (Some(failed.output.told()), failed.by_a_disk.clone()),
        TryResult::Blocked(_) => (Some(report.start_verdict().reasons_in_short()), None),
        TryResult::FeaturesOwed(why) | TryResult::CalledOff(why) => (Some(why.clone()), None),
    };
    json!({
        "try": number,
        "rung": stage,
        "actions": report.actions.iter().map(json::action).collect::<Vec<_>>(),
        "failure": failure,
        "by_a_disk": by_a_disk,
    })
}
