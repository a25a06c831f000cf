//! The hook's work in post-start, pre-stop and post-stop, and for a guest that is still running on
//! another node.

use crate::base::exit::Exit;
use crate::base::reading::error_text;
use crate::change::hook::chained_hookscript::ChainedHookscript;
use crate::change::hook::phase::HookPhase;
use crate::change::image_meta::{self, may_record};
use crate::change::last_start::forget_start;
use crate::change::session::{self, GuestSession};
use crate::commands::cli::Hook;
use crate::commands::hook::abnormal_exit::end_after;
use crate::commands::hook::load_settings_beside_guest;
use crate::commands::hook::messages::{described, event_printer, say, tell};
use crate::diagnose::finding::Finding;
use crate::facts::krbd::Mapping;
use crate::facts::pve::guest::Guest;
use crate::flow::deadlines::{AFTER_START, Deadlines, UNTIL_SETTINGS};
use crate::flow::repair::{Patience, RepairRun};
use crate::node::guest::RealGuest;
use crate::plan::assessment::assess;
use crate::rbd::features::Features;
use crate::rbd::findings::{Code, Severity};
use crate::read::krbd::sysfs;
use crate::read::pve::node::node_name;
use crate::report::text;
use crate::sys::root::Root;
use crate::sys::time::since_boot;
use anyhow::Result;
use std::time::Duration;

/// Records in the image metadata which Ceph clients the running guest uses. Proxmox VE waits for
/// this, and a failure must not affect the guest.
pub fn note_clients(root: &Root, options: &Hook, earlier: &ChainedHookscript) {
    let first_watchdog = end_after(earlier, UNTIL_SETTINGS, Exit::Ready);
    forget_start(root, options.vmid);
    let session = session_to_note(root, options);
    first_watchdog.call_off();
    let Some(session) = session else { return };
    let limit = match options.phase {
        HookPhase::PostStart => AFTER_START,
        // Without this record the guest would read zeros after its next start.
        _ => session.policy.settings.check_deadline,
    };
    let last_watchdog =
        end_after(earlier, Deadlines::within(Duration::ZERO, limit).watchdog, Exit::Ready);
    match session.survey_within(limit) {
        Ok(survey) => image_meta::record_guest_clients(&session, &survey),
        Err(error) => log::warn!("the guest's clients were not recorded: {}", error_text(&error)),
    }
    last_watchdog.call_off();
}

/// Returns a session if the guest's clients should be recorded. In pre-stop that is only needed if
/// the guest may have written data without updating an object map.
fn session_to_note(root: &Root, options: &Hook) -> Option<GuestSession> {
    let guest = session::guest(root, options.vmid).ok()?;
    let (settings, settings_error) = load_settings_beside_guest(root, options.vmid, Duration::ZERO);
    let is_needed = options.phase == HookPhase::PostStart || has_device_without_map(root, &guest);
    if guest.disks.is_empty() || settings_error.is_some() || !is_needed {
        return None;
    }
    let session = GuestSession::with(root, guest, &settings);
    may_record(&session.policy).then_some(session)
}

/// Whether a disk of the guest may be mapped by a kernel client that does not update the object
/// map.
fn has_device_without_map(root: &Root, guest: &Guest) -> bool {
    let mappings = sysfs::mappings(root);
    let Some(mappings) = mappings.known() else { return false };
    let lacks_map = |mapping: &Mapping| {
        mapping.features.is_some_and(|features| !features.contains(Features::OBJECT_MAP))
    };
    let is_of_guest = |mapping: &Mapping| {
        guest.disks.iter().any(|disk| disk.image.as_deref() == Some(mapping.image.as_str()))
    };
    mappings.iter().any(|mapping| lacks_map(mapping) && is_of_guest(mapping))
}

/// Prints warnings for a guest that may be running on another node. Never blocks the start.
pub fn warn_of_living_guest(session: &GuestSession, deadlines: Deadlines) -> Result<Exit> {
    let why = session.policy.occasion.forbids().unwrap_or_default();
    // The guest's config is still in the source node's directory.
    let node = node_name(&session.root).unwrap_or_else(|_| session.guest.node.clone());
    say(&format!("{}: checking only: {why}", text::title_on(&session.guest, &node)));
    let left = deadlines.answer.saturating_sub(since_boot());
    let report = assess(session.survey_within(left / 2)?, &session.policy);
    // The clients that have the disks open belong to the migration source, so they are expected.
    let is_relevant = |f: &&Finding| f.severity > Severity::Note && f.code != Code::InUseElsewhere;
    tell(&described(report.findings.iter().filter(is_relevant)));
    Ok(Exit::Ready)
}

/// Makes the repairs after a stop for which the next pre-start hook would run too late. Only guests
/// of this node are changed, because a failed migration calls this on the target while the guest
/// still runs on the source. Never fails the stop, and prints nothing if there is nothing to do.
pub fn repair_after_stop(session: &GuestSession, deadlines: Deadlines) -> Exit {
    let world = RealGuest::new(session, event_printer());
    if let Err(error) = RepairRun::new(&world, &session.policy, deadlines).repair(Patience::Brief) {
        say(&format!("could not check the guest after its stop: {}", error_text(&error)));
    }
    Exit::Ready
}
