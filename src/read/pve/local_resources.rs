//! The local resources that a guest needs on its node besides RBD disks: CPUs, bridges, devices and
//! files. [`needs`] and [`lacks`] are pure; [`NodeEquipment::look`] reads what a node has.
//!
//! From `PVE::QemuServer` (`config_to_command`: processors, KVM, machine version), `PVE::Network`
//! (`tap_plug`: bridges), `PVE::QemuServer::PCI` and `USB`, `PVE::Mapping::*` (devices),
//! `PVE::Storage` (volumes).

use crate::base::bytes::shown_size;
use crate::base::reading::{Failure, Reading};
use crate::facts::pve::config_types::Kind;
use crate::facts::pve::guest::Guest;
use crate::facts::pve::perl::{boolean, lossy};
use crate::facts::pve::start_requirements::{MissingResource, MissingResourceKind};
use crate::facts::pve::volume::{is_cloudinit, own_file, split_volid};
use crate::rbd::findings::Severity;
use crate::read::pve::config::{self, GuestSection};
use crate::read::pve::guest::{drives, machine};
use crate::read::pve::qemu::pinned;
use crate::read::pve::sections::{Section, mappings, sections};
use crate::read::pve::start_config::start_config;
use crate::read::pve::storage::StorageConfig;
use crate::read::pve::vm_setting::rejection;
use crate::settings::trigger::WhichStart;
use crate::sys::memory::with_swap;
use crate::sys::root::{Root, names};
use std::collections::{BTreeMap, BTreeSet};
use std::env::consts::ARCH;
use std::path::Path;

/// The type of storage whose volumes Proxmox VE replicates.
const REPLICATED: &str = "zfspool";

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Need {
    /// The config's key: `net0`, `hostpci1`, `cores`.
    pub key: String,
    pub what: LocalResource,
    /// Why Proxmox VE may ignore the line, if it is not known whether it does.
    pub doubt: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LocalResource {
    /// A minimum number of CPUs. Proxmox VE does not start a VM with more than the node has.
    Processors(u64),
    /// Hardware virtualization.
    Kvm,
    /// Memory, in bytes.
    Memory(u64),
    /// A machine version in the QEMU for an architecture.
    Machine { arch: String, name: String, version: (u32, u32) },
    /// A bridge, or a VNet of the software-defined network.
    Bridge(String),
    /// PCI devices by their addresses on one node.
    Pci(Vec<String>),
    /// A USB device by its port or its `VENDOR:DEVICE` ID.
    Usb(String),
    /// A device or directory by the name of its mapping, which has an entry for each node.
    Mapped(MappedResource, String),
    /// A file or directory.
    File {
        /// Its path, as Proxmox VE names it.
        path: String,
        /// Its volume ID, or `None` if the config gives a path.
        volid: Option<String>,
        /// It holds the guest's own data and is on a non-shared storage.
        own: bool,
    },
    /// A volume on a non-shared storage that is not a directory.
    Local { volid: String, storage: String, storage_type: String },
    /// Nothing, because Proxmox VE ignores the line, with its number and the reason.
    Dropped(String),
}

/// The type of a cluster-wide resource mapping.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum MappedResource {
    Pci,
    Usb,
    /// A directory, for virtiofs.
    Directory,
}

impl MappedResource {
    const ALL: [Self; 3] = [Self::Pci, Self::Usb, Self::Directory];

    fn file(self) -> String {
        format!("/etc/pve/mapping/{}.cfg", self.word().to_lowercase())
    }

    fn word(self) -> &'static str {
        match self {
            Self::Pci => "PCI",
            Self::Usb => "USB",
            Self::Directory => "directory",
        }
    }
}

/// Returns the resources that a guest's config requires.
pub fn needs(kind: Kind, config: &[u8], storages: &StorageConfig) -> Vec<Need> {
    let mut main = start_config(kind, &config::parse_config(kind, "", config), WhichStart::Next);
    let mut needs = remove_dropped(kind, &mut main);
    let mut add = |key: &str, what: LocalResource| {
        let rejected = main.last(key).and_then(|entry| rejection(kind, key, &entry.value));
        needs.push(Need { key: key.to_owned(), what, doubt: rejected.map(|it| it.why) });
    };
    if kind == Kind::Qemu {
        of_qemu(&main).for_each(|(key, what)| add(key, what));
    }
    for entry in main.last_of_each() {
        if let Some(what) = device(kind, &entry.key, &lossy(&entry.value)) {
            add(&entry.key, what);
        }
    }
    for (key, file) in drives(kind, &main) {
        if let Some(what) = drive(&file, storages) {
            add(&key, what);
        }
    }
    needs
}

/// Removes and returns the lines that Proxmox VE ignores for a wrong value. An earlier line with
/// the same key then counts.
fn remove_dropped(kind: Kind, main: &mut GuestSection) -> Vec<Need> {
    let mut dropped = Vec::new();
    main.entries.retain(|entry| {
        let rejected = rejection(kind, &entry.key, &entry.value);
        let Some(rejected) = rejected.filter(|it| !it.unknown_option) else { return true };
        let doubt = if rejected.unknown_choice { "; a newer Proxmox VE may accept it" } else { "" };
        dropped.push((entry.key.clone(), entry.line, rejected.why + doubt));
        false
    });
    let rest = dropped.len().saturating_sub(config::LINES_NAMED);
    if rest > 1 {
        dropped.truncate(config::LINES_NAMED + 1);
        dropped[config::LINES_NAMED].2 = config::remaining_lines(rest);
    }
    let need = |(key, line, why)| {
        let what = LocalResource::Dropped(format!("line {line}: {why}"));
        Need { key, what, doubt: None }
    };
    dropped.into_iter().map(need).collect()
}

/// What QEMU itself needs for a VM. A container's cores and memory are only limits.
fn of_qemu(main: &GuestSection) -> impl Iterator<Item = (&'static str, LocalResource)> + use<> {
    let setting = |key| main.setting(Kind::Qemu, key);
    let arch = setting("arch").map_or_else(|| ARCH.to_owned(), lossy);
    let uses_kvm = setting("kvm").and_then(boolean).unwrap_or(arch == ARCH);
    let machine = setting("machine").and_then(machine).and_then(|name| {
        let version = pinned(&name)?;
        Some(LocalResource::Machine { arch, name, version })
    });
    let needs = [
        ("cores", processors(main).map(LocalResource::Processors)),
        ("kvm", uses_kvm.then_some(LocalResource::Kvm)),
        ("memory", named_memory(Kind::Qemu, main).map(LocalResource::Memory)),
        ("machine", machine),
    ];
    needs.into_iter().filter_map(|(key, what)| Some((key, what?)))
}

/// Returns the resource that a network, device or shared directory line requires.
fn device(kind: Kind, key: &str, value: &str) -> Option<LocalResource> {
    let host = || option(value, "host").or_else(|| first(value)).map(str::to_ascii_lowercase);
    let mapped =
        |mapping, key| Some(LocalResource::Mapped(mapping, option(value, key)?.to_owned()));
    match (kind, key.trim_end_matches(|c: char| c.is_ascii_digit())) {
        (_, "net") => Some(LocalResource::Bridge(option(value, "bridge")?.to_owned())),
        (Kind::Qemu, "hostpci") => mapped(MappedResource::Pci, "mapping")
            .or_else(|| Some(LocalResource::Pci(host()?.split(';').map(str::to_owned).collect()))),
        (Kind::Qemu, "usb") => mapped(MappedResource::Usb, "mapping")
            .or_else(|| host().filter(|host| host != "spice").map(LocalResource::Usb)),
        (Kind::Qemu, "virtiofs") => mapped(MappedResource::Directory, "dirid").or_else(|| {
            Some(LocalResource::Mapped(MappedResource::Directory, first(value)?.to_owned()))
        }),
        _ => None,
    }
}

/// Returns `sockets` times `cores`, or `None` if neither is set.
fn processors(main: &GuestSection) -> Option<u64> {
    let number =
        |key: &str| lossy(&main.last(key)?.value).parse::<u64>().ok().filter(|number| *number > 0);
    let sockets = number("sockets").or_else(|| number("smp"));
    let cores = number("cores");
    sockets.or(cores)?;
    Some(sockets.unwrap_or(1).saturating_mul(cores.unwrap_or(1)))
}

/// Returns a guest's memory in bytes. The default is 512 MiB.
pub fn memory(kind: Kind, config: &[u8]) -> u64 {
    let main = start_config(kind, &config::parse_config(kind, "", config), WhichStart::Next);
    named_memory(kind, &main).unwrap_or(512 << 20)
}

fn named_memory(kind: Kind, main: &GuestSection) -> Option<u64> {
    let value = lossy(main.setting(kind, "memory")?);
    let mebibytes: u64 = option(&value, "current").or_else(|| first(&value))?.parse().ok()?;
    mebibytes.checked_mul(1 << 20)
}

/// `key=value` of a property string.
fn option<'v>(value: &'v str, key: &str) -> Option<&'v str> {
    value.split(',').find_map(|part| part.trim().strip_prefix(key)?.strip_prefix('='))
}

/// The part of a property string that has no key.
fn first(value: &str) -> Option<&str> {
    value.split(',').map(str::trim).find(|part| !part.is_empty() && !part.contains('='))
}

/// Returns the resource that a drive requires, unless every node can access its storage equally.
fn drive(file: &str, storages: &StorageConfig) -> Option<LocalResource> {
    if file.starts_with('/') {
        return Some(LocalResource::File { path: file.to_owned(), volid: None, own: false });
    }
    let (storage, name) = split_volid(file.as_bytes())?;
    let other = storages.others.get(storage)?;
    let name = std::str::from_utf8(name).ok()?;
    let volid = file.to_owned();
    // Missing disks on such storages are a finding of their own.
    if other.may_be_away() {
        return None;
    }
    let Some(path) = &other.path else {
        let storage = storage.to_owned();
        let storage_type = other.storage_type.clone();
        return (!other.shared).then_some(LocalResource::Local { volid, storage, storage_type });
    };
    if name.split('/').any(|part| part == "..") {
        return None;
    }
    // Missing ISO images are a finding of their own.
    if matches!(name.split_once('/')?.0, "iso" | "vztmpl") {
        return None;
    }
    // Proxmox VE creates it at the start.
    if is_cloudinit(file.as_bytes()) {
        return None;
    }
    let mut path = format!("{path}/images/{}", own_file(name));
    if let Some(subvolume) = path.strip_suffix(".raw")
        && other.storage_type == "btrfs"
    {
        path = format!("{subvolume}/disk.raw");
    }
    Some(LocalResource::File { path, volid: Some(volid), own: !other.shared })
}

#[derive(Debug, Clone)]
pub struct NodeEquipment {
    pub node: String,
    /// How many processors it has (`/proc/cpuinfo`).
    pub processors: Reading<u64>,
    /// Whether it has /dev/kvm; `None` if that is not known, or Proxmox VE's QEMU is not installed.
    pub has_kvm: Option<bool>,
    /// Its memory and swap together, in bytes.
    pub memory: Option<u64>,
    /// The machine versions that its QEMU has, by architecture; only where their list was read.
    pub machines: BTreeMap<String, BTreeSet<(u32, u32)>>,
    /// Its network devices, with the bridges (`/sys/class/net`).
    pub networks: Reading<BTreeSet<String>>,
    /// Its PCI devices: `VENDOR:DEVICE` by address, `0000:01:00.0`.
    pub pci: Reading<BTreeMap<String, String>>,
    /// Its USB devices: `VENDOR:DEVICE` by port, `1-2.1`.
    pub usb: Reading<BTreeMap<String, String>>,
    /// This node's resource mapping entries, by type and mapping name.
    pub mapped: BTreeMap<MappedResource, Reading<BTreeMap<String, Vec<MappingEntry>>>>,
    /// The guests that are replicated to it.
    pub replicas: Reading<BTreeSet<u32>>,
}

/// A mapping's entry for one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MappingEntry {
    /// The path of the device or directory. Empty if only `id` identifies it.
    pub path: String,
    /// `VENDOR:DEVICE` in lowercase.
    pub id: Option<String>,
}

impl NodeEquipment {
    /// Reads a node's resources. If a test root lacks `/proc/cpuinfo` or `/sys/class/net`, the
    /// running kernel's is used.
    pub fn look(root: &Root, node: &str) -> Self {
        let at = |path: &str| {
            let own = root.path(path);
            if own.exists() { own } else { Path::new(path).to_owned() }
        };
        let devices = |path: &str, vendor: &str, device: &str| {
            let hex = |name: &str, file: &str| {
                let text =
                    std::fs::read_to_string(root.path(format!("{path}/{name}/{file}"))).ok()?;
                Some(text.trim().trim_start_matches("0x").to_lowercase())
            };
            let id = |name: String| {
                let id = format!("{}:{}", hex(&name, vendor)?, hex(&name, device)?);
                Some((name, id))
            };
            let names = root.names(path);
            names.map(|names| names.into_iter().filter_map(id).collect()).into()
        };
        let cpuinfo = at("/proc/cpuinfo");
        let net = at("/sys/class/net");
        let processors = |text: String| {
            let keys = text.lines().filter_map(|line| Some(line.split_once(':')?.0.trim_end()));
            keys.filter(|key| *key == "processor").count() as u64
        };
        let text = |file: &str| root.read_text(file).map(Option::unwrap_or_default);
        let mapped = |mapping: MappedResource| {
            (mapping, text(&mapping.file()).map(|text| entries(&text, node)).into())
        };
        let versions = |arch: &str| Some((arch.to_owned(), machine_versions(root, arch)?));
        let machines: BTreeMap<_, _> =
            ["x86_64", "aarch64"].into_iter().filter_map(versions).collect();
        Self {
            node: node.to_owned(),
            has_kvm: root.exists("/dev/kvm").ok().filter(|_| !machines.is_empty()),
            memory: with_swap(root),
            machines,
            processors: std::fs::read_to_string(&cpuinfo)
                .map(processors)
                .map_err(|error| Failure::path("read", &cpuinfo, &error))
                .into(),
            networks: names(&net)
                .map(|names| names.into_iter().collect())
                .map_err(|error| Failure::path("list", &net, &error))
                .into(),
            pci: devices("/sys/bus/pci/devices", "vendor", "device"),
            usb: devices("/sys/bus/usb/devices", "idVendor", "idProduct"),
            mapped: MappedResource::ALL.into_iter().map(mapped).collect(),
            replicas: replicas(root, node).into(),
        }
    }
}

/// The machine versions in the list that pve-qemu-kvm installs:
/// `[{"id":"pc-q35-10.1","type":"q35","version":"10.1"},…]`.
fn machine_versions(root: &Root, arch: &str) -> Option<BTreeSet<(u32, u32)>> {
    let list = root.read(format!("/usr/share/kvm/machine-versions-{arch}.json")).ok()??;
    let list: Vec<serde_json::Value> = serde_json::from_slice(&list).ok()?;
    let versions = list.iter().filter_map(|machine| pinned(machine["id"].as_str()?));
    Some(versions.collect()).filter(|versions: &BTreeSet<_>| !versions.is_empty())
}

/// Returns a node's entries for each mapping name: `map node=pve1,path=0000:01:00.0,id=10de:1eb8`.
fn entries(text: &str, node: &str) -> BTreeMap<String, Vec<MappingEntry>> {
    let of = |section: Section| {
        let here = section.all("map").filter(|map| option(map, "node") == Some(node));
        let entries = here.map(|map| MappingEntry {
            path: option(map, "path").unwrap_or_default().to_owned(),
            id: option(map, "id").map(|id| id.replace("0x", "").to_lowercase()),
        });
        (section.id.clone(), entries.collect())
    };
    mappings(text).into_iter().map(of).collect()
}

/// Returns the path in a container's line such as `dev0: /dev/sdb`.
pub(super) fn container_device(kind: Kind, key: &str, value: &str) -> Option<String> {
    if kind != Kind::Lxc || key.trim_end_matches(|c: char| c.is_ascii_digit()) != "dev" {
        return None;
    }
    option(value, "path").or_else(|| first(value)).map(str::to_owned)
}

/// Returns the addresses on `node` of the PCI devices in a VM's line that no other VM can have at
/// the same time. Several VMs can have mediated devices of one card, or a mapping with a choice.
pub(super) fn exclusive_pci_addresses(
    root: &Root,
    node: &str,
    key: &str,
    value: &str,
) -> Result<Vec<String>, Failure> {
    if option(value, "mdev").is_some() {
        return Ok(Vec::new());
    }
    match device(Kind::Qemu, key, value) {
        Some(LocalResource::Pci(addresses)) => Ok(addresses),
        Some(LocalResource::Mapped(MappedResource::Pci, name)) => {
            let text = root.read_text(MappedResource::Pci.file())?.unwrap_or_default();
            Ok(match entries(&text, node).get(&name).map(Vec::as_slice) {
                Some([only]) => only.path.split(';').map(str::to_ascii_lowercase).collect(),
                _ => Vec::new(),
            })
        }
        _ => Ok(Vec::new()),
    }
}

/// Returns the keys of the guest's local disks that exist only on its own node and have no replica
/// on `target_node`.
pub fn left_behind(
    root: &Root,
    storages: &StorageConfig,
    guest: &Guest,
    target_node: &str,
) -> Vec<String> {
    let is_replicated =
        replicas(root, target_node).is_ok_and(|guests| guests.contains(&guest.vmid));
    let has_replica = |volid: &str| {
        let storage = split_volid(volid.as_bytes()).and_then(|(id, _)| storages.others.get(id));
        is_replicated && storage.is_some_and(|storage| storage.storage_type == REPLICATED)
    };
    let disks = guest.local_disks.iter().filter(|(_, volid)| !has_replica(volid));
    disks.map(|(key, _)| key.clone()).collect()
}

/// The guests that are replicated to a node.
fn replicas(root: &Root, node: &str) -> Result<BTreeSet<u32>, Failure> {
    let text = root.read_text("/etc/pve/replication.cfg")?.unwrap_or_default();
    Ok(replicated_guests(&text, node))
}

/// The guests that `local: 100-0` jobs replicate to a node (`PVE::ReplicationConfig`).
fn replicated_guests(text: &str, node: &str) -> BTreeSet<u32> {
    let jobs = sections(text).into_iter().filter(|job| {
        job.get("target") == Some(node)
            && job.boolean("disable") != Some(true)
            && job.get("remove_job").is_none()
    });
    jobs.filter_map(|job| job.id.split('-').next()?.parse().ok()).collect()
}

/// Returns the resources that a guest needs and the node `place` lacks. `home` is the guest's own
/// node, and `there` checks whether a file exists.
pub fn lacks(
    needs: &[Need],
    vmid: u32,
    home: &str,
    place: &NodeEquipment,
    there: &dyn Fn(&str) -> Reading<bool>,
) -> Vec<MissingResource> {
    let judge = ResourceChecker { vmid, home, place, there };
    let lack = |need: &Need| {
        let (mut severity, mut text) = judge.find(&need.what).err()?;
        // If Proxmox VE ignores the line, the guest starts without what the line asks for.
        if let (Severity::Blocker, Some(doubt)) = (severity, &need.doubt) {
            severity = Severity::Warning;
            text += &format!("; but Proxmox VE may ignore this line: {doubt}");
        }
        Some(MissingResource {
            kind: judge.kind_of(&need.what),
            ..MissingResource::new(&need.key, severity, text)
        })
    };
    needs.iter().filter_map(lack).collect()
}

struct ResourceChecker<'a> {
    vmid: u32,
    home: &'a str,
    place: &'a NodeEquipment,
    there: &'a dyn Fn(&str) -> Reading<bool>,
}

/// The severity and description of a missing resource.
type Missing = (Severity, String);

fn known<T>(reading: &Reading<T>) -> Result<&T, Missing> {
    reading.get().map_err(|failure| (Severity::Unknown, failure.to_string()))
}

fn ensure(is_fine: bool, severity: Severity, text: String) -> Result<(), Missing> {
    if is_fine { Ok(()) } else { Err((severity, text)) }
}

impl ResourceChecker<'_> {
    fn kind_of(&self, what: &LocalResource) -> MissingResourceKind {
        match what {
            LocalResource::Processors(_) => MissingResourceKind::Processors,
            LocalResource::Kvm => MissingResourceKind::Kvm,
            LocalResource::Memory(_) => MissingResourceKind::Memory,
            LocalResource::Machine { arch, version, .. } => {
                match self.place.machines.get(arch).and_then(BTreeSet::last) > Some(version) {
                    true => MissingResourceKind::OlderQemu,
                    false => MissingResourceKind::NewerQemu,
                }
            }
            LocalResource::Dropped(_) => MissingResourceKind::LineDropped,
            _ => MissingResourceKind::Other,
        }
    }

    fn find(&self, what: &LocalResource) -> Result<(), Missing> {
        let NodeEquipment { node, processors, networks, pci, usb, .. } = self.place;
        let is_home = self.home == node;
        match what {
            LocalResource::Processors(number) => {
                let available = known(processors)?;
                let text = format!(
                    "the guest needs {number} processors, but this node has \
                    {available}"
                );
                ensure(number <= available, Severity::Blocker, text)
            }
            LocalResource::Kvm => {
                let text = "there is no /dev/kvm".to_owned();
                ensure(self.place.has_kvm != Some(false), Severity::Blocker, text)
            }
            LocalResource::Memory(bytes) => {
                let Some(available) = self.place.memory else { return Ok(()) };
                let text = format!(
                    "the guest needs {}, but this node has {:.1} GiB of memory and swap",
                    shown_size(*bytes),
                    available as f64 / f64::from(1 << 30)
                );
                // The kernel may be set to overcommit.
                ensure(*bytes <= available, Severity::Warning, text)
            }
            LocalResource::Machine { arch, name, version } => {
                let Some(all) = self.place.machines.get(arch) else { return Ok(()) };
                let [oldest, newest] = [all.first(), all.last()]
                    .map(|it| it.map_or_default(|(major, minor)| format!("{major}.{minor}")));
                let text = format!(
                    "the guest needs {name}, but this node's QEMU has the versions {oldest} to \
                        {newest}"
                );
                ensure(all.contains(version), Severity::Blocker, text)
            }
            LocalResource::Bridge(name) => {
                let text = format!("bridge '{name}' does not exist");
                ensure(known(networks)?.contains(name), Severity::Blocker, text)
            }
            LocalResource::Pci(addresses) => {
                let devices = known(pci)?;
                for address in addresses {
                    let text = format!("no PCI device found for '{address}'");
                    ensure(devices.keys().any(|at| is_at(at, address)), Severity::Blocker, text)?;
                }
                let text = format!(
                    "PCI device {} is an address of {}; it is not known whether {node} has the \
                        same device there (a mapping would tell)",
                    addresses.join(";"),
                    self.home
                );
                ensure(is_home, Severity::Unknown, text)
            }
            LocalResource::Usb(device) => {
                let is_match = |(port, id): (&String, &String)| {
                    port == device || *id == device.replace("0x", "")
                };
                let text = format!("there is no USB device {device}; the guest starts without it");
                ensure(known(usb)?.iter().any(is_match), Severity::Warning, text)
            }
            LocalResource::Mapped(kind, id) => self.mapped(*kind, id),
            LocalResource::File { path, volid, own } => {
                self.file(path, volid.as_deref(), *own && !is_home)
            }
            LocalResource::Dropped(why) => Err((Severity::Warning, why.clone())),
            LocalResource::Local { .. } if is_home => Ok(()),
            LocalResource::Local { volid, storage, storage_type } => {
                self.local(volid, storage, storage_type)
            }
        }
    }

    fn mapped(&self, kind: MappedResource, id: &str) -> Result<(), Missing> {
        let mapped = self.place.mapped.get(&kind).map(known).transpose()?;
        let entries = mapped.and_then(|mapped| mapped.get(id)).map_or_default(Vec::as_slice);
        let text =
            format!("the {} mapping '{id}' has no entry for {}", kind.word(), self.place.node);
        ensure(!entries.is_empty(), Severity::Blocker, text)?;
        entries.iter().try_for_each(|entry| self.entry(kind, id, entry))
    }

    /// Repeats Proxmox VE's check that a mapping entry still matches the hardware it was created
    /// for.
    fn entry(&self, kind: MappedResource, id: &str, entry: &MappingEntry) -> Result<(), Missing> {
        let name = format!("the {} mapping '{id}'", kind.word());
        let is_same = |path: &str, actual: Option<&String>| {
            let actual =
                actual.ok_or_else(|| (Severity::Blocker, format!("{name}: there is no {path}")))?;
            let expected = entry.id.as_ref().unwrap_or(actual);
            let text = format!("{name} is for {expected}, but there is {actual}");
            ensure(expected == actual, Severity::Blocker, text)
        };
        match (kind, &entry.id) {
            (MappedResource::Directory, _) => self.file(&entry.path, None, false),
            (MappedResource::Pci, _) => {
                let devices = known(&self.place.pci)?;
                let at = |path: &str| {
                    devices.iter().find(|(at, _)| is_at(at, path)).map(|(_, actual)| actual)
                };
                // The ID belongs to the first device. The others only have to exist.
                let paths = entry.path.to_lowercase();
                let mut paths = paths.split(';');
                paths.next().into_iter().try_for_each(|path| is_same(path, at(path)))?;
                paths.filter(|path| at(path).is_none()).try_for_each(|path| is_same(path, None))
            }
            (MappedResource::Usb, Some(id)) if entry.path.is_empty() => {
                is_same(id, known(&self.place.usb)?.values().find(|actual| *actual == id))
            }
            (MappedResource::Usb, _) => {
                is_same(&entry.path, known(&self.place.usb)?.get(&entry.path))
            }
        }
    }

    fn file(&self, path: &str, volid: Option<&str>, is_on_other_node: bool) -> Result<(), Missing> {
        let name = volid.map_or_else(|| path.to_owned(), |volid| format!("{volid} ({path})"));
        ensure(*known(&(self.there)(path))?, Severity::Blocker, format!("{name} does not exist"))?;
        let home = self.home;
        let text = format!(
            "there is a {name}, but its storage is not shared: the guest's own is on {home}"
        );
        ensure(!is_on_other_node, Severity::Unknown, text)
    }

    fn local(&self, volid: &str, storage: &str, storage_type: &str) -> Result<(), Missing> {
        if storage_type == REPLICATED && known(&self.place.replicas)?.contains(&self.vmid) {
            let text = format!("{volid} is a replica here, as old as the last replication");
            return Err((Severity::Note, text));
        }
        let text = format!(
            "{volid} is on {}: the storage '{storage}' ({storage_type}) is not shared, each node \
                has one of its own",
            self.home
        );
        Err((Severity::Blocker, text))
    }
}

/// Whether a full PCI address matches the configured one, which may omit the domain and the
/// function.
fn is_at(full: &str, configured: &str) -> bool {
    let configured = configured.trim();
    let without_domain = full.trim_prefix("0000:");
    !configured.is_empty()
        && (full.starts_with(configured) || without_domain.starts_with(configured))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::read::pve::guest::{ConfigSource, read_guest};
    use crate::read::pve::storage;
    use crate::testing::tree;

    const STORAGES: &str = "dir: local\n\tpath /var/lib/vz\n\tcontent iso,snippets,images\n\n\
        lvmthin: local-lvm\n\tvgname pve\n\tthinpool data\n\nzfspool: tank\n\tpool tank\n\n\
        lvm: san\n\tvgname san\n\tshared 1\n\nnfs: nas\n\tserver s\n\texport /x\n\n\
        rbd: ceph\n\tpool rbd\n";

    fn asked(kind: Kind, config: &str) -> Vec<Need> {
        let storages = storage::parse("storage.cfg", STORAGES.as_bytes());
        needs(kind, config.as_bytes(), &storages)
    }

    fn known<V: Clone, const N: usize>(pairs: [(&str, V); N]) -> Reading<BTreeMap<String, V>> {
        Reading::Known(pairs.into_iter().map(|(key, value)| (key.to_owned(), value)).collect())
    }

    fn place() -> NodeEquipment {
        let pci = "gpu\n\tmap node=pve2,path=0000:01:00.0,id=10de:1eb8\n\
            \tmap node=pve1,path=0000:09:00.0,id=10de:1eb8\n\n\
            nic\n\tmap node=pve1,path=0000:03:00,id=8086:1572\n\n\
            old\n\tmap node=pve2,path=0000:01:00.0,id=10de:ffff\n\n\
            gone\n\tmap node=pve2,path=0000:07:00.0,id=10de:1eb8\n";
        let usb = "key\n\tmap node=pve2,id=0529:0001\n\n\
            port\n\tmap node=pve2,path=1-2,id=0529:0001\n\nlost\n\tmap node=pve2,id=dead:beef\n";
        let directories = "share\n\tmap node=pve2,path=/srv/share\n";
        let mapped = [pci, usb, directories].map(|text| Reading::Known(entries(text, "pve2")));
        NodeEquipment {
            node: "pve2".to_owned(),
            processors: Reading::Known(8),
            has_kvm: Some(true),
            memory: Some(64 << 30),
            machines: BTreeMap::new(),
            networks: Reading::Known(["lo", "vmbr0"].map(str::to_owned).into()),
            pci: known([("0000:01:00.0", "10de:1eb8".to_owned())]),
            usb: known([("1-2", "0529:0001".to_owned())]),
            mapped: MappedResource::ALL.into_iter().zip(mapped).collect(),
            replicas: Reading::Known(replicated_guests("local: 100-0\n\ttarget pve2\n", "pve2")),
        }
    }

    /// Returns what a guest owned by pve1, or by pve2 itself, lacks on pve2.
    fn lack(kind: Kind, home: &str, config: &str) -> Vec<(Severity, String)> {
        let there = |path: &str| Reading::Known(path.contains("there") || path == "/srv/share");
        let lacks = lacks(&asked(kind, config), 100, home, &place(), &there).into_iter();
        lacks.map(|lack| (lack.severity, format!("{}: {}", lack.key, lack.text))).collect()
    }

    fn one(config: &str) -> (Severity, String) {
        let mut all = lack(Kind::Qemu, "pve1", config);
        assert_eq!(all.len(), 1, "{config}: {all:?}");
        all.remove(0)
    }

    #[test]
    fn a_guest_that_finds_everything_lacks_nothing() {
        let config = "cores: 4\nsockets: 2\nhostpci0: mapping=gpu,pcie=1\n\
            net0: virtio=BC:24:11:00:00:01,bridge=vmbr0,firewall=1\n\
            usb0: mapping=key\nusb1: mapping=port\nusb2: spice\nvirtiofs0: share\n\
            scsi0: ceph:vm-100-disk-0\nscsi1: san:vm-100-disk-1\nide0: none,media=cdrom\n\
            scsi2: nas:100/vm-100-disk-2.qcow2\nide2: local:iso/there.iso,media=cdrom\n";
        assert_eq!(lack(Kind::Qemu, "pve1", config), []);
    }

    #[test]
    fn what_is_lacking_is_said_as_proxmox_ve_says_it() {
        for (config, text) in [
            ("cores: 4\nsockets: 3\n", "the guest needs 12 processors, but this node has 8"),
            ("net1: virtio,bridge=vmbr7,tag=3\n", "bridge 'vmbr7' does not exist"),
            ("hostpci0: mapping=nic", "the PCI mapping 'nic' has no entry for pve2"),
            (
                "hostpci0: mapping=old",
                "the PCI mapping 'old' is for 10de:ffff, but there is 10de:1eb8",
            ),
            ("hostpci0: mapping=gone", "the PCI mapping 'gone': there is no 0000:07:00.0"),
            ("hostpci0: 0000:02:00,pcie=1", "no PCI device found for '0000:02:00'"),
        ] {
            let (key, _) = config.split_once(':').unwrap();
            assert_eq!(one(config), (Severity::Blocker, format!("{key}: {text}")));
        }
        let container = lack(Kind::Lxc, "pve1", "cores: 900\nnet0: name=eth0,bridge=vmbr1\n");
        let text = "net0: bridge 'vmbr1' does not exist";
        assert_eq!(container, [(Severity::Blocker, text.to_owned())]);
    }

    #[test]
    fn what_proxmox_ve_finds_or_creates_is_not_called_missing() {
        let storages = storage::parse("", b"btrfs: tree\n\tpath /tree\n");
        let paths = |config: &str| -> Vec<String> {
            let needs = needs(Kind::Qemu, config.as_bytes(), &storages).into_iter();
            let path = |need: Need| match need.what {
                LocalResource::File { path, .. } => Some(path),
                _ => None,
            };
            needs.filter_map(path).collect()
        };
        assert_eq!(paths("scsi0: tree:1/vm-1-disk-0.raw"), ["/tree/images/1/vm-1-disk-0/disk.raw"]);
        assert_eq!(paths("ide2: local:1/vm-1-cloudinit.qcow2,media=cdrom"), [""; 0]);
        let directory = entries("share\n\tmap node=a,path=/srv/Share\n", "a");
        assert_eq!(directory["share"][0].path, "/srv/Share");

        // A graphics card and its sound device.
        let mut place = place();
        place.pci = known([("0000:0a:00.0", "10de:1eb8"), ("0000:0a:00.1", "10de:10f8")])
            .map(|all| all.iter().map(|(at, id)| (at.clone(), id.to_string())).collect());
        let both = entries("gpu\n\tmap node=a,path=0000:0A:00.0;0000:0a:00.1,id=10de:1eb8\n", "a");
        place.mapped.insert(MappedResource::Pci, Reading::Known(both));
        let needs = asked(Kind::Qemu, "hostpci0: mapping=gpu");
        assert_eq!(lacks(&needs, 100, "pve2", &place, &|_| Reading::Known(true)), []);
    }

    #[test]
    fn devices_by_mapping_and_by_address() {
        let missing = "hostpci0: mapping=none|usb0: mapping=lost|virtiofs0: dirid=none";
        for config in missing.split('|') {
            assert_eq!(one(config).0, Severity::Blocker, "{config}");
        }
        let (severity, text) = one("hostpci0: 01:00\n");
        assert!(severity == Severity::Unknown && text.contains("an address of pve1"), "{text}");
        assert_eq!(lack(Kind::Qemu, "pve2", "hostpci0: 01:00\n"), [], "its own node's address");
        assert_eq!(one("usb0: host=1234:5678\n").0, Severity::Warning, "QEMU starts without it");
    }

    #[test]
    fn volumes_that_only_the_guests_own_node_has() {
        let (severity, text) = one("scsi0: local-lvm:vm-100-disk-0,size=8G\n");
        assert!(text.contains("local-lvm:vm-100-disk-0 is on pve1"), "{text}");
        assert_eq!(severity, Severity::Blocker);
        assert_eq!(lack(Kind::Qemu, "pve2", "scsi0: local-lvm:vm-100-disk-0\n"), []);
        assert_eq!(one("scsi0: tank:vm-100-disk-0\n").0, Severity::Note, "replicated");
        // A file with that name exists, but may belong to another guest.
        assert_eq!(one("scsi0: local:100/there.qcow2\n").0, Severity::Unknown);
        assert_eq!(one("scsi0: /dev/disk/by-id/ata-x\n").0, Severity::Blocker);
        let config = "rootfs: local-lvm:vm-100-disk-0,size=8G\nmp0: /srv/gone,mp=/x\n";
        let container = lack(Kind::Lxc, "pve1", config);
        assert_eq!(container.len(), 2, "{container:?}");
    }

    #[test]
    fn only_disks_that_this_node_has_no_replica_of_are_left_behind() {
        let (_directory, root) =
            tree(&[("/etc/pve/replication.cfg", "local: 100-0\n\ttarget pve1\n")]);
        let storages = storage::parse("storage.cfg", STORAGES.as_bytes());
        let config = b"scsi0: ceph:vm-100-disk-0\nscsi1: local-lvm:vm-100-disk-0\n\
            scsi2: tank:vm-100-disk-0\nscsi3: san:vm-100-disk-0\nscsi4: nas:100/x.raw\n\
            ide0: local-lvm:vm-100-cloudinit,media=cdrom\nide2: local:iso/x.iso,media=cdrom\n";
        let source =
            ConfigSource { vmid: 100, kind: Kind::Qemu, node: "pve2", file: "100.conf", config };
        let mut guest = read_guest(&source, &storages);
        assert_eq!(left_behind(&root, &storages, &guest, "pve1"), ["scsi1"]);
        assert_eq!(left_behind(&root, &storages, &guest, "pve3"), ["scsi1", "scsi2"]);
        guest.vmid = 101;
        assert_eq!(left_behind(&root, &storages, &guest, "pve1"), ["scsi1", "scsi2"]);
    }

    #[test]
    fn a_place_is_read_from_the_nodes_own_files() {
        let cpuinfo = "processor\t: 0\nmodel name\t: x\n\nprocessor\t: 1\nprocessors: no\n";
        let (_directory, root) = tree(&[
            ("/proc/cpuinfo", cpuinfo),
            ("/sys/class/net/vmbr3/mtu", "1500\n"),
            ("/sys/bus/pci/devices/0000:01:00.0/vendor", "0x10DE\n"),
            ("/sys/bus/pci/devices/0000:01:00.0/device", "0x1eb8\n"),
            ("/sys/bus/usb/devices/1-2/idVendor", "0529\n"),
            ("/sys/bus/usb/devices/1-2/idProduct", "0001\n"),
            ("/sys/bus/usb/devices/1-2:1.0/bInterfaceClass", "03\n"),
            ("/etc/pve/mapping/pci.cfg", "gpu\n\tmap node=a,path=0000:01:00.0,id=0x10de:0x1EB8\n"),
            ("/etc/pve/replication.cfg", "local: 100-0\n\ttarget a\n\nlocal: 101-0\n\ttarget b\n"),
        ]);
        let place = NodeEquipment::look(&root, "a");
        assert_eq!(place.processors, Reading::Known(2));
        assert_eq!(place.networks, Reading::Known(["vmbr3".to_owned()].into()));
        assert_eq!(place.pci, known([("0000:01:00.0", "10de:1eb8".to_owned())]));
        assert_eq!(place.usb, known([("1-2", "0529:0001".to_owned())]));
        let (path, id) = ("0000:01:00.0".to_owned(), Some("10de:1eb8".to_owned()));
        let gpu = known([("gpu", vec![MappingEntry { path, id }])]);
        assert_eq!(place.mapped[&MappedResource::Pci], gpu);
        assert_eq!(place.replicas, Reading::Known([100].into()));
        std::fs::create_dir(root.path("/etc/pve/mapping/usb.cfg")).unwrap();
        assert!(NodeEquipment::look(&root, "a").mapped[&MappedResource::Usb].failure().is_some());
    }

    #[test]
    fn what_cannot_be_read_is_unknown() {
        let failure = || Failure::errno("read", 5);
        let none = |_: &str| Reading::Unknown(failure());
        let (processors, replicas) = (Reading::Unknown(failure()), Reading::Unknown(failure()));
        let place = NodeEquipment { processors, replicas, ..place() };
        let needs = asked(Kind::Qemu, "cores: 2\nscsi0: /dev/x\nscsi1: tank:vm-100-disk-0\n");
        let all = lacks(&needs, 100, "pve1", &place, &none);
        let severities = all.iter().map(|lack| lack.severity);
        assert_eq!(severities.collect::<Vec<_>>(), [Severity::Unknown; 3]);
    }
}
