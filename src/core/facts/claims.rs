//! What a guest takes for itself on its node, and may have to give up to another guest or the host.

use serde::{Deserialize, Serialize};

/// What a guest's config claims.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Claims {
    pub disks: Vec<WrittenDisk>,
    /// The volume ID of its own hookscript, whether or not our hook calls it.
    pub script: Option<String>,
    /// Only those that no two VMs can have at once.
    pub pci_devices: Vec<PciDevice>,
}

impl Claims {
    /// Returns the paths of the disks that are devices of this node.
    pub fn devices(&self) -> Vec<&str> {
        let names = self.disks.iter().map(|disk| disk.name.as_str());
        names.filter(|name| name.starts_with("/dev/")).collect()
    }
}

/// A disk that a guest writes to, on any storage or passed through.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WrittenDisk {
    /// The config key: `scsi1`, `mp0`.
    pub key: String,
    /// Its volume ID without a linked clone's base, or its path.
    pub volume: String,
    /// The same with the links under /dev resolved.
    pub name: String,
    pub is_on_ceph: bool,
    /// Whether the setting `shared_disks` lists it.
    pub is_listed_as_shared: bool,
}

/// A device of this node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PciDevice {
    /// Such as `0000:01:00`.
    slot: String,
    /// `None` stands for all functions.
    function: Option<String>,
}

impl PciDevice {
    /// Parses an address such as `01:00` or `0000:01:00.1`.
    pub fn at(address: &str) -> Self {
        let (slot, function) = match address.split_once('.') {
            Some((slot, function)) => (slot, Some(function.to_owned())),
            None => (address, None),
        };
        let has_domain = slot.matches(':').count() > 1;
        let slot = if has_domain { slot.to_owned() } else { format!("0000:{slot}") };
        Self { slot, function }
    }

    pub fn overlaps(&self, other: &Self) -> bool {
        let is_whole = self.function.is_none() || other.function.is_none();
        self.slot == other.slot && (is_whole || self.function == other.function)
    }
}

/// A file system or swap space on a guest's device, on a partition of it, or on a device that is
/// stacked on either.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeviceMount {
    /// The name in sysfs of the device that is mounted: `sdb1`, `dm-3`.
    pub device: String,
    /// `None` for swap space.
    pub directory: Option<String>,
    /// The container that it is mounted for, if any.
    pub guest: Option<u32>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slot_without_a_function_is_the_same_device_as_each_of_its_functions() {
        let overlap = |one: &str, other: &str| {
            let (one, other) = (PciDevice::at(one), PciDevice::at(other));
            assert_eq!(one.overlaps(&other), other.overlaps(&one));
            one.overlaps(&other)
        };
        assert!(overlap("01:00", "0000:01:00.1") && overlap("01:00.1", "0000:01:00.1"));
        assert!(!overlap("01:00.0", "01:00.1") && !overlap("01:00", "0001:01:00"));
    }

    #[test]
    fn only_disks_under_dev_are_devices_of_the_node() {
        let disk = |name: &str| WrittenDisk { name: name.to_owned(), ..WrittenDisk::default() };
        let names = ["local-lvm:vm-100-disk-0", "/dev/sdb", "/srv/dev/disk.raw", "/dev/dm-3"];
        let claims = Claims { disks: names.map(disk).to_vec(), ..Claims::default() };
        assert_eq!(claims.devices(), ["/dev/sdb", "/dev/dm-3"]);
    }
}
