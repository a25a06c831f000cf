//! Loads a guest and the storage configuration, and indexes which guests use which RBD images.

use crate::base::reading::Failure;
use crate::facts::pve::config_types::Kind;
use crate::facts::pve::guest::Guest;
use crate::facts::pve::volume::rbd_name;
use crate::rbd::spec::Spec;
use crate::read::pve::guest;
use crate::read::pve::node::{GuestFile, all_guests, find_guest};
use crate::read::pve::storage::{self, StorageConfig};
use crate::settings::trigger::WhichStart;
use crate::sys::root::Root;
use anyhow::{Result, bail};
use std::collections::{BTreeMap, BTreeSet};

/// Reads a guest, on whichever node it is, and the storages of the cluster.
pub fn load(root: &Root, vmid: u32) -> Result<(Guest, StorageConfig)> {
    load_for(root, vmid, WhichStart::Next)
}

/// Reads a guest as the given start sees it, and the storages of the cluster.
pub fn load_for(root: &Root, vmid: u32, start: WhichStart) -> Result<(Guest, StorageConfig)> {
    let Some(file) = find_guest(root, vmid)? else {
        bail!(
            "there is no guest {vmid}: neither /etc/pve/nodes/*/qemu-server/{vmid}.conf nor \
                /etc/pve/nodes/*/lxc/{vmid}.conf exists"
        );
    };
    let storages = storage::load(root)?;
    let guest = guest::load_for(root, &file, &storages, start)?;
    Ok((guest, storages))
}

/// A VM's config and storage.cfg from before its hookscript ran. QEMU gets these, whatever the
/// script has changed since (`PVE::QemuServer::vm_start_nolock`).
#[derive(Debug, Clone)]
pub struct PinnedConfig {
    guest: Guest,
    storages: StorageConfig,
}

impl PinnedConfig {
    /// Returns `None` for a container, whose start reads both again.
    pub fn of_vm(root: &Root, vmid: u32, start: WhichStart) -> Result<Option<Self>> {
        let (guest, storages) = load_for(root, vmid, start)?;
        Ok((guest.kind == Kind::Qemu).then_some(Self { guest, storages }))
    }
}

/// Like [`load_for`], but prefers what is `pinned`. What can forbid a change is always read anew.
pub fn load_pinned(
    root: &Root,
    vmid: u32,
    start: WhichStart,
    pinned: Option<&PinnedConfig>,
) -> Result<(Guest, StorageConfig)> {
    let current = load_for(root, vmid, start)?;
    let Some(PinnedConfig { guest, storages }) = pinned.cloned() else { return Ok(current) };
    let Guest { node, lock, template, .. } = current.0;
    Ok((Guest { node, lock, template, ..guest }, storages))
}

/// Maps each image to the guests that reference it and the storage they use. Two storages may point
/// to different clusters that have images with the same name.
#[derive(Debug, Default)]
pub struct Index {
    images: BTreeMap<Spec, Vec<(GuestFile, String)>>,
}

impl Index {
    /// Reads every guest's config. Configs that have just been removed or are unreadable are
    /// skipped, because the index is only used for reporting.
    pub fn read(root: &Root, storages: &StorageConfig) -> Result<Self, Failure> {
        let mut index = Self::default();
        for file in all_guests(root)? {
            for (spec, storage) in images(root, &file, storages) {
                index.images.entry(spec).or_default().push((file.clone(), storage));
            }
        }
        Ok(index)
    }

    /// Returns each distinct guest and storage that references an image with this name.
    pub fn naming(&self, spec: &Spec) -> impl Iterator<Item = (&GuestFile, &str)> {
        let guests = self.images.get(spec).into_iter().flatten();
        guests.map(|(guest, storage)| (guest, storage.as_str()))
    }
}

/// Returns each distinct image and storage that a guest references.
fn images(root: &Root, file: &GuestFile, storages: &StorageConfig) -> BTreeSet<(Spec, String)> {
    let Ok(config) = file.read(root) else { return BTreeSet::new() };
    let spec = |(id, volid): &(String, String)| {
        let storage = storages.rbd(id)?;
        let name = volid.split_once(':')?.1;
        let image = String::from_utf8_lossy(rbd_name(name.as_bytes())?.image).into_owned();
        let spec = Spec { pool: storage.pool.clone(), namespace: storage.namespace.clone(), image };
        Some((spec, id.clone()))
    };
    guest::volumes(file.kind, &config).iter().filter_map(spec).collect()
}

/// A guest whose config cannot be read.
#[derive(Debug, Clone)]
pub struct UnreadGuest {
    pub file: GuestFile,
    /// The error, in one line with the errno.
    pub error: String,
}
