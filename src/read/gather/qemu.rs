//! Adds how QEMU would connect to Ceph, the status of the VMs that run, and the write caches
//! of those that are in trouble.

use crate::base::lookup::Lookup;
use crate::base::reading::Reading;
use crate::diagnose::live::paused::fenced_owner;
use crate::facts::ceph::qemu_keyring::{NoKeyForQemu, SecondKey};
use crate::facts::pve::config_types::Kind;
use crate::facts::pve::guest::{RbdDriver, Role};
use crate::facts::survey::{DiskFacts, Survey};
use crate::read::ceph::qemu_keyring;
use crate::read::guest_caches::add_librbd_caches;
use crate::read::pve::qemu_block_graph::OpenDrives;
use crate::read::pve::{io_error_status, qemu};
use crate::read::qemu_headers::read_headers;
use crate::read::qemu_ports;
use crate::sys::parallel::{AT_ONCE, for_each};
use crate::sys::root::Root;
use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// The timeout for all queries about one VM's drives.
const DRIVES_TIMEOUT: Duration = Duration::from_secs(5);

pub fn add_qemu_facts(root: &Root, surveys: &mut [Survey], limit: Duration) {
    qemu_ports::add_qemu_ports(root, surveys);
    add_keyrings(root, surveys, limit);
    add_statuses(root, surveys);
    add_drives(root, surveys, limit);
    add_caches(root, surveys, limit);
}

/// Checks that QEMU finds the right keys for the disks it opens through librbd. QEMU is not given
/// the keyring that `rbd` gets.
fn add_keyrings(root: &Root, surveys: &mut [Survey], limit: Duration) {
    let installed = LazyCell::new(|| qemu::installed(root));
    let mut tried: BTreeMap<String, Reading<bool>> = BTreeMap::new();
    for survey in surveys {
        let Survey { guest, storages, disks, clusters, .. } = survey;
        let opened = |id: &str| {
            disks.iter().any(|disk| disk.disk.storage == id && disk.disk.is_librbd_drive())
        };
        let by_blockdev = || qemu::by_blockdev(guest, &installed);
        for (_, storage) in storages.iter_mut().filter(|(id, _)| opened(id)) {
            let connection = &storage.connection;
            storage.qemu_keyring = qemu_keyring::lacking(connection)
                .map(|lacking| NoKeyForQemu { by_blockdev: by_blockdev(), ..lacking });
            let Some(second) = qemu_keyring::second_key(connection) else { continue };
            let by_blockdev = by_blockdev();
            // Testing the second key proves nothing if the storage's own key cannot connect either.
            let reached = clusters.get(storage.cluster).and_then(Reading::known).is_some();
            let accepted = (!second.same && reached && by_blockdev != Some(false)).then(|| {
                let accepted = || qemu_keyring::is_accepted(connection, &second.path, limit);
                tried.entry(storage.section.id.clone()).or_insert_with(accepted).clone()
            });
            storage.second_key = Some(SecondKey { accepted, by_blockdev, ..second });
        }
    }
}

/// Queries QEMU for the status of each VM running on this node.
fn add_statuses(root: &Root, surveys: &mut [Survey]) {
    let runs = |survey: &&Survey| {
        survey.guest.kind == Kind::Qemu && survey.node.running == Reading::Known(true)
    };
    let vmids: Vec<u32> = surveys.iter().filter(runs).map(|survey| survey.guest.vmid).collect();
    let mut answers = io_error_status::read_all(root, &vmids);
    for Survey { node, guest, .. } in surveys {
        node.qemu = answers.remove(&guest.vmid);
        if let Some(Reading::Unknown(_)) = node.qemu {
            node.stopped_qemu = io_error_status::stopped_process(root, guest.vmid);
        }
    }
}

/// Asks for the drives of the VMs that an error has paused, or that have a disk which looks dead.
/// If QEMU does not answer at all, those disks count as dead, and no cache mode is known.
fn add_drives(root: &Root, surveys: &mut [Survey], limit: Duration) {
    let is_due = |survey: &&mut Survey| match &survey.node.qemu {
        Some(Reading::Known(qemu)) => qemu.is_paused_by_error() || has_dead_disk(survey),
        _ => false,
    };
    let surveys: Vec<&mut Survey> = surveys.iter_mut().filter(is_due).collect();
    let end = Instant::now() + limit;
    for_each(surveys, AT_ONCE, |survey| {
        let vmid = survey.guest.vmid;
        let left = end.saturating_duration_since(Instant::now());
        // There is no point in waiting for a silent image a second time.
        let left = if survey.is_unanswered() { Duration::ZERO } else { left };
        let headers = read_headers(root, vmid, left);
        let headers = headers.inspect_err(|failure| log::debug!("{failure}")).ok();
        let drives = OpenDrives::read(root, vmid, headers.as_ref(), limit.min(DRIVES_TIMEOUT));
        if let Some(drives) = drives {
            apply_drives(survey, &drives);
        }
    });
}

fn apply_drives(survey: &mut Survey, drives: &OpenDrives) {
    let mut unopened = BTreeSet::new();
    for index in 0..survey.disks.len() {
        let disk = &survey.disks[index];
        if !looks_dead(survey, disk) {
            continue;
        }
        if is_unopened(survey, disk, drives) {
            unopened.insert(disk.disk.key.clone());
            survey.disks[index].unwatched_for = Lookup::Absent;
        } else if may_be_unopened(survey, disk, drives) {
            survey.disks[index].unwatched_for = Lookup::Unknown;
        }
    }
    let Some(Reading::Known(qemu)) = &mut survey.node.qemu else { return };
    qemu.unopened = unopened;
    qemu.drives = drives.states();
    qemu.pausing.extend(drives.pausing().iter().cloned());
    if let Some(failed) = drives.failed()
        && qemu.is_paused_by_error()
    {
        qemu.failed = failed;
    }
}

/// Whether only the question that QEMU was not asked could tell a dead disk from an edited line in
/// the config. Calling it dead would advise a restart of a guest that may be healthy.
fn may_be_unopened(survey: &Survey, disk: &DiskFacts, drives: &OpenDrives) -> bool {
    let was_started_with = disk.spec().is_some_and(|image| drives.mentions(&image.image));
    !drives.has_images()
        && disk.disk.access == RbdDriver::Librbd
        && fenced_owner(survey, disk).is_none()
        && !(was_started_with && drives.has_drive(&disk.disk.key))
}

fn is_unopened(survey: &Survey, disk: &DiskFacts, drives: &OpenDrives) -> bool {
    // A TPM's state is open in swtpm.
    let Some(image) = disk.spec().filter(|_| disk.disk.role != Role::Tpm) else { return false };
    let key = &disk.disk.key;
    // After a rescue, QEMU knows a device only by its number.
    let mut devices = survey.mappings().filter(|mapping| survey.is_mapping_of(disk, mapping));
    let has_device = devices.any(|mapping| drives.mentions(&format!("rbd{}", mapping.id)));
    // QEMU keeps the old name of an image that was renamed, so a fenced owner may be its client.
    let has_other_image = drives.image_of(key).is_some_and(|open| open.image != image.image)
        && fenced_owner(survey, disk).is_none();
    !drives.mentions(&image.image) && !has_device && (!drives.has_drive(key) || has_other_image)
}

/// Adds the write caches of the VMs that may have to be resumed. A healthy VM costs nothing.
fn add_caches(root: &Root, surveys: &mut [Survey], limit: Duration) {
    let may_be_paused = |survey: &&mut Survey| match &survey.node.qemu {
        Some(Reading::Known(qemu)) => {
            qemu.is_paused_by_error() || qemu.status == "paused" || has_dead_disk(survey)
        }
        Some(Reading::Unknown(_)) => true,
        None => false,
    };
    let mut surveys: Vec<&mut Survey> = surveys.iter_mut().filter(may_be_paused).collect();
    add_librbd_caches(root, &mut surveys, limit);
}

fn has_dead_disk(survey: &Survey) -> bool {
    survey.disks.iter().any(|disk| looks_dead(survey, disk))
}

fn looks_dead(survey: &Survey, disk: &DiskFacts) -> bool {
    disk.unwatched_for.found().is_some()
        || survey.dead_mappings().any(|(mapping, _)| survey.is_mapping_of(disk, mapping))
}
