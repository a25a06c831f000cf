//! Carries out the steps for one guest, and says how that went.

use crate::base::reading::error_text;
use crate::change::steps::attach_step::AttachStep;
use crate::facts::pve::our_snippet::ours;
use crate::journal::new_run_id;
use crate::rbd::findings::Advice;
use crate::read::pve::ignored_lines::{DeletedLine, deleted_lines};
use crate::read::pve::load::load;
use crate::read::pve::node::find_guest;
use crate::read::pve::werror::WerrorSetting;
use crate::sys::process::Failed;
use crate::sys::root::Root;
use crate::tools::attach::change::set_hookscript;
use crate::tools::attach::plan::{AttachFacts, with_own_script};
use crate::tools::attach::read::read_config;
use crate::tools::attach::report::{AttachOutcome, AttachRow};
use anyhow::{Result, bail};
use std::collections::HashSet;

/// Changes a guest, verifies its config, and puts the result into its `row`.
pub fn apply_steps(root: &Root, steps: &[AttachStep], done: &str, row: &mut AttachRow) {
    let (facts, run) = (&row.guest, new_run_id());
    let before = read_config(root, facts.vmid).unwrap_or_default();
    let result = steps.iter().try_for_each(|step| set_hookscript(root, facts, step, &run));
    match result.and_then(|()| verify(root, facts, steps)) {
        Ok(own_script) => {
            row.outcome = AttachOutcome::Done;
            row.text = describe(done, steps, own_script.as_deref());
        }
        Err(error) => (row.outcome, row.text) = failure(&error),
    }
    // A step that has failed, or an earlier one, may have written the config all the same.
    row.losses = losses(root, facts, &before);
}

/// Quotes each line that the guest's config has lost since `before`, so that it can be put back.
fn losses(root: &Root, facts: &AttachFacts, before: &[u8]) -> Vec<String> {
    let file = find_guest(root, facts.vmid).ok().flatten();
    let (has, lines) = match file.and_then(|file| file.read(root).ok()) {
        Some(after) => ("has", deleted_lines(root, facts.kind, before, &after)),
        None => {
            let ignored: HashSet<usize> = facts.ignored_lines.iter().map(|it| it.number).collect();
            let mut lines = deleted_lines(root, facts.kind, before, b"");
            lines.retain(|line| ignored.contains(&line.number));
            ("may have", lines)
        }
    };
    let note = |DeletedLine { number, text }| {
        format!("Guest {}: Proxmox VE {has} deleted line {number}, `{text}`", facts.vmid)
    };
    lines.into_iter().map(note).collect()
}

/// Checks that the config was changed as planned, and returns the guest's own script, if any.
fn verify(root: &Root, facts: &AttachFacts, steps: &[AttachStep]) -> Result<Option<String>> {
    let guest = load(root, facts.vmid)?.0;
    let found = &guest.hookscript;
    let wanted = steps.iter().find_map(|step| match step {
        AttachStep::Set(volid) => Some(Some(volid)),
        AttachStep::Delete => Some(None),
        AttachStep::Pause(_) | AttachStep::Forget | AttachStep::Moved => None,
    });
    if wanted.is_some_and(|wanted| found.as_ref() != wanted) {
        let found = found.as_deref().unwrap_or("none");
        bail!("Proxmox VE reported success, but its config names the hookscript {found}");
    }
    if steps.iter().any(|step| matches!(step, AttachStep::Pause(_)))
        && !WerrorSetting::read(&guest, &read_config(root, facts.vmid)?).missing.is_empty()
    {
        bail!(
            "Proxmox VE reported success, but its config does not have the options that pause the \
                guest"
        );
    }
    Ok(guest.hookscript.and_then(|volid| ours(&volid)?.own_script))
}

fn describe(done: &str, steps: &[AttachStep], own_script: Option<&str>) -> String {
    match steps {
        [AttachStep::Pause(_), rest @ ..] => {
            let attached = match rest {
                [] => with_own_script("already attached", own_script),
                _ => describe(done, rest, own_script),
            };
            format!("{attached}; it pauses on an I/O error of a disk")
        }
        [AttachStep::Forget] => format!(
            "the record of an earlier hookscript for its VMID was deleted; {}",
            with_own_script("nothing else was changed", own_script)
        ),
        [AttachStep::Set(volid), ..] if ours(volid).is_none() => {
            format!("{done}; its hookscript is {volid} again")
        }
        _ => with_own_script(done, own_script),
    }
}

/// Classifies an error. "can't lock file" is the lock timeout of `PVE::Tools::lock_file_full`.
fn failure(error: &anyhow::Error) -> (AttachOutcome, String) {
    match error.downcast_ref::<Failed>() {
        Some(failed) if failed.stderr.contains("can't lock file") => (
            AttachOutcome::Busy,
            format!(
                "another task is using its config (Proxmox VE waited 10 s for the lock); {}. \
                    Proxmox VE said: {}",
                Advice::AttachAfterTask.text(),
                failed.stderr.trim_end().lines().last().unwrap_or_default()
            ),
        ),
        _ => (AttachOutcome::Failed, error_text(error)),
    }
}
