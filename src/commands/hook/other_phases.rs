//! What the hook does when the guest has started, is about to stop, has stopped, or is alive on
//! another node.

use super::load_settings_beside_guest;
use super::messages::{described, say, tell, teller};
use super::undecided_end::end_after;
use crate::act::hook::earlier::EarlierScript;
use crate::act::hook::phase::HookPhase;
use crate::act::last_start::forget_start;
use crate::act::marks;
use crate::act::real_guest::RealGuest;
use crate::act::session::{self, GuestSession};
use crate::commands::cli::Hook;
use crate::commands::guest_clients::may_record;
use crate::diagnose::finding::Finding;
use crate::flow::deadlines::{AFTER_START, Deadlines, UNTIL_SETTINGS};
use crate::flow::repair::{Patience, RepairRun};
use crate::observe::kernel::{Mapping, sysfs};
use crate::observe::pve::guest::Guest;
use crate::observe::pve::node::node_name;
use crate::plan::assessment::assess;
use crate::rbd::features::Features;
use crate::rbd::findings::{Code, Severity};
use crate::report::text;
use crate::sys::exit::Exit;
use crate::sys::reading::error_text;
use crate::sys::root::Root;
use crate::sys::time::since_boot;
use anyhow::Result;
use std::time::Duration;

/// Notes through which clients a running guest uses its images. Proxmox VE waits for this, and a
/// failure must not disturb the guest.
pub fn note_clients(root: &Root, options: &Hook, earlier: &EarlierScript) {
    let first_watchdog = end_after(earlier, UNTIL_SETTINGS, Exit::Ready);
    forget_start(root, options.vmid);
    let session = session_to_note(root, options);
    first_watchdog.call_off();
    let Some(session) = session else { return };
    let limit = match options.phase {
        HookPhase::PostStart => AFTER_START,
        // Without the note the guest would read zeros after its next start.
        _ => session.policy.settings.check_deadline,
    };
    let last_watchdog =
        end_after(earlier, Deadlines::within(Duration::ZERO, limit).watchdog, Exit::Ready);
    match session.observe(limit) {
        Ok(survey) => marks::note_guest_clients(&session, &survey),
        Err(error) => log::warn!("the guest's clients were not recorded: {}", error_text(&error)),
    }
    last_watchdog.call_off();
}

/// The guest, if its clients are to be noted. Before a stop that is only needed where it may have
/// written past an object map.
fn session_to_note(root: &Root, options: &Hook) -> Option<GuestSession> {
    let guest = session::guest(root, options.vmid).ok()?;
    let (settings, unread) = load_settings_beside_guest(root, options.vmid, Duration::ZERO);
    let is_needed = options.phase == HookPhase::PostStart || has_device_without_map(root, &guest);
    if guest.disks.is_empty() || unread.is_some() || !is_needed {
        return None;
    }
    let session = GuestSession::with(root, guest, &settings);
    may_record(&session.policy).then_some(session)
}

/// Whether a disk of the guest may be mapped by a client that adds nothing to its object map.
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

/// Warns of a guest that may be alive elsewhere, and lets it go on.
pub fn warn_of_living_guest(session: &GuestSession, deadlines: Deadlines) -> Result<Exit> {
    let why = session.policy.occasion.forbids().unwrap_or_default();
    // The guest's config is still in the directory of the node that it comes from.
    let node = node_name(&session.root).unwrap_or_else(|_| session.guest.node.clone());
    say(&format!("{}: checking only: {why}", text::title_on(&session.guest, &node)));
    let left = deadlines.answer.saturating_sub(since_boot());
    let report = assess(session.observe(left / 2)?, &session.policy);
    // The clients that have the disks open are those that the guest comes from.
    let counts = |f: &&Finding| f.severity > Severity::Note && f.code != Code::InUseElsewhere;
    tell(&described(report.findings.iter().filter(counts)));
    Ok(Exit::Ready)
}

/// Repairs after a stop what the hook before the next start would come too late for. Only a guest
/// of this node is touched: a migration that failed calls this on the target, while the guest runs
/// on the source. It never fails a stop, and says nothing where there was nothing to do.
pub fn repair_after_stop(session: &GuestSession, deadlines: Deadlines) -> Exit {
    let world = RealGuest::new(session, teller());
    if let Err(error) = RepairRun::new(&world, &session.policy, deadlines).repair(Patience::Brief) {
        say(&format!("could not check the guest after its stop: {}", error_text(&error)));
    }
    Exit::Ready
}
