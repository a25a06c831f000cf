//! Reads what a guest's config claims on its node: disks, PCI devices and its own hookscript.

use crate::base::reading::Failure;
use crate::facts::claims::{Claims, PciDevice, WrittenDisk};
use crate::facts::pve::config_types::Kind;
use crate::facts::pve::our_snippet::innermost;
use crate::facts::pve::perl::lossy;
use crate::facts::pve::volume::{own_file, split_volid};
use crate::read::pve::config::GuestSection;
use crate::read::pve::guest::{config_for, written_drives};
use crate::read::pve::local_resources::{LocalResource, device};
use crate::read::pve::node::GuestFile;
use crate::read::pve::storage::StorageConfig;
use crate::settings::trigger::WhichStart;
use crate::sys::root::Root;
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
        let Some(name) = disk_name(root, file.kind, drive.file) else { continue };
        let storage = split_volid(drive.file).and_then(|(storage, _)| storages.rbd(storage));
        disks.push(WrittenDisk {
            key,
            name,
            is_on_ceph: storage.is_some(),
            is_marked_shared: drive.shared,
            is_listed_as_shared: false,
        });
    }
    let script = main.setting(file.kind, "hookscript").and_then(|volid| innermost(&lossy(volid)));
    Ok(Claims { disks, script, pci_devices: pci_devices(file.kind, &main) })
}

/// Returns the name by which two guests' disks are compared, or `None` for a bind mount.
fn disk_name(root: &Root, kind: Kind, file: &[u8]) -> Option<String> {
    if let Some((storage, name)) = split_volid(file) {
        return Some(format!("{storage}:{}", without_base(&lossy(name))));
    }
    let path = lossy(file);
    if path.starts_with("/dev/") {
        return resolve_device(root, path);
    }
    // Such a path is not resolved, because it may be on a file server that hangs.
    (kind == Kind::Qemu && path.starts_with('/')).then_some(path)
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

fn pci_devices(kind: Kind, main: &GuestSection) -> Vec<PciDevice> {
    let mut devices = Vec::new();
    for entry in main.entries.iter().filter(|entry| entry.key.starts_with("hostpci")) {
        match device(kind, &entry.key, &lossy(&entry.value)) {
            Some(LocalResource::Mapped(_, name)) => devices.push(PciDevice::Mapped(name)),
            Some(LocalResource::Pci(addresses)) => {
                devices.extend(addresses.iter().map(|address| PciDevice::at(address)));
            }
            _ => {}
        }
    }
    devices
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::read::pve::storage;
    use crate::testing::tree;

    fn claims(kind: Kind, config: &str) -> Claims {
        let files = [("/dev/sdb", ""), ("/dev/disk/by-id/x", ""), ("/100.conf", config)];
        let (_directory, root) = tree(&files);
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
    fn a_disk_is_known_to_be_on_ceph_or_marked_as_shared() {
        let disks = claims(Kind::Qemu, "scsi0: ceph:vm-100-a\nscsi1: /dev/sdb,shared=on\n").disks;
        let flags = disks.iter().map(|disk| (&*disk.key, disk.is_on_ceph, disk.is_marked_shared));
        assert_eq!(Vec::from_iter(flags), [("scsi0", true, false), ("scsi1", false, true)]);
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
    fn pci_devices_are_read_by_address_and_by_mapping() {
        let config = "hostpci0: host=0A:00.0;0a:00.1,pcie=1\nhostpci1: mapping=gpu\nusb0: 1-2\n";
        let gpu = PciDevice::Mapped("gpu".to_owned());
        let expected = [PciDevice::at("0000:0a:00.0"), PciDevice::at("0000:0a:00.1"), gpu];
        assert_eq!(claims(Kind::Qemu, config).pci_devices, expected);
    }
}
