//! A guest and its RBD disks, as its config and storage.cfg describe them.

use crate::facts::guest_identity::GuestIdentity;
use crate::facts::pve::config_types::{Dropped, Kind, Note};
use crate::facts::pve::perl::is_true;
use crate::rbd::spec::Spec;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The RBD driver that opens a disk when the guest starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "Access"))]
#[serde(rename_all = "lowercase")]
pub enum RbdDriver {
    /// The kernel client, through `rbd map`.
    Krbd,
    /// QEMU, through librbd. Nothing is mapped.
    Librbd,
}

/// What a disk is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// An ordinary disk.
    Disk,
    /// The EFI variables, `efidisk0`.
    Efi,
    /// `tpmstate0`: always mapped by the kernel.
    Tpm,
    /// The cloud-init image: PVE opens it before the hook is called.
    Cloudinit,
    /// Any other `media=cdrom`.
    Cdrom,
    /// The memory of a hibernated guest.
    Vmstate,
    /// A container's root file system.
    Rootfs,
    /// A container's mount point.
    Mountpoint,
}

/// One RBD volume of a guest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Disk {
    /// The config key: `scsi0`, `efidisk0`, `vmstate`, `rootfs`, `mp3`.
    pub key: String,
    /// The volume ID: `ceph:base-100-disk-0/vm-101-disk-0`.
    pub volid: String,
    /// The storage's id in storage.cfg.
    pub storage: String,
    /// The storage's pool.
    pub pool: String,
    /// The storage's RBD namespace.
    pub namespace: Option<String>,
    /// The image's name; `None` where PVE cannot parse the volume name.
    pub image: Option<String>,
    /// The parent part of a linked clone's volume name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub base: Option<String>,
    /// The storage has `krbd 1`.
    pub krbd_storage: bool,
    /// The RBD driver that opens it.
    pub access: RbdDriver,
    /// What it is for.
    pub role: Role,
    /// It is in a CD drive (`media=cdrom`).
    #[serde(default)]
    pub cdrom: bool,
    /// The guest only reads it (`ro=1`).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub read_only: bool,
    /// QEMU sends the guest's writes to a temporary file (`snapshot=1`).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub overlay: bool,
    /// PVE opens it before it calls the pre-start hook: the cloud-init image, a container's volume
    /// on a krbd storage.
    #[serde(default)]
    pub before_hook: bool,
    /// No process of the guest opens it, such as an `efidisk0` without `bios: ovmf`. Proxmox VE
    /// still maps it on every start if the storage has `krbd 1`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unopened: bool,
    /// The size given in the config, in bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub named_size: Option<u64>,
    /// The drive has `aio=native` with a cache mode that uses the host's page cache. QEMU rejects
    /// this for krbd devices, but not for librbd.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub native_aio_cached: bool,
    /// QEMU may get its pool and name as one path (`-drive`), and find a namespace or a snapshot in
    /// them: `pool rbd/team`, `vm-100-disk-0@monday`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub split_by_qemu: bool,
    /// Why Proxmox VE 9.2 ignores this disk, if it does.
    pub pve_drops: Option<Dropped>,
}

/// Whether a disk's data may change, and how its image is opened. Neither follows from the other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskUsage {
    ReadWrite,
    /// Such as a cloud-init image on librbd, which Proxmox VE writes and QEMU only reads.
    WrittenOutsideGuest,
    /// A read-only disk on krbd, or one with `snapshot=1`.
    ReadOnlyButOpenForWriting,
    /// QEMU watches such an image all the same.
    ReadOnly,
}

impl DiskUsage {
    /// Whether the guest or its start can write to the image.
    pub fn may_change_data(self) -> bool {
        matches!(self, Self::ReadWrite | Self::WrittenOutsideGuest)
    }

    /// Whether a running guest's client may have the image open for writing.
    pub fn is_open_for_writing(self) -> bool {
        matches!(self, Self::ReadWrite | Self::ReadOnlyButOpenForWriting)
    }
}

impl Disk {
    /// The disk's image; `None` where PVE cannot parse the volume's name.
    pub fn spec(&self) -> Option<Spec> {
        let Self { pool, namespace, image, .. } = self;
        Some(Spec { pool: pool.clone(), namespace: namespace.clone(), image: image.clone()? })
    }

    pub fn usage(&self) -> DiskUsage {
        // Proxmox VE writes a cloud-init image, and mounting a container's volume replays its
        // journal even with `ro=1`.
        let keeps_data = matches!(self.role, Role::Disk | Role::Cdrom)
            && !self.before_hook
            && (self.read_only || self.cdrom || self.overlay);
        let qemu_only_reads = self.cdrom
            || self.read_only
            || self.unopened
            || matches!(self.role, Role::Cdrom | Role::Cloudinit | Role::Vmstate);
        // krbd always maps read-write, however the guest uses the disk.
        match (keeps_data, !qemu_only_reads || self.access == RbdDriver::Krbd) {
            (false, true) => DiskUsage::ReadWrite,
            (false, false) => DiskUsage::WrittenOutsideGuest,
            (true, true) => DiskUsage::ReadOnlyButOpenForWriting,
            (true, false) => DiskUsage::ReadOnly,
        }
    }

    /// Whether Proxmox VE ignores its line. An unknown option may be one of a newer release.
    pub fn is_dropped(&self) -> bool {
        self.pve_drops.as_ref().is_some_and(|dropped| !dropped.unknown_option)
    }

    /// Whether the guest keeps it open while running. A hibernation state is only read once.
    pub fn is_open_while_running(&self) -> bool {
        !self.unopened && self.role != Role::Vmstate && !self.is_dropped()
    }

    /// Whether it is one of QEMU's librbd drives, which get `-blockdev` since machine version 10.0.
    /// A hibernation state is none: `-loadstate` always names the keyring and the monitors.
    pub fn is_librbd_drive(&self) -> bool {
        self.access == RbdDriver::Librbd && self.is_open_while_running()
    }

    /// Whether it can be opened before any hook has run. That is so for a cloud-init image, and for
    /// every volume of a container, since a reboot from inside calls no hook.
    pub fn is_opened_without_hook(&self) -> bool {
        self.before_hook || matches!(self.role, Role::Rootfs | Role::Mountpoint)
    }

    /// Whether it is the kernel that then opens it.
    pub fn is_mapped_without_hook(&self) -> bool {
        self.access == RbdDriver::Krbd && self.is_opened_without_hook()
    }

    /// Whether a start of the guest opens or maps it (`PVE::Storage::RBDPlugin::activate_volume`).
    pub fn is_needed_at_start(&self) -> bool {
        !self.unopened || self.krbd_storage
    }
}

/// Why PVE refuses a start before it opens any volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum RefusalKind {
    /// The storage is not in storage.cfg, or PVE removed it there.
    StorageUnknown,
    /// The storage's plugin cannot parse the volume's name.
    VolumeNameInvalid,
    /// The storage may not hold this kind of volume.
    ContentMissing,
    /// The storage has `disable`.
    StorageDisabled,
    /// The storage's `nodes` does not name this node.
    StorageNotOnNode,
}

/// A reason why Proxmox VE will refuse the start because of one volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Refusal {
    /// The volume's key in the config: `scsi0`, `rootfs`.
    pub key: String,
    /// The volume id: `ceph:vm-516-disk-0`.
    pub volid: String,
    /// The storage's id.
    pub storage: String,
    /// Which rule refuses it.
    pub kind: RefusalKind,
    /// The error message in Proxmox VE's task log.
    pub message: String,
    /// The storage's type, if it is not built into Proxmox VE. If a third-party plugin provides it,
    /// the start is not refused.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub foreign_type: Option<String>,
}

/// A guest as its config file describes it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Guest {
    /// The guest's number (VMID).
    pub vmid: u32,
    /// Virtual machine or container.
    pub kind: Kind,
    /// The node whose directory holds the config: the guest's owner.
    pub node: String,
    /// `name` or `hostname`.
    pub name: Option<String>,
    /// The `lock` property, any text; see [`Guest::locked`].
    pub lock: Option<String>,
    /// It is a template.
    pub template: bool,
    /// PVE starts it at boot.
    #[serde(default)]
    pub onboot: bool,
    /// The volume id of its hookscript.
    pub hookscript: Option<String>,
    /// The custom cloud-init snippets (`cicustom`), by purpose: `user`, `network`, … Empty if the
    /// VM has no cloud-init drive, because Proxmox VE then ignores them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub cicustom: BTreeMap<String, String>,
    /// The ISO images in a VM's drives, by the drive's key.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub isos: BTreeMap<String, String>,
    /// Disks that are files on a storage that can be unavailable (a file server or a mount point),
    /// by config key.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub files: BTreeMap<String, String>,
    /// Disks on non-shared storages, by config key.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub local_disks: BTreeMap<String, String>,
    /// The VM's boot order, if it lists only other devices and so skips all disks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub boot_order: Option<BootOrder>,
    /// The firmware files that a VM with UEFI needs on its node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub firmware: Vec<String>,
    /// Snapshots that an interrupted task left half created or half deleted. Empty while the config
    /// is locked, because a task may still be working on them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unfinished_snapshots: Vec<String>,
    /// The unused disks (`unused0`) of a VM that has nothing else to boot from.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub detached: Vec<String>,
    /// The guest's OS type (`win11`, `l26`).
    pub ostype: Option<String>,
    /// This node's Proxmox VE is too old to map the disks of a Windows guest with `rxbounce`. Only
    /// read for such a guest.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacks_rxbounce: bool,
    /// The VM's machine type from its config (`q35`, `pc-q35-9.2+pve1`).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub machine: Option<String>,
    /// The `uuid` of `smbios1`, which distinguishes a VM from an earlier one with the same VMID.
    /// Proxmox VE generates it for every new VM and clone, and preserves it across snapshots,
    /// migrations and restores. Containers have none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uuid: Option<String>,
    /// The `uid` of `meta`, which uniquely identifies a guest. Guests have one since Proxmox VE
    /// 9.3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uid: Option<String>,
    /// Its RBD volumes, in PVE's order.
    pub disks: Vec<Disk>,
    /// Why PVE would refuse the start before it opens anything, in PVE's order.
    pub refusals: Vec<Refusal>,
    /// The storages that PVE skips, because storage.cfg has a byte order mark before their section.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub storages_behind_mark: BTreeSet<String>,
    /// Other anomalies in the config files.
    pub notes: Vec<Note>,
    /// Why Proxmox VE's parser dies on this config, if it does. No start can succeed then, and
    /// Proxmox VE sees no volumes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parser_dies: Option<Note>,
}

/// `ostype` values of Windows guests (`PVE::QemuServer::Helpers::windows_version`).
const WINDOWS: [&str; 9] =
    ["wxp", "w2k", "w2k3", "w2k8", "wvista", "win7", "win8", "win10", "win11"];

impl Guest {
    /// Returns `qm` or `pct`.
    pub fn tool(&self) -> &'static str {
        self.kind.tool()
    }

    /// Whether the kernel can map one of its disks before any hook has run.
    pub fn has_disk_mapped_without_hook(&self) -> bool {
        self.disks.iter().any(Disk::is_mapped_without_hook)
    }

    /// Whether it is a Windows VM.
    pub fn is_windows(&self) -> bool {
        self.kind == Kind::Qemu
            && self.ostype.as_deref().is_some_and(|ostype| WINDOWS.contains(&ostype))
    }

    /// Returns the IDs that distinguish it from another guest with the same VMID.
    pub fn identity(&self) -> GuestIdentity {
        GuestIdentity { uid: self.uid.clone(), uuid: self.uuid.clone() }
    }

    /// Returns the lock that keeps Proxmox VE from starting the guest. Perl treats an empty value
    /// and `0` as unlocked.
    pub fn locked(&self) -> Option<&str> {
        self.lock.as_deref().filter(|lock| is_true(lock.as_bytes()))
    }
}

/// A boot order that lists other devices of the VM but none of its disks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct BootOrder {
    /// The devices that it names: `scsi0`, `net0`.
    pub order: Vec<String>,
    /// The entries that name disk slots missing from the VM's config.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub gone: Vec<String>,
    /// The VM's disks.
    pub disks: Vec<String>,
}
