//! A storage whose own key does not work, and the VMs that start all the same. Pure.
//!
//! Proxmox VE gives the storage's keyring to `rbd`, but not always to QEMU
//! ([`Connection::of_qemu`]). If a start runs no `rbd` for that storage, only QEMU's connection
//! decides whether the VM starts.

use crate::base::reading::{Failure, Origin, Reading};
use crate::diagnose::access::connection_failure::{Attempt, attempt};
use crate::diagnose::finding::Finding;
use crate::facts::pve::connection::Connection;
use crate::facts::pve::guest::{Disk, Guest, RbdDriver, Role};
use crate::facts::pve::keyring::UnusableKey;
use crate::facts::pve::version::{self, Version};
use crate::facts::survey::{StorageFacts, Survey};
use crate::rbd::findings::{Advice, Code, Severity};

/// The reasons for a failed connection that lie in the storage's keyring.
const OF_KEYRING: [Code; 4] = [
    Code::ClusterAuthFailed,
    Code::KeyringMissing,
    Code::KeyringUnreadable,
    Code::KeyringWithoutUser,
];

/// By its changelog, this version of libpve-storage-perl and later ones only warn if they cannot
/// set an EFI disk's cache policy.
const CACHE_POLICY_OPTIONAL: Version = [9, 1, 24];

/// Returns the failure of a storage's connection, if its keyring is the cause. A keyring that
/// Proxmox VE's own check rejects does not count, because that check ends every start.
pub fn failure_of_key<'a>(survey: &'a Survey, storage: &StorageFacts) -> Option<&'a Failure> {
    let failure = survey.clusters.get(storage.cluster)?.failure()?;
    if storage.keyring.as_ref().is_some_and(|keyring| keyring.accepted == Reading::Known(false)) {
        return None;
    }
    let cause = attempt("", storage, &storage.section.id, failure).why().code;
    // Without a keyring QEMU is another user, whose section of ceph.conf may name the monitors.
    let is_of_user = cause == Code::MonitorsNotNamed && storage.connection.keyring.is_none();
    if OF_KEYRING.contains(&cause) || is_of_user { Some(failure) } else { None }
}

/// Returns QEMU's connection for a storage, if that is the only one that the guest's start makes.
/// If it is not known whether the VM gets `-blockdev`, the form that needs less is assumed.
/// `pve_storage` is the installed version of libpve-storage-perl.
pub fn only_connection_of_start(
    guest: &Guest,
    storage: &StorageFacts,
    by_blockdev: Option<bool>,
    pve_storage: &Reading<String>,
) -> Option<Connection> {
    let disks = disks_of_start(guest, storage);
    for form in [true, false] {
        let is_possible = by_blockdev.is_none_or(|known| known == form);
        if is_possible && !disks.iter().any(|disk| needs_rbd(disk, form, pve_storage)) {
            return storage.connection.of_qemu(form);
        }
    }
    None
}

/// Returns the disks on a storage that the guest's start needs.
fn disks_of_start<'a>(guest: &'a Guest, storage: &StorageFacts) -> Vec<&'a Disk> {
    let disks = guest.disks.iter().filter(|disk| disk.storage == storage.section.id);
    disks.filter(|disk| disk.is_needed_at_start() && !disk.is_dropped()).collect()
}

/// Whether Proxmox VE runs `rbd` for this disk during a start, and fails if `rbd` does.
fn needs_rbd(disk: &Disk, by_blockdev: bool, pve_storage: &Reading<String>) -> bool {
    // It sets the image's cache policy.
    let sets_policy = disk.role == Role::Efi && by_blockdev && requires_cache_policy(pve_storage);
    sets_policy || needs_rbd_for_role(disk.role) || disk.access == RbdDriver::Krbd
}

/// Whether every version of Proxmox VE needs `rbd` for such a disk, whichever driver opens it. It
/// looks for a cloud-init image, and creates it if `rbd` does not show it. It removes the image of
/// a hibernated VM's memory once the VM has resumed.
pub(crate) fn needs_rbd_for_role(role: Role) -> bool {
    matches!(role, Role::Cloudinit | Role::Vmstate)
}

/// Whether libpve-storage-perl is known to be older than [`CACHE_POLICY_OPTIONAL`].
fn requires_cache_policy(pve_storage: &Reading<String>) -> bool {
    let version = pve_storage.known().and_then(|text| version::parse(text));
    version.is_some_and(|version| version < CACHE_POLICY_OPTIONAL)
}

/// Whether a failure of QEMU's connection leaves it open if QEMU's key works.
pub fn leaves_key_open(failure: &Failure) -> bool {
    failure.is_timeout() || failure.origin == Origin::Own
}

/// Returns a warning for each storage whose key does not work, with the cure for that key.
pub(crate) fn findings(survey: &Survey) -> Vec<Finding> {
    let source = format!("check {}", survey.guest.vmid);
    let mut findings = Vec::new();
    for (id, storage) in &survey.storages {
        let Some(key) = &storage.unusable_key else { continue };
        let attempt = Attempt {
            source: &source,
            storages: id,
            section: &storage.section,
            connection: &key.connection,
            keyring: key.keyring.as_ref(),
            reachability: key.reachability.as_ref(),
            failure: &key.failure,
        };
        findings.push(Finding {
            severity: Severity::Warning,
            summary: summary(&survey.guest, storage, key).text(),
            storages: vec![id.clone()],
            ..attempt.why()
        });
    }
    findings
}

fn summary(guest: &Guest, storage: &StorageFacts, key: &UnusableKey) -> Advice {
    let has_efi_disk = disks_of_start(guest, storage).iter().any(|disk| disk.role == Role::Efi);
    let with_drive = key.connection.of_qemu(false);
    let depends_on_form = with_drive.as_ref() != Some(&storage.connection);
    let storage = storage.section.id.clone();
    if has_efi_disk && key.by_blockdev != Some(false) {
        Advice::KeyPerhapsNeededByEfiDisk { storage }
    } else if key.by_blockdev.is_none() && depends_on_form {
        Advice::KeyPerhapsNeededByStart { storage }
    } else {
        Advice::KeyNotNeededByStart { storage }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_version_that_is_known_to_be_older_requires_the_cache_policy() {
        let requires = |version: &str| requires_cache_policy(&Reading::Known(version.to_owned()));
        for version in ["9.0.18", "9.1.7", "9.1.23", "9.1.23+local1"] {
            assert!(requires(version), "{version}");
        }
        for version in ["9.1.24", "9.1.100", "9.2.0", "10.0.0", "1:9.0.0", "new", ""] {
            assert!(!requires(version), "{version}");
        }
        assert!(!requires_cache_policy(&Reading::Unknown(Failure::late("read the version"))));
    }
}
