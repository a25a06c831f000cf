//! The installed and running QEMU versions, and how Proxmox VE passes disks to QEMU. Since machine
//! version 10.0 it uses `-blockdev`, which has no keyring option (`PVE::QemuServer`,
//! `PVE::Storage::RBDPlugin::qemu_blockdev_options`). Before that it uses `-drive`, which names the
//! keyring.

use crate::base::reading::{Failure, Reading};
use crate::facts::pve::guest::Guest;
use crate::facts::pve::perl::lossy;
use crate::read::krbd::version;
use crate::read::pve::packages::installed_version;
use crate::read::pve::qmp::{Qmp, Question};
use crate::read::pve::qmp_answers::VersionInfo;
use crate::sys::root::Root;
use std::time::Duration;

/// The first machine version that is started with `-blockdev`.
const BLOCKDEV: (u32, u32) = (10, 0);

/// Whether Proxmox VE passes a VM's disks with `-blockdev`, or `None` if unknown. `installed` is
/// this node's QEMU version.
pub fn by_blockdev(guest: &Guest, installed: &Reading<String>) -> Option<bool> {
    let pinned = guest.machine.as_deref().and_then(pinned);
    let version = match pinned {
        Some(version) => Some(version),
        // Proxmox VE uses the QEMU version that the VM was created with, which is not read here.
        None if guest.is_windows() => None,
        None => installed.known().and_then(|release| version::parse(release)),
    };
    version.map(|version| version >= BLOCKDEV)
}

/// The version in `pc-i440fx-9.2+pve1`, `pc-q35-10.0`; none in `q35`.
pub(super) fn pinned(machine: &str) -> Option<(u32, u32)> {
    let mut kinds = ["pc-i440fx-", "pc-q35-", "pc-", "virt-"].into_iter();
    let rest = kinds.find_map(|kind| machine.strip_prefix(kind))?;
    rest.starts_with(|c: char| c.is_ascii_digit()).then(|| version::parse(rest))?
}

/// QEMU versions, as packaged by Proxmox VE, in which a librbd disk with an iothread can crash the
/// VM when its client is blocklisted. All package revisions of these versions are affected.
const CRASHING: [&str; 2] = ["10.0.2", "10.1.2"];
/// The first package version without that crash.
pub const FIRST_FIXED_QEMU: &str = "10.2.1-1";

/// The timeout for QEMU's reply to `query-version`.
const QMP_TIMEOUT: Duration = Duration::from_secs(1);

/// Whether a version (`10.0.2`) or package version (`10.0.2-4`) can crash on blocklisting.
pub fn may_crash(release: &str) -> bool {
    release.split('-').next().is_some_and(|version| CRASHING.contains(&version))
}

/// Whether a VM's QEMU was started with a disk that it opens by librbd, and with an iothread.
pub fn has_librbd_and_iothread(command: &[u8]) -> bool {
    let command = lossy(command);
    let is_of_librbd = command.contains("file=rbd:") || command.contains(r#""driver":"rbd""#);
    command.contains("iothread=iothread-") && is_of_librbd
}

/// Returns the version of a VM's running QEMU, which may differ from the installed one.
pub fn running_version(root: &Root, vmid: u32) -> Result<String, Failure> {
    let VersionInfo { qemu } = Qmp::connect(root, vmid, QMP_TIMEOUT)?.ask(Question::Version)?;
    Ok(format!("{}.{}.{}", qemu.major, qemu.minor, qemu.micro))
}

/// The release of the QEMU that is installed here.
pub fn installed(root: &Root) -> Reading<String> {
    installed_version(root, "pve-qemu-kvm")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_machines_version_is_pinned_or_not() {
        for (machine, version) in [
            ("pc-i440fx-9.2+pve1", Some((9, 2))),
            ("pc-q35-10.0", Some((10, 0))),
            ("pc-10.1+pve0", Some((10, 1))),
            ("q35", None),
            ("pc", None),
            ("pc-q35", None),
        ] {
            assert_eq!(pinned(machine), version, "{machine}");
        }
    }

    #[test]
    fn every_package_of_a_version_that_may_crash_counts() {
        for release in ["10.0.2", "10.0.2-1", "10.0.2-4", "10.1.2-7"] {
            assert!(may_crash(release), "{release}");
        }
        for release in [FIRST_FIXED_QEMU, "9.2.0-7", "10.0.20-1", "11.1.3", "10.1.3"] {
            assert!(!may_crash(release), "{release}");
        }
        let new = br#"-object\0iothread,id=iothread-virtio0\0-blockdev\0{"driver":"throttle","file":{"driver":"rbd","pool":"p"}}"#;
        let new = String::from_utf8_lossy(new).replace("\\0", "\0");
        let device = "\0-device\0virtio-blk-pci,drive=drive-virtio0,iothread=iothread-virtio0";
        assert!(has_librbd_and_iothread(format!("{new}{device}").as_bytes()));
        assert!(!has_librbd_and_iothread(new.as_bytes()));
        for (file, is_librbd) in [("rbd:p/i,if=none", true), ("/dev/rbd-pve/f/p/i", false)] {
            let old = format!("-drive\0file={file}{device}");
            assert_eq!(has_librbd_and_iothread(old.as_bytes()), is_librbd, "{file}");
        }
    }
}
