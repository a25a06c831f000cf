//! Finds image features that an interrupted run of this tool disabled and did not re-enable. They
//! are recorded in the image metadata. Releases before 0.2.0 wrote no such record, so this node's
//! journal is the fallback for images without the exclusive-lock feature.

use crate::base::reading::error_text;
use crate::facts::survey::{DisabledFeatures, DiskFacts, Survey};
use crate::journal::Journal;
use crate::legacy::disabled_features::left_disabled;
use crate::rbd::features::Features;
use crate::sys::root::Root;
use std::cell::LazyCell;

/// Looks in the image metadata, then in the journal. An unreadable journal counts as empty.
pub fn add_disabled_features(root: &Root, surveys: &mut [Survey]) {
    let records = LazyCell::new(|| match Journal::open(root).read_all() {
        Ok((records, _)) => records,
        Err(error) => {
            log::warn!("the journal cannot be read: {}", error_text(&error));
            Vec::new()
        }
    });
    for survey in surveys {
        for number in 0..survey.disks.len() {
            let disk = &survey.disks[number];
            let Some(features) = without_lock(disk) else { continue };
            let by_journal = || {
                let (run, features) = left_disabled(&records, survey.identity(disk)?, features)?;
                Some(DisabledFeatures { run: run.0, features, node: None })
            };
            survey.disks[number].disabled_features = by_record(disk).or_else(by_journal);
        }
    }
}

/// Returns the disabled features recorded in the image metadata.
pub fn by_record(disk: &DiskFacts) -> Option<DisabledFeatures> {
    let facts = disk.facts()?;
    let off = facts.records()?.owed(&facts.id, without_lock(disk)?)?;
    Some(DisabledFeatures {
        run: off.run.clone(),
        features: off.features,
        node: Some(off.node.clone()),
    })
}

/// Returns the features of an image that supports exclusive-lock but has it disabled.
fn without_lock(disk: &DiskFacts) -> Option<Features> {
    let facts = disk.facts().filter(|facts| facts.format != 1)?;
    Some(facts.features).filter(|features| !features.contains(Features::EXCLUSIVE_LOCK))
}
