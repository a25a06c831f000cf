//! The subcommands: each gathers, calls the core, and shows.

/// `print!` that ends the process where the words cannot be written ([`print()`]).
macro_rules! out {
    ($($arg:tt)*) => { $crate::commands::print(format_args!($($arg)*)) };
}

/// `println!` in the manner of `out!`.
macro_rules! outln {
    () => { out!("\n") };
    ($($arg:tt)*) => {{
        out!($($arg)*);
        out!("\n");
    }};
}

mod absent_storages;
mod attach;
mod check;
mod checker;
pub mod cli;
mod confirm;
mod defaults;
mod deferred_starts;
mod disks;
mod doctor;
mod guest_clients;
mod guests;
mod here;
mod history;
mod hook;
mod keys;
mod leave;
mod logging;
mod lost_guest;
mod many_guests;
mod node_files;
mod other_nodes;
mod post;
mod real_world;
mod rehearse;
mod repair;
mod rescue;
mod saved;
mod snippet;
mod start;
mod still_advised;
mod undo;
mod watch;

use crate::commands::cli::{Cli, CliCommand};
use crate::flow::world::RunEvent;
use crate::rbd::findings::Advice;
use crate::report::json::printed;
use crate::report::layout::hanging;
use crate::report::text;
use crate::sys::exit::{self, Exit};
use crate::sys::plain::plain;
use crate::sys::reading::cause_text;
use crate::sys::root::Root;
use crate::sys::stdout::width;
use serde_json::Value;
use std::fmt;
use std::io::{self, IsTerminal, Write as _};

/// Prints a result: as JSON, or as text for a terminal of this width.
fn show(as_json: bool, json: impl FnOnce() -> Value, text: impl FnOnce(Option<usize>) -> String) {
    if as_json {
        outln!("{}", printed(&json()));
    } else {
        out!("{}", text(width()));
    }
}

/// Runs what the command line asks for, and says on stderr what went wrong.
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
        CliCommand::Rehearse(options) => rehearse::rehearse(root, options),
        CliCommand::Leave(options) => leave::ask_to_leave(root, options),
        CliCommand::Repair(options) => repair::repair_guests(root, options),
        CliCommand::Start(options) => start::start_by_hand(root, options),
        CliCommand::Rescue(options) => rescue::rescue_guest(root, options),
        CliCommand::Disks(options) => disks::show_disks(root, options),
        CliCommand::Attach(options) => attach::attach(root, options),
        CliCommand::Detach(options) => attach::detach(root, options),
        CliCommand::History(options) => history::show_history(root, options),
        CliCommand::Undo(options) => undo::undo_run(root, options),
        CliCommand::Defaults(options) => defaults::show_or_set_defaults(root, options),
        CliCommand::Keys(options) => keys::show_or_change_keys(root, options),
        CliCommand::Doctor(options) => doctor::run_doctor(root, options),
        CliCommand::Watch(options) => watch::watch_disks(root, options),
        CliCommand::Hook(options) => Ok(hook::run_hook(root, options)),
    }
}

/// Why a command cannot work on this machine or for this user, and what does. `doctor` checks it
/// too. The hook and services find out by themselves: at boot, Proxmox VE's files come late.
fn unfit(root: &Root, command: &CliCommand) -> Option<String> {
    let by_itself = match command {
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
    if by_itself {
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

/// Writes to stdout. Where nobody reads on (`check 516 | head`) the process ends quietly; any other
/// fault, such as a full disk, is said and is an error: half a report must not pass for one.
fn print(words: fmt::Arguments) {
    if let Err(error) = crate::sys::stdout::stdout().write_fmt(words) {
        if is_lost(&error) { Exit::Error.leave() } else { Exit::Ready.leave() }
    }
}

/// Writes to stdout while work is under way, which goes on whatever becomes of the words.
fn print_meanwhile(text: &str) {
    if let Err(error) = crate::sys::stdout::stdout().write_all(text.as_bytes()) {
        is_lost(&error);
    }
}

/// Whether somebody misses output that could not be written; says so.
fn is_lost(error: &io::Error) -> bool {
    let lost = error.kind() != io::ErrorKind::BrokenPipe;
    if lost {
        let why = cause_text(error);
        errln!("rbd-preflight: cannot write to stdout: {why}; the output is not complete");
    }
    lost
}

/// Says a text that wraps behind its head, while work is under way.
fn say(head: &str, text: &str) {
    print_meanwhile(&(hanging(head, &plain(text), width()) + "\n"));
}

/// Prints what a run does.
fn print_event(event: RunEvent<'_>) {
    text::event(event).iter().for_each(|line| say("", line));
}

/// The exit code for all guests together.
fn gravest(exits: impl IntoIterator<Item = Exit>) -> Exit {
    exits.into_iter().max_by_key(|exit| *exit as u8).unwrap_or(Exit::Ready)
}

/// An error and its causes, one a line, on stderr.
fn complain(error: &anyhow::Error) {
    for (number, cause) in error.chain().enumerate() {
        let head = if number == 0 { "rbd-preflight: " } else { "  because: " };
        errln!("{}", hanging(head, &plain(&cause_text(cause)), stderr_width()));
    }
}

/// Columns of the terminal that stderr is; `None` where it is none.
fn stderr_width() -> Option<usize> {
    io::stderr().is_terminal().then(|| usize::from(console::Term::stderr().size().1))
}
