//! Surveys many guests at once, in a single pass over each Ceph cluster.

use crate::diagnose::images::orphans;
use crate::facts::pve::guest::Guest;
use crate::facts::survey::Survey;
use crate::read::gather::{SurveyOptions, survey_guests};
use crate::read::pve::load::{Index, UnreadGuest};
use crate::read::pve::node::{GuestFile, all_guests};
use crate::read::pve::{guest, storage};
use crate::read::settings::{load_settings, warn_of};
use crate::report::many_guests::GuestReports;
use crate::settings::policy::Policy;
use crate::sys::pmxcfs::read_without_outage;
use crate::sys::progress;
use crate::sys::root::Root;
use anyhow::Result;
use std::collections::BTreeMap;
use std::time::Duration;

/// The time added to a cluster's timeout for each image.
const PER_IMAGE: Duration = Duration::from_millis(50);

/// The time limits and scope of a survey of many guests.
#[derive(Debug, Clone, Copy, Default)]
pub struct BulkSurveyOptions {
    /// The timeout. The default comes from the settings and grows with the number of images.
    pub deadline: Option<Duration>,
    /// An upper limit on the timeout, however it was chosen.
    pub at_most: Option<Duration>,
    /// Give each cluster the full `check_deadline`, as a repair run does after getting no answer.
    pub patient: bool,
    /// Look for images that belong to no guest.
    pub orphans: bool,
    /// Read disks with `mode: off` too.
    pub despite_mode: bool,
    /// Skip disks with `mode: report` ([`Policy::is_acting`]).
    pub is_acting: bool,
    /// Hide the progress bar, even on a terminal.
    pub quiet: bool,
}

/// Surveys the guests, and has `judge` turn each survey into a report. An unreadable guest does not
/// affect the others.
pub fn look_at_guests<Report>(
    root: &Root,
    files: &[GuestFile],
    options: BulkSurveyOptions,
    judge: &dyn Fn(Survey, &Policy) -> Report,
) -> Result<GuestReports<Report>> {
    read_without_outage(root, Duration::ZERO, || survey_and_judge(root, files, options, judge))
}

/// Like [`look_at_guests`], for a caller that wraps a larger reading in [`read_without_outage`].
pub fn survey_and_judge<Report>(
    root: &Root,
    files: &[GuestFile],
    options: BulkSurveyOptions,
    judge: &dyn Fn(Survey, &Policy) -> Report,
) -> Result<GuestReports<Report>> {
    let config = storage::load(root)?;
    let settings = load_settings(root)?;
    let index = Index::read(root, &config)?;
    let mut guests = Vec::new();
    let mut unread = Vec::new();
    for file in files {
        match guest::load(root, file, &config) {
            Ok(guest) => guests.push(guest),
            Err(failure) => {
                unread.push(UnreadGuest { file: file.clone(), error: failure.to_string() })
            }
        }
    }
    let images: usize = guests.iter().map(|guest| guest.disks.len()).sum();
    let general = settings.general();
    let usual = match options.patient {
        true => general.check_deadline,
        false => general.check_deadline.min(general.connect_timeout),
    };
    let scaled = usual + PER_IMAGE * u32::try_from(images).unwrap_or(u32::MAX);
    let limit = options.deadline.unwrap_or(scaled);
    let limit = options.at_most.map_or(limit, |most| limit.min(most));
    let steps = (images as u64, "reading images".to_owned());
    let bar = progress::bar("{pos}/{len}", (images > 1 && !options.quiet).then_some(steps));
    let on_image = || bar.inc(1);
    let policy = |guest: &Guest| {
        let (policy, problems) = Policy::of(&settings, guest);
        warn_of(&problems);
        (guest.vmid, Policy { is_acting: options.is_acting, ..policy })
    };
    let policies: BTreeMap<u32, Policy> = guests.iter().map(policy).collect();
    let off = |vmid: u32, storage: &str| {
        let is_off = |policy: &Policy| policy.skips_storage(storage);
        !options.despite_mode && policies.get(&vmid).is_some_and(is_off)
    };
    let survey_options = SurveyOptions {
        config: &config,
        index: &index,
        list: options.orphans,
        changes: false,
        limit,
        on_image: &on_image,
        off: &off,
    };
    let (surveys, names, fsids) = survey_guests(root, guests, &survey_options)?;
    bar.finish_and_clear();
    // A timeout shorter than `connect_timeout` does not prove that the cluster is down.
    let fair = |survey: Survey| if limit < usual { survey.timeouts_are_ours() } else { survey };
    let report =
        |survey: Survey| policies.get(&survey.guest.vmid).map(|policy| judge(fair(survey), policy));
    let reports = surveys.into_iter().filter_map(report).collect();
    let findings = if options.orphans {
        let known = all_guests(root)?.into_iter().map(|guest| guest.vmid).collect();
        orphans::findings(&names, &known, &|fsid, spec| {
            index
                .naming(spec)
                .any(|(_, storage)| fsid.is_none_or(|fsid| fsids.may_be(storage, fsid)))
        })
    } else {
        Vec::new()
    };
    Ok(GuestReports { reports, unread, findings })
}
