//! Parses volume IDs and volume names like Proxmox VE's storage plugins.

use crate::facts::pve::perl::{PerlPattern, lossy};

/// Splits a volume ID (`storage:volname`) like `PVE::Storage::Plugin::parse_volume_id`.
///
/// Returns `None` for text that is not a volume ID: a path, `none`, `cdrom`, or a one-letter
/// storage ID.
pub fn split_volid(volid: &[u8]) -> Option<(&str, &[u8])> {
    let colon = volid.iter().position(|&byte| byte == b':')?;
    let storage = &volid[..colon];
    let name = &volid[colon + 1..];
    (is_storage_id(storage) && !name.is_empty()).then_some(())?;
    Some((std::str::from_utf8(storage).ok()?, name))
}

/// A storage id (`PVE::JSONSchema::parse_storage_id`).
pub fn is_storage_id(id: &[u8]) -> bool {
    is_lvm_name(id) && id.first().is_some_and(u8::is_ascii_alphabetic)
}

/// A parsed RBD volume name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RbdName<'a> {
    pub image: &'a [u8],
    /// The parent part of a linked clone's name; it is not opened by this name.
    pub base: Option<&'a [u8]>,
}

/// Parses an RBD volume name like `PVE::Storage::RBDPlugin::parse_volname`.
///
/// `base-9-disk-0/vm-1-disk-0` is the image `vm-1-disk-0`; `vm-9-a/vm-1-b` is one image with a
/// slash in its name.
pub fn rbd_name(name: &[u8]) -> Option<RbdName<'_>> {
    static NAME: PerlPattern =
        PerlPattern::new(r"^(?:(base-\d+-\S+)/)?((?:base)?(?:vm)?-\d+-\S+)$");
    let found = NAME.captures(name)?;
    Some(RbdName {
        image: found.get(2)?.as_bytes(),
        base: found.get(1).map(|base| base.as_bytes()),
    })
}

/// Strips the base image from a volume name on a file-based storage. For the linked clone
/// `100/base-100-disk-0.qcow2/101/vm-101-disk-0.qcow2`, it returns the last two components.
pub fn own_file(name: &str) -> &str {
    name.rmatch_indices('/').nth(1).map_or(name, |(slash, _)| &name[slash + 1..])
}

/// Returns the owner's VMID from an RBD volume name (`PVE::Storage::RBDPlugin`, `parse_volname`).
pub fn owner(image: &str) -> Option<u32> {
    let rest = image.strip_prefix("vm-").or_else(|| image.strip_prefix("base-"))?;
    rest.split_once('-')?.0.parse().ok()
}

/// Returns the content type of a volume on a storage of `storage_type`, or Proxmox VE's error
/// message if the plugin cannot parse the name.
///
/// Follows `parse_volname` of each `PVE::Storage` plugin. A type that is not built in accepts any
/// name.
pub fn content_type(storage_type: &str, name: &[u8]) -> Result<&'static str, String> {
    let (pattern, kind, plugin) = match storage_type {
        "dir" | "nfs" | "cifs" | "cephfs" | "glusterfs" | "btrfs" => {
            return directory_content(name);
        }
        "lvm" | "lvmthin" if !is_lvm_name(name) => {
            return Err(format!("lvm name '{}' contains illegal characters", lossy(name)));
        }
        "esxi" if !ESXI.is_match(name) => {
            return Err(format!("failed to parse volname '{}'", lossy(name)));
        }
        "esxi" if name.ends_with(b".vmx") => return Ok("import"),
        "rbd" if rbd_name(name).is_some() => return Ok("images"),
        "rbd" => return Err(format!("unable to parse rbd volume name '{}'", lossy(name))),
        "lvm" => (&LVM, "images", "lvm"),
        "lvmthin" => (&LVM_THIN, "images", "lvm"),
        "zfspool" | "zfs" => (&ZFS, "images", "zfs"),
        "iscsi" => (&ISCSI, "images", "iscsi"),
        "iscsidirect" => (&LUN, "images", "iscsi"),
        "pbs" => (&PBS, "backup", "PBS"),
        _ => return Ok("images"),
    };
    let unable = || format!("unable to parse {plugin} volume name '{}'", lossy(name));
    pattern.is_match(name).then_some(kind).ok_or_else(unable)
}

/// A volume group's or logical volume's name (`PVE::Storage::Plugin::parse_lvm_name`).
pub fn is_lvm_name(name: &[u8]) -> bool {
    let [first, middle @ .., last] = name else { return false };
    first.is_ascii_alphanumeric()
        && last.is_ascii_alphanumeric()
        && middle.iter().all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(byte))
}

static LVM: PerlPattern = PerlPattern::new(r"^vm-\d+-\S+$");
static LVM_THIN: PerlPattern = PerlPattern::new(r"^(vm|base)-\d+-\S+$");
static ZFS: PerlPattern =
    PerlPattern::new(r"^((base|basevol)-\d+-\S+/)?(base|basevol|vm|subvol)-\d+-\S+$");
static ISCSI: PerlPattern = PerlPattern::new(r"^\d+\.\d+\.\d+\.[^/\s]+$");
static LUN: PerlPattern = PerlPattern::new(r"^lun\d+$");
static PBS: PerlPattern =
    PerlPattern::new(r"^backup/[^\s_]+/[^\s_]+/\d{4}-\d\d-\d\dT\d\d:\d\d:\d\dZ$");
static ESXI: PerlPattern = PerlPattern::new(r"^[^/]+/[^/]+/[^\n]+$");
static DIR_CLONE: PerlPattern = PerlPattern::new(r"^\d+/(\S+)/\d+/(\S+)$");
static DIR_IMAGE: PerlPattern = PerlPattern::new(r"^\d+/(\S+)$");
static FILE_NAME: PerlPattern = PerlPattern::new(r"^[^/\s]+\.(raw|qcow2|vmdk|subvol)$");
static SNAPSHOT_FILE: PerlPattern = PerlPattern::new(r"^snap-.*\.qcow2$");

/// The name patterns of the content types other than disk images on a file-based storage.
static FILES: [(PerlPattern, &str); 6] = [
    (PerlPattern::new(r"^iso/[^/]+\.(?i:iso|img)$"), "iso"),
    (PerlPattern::new(r"^vztmpl/[^/]+\.(?i:tar(\.(gz|xz|zst|bz2))?)$"), "vztmpl"),
    (PerlPattern::new(r"^backup/[^/]+\.(tgz|(tar|vma)(\.(gz|lzo|zst|bz2))?)$"), "backup"),
    (PerlPattern::new(r"^snippets/[^/]+$"), "snippets"),
    (PerlPattern::new(r"^import/[ \w.+=-]+\.ova/[ \w.+=-]+\.(qcow2|raw|vmdk)$"), "import"),
    (PerlPattern::new(r"^import/[ \w.+=-]+\.(ova|ovf|qcow2|raw|vmdk)$"), "import"),
];

/// The storages that keep volumes as files (`PVE::Storage::Plugin::parse_volname`).
fn directory_content(name: &[u8]) -> Result<&'static str, String> {
    if let Some(found) = DIR_CLONE.captures(name).or_else(|| DIR_IMAGE.captures(name)) {
        let mut parts = found.iter().skip(1).flatten();
        return parts.try_for_each(|part| file_name(part.as_bytes())).map(|()| "images");
    }
    let found = FILES.iter().find(|(pattern, _)| pattern.is_match(name));
    let unable = || format!("unable to parse directory volume name '{}'", lossy(name));
    found.map(|(_, kind)| *kind).ok_or_else(unable)
}

/// A volume's file name (`PVE::Storage::Plugin::parse_name_dir`).
fn file_name(name: &[u8]) -> Result<(), String> {
    if SNAPSHOT_FILE.is_match(name) {
        return Err(format!("'{}' is a snapshot filename, not a volume!", lossy(name)));
    }
    let unable = || format!("unable to parse volume filename '{}'", lossy(name));
    FILE_NAME.is_match(name).then_some(()).ok_or_else(unable)
}

/// PVE's test for the cloud-init image of a VM (`PVE::QemuServer::Drive::drive_is_cloudinit`).
pub fn is_cloudinit(volid: &[u8]) -> bool {
    static IMAGE: PerlPattern =
        PerlPattern::new(r"[:/](vm-\d+-)?cloudinit(\.(raw|qcow|qcow2|qed|vmdk|cloop))?$");
    IMAGE.is_match(volid)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_those_that_proxmox_ves_patterns_take() {
        static ID: PerlPattern = PerlPattern::new(r"^[a-zA-Z][\w.-]*[a-zA-Z0-9]$");
        static LVM_NAME: PerlPattern = PerlPattern::new(r"^[a-zA-Z0-9][\w.-]*[a-zA-Z0-9]$");
        let mut names = vec![Vec::new()];
        for _ in 0..5 {
            for name in &names {
                assert_eq!(is_storage_id(name), ID.is_match(name), "{name:?}");
                assert_eq!(is_lvm_name(name), LVM_NAME.is_match(name), "{name:?}");
            }
            let longer = |name: &Vec<u8>| b"aZ7_.-:\n\xe4".map(|byte| [name, &[byte][..]].concat());
            names = names.iter().flat_map(longer).collect();
        }
    }

    fn name(text: &str) -> Option<(&str, Option<&str>)> {
        let utf8 = |bytes| std::str::from_utf8(bytes).unwrap();
        rbd_name(text.as_bytes()).map(|name| (utf8(name.image), name.base.map(utf8)))
    }

    #[test]
    fn volids_have_a_storage_of_two_characters_and_a_name() {
        assert_eq!(split_volid(b"ceph:vm-1-disk-0"), Some(("ceph", &b"vm-1-disk-0"[..])));
        assert_eq!(split_volid(b"ceph::x"), Some(("ceph", &b":x"[..])));
        for not in "c:vm-1-disk-0|none|cdrom|/dev/sda|ceph:|9a:x|a-:x|ce ph:x|:x|".split('|') {
            assert_eq!(split_volid(not.as_bytes()), None, "{not}");
        }
    }

    #[test]
    fn a_clone_is_named_behind_the_last_slash_that_fits() {
        assert_eq!(name("base-9-a/vm-1-b/vm-2-c"), Some(("vm-2-c", Some("base-9-a/vm-1-b"))));
        assert_eq!(name("base-9-a/b/vm-1-d"), Some(("vm-1-d", Some("base-9-a/b"))));
        assert_eq!(name("base-9-/vm-1-d"), Some(("base-9-/vm-1-d", None)));
        assert_eq!(name("vm-1-disk-0@snap"), Some(("vm-1-disk-0@snap", None)));
    }

    #[test]
    fn names_pve_cannot_parse() {
        for not in "|disk|Vm-1-disk-0|vm-1-|vm--x|vm-1-disk 0|vm-1-disk-0 |vm-x-1|8".split('|') {
            assert_eq!(name(not), None, "{not}");
        }
    }

    #[test]
    fn many_slashes_take_linear_time() {
        let long = format!("base-1-x{}", "/".repeat(1 << 20));
        assert!(name(&long).is_some());
    }

    #[test]
    fn other_storages_names() {
        for (kind, name, error) in [
            ("dir", "vm-1-cloudinit", "unable to parse directory volume name 'vm-1-cloudinit'"),
            ("dir", "1/x", "unable to parse volume filename 'x'"),
            ("nfs", "1/snap-a.qcow2", "'snap-a.qcow2' is a snapshot filename, not a volume!"),
            ("lvm", "vm-1-", "lvm name 'vm-1-' contains illegal characters"),
            ("lvm", "base-1-d", "unable to parse lvm volume name 'base-1-d'"),
            ("zfspool", "x", "unable to parse zfs volume name 'x'"),
        ] {
            assert_eq!(content_type(kind, name.as_bytes()).unwrap_err(), error);
        }
        let kind = |kind, name: &str| content_type(kind, name.as_bytes()).unwrap();
        assert_eq!(kind("dir", "iso/debian.ISO"), "iso");
        assert_eq!(kind("dir", "100/vm-100-disk-0.qcow2"), "images");
        assert_eq!(kind("lvmthin", "base-1-d"), "images");
        assert_eq!(kind("zfspool", "base-1-d/vm-2-d"), "images");
        assert_eq!(kind("dir", "snippets/x.sh"), "snippets");
        assert_eq!(kind("dir", "vztmpl/x.tar.zst"), "vztmpl");
        assert_eq!(kind("iscsi", "0.0.1.scsi-x"), "images");
        assert_eq!(kind("iscsidirect", "lun1"), "images");
        assert_eq!(kind("pbs", "backup/vm/1/2024-01-01T00:00:00Z"), "backup");
        assert_eq!(kind("dir", "backup/vzdump-qemu-1-x.vma.zst"), "backup");
        assert_eq!(kind("dir", "import/a.ova/b.vmdk"), "import");
        assert_eq!(kind("dir", "import/a.qcow2"), "import");
        assert_eq!(kind("esxi", "ha/ds/x.vmx"), "import");
        assert_eq!(kind("dir", "9/base-9-d.raw/1/vm-1-d.qcow2"), "images");
    }

    #[test]
    fn cloudinit_images() {
        for is in ["ceph:vm-1-cloudinit", "local:1/vm-1-cloudinit.qcow2", "ceph:cloudinit"] {
            assert!(is_cloudinit(is.as_bytes()), "{is}");
        }
        for not in ["ceph:vm-1-cloudinit.iso", "ceph:xvm-1-cloudinit", "ceph:vm-1-cloudinit2"] {
            assert!(!is_cloudinit(not.as_bytes()), "{not}");
        }
    }
}
