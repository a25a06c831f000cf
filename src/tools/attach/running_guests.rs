//! Records the Ceph clients of guests that are already running when they are attached, as the hook
//! does after a start ([`crate::plan::guest_clients`]).

use crate::base::plain::plain;
use crate::base::reading::{Failure, Reading, error_text};
use crate::change::guest_lock::{GuestLock, WorkLength};
use crate::change::image_meta;
use crate::change::session::{self, GuestSession};
use crate::commands::stderr_width;
use crate::facts::survey::{DiskFacts, Survey};
use crate::journal::boots::add_this_boot;
use crate::node::many_guests::{BulkSurveyOptions, look_at_guests};
use crate::node::unrecorded_guests::{lacks_record, should_have_records};
use crate::rbd::findings::Advice;
use crate::read::pve::node::{GuestFile, guests_of_node, node_name};
use crate::read::pve::storage;
use crate::read::settings::load_settings;
use crate::report::layout::hanging;
use crate::settings::Settings;
use crate::sys::parallel::for_each;
use crate::sys::root::Root;
use anyhow::{Result, bail};

/// The number of guests that are recorded at once. Each has its own connection to Ceph.
const AT_ONCE: usize = 8;

/// Records the clients of the `wanted` guests that are attached and run on this node. A failure is
/// only a warning on stderr: the guest is attached anyway, and its next start records it. Returns
/// the number of guests that got new records.
pub fn record_running_guests(root: &Root, wanted: impl Fn(u32) -> bool) -> usize {
    record_all(root, wanted).unwrap_or_else(|error| {
        warn_of_unrecorded("running guests", &error_text(&error));
        0
    })
}

fn record_all(root: &Root, wanted: impl Fn(u32) -> bool) -> Result<usize> {
    let storages = storage::load(root)?;
    let settings = load_settings(root)?;
    let is_due = |file: &GuestFile| {
        wanted(file.vmid)
            && session::guest(root, file.vmid)
                .is_ok_and(|guest| should_have_records(root, &storages, &settings, &guest))
    };
    let mut files = guests_of_node(root, &node_name(root)?)?;
    files.retain(is_due);
    if files.is_empty() {
        return Ok(0);
    }
    // Records that an earlier release wrote during this boot are only valid once the boot is
    // listed.
    let listed = add_this_boot(root);
    // Survey all guests together first. An unresponsive cluster then costs only one timeout, and
    // guests that already have their records are not locked.
    let survey_options = BulkSurveyOptions { quiet: true, is_acting: true, ..Default::default() };
    let surveys = look_at_guests(root, &files, survey_options, &|survey, _| survey)?.reports;
    let boot = image_meta::this_boot(root);
    let recorded = for_each(&surveys, AT_ONCE, |survey| {
        let vmid = survey.guest.vmid;
        let is_due = lacks_record(root, survey, &boot);
        let result =
            if is_due { record_under_lock(root, vmid, &settings) } else { all_read(survey) };
        if let Err(error) = &result {
            warn_of_unrecorded(&format!("guest {vmid}"), &error_text(error));
        }
        is_due && result.is_ok()
    });
    listed.map(|()| recorded.iter().filter(|result| matches!(result, Ok(true))).count())
}

/// Records the clients under Proxmox VE's guest lock, as the hook does after a start. Otherwise the
/// guest could be restarted or migrated meanwhile, and this record would replace a newer one.
fn record_under_lock(root: &Root, vmid: u32, settings: &Settings) -> Result<()> {
    let Ok(_lock) = GuestLock::take(root, vmid, WorkLength::Short) else {
        bail!("another task is working on the guest");
    };
    let session = GuestSession::with(root, session::guest(root, vmid)?, settings).acting();
    if session.guest.locked() == Some("migrate") {
        bail!("the guest is being migrated");
    }
    // No start waits for this, so a slow cluster gets more time than it does in the hook.
    let settings = &session.policy.settings;
    let survey = session.survey_within(settings.check_deadline)?;
    if survey.guest.node != survey.node.name || survey.node.running != Reading::Known(true) {
        return Ok(());
    }
    image_meta::try_record_guest_clients(&session, &survey, settings.connect_timeout)?;
    all_read(&survey)
}

/// Fails if an image or its metadata could not be read, since its record may then be missing.
fn all_read(survey: &Survey) -> Result<()> {
    fn unread(disk: &DiskFacts) -> Option<&Failure> {
        disk.failure().or_else(|| disk.facts()?.records.as_ref()?.failure())
    }
    survey.disks.iter().find_map(unread).map_or(Ok(()), |failure| Err(failure.clone().into()))
}

fn warn_of_unrecorded(guests: &str, why: &str) {
    let again = Advice::RecordAgain.text();
    let text = format!("the Ceph clients of {guests} were not recorded: {why}; {again}");
    errln!("{}", hanging("rbd-preflight: ", &plain(&text), stderr_width()));
}
