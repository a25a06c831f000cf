//! Adds how QEMU would connect to Ceph, the status of the VMs that run, and the write caches
//! of those that are in trouble.

use crate::base::reading::Reading;
use crate::facts::ceph::qemu_keyring::{NoKeyForQemu, SecondKey};
use crate::facts::pve::config_types::Kind;
use crate::facts::pve::guest::RbdDriver;
use crate::facts::survey::{DiskFacts, Survey};
use crate::read::ceph::qemu_keyring;
use crate::read::guest_caches::add_librbd_caches;
use crate::read::pve::qemu_block_graph::read_block_graph;
use crate::read::pve::{io_error_status, qemu};
use crate::read::qemu_ports;
use crate::sys::parallel::{AT_ONCE, for_each};
use crate::sys::root::Root;
use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::time::Duration;

/// The timeout for all queries about one VM's drives.
const DRIVES_TIMEOUT: Duration = Duration::from_secs(5);

pub fn add_qemu_facts(root: &Root, surveys: &mut [Survey], limit: Duration) {
    qemu_ports::add_qemu_ports(root, surveys);
    add_keyrings(root, surveys, limit);
    add_statuses(root, surveys);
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
            disks
                .iter()
                .any(|disk| disk.disk.storage == id && disk.disk.access == RbdDriver::Librbd)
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
    for_each(surveys, AT_ONCE, |survey| {
        let vmid = survey.guest.vmid;
        let has_dead_disk = has_dead_disk(survey);
        let Some(Reading::Known(qemu)) = &mut survey.node.qemu else { return };
        if qemu.is_paused_by_error() || has_dead_disk {
            // Without an answer the list stays empty, and no disk's cache mode is known.
            match read_block_graph(root, vmid, limit.min(DRIVES_TIMEOUT)) {
                Ok(graph) => qemu.drives = graph.drive_states(),
                Err(failure) => log::debug!("{failure}"),
            }
        }
    });
}

fn has_dead_disk(survey: &Survey) -> bool {
    let is_dead = |disk: &DiskFacts| {
        disk.unwatched_for.found().is_some()
            || survey.dead_mappings().any(|(mapping, _)| survey.is_mapping_of(disk, mapping))
    };
    survey.disks.iter().any(is_dead)
}
