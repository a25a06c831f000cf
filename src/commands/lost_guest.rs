//! Detects a guest whose config is gone but whose disks are still in a pool or in the RBD trash.

use crate::base::command::Command;
use crate::base::dates;
use crate::base::exit::{Exit, ExitCodeError};
use crate::diagnose::remedies::disk_role::is_kubernetes_volume;
use crate::facts::pve::volume::owner;
use crate::rbd::findings::Advice;
use crate::read::ceph::pool_images::{ConnectedPool, find_image_names, find_trashed};
use crate::read::pve::connection::connection;
use crate::read::pve::node::{find_guest, node_name};
use crate::read::pve::storage;
use crate::report::layout::listed;
use crate::sys::root::Root;
use anyhow::Result;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How long a storage may take to list its images.
const LISTING: Duration = Duration::from_secs(10);

/// Fails with recovery advice if the guest does not exist but a storage has images with its VMID.
pub fn refuse_lost_guest(root: &Root, vmid: u32) -> Result<()> {
    if find_guest(root, vmid)?.is_some() {
        return Ok(());
    }
    let (disks, trashed) = find_disks(root, vmid)?;
    let mut places = Vec::new();
    let mut advice = Vec::new();
    if !disks.is_empty() {
        places.push(format!("still there: {}", listed(disks)));
    }
    if !trashed.is_empty() {
        places.push(format!("in the trash: {}", listed(trashed.iter().map(|it| &it.text))));
        let programs: BTreeSet<String> = trashed.into_iter().map(|it| it.rbd).collect();
        advice.extend(programs.into_iter().map(|rbd| Advice::RestoreFromTrash { rbd }.text()));
    }
    if places.is_empty() {
        return Ok(());
    }
    advice.push(Advice::RecreateLostGuest { vmid: vmid.to_string() }.text());
    let places = places.join("; others are ");
    let advice = advice.join(". ");
    let message = format!("there is no guest {vmid}, but its disks are {places}. {advice}");
    Err(ExitCodeError::error(Exit::Error, message))
}

/// Whether the image's name marks it as a disk of the guest. A leftover cloud-init image or
/// snapshot VM state is no reason to recreate a removed guest. Neither is a Kubernetes volume,
/// which would be deleted with that guest.
fn is_disk_of(image: &str, vmid: u32) -> bool {
    let is_other = ["cloudinit", "state-"]
        .iter()
        .any(|other| image.starts_with(&format!("vm-{vmid}-{other}")));
    owner(image) == Some(vmid) && !is_other && !is_kubernetes_volume(image)
}

struct TrashedDisk {
    text: String,
    /// `rbd`, with the options that reach the disk's cluster.
    rbd: String,
}

/// Returns the guest's volumes in the pools and in the trash. Skips storages that do not answer.
fn find_disks(root: &Root, vmid: u32) -> Result<(Vec<String>, Vec<TrashedDisk>)> {
    let config = storage::load(root)?;
    let node = node_name(root)?;
    // Keyed by name and ID, because several storages may refer to the same image.
    let mut disks = BTreeMap::new();
    let mut trashed = BTreeMap::new();
    for section in config.rbd.iter().filter(|section| section.is_on(&node)) {
        let Ok(connection) = connection(root, section) else { continue };
        let needs_options = connection.mon_host.is_some() || connection.needs_conf_option;
        let options = if needs_options { connection.options() } else { Vec::new() };
        let rbd = Command::new("rbd").args(options).display();
        let place = ConnectedPool {
            connection,
            pool: section.pool.clone(),
            namespace: section.namespace.clone(),
        };
        let Ok(images) = find_image_names(&place, LISTING) else { continue };
        for image in images.into_iter().filter(|(name, _)| is_disk_of(name, vmid)) {
            let volid = format!("{}:{}", section.id, image.0);
            disks.entry(image).or_insert(volid);
        }
        let trash = find_trashed(&place, LISTING).unwrap_or_default();
        for (name, entry) in trash.into_iter().filter(|(name, _)| is_disk_of(name, vmid)) {
            let namespace = section.namespace.iter().map(|name| format!("/{name}"));
            let pool = format!("{}{}", section.pool, namespace.collect::<String>());
            let since = dates::shown(entry.deleted);
            let text = format!("{}:{name} (as {pool}/{}, since {since})", section.id, entry.id);
            trashed.entry((name, entry.id)).or_insert(TrashedDisk { text, rbd: rbd.clone() });
        }
    }
    Ok((disks.into_values().collect(), trashed.into_values().collect()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_disks_are_a_reason_to_create_a_guest_again() {
        for (image, expected) in [
            ("vm-950-disk-0", true),
            ("base-950-disk-0", true),
            ("vm-950-data", true),
            ("vm-950-cloudinit", false),
            ("vm-950-state-before-upgrade", false),
            ("vm-950-pvc-4f2a61c0", false),
            ("vm-9500-disk-0", false),
            ("backup-of-vm-950-disk-0", false),
        ] {
            assert_eq!(is_disk_of(image, 950), expected, "{image}");
        }
    }
}
