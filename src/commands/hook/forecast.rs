//! The pre-start phase for disks with `mode: report`: checks them once, and says what the hook
//! would have done ([`crate::flow::forecast`]). It changes nothing, and the start always goes on.

use crate::base::reading::error_text;
use crate::change::session::GuestSession;
use crate::commands::hook::ending::{Ending, Fallback};
use crate::commands::hook::messages::{described, log_would_act, say, tell, tell_no_forecast};
use crate::diagnose::finding::Finding;
use crate::flow::deadlines::{AFTER_FORECAST_SURVEY, FORECAST};
use crate::flow::forecast::{FirstStep, Forecast};
use crate::journal::deferred_starts::service_runs;
use crate::rbd::action::Action;
use crate::rbd::findings::Severity;
use crate::report::text;
use crate::settings::trigger::Trigger;
use crate::settings::{Mode, Settings};
use crate::sys::time::since_boot;
use std::time::Duration;

/// Returns a session that reads only the guest's disks with `mode: report`, if it has any.
pub fn reported_disks(whole: &GuestSession, settings: &Settings) -> Option<GuestSession> {
    let GuestSession { root, guest, policy, .. } = whole;
    guest.disks.iter().find(|disk| policy.disk(&disk.storage).mode == Mode::Report)?;
    let mut session = GuestSession::with(root, guest.clone(), settings);
    let only_report = |mode| if mode == Mode::Report { mode } else { Mode::Off };
    session.policy = policy.clone().with_disk_modes(only_report);
    Some(session.with_trigger(Trigger::BeforeStart))
}

/// Checks the disks and prints the forecast, within [`FORECAST`] of `begun`.
pub fn tell_forecast(mut session: GuestSession, begun: Duration, ending: &Ending) {
    // The other disks have let the start through, and nothing may refuse it from here on.
    ending.set_fallback(Fallback::Report);
    ending.set_deadline(begun + FORECAST);
    log::debug!("guest {}: checking the disks in `mode: report`", session.guest.vmid);
    let left = (begun + FORECAST).saturating_sub(since_boot());
    let policy = session.policy.clone();
    let limit = left.saturating_sub(AFTER_FORECAST_SURVEY).min(policy.settings.connect_timeout);
    // Otherwise a cluster that is down would only count as not asked for long enough.
    session.policy.settings.connect_timeout = limit;
    let forecast = session
        .survey_within(limit)
        .map(|survey| Forecast::of(survey, &policy, service_runs(&session.root)));
    match forecast {
        Ok(forecast) => tell_step(&forecast, limit, since_boot() - begun),
        Err(error) => tell_no_forecast(session.guest.vmid, &error_text(&error)),
    }
}

/// `limit` is that of the survey. One that ended long before it has not waited for Ceph in vain.
fn tell_step(Forecast { step, report }: &Forecast, limit: Duration, took: Duration) {
    let title = text::title(&report.survey.guest);
    let mut would = format!("would have {}", in_words(step));
    if report.survey.is_unanswered() && took > limit / 2 {
        would += ", unless Ceph had answered with more time";
    }
    let is_serious = |finding: &&Finding| finding.severity > Severity::Note;
    let problems: Vec<&Finding> = report.findings.iter().filter(is_serious).collect();
    tell(&described(problems.iter().copied()));
    if *step != FirstStep::Nothing {
        let reasons = problems.iter().map(|it| format!("; {}", text::finding_line(it)));
        let line = format!("{title}: {would}{}", reasons.collect::<String>());
        log_would_act(report.survey.guest.vmid, &line);
    }
    let seconds = took.as_secs_f32();
    say(&format!("{title}: {would}; continuing with the start (`mode: report`, {seconds:.1} s)"));
}

fn in_words(step: &FirstStep) -> String {
    match step {
        FirstStep::Nothing => "done nothing".to_owned(),
        FirstStep::Repair(actions) => {
            let changes: Vec<String> = actions.iter().map(Action::describe).collect();
            format!("repaired the disks ({})", changes.join("; "))
        }
        FirstStep::Wait { reason, then_refuses: false } => format!("waited for {reason}"),
        FirstStep::Wait { reason, then_refuses: true } => {
            format!("waited for {reason}, and refused the start if that had not helped")
        }
        FirstStep::Defer => "deferred the start until the disks are ready".to_owned(),
        FirstStep::Refuse => "refused the start".to_owned(),
    }
}
