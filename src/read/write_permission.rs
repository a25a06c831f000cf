//! Tests whether a storage's user may write to a disk's pools when its caps cannot be read, as with
//! an external cluster whose admin key is not on the node. A read-only user can open an image like
//! any other, but QEMU and the kernel fail later.

use crate::base::reading::Reading;
use crate::facts::ceph::image::{DataPool, ImageReading};
use crate::facts::lock_owner::is_expected_open;
use crate::facts::survey::{DiskFacts, StorageFacts, Survey};
use crate::read::ceph::pool_images::{ConnectedPool, may_write};
use std::collections::HashMap;
use std::time::Duration;

/// Asks once for each user, pool and namespace. Each answer may take `limit`.
pub fn add_write_rights(surveys: &mut [Survey], limit: Duration) {
    let mut known: HashMap<ConnectedPool, Reading<bool>> = HashMap::new();
    let mut ask = |place: ConnectedPool, id: &str, data_of| {
        let answer = known.entry(place.clone());
        answer.or_insert_with(|| may_write(&place, id, data_of, limit)).clone()
    };
    // A running guest's own client already shows what it is allowed to do.
    for survey in surveys.iter_mut().filter(|survey| !is_expected_open(survey)) {
        for index in 0..survey.disks.len() {
            let disk = &survey.disks[index];
            let Some((place, id)) = to_be_asked(survey, disk) else {
                continue;
            };
            let storage = disk.disk.storage.clone();
            let pool_id = disk.facts().and_then(|facts| facts.pool_id);
            let may = ask(place.clone(), &id, None);
            if let Some(storage) = survey.storages.get_mut(&storage) {
                storage.may_write = Some(may);
            }
            let Some(ImageReading::Found(facts)) = &mut survey.disks[index].reading else {
                continue;
            };
            if let Some(Reading::Known(DataPool { name, writable, .. })) = &mut facts.data_pool {
                let data_pool = ConnectedPool { pool: name.clone(), ..place };
                *writable = pool_id.map(|of| ask(data_pool, &id, Some(of)));
            }
        }
    }
}

/// Returns the pool to test and the ID of an image in it that the guest writes to. Returns `None`
/// while the cluster is blocking writes.
fn to_be_asked(survey: &Survey, disk: &DiskFacts) -> Option<(ConnectedPool, String)> {
    let StorageFacts { caps, .. } = survey.storage_of(disk)?;
    let health = survey.cluster_facts(disk)?.health.known()?;
    let are_caps_known = matches!(caps, Some(Reading::Known(_)));
    let waits = health.is_full() || health.paused().is_some() || health.has_inactive_groups();
    let id = &disk.facts()?.id;
    let is_needed =
        disk.usage().is_open_for_writing() && !are_caps_known && !waits && !id.is_empty();
    let place = ConnectedPool::of_disk(survey, disk)?;
    is_needed.then(|| (place, id.clone()))
}
