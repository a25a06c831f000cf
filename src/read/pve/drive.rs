//! Drive strings of VMs and mount points of containers, read as PVE 9.2 reads them
//! (`PVE::QemuServer::Drive`, `PVE::LXC::Config`).

use crate::facts::pve::config_types::Dropped;
use crate::facts::pve::volume::split_volid;
use crate::read::pve::drive_schema;
use crate::read::pve::property::{Properties, Schema, parse};

/// The type of a volume key in a guest config, which determines how its value is parsed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Bus {
    Ide,
    Scsi,
    Virtio,
    Sata,
    Efidisk,
    Tpmstate,
    Vmstate,
    Rootfs,
    Mountpoint,
}

impl Bus {
    /// Whether a VM sees a volume on this bus as a disk or CD, and so can boot from it.
    pub fn is_bootable(self) -> bool {
        match self {
            Self::Ide | Self::Scsi | Self::Virtio | Self::Sata => true,
            Self::Efidisk | Self::Tpmstate | Self::Vmstate | Self::Rootfs | Self::Mountpoint => {
                false
            }
        }
    }
}

/// A VM's buses with their slot counts, in the order in which Proxmox VE iterates over them.
const VM_BUSES: [(Bus, &str, u32); 6] = [
    (Bus::Ide, "ide", 4),
    (Bus::Scsi, "scsi", 31),
    (Bus::Virtio, "virtio", 16),
    (Bus::Sata, "sata", 6),
    (Bus::Efidisk, "efidisk", 1),
    (Bus::Tpmstate, "tpmstate", 1),
];

/// The maximum number of mount points in a container.
const MOUNTPOINTS: u32 = 256;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DriveOption {
    /// A volume, with its position in Proxmox VE's order.
    Volume(Bus, u32),
    /// It looks like a volume, but PVE 9.2 has no such slot. A newer one may have it if its number
    /// is merely too high.
    NoSlot { bus: Bus, order: u32, is_too_high: bool },
    /// Something else.
    Other,
}

/// Classifies a key of a VM config. `cdrom` is an alias of `ide2`.
pub(crate) fn vm_key(key: &str) -> DriveOption {
    match key {
        "cdrom" => return vm_key("ide2"),
        "vmstate" => return DriveOption::Volume(Bus::Vmstate, u32::MAX),
        _ => {}
    }
    let digits = key.find(|c: char| c.is_ascii_digit()).unwrap_or(key.len());
    let (name, index) = key.split_at(digits);
    if index.is_empty() {
        return DriveOption::Other;
    }
    let mut before = 0;
    for (bus, bus_name, slots) in VM_BUSES {
        if name == bus_name {
            return slot(bus, before, index, slots);
        }
        before += slots;
    }
    DriveOption::Other
}

/// Classifies a key of a container config.
pub(crate) fn container_key(key: &str) -> DriveOption {
    if key == "rootfs" {
        return DriveOption::Volume(Bus::Rootfs, 0);
    }
    match key.strip_prefix("mp") {
        Some(index) if index.starts_with(|c: char| c.is_ascii_digit()) => {
            slot(Bus::Mountpoint, 1, index, MOUNTPOINTS)
        }
        _ => DriveOption::Other,
    }
}

/// Validates a slot number: `scsi00` and `scsi31` are invalid.
fn slot(bus: Bus, before: u32, index: &str, slots: u32) -> DriveOption {
    match index.parse::<u32>().ok().filter(|number| number.to_string() == index) {
        Some(number) if number < slots => DriveOption::Volume(bus, before + number),
        number => DriveOption::NoSlot { bus, order: before + slots, is_too_high: number.is_some() },
    }
}

/// A volume line's value as PVE reads it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DriveLine<'v> {
    /// The volume, path, `none` or `cdrom`; empty if the line names none.
    pub file: &'v [u8],
    /// `media=cdrom`.
    pub cdrom: bool,
    /// `ro=1`: the guest only reads it.
    pub read_only: bool,
    /// `snapshot=1`: the guest's writes go to a temporary file.
    pub overlay: bool,
    /// `size=32G`, `cache=writeback` and `aio=native`, as the line has them.
    pub size: Option<&'v [u8]>,
    pub cache: Option<&'v [u8]>,
    pub aio: Option<&'v [u8]>,
    /// Why the config parser drops the line. An earlier line with the same key then stays in
    /// effect.
    pub rejected: Option<Dropped>,
    /// Why the line yields no volume even though the config parser keeps it.
    pub unusable: Option<Dropped>,
}

/// Reads the value of a volume key.
pub(crate) fn read_drive(bus: Bus, value: &[u8]) -> DriveLine<'_> {
    if bus == Bus::Vmstate {
        return vmstate(value);
    }
    let found = parse(schema(bus), value);
    let container = matches!(bus, Bus::Rootfs | Bus::Mountpoint);
    let file = found.get(if container { "volume" } else { "file" }).unwrap_or_default();
    let cdrom = found.get("media") == Some(b"cdrom");
    let read_only = found.get("ro") == Some(b"1");
    let overlay = found.get("snapshot") == Some(b"1");
    let mut rejected = if !container && value.contains(&b'\r') {
        Some(Dropped::wrong("a carriage return".to_owned()))
    } else {
        found.rejected()
    };
    let conflict = if container { None } else { conflict(bus, &found).map(Dropped::wrong) };
    // Proxmox VE only looks for conflicts in a string that passes the schema.
    let mut unusable = None;
    match &rejected {
        None => unusable = conflict,
        Some(dropped) if dropped.may_be_newer() => rejected = conflict.or(rejected),
        Some(_) => {}
    }
    let size = found.get("size");
    let cache = found.get("cache");
    let aio = found.get("aio");
    DriveLine { file, cdrom, read_only, overlay, size, cache, aio, rejected, unusable }
}

/// Parses `vmstate`, which is a plain volume ID: commas have no special meaning.
fn vmstate(value: &[u8]) -> DriveLine<'_> {
    let valid = split_volid(value).is_some() && !value.contains(&b'\r');
    let rejected = (!valid).then(|| Dropped::wrong("its value is not a volume".to_owned()));
    DriveLine {
        file: value,
        cdrom: false,
        read_only: false,
        overlay: false,
        size: None,
        cache: None,
        aio: None,
        rejected,
        unusable: None,
    }
}

/// What `PVE::QemuServer::Drive::parse_drive` checks after the schema.
fn conflict(bus: Bus, found: &Properties<'_>) -> Option<String> {
    for (bytes, megabytes) in [("bps", "mbps"), ("bps_rd", "mbps_rd"), ("bps_wr", "mbps_wr")] {
        if found.get(bytes).is_some() && found.get(megabytes).is_some() {
            return Some(format!("both {bytes} and {megabytes}"));
        }
    }
    // A rate in bytes, even 0, counts as setting the rate in megabytes.
    let set = |key: &str| {
        found.is_true(key) || key.strip_prefix('m').is_some_and(|rate| found.get(rate).is_some())
    };
    for (option, needs) in REQUIREMENTS {
        if found.is_true(option) && !set(needs) {
            return Some(format!("{option} without {needs}"));
        }
    }
    for (one, other) in
        [("mbps_rd", "mbps"), ("mbps_wr", "mbps"), ("iops_rd", "iops"), ("iops_wr", "iops")]
    {
        if set(one) && set(other) {
            return Some(format!("both {one} and {other}"));
        }
    }
    if found.get("media") != Some(b"cdrom") {
        return None;
    }
    if bus == Bus::Virtio {
        return Some("media=cdrom on virtio".to_owned());
    }
    let option = ["snapshot", "format"].into_iter().find(|key| found.is_true(key))?;
    Some(format!("media=cdrom with {option}"))
}

const REQUIREMENTS: [(&str, &str); 9] = [
    ("mbps_max", "mbps"),
    ("mbps_rd_max", "mbps_rd"),
    ("mbps_wr_max", "mbps_wr"),
    ("bps_max_length", "mbps_max"),
    ("bps_rd_max_length", "mbps_rd_max"),
    ("bps_wr_max_length", "mbps_wr_max"),
    ("iops_max_length", "iops_max"),
    ("iops_rd_max_length", "iops_rd_max"),
    ("iops_wr_max_length", "iops_wr_max"),
];

fn schema(bus: Bus) -> &'static Schema {
    match bus {
        Bus::Ide => &drive_schema::IDE,
        Bus::Scsi => &drive_schema::SCSI,
        Bus::Virtio => &drive_schema::VIRTIO,
        Bus::Sata => &drive_schema::SATA,
        Bus::Efidisk => &drive_schema::EFIDISK,
        Bus::Tpmstate | Bus::Vmstate => &drive_schema::TPMSTATE,
        Bus::Rootfs => &drive_schema::ROOTFS,
        Bus::Mountpoint => &drive_schema::MOUNTPOINT,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn why(bus: Bus, text: &str) -> Option<String> {
        let drive = read_drive(bus, text.as_bytes());
        drive.rejected.or(drive.unusable).map(|dropped| dropped.why)
    }

    fn taken(bus: Bus, options: &str) -> bool {
        why(bus, &format!("ceph:vm-1-disk-0,{options}")).is_none()
    }

    #[test]
    fn options_depend_on_the_bus() {
        let buses = [Bus::Ide, Bus::Scsi, Bus::Virtio, Bus::Sata, Bus::Efidisk, Bus::Tpmstate];
        let table: [(&str, [bool; 6]); 12] = [
            ("ssd=1", [true, true, false, true, false, false]),
            ("iothread=1", [false, true, true, false, false, false]),
            ("ro=1", [false, true, true, false, false, false]),
            ("model=x", [true, false, false, false, false, false]),
            ("wwn=0x0123456789abcdef", [true, true, false, true, false, false]),
            ("queues=2", [false, true, false, false, false, false]),
            ("cache=none", [true, true, true, true, false, false]),
            ("backup=0", [true, true, true, true, false, false]),
            ("discard=on", [true, true, true, true, false, false]),
            ("format=qcow", [true, true, true, true, true, false]),
            ("efitype=4m", [false, false, false, false, true, false]),
            ("version=v2.0", [false, false, false, false, false, true]),
        ];
        for (option, expected) in table {
            assert_eq!(buses.map(|bus| taken(bus, option)), expected, "{option}");
        }
    }

    #[test]
    fn values() {
        for (option, good, bad) in [
            ("aio", "native", "x"),
            ("cache", "none", "bogus"),
            ("discard", "on", "off"),
            ("format", "qcow2", "raw2"),
            ("iops", "5", "x"),
            ("iothread", "ON", "2"),
            ("mbps", "1.5", "x"),
            ("media", "disk", "tape"),
            ("product", "My disk", "more than 16 bytes"),
            ("queues", "2", "1"),
            ("scsiblock", "no", "x"),
            ("serial", "disk%2033", "a b"),
            ("size", "8GiB", "32g"),
            ("vendor", "ATA", "ninechars"),
            ("wwn", "0x0123456789abcdef", "0x1"),
        ] {
            assert!(taken(Bus::Scsi, &format!("{option}={good}")), "{option}={good}");
            assert!(!taken(Bus::Scsi, &format!("{option}={bad}")), "{option}={bad}");
        }
        assert!(taken(Bus::Scsi, "iops=3,iops_max=9,iops_max_length=5"));
        assert!(!taken(Bus::Scsi, "iops=3,iops_max=9,iops_max_length=0"));
    }

    #[test]
    fn conflicts_lose_the_volume_but_not_the_line() {
        let bad = "iops=5,iops_rd=5 mbps=5,mbps_rd=5 mbps_max=5 bps=5,mbps=5 bps=1,bps_rd=1 \
            iops_max_length=3 media=cdrom,format=raw media=cdrom,snapshot=1";
        for bad in bad.split(' ') {
            let text = format!("ceph:vm-1-disk-0,{bad}");
            let drive = read_drive(Bus::Scsi, text.as_bytes());
            assert!(drive.rejected.is_none() && drive.unusable.is_some(), "{bad}");
        }
        for good in ["media=cdrom,snapshot=0", "bps=0,mbps_max=5", "mbps_max=0", "mbps=0,mbps_rd=5"]
        {
            assert!(taken(Bus::Scsi, good), "{good}");
        }
        assert!(!taken(Bus::Virtio, "media=cdrom"));
    }

    #[test]
    fn only_a_line_that_is_well_formed_may_be_a_newer_releases() {
        for (bus, options, expected) in [
            (Bus::Scsi, "aio=newmode", (false, true)),
            (Bus::Scsi, "aio=newmode,new=1", (false, true)),
            (Bus::Tpmstate, "version=v3.0", (false, true)),
            (Bus::Rootfs, "mountoptions=noatime;new", (false, true)),
            (Bus::Scsi, "new=1", (true, false)),
            (Bus::Scsi, "aio=native # fast", (false, false)),
            (Bus::Scsi, "aio=newmode,size=8g", (false, false)),
            (Bus::Scsi, "aio=newmode,mbps_max=5", (false, false)),
            (Bus::Scsi, "new=1,mbps_max=5", (false, false)),
            (Bus::Rootfs, "mountoptions=noatime;", (false, false)),
        ] {
            let text = format!("ceph:vm-1-disk-0,{options}");
            let dropped = read_drive(bus, text.as_bytes()).rejected.unwrap();
            assert_eq!((dropped.unknown_option, dropped.unknown_choice), expected, "{options}");
        }
    }

    #[test]
    fn vmstate_is_a_plain_volume() {
        let volume = b"ceph:vm-1-state-x,size=1G";
        assert_eq!(read_drive(Bus::Vmstate, volume).file, volume);
        assert!(why(Bus::Vmstate, "none").is_some());
        assert!(why(Bus::Vmstate, "ceph:vm-1\r-state").is_some());
    }

    #[test]
    fn files_that_are_no_volumes() {
        for good in ["none", "cdrom", "/dev/sda", "file=/x", "volume=ceph:x"] {
            assert_eq!(why(Bus::Ide, good), None, "{good}");
        }
        for bad in ["debian.iso", "c:x", "", "media=cdrom", "a\rb"] {
            assert!(why(Bus::Ide, bad).is_some(), "{bad}");
        }
    }

    #[test]
    fn mount_points() {
        assert!(taken(Bus::Mountpoint, "mp=/a,backup=1,mountoptions=discard;noatime"));
        assert_eq!(why(Bus::Mountpoint, "ceph:vm-1-disk-0").as_deref(), Some("no mp"));
        for bad in "mp=/a backup=1 file=x mountoptions=exec idmap=x acl=2 size=1g".split(' ') {
            assert!(!taken(Bus::Rootfs, bad), "{bad}");
        }
        let good = "acl=1 quota=no idmap=passthrough idmap=u:0:1:2;g:0:1:2 shared=1 ro=1";
        for good in good.split(' ') {
            assert!(taken(Bus::Rootfs, good), "{good}");
        }
    }
}
