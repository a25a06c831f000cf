//! Detects VMs whose boot order skips all their disks, so the firmware reports "No bootable
//! device".

use crate::facts::pve::config_types::Kind;
use crate::facts::pve::guest::BootOrder;
use crate::facts::pve::perl::lossy;
use crate::facts::pve::volume::is_cloudinit;
use crate::read::pve::config::GuestSection;
use crate::read::pve::drive::{DriveLine, DriveOption, read_drive, vm_key};

/// Returns the boot order if it keeps the VM from booting from any disk. `boot` is the value of the
/// `boot` setting, or empty if it is not set.
///
/// If the order lists at least one existing device, SeaBIOS tries no others (QEMU's `-boot
/// strict=on`). Otherwise it tries them all (tested on QEMU 7.2). VMs with UEFI or `args` are
/// skipped, because the EFI variables and extra arguments may change the order.
pub(super) fn skips_disks(boot: &[u8], main: &GuestSection) -> Option<BootOrder> {
    let boot = lossy(boot);
    let order = boot.split(',').find_map(|part| part.trim().strip_prefix("order="));
    let order: Vec<String> = match order {
        Some(order) => order.split([';', ' ']).map(str::to_owned).collect(),
        None => by_kind(&boot, main)?,
    };
    let is_uefi = main.setting(Kind::Qemu, "bios") == Some(b"ovmf");
    if is_uefi || main.last("args").is_some() {
        return None;
    }
    let disks: Vec<String> =
        main.last_of_each().into_iter().filter_map(|entry| disk(&entry.key, main)).collect();
    let is_there = |key: &&String| main.last(key).is_some();
    let mut there = order.iter().filter(is_there).peekable();
    let tries_only_others = there.peek().is_some() && there.all(|key| boots_nothing(key, main));
    if disks.is_empty() || !tries_only_others {
        return None;
    }
    let is_gone = |key: &&String| main.last(key).is_none() && is_disk_slot(key);
    let gone = order.iter().filter(is_gone).cloned().collect();
    Some(BootOrder { gone, disks, order })
}

/// Returns the boot order of a legacy config, which lists device types (`boot: cdn`) and one disk
/// (`bootdisk: scsi0`), but only if that disk is missing
/// (`PVE::QemuServer::bootorder_from_legacy`).
fn by_kind(boot: &str, main: &GuestSection) -> Option<Vec<String>> {
    let disk = lossy(main.setting(Kind::Qemu, "bootdisk")?);
    let kinds = boot.trim_prefix("legacy=");
    let kinds = if kinds.is_empty() { "cdn" } else { kinds };
    if !kinds.contains('c') || !is_disk_slot(&disk) || main.last(&disk).is_some() {
        return None;
    }
    let keys = || main.last_of_each().into_iter().map(|entry| entry.key.clone());
    let is_cdrom =
        |key: &String| drive(key, main).is_some_and(|it| it.cdrom && !is_cloudinit(it.file));
    let of_kind = |kind: char| -> Vec<String> {
        match kind {
            'c' => vec![disk.clone()],
            'd' => keys().filter(is_cdrom).collect(),
            'n' => keys().filter(|key| key.starts_with("net")).collect(),
            _ => Vec::new(),
        }
    };
    Some(kinds.chars().flat_map(of_kind).collect())
}

fn is_disk_slot(key: &str) -> bool {
    matches!(vm_key(key), DriveOption::Volume(bus, _) if bus.is_bootable())
}

/// Returns the drive that the config has under this key.
fn drive<'a>(key: &str, main: &'a GuestSection) -> Option<DriveLine<'a>> {
    let DriveOption::Volume(bus, _) = vm_key(key) else { return None };
    Some(read_drive(bus, &main.last(key)?.value))
}

/// Returns the key if it names a usable disk that is not a CD drive.
fn disk(key: &str, main: &GuestSection) -> Option<String> {
    let drive = drive(key, main)?;
    let is_usable = drive.rejected.is_none() && drive.unusable.is_none() && !drive.cdrom;
    (is_disk_slot(key) && is_usable).then(|| key.to_owned())
}

/// Whether a device is a network card, or a CD drive that is empty or holds the cloud-init image. A
/// VM can boot from the network, but the card is often in the boot order only by default.
fn boots_nothing(key: &str, main: &GuestSection) -> bool {
    let is_empty = |it: DriveLine| it.cdrom && (it.file == b"none" || is_cloudinit(it.file));
    key.starts_with("net") || drive(key, main).is_some_and(is_empty)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::facts::pve::config_types::Kind;
    use crate::read::pve::config;

    fn told(config: &str) -> Option<(Vec<String>, Vec<String>)> {
        let main = config::parse_config(Kind::Qemu, "", config.as_bytes()).main;
        let boot = main.last("boot").map_or_default(|entry| &entry.value[..]);
        let found = skips_disks(boot, &main)?;
        Some((found.gone, found.disks))
    }

    #[test]
    fn an_order_that_leads_to_other_devices_alone_is_told() {
        let keys = |keys: &[&str]| keys.iter().map(|key| (*key).to_owned()).collect::<Vec<_>>();
        let disk = "virtio0: ceph:vm-1-disk-0\nnet0: virtio,bridge=vmbr0\n";
        let cd = "ide2: none,media=cdrom\n";
        let gone = Some((keys(&["scsi0"]), keys(&["virtio0"])));
        let network = Some((keys(&[]), keys(&["virtio0"])));
        for (boot, others, expected) in [
            ("order=scsi0;ide2;net0", cd, &gone),
            ("order=scsi0;net0", "", &gone),
            ("order=scsi0;ide2", "ide2: ceph:vm-1-cloudinit,media=cdrom\n", &gone),
            ("order=net0", "", &network),
            ("order=ide2", cd, &network),
            ("order=virtio0;net0", "", &None),
            ("order=net0;virtio0", "", &None),
            // None of the listed devices exists, so every device is tried.
            ("order=scsi0", "", &None),
            ("order=scsi0;ide2", "", &None),
            ("order=ide2;net0", "ide2: local:iso/live.iso,media=cdrom\n", &None),
            ("order=usb0;net0", "usb0: host=1-2\n", &None),
            ("order=hostpci0;net0", "hostpci0: 0000:01:00.0\n", &None),
            ("order=net0", "bios: ovmf\n", &None),
            ("order=net0", "args: -device virtio-blk,bootindex=1\n", &None),
            ("cdn", "", &None),
            ("", "", &None),
        ] {
            assert_eq!(
                told(&format!("boot: {boot}\n{disk}{others}")),
                *expected,
                "{boot} {others}"
            );
        }
        // Configs from before Proxmox VE 6.3.
        for (boot, others, expected) in [
            ("bootdisk: scsi0", "", &gone),
            ("bootdisk: scsi0\nboot: cdn", cd, &gone),
            ("bootdisk: scsi0\nboot: legacy=dc", cd, &gone),
            ("bootdisk: virtio0\nboot: cdn", cd, &None),
            ("bootdisk: scsi0\nboot: order=virtio0", cd, &None),
            ("bootdisk: scsi0", "ide2: ceph:vm-1-cloudinit,media=cdrom\n", &gone),
            ("bootdisk: scsi0", "ide2: local:iso/live.iso,media=cdrom\n", &None),
            // Only the missing disk is listed, so every device is tried.
            ("bootdisk: scsi0\nboot: c", cd, &None),
            // An intentional network boot.
            ("bootdisk: scsi0\nboot: n", cd, &None),
        ] {
            assert_eq!(told(&format!("{boot}\n{disk}{others}")), *expected, "{boot} {others}");
        }
        assert_eq!(told("boot: order=net0\nnet0: virtio\n"), None, "it has no disk");
        assert_eq!(told("boot: order=net0\nnet0: virtio\n[s]\nscsi0: ceph:vm-1-disk-0\n"), None);
    }
}
