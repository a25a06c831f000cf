//! Sets a guest's hookscript, or makes its disks pause it on an I/O error, with `qm` or `pct`.

use crate::change::permitted::{GuestSetting, run_command};
use crate::change::session::intent;
use crate::change::steps::attach_step::AttachStep;
use crate::facts::run_id::RunId;
use crate::journal::permit::{LockedByCommand, Request};
use crate::journal::{Intent, Journal};
use crate::legacy::hookscript_migration;
use crate::read::pve::load::load;
use crate::sys::root::Root;
use crate::tools::attach::plan::AttachFacts;
use crate::tools::attach::record::RecordedGuest;
use anyhow::{Result, ensure};
use serde_json::json;

/// Executes one step of `attach` or `detach`. `facts` is the state that it was planned from.
///
/// # Errors
/// Somebody has given the guest another hookscript since, or Proxmox VE refuses.
pub fn set_hookscript(
    root: &Root,
    facts: &AttachFacts,
    step: &AttachStep,
    run: &RunId,
) -> Result<()> {
    let (Some(action), Some(command)) = (step.recorded(), step.command(facts.kind, facts.vmid))
    else {
        return match step {
            AttachStep::Forget => hookscript_migration::forget(root, facts.vmid),
            AttachStep::Moved => hookscript_migration::moved_into_config(root, facts.vmid),
            _ => Ok(()),
        };
    };
    let guest = load(root, facts.vmid)?.0;
    let before = match step {
        AttachStep::Pause(pausing) => json!(pausing.before),
        _ => json!({ "hookscript": guest.hookscript }),
    };
    let request = Request {
        journal: &Journal::open(root),
        run,
        lock: &LockedByCommand,
        change: GuestSetting { kind: facts.kind, vmid: facts.vmid, step: step.clone() },
        intent: Intent { before, ..intent(&guest, action, command.display()) },
        is_owed: false,
    };
    let judge = |_: &GuestSetting| {
        let expected = facts.hookscript.as_ref().map(|hookscript| &hookscript.volid);
        ensure!(
            guest.hookscript.as_ref() == expected,
            "somebody has just changed its hookscript; nothing was changed"
        );
        ensure!(
            guest.template == facts.is_template && RecordedGuest::of(&guest) == facts.identity,
            "it has just become a template, or another guest has got its VMID; nothing was changed"
        );
        Ok(())
    };
    request.make(judge, |permit| run_command(root, &permit))
}
