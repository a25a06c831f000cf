//! What holds an rbd device open: stacked devices, mounts, swap and processes.

use serde::{Deserialize, Serialize};
use std::fmt;

/// A program that stacks block devices on others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum DeviceMaker {
    /// multipathd, which claims every disk that is not on its blacklist.
    Multipath,
    /// `cryptsetup open`.
    Luks,
    /// LVM, which activates the volume groups of all disks that its `global_filter` lets through.
    Lvm,
}

/// One user of a mapped disk. `device` is what it uses: the disk itself (`rbd0`), a partition of it
/// (`rbd0p1`), or a device that was built on either (`dm-3`).
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Holder {
    /// A block device built on the disk: LVM, multipath, dm-crypt, MD, a loop device.
    Block {
        /// Its name in `/sys/block`.
        device: String,
        /// Device-mapper's own name for it, as in `/dev/mapper`.
        name: Option<String>,
        /// What made it, where that is known.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        maker: Option<DeviceMaker>,
    },
    /// A mounted file system.
    Mount {
        /// The device that is mounted: `rbd0p1`, `dm-3`.
        device: String,
        /// The directory it is mounted at.
        at: String,
        /// A process that sees it there, where this process does not: the mount is in another mount
        /// namespace.
        seen_by: Option<Process>,
    },
    /// Swap space on it is in use.
    Swap {
        /// What is swapped to.
        device: String,
    },
    /// A process that has it open.
    Process {
        /// What it has open.
        device: String,
        /// The process that has it open.
        process: Process,
    },
    /// The kernel itself: an imported ZFS pool, an export.
    Kernel {
        /// What it uses.
        device: String,
    },
}

/// A process of this node.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Process {
    /// The process id.
    pub pid: u32,
    /// Its name, as `ps` shows it (`kvm`).
    pub command: String,
    /// The guest that it runs or belongs to.
    pub guest: Option<u32>,
}

impl fmt::Display for Process {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { pid, command, guest } = self;
        match guest {
            Some(vmid) => write!(f, "process {pid} ({command}, guest {vmid})"),
            None => write!(f, "process {pid} ({command})"),
        }
    }
}

impl fmt::Display for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Block { device, name: Some(name), .. } => {
                write!(f, "device-mapper {device} ({name})")
            }
            Self::Block { device, name: None, .. } => write!(f, "block device {device}"),
            Self::Mount { device, at, seen_by } => {
                write!(f, "mounted at {at}{}", unless_disk(" from", device))?;
                seen_by.as_ref().map_or(Ok(()), |process| write!(f, " for {process}"))
            }
            Self::Swap { device } => write!(f, "swap space{}", unless_disk(" on", device)),
            Self::Process { device, process } => {
                write!(f, "{process}{}", unless_disk(" on", device))
            }
            Self::Kernel { device } => write!(
                f,
                "used inside the kernel{} (ZFS pool, iSCSI export or the like)",
                unless_disk(" on", device)
            ),
        }
    }
}

impl DeviceMaker {
    /// Identifies the program by its prefix in device-mapper's `uuid`.
    pub fn of(uuid: &str) -> Option<Self> {
        match uuid {
            _ if uuid.starts_with("mpath-") => Some(Self::Multipath),
            _ if uuid.starts_with("CRYPT-LUKS") => Some(Self::Luks),
            _ if uuid.starts_with("LVM-") => Some(Self::Lvm),
            _ => None,
        }
    }
}

impl Holder {
    /// The guest whose process has the device open, or sees it mounted.
    pub fn guest(&self) -> Option<u32> {
        match self {
            Self::Process { process, .. } | Self::Mount { seen_by: Some(process), .. } => {
                process.guest
            }
            _ => None,
        }
    }

    /// Whether the holder is probably short-lived: a process that belongs to no guest (`blkid`,
    /// `lsblk`, `pvscan`, `qemu-img`). Mounts, swap, stacked devices and guests' processes persist.
    pub fn may_pass(&self) -> bool {
        matches!(self, Self::Process { process: Process { guest: None, .. }, .. })
    }

    /// Whether this is a device stacked on the disk, which may itself be unused.
    pub fn is_built_on_it(&self) -> bool {
        matches!(self, Self::Block { .. })
    }

    /// Returns the sysfs name of the device in use, or of the stacked device itself.
    pub fn device(&self) -> &str {
        match self {
            Self::Block { device, .. }
            | Self::Mount { device, .. }
            | Self::Swap { device }
            | Self::Kernel { device }
            | Self::Process { device, .. } => device,
        }
    }
}

/// Names the device after `word`, or returns an empty string for the whole disk.
fn unless_disk(word: &str, device: &str) -> String {
    if device_number_of(device).is_some() { String::new() } else { format!("{word} {device}") }
}

/// `N` of `rbdN`; `None` for any other device, and for a partition.
pub fn device_number_of(device: &str) -> Option<u32> {
    device.strip_prefix("rbd")?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_holder_survives_json() {
        let holder = Holder::Swap { device: "rbd0".to_owned() };
        let text = serde_json::to_string(&holder).unwrap();
        assert_eq!(text, r#"{"swap":{"device":"rbd0"}}"#);
        assert_eq!(serde_json::from_str::<Holder>(&text).unwrap(), holder);
    }
}
