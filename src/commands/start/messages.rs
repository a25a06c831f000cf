//! The texts that the steps of `start` share, and its confirmation prompt.

use crate::base::exit::{Exit, ExitCodeError};
use crate::change::session::GuestSession;
use crate::commands::cli::Start;
use crate::commands::{say, stderr_width};
use crate::plan::assessment::GuestReport;
use crate::plan::skipped_resets::SkippedReset;
use crate::plan::start_output::StartOutput;
use crate::plan::tries::{WithheldRepair, disks_to_reset};
use crate::plan::withheld_repairs::how_to_allow_start;
use crate::rbd::findings::{RemedyKind, Severity};
use crate::read::pve::task_status::{TaskLog, quotable};
use crate::report::layout::{hanging, listed};
use crate::report::text;
use crate::settings::policy::Policy;

/// Prints a line on stdout, unless that is reserved for JSON.
pub fn tell(options: &Start, line: &str) {
    if !options.json {
        say("", line);
    }
}

/// Returns the confirmation prompt: what the check found, and what `start` is about to do.
pub fn question(session: &GuestSession, report: &GuestReport, tries: u32) -> String {
    let is_repaired = report.findings.iter().any(|finding| {
        finding.severity > Severity::Note && finding.remedy.kind == RemedyKind::Automatic
    });
    let action = if is_repaired { "repaired and started" } else { "started" };
    let mut text = format!("It will be {action}.");
    if tries > 1 {
        text = format!("It will be {action}, in up to {tries} tries.");
        if let Some(disks) = describe_disks_to_reset(session) {
            text += &format!(
                " If an image cannot be opened or mapped, the last try first resets the features \
                    of {disks}, if that is safe."
            );
        }
    }
    if report.survey.disks.iter().any(|disk| disk.failure().is_some()) {
        text += " A disk could not be read, so it is not known whether another client has it open.";
    }
    text::heading(report, stderr_width()) + &hanging("", &text, stderr_width()) + "\n"
}

/// Names the disks whose features the last try may reset. Returns `None` if there are none.
pub fn describe_disks_to_reset(
    GuestSession { guest, policy, .. }: &GuestSession,
) -> Option<String> {
    let keys = disks_to_reset(guest.disks.iter(), policy);
    let all = guest.disks.iter().filter(|disk| disk.is_needed_at_start()).count();
    if keys.is_empty() {
        None
    } else if keys.len() == all {
        Some("every disk".to_owned())
    } else {
        Some(listed(keys))
    }
}

pub fn describe_skipped_reset(SkippedReset { disk, image, why }: &SkippedReset) -> String {
    match image {
        Some(image) => format!("{disk} ({image}) is not reset: {why}"),
        None => format!("{disk} is not reset: {why}"),
    }
}

/// Formats the "was not started" message that all refusals and failures share.
pub fn not_started_line(session: &GuestSession, why: &str) -> String {
    format!("{} was not started: {why}", text::title(&session.guest))
}

pub fn not_started(session: &GuestSession, exit: Exit, why: &str) -> anyhow::Error {
    ExitCodeError::error(exit, not_started_line(session, why))
}

/// Quotes why a start has failed, as `check` does from the task's log. `None` if it said nothing.
pub fn quote_failure(failure: &StartOutput) -> Option<String> {
    let error = Some(failure.error.trim().to_owned()).filter(|error| !error.is_empty());
    let log = TaskLog { said: failure.output.clone(), error };
    let last_line = || log.said.lines().rfind(|line| !line.trim().is_empty()).map(quotable);
    log.quote_error().or_else(last_line)
}

/// Describes the repair that the start needs, if only the guest's mode forbids it.
pub fn describe_withheld_repair(report: &GuestReport, policy: &Policy) -> Option<WithheldRepair> {
    let allow = how_to_allow_start(report, policy)?;
    Some(WithheldRepair { reason: text::first_reason(report), allow })
}
