//! The property strings of VMs' drives and containers' mount points in PVE 9.2, as schemas: which
//! options each bus has, and what each option's value may be (`PVE::QemuServer::Drive`,
//! `PVE::LXC::Config`).

use crate::facts::pve::perl::PerlPattern;
use crate::facts::pve::volume::split_volid;
use crate::read::pve::property::{self, Schema, ValueType, is_size};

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
    ("file", property::ValueType::Valid(is_volume_or_path, "a volume, a path, none or cdrom")),
    ("volume", property::ValueType::Alias("file")),
];
const IMAGE_FORMAT: Options =
    &[("format", property::ValueType::Enum(&["raw", "qcow", "qed", "qcow2", "vmdk", "cloop"]))];
const SIZE: Options = &[("size", property::ValueType::Valid(is_size, "a size such as 32G"))];
const COMMON: Options = &[
    ("media", property::ValueType::Enum(&["cdrom", "disk"])),
    ("snapshot", property::ValueType::Boolean),
    (
        "cache",
        property::ValueType::Enum(&["none", "writethrough", "writeback", "unsafe", "directsync"]),
    ),
    ("backup", property::ValueType::Boolean),
    ("replicate", property::ValueType::Boolean),
    ("rerror", property::ValueType::Enum(&["ignore", "report", "stop"])),
    ("werror", property::ValueType::Enum(&["enospc", "ignore", "report", "stop"])),
    ("aio", property::ValueType::Enum(&["native", "threads", "io_uring"])),
    ("discard", property::ValueType::Enum(&["ignore", "on"])),
    ("detect_zeroes", property::ValueType::Boolean),
    (
        "serial",
        property::ValueType::Valid(
            |text| SERIAL.is_match(text),
            "URL-encoded text of up to 60 bytes",
        ),
    ),
    ("shared", property::ValueType::Boolean),
];
const SECONDS: ValueType = property::ValueType::Integer(Some(1.0));
const THROTTLE: Options = &[
    ("bps", property::ValueType::Integer(None)),
    ("bps_rd", property::ValueType::Integer(None)),
    ("bps_wr", property::ValueType::Integer(None)),
    ("mbps", property::ValueType::Number),
    ("mbps_rd", property::ValueType::Number),
    ("mbps_wr", property::ValueType::Number),
    ("iops", property::ValueType::Integer(None)),
    ("iops_rd", property::ValueType::Integer(None)),
    ("iops_wr", property::ValueType::Integer(None)),
    ("mbps_max", property::ValueType::Number),
    ("mbps_rd_max", property::ValueType::Number),
    ("mbps_wr_max", property::ValueType::Number),
    ("iops_max", property::ValueType::Integer(None)),
    ("iops_rd_max", property::ValueType::Integer(None)),
    ("iops_wr_max", property::ValueType::Integer(None)),
    ("bps_max_length", SECONDS),
    ("bps_rd_max_length", SECONDS),
    ("bps_wr_max_length", SECONDS),
    ("iops_max_length", SECONDS),
    ("iops_rd_max_length", SECONDS),
    ("iops_wr_max_length", SECONDS),
    ("bps_rd_length", property::ValueType::Alias("bps_rd_max_length")),
    ("bps_wr_length", property::ValueType::Alias("bps_wr_max_length")),
    ("iops_rd_length", property::ValueType::Alias("iops_rd_max_length")),
    ("iops_wr_length", property::ValueType::Alias("iops_wr_max_length")),
];
const MODEL: Options = &[(
    "model",
    property::ValueType::Valid(
        |text| MODEL_NAME.is_match(text),
        "URL-encoded text of up to 120 bytes",
    ),
)];
const SSD: Options = &[("ssd", property::ValueType::Boolean)];
const WWN: Options = &[(
    "wwn",
    property::ValueType::Valid(|text| WWN_NAME.is_match(text), "0x and 16 hexadecimal digits"),
)];
const IOTHREAD: Options = &[("iothread", property::ValueType::Boolean)];
const READ_ONLY: Options = &[("ro", property::ValueType::Boolean)];
const SCSI_ONLY: Options = &[
    (
        "product",
        property::ValueType::Valid(
            |text| PRODUCT.is_match(text),
            "up to 16 letters, digits, blanks, - and _",
        ),
    ),
    (
        "vendor",
        property::ValueType::Valid(
            |text| VENDOR.is_match(text),
            "up to 8 letters, digits, blanks, - and _",
        ),
    ),
    ("queues", property::ValueType::Integer(Some(2.0))),
    ("scsiblock", property::ValueType::Boolean),
];
const EFI_ONLY: Options = &[
    ("efitype", property::ValueType::Enum(&["2m", "4m"])),
    ("pre-enrolled-keys", property::ValueType::Boolean),
    ("ms-cert", property::ValueType::Enum(&["2011", "2023", "2023w", "2023k"])),
];
const TPM_ONLY: Options = &[
    ("format", property::ValueType::Enum(&["raw", "qcow2", "vmdk"])),
    ("version", property::ValueType::Enum(&["v1.2", "v2.0"])),
];
const ROOT: Options = &[
    ("volume", property::ValueType::Valid(is_mount_text, "a volume or a path without . and ..")),
    ("acl", property::ValueType::Boolean),
    (
        "mountoptions",
        property::ValueType::EnumList(&[
            "discard", "lazytime", "noatime", "nodev", "noexec", "nosuid",
        ]),
    ),
    ("idmap", property::ValueType::Valid(is_idmap, "passthrough or entries like u:0:100000:65536")),
    ("ro", property::ValueType::Boolean),
    ("quota", property::ValueType::Boolean),
    ("replicate", property::ValueType::Boolean),
    ("shared", property::ValueType::Boolean),
];
const MOUNT_ONLY: Options = &[
    ("backup", property::ValueType::Boolean),
    ("mp", property::ValueType::Valid(is_mount_text, "a path without . and ..")),
    ("keepattrs", property::ValueType::Boolean),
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
