//! Finds the guest's own hookscript, says whether it has to run in this pre-start
//! ([`ScriptSuccess`]), whether its answer still holds, and what to do if it is missing.

use crate::base::quote::quoted;
use crate::base::reading::{Failure, error_text};
use crate::change::hook::script_runner::{OwnScript, Script};
use crate::commands::hook::messages::say;
use crate::commands::hook::pmxcfs_wait::PmxcfsWait;
use crate::diagnose::guests::script_faults;
use crate::facts::boot::Starter;
use crate::facts::pve::our_snippet::ours;
use crate::flow::deadlines::{LAST_LOOK, SCRIPT_ANSWER_HOLDS};
use crate::flow::deferred_starts::hook::repeat_later;
use crate::flow::deferred_starts::node_reading::NodeReading;
use crate::journal::script_success::{read_success, remove_success, write_success};
use crate::node::files::NodeFiles;
use crate::node::world::RealWorld;
use crate::plan::tries::{RUN_SCRIPT_AGAIN, ScriptSuccess};
use crate::rbd::findings::Advice;
use crate::rbd::findings::guard::rechecked;
use crate::read::ceph::deadline;
use crate::read::pve::hookscript::{self, Caller};
use crate::read::pve::load::load;
use crate::read::pve::node::node_name;
use crate::read::pve::start_trigger::{start_command_began, starter};
use crate::read::pve::storage;
use crate::sys::root::Root;
use crate::sys::time::since_boot;
use anyhow::Result;

/// Returns the script to run, if there is one.
pub fn find_script(own_script: &OwnScript, wait: &PmxcfsWait<'_>) -> Result<Option<Script>> {
    let volid = if own_script.is_expected() {
        wait.for_own_script(|| own_script.volid())
    } else {
        wait.for_check(|| own_script.volid())
    };
    // Few guests have a record of release 0.1.0, so no task fails because that cannot be read.
    let Ok(Some(volid)) = volid else { return Ok(None) };
    wait.for_own_script(|| own_script.locate(&volid))
}

/// Returns the script's success if this is a try of `start`, and the script has succeeded since
/// that command began. That does not count in the try in which `start` wants it to run again.
pub fn earlier_success(root: &Root, vmid: u32, script: &str) -> Option<ScriptSuccess> {
    if std::env::var(RUN_SCRIPT_AGAIN).is_ok_and(|value| value == vmid.to_string()) {
        return None;
    }
    let success = read_success(root, vmid)?;
    // Process ancestry comes from the real /proc, whatever `--root` says.
    let began = start_command_began(&Root::new("/"), std::os::unix::process::parent_id())?;
    success.covers(script, began).then_some(success)
}

/// Without the record, the next try of `start` runs the script again.
pub fn note_success(root: &Root, vmid: u32, success: &ScriptSuccess) {
    if let Err(error) = write_success(root, vmid, success) {
        log::warn!("the success of {} was not recorded: {}", success.script, error_text(&error));
    }
}

/// Takes the last look before a start goes on, unless the script has only just ended. Returns a
/// guest that has been started since it began, and still has the same disk.
pub fn started_meanwhile(
    root: &Root,
    vmid: u32,
    success: &ScriptSuccess,
) -> Result<Option<u32>, Failure> {
    const WHAT: &str = "look at the other guests";
    if since_boot() <= success.at + SCRIPT_ANSWER_HOLDS {
        return Ok(None);
    }
    let (root, began) = (root.clone(), success.began);
    deadline::answer(LAST_LOOK, Failure::new(WHAT, "no answer in time"), move |_| {
        let node = NodeReading::read(&NodeFiles::new(&root));
        node.map_err(|error| Failure::new(WHAT, error_text(&error)))?
            .started_since_script(vmid, began)
    })
}

/// Has the service repeat a start that the last look has refused because of the guest `other`, if
/// it was the boot's. Returns whether it will.
pub fn repeat_start_at_boot(root: &Root, vmid: u32, other: u32) -> bool {
    let reason = format!("guest {other} was started with one of its disks");
    starter(root, vmid, std::os::unix::process::parent_id()) == Starter::Boot
        && repeat_later(&RealWorld::new(root, say), vmid, &reason)
}

/// Ends the start that the script's success belongs to.
pub fn forget_success(root: &Root, vmid: u32) {
    if let Err(error) = remove_success(root, vmid) {
        log::warn!("the record of the last pre-start was not removed: {}", error_text(&error));
    }
}

/// Returns how to mend the guest's own script, or how to start without it if it is gone. A script
/// whose storage is not mounted is probably still there.
pub fn advice_for_script(root: &Root, vmid: u32) -> Option<Advice> {
    let guest = load(root, vmid).ok()?.0;
    let snippet = ours(guest.hookscript.as_deref()?)?;
    let (script, storages) = (snippet.own_script?, storage::load(root).ok()?);
    let node = node_name(root).ok()?;
    let trouble = hookscript::trouble(root, &storages, &node, Caller::Snippet, &script)?;
    if let Some(advice) = script_faults::advice(vmid, &trouble) {
        return Some(advice);
    }
    let may_be_there = trouble.refused.known().is_none()
        || trouble.unmounted.is_some()
        || trouble.missing_interpreter.is_some();
    if may_be_there || node != guest.node {
        return None;
    }
    let (tool, storage) = (guest.tool(), quoted(&snippet.storage));
    // The guard confirms this step only as long as `check` advises it in the same words.
    let remove =
        rechecked(&format!("check {vmid}"), [format!("{tool} set {vmid} --delete hookscript")]);
    let attach = format!("rbd-preflight attach {vmid} --storage {storage} --yes");
    Some(Advice::StartWithoutScript {
        command: format!("{remove} && {attach} && {tool} start {vmid}"),
    })
}
