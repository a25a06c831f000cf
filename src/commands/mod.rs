//! The subcommands and their shared output helpers. Each gathers facts, calls the core logic and
//! prints the result.

mod absent_storages;
mod check;
pub mod check_here;
mod checker;
pub mod cli;
pub mod confirm;
mod deferred_starts;
mod disks;
pub mod guests;
pub mod history;
mod hook;
mod logging;
mod lost_guest;
pub mod other_nodes;
mod repair;
mod saved_survey;
pub mod snippet;
mod start;
mod still_advised;

use crate::base::exit::exit_process;
use crate::base::exit::{self, Exit};
use crate::base::plain::plain;
use crate::base::reading::cause_text;
use crate::commands::cli::{Cli, CliCommand};
use crate::flow::world::RunEvent;
use crate::rbd::findings::Advice;
use crate::report::json::printed;
use crate::report::layout::hanging;
use crate::report::text;
use crate::sys::root::Root;
use crate::sys::stdout::width;
use crate::tools::attach::command::detach;
use crate::tools::defaults::command::show_or_set_defaults;
use crate::tools::doctor::command::run_doctor;
use crate::tools::keys::command::show_or_change_keys;
use crate::tools::leave::command::ask_to_leave;
use crate::tools::rehearse::command;
use crate::tools::rescue::command::rescue_guest;
use crate::tools::undo::command::undo_run;
use crate::tools::watch::command::watch_disks;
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

/// Runs the parsed command, and prints any error on stderr.
pub fn run_command_line(cli: Cli) -> Exit {
    let root = Root::new(cli.root);
    logging::begin(cli.log);
    if let Some(why) = unfit(&root, &cli.command) {
        errln!("rbd-preflight: {why}");
        return Exit::Error;
    }
    let run = || run_subcommand(&root, &cli.command);
    let result = match &cli.still_advised {
        Some(id) => still_advised::test_advice(id, &cli.command, run),
        None => {
            crate::sys::stdout::keep();
            run()
        }
    };
    result.unwrap_or_else(|error| {
        complain(&error);
        exit::exit_of(&error)
    })
}

fn run_subcommand(root: &Root, command: &CliCommand) -> anyhow::Result<Exit> {
    match command {
        CliCommand::Check(options) => check::check_guests(root, options),
        CliCommand::Rehearse(options) => command::rehearse(root, options),
        CliCommand::Leave(options) => ask_to_leave(root, options),
        CliCommand::Repair(options) => repair::repair_guests(root, options),
        CliCommand::Start(options) => start::start_by_hand(root, options),
        CliCommand::Rescue(options) => rescue_guest(root, options),
        CliCommand::Disks(options) => disks::show_disks(root, options),
        CliCommand::Attach(options) => crate::tools::attach::command::attach(root, options),
        CliCommand::Detach(options) => detach(root, options),
        CliCommand::History(options) => history::show_history(root, options),
        CliCommand::Undo(options) => undo_run(root, options),
        CliCommand::Defaults(options) => show_or_set_defaults(root, options),
        CliCommand::Keys(options) => show_or_change_keys(root, options),
        CliCommand::Doctor(options) => run_doctor(root, options),
        CliCommand::Watch(options) => watch_disks(root, options),
        CliCommand::Hook(options) => Ok(hook::run_hook(root, options)),
    }
}

/// Returns why the command cannot work on this machine or for this user, with advice. `doctor` has
/// its own check. The hook and the services handle it themselves, because Proxmox VE's files appear
/// late at boot.
fn unfit(root: &Root, command: &CliCommand) -> Option<String> {
    let is_exempt = match command {
        CliCommand::Check(options) => options.survey.is_some(),
        CliCommand::Repair(options) => options.wait_quorum,
        CliCommand::Start(options) => options.at_boot,
        CliCommand::Attach(options) => options.update,
        CliCommand::Doctor(_)
        | CliCommand::Hook(_)
        | CliCommand::Watch(_)
        | CliCommand::History(_) => true,
        _ => false,
    };
    if is_exempt {
        return None;
    }
    let elsewhere = Advice::CheckSavedSurvey.text();
    if root.is_pve() == Ok(false) {
        return Some(format!("there is no Proxmox VE on this machine; {elsewhere}"));
    }
    // Ordinary users may read some of the guests' configs, where an administrator lets them.
    let needs_keys = !matches!(command, CliCommand::Disks(_));
    (needs_keys && !root.is_readable_whole()).then(|| {
        let how = Advice::RunAsRoot { otherwise: elsewhere }.text();
        format!("only root can read Proxmox VE's files and keyrings: {how}")
    })
}

/// Writes to stdout. On a broken pipe (`check 516 | head`) the process exits quietly. Any other
/// error, such as a full disk, is reported and fatal, so a truncated report cannot pass as
/// complete.
pub(crate) fn print(arguments: fmt::Arguments) {
    if let Err(error) = crate::sys::stdout::stdout().write_fmt(arguments) {
        exit_process(if is_lost(&error) { Exit::Error } else { Exit::Ready })
    }
}

/// Writes progress to stdout. A write error does not interrupt the work.
fn print_meanwhile(text: &str) {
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

/// Returns the most severe of the exit codes.
fn gravest(exits: impl IntoIterator<Item = Exit>) -> Exit {
    exits.into_iter().max_by_key(|exit| *exit as u8).unwrap_or(Exit::Ready)
}

/// Prints an error and its causes on stderr, one per line.
fn complain(error: &anyhow::Error) {
    for (number, cause) in error.chain().enumerate() {
        let head = if number == 0 { "rbd-preflight: " } else { "  because: " };
        errln!("{}", hanging(head, &plain(&cause_text(cause)), stderr_width()));
    }
}

/// Returns the terminal width of stderr, or `None` if it is not a terminal.
pub fn stderr_width() -> Option<usize> {
    io::stderr().is_terminal().then(|| usize::from(console::Term::stderr().size().1))
}
