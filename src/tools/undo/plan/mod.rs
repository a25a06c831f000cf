//! Plans `undo`: reverts a run's feature changes in reverse order, unless the image has been
//! changed since. No I/O.
//!
//! Journals of release 0.1.0 name an image without its id. Such an image is the one that
//! the run changed if it has had its name since before the run.

mod image_past;
#[cfg(test)]
mod tests;

use crate::base::reading::Reading;
use crate::diagnose::images::image::ImageCase;
use crate::diagnose::images::object_map::flag_and_rebuild;
use crate::facts::ceph::image::ImageReading;
use crate::facts::ceph::object_maps::ObjectMaps;
use crate::facts::run_id::RunId;
use crate::facts::survey::{DiskFacts, Survey};
use crate::journal::runs::{JournaledChange, JournaledRun};
use crate::legacy::rbd_id_mtime::RbdIdMtime;
use crate::plan::change_source::ChangeSource;
use crate::rbd::action::{Action, Change, Target};
use crate::rbd::features::{Changeable, Features};
use crate::rbd::findings::Advice;
use crate::rbd::identity::Same;
use crate::rbd::spec::Spec;
use crate::settings::policy::Policy;
use crate::tools::undo::plan::image_past::ImageHistory;

#[derive(Debug, Clone, Copy)]
pub struct UndoPlan<'a> {
    pub run: &'a JournaledRun,
    pub runs: &'a [JournaledRun],
    pub policy: &'a Policy,
    /// When the images that [`without_id`] lists got their names.
    pub names: &'a [ImageName],
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImageName {
    pub fsid: String,
    pub spec: Spec,
    /// Which image has the name now, and since when.
    pub given: Reading<RbdIdMtime>,
}

/// What undoing a run means for one of its images.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImageUndo {
    /// The image as the journal names it.
    pub image: String,
    /// Which image it was, if the journal says so in a way that this version understands.
    pub target: Option<Target>,
    pub verdict: UndoVerdict,
    /// What cannot come back, or need not.
    pub remarks: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum UndoVerdict {
    /// These changes, in this order.
    Change(Vec<Action>),
    /// Nothing, since there is nothing to do; in words.
    Nothing(&'static str),
    /// Nothing, since it must not be done; why.
    Refused(String),
    /// Nothing, since the image could not be read; why.
    Unread(String),
}

/// Returns the images that the run changed and the journal names without their ids.
pub fn without_id(run: &JournaledRun) -> Vec<Target> {
    let targets = image_past::image_pasts(run).into_iter().filter_map(|past| past.target);
    targets.filter(|target| target.id.is_none()).collect()
}

impl ChangeSource for UndoPlan<'_> {
    fn wanted(&self, survey: &Survey) -> Vec<Action> {
        let verdicts = self.judge(survey).into_iter().map(|image| image.verdict);
        let actions =
            |verdict| if let UndoVerdict::Change(actions) = verdict { actions } else { Vec::new() };
        verdicts.flat_map(actions).collect()
    }

    fn why_not(&self, survey: &Survey, action: &Action) -> Option<String> {
        let is_it = |image: &ImageUndo| {
            let target = image.target.as_ref();
            target.is_some_and(|target| target.identity().may_be(action.target.identity()))
        };
        let image = self.judge(survey).into_iter().find(is_it)?;
        match image.verdict {
            UndoVerdict::Refused(why) | UndoVerdict::Unread(why) => Some(why),
            _ => None,
        }
    }

    fn undoes(&self) -> Option<&RunId> {
        Some(&self.run.run)
    }
}

impl UndoPlan<'_> {
    pub fn judge(&self, survey: &Survey) -> Vec<ImageUndo> {
        image_past::image_pasts(self.run)
            .into_iter()
            .map(|past| self.of_image(survey, past))
            .collect()
    }

    fn of_image(&self, survey: &Survey, mut past: ImageHistory) -> ImageUndo {
        let mut remarks = std::mem::take(&mut past.remarks);
        let (Ok(verdict) | Err(verdict)) = self.verdict(survey, &past, &mut remarks);
        ImageUndo { image: past.image, target: past.target, verdict, remarks }
    }

    fn verdict(
        &self,
        survey: &Survey,
        past: &ImageHistory,
        remarks: &mut Vec<String>,
    ) -> Result<UndoVerdict, UndoVerdict> {
        if past.touched.is_empty() && past.unknown.is_none() {
            return Ok(UndoVerdict::Nothing("that run changed no features of it"));
        }
        let refuse = |why: String| Err(UndoVerdict::Refused(why));
        let vmid = survey.guest.vmid;
        let then = &self.run.identity;
        if then.same(&survey.guest.identity()) == Same::No {
            return refuse(format!(
                "guest {vmid} is a different guest now: that run was for the one of the {then}"
            ));
        }
        let image = self.find(survey, past)?;
        if let Some(why) = image.may_change.clone().err().or(past.unknown.clone()) {
            return refuse(why);
        }
        if image.facts.lock.known().is_some_and(|lock| !lock.lockers.is_empty()) {
            return refuse(Advice::RepairTakesLock { vmid: vmid.to_string() }.text());
        }
        let present = image.facts.features;
        let target = past.target(present);
        let lost = (target - present) & Features::with_change(Changeable::DisableOnly);
        if let Some((on, off)) = past.changed_since(present) {
            return refuse(self.changed_since(past, on, off));
        }
        let needs = target.without_lock();
        if !needs.is_empty() {
            return refuse(format!("it has {needs} now, which requires exclusive-lock"));
        }
        if !lost.is_empty() {
            remarks.push(format!("{lost} cannot be restored: Ceph only gives it to new images"));
        }
        let changes = changes(&image, past, target - lost);
        if changes.is_empty() {
            return Ok(UndoVerdict::Nothing(match lost.is_empty() {
                true => "its features are as they were before that run",
                false => "nothing more can be put back",
            }));
        }
        if !allowed(&image, &changes) {
            return refuse("the settings do not allow it (`change:`)".to_owned());
        }
        Ok(UndoVerdict::Change(changes.into_iter().map(|change| image.action(change)).collect()))
    }

    /// The very image that the run changed, if it still is a disk of the guest that PVE sees. It
    /// may have another name by now, and its name may be another image's.
    fn find<'a>(
        &'a self,
        survey: &'a Survey,
        past: &ImageHistory,
    ) -> Result<ImageCase<'a>, UndoVerdict> {
        let refuse = |why: String| Err(UndoVerdict::Refused(why));
        let gone = || {
            UndoVerdict::Refused(format!("it is no longer a disk of guest {}", survey.guest.vmid))
        };
        let target = past.target.as_ref().ok_or_else(gone)?;
        let is_it = |disk: &&DiskFacts| survey.is_of(disk, target.identity()) == Same::Yes;
        let is_named = |disk: &&DiskFacts| disk.spec().as_ref() == Some(&target.spec);
        let is_near =
            |disk: &&DiskFacts| survey.identity(disk).is_some_and(|own| own.fsid == target.fsid);
        let disks = || survey.disks.iter();
        let named = || disks().filter(is_named).find(is_near).or_else(|| disks().find(is_named));
        let disk = disks().find(is_it).or_else(named).ok_or_else(gone)?;
        if let Some(dropped) =
            disk.disk.pve_drops.as_ref().filter(|dropped| !dropped.unknown_option)
        {
            return refuse(dropped.describe("this disk"));
        }
        let image = ImageCase::of(survey, self.policy, disk)
            .ok_or_else(|| UndoVerdict::Unread(unread(survey, disk)))?;
        if target.fsid != image.fsid() {
            return refuse("its storage leads to another cluster now".to_owned());
        }
        match (survey.is_of(disk, target.identity()), &target.id) {
            (Same::Yes, _) => Ok(image),
            (_, Some(id)) => refuse(format!(
                "it is a different image now: that run changed the one with the ID {id}, and the \
                    name now belongs to the one with the ID {}",
                image.facts.id
            )),
            (_, None) => {
                let is_its =
                    |name: &&ImageName| (&name.fsid, &name.spec) == (&target.fsid, &image.spec);
                let name = self.names.iter().find(is_its);
                match had_its_name(name.map(|name| &name.given), &image.facts.id, self.run.at) {
                    Ok(()) => Ok(image),
                    Err(why) => refuse(format!(
                        "{why}, and the journal of that older version does not have the image's \
                            ID: {}",
                        Advice::PutBackByHand.text()
                    )),
                }
            }
        }
    }

    fn changed_since(&self, past: &ImageHistory, on: Features, off: Features) -> String {
        let mut turned = vec![(on, "on"), (off, "off")];
        turned.retain(|(features, _)| !features.is_empty());
        let turned = turned.iter().map(|(features, how)| format!("{features} turned {how}"));
        let turned = turned.collect::<Vec<_>>().join(", ");
        let of_image = |change: &JournaledChange| {
            past.is_of(change.image.as_deref().unwrap_or_default(), change.action().as_ref())
        };
        let later = self.runs.iter().rev().find(|run| {
            run.at >= self.run.at && run.run != self.run.run && run.changes.iter().any(of_image)
        });
        let first = later.map(|run| Advice::UndoFirst { run: run.run.to_string() }.text());
        let hint = first.map_or_default(|first| format!("; {first}"));
        format!("changed since that run: {turned}{hint}")
    }
}

/// Whether the image of this id had its name before a time in seconds since 1970; if not, why not.
/// A name that was given in the same second may be another image's.
fn had_its_name(given: Option<&Reading<RbdIdMtime>>, id: &str, time: u64) -> Result<(), String> {
    match given {
        Some(Reading::Known(given)) if given.id == id && given.at < time => Ok(()),
        Some(Reading::Known(_)) => Err("the image got its name after that run".to_owned()),
        Some(Reading::Unknown(failure)) => {
            Err(format!("it is not known since when the image has had its name ({failure})"))
        }
        None => Err("it is not known since when the image has had its name".to_owned()),
    }
}

fn unread(survey: &Survey, disk: &DiskFacts) -> String {
    let cluster = survey.cluster_of(disk).and_then(|cluster| cluster.failure());
    match (&disk.reading, cluster) {
        (_, Some(failure)) => failure.to_string(),
        (Some(ImageReading::Unknown(failure) | ImageReading::ParentMissing(failure)), _) => {
            failure.to_string()
        }
        (Some(ImageReading::InTrash(_)), _) => "it is in the trash".to_owned(),
        (Some(ImageReading::ImageMissing), _) => "there is no such image any more".to_owned(),
        (Some(ImageReading::NameLost(_)), _) => "its name no longer leads to an image".to_owned(),
        (Some(ImageReading::PoolMissing), _) => "its pool is gone".to_owned(),
        (Some(ImageReading::NamespaceMissing), _) => "its namespace is gone".to_owned(),
        _ => "it was not read".to_owned(),
    }
}

/// Returns the changes that turn the image's features into `target`. Features are disabled before
/// any are enabled, which satisfies Ceph's dependencies between them.
fn changes(image: &ImageCase, past: &ImageHistory, target: Features) -> Vec<Change> {
    let present = image.facts.features;
    let (to_disable, to_enable) =
        ((present - target) & past.touched, (target - present) & past.touched);
    let mut changes = Vec::new();
    if !to_disable.is_empty() {
        changes.push(Change::DisableFeatures { features: to_disable });
    }
    if !to_enable.is_empty() {
        changes.push(Change::EnableFeatures { features: to_enable });
    }
    if to_enable.contains(Features::OBJECT_MAP) {
        changes.extend(ObjectMaps::of(image.facts).all_rebuilds());
    } else if (past.touched & target & present).contains(Features::OBJECT_MAP) {
        // The undo that enabled it was interrupted before the rebuild.
        changes.extend(flag_and_rebuild(image).unwrap_or_default());
    }
    changes
}

fn allowed(image: &ImageCase, changes: &[Change]) -> bool {
    let may = image.settings.change;
    changes.iter().all(|change| match change {
        Change::DisableFeatures { features } | Change::EnableFeatures { features } => {
            (may.journaling || !features.contains(Features::JOURNALING))
                && (may.features || (*features - Features::JOURNALING).is_empty())
        }
        _ => true,
    })
}
