//! Carries out the steps for one guest, and says how that went.

use crate::base::reading::error_text;
use crate::change::steps::attach_step::AttachStep;
use crate::facts::pve::our_snippet::ours;
use crate::journal::new_run_id;
use crate::rbd::findings::Advice;
use crate::read::pve::ignored_lines::vanished_settings;
use crate::read::pve::load::load;
use crate::read::pve::werror::WerrorSetting;
use crate::sys::process::Failed;
use crate::sys::root::Root;
use crate::tools::attach::change::set_hookscript;
use crate::tools::attach::plan::{AttachFacts, with_own_script};
use crate::tools::attach::read::read_config;
use crate::tools::attach::report::{AttachOutcome, AttachRow};
use anyhow::{Result, bail};

/// Changes a guest, verifies its config, and puts the result into its `row`.
pub fn apply_steps(root: &Root, steps: &[AttachStep], done: &str, row: &mut AttachRow) {
    let (facts, run) = (&row.guest, new_run_id());
    let before = read_config(root, facts.vmid).unwrap_or_default();
    let result = steps.iter().try_for_each(|step| set_hookscript(root, facts, step, &run));
    match result.and_then(|()| verify(root, facts, steps)) {
        Ok(own_script) => {
            row.outcome = AttachOutcome::Done;
            row.text = describe(done, steps, own_script.as_deref())
                + &unforeseen_losses(root, facts, &before);
        }
        Err(error) => (row.outcome, row.text) = failure(&error),
    }
}

/// Names the settings that the guest's config has lost since `before`, unless a warning has.
fn unforeseen_losses(root: &Root, facts: &AttachFacts, before: &[u8]) -> String {
    let Ok(after) = read_config(root, facts.vmid) else { return String::new() };
    let mut lost = vanished_settings(facts.kind, before, &after);
    lost.retain(|line| facts.ignored_lines.iter().all(|named| named.number != line.number));
    lost.iter().map(|line| format!("; Proxmox VE has deleted the invalid {line}")).collect()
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
