//! The guests' own hookscripts, which Proxmox VE calls itself, or through the hook.

use super::Process;
use super::invariants::Cause;
use super::machine::Guest;
use super::pve::open_disks;
use crate::chance::seconds;
use rbd_preflight::facts::boot::Starter;
use rbd_preflight::flow::deferred_starts::own_script::{ScriptSuccess, episode_of_attempt};

const VOLID: &str = "local:snippets/own.sh";

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Script {
    /// Its pre-start fails unless post-stop has undone the last one, as `mkdir` does.
    CannotRunTwice,
    /// Its pre-start reads from the guest's pool, and gives up after half a minute.
    NeedsCeph,
    /// The guest's storage cannot be reached until its pre-start has added a route.
    OpensStorage,
}

/// Calls pre-start, as `commands::hook::own_script` does if the guest `is_hooked`.
pub fn pre_start(p: &Process, vmid: u32, starter: Starter, is_hooked: bool) -> Result<(), Cause> {
    let Some(script) = p.machine().guest(vmid).plan.script else { return Ok(()) };
    let success = p.machine().guest(vmid).script_success.clone();
    if success.is_some_and(|it| it.covers(VOLID, episode_of_attempt(p, vmid, starter))) {
        trace!(p, "skips the script");
        p.machine().check_skipped_script(vmid, starter);
    } else {
        trace!(p, "runs the script");
        run(p, vmid, script)?;
    }
    let success = ScriptSuccess { script: VOLID.to_owned(), at: p.time() };
    p.machine().guest(vmid).script_success = is_hooked.then_some(success);
    Ok(())
}

fn run(p: &Process, vmid: u32, script: Script) -> Result<(), Cause> {
    p.pause_between(10, 2000);
    let has_run = p.machine().guest(vmid).is_set_up;
    match script {
        Script::CannotRunTwice if has_run => return Err(Cause::ScriptRanTwice),
        Script::CannotRunTwice => {}
        Script::NeedsCeph => open_disks(p, vmid, seconds(30))?,
        Script::OpensStorage => p.machine().guest(vmid).has_route = true,
    }
    p.machine().record_script_success(vmid);
    Ok(())
}

impl Guest {
    pub fn post_start(&mut self) {
        self.script_success = None;
    }

    pub fn post_stop(&mut self) {
        (self.script_success, self.is_set_up) = (None, false);
    }
}
