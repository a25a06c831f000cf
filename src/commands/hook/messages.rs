//! The hook's messages in the Proxmox VE task log.

use crate::base::exit::Exit;
use crate::base::plain::plain;
use crate::change::session::GuestSession;
use crate::commands::stderr_width;
use crate::diagnose::finding::Finding;
use crate::diagnose::start_verdict::Verdict;
use crate::flow::world::RunEvent;
use crate::plan::assessment::GuestReport;
use crate::plan::withheld_repairs::{how_to_allow, how_to_allow_start};
use crate::rbd::action::{ActionReport, Change};
use crate::rbd::findings::{Advice, Severity};
use crate::read::pve::ha;
use crate::report::layout::{hanging, listed};
use crate::report::text;
use crate::settings::Problem;
use crate::settings::policy::Policy;
use std::collections::BTreeSet;
use std::time::Duration;

/// The prefix of each line in the task log.
const PREFIX: &str = "rbd-preflight: ";

/// Prints a message on stderr, sanitized for terminals and task logs.
pub fn say(line: &str) {
    errln!("{}", hanging(PREFIX, &plain(line), stderr_width()));
}

/// The same for a message that the system's journal gets too, since the output of a container's
/// post-stop hook is in no task log.
pub fn say_and_log(line: &str) {
    log::warn!("{}", plain(line));
    say(line);
}

/// Prints formatted findings on stderr without wrapping them again, so commands stay intact.
pub fn say_unwrapped(findings: &str) {
    findings.lines().for_each(|line| errln!("{PREFIX}{line}"));
}

pub fn described<'a>(findings: impl IntoIterator<Item = &'a Finding>) -> String {
    text::findings(findings, stderr_width().map(|width| width.saturating_sub(PREFIX.len())))
}

/// Formats the findings that block the start, and the warnings that may be their root cause.
pub fn describe_stoppers(report: &GuestReport) -> String {
    let start_verdict = report.start_verdict();
    described(start_verdict.reasons_and_failures().chain(start_verdict.causes()))
}

/// Prints the first problem in the settings, and how many more there are.
pub fn tell_settings_problems(problems: &[Problem]) {
    let Some((first, others)) = problems.split_first() else { return };
    let more = match others.len() {
        0 => String::new(),
        n => format!(" ({})", Advice::MoreInDoctor { count: n.to_string() }.text()),
    };
    say(&format!("settings: {first}{more}"));
}

/// Prints an event of a repair run.
pub fn print_event(event: RunEvent<'_>) {
    match event {
        RunEvent::Changed(report) if is_ordinary_map(report) => {}
        RunEvent::Found(findings) => {
            for line in text::problem_lines(findings.iter().copied()) {
                say(&format!("found: {line}"));
            }
        }
        event => {
            if let Some(line) = text::event(event) {
                say(&line);
            }
        }
    }
}

/// Such a map is part of every start, so it is only counted in the summary line.
fn is_ordinary_map(report: &ActionReport) -> bool {
    report.done() && matches!(report.action.change, Change::Map { noshare: false, .. })
}

/// Prints that the guest may start, or why not. The blockers are left out if they equal `printed`.
pub fn tell_decision(
    session: &GuestSession,
    report: &GuestReport,
    exit: Exit,
    printed: &str,
    took: Duration,
) {
    let is_stopped = exit != Exit::Ready;
    if is_stopped || report.start_verdict().stops() {
        let blockers = describe_stoppers(report);
        if blockers != printed {
            say_unwrapped(&blockers);
        }
    }
    if is_stopped {
        tell_refusal(session, report);
    } else if report.start_verdict().stops() {
        let title = text::title(&report.survey.guest);
        say(&format!(
            "{title}: Ceph does not serve the disks yet; Proxmox VE continues with the start and \
                waits for it ({:.1} s)",
            took.as_secs_f32()
        ));
    } else {
        tell_start(report, &session.policy, took);
    }
}

fn tell_refusal(session: &GuestSession, report: &GuestReport) {
    let reasons = report.start_verdict().reasons_and_failures().map(|finding| finding.code.name());
    let codes = listed(reasons.collect::<BTreeSet<&str>>());
    say(&format!("{}: start refused ({codes})", text::title(&report.survey.guest)));
    let vmid = report.survey.guest.vmid;
    if let Some(second_try) = text::second_try_advice(report) {
        say(&second_try);
    }
    say(&Advice::CheckForMore { vmid: vmid.to_string() }.text());
    if let Some(allow) = how_to_allow_start(report, &session.policy) {
        say(&allow.text());
    }
    let is_managed = ha::managed(&session.root).is_ok_and(|managed| managed.contains_key(&vmid));
    if let Some(workaround) =
        text::override_advice(report, session.policy.settings.on_error, is_managed)
    {
        say(&workaround);
    }
}

fn tell_start(report: &GuestReport, policy: &Policy, took: Duration) {
    let serious = report.findings.iter().filter(|finding| finding.severity > Severity::Note);
    let (unread, others): (Vec<_>, Vec<_>) =
        serious.partition(|finding| finding.severity == Severity::Unknown);
    // The guest starts: one line is enough for what could not be read in time.
    for line in text::problem_lines(unread) {
        say(&line);
    }
    let has_unrepaired = others.iter().any(|finding| finding.remedy.unrepaired.is_some());
    say_unwrapped(&described(others));
    if has_unrepaired && let Some(allow) = how_to_allow(report, policy) {
        say(&allow.text());
    }
    let title = text::title(&report.survey.guest);
    let disks = text::count(report.survey.disks.len(), "RBD disk");
    let checked = match report.verdict() {
        Verdict::Unknown => "could not be checked in full",
        _ => "checked",
    };
    let changes = count_changes(report);
    let seconds = took.as_secs_f32();
    let risk = report.disk_risk().map(|risk| format!(", although {}", risk.clause()));
    let risk = risk.unwrap_or_default();
    say(&format!(
        "{title}: {disks} {checked}{changes}, continuing with the start{risk} ({seconds:.1} s)"
    ));
}

/// Counts the completed actions for the summary line: `, 2 changes made, 3 mapped`.
fn count_changes(report: &GuestReport) -> String {
    let done = report.actions.iter().filter(|action| action.done());
    let (maps, changes): (Vec<&ActionReport>, Vec<&ActionReport>) =
        done.partition(|action| action.action.is_map());
    let mut text = String::new();
    if !changes.is_empty() {
        text += &format!(", {} made", text::count(changes.len(), "change"));
    }
    if !maps.is_empty() {
        text += &format!(", {} mapped", maps.len());
    }
    text
}

/// Says that it is not known whether the hook would act. The journal lists such a start too, so
/// that an empty list means that all starts were checked.
pub fn tell_would_act_unknown(vmid: u32, why: &str) {
    let line = format!("guest {vmid}: it is not known what the hook would have done: {why}");
    log_would_act(vmid, &line);
    say(&format!("{line}; continuing with the start (`mode: report`)"));
}

/// Logs a start for `journalctl CODE=would-act`.
pub fn log_would_act(vmid: u32, line: &str) {
    let vmid = vmid.to_string();
    let line = plain(line);
    let fields = [("CODE", "would-act"), ("VMID", &vmid)];
    let mut record = log::Record::builder();
    record.level(log::Level::Info).target(module_path!());
    log::logger().log(&record.args(format_args!("{line}")).key_values(&fields.as_slice()).build());
}
