//! The property strings of VMs' drives and containers' mount points in PVE 9.2, as schemas: which
//! options each bus has, and what each option's value may be (`PVE::QemuServer::Drive`,
//! `PVE::LXC::Config`).

use super::perl::PerlPattern;
use super::property::ValueType::{self, Alias, Boolean, Enum, Integer, Number, Valid};
use super::property::{Schema, is_size};
use super::volume::split_volid;

/// A group of options.
type Options = &'static [(&'static str, ValueType)];

pub(super) static IDE: Schema =
    drive(&[FILE, IMAGE_FORMAT, SIZE, COMMON, THROTTLE, MODEL, SSD, WWN]);
pub(super) static SCSI: Schema =
    drive(&[FILE, IMAGE_FORMAT, SIZE, COMMON, THROTTLE, IOTHREAD, READ_ONLY, SSD, WWN, SCSI_ONLY]);
pub(super) static VIRTIO: Schema =
    drive(&[FILE, IMAGE_FORMAT, SIZE, COMMON, THROTTLE, IOTHREAD, READ_ONLY]);
pub(super) static SATA: Schema = drive(&[FILE, IMAGE_FORMAT, SIZE, COMMON, THROTTLE, SSD, WWN]);
pub(super) static EFIDISK: Schema = drive(&[FILE, IMAGE_FORMAT, SIZE, EFI_ONLY]);
pub(super) static TPMSTATE: Schema = drive(&[FILE, SIZE, TPM_ONLY]);
pub(super) static ROOTFS: Schema =
    Schema { default_key: "volume", groups: &[ROOT, SIZE], required: &["volume"] };
pub(super) static MOUNTPOINT: Schema = Schema {
    default_key: "volume",
    groups: &[ROOT, SIZE, MOUNT_ONLY],
    required: &["volume", "mp"],
};

const fn drive(groups: &'static [Options]) -> Schema {
    Schema { default_key: "file", groups, required: &["file"] }
}

const FILE: Options = &[
    ("file", Valid(is_volume_or_path, "a volume, a path, none or cdrom")),
    ("volume", Alias("file")),
];
const IMAGE_FORMAT: Options =
    &[("format", Enum(&["raw", "qcow", "qed", "qcow2", "vmdk", "cloop"]))];
const SIZE: Options = &[("size", Valid(is_size, "a size"))];
const COMMON: Options = &[
    ("media", Enum(&["cdrom", "disk"])),
    ("snapshot", Boolean),
    ("cache", Enum(&["none", "writethrough", "writeback", "unsafe", "directsync"])),
    ("backup", Boolean),
    ("replicate", Boolean),
    ("rerror", Enum(&["ignore", "report", "stop"])),
    ("werror", Enum(&["enospc", "ignore", "report", "stop"])),
    ("aio", Enum(&["native", "threads", "io_uring"])),
    ("discard", Enum(&["ignore", "on"])),
    ("detect_zeroes", Boolean),
    ("serial", Valid(|text| SERIAL.is_match(text), "URL-encoded text of up to 60 bytes")),
    ("shared", Boolean),
];
const SECONDS: ValueType = Integer(Some(1.0));
const THROTTLE: Options = &[
    ("bps", Integer(None)),
    ("bps_rd", Integer(None)),
    ("bps_wr", Integer(None)),
    ("mbps", Number),
    ("mbps_rd", Number),
    ("mbps_wr", Number),
    ("iops", Integer(None)),
    ("iops_rd", Integer(None)),
    ("iops_wr", Integer(None)),
    ("mbps_max", Number),
    ("mbps_rd_max", Number),
    ("mbps_wr_max", Number),
    ("iops_max", Integer(None)),
    ("iops_rd_max", Integer(None)),
    ("iops_wr_max", Integer(None)),
    ("bps_max_length", SECONDS),
    ("bps_rd_max_length", SECONDS),
    ("bps_wr_max_length", SECONDS),
    ("iops_max_length", SECONDS),
    ("iops_rd_max_length", SECONDS),
    ("iops_wr_max_length", SECONDS),
    ("bps_rd_length", Alias("bps_rd_max_length")),
    ("bps_wr_length", Alias("bps_wr_max_length")),
    ("iops_rd_length", Alias("iops_rd_max_length")),
    ("iops_wr_length", Alias("iops_wr_max_length")),
];
const MODEL: Options =
    &[("model", Valid(|text| MODEL_NAME.is_match(text), "URL-encoded text of up to 120 bytes"))];
const SSD: Options = &[("ssd", Boolean)];
const WWN: Options =
    &[("wwn", Valid(|text| WWN_NAME.is_match(text), "0x and 16 hexadecimal digits"))];
const IOTHREAD: Options = &[("iothread", Boolean)];
const READ_ONLY: Options = &[("ro", Boolean)];
const SCSI_ONLY: Options = &[
    ("product", Valid(|text| PRODUCT.is_match(text), "up to 16 letters, digits, blanks, - and _")),
    ("vendor", Valid(|text| VENDOR.is_match(text), "up to 8 letters, digits, blanks, - and _")),
    ("queues", Integer(Some(2.0))),
    ("scsiblock", Boolean),
];
const EFI_ONLY: Options = &[
    ("efitype", Enum(&["2m", "4m"])),
    ("pre-enrolled-keys", Boolean),
    ("ms-cert", Enum(&["2011", "2023", "2023w", "2023k"])),
];
const TPM_ONLY: Options =
    &[("format", Enum(&["raw", "qcow2", "vmdk"])), ("version", Enum(&["v1.2", "v2.0"]))];
const ROOT: Options = &[
    ("volume", Valid(is_mount_text, "a volume or a path without . and ..")),
    ("acl", Boolean),
    ("mountoptions", Valid(is_mount_options, "mount options joined by semicolons")),
    ("idmap", Valid(is_idmap, "passthrough or entries like u:0:100000:65536")),
    ("ro", Boolean),
    ("quota", Boolean),
    ("replicate", Boolean),
    ("shared", Boolean),
];
const MOUNT_ONLY: Options = &[
    ("backup", Boolean),
    ("mp", Valid(is_mount_text, "a path without . and ..")),
    ("keepattrs", Boolean),
];

/// The format `pve-volume-id-or-qm-path`.
fn is_volume_or_path(text: &[u8]) -> bool {
    matches!(text, b"none" | b"cdrom") || text.starts_with(b"/") || split_volid(text).is_some()
}

// Length-limited `urlencoded` formats, and the identification strings of SCSI and SATA devices.
static SERIAL: PerlPattern = PerlPattern::new(r"^[-\w%.!~*'()]{0,60}$");
static MODEL_NAME: PerlPattern = PerlPattern::new(r"^[-\w%.!~*'()]{0,120}$");
static PRODUCT: PerlPattern = PerlPattern::new(r"^[-\w\s]{0,16}$");
static VENDOR: PerlPattern = PerlPattern::new(r"^[-\w\s]{0,8}$");
static WWN_NAME: PerlPattern = PerlPattern::new(r"^0x[0-9a-fA-F]{16}$");

/// The format `pve-lxc-mp-string`: no `.` or `..` between slashes or last, no `../` first.
fn is_mount_text(text: &[u8]) -> bool {
    static CLIMBS: PerlPattern = PerlPattern::new(r"^\.\./|/\.\.?(/|$)");
    !CLIMBS.is_match(text)
}

fn is_mount_options(text: &[u8]) -> bool {
    const KNOWN: [&[u8]; 6] = [b"discard", b"lazytime", b"noatime", b"nodev", b"noexec", b"nosuid"];
    text.split(|&byte| byte == b';').all(|option| KNOWN.contains(&option))
}

fn is_idmap(text: &[u8]) -> bool {
    static ENTRY: PerlPattern = PerlPattern::new(r"^[ug]:\d+:\d+:[1-9]\d*$");
    text == b"passthrough" || text.split(|&byte| byte == b';').all(|entry| ENTRY.is_match(entry))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mount_point_does_not_climb() {
        for bad in ["/a/../b", "/a/..", "../a", "/a/./b", "/."] {
            assert!(!is_mount_text(bad.as_bytes()), "{bad}");
        }
        for good in ["/a", "..", "a..", "/.a", "./a"] {
            assert!(is_mount_text(good.as_bytes()), "{good}");
        }
    }
}
