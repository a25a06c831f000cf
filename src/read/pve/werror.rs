//! Finds the disks that pause a VM on an I/O error (`werror=stop,rerror=stop`) instead of reporting
//! it to the guest, from the VM's config and from QEMU's command line.
//!
//! `efidisk0` does not take these options. HA counts a paused VM as running
//! (`PVE::HA::Resources::PVEVM`).

use crate::facts::pve::config_types::Kind;
use crate::facts::pve::guest::{Guest, Role};
use crate::facts::pve::perl::lossy;
use crate::read::pve::config;
use sha1::{Digest, Sha1};
use std::collections::BTreeMap;
use std::fmt::Write as _;

/// QEMU pauses the VM, keeps the failed request and repeats it when the VM is resumed.
const OPTIONS: &str = "werror=stop,rerror=stop";

const CACHES: [&str; 3] = ["cache=writeback", "cache=writethrough", "cache=unsafe"];

/// The error policy of a VM's RBD disks, as configured for the next start.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct WerrorSetting {
    /// The keys of the disks that pause the VM on an I/O error.
    pub set: Vec<String>,
    /// The other disks, each with its key and the full config value that would enable pausing.
    pub missing: Vec<(String, String)>,
    /// The current config values of the disks in `missing`, by key.
    pub before: BTreeMap<String, String>,
    /// The disks whose cache mode is neither `none` nor `directsync`, now or at the next start.
    pub cached: Vec<String>,
    /// The config's SHA-1, which Proxmox VE uses to detect concurrent changes.
    pub digest: String,
}

impl WerrorSetting {
    /// Reads the error policies from the guest's config. `guest` must come from the same config.
    pub fn read(guest: &Guest, config: &[u8]) -> Self {
        let digest = Sha1::digest(config).iter().fold(String::new(), |mut text, byte| {
            let _ = write!(text, "{byte:02x}");
            text
        });
        let mut pausing = Self { digest, ..Self::default() };
        let parsed = config::parse_config(guest.kind, "", config);
        let now = parsed.main.clone();
        let start = parsed.with_pending(guest.kind);
        // EFI disks and TPM state do not have these options.
        let can_pause =
            guest.disks.iter().filter(|disk| disk.role == Role::Disk && disk.pve_drops.is_none());
        for disk in can_pause.filter(|_| guest.kind == Kind::Qemu) {
            let Some(entry) = start.last(&disk.key) else { continue };
            let line = lossy(&entry.value);
            let running = now.last(&disk.key).map(|entry| lossy(&entry.value));
            if has_cache(&line) || running.is_some_and(|line| has_cache(&line)) {
                pausing.cached.push(disk.key.clone());
            }
            if pauses(&line) {
                pausing.set.push(disk.key.clone());
                continue;
            }
            let is_kept =
                |part: &&str| !part.starts_with("werror=") && !part.starts_with("rerror=");
            let kept: Vec<&str> = line.split(',').filter(is_kept).collect();
            pausing.missing.push((disk.key.clone(), format!("{},{OPTIONS}", kept.join(","))));
            pausing.before.insert(disk.key.clone(), line);
        }
        pausing
    }
}

/// The drives on the command line of a VM's QEMU, and whether each pauses the VM. Proxmox VE gives
/// the options to the drive for machine versions before 10.0, and to the device since.
pub fn started_drives(command: &[u8]) -> BTreeMap<String, bool> {
    let mut drives = BTreeMap::new();
    for word in command.split(|byte| *byte == 0).map(lossy) {
        let parts = word.split(',');
        let ids = parts.filter_map(|part| part.strip_prefix("drive=").or(part.strip_prefix("id=")));
        for key in ids.filter_map(|id| id.strip_prefix("drive-")) {
            *drives.entry(key.to_owned()).or_default() |= pauses(&word);
        }
    }
    drives
}

/// Returns the drives on QEMU's command line that pause the VM on an I/O error.
pub fn pausing_drives(command: &[u8]) -> impl Iterator<Item = String> {
    started_drives(command).into_iter().filter(|(_, pauses)| *pauses).map(|(key, _)| key)
}

fn has_cache(line: &str) -> bool {
    line.split(',').any(|part| CACHES.contains(&part.trim()))
}

fn pauses(line: &str) -> bool {
    OPTIONS.split(',').all(|option| line.split(',').any(|part| part.trim() == option))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::read::pve::guest::{ConfigSource, read_guest};
    use crate::read::pve::storage;

    const CONFIG: &[u8] = b"efidisk0: ceph:vm-516-disk-9,size=4M\n\
        ide2: ceph:vm-516-cloudinit,media=cdrom\nscsi1: local:516/disk.raw,size=1G\n\
        scsi0: ceph:vm-516-disk-0,iothread=1,werror=report,size=32G\n\
        scsi2: ceph:vm-516-disk-2,cache=writeback,rerror=stop,werror=stop\n\
        virtio3: ceph:vm-516-disk-3,size=1G\n\n\
        [PENDING]\nvirtio3: ceph:vm-516-disk-3,iothread=1,size=1G\n";

    fn pausing(kind: Kind, config: &[u8]) -> WerrorSetting {
        let storages = storage::parse("storage.cfg", b"rbd: ceph\n\tpool vms\n");
        let guest = read_guest(
            &ConfigSource { vmid: 516, kind, node: "pve1", file: "516.conf", config },
            &storages,
        );
        WerrorSetting::read(&guest, config)
    }

    #[test]
    fn the_line_of_each_disk_that_can_pause_keeps_what_it_has() {
        let WerrorSetting { set, missing, cached, digest, .. } = pausing(Kind::Qemu, CONFIG);
        assert_eq!((set, cached), (vec!["scsi2".to_owned()], vec!["scsi2".to_owned()]));
        // Pending changes are preserved.
        let lines = [
            ("scsi0", "ceph:vm-516-disk-0,iothread=1,size=32G,werror=stop,rerror=stop"),
            ("virtio3", "ceph:vm-516-disk-3,iothread=1,size=1G,werror=stop,rerror=stop"),
        ];
        assert_eq!(missing, lines.map(|(key, line)| (key.to_owned(), line.to_owned())));
        let sha1sum = "03cfd743661f07975fa2f1220c5194cbaff48451";
        assert_eq!(pausing(Kind::Qemu, b"abc\n").digest, sha1sum);
        assert_eq!(digest.len(), 40);
        // The guest keeps its cache for as long as it runs.
        let pending =
            b"scsi0: ceph:vm-516-disk-0,cache=unsafe\n[PENDING]\nscsi0: ceph:vm-516-disk-0\n";
        assert_eq!(pausing(Kind::Qemu, pending).cached, ["scsi0"]);
        assert!(pausing(Kind::Lxc, b"rootfs: ceph:vm-516-disk-0,size=4G\n").missing.is_empty());
    }

    #[test]
    fn both_forms_of_the_command_line_are_understood() {
        let command = b"kvm\0-drive\0file=/dev/rbd0,\
            if=none,id=drive-scsi0,werror=stop,rerror=stop,format=raw\0\
            -drive\0file=/dev/rbd1,if=none,id=drive-scsi1,rerror=stop\0\
            -device\0scsi-hd,bus=scsihw0.0,drive=drive-scsi0,id=scsi0\0\
            -device\0scsi-hd,bus=scsihw0.0,drive=drive-scsi2,id=scsi2,rerror=stop,werror=stop\0";
        let drives =
            started_drives(command).into_iter().map(|(key, pauses)| format!("{key} {pauses}"));
        assert_eq!(drives.collect::<Vec<_>>(), ["scsi0 true", "scsi1 false", "scsi2 true"]);
    }
}
