//! Features that a run of this tool has taken off an image and did not put back before it was
//! ended. The image has a mark of them. Releases before 0.2.0 made none: for their runs this node's
//! journal is read, if an image has no exclusive lock.

use crate::journal::Journal;
use crate::journal::runs::taken_off;
use crate::observe::survey::{DiskFacts, Survey, TakenOff};
use crate::rbd::features::Features;
use crate::sys::reading::error_text;
use crate::sys::root::Root;
use std::cell::LazyCell;

/// Reads them in the journal. If that fails, nothing is put back.
pub fn add_taken_off_features(root: &Root, surveys: &mut [Survey]) {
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
                let (run, features) = taken_off(&records, survey.identity(disk)?, features)?;
                Some(TakenOff { run: run.0, features, node: None })
            };
            survey.disks[number].taken_off = by_mark(disk).or_else(by_journal);
        }
    }
}

/// The features that the image's own mark names.
pub fn by_mark(disk: &DiskFacts) -> Option<TakenOff> {
    let facts = disk.facts()?;
    let off = facts.marks()?.owed(&facts.id, without_lock(disk)?)?;
    Some(TakenOff { run: off.run.clone(), features: off.features, node: Some(off.node.clone()) })
}

/// The features of an image that could have an exclusive lock and has none.
fn without_lock(disk: &DiskFacts) -> Option<Features> {
    let facts = disk.facts().filter(|facts| facts.format != 1)?;
    Some(facts.features).filter(|features| !features.contains(Features::EXCLUSIVE_LOCK))
}
