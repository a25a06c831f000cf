//! `attach` and `detach`: set our snippet as a guest's hookscript, or restore the previous one.

use crate::base::exit::{Exit, exit_of};
use crate::base::plain::plain;
use crate::base::reading::error_text;
use crate::commands::cli::{Attach, ChangeOptions, Detach, GuestArguments};
use crate::commands::snippet::{ChosenStorage, SnippetPlace};
use crate::facts::pve::our_snippet::ours;
use crate::rbd::findings::Advice;
use crate::read::pve::our_snippet::named_by_guests;
use crate::report::text;
use crate::sys::root::Root;
use crate::tools::attach::batch::{AttachBatch, record_guests};
use crate::tools::attach::journaled::JournaledGuests;
use crate::tools::attach::local_copies::{copy_at_boot, copy_unattended, place_snippets};
use crate::tools::attach::map_options::DueRestorations;
use crate::tools::attach::plan::{
    self, AttachDecision, AttachFacts, keep_ignored_lines, with_pause,
};
use crate::tools::attach::read::AttachContext;
use crate::tools::attach::report::{AttachOutcome, AttachReport};
use crate::tools::attach::running_guests::record_running_guests;
use crate::tools::attach::warnings::{cache_warning, lost_line_warnings};
use anyhow::Result;
use std::collections::BTreeSet;

/// Sets our snippet as the hookscript of the selected guests, and prints the result for each.
pub fn attach(root: &Root, options: &Attach) -> Result<Exit> {
    if options.update {
        return update(root, options);
    }
    if options.wait_quorum {
        return copy_at_boot(root, &options.manner);
    }
    if options.snippet_only {
        return place_snippets(root, options);
    }
    // This comes first, because guests need their copies even while nothing can be attached.
    let copied = if options.new { copy_unattended(root, &options.manner)? } else { Exit::Ready };
    let attached = attach_guests(root, options)?;
    Ok(if attached == Exit::Ready { copied } else { attached })
}

fn attach_guests(root: &Root, options: &Attach) -> Result<Exit> {
    let mut here = AttachContext::read(root, &options.guests)?;
    if options.new {
        here.journaled = read_journal(root, &options.manner);
    }
    let chosen = ChosenStorage::choose(root, &here.storages, options.storage.as_deref())?;
    let storage = &chosen.place.storage;
    let mut batch = AttachBatch::plan(&here, "attached", |facts| {
        let decide = if options.new { plan::attach_if_new } else { plan::attach };
        let decision = match decide(facts, storage, &here.extent) {
            decision @ AttachDecision::Nothing(_) if options.new => return decision,
            AttachDecision::Change(_) | AttachDecision::Nothing(_)
                if let Some(why) = &chosen.refusal =>
            {
                AttachDecision::Refuse(format!("Proxmox VE does not run the snippet: {why}"))
            }
            decision if options.pause_on_error => with_pause(decision, facts),
            decision => decision,
        };
        keep_ignored_lines(decision, facts)
    })?;
    batch.only_new = options.new;
    // The timer runs every few minutes, and most runs need neither a report nor the other nodes.
    if options.new && !options.manner.dry_run && !options.manner.json {
        batch.guests.retain(|(_, decision)| {
            matches!(decision, AttachDecision::Change(_) | AttachDecision::Refuse(_))
        });
        if batch.guests.is_empty() {
            outln!("No new guests to attach.");
            return Ok(record_guests(root, &batch.attached));
        }
    }
    if !options.new {
        batch.elsewhere(here.others.len(), "attach");
    }
    if options.pause_on_error {
        batch.report.notes.push(Advice::AfterPauseOnError.text());
        batch.report.notes.extend(cache_warning(&here, &batch.guests)?);
    }
    if here.extent.all {
        // Guests of other nodes may migrate here.
        let of_storage = |volid: &String| ours(volid).is_some_and(|ours| ours.storage == *storage);
        batch.asked = named_by_guests(root)?.into_iter().filter(of_storage).collect();
    }
    if !batch.names().is_empty() || chosen.refusal.is_some() {
        batch.report.notes.extend(chosen.warnings);
    }
    let selected: BTreeSet<u32> = batch.guests.iter().map(|(facts, _)| facts.vmid).collect();
    let exit = batch.attach(&here, options)?;
    if !options.manner.dry_run {
        record_running_guests(root, |vmid| selected.contains(&vmid));
    }
    Ok(exit)
}

/// Reads which guests the journal names and, with `--yes`, records them for all nodes.
fn read_journal(root: &Root, manner: &ChangeOptions) -> JournaledGuests {
    let journaled = JournaledGuests::read(root);
    if manner.yes
        && !manner.dry_run
        && let Err(error) = journaled.copy_to_records(root)
    {
        let why = plain(&error_text(&error));
        errln!("rbd-preflight: another node's timer may attach a detached guest again: {why}");
    }
    journaled
}

/// `attach --update`. It runs during package upgrades, so it is silent if there is nothing to do.
fn update(root: &Root, options: &Attach) -> Result<Exit> {
    if !root.has_pmxcfs() {
        if options.manner.json {
            AttachReport::default().show(&options.manner);
        }
        return Ok(Exit::Ready);
    }
    let updated = update_snippets(root, options);
    // The records need neither quorum nor the other nodes.
    let is_declined = updated.as_ref().is_err_and(|error| exit_of(error) == Exit::Usage);
    if !options.manner.dry_run && !is_declined {
        let recorded = record_running_guests(root, |_| true);
        if recorded > 0 && !options.manner.json {
            outln!("Recorded the Ceph clients of {}.", text::count(recorded, "running guest"));
        }
    }
    updated
}

fn update_snippets(root: &Root, options: &Attach) -> Result<Exit> {
    let here = AttachContext::read(root, &GuestArguments { named: Vec::new(), all: true })?;
    read_journal(root, &options.manner);
    let mut batch = AttachBatch::plan(&here, "attached", |facts| {
        match facts.hookscript.as_ref().and_then(|had| ours(&had.volid)) {
            // A guest without RBD disks that is attached was attached on purpose.
            Some(ours) => {
                let facts = AttachFacts { has_rbd: true, off: false, ..facts.clone() };
                keep_ignored_lines(plan::attach(&facts, &ours.storage, &here.extent), &facts)
            }
            None => AttachDecision::Nothing("not attached".to_owned()),
        }
    })?;
    batch.guests.retain(|(_, decision)| !matches!(decision, AttachDecision::Nothing(_)));
    for volid in named_by_guests(root)? {
        // `doctor` reports a hookscript on a storage that no longer exists.
        let Ok(place) = SnippetPlace::of(&here.storages, &volid) else { continue };
        // One edited file must not keep the others from being updated.
        match place.is_there(root, &here.storages) {
            Ok(_) => drop(batch.asked.insert(volid)),
            Err(error) => batch.report.notes.push(error_text(&error)),
        }
    }
    let is_empty =
        batch.guests.is_empty() && batch.asked.is_empty() && batch.report.notes.is_empty();
    if is_empty && !options.manner.json {
        return Ok(Exit::Ready);
    }
    batch.attach(&here, options)
}

/// Restores the previous hookscript of the selected guests, or unsets it if they had none.
pub fn detach(root: &Root, options: &Detach) -> Result<Exit> {
    let here = AttachContext::read(root, &options.guests)?;
    let mut batch =
        AttachBatch::plan(&here, "detached", |facts| plan::detach(facts, &here.extent))?;
    let own = batch.guests.iter().filter(|(facts, _)| facts.node == here.extent.node);
    let own: Vec<AttachFacts> = own.map(|(facts, _)| facts.clone()).collect();
    if here.extent.all {
        batch.guests.retain(|(_, decision)| !matches!(decision, AttachDecision::Nothing(_)));
    }
    batch.elsewhere(here.count_attached_others(), "detach");
    batch.describe_plan();
    let other_notes = batch.report.notes.len();
    batch.report.notes.extend(lost_line_warnings(&batch.guests));
    let mut asks = false;
    if options.manner.dry_run || !options.manner.yes {
        let due = DueRestorations::read(root, batch.without_hook(&own));
        batch.report.notes.extend(due.plan());
        asks = !due.is_empty();
    }
    if options.manner.dry_run {
        return Ok(batch.report.show_script(&options.manner, &|vmid| format!("detach {vmid}")));
    }
    batch.confirm(&options.manner, asks)?;
    let notes_of_plan = other_notes..batch.report.notes.len();
    // Record first, so that the timer never mistakes a detached guest for a new one.
    record_guests(root, &own);
    batch.carry_out(root);
    let mut restored = Exit::Ready;
    if options.manner.yes || asks || batch.report.has(AttachOutcome::Done) {
        // Read them now, since a stop could add the option for as long as the guest had the hook.
        let due = DueRestorations::read(root, batch.without_hook(&own));
        batch.report.notes.drain(notes_of_plan);
        restored = due.carry_out(root, &mut batch.report.notes);
    }
    let exit = batch.report.show(&options.manner);
    Ok(if exit == Exit::Ready { restored } else { exit })
}
