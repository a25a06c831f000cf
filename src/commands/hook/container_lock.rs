//! Shows other runs that a container is starting, where Proxmox VE does not.

use crate::change::session::GuestSession;
use crate::facts::pve::config_types::Kind;
use crate::read::pve::guest_flock::{self, HeldLock};
use crate::read::pve::start_trigger::task_of_hook;

/// Takes the config's lock for a backup in stop mode, which starts the container again without it
/// (`PVE::VZDump::LXC::start_vm`). Other runs would take its mapped volumes for leftovers.
pub fn hold_for_start(session: &GuestSession) -> Option<HeldLock> {
    let GuestSession { root, guest, .. } = session;
    if guest.kind != Kind::Lxc || task_of_hook(root)? != "vzdump" {
        return None;
    }
    guest_flock::hold(root, guest.vmid).ok()?
}
