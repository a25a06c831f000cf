//! `detach` restores the map options that the hook has changed, since nothing would do it later.

use crate::base::exit::Exit;
use crate::base::reading::{Failure, Reading, error_text};
use crate::commands::map_options::{RestorationPlan, has_disk, plan_restorations, restore_planned};
use crate::facts::pve::guest::Disk;
use crate::facts::survey::DiskFacts;
use crate::plan::map_options::{Restoration, RestoreReason};
use crate::rbd::action::ActionReport;
use crate::rbd::findings::Advice;
use crate::report::layout::listed;
use crate::settings::policy::Policy;
use crate::sys::root::Root;

/// The restorations that some guests need.
pub struct DueRestorations {
    plans: Vec<RestorationPlan>,
    /// A sentence for each guest whose images could not be read, or may not be written.
    problems: Vec<String>,
}

impl DueRestorations {
    /// Asks Ceph only about guests that can have such an image.
    pub fn read(root: &Root, vmids: impl Iterator<Item = u32>) -> Self {
        let vmids: Vec<u32> =
            vmids.filter(|vmid| has_disk(root, *vmid, Disk::is_opened_without_hook)).collect();
        match plan_restorations(root, &vmids, RestoreReason::Detach, None) {
            Ok(mut plans) => {
                let problems = plans.iter().filter_map(problem).collect();
                plans.retain(|plan| !plan.actions.is_empty());
                Self { plans, problems }
            }
            Err(error) => {
                let problems = vec![not_restored(&vmids, &error_text(&error))];
                Self { plans: Vec::new(), problems }
            }
        }
    }

    pub fn is_empty(&self) -> bool {
        self.plans.is_empty()
    }

    /// Returns the notes for a report on what would be done.
    pub fn plan(&self) -> Vec<String> {
        let planned = self.plans.iter().flat_map(|plan| &plan.actions);
        let planned = planned.map(|it| format!("It will also {}.", it.describe()));
        planned.chain(self.problems.clone()).collect()
    }

    /// Restores them, and adds the results to `notes`. Only a write that fails is an error, so that
    /// guests can be detached while Ceph is down.
    pub fn carry_out(self, root: &Root, notes: &mut Vec<String>) -> Exit {
        let mut exit = Exit::Ready;
        for plan in &self.plans {
            let results = restore_planned(root, plan, RestoreReason::Detach, |_| ());
            let (done, failure) = match &results {
                Ok(all) => (&all[..], all.iter().find_map(|it| Some(it.failure()?.1.to_owned()))),
                Err(error) => (&[][..], Some(error_text(error))),
            };
            let tell = |it: &ActionReport| {
                format!("The map options of {} were restored.", it.action.target.spec)
            };
            notes.extend(done.iter().filter(|it| it.done()).map(tell));
            if let Some(why) = failure {
                notes.push(not_restored(&[plan.survey.guest.vmid], &why));
                exit = Exit::Error;
            }
        }
        notes.extend(self.problems);
        exit
    }
}

/// Why an image of the guest may keep our `noshare`.
fn problem(plan: &RestorationPlan) -> Option<String> {
    let survey = &plan.survey;
    let restoration = Restoration { policy: &Policy::default(), reason: RestoreReason::Detach };
    let of_disk = |disk: &DiskFacts| match disk.map_options_record() {
        Some(_) => restoration.of_disk(survey, disk).err(),
        None => {
            let records = disk.facts().and_then(|facts| facts.records.as_ref());
            disk.failure().or(records.and_then(Reading::failure)).map(Failure::to_string)
        }
    };
    let why =
        survey.disks.iter().filter(|it| it.disk.is_opened_without_hook()).find_map(of_disk)?;
    Some(not_restored(&[survey.guest.vmid], &why))
}

fn not_restored(vmids: &[u32], why: &str) -> String {
    let vmid = Vec::from_iter(vmids.iter().map(u32::to_string)).join(" ");
    format!(
        "If the hook has added noshare to the map options of an image of guest {}, it is still \
            there ({why}); {}.",
        listed(vmids),
        Advice::DetachAgain { vmid }.text()
    )
}
