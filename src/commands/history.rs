//! `history`: lists the changes in the journal, with their times and results.

use crate::base::dates::When;
use crate::base::exit::Exit;
use crate::base::plain::plain;
use crate::commands::cli::History;
use crate::commands::{guests, show};
use crate::facts::run_id::RunId;
use crate::journal::Journal;
use crate::journal::runs::{JournaledRun, RunFilter, runs};
use crate::read::pve::guest;
use crate::read::pve::node::{GuestFile, all_guests};
use crate::report::history;
use crate::sys::root::Root;
use crate::sys::time::now;
use anyhow::{Context, Result};
use std::collections::BTreeSet;

pub fn show_history(root: &Root, options: &History) -> Result<Exit> {
    let guest = options.named.as_ref().or(options.guest.as_ref());
    let filter = RunFilter {
        guest: guest.map(|guest| guests::vmid(root, guest)).transpose()?,
        image: options.image.clone(),
        since: options.since.map(|when: When| when.seconds(now())),
    };
    let matching = filter.apply(read_runs(root)?);
    let present = present(root, &matching);
    let text = |width| match matching.is_empty() {
        true if filter == RunFilter::default() => "no changes have been recorded\n".to_owned(),
        true => "no recorded change matches\n".to_owned(),
        false => history::history_text(&matching, &present, width),
    };
    show(options.json, || history::json(&matching, &present), text);
    Ok(Exit::Ready)
}

/// Returns the identities of the guests that now have the runs' VMIDs. Skips unreadable configs.
fn present(root: &Root, runs: &[JournaledRun]) -> history::GuestIdentities {
    let vmids: BTreeSet<u32> = runs.iter().filter_map(|run| run.guest).collect();
    let files = all_guests(root).unwrap_or_default().into_iter();
    let identity =
        |file: GuestFile| Some((file.vmid, guest::identity(file.kind, &file.read(root).ok()?)));
    files.filter(|file| vmids.contains(&file.vmid)).filter_map(identity).collect()
}

/// Every run in the journal; invalid lines are reported on stderr.
pub fn read_runs(root: &Root) -> Result<Vec<JournaledRun>> {
    let (records, notes) = Journal::open(root).read_all().context("the journal cannot be read")?;
    for note in notes {
        errln!("rbd-preflight: note: {}", plain(&note));
    }
    Ok(runs(&records, &|run| is_alive(root, run)))
}

fn is_alive(root: &Root, run: &RunId) -> bool {
    let Some(pid) = run.pid() else { return false };
    let name = std::fs::read_to_string(root.path(format!("/proc/{pid}/comm"))).unwrap_or_default();
    name.trim_end() == env!("CARGO_PKG_NAME")
}
