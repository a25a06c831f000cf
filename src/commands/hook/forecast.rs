//! The pre-start phase for disks with `mode: report`: checks them once, and says what the hook
//! would have done ([`crate::flow::forecast`]). It changes nothing, and the start always goes on.

use crate::base::exit::Exit;
use crate::base::plain::plain;
use crate::base::reading::error_text;
use crate::change::hook::chained_hookscript::ChainedHookscript;
use crate::change::session::GuestSession;
use crate::commands::hook::messages::{described, say, tell};
use crate::diagnose::finding::Finding;
use crate::facts::boot::Starter;
use crate::flow::deadlines::{AFTER_FORECAST_SURVEY, FORECAST};
use crate::flow::forecast::{FirstStep, Forecast};
use crate::journal::deferred_starts::service_runs;
use crate::rbd::action::Action;
use crate::rbd::findings::Severity;
use crate::report::text;
use crate::settings::trigger::Trigger;
use crate::settings::{Mode, Settings};
use crate::sys::shutdown;
use crate::sys::time::since_boot;
use crate::sys::watchdog::Watchdog;
use std::time::Duration;

/// The value of the journal's field `CODE` for a start in which the hook would have done something.
const WOULD_ACT: &str = "would-act";

/// Returns a session that reads only the guest's disks with `mode: report`, if it has any.
pub fn reported_disks(whole: &GuestSession, settings: &Settings) -> Option<GuestSession> {
    let GuestSession { root, guest, policy, .. } = whole;
    guest.disks.iter().find(|disk| policy.disk(&disk.storage).mode == Mode::Report)?;
    let mut session = GuestSession::with(root, guest.clone(), settings);
    let only_report = |mode| if mode == Mode::Report { mode } else { Mode::Off };
    session.policy = policy.clone().with_disk_modes(only_report);
    session.start = whole.start;
    Some(session.with_trigger(Trigger::BeforeStart))
}

/// Checks the disks and prints the forecast. If that takes too long, counted from `begun`, the
/// process ends as if it had succeeded.
pub fn tell_forecast(
    mut session: GuestSession,
    chained: &ChainedHookscript,
    begun: Duration,
    starter: Starter,
) {
    let (vmid, chained) = (session.guest.vmid, chained.clone());
    let left = (begun + FORECAST).saturating_sub(since_boot());
    let watchdog = Watchdog::start(left, move || {
        if !shutdown::is_claimed() {
            tell_unknown(vmid, "the check ran out of time");
            chained.end(Exit::Ready)
        }
    });
    let policy = session.policy.clone();
    let limit = left.saturating_sub(AFTER_FORECAST_SURVEY).min(policy.settings.connect_timeout);
    // Otherwise a cluster that is down would only count as not asked for long enough.
    session.policy.settings.connect_timeout = limit;
    let forecast = session
        .survey_within(limit)
        .map(|survey| Forecast::of(survey, &policy, starter, service_runs(&session.root)));
    watchdog.call_off();
    match forecast {
        Ok(forecast) => tell_step(&forecast, limit, since_boot() - begun),
        Err(error) => tell_unknown(vmid, &error_text(&error)),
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

/// Says that there is no forecast. The journal lists such a start too, so that an empty list means
/// that all starts were checked.
pub fn tell_unknown(vmid: u32, why: &str) {
    let line = format!("guest {vmid}: it is not known what the hook would have done: {why}");
    log_would_act(vmid, &line);
    say(&format!("{line}; continuing with the start (`mode: report`)"));
}

fn log_would_act(vmid: u32, line: &str) {
    let (vmid, line) = (vmid.to_string(), plain(line));
    let fields = [("CODE", WOULD_ACT), ("VMID", &vmid)];
    let mut record = log::Record::builder();
    record.level(log::Level::Info).target(module_path!());
    log::logger().log(&record.args(format_args!("{line}")).key_values(&fields.as_slice()).build());
}
