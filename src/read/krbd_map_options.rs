//! Reads the options that `rbd map` would pass to the kernel. They matter only if a new mapping
//! might share a blocklisted kernel client, if the monitors speak only one msgr protocol, or if we
//! have added `noshare` to them.

use crate::facts::pve::connection::Connection;
use crate::facts::pve::guest::RbdDriver;
use crate::facts::survey::{DiskFacts, Survey};
use crate::rbd::spec::Spec;
use crate::read::ceph::map_options::{read_map_options, read_release};
use std::cell::LazyCell;
use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

/// For each survey with an affected disk, reads the `rbd` release and the default map options of
/// each krbd image. Each cluster has `limit` to answer.
pub fn add_map_options(surveys: &mut [Survey], limit: Duration) {
    let release = LazyCell::new(|| read_release(limit));
    let mut wanted: HashMap<Connection, BTreeSet<(Spec, String)>> = HashMap::new();
    for survey in surveys.iter_mut() {
        let disks = concerned(survey);
        if disks.is_empty() {
            continue;
        }
        if survey.disks.iter().any(|disk| is_map_in_doubt(survey, disk)) {
            survey.node.rbd_release = Some((*release).clone());
        }
        for (connection, image) in disks.iter().filter_map(|disk| image_of(survey, *disk)) {
            wanted.entry(connection).or_default().insert(image);
        }
    }
    let mut read = HashMap::new();
    for (connection, images) in wanted {
        let images = Vec::from_iter(images);
        let options = read_map_options(&connection, &images, limit);
        read.extend(images.into_iter().map(|image| (connection.clone(), image)).zip(options));
    }
    for survey in surveys {
        for disk in concerned(survey) {
            let levels = image_of(survey, disk).and_then(|image| read.get(&image).cloned());
            let disk = &mut survey.disks[disk];
            disk.map_options = levels.as_ref().map(|it| it.map(|it| it.effective().to_owned()));
            disk.map_option_levels = levels;
        }
    }
}

/// Whether the map options of any of the guest's disks matter.
pub fn do_map_options_matter(survey: &Survey) -> bool {
    !concerned(survey).is_empty()
}

/// Returns the indices of the disks whose map options matter.
fn concerned(survey: &Survey) -> Vec<usize> {
    let concerned =
        |disk: &DiskFacts| is_map_in_doubt(survey, disk) || disk.map_options_record().is_some();
    (0..survey.disks.len()).filter(|disk| concerned(&survey.disks[*disk])).collect()
}

/// Whether it is a krbd disk whose cluster has a blocklisted kernel client on this node, or
/// monitors that speak only one protocol.
fn is_map_in_doubt(survey: &Survey, disk: &DiskFacts) -> bool {
    disk.disk.access == RbdDriver::Krbd
        && survey.cluster_facts(disk).is_some_and(|cluster| {
            cluster.only_protocol.found().is_some()
                || survey.dead_mappings().any(|(mapping, _)| mapping.fsid == cluster.fsid)
        })
}

/// Returns the connection, name and ID of a disk's image.
fn image_of(survey: &Survey, disk: usize) -> Option<(Connection, (Spec, String))> {
    let disk = &survey.disks[disk];
    Some((survey.storage_of(disk)?.connection.clone(), (disk.spec()?, disk.facts()?.id.clone())))
}
