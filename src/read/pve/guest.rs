//! A guest and its RBD disks, as its config and storage.cfg describe them.

use crate::base::reading::{Failure, Reading};
use crate::facts::guest_identity::{GuestIdentity, uid};
use crate::facts::pve::config_types::{Dropped, Kind, Note};
use crate::facts::pve::guest::{Disk, Guest, RbdDriver, Refusal, RefusalKind, Role};
use crate::facts::pve::perl::{excerpt, lossy};
use crate::facts::pve::volume::{content_type, is_cloudinit, rbd_name, split_volid};
use crate::read::pve::config::{self, GuestConfig, GuestSection, KeyValue};
use crate::read::pve::drive::{self, Bus, DriveLine, DriveOption, container_key, vm_key};
use crate::read::pve::node::{GuestFile, node_name, running};
use crate::read::pve::start_config::start_config;
use crate::read::pve::storage::{OtherStorage, StorageConfig, allows, volume_type, volume_types};
use crate::read::pve::unknown_keys::unknown_key_notes;
use crate::read::pve::vm_setting::{cicustom, is_uuid};
use crate::read::pve::{boot_order, firmware, qemu};
use crate::settings::trigger::WhichStart;
use crate::sys::limited_read::read_config;
use crate::sys::root::Root;
use std::collections::{BTreeSet, HashMap};

/// A guest's config, and where it comes from.
#[derive(Debug, Clone, Copy)]
pub struct ConfigSource<'a> {
    pub vmid: u32,
    pub kind: Kind,
    /// The node whose directory holds the config, and on which the guest would start.
    pub node: &'a str,
    /// The config's path, for notes.
    pub file: &'a str,
    pub config: &'a [u8],
}

/// Reads a guest from its config file, for its next start on the node that owns it.
pub fn load(root: &Root, file: &GuestFile, storages: &StorageConfig) -> Result<Guest, Failure> {
    load_for(root, file, storages, WhichStart::Next)
}

/// Reads a guest from its config file, as this start sees it.
pub(super) fn load_for(
    root: &Root,
    file: &GuestFile,
    storages: &StorageConfig,
    start: WhichStart,
) -> Result<Guest, Failure> {
    let text = file.read(root)?;
    let config = config_for(root, file, &text, start);
    let GuestFile { vmid, kind, node, file } = file;
    let source = ConfigSource { vmid: *vmid, kind: *kind, node, file, config: &text };
    let mut guest = of_config(&source, storages, config);
    if guest.disks.iter().any(|disk| disk.overlay || has_separator(disk)) {
        let by_blockdev = qemu::by_blockdev(&guest, &qemu::installed(root)) == Some(true);
        for disk in &mut guest.disks {
            // Proxmox VE does not support `snapshot=1` with `-blockdev`. Such a start fails, so the
            // disk is not written either if the machine version is unknown.
            disk.overlay &= !by_blockdev;
            disk.split_by_qemu = !by_blockdev && has_separator(disk);
        }
    }
    if guest.is_windows() && guest.disks.iter().any(|disk| disk.krbd_storage) {
        guest.lacks_rxbounce = lacks_rxbounce(root);
    }
    Ok(guest)
}

/// Parses the `text` of a guest's config, with the main section that is in effect for this start.
pub(super) fn config_for(
    root: &Root,
    file: &GuestFile,
    text: &[u8],
    start: WhichStart,
) -> GuestConfig {
    let GuestFile { vmid, kind, node, file } = file;
    let mut config = config::parse_as_installed(root, *kind, file, text);
    // Pending changes do not apply to a guest that is running, or may be running on another node.
    let is_here = || node_name(root).is_ok_and(|own| own == *node);
    let is_stopped = || is_here() && running(root, *kind, *vmid) == Reading::Known(false);
    let may_run = start == WhichStart::Next && config.has_pending() && !is_stopped();
    config.main = start_config(*kind, &config, if may_run { WhichStart::Begun } else { start });
    config
}

/// Whether a drive's pool or image has a character at which QEMU splits an `rbd:` path.
fn has_separator(disk: &Disk) -> bool {
    let has_namespace = disk.pool.contains('/') && disk.namespace.is_none();
    let has_snapshot = disk.image.as_ref().is_some_and(|image| image.contains('@'));
    disk.is_librbd_drive() && !disk.before_hook && (has_namespace || has_snapshot)
}

/// Whether this node's Proxmox VE is known to map the disks of Windows guests like any others, as
/// it does before libpve-storage-perl 9.0.16.
fn lacks_rxbounce(root: &Root) -> bool {
    let plugin = read_config(root.path("/usr/share/perl5/PVE/Storage/RBDPlugin.pm"));
    plugin.is_ok_and(|source| !lossy(&source).contains("rxbounce"))
}

/// Parses a guest as Proxmox VE 9.2 sees it, noting what it would drop. Ignores pending changes.
pub fn read_guest(source: &ConfigSource<'_>, storages: &StorageConfig) -> Guest {
    of_config(source, storages, config::parse_config(source.kind, source.file, source.config))
}

fn of_config(source: &ConfigSource<'_>, storages: &StorageConfig, config: GuestConfig) -> Guest {
    let GuestConfig { main, mut notes, fatal: parser_dies, unfinished_snapshots, .. } = config;
    let lines = volume_lines(source.kind, &main);
    notes.extend(args_note(source, &main));
    notes.extend(unknown_key_notes(source.kind, source.file, storages, &main));
    notes.extend(lines.iter().filter_map(|line| line.note(source.file)));
    notes.extend(main.impossible_slots.iter().filter_map(|entry| slot_note(source, entry)));
    notes.sort_by_key(|note| note.line);
    config::abridge_notes(&mut notes);
    let own: BTreeSet<&str> = lines.iter().filter_map(|line| Some(line.volume()?.0)).collect();
    let about = |note: &&Note| note.storage.as_deref().is_some_and(|storage| own.contains(storage));
    notes.extend(storages.notes.iter().filter(about).cloned());
    let fatal = parser_dies.as_ref().map(|note| Dropped::wrong(note.text.clone()));
    let setting = |key: &str| main.setting(source.kind, key);
    let of_vm = |key: &str| setting(key).filter(|_| source.kind == Kind::Qemu);
    let has_cloudinit =
        lines.iter().any(|line| line.trouble.is_none() && line.is_cloudinit_of(source));
    let is_template = main.is_on(source.kind, "template");
    let parts = of_vm("cicustom").filter(|_| has_cloudinit).and_then(cicustom);
    let disks_on = |is_selected: &dyn Fn(&OtherStorage) -> bool| {
        lines.iter().filter_map(|line| line.disk_on(source, storages, is_selected)).collect()
    };
    Guest {
        vmid: source.vmid,
        kind: source.kind,
        node: source.node.to_owned(),
        name: setting(if source.kind == Kind::Qemu { "name" } else { "hostname" }).map(lossy),
        lock: setting("lock").map(lossy),
        template: is_template,
        onboot: main.is_on(source.kind, "onboot"),
        hookscript: setting("hookscript").map(lossy),
        cicustom: parts.unwrap_or_default(),
        isos: lines.iter().filter_map(VolumeLine::iso).collect(),
        files: disks_on(&OtherStorage::may_be_away),
        local_disks: disks_on(&|storage| !storage.shared),
        boot_order: match source.kind {
            Kind::Qemu => boot_order::skips_disks(of_vm("boot").unwrap_or_default(), &main),
            Kind::Lxc => None,
        },
        firmware: firmware::files(&of_vm),
        unfinished_snapshots: match setting("lock") {
            None => unfinished_snapshots,
            Some(_) => Vec::new(),
        },
        detached: if source.kind == Kind::Qemu { detached(&main, &lines) } else { Vec::new() },
        ostype: setting("ostype").map(lossy),
        lacks_rxbounce: false,
        machine: of_vm("machine").and_then(machine),
        uuid: of_vm("smbios1").and_then(uuid),
        uid: setting("meta").and_then(uid),
        disks: lines
            .iter()
            .filter_map(|line| line.disk(source, storages, fatal.clone()))
            .map(|disk| Disk { unopened: is_unopened(disk.role, is_template, &of_vm), ..disk })
            .collect(),
        refusals: if fatal.is_none() { refusals(source, storages, &lines) } else { Vec::new() },
        storages_behind_mark: storages.behind_mark.clone(),
        notes,
        parser_dies,
    }
}

/// Returns a VM's unused disks if it has no attached disk to boot from. A VM that boots from the
/// network, an ISO image or a passed-through device needs none.
fn detached(main: &GuestSection, lines: &[VolumeLine<'_>]) -> Vec<String> {
    let boots =
        |line: &VolumeLine<'_>| line.bus.is_bootable() && !line.drive.cdrom || line.iso().is_some();
    let boots_without = |entry: &KeyValue| match entry.key.as_str() {
        "boot" => entry.value.starts_with(b"order=net") || entry.value.starts_with(b"order=usb"),
        key => key.starts_with("hostpci") || key == "args",
    };
    if lines.iter().any(boots) || main.entries.iter().any(boots_without) {
        return Vec::new();
    }
    let unused = main.entries.iter().filter(|entry| entry.key.starts_with("unused"));
    unused.map(|entry| lossy(&entry.value)).collect()
}

/// Returns the guest's identity from its config.
pub fn identity(kind: Kind, config: &[u8]) -> GuestIdentity {
    let main = config::parse_config(kind, "", config).main;
    let of_vm = main.setting(kind, "smbios1").filter(|_| kind == Kind::Qemu);
    GuestIdentity { uid: main.setting(kind, "meta").and_then(uid), uuid: of_vm.and_then(uuid) }
}

/// Returns every volume that Proxmox VE may start a guest with, as `(storage, volid)`. This is a
/// cheap way to find guests that share an image.
pub fn volumes(kind: Kind, config: &[u8]) -> Vec<(String, String)> {
    let main = config::parse_config(kind, "", config).main;
    let lines = volume_lines(kind, &main).into_iter().filter(VolumeLine::may_count);
    lines.filter_map(|line| Some((line.volume()?.0.to_owned(), lossy(line.drive.file)))).collect()
}

/// An option of a VM's drive, as its line in the config has it: `discard` of `scsi0`.
pub fn drive_option(config: &[u8], key: &str, option: &str) -> Option<String> {
    let line = lossy(&config::parse_config(Kind::Qemu, "", config).main.last(key)?.value);
    let mut parts = line.split(',').filter_map(|part| part.trim().split_once('='));
    parts.find_map(|(name, value)| (name == option).then(|| value.to_owned()))
}

/// Returns every drive that Proxmox VE starts a guest with, as its key and its volume ID or path.
pub(crate) fn drives(kind: Kind, main: &GuestSection) -> Vec<(String, String)> {
    let valid = volume_lines(kind, main).into_iter().filter(|line| line.trouble.is_none());
    valid.map(|line| (line.key, lossy(line.drive.file))).collect()
}

/// Returns the drives that the guest may write to, each with its key.
pub(super) fn written_drives(kind: Kind, main: &GuestSection) -> Vec<(String, DriveLine<'_>)> {
    let mut drives = Vec::new();
    for line in volume_lines(kind, main) {
        let DriveLine { cdrom, read_only, overlay, .. } = line.drive;
        if line.may_count() && !(cdrom || read_only || overlay) {
            drives.push((line.key, line.drive));
        }
    }
    drives
}

/// A config line that defines a volume.
struct VolumeLine<'c> {
    /// Its position in Proxmox VE's order.
    order: u32,
    number: usize,
    key: String,
    bus: Bus,
    drive: DriveLine<'c>,
    /// Why Proxmox VE gets no volume from it.
    trouble: Option<LineTrouble>,
}

/// Why a line gives PVE no volume.
enum LineTrouble {
    /// PVE drops it.
    Dropped(Dropped),
    /// The line with this number overrides it with the same key.
    Replaced(usize),
}

impl VolumeLine<'_> {
    /// The storage and the volume's name, if the line names a volume and no path.
    fn volume(&self) -> Option<(&str, &[u8])> {
        split_volid(self.drive.file)
    }

    /// Whether this is the volume that `PVE::QemuServer::Cloudinit` writes before a start. That
    /// code only looks for the VM's own VMID in the name.
    fn is_cloudinit_of(&self, source: &ConfigSource<'_>) -> bool {
        let own = format!("vm-{}-cloudinit", source.vmid);
        let has_own = |(_, name): (&str, &[u8])| lossy(name).contains(&own);
        source.kind == Kind::Qemu && self.bus != Bus::Vmstate && self.volume().is_some_and(has_own)
    }

    /// The drive's key and the ISO image in it.
    fn iso(&self) -> Option<(String, String)> {
        let is_iso = self.trouble.is_none() && self.volume()?.1.starts_with(b"iso/");
        is_iso.then(|| (self.key.clone(), lossy(self.drive.file)))
    }

    /// Returns the key and volume ID if this is a disk on a storage that `is_selected` accepts. The
    /// cloud-init image is left out, because Proxmox VE creates it.
    fn disk_on(
        &self,
        source: &ConfigSource<'_>,
        storages: &StorageConfig,
        is_selected: impl Fn(&OtherStorage) -> bool,
    ) -> Option<(String, String)> {
        let (storage, name) = self.volume().filter(|_| self.trouble.is_none())?;
        let is_selected = is_selected(storages.others.get(storage)?);
        let is_image = !name.starts_with(b"iso/") && !self.is_cloudinit_of(source);
        (is_selected && is_image).then(|| (self.key.clone(), lossy(self.drive.file)))
    }

    fn note(&self, file: &str) -> Option<Note> {
        Some(match self.trouble.as_ref()? {
            LineTrouble::Dropped(dropped) => Note {
                disk: (!dropped.unknown_option).then(|| self.key.clone()),
                may_be_newer: dropped.may_be_newer(),
                ..Note::new(file, self.number, dropped.describe(&excerpt(self.key.as_bytes())))
            },
            LineTrouble::Replaced(by) => {
                let text =
                    format!("{} is set again in line {by}, which takes precedence", self.key);
                Note::new(file, self.number, text)
            }
        })
    }

    /// Whether this or a newer Proxmox VE starts the guest with the line.
    fn may_count(&self) -> bool {
        match &self.trouble {
            None => true,
            Some(LineTrouble::Dropped(dropped)) => dropped.may_be_newer(),
            Some(LineTrouble::Replaced(_)) => false,
        }
    }

    /// Returns this line's RBD volume, if any. A line that Proxmox VE drops is only included if it
    /// has a valid image name.
    fn disk(
        &self,
        source: &ConfigSource<'_>,
        storages: &StorageConfig,
        fatal: Option<Dropped>,
    ) -> Option<Disk> {
        let pve_drops = match &self.trouble {
            Some(LineTrouble::Replaced(_)) => return None,
            Some(LineTrouble::Dropped(dropped)) => Some(dropped.clone()),
            None => fatal,
        };
        let (storage, name) = self.volume()?;
        let section = storages.rbd(storage)?;
        let parsed = rbd_name(name);
        if pve_drops.is_some() && parsed.is_none() {
            return None;
        }
        let role = self.role();
        // The TPM state and container volumes are mapped regardless of the storage's `krbd`
        // setting.
        let is_container = source.kind == Kind::Lxc;
        let mapped = section.krbd || is_container || role == Role::Tpm;
        let before_hook = if is_container { section.krbd } else { self.is_cloudinit_of(source) };
        Some(Disk {
            key: self.key.clone(),
            volid: lossy(self.drive.file),
            storage: storage.to_owned(),
            pool: section.pool.clone(),
            namespace: section.namespace.clone(),
            image: parsed.map(|name| lossy(name.image)),
            base: parsed.and_then(|name| name.base).map(lossy),
            krbd_storage: section.krbd,
            access: if mapped { RbdDriver::Krbd } else { RbdDriver::Librbd },
            role,
            cdrom: self.drive.cdrom,
            read_only: self.drive.read_only,
            overlay: self.drive.overlay,
            before_hook,
            unopened: false,
            named_size: self.drive.size.and_then(parse_size),
            native_aio_cached: section.krbd && !is_container && self.is_native_aio_cached(),
            split_by_qemu: false,
            pve_drops,
        })
    }

    /// `PVE::QemuServer::Drive::drive_uses_cache_direct`: without `cache`, only a CD drive goes
    /// through the page cache.
    fn is_native_aio_cached(&self) -> bool {
        let is_direct = match self.drive.cache {
            Some(cache) => matches!(cache, b"off" | b"none" | b"directsync"),
            None => !self.drive.cdrom,
        };
        self.drive.aio == Some(b"native") && !is_direct
    }

    fn role(&self) -> Role {
        match self.bus {
            Bus::Efidisk => Role::Efi,
            Bus::Tpmstate => Role::Tpm,
            Bus::Vmstate => Role::Vmstate,
            Bus::Rootfs => Role::Rootfs,
            Bus::Mountpoint => Role::Mountpoint,
            _ if is_cloudinit(self.drive.file) => Role::Cloudinit,
            _ if self.drive.cdrom => Role::Cdrom,
            _ => Role::Disk,
        }
    }

    fn refusal(&self, storage: &str, kind: RefusalKind, message: String) -> Refusal {
        let key = self.key.clone();
        let volid = lossy(self.drive.file);
        let storage = storage.to_owned();
        Refusal { key, volid, storage, kind, message, foreign_type: None }
    }
}

/// Returns the main section's volume lines in Proxmox VE's order. If a key is duplicated the last
/// line wins; for a VM, the last line that passes the schema.
fn volume_lines(kind: Kind, main: &GuestSection) -> Vec<VolumeLine<'_>> {
    let mut lines: Vec<VolumeLine<'_>> = Vec::new();
    let mut index_by_slot: HashMap<u32, usize> = HashMap::new();
    for entry in &main.entries {
        let key = match kind {
            Kind::Qemu => vm_key(&entry.key),
            Kind::Lxc => container_key(&entry.key),
        };
        let (bus, order, no_slot) = match key {
            DriveOption::Other => continue,
            DriveOption::Volume(bus, order) => (bus, order, None),
            DriveOption::NoSlot { bus, order, is_too_high } => {
                let why = format!("Proxmox VE 9.2 has no {}", excerpt(entry.key.as_bytes()));
                (bus, order, Some(Dropped { unknown_choice: is_too_high, ..Dropped::wrong(why) }))
            }
        };
        let mut drive = drive::read_drive(bus, &entry.value);
        if no_slot.is_none() && (kind == Kind::Lxc || drive.rejected.is_none()) {
            let earlier =
                index_by_slot.insert(order, lines.len()).and_then(|index| lines.get_mut(index));
            if let Some(earlier) = earlier {
                earlier.trouble = Some(LineTrouble::Replaced(entry.line));
            }
        }
        let reasons = [no_slot, drive.rejected.take(), drive.unusable.take()];
        // A reason that holds for every release comes first.
        let dropped = reasons.into_iter().flatten().min_by_key(Dropped::may_be_newer);
        let trouble = dropped.map(LineTrouble::Dropped);
        let key = if entry.key == "cdrom" { "ide2".to_owned() } else { entry.key.clone() };
        lines.push(VolumeLine { order, number: entry.line, key, bus, drive, trouble });
    }
    lines.sort_by_key(|line| (line.order, line.trouble.is_some()));
    lines
}

/// `32G`, `528K` or a number of bytes (`PVE::JSONSchema::parse_size`).
fn parse_size(text: &[u8]) -> Option<u64> {
    let text = std::str::from_utf8(text).ok()?;
    let number = text.trim_end_matches(['K', 'M', 'G', 'T']);
    let shift = match &text[number.len()..] {
        "" => 0,
        "K" => 10,
        "M" => 20,
        "G" => 30,
        "T" => 40,
        _ => return None,
    };
    number.parse::<u64>().ok()?.checked_mul(1 << shift)
}

/// The type in `machine: q35`, `machine: type=pc-q35-9.2+pve1,viommu=virtio`.
pub fn machine(value: &[u8]) -> Option<String> {
    let mut parts = value.split(|byte| *byte == b',');
    let named = parts.clone().find_map(|part| part.strip_prefix(b"type="));
    named.or_else(|| parts.find(|part| !part.contains(&b'='))).map(lossy)
}

/// Whether Proxmox VE passes a VM's drive to no process (`PVE::QemuServer::config_to_command`,
/// `PVE::QemuServer::OVMF`). This applies to the EFI disk of a VM without OVMF or of a confidential
/// VM, whose firmware stores no variables, and to the TPM state of a template, which only starts
/// for backups.
fn is_unopened<'c>(
    role: Role,
    is_template: bool,
    setting: &dyn Fn(&str) -> Option<&'c [u8]>,
) -> bool {
    let is_type = |key: &str, named: &[u8]| {
        let mut parts = setting(key).unwrap_or_default().split(|byte| *byte == b',');
        parts.any(|part| part.trim_prefix(b"type=") == named)
    };
    match role {
        Role::Efi if setting("bios") != Some(b"ovmf") => true,
        Role::Efi => !is_template && (is_type("amd-sev", b"snp") || is_type("intel-tdx", b"tdx")),
        Role::Tpm => is_template,
        _ => false,
    }
}

/// `uuid=b3b9…` of `smbios1`; the only one of its values that is never in base64
/// (`PVE::QemuServer`, `$smbios1_fmt`).
fn uuid(value: &[u8]) -> Option<String> {
    let found = value.split(|byte| *byte == b',').find_map(|part| part.strip_prefix(b"uuid="))?;
    is_uuid(found).then(|| lossy(found).to_lowercase())
}

/// Returns a note if `args` names an RBD image. `args` goes to QEMU unchanged, so Proxmox VE does
/// not know about such a disk.
fn args_note(source: &ConfigSource<'_>, main: &GuestSection) -> Option<Note> {
    let args = main.last("args").filter(|_| source.kind == Kind::Qemu)?;
    let text = "args names an RBD image for QEMU; neither Proxmox VE nor rbd-preflight manages it";
    let names_image = args.value.windows(4).any(|part| part == b"rbd:");
    names_image.then(|| Note::new(source.file, args.line, text.to_owned()))
}

/// Returns a note if the line in a slot that cannot exist was meant to be a disk.
fn slot_note(source: &ConfigSource<'_>, entry: &KeyValue) -> Option<Note> {
    let option = match source.kind {
        Kind::Qemu => vm_key(&entry.key),
        Kind::Lxc => container_key(&entry.key),
    };
    if option == DriveOption::Other {
        return None;
    }
    let dropped = Dropped::wrong("there is no such slot".to_owned());
    let text = dropped.describe(&excerpt(entry.key.as_bytes()));
    Some(Note { disk: Some(entry.key.clone()), ..Note::new(source.file, entry.line, text) })
}

/// Why PVE refuses the start before it opens a volume.
///
/// For a VM, the checks of `PVE::QemuServer::get_current_vm_volumes` come first, then those of
/// `PVE::Storage::activate_storage`. A container gets only the latter, plus the error for a name
/// that the RBD plugin cannot parse.
fn refusals(
    source: &ConfigSource<'_>,
    storages: &StorageConfig,
    lines: &[VolumeLine<'_>],
) -> Vec<Refusal> {
    let valid: Vec<_> = lines.iter().filter(|line| line.trouble.is_none()).collect();
    let by_volume = valid.iter().filter_map(|line| volume_refusal(source.kind, storages, line));
    let by_storage = valid.iter().filter_map(|line| storage_refusal(source.node, storages, line));
    by_volume.chain(by_storage).collect()
}

fn volume_refusal(kind: Kind, storages: &StorageConfig, line: &VolumeLine<'_>) -> Option<Refusal> {
    let (storage, name) = line.volume()?;
    let refuse = |kind, message| Some(line.refusal(storage, kind, message));
    let Some(rules) = storages.rules(storage) else {
        let message = format!("storage '{storage}' does not exist");
        let refusal = line.refusal(storage, RefusalKind::StorageUnknown, message);
        return Some(Refusal { foreign_type: storages.foreign.get(storage).cloned(), ..refusal });
    };
    let content = match content_type(rules.storage_type, name) {
        Ok(content) => content,
        // Container volume names on other storage types are not validated.
        Err(_) if kind == Kind::Lxc && rules.storage_type != "rbd" => return None,
        Err(message) => return refuse(RefusalKind::VolumeNameInvalid, message),
    };
    let typed = if content == "images" { volume_type(name) } else { content };
    if kind == Kind::Lxc || allows(rules.content, typed) {
        return None;
    }
    // Proxmox VE's message names the volume type if it supports volume types.
    let named = rules.content.iter().any(|held| volume_types().any(|kind| kind == held));
    let content = if named { typed } else { content };
    let message = format!("storage '{storage}' does not support content-type '{content}'");
    refuse(RefusalKind::ContentMissing, message)
}

fn storage_refusal(node: &str, storages: &StorageConfig, line: &VolumeLine<'_>) -> Option<Refusal> {
    let (storage, _) = line.volume()?;
    let kind = match storages.rules(storage)?.disabled {
        true => RefusalKind::StorageDisabled,
        false => RefusalKind::StorageNotOnNode,
    };
    Some(line.refusal(storage, kind, storages.why_off(storage, node)?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::read::pve::storage;
    use crate::testing::{put, tree};

    fn storages() -> StorageConfig {
        let text = "rbd: ceph\n\tpool p\n\tnamespace ns\n\nrbd: kernel\n\tkrbd 1\n\n\
            rbd: off\n\tdisable\n\nrbd: far\n\tnodes n2\n\nrbd: roots\n\tcontent rootdir\n\n\
            plugin: odd\n\nnfs: iso\n\tserver s\n\texport /x\n\tcontent iso\n";
        storage::parse("storage.cfg", text.as_bytes())
    }

    fn read_as(kind: Kind, config: &str, storages: &StorageConfig) -> Guest {
        let config = config.as_bytes();
        read_guest(
            &ConfigSource { vmid: 100, kind, node: "n1", file: "100.conf", config },
            storages,
        )
    }

    fn vm(config: &str) -> Guest {
        read_as(Kind::Qemu, config, &storages())
    }

    fn ct(config: &str) -> Guest {
        read_as(Kind::Lxc, config, &storages())
    }

    /// The config of the VM 100 at `/100.conf`, in the directory of a node.
    fn file(node: &str) -> GuestFile {
        let (node, file) = (node.to_owned(), "/100.conf".to_owned());
        GuestFile { vmid: 100, kind: Kind::Qemu, node, file }
    }

    /// Returns `key=image` for each disk that Proxmox VE accepts.
    fn held(guest: &Guest) -> Vec<String> {
        let held = guest.disks.iter().filter(|disk| disk.pve_drops.is_none());
        held.map(|disk| format!("{}={}", disk.key, disk.image.as_deref().unwrap_or("?"))).collect()
    }

    fn refused(guest: &Guest) -> Vec<&str> {
        guest.refusals.iter().map(|refusal| refusal.message.as_str()).collect()
    }

    #[test]
    fn a_vm_is_told_from_another_of_its_number_by_its_uuid() {
        let own = "uuid=4ED1CBC9-0000-4000-8000-00000000000A";
        let other = "uuid=4ed1cbc9-0000-4000-8000-00000000000b";
        let of = |smbios: &str| vm(&format!("smbios1: {smbios}\n")).uuid;
        for smbios in [
            format!("{own},manufacturer=UUID=,base64=1"),
            format!("base64=1,{own}"),
            format!("{own}\n[s]\nsmbios1: {other}"),
        ] {
            assert_eq!(of(&smbios).as_deref(), Some("4ed1cbc9-0000-4000-8000-00000000000a"));
        }
        assert_eq!([of("manufacturer=x"), of("uuid=4ed1cbc9"), of("uuid=")], [None, None, None]);
        assert_eq!(ct(&format!("smbios1: {own}\n")).uuid, None);
    }

    #[test]
    fn vms_and_containers_have_a_uid() {
        let config = "meta: ctime=1,rtime=2,uid=abcdefghijklmnopqrst\n\
            [snap]\nmeta: uid=bbcdefghijklmnopqrst\n";
        for guest in [vm(config), ct(config)] {
            assert_eq!(guest.identity().uid.as_deref(), Some("abcdefghijklmnopqrst"));
        }
        assert_eq!(vm("meta: creation-qemu=10.1.2,ctime=1\n").identity(), GuestIdentity::default());
    }

    #[test]
    fn a_guest_is_loaded_from_its_file() {
        let (_directory, root) = tree::<&str>(&[]);
        assert_eq!(load(&root, &file("n2"), &storages()).unwrap_err().errno, Some(2));
        put(&root, "/100.conf", "scsi0: far:vm-100-a\n");
        let guest = load(&root, &file("n2"), &storages()).unwrap();
        assert_eq!((guest.node.as_str(), guest.disks.len(), guest.refusals.len()), ("n2", 1, 0));
    }

    #[test]
    fn what_is_pending_counts_for_a_stopped_guest_of_this_node() {
        let config = "efidisk0: ceph:vm-100-e\nscsi0: ceph:vm-100-a\nscsi1: ceph:vm-100-b\n\
            [PENDING]\ndelete: scsi1\nbios: ovmf\nscsi0: ceph:vm-100-c\n";
        let (_directory, root) = tree(&[("/100.conf", config), ("/etc/pve/nodes/n1/x", "")]);
        std::os::unix::fs::symlink("nodes/n1", root.path("/etc/pve/local")).unwrap();
        let disks = |node: &str| {
            let guest = load(&root, &file(node), &storages()).unwrap();
            (held(&guest).join(" "), guest.disks.iter().any(|disk| disk.unopened))
        };
        let (now, then) =
            ("scsi0=vm-100-a scsi1=vm-100-b efidisk0=vm-100-e", "scsi0=vm-100-c efidisk0=vm-100-e");
        assert_eq!(disks("n1"), (then.to_owned(), false));
        assert_eq!(disks("n2"), (now.to_owned(), true));
        put(&root, "/run/qemu-server/100.pid", "7\n");
        put(&root, "/proc/7/cmdline", "kvm\0-id\x00100\0");
        assert_eq!(disks("n1"), (now.to_owned(), true));
    }

    #[test]
    fn disks_come_in_pves_order() {
        let config = "vmstate: ceph:vm-100-state-x\ntpmstate0: ceph:vm-100-t\n\
            efidisk0: ceph:vm-100-e\nsata0: ceph:vm-100-a\nvirtio1: ceph:vm-100-v\n\
            scsi10: ceph:vm-100-d\nscsi9: ceph:vm-100-c\nunused0: ceph:vm-100-u\n\
            cdrom: ceph:vm-100-cloudinit,media=cdrom\nide0: ceph:vm-100-i,media=cdrom\n";
        let disks = vm(config).disks;
        let seen = disks.iter().map(|disk| (&*disk.key, disk.role, disk.access, disk.before_hook));
        let expected = [
            ("ide0", Role::Cdrom, RbdDriver::Librbd, false),
            ("ide2", Role::Cloudinit, RbdDriver::Librbd, true),
            ("scsi9", Role::Disk, RbdDriver::Librbd, false),
            ("scsi10", Role::Disk, RbdDriver::Librbd, false),
            ("virtio1", Role::Disk, RbdDriver::Librbd, false),
            ("sata0", Role::Disk, RbdDriver::Librbd, false),
            ("efidisk0", Role::Efi, RbdDriver::Librbd, false),
            ("tpmstate0", Role::Tpm, RbdDriver::Krbd, false),
            ("vmstate", Role::Vmstate, RbdDriver::Librbd, false),
        ];
        assert_eq!(seen.collect::<Vec<_>>(), expected);
    }

    #[test]
    fn a_drive_that_no_process_opens_is_needed_only_where_proxmox_ve_maps_it() {
        let seen = |config: &str| {
            let disk = vm(config).disks.remove(0);
            (disk.is_open_while_running(), disk.is_needed_at_start())
        };
        let (open, mapped, idle) = ((true, true), (false, true), (false, false));
        let efi = "efidisk0: ceph:vm-100-e,efitype=4m\n";
        for (settings, expected) in [
            ("", idle),
            ("bios: seabios\n", idle),
            ("bios: ovmf\n", open),
            ("bios: ovmf\nbios: junk\n", idle),
            ("bios: \"ovmf\"\n", open),
            ("bios: ovmf\namd-sev: type=snp\n", idle),
            ("bios: ovmf\namd-sev: std\n", open),
            ("bios: ovmf\nintel-tdx: tdx\n", idle),
            ("bios: ovmf\ntemplate: 1\namd-sev: snp\n", open),
        ] {
            assert_eq!(seen(&format!("{settings}{efi}")), expected, "{settings}");
        }
        assert_eq!(seen("efidisk0: kernel:vm-100-e\n"), mapped);
        // Pending changes and snapshots do not affect the running guest.
        assert_eq!(seen(&format!("{efi}[PENDING]\nbios: ovmf\n\n[snap]\nbios: ovmf\n")), idle);
        assert_eq!(seen("tpmstate0: ceph:vm-100-t\n"), open);
        assert_eq!(seen("template: 1\ntpmstate0: ceph:vm-100-t\n"), idle);
        assert_eq!(seen("ide2: ceph:vm-100-cloudinit,media=cdrom\n"), open);
        assert_eq!(seen("vmstate: ceph:vm-100-state-x\n"), mapped);
    }

    #[test]
    fn krbd_storages_and_containers_are_mapped() {
        assert_eq!(vm("scsi0: kernel:vm-100-d").disks[0].access, RbdDriver::Krbd);
        let guest = ct("rootfs: ceph:vm-100-r\nmp0: kernel:vm-100-m,mp=/m\n");
        assert!(guest.disks.iter().all(|disk| disk.access == RbdDriver::Krbd));
        let before_hook = guest.disks.iter().map(|disk| disk.before_hook);
        assert_eq!(before_hook.collect::<Vec<_>>(), [false, true]);
        assert_eq!(guest.disks[0].role, Role::Rootfs);
    }

    #[test]
    fn a_line_with_a_conflict_takes_the_place_of_an_earlier_one() {
        let conflict = vm("scsi0: ceph:vm-1-a\nscsi0: ceph:vm-1-b,iops=1,iops_rd=1\n");
        assert_eq!(held(&conflict), [""; 0], "PVE keeps the line and finds the conflict later");
        assert_eq!(conflict.disks.len(), 1);
    }

    #[test]
    fn dropped_lines_stay_in_sight() {
        let guest = vm("scsi0: ceph:vm-1-a,future=1\nscsi1: ceph:vm-1-b,cache=bogus\n\
            scsi03: ceph:vm-1-c\nscsi2: ceph:junk,future=1\nscsi9999: ceph:vm-1-d\nport8080: a\n");
        let mut dropped = guest.disks.iter().map(|disk| disk.pve_drops.as_ref().unwrap());
        let unknown = dropped.clone().map(|dropped| dropped.unknown_option);
        assert_eq!(unknown.collect::<Vec<_>>(), [true, false, false]);
        assert_eq!(dropped.next().unwrap().why, "unknown option future");
        assert_eq!(guest.notes.iter().map(|note| note.line).collect::<Vec<_>>(), [1, 2, 3, 4, 5]);
        assert_eq!(guest.notes[4].disk.as_deref(), Some("scsi9999"));
        assert_eq!(guest.refusals, []);
        let config =
            b"scsi0: ceph:vm-1-a,future=1\nscsi1: ceph:vm-1-b\nscsi2: ceph:vm-1-c,size=x\n\
            scsi3: ceph:vm-1-d,aio=new\nscsi31: ceph:vm-1-e\nscsi01: ceph:vm-1-f\n\
            [snap]\nscsi4: ceph:vm-1-g\n";
        let named = volumes(Kind::Qemu, config).into_iter().map(|(_, volid)| volid);
        let expected = ["ceph:vm-1-a", "ceph:vm-1-b", "ceph:vm-1-d", "ceph:vm-1-e"];
        assert_eq!(Vec::from_iter(named), expected, "a newer Proxmox VE may use these");
    }

    #[test]
    fn why_pve_refuses_a_vm() {
        let guest =
            vm("scsi0: nope:vm-1-a\nscsi1: ceph:junk\nscsi2: roots:vm-1-a\nide0: iso:vm-1-x\n\
            ide1: off:vm-1-a\nide2: far:vm-1-a\nide3: /dev/sda\nscsi3: iso:1/x.raw\n");
        let expected = [
            "unable to parse directory volume name 'vm-1-x'",
            "storage 'nope' does not exist",
            "unable to parse rbd volume name 'junk'",
            "storage 'roots' does not support content-type 'images'",
            "storage 'iso' does not support content-type 'images'",
            "storage 'off' is disabled",
            "storage 'far' is not available on node 'n1'",
        ];
        assert_eq!(refused(&guest), expected);
        assert!(held(&guest).contains(&"scsi1=?".to_owned()));
    }

    #[test]
    fn a_vm_needs_storages_for_each_type_of_its_volumes() {
        let config = "rbd: disks\n\tcontent vm-vol\n\nrbd: states\n\tcontent vm-state\n\n\
            rbd: roots\n\tcontent ct-vol\n";
        let (_directory, root) = tree(&[
            ("/usr/share/perl5/PVE/Storage.pm", "use constant APIVER => 17;\n"),
            ("/etc/pve/storage.cfg", config),
        ]);
        let storages = storage::load(&root).unwrap();
        let refused = |config: &str| {
            let refusals = read_as(Kind::Qemu, config, &storages).refusals.into_iter();
            refusals.map(|refusal| refusal.storage).collect::<Vec<_>>()
        };
        assert_eq!(refused("scsi0: disks:vm-1-disk-0\nvmstate: states:vm-1-state-a\n"), [""; 0]);
        let wrong = "scsi0: roots:vm-1-disk-0\nscsi1: states:vm-1-disk-1\n\
            vmstate: disks:vm-1-state-a\n";
        assert_eq!(refused(wrong), ["roots", "states", "disks"]);
    }

    #[test]
    fn why_pve_refuses_a_container() {
        let guest = ct(
            "rootfs: nope:vm-1-a\nmp0: ceph:junk,mp=/a\nmp1: iso:x,mp=/b\nmp2: off:vm-1-a,mp=/c\n",
        );
        let expected = [
            "storage 'nope' does not exist",
            "unable to parse rbd volume name 'junk'",
            "storage 'off' is disabled",
        ];
        assert_eq!(refused(&guest), expected);
    }

    #[test]
    fn a_plugins_storage_may_exist() {
        let guest = vm("scsi0: odd:vm-1-a\n");
        assert_eq!(guest.refusals[0].foreign_type.as_deref(), Some("plugin"));
    }

    #[test]
    fn a_vm_that_has_nothing_to_boot_from_names_its_detached_disks() {
        let of = |text: &str| vm(&format!("{text}unused0: ceph:vm-7-disk-0\n")).detached;
        let empty = "boot: order=scsi0;ide2;net0\nide2: none,media=cdrom\n";
        assert_eq!(of(empty), ["ceph:vm-7-disk-0"]);
        assert!(of("ide2: local:iso/live.iso,media=cdrom\n").is_empty());
        assert!(of("hostpci0: 0000:01:00.0\n").is_empty());
        assert!(of("scsi1: ceph:vm-7-disk-1\n").is_empty());
        assert!(of("boot: order=net0\n").is_empty());
        assert!(vm("boot: order=scsi0\n").detached.is_empty());
    }

    #[test]
    fn settings_of_a_vm() {
        let guest =
            vm("lock: \"backup\"\ntemplate: Yes\nhookscript: foo\nhookscript: local:snippets/x\n\
            name: a_b\nname: web1\nostype: win11\nhookscript: foo\ntemplate: maybe\n");
        assert_eq!(guest.lock.as_deref(), Some("backup"));
        assert!(guest.template);
        assert_eq!(guest.hookscript.as_deref(), Some("local:snippets/x"));
        assert_eq!((guest.name.as_deref(), guest.ostype.as_deref()), (Some("web1"), Some("win11")));
        assert_eq!(vm("lock: \r").lock, None);
        assert_eq!(vm("lock: \"\"").locked(), None);
        assert_eq!(vm("lock: whatever").locked(), Some("whatever"));
    }

    #[test]
    fn cicustom_counts_with_a_cloud_init_image_on_any_storage() {
        let named = |text: &str| vm(text).cicustom.into_iter().collect::<Vec<_>>();
        let line = "cicustom: user=iso:snippets/u.yaml,network=iso:snippets/n.yaml\n";
        let pair = |part: &str, volid: &str| (part.to_owned(), volid.to_owned());
        let expected =
            [pair("network", "iso:snippets/n.yaml"), pair("user", "iso:snippets/u.yaml")];
        assert_eq!(named(&format!("{line}ide2: ceph:vm-100-cloudinit,media=cdrom\n")), expected);
        let on_files = "ide2: iso:100/vm-100-cloudinit.qcow2,media=cdrom\n";
        assert_eq!(named(&format!("{line}{on_files}")), expected);
        let doubled = "cicustom: user=iso:snippets/u.yaml\ncicustom: user=nothing\n\
            ide2: ceph:vm-100-cloudinit\n";
        assert_eq!(named(doubled), [pair("user", "iso:snippets/u.yaml")], "PVE drops the second");
        assert_eq!(named(line), []);
        assert_eq!(named(&format!("{line}ide2: ceph:vm-101-cloudinit,media=cdrom\n")), []);
        for dropped in
            ["cicustom: user=nothing\n", "cicustom: user=iso:a,warp=iso:b\n", "cicustom: iso:a\n"]
        {
            assert_eq!(named(&format!("{dropped}ide2: ceph:vm-100-cloudinit\n")), [], "{dropped}");
        }
    }

    #[test]
    fn settings_of_a_container() {
        let guest = ct("lock: \"backup\"\ntemplate: maybe\nhookscript: foo\nhostname: ct1\n");
        assert_eq!(guest.lock.as_deref(), Some("\"backup\""));
        assert!(guest.template && !ct("template: no").template);
        assert_eq!(guest.hookscript.as_deref(), Some("foo"));
        assert_eq!(guest.name.as_deref(), Some("ct1"));
        assert_eq!(ct("lock: \r").lock.as_deref(), Some("\r"));
    }

    #[test]
    fn a_config_that_kills_pves_parser_has_no_volumes() {
        let guest = ct("rootfs: ceph:vm-1-a\nsnapshots: x\nmp0: nope:x,mp=/a\n[snap]\n");
        assert_eq!(guest.refusals, []);
        assert_eq!(guest.parser_dies.as_ref().map(|note| note.line), Some(4));
        assert_eq!(held(&guest), [""; 0]);
        assert_eq!(guest.disks.len(), 1);
    }

    #[test]
    fn args_are_only_noted() {
        let guest = vm("args: -drive file=rbd:p/vm-1-a\n");
        assert_eq!((guest.disks.len(), guest.notes.len()), (0, 1));
    }
}
