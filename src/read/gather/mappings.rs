//! Adds what concerns the kernel's devices: who uses them, and what a new mapping needs.

use crate::base::lookup::Lookup;
use crate::base::reading::{Reading, error_text};
use crate::facts::ceph::conf::settings;
use crate::facts::krbd::Mapping;
use crate::facts::pve::guest::RbdDriver;
use crate::facts::survey::{MappingUsers, Survey};
use crate::read::gather::image_users::ImageUsers;
use crate::read::keyring::keyring_written;
use crate::read::krbd::holders::holders_of;
use crate::read::krbd::{device, module};
use crate::read::krbd_map_options::{add_map_options, do_map_options_matter};
use crate::read::pve::guest_flock;
use crate::read::pve::node::running;
use crate::sys::root::Root;
use anyhow::Result;
use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

pub fn add_mapping_facts(
    root: &Root,
    image_users: &ImageUsers,
    surveys: &mut [Survey],
    limit: Duration,
) {
    add_mapping_users(root, image_users, surveys);
    add_keyring_times(surveys);
    add_map_options(surveys, limit);
    add_module_failure(root, surveys);
    add_device_fsids(root, surveys);
}

/// The kernel does not show a client's key. It may differ from the keyring's if that is newer.
fn add_keyring_times(surveys: &mut [Survey]) {
    let surveys = surveys.iter_mut().filter(|survey| do_map_options_matter(survey));
    for storage in surveys.flat_map(|survey| survey.storages.values_mut()) {
        storage.keyring_written = storage.connection.keyring.as_deref().and_then(keyring_written);
    }
}

/// Finds the users of the mappings that belong to the guests' images or to blocklisted kernel
/// clients.
pub fn add_mapping_users(root: &Root, image_users: &ImageUsers, surveys: &mut [Survey]) {
    let mut wanted: Vec<BTreeMap<u32, Mapping>> = Vec::new();
    for survey in surveys.iter_mut() {
        link_devices(root, survey);
        let own =
            survey.disks.iter().filter_map(|disk| survey.mapped(disk).known().cloned()).flatten();
        let wrong_devices =
            survey.disks.iter().flat_map(|disk| survey.wrong_devices(disk).cloned());
        let dead = survey.dead_mappings().map(|(mapping, _)| mapping.clone());
        wanted.push(own.chain(wrong_devices).chain(dead).map(|m| (m.id, m)).collect());
    }
    let ids: BTreeSet<u32> = wanted.iter().flat_map(|mappings| mappings.keys().copied()).collect();
    if ids.is_empty() {
        return;
    }
    let holders = holders_of(root, &ids.into_iter().collect::<Vec<_>>());
    for (survey, mappings) in surveys.iter_mut().zip(wanted) {
        for (id, mapping) in mappings {
            let spec = mapping.spec();
            let here =
                image_users.by(&mapping.fsid, &spec).filter(|guest| guest.node == survey.node.name);
            let guests: BTreeMap<u32, Reading<bool>> =
                here.map(|guest| (guest.vmid, running(root, guest.kind, guest.vmid))).collect();
            // An incoming migration maps the image while the guest is still another node's.
            let all = image_users.by(&mapping.fsid, &spec).map(|guest| guest.vmid);
            let idle =
                all.filter(|vmid| guests.get(vmid).is_none_or(|it| *it == Reading::Known(false)));
            let locked = idle.map(|vmid| (vmid, guest_flock::is_held(root, vmid))).collect();
            let users = holders.map(|all| all.get(&id).cloned().unwrap_or_default());
            let udev = users.known().is_some_and(|users| users.udev);
            let holders = users.map(|users| users.holders.clone());
            survey.node.mapping_users.insert(id, MappingUsers { holders, guests, locked, udev });
        }
    }
}

/// Checks what is at each disk's device path: a link to a device, or a regular file.
fn link_devices(root: &Root, survey: &mut Survey) {
    for index in 0..survey.disks.len() {
        let disk = &survey.disks[index];
        let place = survey.cluster_facts(disk).map(|cluster| &cluster.fsid).zip(disk.spec());
        let device = place.as_ref().and_then(|(fsid, spec)| device::linked(root, fsid, spec));
        let file =
            place.map_or(Lookup::Unknown, |(fsid, spec)| device::file_at_link(root, fsid, &spec));
        let disk = &mut survey.disks[index];
        (disk.linked_device, disk.file_at_link) = (device, file);
    }
}

/// Checks whether the kernel's rbd module can be loaded, if a disk needs it. Loads nothing.
fn add_module_failure(root: &Root, surveys: &mut [Survey]) {
    let needed =
        |survey: &&mut Survey| survey.disks.iter().any(|disk| disk.disk.access == RbdDriver::Krbd);
    let mut needing = surveys.iter_mut().filter(needed).peekable();
    let Some(first) = needing.peek() else { return };
    let failure = module::loadable(root, &first.node.kernel).and_then(Result::err);
    let failure = failure.map(|error| error_text(&error));
    needing.for_each(|survey| survey.node.kernel.load_failure.clone_from(&failure));
}

/// Compares each cluster's fsid with the one in this node's ceph.conf. Proxmox VE builds device
/// paths from the latter (`get_rbd_dev_path` in its RBDPlugin); Ceph itself does not need it there.
fn add_device_fsids(root: &Root, surveys: &mut [Survey]) {
    let text = LazyCell::new(|| root.read_text("/etc/pve/ceph.conf"));
    for Survey { storages, clusters, .. } in surveys {
        let own = storages.values_mut().filter(|storage| storage.connection.mon_host.is_none());
        for storage in own {
            let cluster = clusters.get(storage.cluster).and_then(Reading::known);
            let (Some(cluster), Ok(text)) = (cluster, &*text) else {
                storage.device_fsid = Lookup::Unknown;
                continue;
            };
            let Some(text) = text else { continue };
            let mut lines = settings(text, "fsid").into_iter();
            let named = lines.rfind(|setting| setting.section == "global");
            let named = named.map_or_default(|setting| setting.value);
            storage.device_fsid = Lookup::known((named != cluster.fsid).then_some(named));
        }
    }
}
