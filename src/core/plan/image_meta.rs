//! Decides which records ([`crate::facts::ceph::image_meta`]) a run writes on an image before a
//! change, and which it removes. No I/O.

use crate::diagnose::images::image::ImageCase;
use crate::diagnose::images::object_map::closes_all_gaps;
use crate::facts::ceph::image_meta::{FeaturesOff, ImageMetaKey};
use crate::facts::run_id::RunId;
use crate::facts::survey::{DiskFacts, Survey};
use crate::rbd::action::{Action, Change};
use crate::rbd::features::Features;
use crate::rbd::identity::Same;
use crate::settings::policy::Policy;

/// Returns the record for a change that disables features, where `back` are those to re-enable.
/// Returns `None` for other changes, or if the image was not read.
pub fn features_off(
    survey: &Survey,
    run: &RunId,
    action: &Action,
    back: Features,
) -> Option<FeaturesOff> {
    let Change::DisableFeatures { features } = action.change else { return None };
    let facts = survey.image(action.target.identity())?;
    Some(FeaturesOff {
        image: facts.id.clone(),
        node: survey.node.name.clone(),
        run: run.to_string(),
        features: back,
        left: facts.features - features,
    })
}

/// Returns the record that a batch of changes to one image makes obsolete: the list of disabled
/// features once they are re-enabled, or the record of an earlier client once no active object map
/// misses its writes. `survey` is from before these changes were `made`.
pub fn settled_by(survey: &Survey, policy: &Policy, made: &[Action]) -> Option<ImageMetaKey> {
    let last = made.last()?;
    let disk = disk_of(survey, last)?;
    let records = disk.facts()?.records()?;
    if matches!(last.change, Change::EnableFeatures { .. }) {
        return records.features.is_some().then_some(ImageMetaKey::Features);
    }
    records.client.as_ref()?;
    closes_all_gaps(&ImageCase::of(survey, policy, disk)?, made).then_some(ImageMetaKey::Client)
}

/// The records that mean nothing any more, on images that may be changed.
pub fn outdated<'a>(survey: &'a Survey, policy: &Policy) -> Vec<(&'a DiskFacts, ImageMetaKey)> {
    let of_disk = |disk: &'a DiskFacts| {
        let facts = disk.facts()?;
        let keys = facts.records()?.outdated(&facts.id, facts.features, facts.watchers.known()?);
        let may_change =
            !keys.is_empty() && ImageCase::of(survey, policy, disk)?.may_change.is_ok();
        may_change.then(|| keys.into_iter().map(move |key| (disk, key)))
    };
    survey.disks.iter().filter_map(of_disk).flatten().collect()
}

/// The disk whose image a change is for.
pub fn disk_of<'a>(survey: &'a Survey, action: &Action) -> Option<&'a DiskFacts> {
    survey.disks.iter().find(|disk| survey.is_of(disk, action.target.identity()) == Same::Yes)
}
