//! Checks whether Proxmox VE can recreate a missing cloud-init image, which requires the storage's
//! data pool to exist. Ceph is queried only if such an image is missing.

use crate::base::lookup::Lookup;
use crate::base::reading::Reading;
use crate::facts::ceph::image::ImageReading;
use crate::facts::pve::guest::Role;
use crate::facts::survey::{DiskFacts, Survey};
use crate::read::ceph::pool_images::is_pool;
use std::time::Duration;

pub fn add_lost_data_pools(surveys: &mut [Survey], limit: Duration) {
    for survey in surveys {
        for index in 0..survey.disks.len() {
            let lost = lost_data_pool(survey, &survey.disks[index], limit);
            survey.disks[index].lost_data_pool = lost;
        }
    }
}

fn lost_data_pool(survey: &Survey, disk: &DiskFacts, limit: Duration) -> Lookup<String> {
    let storage = survey.storage_of(disk).filter(|_| disk.disk.role == Role::Cloudinit);
    let place = storage.and_then(|storage| Some((storage, storage.section.data_pool.as_ref()?)));
    match (place, &disk.reading) {
        (Some(_), Some(ImageReading::Unknown(_))) => Lookup::Unknown,
        (Some((storage, pool)), Some(reading)) if reading.is_gone() => {
            match is_pool(&storage.connection, pool, limit) {
                Reading::Known(true) => Lookup::Absent,
                Reading::Known(false) => Lookup::Found(pool.clone()),
                Reading::Unknown(_) => Lookup::Unknown,
            }
        }
        _ => Lookup::Absent,
    }
}
