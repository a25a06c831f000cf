//! The guests' own hookscripts, which Proxmox VE calls itself, or through the hook.

use super::Process;
use super::invariants::Cause;
use super::machine::Guest;
use super::pve::open_disks;
use crate::chance::seconds;
use std::time::Duration;

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Script {
    /// Its pre-start fails unless post-stop has undone the last one, as `mkdir` does.
    CannotRunTwice,
    /// Its pre-start reads from the guest's pool, and gives up after half a minute.
    NeedsCeph,
    /// The guest's storage cannot be reached until its pre-start has added a route.
    OpensStorage,
    /// Its pre-start says no from this time on, for example because another guest has a device.
    RefusesFrom(Duration),
}

/// Calls pre-start, as each start does with or without the hook.
pub fn pre_start(p: &Process, vmid: u32) -> Result<(), Cause> {
    let Some(script) = p.machine().guest(vmid).plan.script else { return Ok(()) };
    trace!(p, "runs the script");
    p.pause_between(10, 2000);
    let has_run = p.machine().guest(vmid).is_set_up;
    match script {
        Script::CannotRunTwice if has_run => return Err(Cause::ScriptRanTwice),
        Script::CannotRunTwice => {}
        Script::NeedsCeph => open_disks(p, vmid, seconds(30))?,
        Script::OpensStorage => p.machine().guest(vmid).has_route = true,
        Script::RefusesFrom(time) if p.time() >= time => return Err(Cause::ScriptRefused),
        Script::RefusesFrom(_) => {}
    }
    let machine = &mut *p.machine();
    let guest = machine.guest(vmid);
    (guest.is_set_up, guest.script_agreed) = (true, Some(p.time()));
    Ok(())
}

impl Guest {
    pub fn post_stop(&mut self) {
        self.is_set_up = false;
    }
}
