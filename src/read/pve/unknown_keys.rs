//! Notes RBD volumes under config keys that we do not know, such as a bus of a newer Proxmox VE.

use crate::facts::pve::config_types::{Kind, Note};
use crate::facts::pve::perl::{excerpt, name_excerpt};
use crate::facts::pve::volume::split_volid;
use crate::read::pve::config::{GuestSection, KeyValue};
use crate::read::pve::drive::{DriveOption, container_key, vm_key};
use crate::read::pve::storage::StorageConfig;

/// Keys that name a volume which is no disk of the guest, without their numbers.
const NO_DISKS: [&str; 2] = ["unused", "hookscript"];

pub(super) fn unknown_key_notes(
    kind: Kind,
    file: &str,
    storages: &StorageConfig,
    main: &GuestSection,
) -> Vec<Note> {
    let note = |entry: &KeyValue| {
        let volid = rbd_volume(storages, &entry.value)?;
        let text = format!(
            "{} is not checked, because Proxmox VE 9.2 has no disk named {}",
            excerpt(volid),
            name_excerpt(entry.key.as_bytes())
        );
        Some(Note::new(file, entry.line, text))
    };
    let unknown = main.entries.iter().filter(|entry| is_unknown(kind, &entry.key));
    unknown.filter_map(note).collect()
}

fn is_unknown(kind: Kind, key: &str) -> bool {
    let option = match kind {
        Kind::Qemu => vm_key(key),
        Kind::Lxc => container_key(key),
    };
    matches!(option, DriveOption::Other)
        && !NO_DISKS.contains(&key.trim_end_matches(|c: char| c.is_ascii_digit()))
}

/// Returns the volume on an RBD storage that a value names, in any of the ways that a drive can.
fn rbd_volume<'v>(storages: &StorageConfig, value: &'v [u8]) -> Option<&'v [u8]> {
    let parts = value.split(|byte| *byte == b',');
    parts
        .map(|part| part.strip_prefix(b"file=").or(part.strip_prefix(b"volume=")).unwrap_or(part))
        .find(|part| split_volid(part).is_some_and(|(storage, _)| storages.rbd(storage).is_some()))
}
