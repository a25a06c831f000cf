//! Runs the subcommand that the command line asks for. This is the only file that names a tool.

use crate::base::exit::{self, Exit};
use crate::commands::cli::{Cli, CliCommand};
use crate::commands::{
    check, complain, disks, history, hook, logging, repair, start, still_advised,
};
use crate::rbd::findings::Advice;
use crate::sys::root::Root;
use crate::tools;

/// Runs the parsed command, and prints any error on stderr.
pub fn run_command_line(cli: Cli) -> Exit {
    let root = Root::new(cli.global.root);
    logging::begin(cli.global.log);
    if let Some(why) = why_it_cannot_run(&root, &cli.command) {
        errln!("rbd-preflight: {why}");
        return Exit::Error;
    }
    let run = || run_subcommand(&root, &cli.command);
    let result = match &cli.global.still_advised {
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
        CliCommand::Rehearse(options) => tools::rehearse::command::rehearse(root, options),
        CliCommand::Leave(options) => tools::leave::command::ask_to_leave(root, options),
        CliCommand::Repair(options) => repair::repair_guests(root, options),
        CliCommand::Start(options) => start::start_by_hand(root, options),
        CliCommand::Rescue(options) => tools::rescue::command::rescue_guest(root, options),
        CliCommand::Disks(options) => disks::show_disks(root, options),
        CliCommand::Attach(options) => tools::attach::command::attach(root, options),
        CliCommand::Detach(options) => tools::attach::command::detach(root, options),
        CliCommand::History(options) => history::show_history(root, options),
        CliCommand::Undo(options) => tools::undo::command::undo_run(root, options),
        CliCommand::Defaults(options) => {
            tools::defaults::command::show_or_set_defaults(root, options)
        }
        CliCommand::Keys(options) => tools::keys::command::show_or_change_keys(root, options),
        CliCommand::Doctor(options) => tools::doctor::command::run_doctor(root, options),
        CliCommand::Watch(options) => tools::watch::command::watch_disks(root, options),
        CliCommand::Hook(options) => Ok(hook::run_hook(root, options)),
    }
}

/// Returns why the command cannot work on this machine or for this user, with advice. `doctor` has
/// its own check. The hook and the services handle it themselves, because Proxmox VE's files appear
/// late at boot.
fn why_it_cannot_run(root: &Root, command: &CliCommand) -> Option<String> {
    let is_exempt = match command {
        CliCommand::Check(options) => options.survey.is_some(),
        CliCommand::Repair(options) => options.wait_quorum,
        CliCommand::Start(options) => options.at_boot,
        CliCommand::Attach(options) => options.update || options.wait_quorum,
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
