//! Starts that the hook defers at boot, because Ceph does not serve the guest's disks yet. Waiting
//! for it would hold up all guests behind this one.

use crate::act::permitted::run_command;
use crate::journal::deferred_starts::{self, DeferredStart, UNIT, service_runs};
use crate::journal::permit::Permit;
use crate::journal::unrecorded::DelegatedTask;
use crate::observe::intervention::Interventions;
use crate::observe::pve::ha;
use crate::observe::pve::task::Tasks;
use crate::sys::reading::{Failure, error_text};
use crate::sys::retry::until;
use crate::sys::root::Root;
use crate::sys::time::since_boot;
use std::time::Duration;

/// How long what the service said of a guest's disks holds, in seconds: it says so again after each
/// look, which takes `check_deadline` at most.
const FRESH: u64 = 60;
/// How long the service may be away while systemd starts it again, after an upgrade or a crash.
const RESTART: Duration = Duration::from_secs(10);

/// Why a start at boot is deferred without a look at the disks: the service has just seen that Ceph
/// does not serve them, or an earlier guest waits.
pub fn known_reason(root: &Root, vmid: u32) -> Option<String> {
    seen_unready(root, vmid).or_else(|| follows_another(root, vmid))
}

fn seen_unready(root: &Root, vmid: u32) -> Option<String> {
    let state = deferred_starts::state(root)?;
    let is_fresh = since_boot().as_secs().saturating_sub(state.at) < FRESH;
    state.waiting.get(&vmid).filter(|_| is_fresh).cloned()
}

/// Why a guest has to wait for another one: Proxmox VE starts guests in their order, so while one
/// is deferred, those that it starts afterwards are too. A guest that the service would not start,
/// such as one that shares a disk, does not wait.
fn follows_another(root: &Root, vmid: u32) -> Option<String> {
    let deferred = deferred_starts::all(root).ok()?;
    let managed = ha::managed(root).unwrap_or_default();
    let earlier = deferred.keys().find(|other| **other != vmid && !managed.contains_key(other))?;
    let would_be_started = matches!(intervention(root, vmid, since_boot()), Ok(None));
    would_be_started.then(|| format!("guest {earlier} comes first and is waiting for Ceph"))
}

/// Defers a start that began at that time since the boot; `false` if the service does not run, so
/// that nobody would make it later.
pub fn defer(root: &Root, vmid: u32, begun: Duration) -> bool {
    if deferred_starts::will_be_started_later(root, vmid) {
        return true;
    }
    // In this order: a service that ends looks for notes once more.
    let noted = deferred_starts::note(root, vmid, &DeferredStart::since(begun));
    if let Err(error) = &noted {
        log::warn!("the start cannot be deferred: {}", error_text(error));
    }
    let is_served = noted.is_ok() && service_runs(root);
    if !is_served {
        deferred_starts::forget(root, vmid);
    }
    is_served
}

/// Why a deferred start that Proxmox VE is about to make must not be made: people may have decided
/// otherwise since it was asked for.
pub fn called_off(root: &Root, vmid: u32) -> Option<String> {
    if !until(RESTART, Duration::from_millis(200), || service_runs(root)) {
        return Some(format!("{UNIT} was stopped"));
    }
    let deferred = match deferred_starts::all(root) {
        Ok(mut all) => all.remove(&vmid),
        Err(error) => {
            return Some(format!(
                "the record of the deferred start cannot be read: {}",
                error_text(&error)
            ));
        }
    };
    let Some(deferred) = deferred else { return Some("the start was cancelled".to_owned()) };
    match intervention(root, vmid, deferred.since_boot()) {
        Ok(why) => why.map(|why| format!("the guest {why}")),
        Err(failure) => Some(format!("cannot tell whether the start is still wanted: {failure}")),
    }
}

fn intervention(root: &Root, vmid: u32, since: Duration) -> Result<Option<String>, Failure> {
    Interventions::read(root, &Tasks::of_this_boot(root))?.of(vmid, since)
}

/// Has the service look after a start by HA that goes on without its disks, and may fail for it.
/// Any other program may start a guest that is not to run, such as a backup of a stopped one.
pub fn look_after(root: &Root, vmid: u32) {
    let is_managed = ha::managed(root).is_ok_and(|managed| managed.contains_key(&vmid));
    let link = format!("/etc/systemd/system/multi-user.target.wants/{UNIT}");
    let is_enabled = root.path(link).symlink_metadata().is_ok();
    let deferred = deferred_starts::all(root).unwrap_or_default();
    if !is_managed || !is_enabled || deferred.contains_key(&vmid) {
        return;
    }
    // With notes but without a process, the service was stopped by hand, and stays so.
    let is_stopped = !deferred.is_empty() && !service_runs(root);
    if is_stopped || deferred_starts::note(root, vmid, &DeferredStart::now()).is_err() {
        return;
    }
    if !service_runs(root) {
        if let Err(error) =
            run_command(root, &Permit::for_task(DelegatedTask::StartLateStartService))
        {
            log::warn!("{UNIT} cannot be started: {}", error_text(&error));
        }
    }
}
