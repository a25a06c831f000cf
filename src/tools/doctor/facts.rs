//! The facts about this node that `doctor` reports on.

use crate::base::reading::Reading;
use crate::diagnose::live::write_caches::CachedDisk;
use crate::facts::ceph::caps::Caps;
use crate::facts::ceph::cluster::ClusterFacts;
use crate::facts::ceph::image::ImageReading;
use crate::facts::ceph::mon_reachability::MonReachability;
use crate::facts::ceph::qemu_keyring::{NoKeyForQemu, SecondKey};
use crate::facts::krbd::KernelFacts;
use crate::facts::pve::config_types::Note;
use crate::facts::pve::connection::Connection;
use crate::facts::pve::guest::{Guest, RbdDriver};
use crate::facts::pve::keyring::KeyringFacts;
use crate::facts::pve::snippet::SnippetFacts;
use crate::facts::pve::storage::RbdStorage;
use crate::facts::survey::Survey;
use crate::legacy::own_script_files::LegacyOwnScript;
use crate::rbd::findings::Severity;
use crate::read::ceph::pool_images::Unlisted;
use crate::read::pve::our_snippet::OtherNode;
use std::collections::BTreeMap;
use std::net::IpAddr;

/// The required programs: name, consequence and severity if it is missing, and package.
pub const PROGRAMS: [(&str, &str, Option<Severity>, &str); 3] = [
    ("rbd", "nothing can be mapped or changed", Some(Severity::Blocker), "ceph-common"),
    (
        "ceph",
        "the commands that the tool prints cannot be run here",
        Some(Severity::Warning),
        "ceph-common",
    ),
    ("setpriv", "commands outlive the tool if it is killed", Some(Severity::Warning), "util-linux"),
];

/// The result of a check, with the error as text.
pub type CheckResult = Result<(), String>;

#[derive(Debug, Clone)]
pub struct DoctorFacts {
    pub node: String,
    pub is_pve: bool,
    /// Its cluster file system is mounted.
    pub has_pmxcfs: bool,
    /// Why pmxcfs does not start, if known. Only checked if it is not mounted.
    pub why_no_pmxcfs: Option<String>,
    /// This user may read all that the tool needs.
    pub may_read: bool,
    /// Where programs are; `None` where there is none.
    pub programs: BTreeMap<&'static str, Option<String>>,
    /// librados and librbd can be loaded.
    pub libraries: CheckResult,
    /// The release of Ceph that they are of; `None` if they do not say.
    pub release: Option<String>,
    /// What the kernel can do and has mapped.
    pub kernel: KernelFacts,
    /// The rbd module could be loaded; `None` where it is loaded, or where that cannot be asked.
    pub loadable: Option<CheckResult>,
    /// The files that are missing for PVE's links to mapped images.
    pub udev_missing: Vec<&'static str>,
    pub kernel_log: CheckResult,
    /// Whether the clock is synchronized with a time server; `None` if unknown.
    pub clock: Option<bool>,
    pub journal: CheckResult,
    /// Entries in storage.cfg and the HA config that Proxmox VE ignores or misreads.
    pub dropped: Vec<Note>,
    pub storages: Reading<Vec<StorageCheck>>,
    /// The guests of this node. An unreadable one is given as its VMID and the error.
    pub guests: Reading<Vec<Result<Guest, (u32, String)>>>,
    /// The surveys of those guests with a disk that is opened without the hook, as far as their
    /// clusters answer.
    pub without_hook: Reading<Vec<Survey>>,
    /// The running, attached guests whose images lack the record of their Ceph client, as far as
    /// their clusters answer.
    pub unrecorded: Reading<Vec<u32>>,
    /// The state of our snippet under each name that this node's guests reference. Never empty.
    pub snippets: Vec<SnippetState>,
    /// The attached guests' own scripts that cannot be run, each with its guest's VMID.
    pub own_scripts: Vec<(u32, SnippetFacts)>,
    /// The guests' own scripts in the first release's legacy records, by VMID.
    pub noted: Result<Vec<NotedFacts>, String>,
    /// Why the snippet does not find the program on this node, and what helps.
    pub not_found: Option<String>,
    /// Attached guests whose snippet calls no other hookscript, and the hookscripts that their
    /// snapshots name.
    pub in_snapshots: Vec<(u32, Vec<String>)>,
    /// Whether the other nodes have the program and the snippets that this node's guests reference.
    pub elsewhere: Vec<OtherNode>,
    pub pausing: Vec<PausingFacts>,
    /// The disks that would forbid resuming a VM that pauses on I/O errors.
    pub cached: Vec<CachedDisk>,
    pub qemu: QemuState,
    /// The unit that repairs before guests start at boot is enabled.
    pub boot_unit: bool,
    /// The unit that reports what happens to running guests' disks is enabled.
    pub watch_unit: bool,
    /// The unit for deferred starts is enabled.
    pub late_start_unit: bool,
}

/// An RBD storage and the results of testing it.
#[derive(Debug, Clone)]
pub struct StorageCheck {
    pub section: RbdStorage,
    /// How PVE reaches it; `None` if that is not known.
    pub connection: Option<Connection>,
    /// The cluster, and the result of looking up a nonexistent image.
    pub cluster: Reading<(ClusterFacts, ImageReading)>,
    pub caps: Reading<Caps>,
    /// What is known of its keyring; `None` without one.
    pub keyring: Option<KeyringFacts>,
    /// Set if QEMU cannot find the user's key. Only checked if QEMU opens a disk of a local guest
    /// and is given no keyring.
    pub qemu_keyring: Option<NoKeyForQemu>,
    /// A copy of the user's key that QEMU reads in place of the storage's keyring.
    pub second_key: Option<SecondKey>,
    /// The network path to the monitors. Only checked if they could not be queried.
    pub reachability: Option<MonReachability>,
    /// The hosts of OSDs, or else of monitors, that do not receive packets of the given size.
    pub lost: Vec<(IpAddr, u32)>,
    /// Why Proxmox VE cannot list the storage's images.
    pub unlisted: Option<Unlisted>,
}

/// The snippet on this node under one name.
#[derive(Debug, Clone)]
pub struct SnippetState {
    /// The snippet's volume id: `local:snippets/rbd-preflight`.
    pub volid: String,
    pub path: String,
    pub there: Snippet,
    /// What Proxmox VE says if it refuses the snippet because its storage is off.
    pub storage_off: Option<SnippetFacts>,
}

/// A guest's own script in a legacy record of the first release.
#[derive(Debug, Clone)]
pub struct NotedFacts {
    pub vmid: u32,
    /// The hookscript and whose it is, or why that is not known; `None`: the file names our own
    /// snippet.
    pub noted: Result<Option<LegacyOwnScript>, String>,
    /// The node that has a guest of that number; `None` where there is no such guest.
    pub node: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Snippet {
    /// It exists and is executable.
    Runs,
    /// It is executable, but belongs to another version.
    Other,
    /// It is executable, but matches no released snippet.
    Foreign,
    NotExecutable,
    Missing,
}

impl DoctorFacts {
    /// The guests that could be read.
    pub fn guests(&self) -> impl Iterator<Item = &Guest> {
        self.guests.known().into_iter().flatten().filter_map(|guest| guest.as_ref().ok())
    }

    /// The kernel opens images on this node.
    pub fn uses_kernel(&self) -> bool {
        let storages = self.storages.known().into_iter().flatten();
        let mut disks = self.guests().flat_map(|guest| &guest.disks);
        storages.into_iter().any(|storage| storage.section.krbd)
            || disks.any(|disk| disk.access == RbdDriver::Krbd)
    }
}

/// A VM with RBD disks that can pause it on an I/O error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PausingFacts {
    pub vmid: u32,
    /// Some disks are configured to pause the VM.
    pub set: bool,
    /// Some disks are not configured to pause the VM.
    pub missing: bool,
    /// Some disks have the setting, but it takes effect only when QEMU is restarted.
    pub waiting: bool,
}

/// The QEMUs of this node.
#[derive(Debug, Clone)]
pub struct QemuState {
    /// The release that is installed, with which guests are started now.
    pub installed: Reading<String>,
    /// The version of each running VM with a disk of librbd and an iothread.
    pub running: Vec<(u32, Reading<String>)>,
}
