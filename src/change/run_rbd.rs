//! Runs `rbd` for one change and interprets its result. A device is only unmapped while the guests
//! that refer to its image are locked against Proxmox VE tasks.

use crate::base::reading::{Failure, Reading, errno_text, error_text};
use crate::change::guest_lock::{GuestLock, WorkLength};
use crate::change::permitted::RbdRunner;
use crate::facts::krbd::{Mapping, holders};
use crate::facts::survey::Survey;
use crate::flow::deadlines::TimeLimit;
use crate::journal::permit::Permit;
use crate::rbd::action::{Action, ActionResult, Change};
use crate::read::krbd::{device, sysfs};
use crate::sys::process::{Outcome, Status, Stream};
use crate::sys::retry::until;
use crate::sys::root::Root;
use nix::errno::Errno;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// How long udev may take to make the link to a device.
const LINK_PATIENCE: Duration = Duration::from_secs(10);

/// Runs a change's command, and awaits a map's link. `progress` gets a rebuild's percentage.
pub fn run_rbd(
    permit: &Permit<Action>,
    runner: RbdRunner<'_>,
    root: &Root,
    time: TimeLimit,
    progress: &(dyn Fn(u64) + Sync),
) -> ActionResult {
    let action = permit.change();
    let mut watch = |stream, bytes: &[u8]| {
        if stream == Stream::Stderr
            && let Some(percent) = percent(bytes)
        {
            progress(percent);
        }
    };
    match runner.run(permit, time.limit, &mut watch) {
        Ok(outcome) if outcome.success() => {
            if action.is_map() {
                await_link(root, action);
            }
            ActionResult::done()
        }
        // A map that hit a shortened timeout might still work, and Proxmox VE tries its own.
        Ok(outcome) if outcome.status == Status::TimedOut && time.cut && action.is_map() => {
            let seconds = outcome.duration.as_secs();
            ActionResult::withheld(format!("no time was left for it; stopped after {seconds} s"))
        }
        Ok(outcome) => not_done(&outcome),
        Err(error) => ActionResult::Failed { errno: None, message: error_text(&error) },
    }
}

/// Waits for udev to create the symlink that Proxmox VE needs. An old one may point elsewhere.
fn await_link(root: &Root, action: &Action) {
    let target = &action.target;
    let leads_there = || {
        let device = device::linked(root, &target.fsid, &target.spec)?;
        let now = sysfs::mapping_now(root, holders::device_number_of(&device)?);
        Some(still_there(&now, action).is_ok())
    };
    until(LINK_PATIENCE, Duration::from_millis(20), || leads_there() == Some(true));
}

/// Unmaps again while something has the device open for a moment, as udev has after a map.
pub fn unless_busy(limit: Duration, mut unmap: impl FnMut() -> ActionResult) -> ActionResult {
    let end = Instant::now() + limit;
    let busy = Some(Errno::EBUSY as i32);
    loop {
        let result = unmap();
        let is_busy = matches!(&result, ActionResult::Failed { errno, .. } if *errno == busy);
        if !is_busy || Instant::now() >= end {
            return result;
        }
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// Parses the progress of a rebuild: `Object Map Rebuild: 10% complete...`.
fn percent(bytes: &[u8]) -> Option<u64> {
    let text = String::from_utf8_lossy(bytes);
    let before = text.rsplit_once("% complete")?.0;
    before.rsplit(' ').next()?.parse().ok()
}

/// Converts a Ceph or QEMU failure into the result of a change.
pub fn failed(failure: &Failure) -> ActionResult {
    ActionResult::Failed { errno: failure.errno, message: failure.to_string() }
}

fn not_done(outcome: &Outcome) -> ActionResult {
    let message = outcome.with_stderr(match outcome.status {
        Status::Exit(code) => exit_in_words(code, &outcome.said()),
        status => format!("{status} after {} s", outcome.duration.as_secs()),
    });
    ActionResult::Failed { errno: outcome.errno(), message }
}

/// Describes an exit code of `rbd`. It is the low eight bits of the errno, whose full value is in
/// the last message (`rbd: map failed: (524) Unknown error 524`, exit 12). Without such a message,
/// 1 is a usage error, and 126 and 127 mean that `rbd` could not run, as when it lacks a library.
fn exit_in_words(code: i32, output: &str) -> String {
    let full_errno = output.rsplit('(').find_map(|rest| rest.split_once(')')?.0.parse().ok());
    match full_errno.filter(|errno: &i32| errno & 0xff == code) {
        Some(errno) => errno_text(errno),
        None if matches!(code, 1 | 126 | 127) => format!("exit code {code}"),
        None => errno_text(code),
    }
}

/// Locks on the guests that refer to the images, so that no task opens a device being unmapped.
pub struct LockedGuests(BTreeMap<u32, Result<GuestLock, ActionResult>>);

impl LockedGuests {
    pub fn take(root: &Root, survey: &Survey, batch: &[Action]) -> Self {
        let guests: BTreeSet<u32> = batch.iter().flat_map(|action| named(survey, action)).collect();
        let take = |vmid| (vmid, GuestLock::take(root, vmid, WorkLength::Short));
        Self(guests.into_iter().map(take).collect())
    }
}

/// The guests that name a device's image and do not run here; none for any other change.
fn named<'a>(survey: &'a Survey, action: &Action) -> impl Iterator<Item = u32> + use<'a> {
    let users = match action.change {
        Change::Unmap { device } => survey.node.mapping_users.get(&device),
        _ => None,
    };
    users.into_iter().flat_map(|users| users.locked.keys().copied())
}

/// Runs `command` to unmap a device if it still maps the expected image. Device numbers are reused.
pub fn unmap(
    root: &Root,
    guests: &LockedGuests,
    survey: &Survey,
    action: &Action,
    device: u32,
    command: impl FnOnce() -> ActionResult,
) -> ActionResult {
    // A task is working on one of the guests.
    if let Some(busy) = named(survey, action).find_map(|vmid| guests.0.get(&vmid)?.as_ref().err()) {
        return busy.clone();
    }
    match still_there(&sysfs::mapping_now(root, device), action) {
        Err(why) => ActionResult::withheld(format!("/dev/rbd{device} {why}")),
        Ok(()) => command(),
    }
}

/// # Errors
/// Why a device is no longer the image of a planned change.
pub fn still_there(now: &Reading<Option<Mapping>>, action: &Action) -> Result<(), String> {
    match now {
        Reading::Known(Some(mapping)) if mapping.identity().may_be(action.target.identity()) => {
            Ok(())
        }
        Reading::Known(Some(mapping)) => {
            Err(format!("now belongs to another image: {}", mapping.spec()))
        }
        Reading::Known(None) => Err("is no longer mapped".to_owned()),
        Reading::Unknown(failure) => Err(format!("cannot be read again: {failure}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_rbd_exits_with_is_its_errno_cut_to_eight_bits_unless_it_is_the_command_line() {
        for (code, said, expected) in [
            (
                108,
                "rbd: map failed: (108) Cannot send after transport endpoint shutdown",
                "error 108 (ESHUTDOWN, Cannot send after transport endpoint shutdown)",
            ),
            (
                12,
                "rbd: map failed: (524) Unknown error 524",
                "error 524 (ENOTSUPP, Operation is not supported)",
            ),
            (22, "rbd: (1) of (2) ", "error 22 (EINVAL, Invalid argument)"),
            (1, "rbd: unrecognised option '--x'", "exit code 1"),
            (126, "rbd: Permission denied", "exit code 126"),
            (127, "rbd: error while loading shared libraries: librbd.so.1", "exit code 127"),
            (
                126,
                "rbd: map failed: (126) Required key not available",
                "error 126 (ENOKEY, Required key not available)",
            ),
            (
                127,
                "rbd: map failed: (127) Key has expired",
                "error 127 (EKEYEXPIRED, Key has expired)",
            ),
            (
                1,
                "rbd: list failed: (1) Operation not permitted",
                "error 1 (EPERM, Operation not permitted)",
            ),
        ] {
            assert_eq!(exit_in_words(code, said), expected);
        }
    }

    #[test]
    fn progress_is_read_from_what_rbd_writes() {
        let said = b"\rObject Map Rebuild: 10% complete...\rObject Map Rebuild: 35% complete...";
        assert_eq!(percent(said), Some(35));
        assert_eq!(percent(b"2026-11-23T05:00 librbd: something"), None);
    }
}
