//! Reads what a guest's config claims on its node: disks, PCI devices and its own hookscript.

use crate::base::reading::{Failure, Reading};
use crate::facts::activity::{GuestOutline, NamedDrive};
use crate::facts::claims::{Claims, PciDevice, WrittenDisk};
use crate::facts::pve::config_types::Kind;
use crate::facts::pve::our_snippet::innermost;
use crate::facts::pve::perl::lossy;
use crate::facts::pve::volume::{own_file, split_volid};
use crate::read::pve::config::{
    GuestSection, KeyValue, SectionKind, is_yet_to_be_created, parse_config,
};
use crate::read::pve::drive::{Bus, DriveOption, container_key, read_drive, vm_key};
use crate::read::pve::guest::{config_for, written_drives};
use crate::read::pve::ha::{self, Resource};
use crate::read::pve::local_resources::{container_device, exclusive_pci_addresses};
use crate::read::pve::node::{GuestFile, all_guests};
use crate::read::pve::storage::StorageConfig;
use crate::settings::trigger::WhichStart;
use crate::sys::root::Root;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::path::Path;

/// Reads the claims of a running guest, or those of a stopped guest's next start.
pub fn read_claims(
    root: &Root,
    file: &GuestFile,
    storages: &StorageConfig,
) -> Result<Claims, Failure> {
    let main = config_for(root, file, &file.read(root)?, WhichStart::Next).main;
    let mut disks = Vec::new();
    for (key, drive) in written_drives(file.kind, &main) {
        let volume = volume_name(drive.file);
        let Some(name) = disk_name(root, file.kind, &volume) else { continue };
        let storage = split_volid(drive.file).and_then(|(storage, _)| storages.rbd(storage));
        let is_on_ceph = storage.is_some();
        disks.push(WrittenDisk { key, volume, name, is_on_ceph, is_listed_as_shared: false });
    }
    let script = main.setting(file.kind, "hookscript").and_then(|volid| innermost(&lossy(volid)));
    Ok(Claims { disks, script, pci_devices: pci_devices(root, file, &main)? })
}

/// Reads what each guest of the cluster has.
pub fn read_outlines(root: &Root) -> Result<BTreeMap<u32, Reading<GuestOutline>>, Failure> {
    let managed = ha::managed(root)?;
    let mut outlines = BTreeMap::new();
    for file in all_guests(root)? {
        outlines.insert(file.vmid, read_outline(root, &file, managed.get(&file.vmid)).into());
    }
    Ok(outlines)
}

fn read_outline(
    root: &Root,
    file: &GuestFile,
    resource: Option<&Resource>,
) -> Result<GuestOutline, Failure> {
    let kind = file.kind;
    let config = parse_config(kind, &file.file, &file.read(root)?);
    let starts_unattended = !config.main.is_on(kind, "template")
        && ha::starts_unattended(config.main.is_on(kind, "onboot"), resource);
    let node = file.node.clone();
    let mut outline = GuestOutline { node, starts_unattended, ..GuestOutline::default() };
    let pending = config.others.iter().filter(|section| section.kind == SectionKind::Pending);
    for section in pending.chain([&config.main]) {
        let lines = section.valid_of_each(kind);
        outline.drives.extend(lines.filter_map(|line| named_drive(kind, line)));
        outline.pci_devices.extend(pci_devices(root, file, section)?);
    }
    Ok(outline)
}

/// Returns the drive in a line of a config. Neither an unused disk nor saved memory is one.
fn named_drive(kind: Kind, line: &KeyValue) -> Option<NamedDrive> {
    let option = match kind {
        Kind::Qemu => vm_key(&line.key),
        Kind::Lxc => container_key(&line.key),
    };
    let volume = match option {
        DriveOption::Volume(Bus::Vmstate, _) => return None,
        DriveOption::Volume(..) if is_yet_to_be_created(kind, line) => None,
        DriveOption::Volume(bus, _) | DriveOption::NoSlot { bus, .. } => {
            let drive = read_drive(bus, &line.value);
            Some(if drive.cdrom { "cdrom".to_owned() } else { volume_name(drive.file) })
        }
        DriveOption::Other => Some(container_device(kind, &line.key, &lossy(&line.value))?),
    };
    Some(NamedDrive { key: line.key.clone(), volume })
}

/// Returns a volume ID without a linked clone's base, or a path as it is.
fn volume_name(file: &[u8]) -> String {
    match split_volid(file) {
        Some((storage, name)) => format!("{storage}:{}", without_base(&lossy(name))),
        None => lossy(file),
    }
}

/// Returns the name by which two guests' disks are compared, or `None` for a bind mount.
fn disk_name(root: &Root, kind: Kind, volume: &str) -> Option<String> {
    if volume.starts_with("/dev/") {
        return resolve_device(root, volume.to_owned());
    }
    // Any other path is not resolved, because it may be on a file server that hangs.
    let is_file = kind == Kind::Qemu && volume.starts_with('/');
    let is_disk = is_file || split_volid(volume.as_bytes()).is_some();
    is_disk.then(|| volume.to_owned())
}

/// Strips a linked clone's base, which is not part of the volume's identity.
fn without_base(name: &str) -> &str {
    match name.split_once('/') {
        Some((base, own)) if base.starts_with("base") => own,
        _ => own_file(name),
    }
}

/// Follows the links in a path under /dev. A device that is missing keeps its path, and a directory
/// is a bind mount.
fn resolve_device(root: &Root, path: String) -> Option<String> {
    let Ok(resolved) = root.path(&path).canonicalize() else { return Some(path) };
    if resolved.is_dir() {
        return None;
    }
    let below_root = resolved.trim_prefix(root.path("/"));
    Some(Path::new("/").join(below_root).display().to_string())
}

fn pci_devices(
    root: &Root,
    file: &GuestFile,
    section: &GuestSection,
) -> Result<Vec<PciDevice>, Failure> {
    let mut devices = Vec::new();
    let keys = section.entries.iter().map(|line| line.key.as_str());
    let is_pci = |key: &&str| key.trim_end_matches(|c: char| c.is_ascii_digit()) == "hostpci";
    for key in BTreeSet::from_iter(keys.filter(is_pci)) {
        let Some(value) = section.setting(file.kind, key) else { continue };
        let addresses = exclusive_pci_addresses(root, &file.node, key, &lossy(value))?;
        devices.extend(addresses.iter().map(|address| PciDevice::at(address)));
    }
    Ok(devices)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::read::pve::storage;
    use crate::testing::tree;

    fn claims(kind: Kind, config: &str) -> Claims {
        let mappings = "gpu\n\tmap node=n1,path=0000:0B:00\n\tmap node=n2,path=0000:0c:00\n\n\
            ports\n\tmap node=n1,path=0000:0d:00.1\n\tmap node=n1,path=0000:0d:00.2\n";
        let (_directory, root) = tree(&[
            ("/dev/sdb", ""),
            ("/dev/disk/by-id/x", ""),
            ("/etc/pve/mapping/pci.cfg", mappings),
            ("/100.conf", config),
        ]);
        std::os::unix::fs::symlink("../../sdb", root.path("/dev/disk/by-id/ata-1")).unwrap();
        let (node, file) = ("n1".to_owned(), "/100.conf".to_owned());
        let storages = storage::parse("storage.cfg", b"rbd: ceph\n");
        read_claims(&root, &GuestFile { vmid: 100, kind, node, file }, &storages).unwrap()
    }

    fn names(kind: Kind, config: &str) -> Vec<String> {
        claims(kind, config).disks.into_iter().map(|disk| disk.name).collect()
    }

    #[test]
    fn a_disk_has_one_name_however_a_config_spells_it() {
        for (file, name) in [
            ("/dev/disk/by-id/ata-1", "/dev/sdb"),
            ("file=/dev/sdb", "/dev/sdb"),
            ("/dev/disk/by-id/unplugged", "/dev/disk/by-id/unplugged"),
            ("/srv/data.raw", "/srv/data.raw"),
            ("local:9/base-9-disk-0.raw/100/vm-100-disk-0.qcow2", "local:100/vm-100-disk-0.qcow2"),
            ("local:100/vm-100-disk-0.qcow2", "local:100/vm-100-disk-0.qcow2"),
            ("zfs:base-9-disk-0/vm-100-disk-0", "zfs:vm-100-disk-0"),
        ] {
            assert_eq!(names(Kind::Qemu, &format!("scsi1: {file},size=1G\n")), [name]);
        }
        assert_eq!(names(Kind::Lxc, "mp0: /dev/disk/by-id/ata-1,mp=/data\n"), ["/dev/sdb"]);
    }

    #[test]
    fn only_a_disk_that_the_guest_writes_to_is_claimed() {
        for (kind, config) in [
            (Kind::Qemu, "ide2: local:iso/debian.iso,media=cdrom\n"),
            (Kind::Qemu, "ide2: /dev/sdb,media=cdrom\n"),
            (Kind::Qemu, "scsi1: /dev/sdb,ro=1\n"),
            (Kind::Qemu, "scsi1: /dev/sdb,snapshot=1\n"),
            (Kind::Qemu, "unused0: zfs:vm-100-disk-0\n"),
            (Kind::Qemu, "name: a\n[snapshot]\nscsi1: /dev/sdb\n"),
            (Kind::Lxc, "mp0: /srv/data,mp=/data\n"),
            (Kind::Lxc, "mp0: /dev/disk,mp=/dev/disk\n"),
            (Kind::Lxc, "mp0: /dev/sdb,mp=/data,ro=1\n"),
        ] {
            assert_eq!(names(kind, config), [""; 0], "{config}");
        }
    }

    #[test]
    fn a_disk_is_known_to_be_on_ceph_and_shared_means_nothing() {
        let config = "scsi0: ceph:vm-100-a\nscsi1: /dev/sdb";
        let disks = claims(Kind::Qemu, &format!("{config},shared=1\n")).disks;
        assert_eq!(Vec::from_iter(disks.iter().map(|disk| disk.is_on_ceph)), [true, false]);
        assert_eq!(disks, claims(Kind::Qemu, config).disks);
    }

    fn outline(kind: Kind, node: &str, config: &str) -> GuestOutline {
        let (_directory, root) = tree(&[("/100.conf", config)]);
        let (node, file) = (node.to_owned(), "/100.conf".to_owned());
        read_outline(&root, &GuestFile { vmid: 100, kind, node, file }, None).unwrap()
    }

    #[test]
    fn only_a_drive_that_somebody_has_added_is_new() {
        const VM: &str = "ide2: none,media=cdrom\nscsi0: a:vm-100-disk-0,size=1G\n";
        const CT: &str = "rootfs: a:vm-100-disk-0\n";
        let new_key = |kind, before: &str, node, after: &str| {
            let now = outline(kind, node, after);
            now.new_drive(&outline(kind, "n1", before)).map(|drive| drive.key.clone())
        };
        for (node, after, expected) in [
            ("n1", format!("{VM}scsi1: /dev/sdb1\n"), Some("scsi1")),
            ("n1", format!("{VM}[PENDING]\nscsi1: /dev/sdb1\n"), Some("scsi1")),
            ("n1", VM.replace("disk-0", "disk-1"), Some("scsi0")),
            ("n2", format!("{VM}scsi1: /dev/sdb1\n"), Some("scsi1")),
            ("n2", VM.replace("a:vm-100-disk-0", "b:vm-100-disk-1"), None),
            ("n1", VM.replace("size=1G", "size=2G"), None),
            ("n1", VM.replace("none", "local:iso/a.iso"), None),
            ("n1", format!("{VM}tags: a\nlock: backup\nunused0: a:vm-100-disk-1\n"), None),
            ("n1", format!("{VM}vmstate: a:vm-100-state-suspend\n"), None),
            ("n1", format!("{VM}[monday]\nscsi1: a:vm-100-disk-1\n"), None),
            ("n1", format!("{VM}[special:fleecing]\nfleecing-images: a:vm-100-fleece-0\n"), None),
        ] {
            assert_eq!(new_key(Kind::Qemu, VM, node, &after).as_deref(), expected, "{after}");
        }
        let with_device = format!("{CT}dev0: /dev/sdb,mode=0660\n");
        assert_eq!(new_key(Kind::Lxc, CT, "n1", &with_device).as_deref(), Some("dev0"));
        assert_eq!(
            new_key(Kind::Lxc, &with_device, "n1", &with_device.replace("sdb", "sdc")),
            None
        );
        let pending = format!("{CT}[pve:pending]\nmp0: a:8,mp=/data\n");
        let applied = format!("{CT}mp0: a:vm-100-disk-1,mp=/data\n");
        assert_eq!(new_key(Kind::Lxc, &pending, "n1", &applied), None);
    }

    #[test]
    fn a_script_is_the_same_with_and_without_our_snippet() {
        let script = |volid: &str| claims(Kind::Qemu, &format!("hookscript: {volid}\n")).script;
        let own = Some("local:snippets/gpu.sh".to_owned());
        assert_eq!(script("local:snippets/gpu.sh"), own);
        assert_eq!(script("local:snippets/rbd-preflight+local+gpu.sh"), own);
        assert_eq!(script("local:snippets/rbd-preflight"), None);
    }

    #[test]
    fn only_pci_devices_that_one_vm_alone_can_have_are_claimed() {
        let config = "hostpci0: host=0a:00.0;0a:00.1,pcie=1\nhostpci1: mapping=gpu\nusb0: 1-2\n\
            hostpci2: mapping=ports\nhostpci3: 0e:00.0,mdev=nvidia-63\nhostpci4: 0F:00.0\n";
        let expected = ["0000:0a:00.0", "0000:0a:00.1", "0000:0b:00"].map(PciDevice::at);
        assert_eq!(claims(Kind::Qemu, config).pci_devices, expected);
    }
}
