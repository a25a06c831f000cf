//! Many guests at once: one look at each cluster for all of them.

use crate::diagnose::orphans;
use crate::observe::gather::{Fleet, gather_fleet};
use crate::observe::pve::guest::{self, Guest};
use crate::observe::pve::load::{Index, UnreadGuest};
use crate::observe::pve::node::{GuestFile, all_guests};
use crate::observe::pve::storage;
use crate::observe::survey::Survey;
use crate::plan::assessment::GuestReport;
use crate::report::many_guests::GuestReports;
use crate::settings::policy::Policy;
use crate::settings::{Mode, Settings, warn_of};
use crate::sys::progress;
use crate::sys::root::Root;
use anyhow::Result;
use std::collections::BTreeMap;
use std::time::Duration;

/// What a cluster may take for each image, over the time that it has to answer within.
const PER_IMAGE: Duration = Duration::from_millis(50);

/// For how long and how widely to look at many guests.
#[derive(Debug, Clone, Copy, Default)]
pub struct LookOptions {
    /// Give up after this; by default what the settings say, and more where there are many images.
    pub deadline: Option<Duration>,
    /// In any case give up after this.
    pub at_most: Option<Duration>,
    /// Give each cluster `check_deadline` to answer, as a run does that it has not answered before.
    pub patient: bool,
    /// Look for images that belong to no guest.
    pub orphans: bool,
    /// Read disks with `mode: off` too.
    pub despite_mode: bool,
    /// No progress bar, on a terminal either.
    pub quiet: bool,
}

/// Looks at guests; one that cannot be read stops no other. `judge` makes a report of a survey.
pub fn look_at_guests(
    root: &Root,
    files: &[GuestFile],
    manner: LookOptions,
    judge: &dyn Fn(Survey, &Policy) -> GuestReport,
) -> Result<GuestReports> {
    let config = storage::load(root)?;
    let settings = Settings::load(root)?;
    let index = Index::read(root, &config)?;
    let (mut guests, mut unread) = (Vec::new(), Vec::new());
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
    let usual = match manner.patient {
        true => general.check_deadline,
        false => general.check_deadline.min(general.connect_timeout),
    };
    let many = usual + PER_IMAGE * u32::try_from(images).unwrap_or(u32::MAX);
    let limit = manner.deadline.unwrap_or(many);
    let limit = manner.at_most.map_or(limit, |most| limit.min(most));
    let steps = (images as u64, "reading images".to_owned());
    let bar = progress::bar("{pos}/{len}", Some(steps).filter(|_| images > 1 && !manner.quiet));
    let on_image = || bar.inc(1);
    let policy = |guest: &Guest| {
        let (policy, problems) = Policy::of(&settings, guest);
        warn_of(&problems);
        (guest.vmid, policy)
    };
    let policies: BTreeMap<u32, Policy> = guests.iter().map(policy).collect();
    let off = |vmid: u32, storage: &str| {
        let is_off = |policy: &Policy| policy.disk(storage).mode == Mode::Off;
        !manner.despite_mode && policies.get(&vmid).is_some_and(is_off)
    };
    let fleet = Fleet {
        config: &config,
        index: &index,
        list: manner.orphans,
        changes: false,
        limit,
        on_image: &on_image,
        off: &off,
    };
    let (surveys, names, fsids) = gather_fleet(root, guests, &fleet)?;
    bar.finish_and_clear();
    // A timeout shorter than `connect_timeout` does not prove that the cluster is down.
    let fair = |survey: Survey| if limit < usual { survey.timeouts_are_ours() } else { survey };
    let report =
        |survey: Survey| policies.get(&survey.guest.vmid).map(|policy| judge(fair(survey), policy));
    let reports = surveys.into_iter().filter_map(report).collect();
    let findings = if manner.orphans {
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
