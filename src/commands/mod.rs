//! The subcommands and their shared output helpers. Each gathers facts, calls the core logic and
//! prints the result.

mod absent_storages;
pub mod check;
pub mod check_here;
mod checker;
pub mod cli;
pub mod confirm;
mod deferred_starts;
pub mod disks;
pub mod guests;
pub mod history;
pub mod hook;
pub mod logging;
mod lost_guest;
pub mod map_options;
pub mod other_nodes;
pub mod repair;
mod saved_survey;
pub mod snippet;
pub mod start;
pub mod still_advised;

use crate::base::exit::Exit;
use crate::base::plain::plain;
use crate::base::reading::cause_text;
use crate::flow::world::RunEvent;
use crate::plan::assessment::GuestReport;
use crate::plan::withheld_repairs::how_to_allow;
use crate::rbd::findings::{Advice, Code};
use crate::report::json::printed;
use crate::report::layout::hanging;
use crate::report::text;
use crate::settings::policy::Policy;
use crate::sys::exit::exit_process;
use crate::sys::stdout::width;
use crate::sys::terminal::readable;
use serde_json::Value;
use std::fmt;
use std::io::{self, IsTerminal, Write as _};

/// Prints a result: as JSON, or as text for a terminal of this width.
pub fn show(
    as_json: bool,
    json: impl FnOnce() -> Value,
    text: impl FnOnce(Option<usize>) -> String,
) {
    if as_json {
        outln!("{}", printed(&json()));
    } else {
        out!("{}", text(width()));
    }
}

/// Writes text for people to stdout, as [`print_exactly`] does. JSON has no control characters
/// left, so it stays as it is.
pub(crate) fn print(arguments: fmt::Arguments) {
    print_exactly(&readable(arguments));
}

/// Writes to stdout. On a broken pipe (`check 516 | head`) the process exits quietly. Any other
/// error, such as a full disk, is reported and fatal, so a truncated report cannot pass as
/// complete.
pub(crate) fn print_exactly(text: &str) {
    if let Err(error) = crate::sys::stdout::stdout().write_all(text.as_bytes()) {
        exit_process(if is_lost(&error) { Exit::Error } else { Exit::Ready })
    }
}

/// Writes progress to stdout. A write error does not interrupt the work.
fn print_meanwhile(text: &str) {
    let text = readable(format_args!("{text}"));
    if let Err(error) = crate::sys::stdout::stdout().write_all(text.as_bytes()) {
        is_lost(&error);
    }
}

/// Whether a write error matters, which a broken pipe does not. If so, reports it on stderr.
fn is_lost(error: &io::Error) -> bool {
    let lost = error.kind() != io::ErrorKind::BrokenPipe;
    if lost {
        let why = cause_text(error);
        errln!("rbd-preflight: cannot write to stdout: {why}; the output is not complete");
    }
    lost
}

/// Prints a progress message, wrapped with a hanging indent after `head`.
fn say(head: &str, text: &str) {
    print_meanwhile(&(hanging(head, &plain(text), width()) + "\n"));
}

/// Prints an event of a repair run.
pub fn print_event(event: RunEvent<'_>) {
    text::event(event).iter().for_each(|line| say("", line));
}

/// Says how to allow repairs, and which subcommand to run then.
fn allow_and_run(allow: &Advice, command: &str, vmid: u32) -> String {
    let command = command.to_owned();
    Advice::AllowAndRun { allow: allow.text(), command, vmid: vmid.to_string() }.text()
}

/// Returns the advice that ends a guest's report if its mode withholds a repair. With
/// `mode: report`, the report has a note with that advice already.
fn advice_on_mode(report: &GuestReport, policy: &Policy) -> Option<String> {
    if report.finding(Code::ReportOnly).is_some() {
        return None;
    }
    Some(allow_and_run(&how_to_allow(report, policy)?, "repair", report.survey.guest.vmid))
}

/// Returns the report to show as text. Map options are restored even under a running guest, so the
/// note that nothing is changed while it runs is left out if there is a change.
fn for_display(report: &GuestReport) -> GuestReport {
    let mut shown = report.clone();
    if !shown.actions.is_empty() {
        shown.findings.retain(|finding| finding.code != Code::GuestRunning);
    }
    shown
}

/// Returns the most severe of the exit codes.
fn gravest(exits: impl IntoIterator<Item = Exit>) -> Exit {
    exits.into_iter().max_by_key(|exit| *exit as u8).unwrap_or(Exit::Ready)
}

/// Prints an error and its causes on stderr, one per line.
pub fn complain(error: &anyhow::Error) {
    for (number, cause) in error.chain().enumerate() {
        let head = if number == 0 { "rbd-preflight: " } else { "  because: " };
        errln!("{}", hanging(head, &plain(&cause_text(cause)), stderr_width()));
    }
}

/// Returns the terminal width of stderr, or `None` if it is not a terminal.
pub fn stderr_width() -> Option<usize> {
    io::stderr().is_terminal().then(|| usize::from(console::Term::stderr().size().1))
}
