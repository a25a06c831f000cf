//! `--still-advised ID`: the guard that precedes a suggested command
//! ([`crate::rbd::findings::guard`]). It reruns the command that gave the advice with its output
//! captured, and checks that the same advice still appears.

use crate::base::exit::{Exit, ExitCodeError};
use crate::base::reading::error_text;
use crate::commands::cli::{CliCommand, KeysChange};
use crate::rbd::findings::guard::STILL_ADVISED;
use crate::sys::stdout;
use anyhow::{Context, Result};
use std::io::{Read, Seek};

/// Succeeds if `run`, which runs the command, prints the advice with this ID.
pub fn test_advice(
    id: &str,
    command: &CliCommand,
    run: impl FnOnce() -> Result<Exit>,
) -> Result<Exit> {
    if !only_reads(command) {
        let why = format!("{STILL_ADVISED} needs `check`, `doctor`, `keys` or --dry-run");
        return Err(ExitCodeError::error(Exit::Usage, why));
    }
    let (result, output) = captured(run).context("nothing was done: cannot check the advice")?;
    // The advice of a refusal is in its error.
    let refusal = result.as_ref().err().map_or_default(error_text);
    let wanted = format!("{STILL_ADVISED} {id} ");
    if output.contains(&wanted) || refusal.contains(&wanted) {
        return Ok(Exit::Ready);
    }
    let why = match result {
        Ok(_) => format!(
            "nothing was done: this advice is out of date, or could not be confirmed. Run the \
                first command without `{STILL_ADVISED} {id}` to see what applies now"
        ),
        Err(_) => format!("nothing was done: {refusal}"),
    };
    Err(ExitCodeError::error(Exit::Refused, why))
}

fn captured<T>(run: impl FnOnce() -> T) -> std::io::Result<(T, String)> {
    let mut file = tempfile::tempfile()?;
    stdout::divert(file.try_clone()?);
    let result = run();
    let mut output = String::new();
    file.rewind()?;
    file.read_to_string(&mut output)?;
    Ok((result, output))
}

fn only_reads(command: &CliCommand) -> bool {
    match command {
        CliCommand::Check(options) => options.survey.is_none() && options.save_survey.is_none(),
        CliCommand::Doctor(_) => true,
        CliCommand::Keys(options) => match &options.change {
            None => true,
            Some(KeysChange::Renew(change) | KeysChange::Repair(change)) => change.manner.dry_run,
        },
        CliCommand::Repair(options) => options.manner.dry_run,
        CliCommand::Attach(options) => options.manner.dry_run,
        CliCommand::Detach(options) => options.manner.dry_run,
        CliCommand::Rescue(options) => options.dry_run,
        CliCommand::Undo(options) => options.dry_run,
        _ => false,
    }
}
