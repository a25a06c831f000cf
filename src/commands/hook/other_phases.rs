//! The hook's work in post-start and pre-stop, and for a guest that is still running on another
//! node.

use crate::base::exit::Exit;
use crate::base::reading::error_text;
use crate::change::hook::phase::HookPhase;
use crate::change::image_meta::{self, may_record};
use crate::change::last_start::forget_start;
use crate::change::session::{self, GuestSession};
use crate::commands::cli::Hook;
use crate::commands::hook::ending::Ending;
use crate::commands::hook::messages::{described, print_event, say, say_unwrapped};
use crate::commands::map_options::restore;
use crate::diagnose::finding::Finding;
use crate::facts::krbd::Mapping;
use crate::facts::pve::guest::Guest;
use crate::flow::deadlines::Deadlines;
use crate::flow::world::RunEvent;
use crate::plan::assessment::assess;
use crate::plan::change_source::ChangeSource;
use crate::plan::map_options::{Restoration, RestoreReason};
use crate::rbd::features::Features;
use crate::rbd::findings::{Code, Severity};
use crate::read::krbd::sysfs;
use crate::read::pve::node::node_name;
use crate::read::settings::load_settings;
use crate::report::text;
use crate::sys::root::Root;
use crate::sys::time::since_boot;
use anyhow::Result;
use std::time::Duration;

/// Records in the image metadata which Ceph clients the running guest uses, and after a start
/// restores map options that have served their purpose. Proxmox VE waits for this, and a failure
/// must not affect the guest.
pub fn record_clients(root: &Root, options: &Hook, ending: &Ending) {
    forget_start(root, options.vmid);
    let Some(session) = session_to_record(root, options) else { return };
    let begun = since_boot();
    let is_after_start = options.phase == HookPhase::PostStart;
    let (deadlines, latest) = match is_after_start {
        true => Deadlines::after_start(begun, &session.policy, &session.guest),
        false => Deadlines::before_stop(begun, &session.policy),
    };
    ending.set_deadline_or_later(deadlines.watchdog, latest);
    match session.survey_within(deadlines.end_of_survey(false) - begun) {
        Ok(survey) => {
            let restoration =
                Restoration { policy: &session.policy, reason: RestoreReason::Started };
            let planned = if is_after_start { restoration.wanted(&survey) } else { Vec::new() };
            ending.unfinished.follow(RunEvent::Planned(&planned), &session.policy);
            image_meta::record_guest_clients(&session, &survey);
            restore(&session, restoration.reason, &planned, print_event);
        }
        Err(error) => log::warn!("the guest's clients were not recorded: {}", error_text(&error)),
    }
}

/// Returns a session if the guest's clients should be recorded. In pre-stop that is only needed if
/// the guest may have written data without updating an object map.
fn session_to_record(root: &Root, options: &Hook) -> Option<GuestSession> {
    let guest = session::guest(root, options.vmid).ok()?;
    let settings = load_settings(root).ok()?;
    let is_needed = options.phase == HookPhase::PostStart || has_device_without_map(root, &guest);
    if guest.disks.is_empty() || !is_needed {
        return None;
    }
    let session = GuestSession::with(root, guest, &settings).acting();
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
pub fn warn_of_living_guest(
    session: &GuestSession,
    begun: Duration,
    ending: &Ending,
) -> Result<Exit> {
    let deadlines = Deadlines::of_hook(begun, &session.policy);
    ending.set_deadline(deadlines.watchdog);
    let why = session.policy.trigger.forbids().unwrap_or_default();
    // The guest's config is still in the source node's directory.
    let node = node_name(&session.root).unwrap_or_else(|_| session.guest.node.clone());
    say(&format!("{}: checking only: {why}", text::title_on(&session.guest, &node)));
    let left = deadlines.answer.saturating_sub(since_boot());
    let report = assess(session.survey_within(left / 2)?, &session.policy);
    // The clients that have the disks open belong to the migration source, so they are expected.
    let is_relevant = |f: &&Finding| f.severity > Severity::Note && f.code != Code::InUseElsewhere;
    say_unwrapped(&described(report.findings.iter().filter(is_relevant)));
    Ok(Exit::Ready)
}
