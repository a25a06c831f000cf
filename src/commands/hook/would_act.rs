//! The hook's work for disks with `mode: report`, before a start and after a stop: checks them
//! once, and says what it would have done ([`crate::flow::would_act`]). It changes no disk, and a
//! start always goes on.

use crate::base::reading::error_text;
use crate::change::last_start::add_to_start_note;
use crate::change::session::GuestSession;
use crate::commands::hook::ending::{Ending, Fallback};
use crate::commands::hook::messages::{
    described, log_would_act, say, say_unwrapped, tell_would_act_unknown,
};
use crate::diagnose::finding::Finding;
use crate::facts::last_start::StartNote;
use crate::facts::pve::guest::Guest;
use crate::facts::survey::Survey;
use crate::flow::deadlines::{WOULD_ACT, WOULD_ACT_ANSWER};
use crate::flow::would_act::{FirstStep, WouldAct, WouldActAfterStop};
use crate::journal::deferred_starts::service_runs;
use crate::rbd::action::Action;
use crate::rbd::findings::{Advice, Severity};
use crate::read::client_evidence::failed_start;
use crate::read::krbd::dead_client;
use crate::report::text;
use crate::settings::{Mode, Settings};
use crate::sys::root::Root;
use crate::sys::time::since_boot;
use anyhow::Result;
use std::time::Duration;

/// Returns a session that reads only the guest's disks with `mode: report`, if it has any.
pub fn session_of(whole: &GuestSession, settings: &Settings) -> Option<GuestSession> {
    let GuestSession { root, guest, policy, .. } = whole;
    guest.disks.iter().find(|disk| policy.disk(&disk.storage).mode == Mode::Report)?;
    let mut session = GuestSession::with(root, guest.clone(), settings);
    session.pinned.clone_from(&whole.pinned);
    session.policy = policy.would_act();
    Some(session.with_trigger(policy.trigger.clone()))
}

/// What has happened in a start before its disks with `mode: report` are checked.
pub struct StartSoFar {
    /// When the hook began, since the boot.
    pub begun: Duration,
    /// The note of the previous start, if the check of the other disks may have replaced it.
    pub replaced_note: Option<StartNote>,
}

/// Checks the disks and prints what the hook would do, within [`WOULD_ACT`] of `begun`.
pub fn tell_before_start(
    mut session: GuestSession,
    start: StartSoFar,
    begun: Duration,
    ending: &Ending,
) {
    // The other disks have let the start through, and nothing may refuse it from here on.
    ending.set_fallback(Fallback::Report);
    let policy = session.policy.clone();
    match survey_once(&mut session, begun, ending) {
        Ok((mut survey, limit)) => {
            if let Some(note) = start.replaced_note {
                survey.node.client_evidence.failed_start =
                    failed_start(&session.root, &survey, note, limit);
            }
            add_to_start_note(&session.root, &survey, start.begun);
            let service_runs = service_runs(&session.root);
            let would_act = WouldAct::of(survey, &policy, service_runs, ending.has_script_run());
            tell_step(&would_act, since_boot() - begun);
        }
        Err(error) => tell_would_act_unknown(session.guest.vmid, &error_text(&error)),
    }
}

/// The same after a stop. It prints nothing if the hook would have had nothing to do or say.
pub fn tell_after_stop(mut session: GuestSession, begun: Duration, ending: &Ending) {
    let unchecked = UncheckedStop::of(&session);
    let on_timeout = unchecked.clone();
    ending.unfinished.tell_instead(move || on_timeout.tell("the check ran out of time"));
    let policy = session.policy.clone();
    let survey = match survey_once(&mut session, begun, ending) {
        Ok((survey, _)) => survey,
        Err(error) => return unchecked.tell(&error_text(&error)),
    };
    match (WouldActAfterStop::of(&survey, &policy), survey.node.running.failure()) {
        (Some(would_act), _) => tell_stop(&session.guest, would_act),
        (None, Some(failure)) => unchecked.tell(&failure.to_string()),
        (None, None) if survey.is_unanswered() => unchecked.tell("the check ran out of time"),
        (None, None) => {}
    }
}

/// Returns a survey that leaves time for the answer, and the limit that it had.
fn survey_once(
    session: &mut GuestSession,
    begun: Duration,
    ending: &Ending,
) -> Result<(Survey, Duration)> {
    ending.set_deadline(begun + WOULD_ACT);
    log::debug!("guest {}: checking the disks in `mode: report`", session.guest.vmid);
    let left = (begun + WOULD_ACT).saturating_sub(since_boot());
    let settings = &mut session.policy.settings;
    let limit = left.saturating_sub(WOULD_ACT_ANSWER).min(settings.connect_timeout);
    // Otherwise a cluster that is down would only count as not asked for long enough.
    settings.connect_timeout = limit;
    Ok((session.survey_within(limit)?, limit))
}

fn tell_stop(guest: &Guest, WouldActAfterStop { repairs, obstacles, reasons }: WouldActAfterStop) {
    let is = if obstacles.iter().any(Finding::stops) { "is" } else { "may be" };
    let blocked = format!("the next start {is} blocked");
    let would = match (repairs.is_empty(), obstacles.is_empty()) {
        (true, _) => format!("warned that {blocked}"),
        (false, true) => in_words(&FirstStep::Repair(repairs)),
        (false, false) => {
            format!("{}; without that, {blocked}", in_words(&FirstStep::Repair(repairs)))
        }
    };
    let mut lines = vec![format!("{}: after this stop, would have {would}", text::title(guest))];
    lines.extend(reasons.iter().map(text::finding_line));
    tell_and_log(guest.vmid, &lines, !obstacles.is_empty());
}

/// Prints the lines, and logs them as one entry.
fn tell_and_log(vmid: u32, lines: &[String], needs_advice: bool) {
    let advice = Advice::StartByHand { vmid: vmid.to_string(), mode: Mode::Report.to_string() };
    let advice = needs_advice.then(|| advice.text());
    let ending = advice.as_ref().map_or_default(|text| format!(". {text}"));
    log_would_act(vmid, &(lines.join("; ") + &ending));
    lines.iter().chain(&advice).for_each(|line| say(line));
}

/// A stop after which the disks could not be checked.
#[derive(Clone)]
struct UncheckedStop {
    root: Root,
    vmid: u32,
    /// The keys of the disks that Proxmox VE maps without the hook.
    early_disks: Vec<String>,
}

impl UncheckedStop {
    fn of(GuestSession { root, guest, policy, .. }: &GuestSession) -> Self {
        let disks = guest.disks.iter().filter(|disk| !policy.skips_storage(&disk.storage));
        let early = disks.filter(|disk| disk.is_mapped_without_hook());
        let early_disks = early.map(|disk| disk.key.clone()).collect();
        Self { root: root.clone(), vmid: guest.vmid, early_disks }
    }

    /// A slow node still names a dead client, since no pre-start hook follows that could.
    fn tell(&self, why: &str) {
        let vmid = self.vmid;
        let mut lines = vec![format!(
            "guest {vmid}: it is not known what the hook would have done after this stop: {why}"
        )];
        let may_fail = !self.early_disks.is_empty() && dead_client::is_in_kernel_log(&self.root);
        if may_fail {
            lines.push(format!(
                "the kernel's log says that a kernel client is on the OSD blocklist, so the next \
                    start may fail; the hook would have checked for longer, and added noshare to \
                    the map options of {} if needed",
                self.early_disks.join(", ")
            ));
        }
        tell_and_log(vmid, &lines, may_fail);
    }
}

fn tell_step(would_act: &WouldAct, took: Duration) {
    let WouldAct { step, report } = would_act;
    let title = text::title(&report.survey.guest);
    let mut would = format!("would have {}", in_words(step));
    if would_act.may_differ_with_more_time() {
        would += ", unless Ceph had answered with more time";
    }
    let is_serious = |finding: &&Finding| finding.severity > Severity::Note;
    let problems = text::with_causes(report, report.findings.iter().filter(is_serious));
    say_unwrapped(&described(problems.iter().copied()));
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
