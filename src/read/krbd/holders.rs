//! Finds what holds `/dev/rbdN` or another block device open on this node: stacked devices, mounts,
//! swap and processes.
//!
//! The kernel exposes no open count for an rbd device, so each kind of user is looked up
//! separately: in `/sys/block/*/holders`, `/sys/block/loop*/loop/backing_file`,
//! `/proc/*/mountinfo`, `/proc/swaps` and `/proc/*/fd`. In-kernel users appear in none of these.
//! [`super::exclusive_open`] finds those that claim the device (ZFS, an iSCSI target). The NVMe
//! target claims nothing, but lists its exports in configfs. Any other user shows up only when
//! unmapping fails with EBUSY.

use crate::base::reading::{Failure, Reading};
use crate::facts::krbd::holders::{DeviceMaker, Holder, Process};
use crate::facts::process::ProcessStat;
use crate::sys::root::Root;
use libc::{EACCES, ENODEV, ENOENT, ESRCH};
use nix::sys::stat::{major, makedev};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct DeviceUsers {
    pub holders: Vec<Holder>,
    /// udev is probing the device.
    pub udev: bool,
}

/// Returns the holders of each `/dev/rbdN` in `ids`. An ID that is not mapped gets an empty entry.
/// Each process is scanned once, regardless of the number of disks.
///
/// The reading is unknown if any source cannot be read. Only root can inspect all processes.
pub fn holders_of(root: &Root, ids: &[u32]) -> Reading<BTreeMap<u32, DeviceUsers>> {
    let devices = Vec::from_iter(ids.iter().map(|&id| (id, format!("rbd{id}"))));
    read_holders(root, &devices).into()
}

/// The same for any disks or partitions, by their names in sysfs. Each comes with a number of the
/// caller's choice, and the holders of all devices with the same number are returned together.
pub fn read_holders(
    root: &Root,
    devices: &[(u32, String)],
) -> Result<BTreeMap<u32, DeviceUsers>, Failure> {
    let mut scan =
        Scan { root, loops: loops(root)?, places: BTreeMap::new(), found: BTreeSet::new() };
    for (id, device) in devices {
        scan.add_disk(*id, device, false)?;
        scan.add_partition(*id, device)?;
    }
    if !scan.places.is_empty() {
        scan.swaps()?;
        scan.exports()?;
        scan.processes()?;
    }
    let mut all: BTreeMap<u32, DeviceUsers> =
        devices.iter().map(|(id, _)| (*id, DeviceUsers::default())).collect();
    for holder in scan.found {
        for &id in scan.places.get(holder.device()).into_iter().flat_map(|place| &place.ids) {
            let users = all.entry(id).or_default();
            match &holder {
                Holder::Process { process, .. } if is_udev(process) => users.udev = true,
                _ => users.holders.push(holder.clone()),
            }
        }
    }
    Ok(all)
}

/// A block device that keeps a mapped disk busy when used: the disk, one of its partitions, or a
/// device stacked on either.
struct UsedDevice {
    /// The number of the disk; several, where a device was built on many (LVM, MD).
    ids: BTreeSet<u32>,
    /// Device-mapper's name for it.
    name: Option<String>,
    number: Option<u64>,
}

/// Loop devices by the name of the device that is behind them. sysfs does not list them as its
/// holders.
type Loops = BTreeMap<String, Vec<String>>;

fn loops(root: &Root) -> Result<Loops, Failure> {
    let directory = root.path("/sys/block");
    let mut loops = Loops::new();
    for name in names(&directory).map_err(|e| Failure::path("list", &directory, &e))? {
        // Only a loop device has this file.
        let file = fs::read_to_string(directory.join(&name).join("loop/backing_file"));
        if let Some(device) = file.unwrap_or_default().trim_end().strip_prefix("/dev/") {
            loops.entry(device.to_owned()).or_default().push(name);
        }
    }
    Ok(loops)
}

/// The state of one scan for holders.
struct Scan<'a> {
    root: &'a Root,
    loops: Loops,
    /// By the device's name in sysfs.
    places: BTreeMap<String, UsedDevice>,
    found: BTreeSet<Holder>,
}

impl Scan<'_> {
    /// Adds a disk, its partitions, and the devices stacked on them. A missing disk adds nothing.
    fn add_disk(&mut self, id: u32, disk: &str, stacked: bool) -> Result<(), Failure> {
        let directory = self.root.path(format!("/sys/block/{disk}"));
        let Some(entries) = unless_gone(names(&directory), "list", &directory)? else {
            return Ok(());
        };
        self.add_device(id, disk, &directory, stacked)?;
        let mut partitions = entries.iter().filter(|name| is_partition(name, disk));
        partitions.try_for_each(|name| self.add_device(id, name, &directory.join(name), stacked))
    }

    /// Adds a partition and the devices stacked on it. Any other name adds nothing.
    fn add_partition(&mut self, id: u32, partition: &str) -> Result<(), Failure> {
        // The partitions of `sda` and `nvme0n1` are `sda1` and `nvme0n1p1`.
        let stem = partition.trim_end_matches(|c: char| c.is_ascii_digit());
        for disk in [Some(stem), stem.strip_suffix('p')].into_iter().flatten() {
            let directory = self.root.path(format!("/sys/block/{disk}/{partition}"));
            if directory.is_dir() {
                self.add_device(id, partition, &directory, false)?;
            }
        }
        Ok(())
    }

    fn add_device(
        &mut self,
        id: u32,
        device: &str,
        directory: &Path,
        stacked: bool,
    ) -> Result<(), Failure> {
        let place = self.places.entry(device.to_owned()).or_insert_with(|| {
            let read = |file| fs::read_to_string(directory.join(file)).ok();
            let name = read("dm/name").map(|name| name.trim_end().to_owned());
            if stacked {
                let maker = read("dm/uuid").and_then(|uuid| DeviceMaker::of(&uuid));
                let device = device.to_owned();
                let name = name.clone();
                self.found.insert(Holder::Block { device, name, maker });
            }
            let number = read("dev").and_then(|text| device_number(text.trim_end()));
            UsedDevice { ids: BTreeSet::new(), name, number }
        });
        if !place.ids.insert(id) {
            return Ok(());
        }
        let holders = directory.join("holders");
        let on_it = unless_gone(names(&holders), "list", &holders)?.unwrap_or_default();
        let loops = self.loops.get(device).cloned().unwrap_or_default();
        on_it.iter().chain(&loops).try_for_each(|above| self.add_disk(id, above, true))
    }

    /// Resolves a path under `/dev` (`/dev/rbd0p1`, `/dev/mapper/vg-lv`, possibly marked as
    /// deleted) to a tracked device, by name or by device number. Other paths are ignored because
    /// `stat` can hang on them (NFS, FUSE).
    fn of_node(&self, path: &[u8], node: &Path) -> Option<&String> {
        let path = String::from_utf8_lossy(path.strip_prefix(b"/dev/")?);
        let path = path.trim_suffix(" (deleted)");
        let is_it = |device: &str, place: &UsedDevice| match path.strip_prefix("mapper/") {
            Some(name) => place.name.as_deref() == Some(name),
            None => device == path,
        };
        let named = self.places.iter().find(|(device, place)| is_it(device, place));
        named.map(|(device, _)| device).or_else(|| self.of_number(fs::metadata(node).ok()?.rdev()))
    }

    fn of_number(&self, number: u64) -> Option<&String> {
        self.places.iter().find(|(_, place)| place.number == Some(number)).map(|(device, _)| device)
    }

    /// `/proc/swaps`: a heading, then lines that begin with the file's name. A kernel without swap
    /// has no such file.
    fn swaps(&mut self) -> Result<(), Failure> {
        let file = self.root.path("/proc/swaps");
        let text = unless_gone(fs::read(&file), "read", &file)?.unwrap_or_default();
        for line in text.split(|&byte| byte == b'\n').skip(1) {
            let path = unescaped(line.split(u8::is_ascii_whitespace).next().unwrap_or_default());
            let device = self.of_node(&path, &self.root.path(OsStr::from_bytes(&path))).cloned();
            self.found.extend(device.map(|device| Holder::Swap { device }));
        }
        Ok(())
    }

    /// What the kernel's NVMe target exports (Linux `drivers/nvme/target/configfs.c`); nothing
    /// where it is not loaded.
    fn exports(&mut self) -> Result<(), Failure> {
        let subsystems = self.root.path("/sys/kernel/config/nvmet/subsystems");
        for subsystem in unless_gone(names(&subsystems), "list", &subsystems)?.unwrap_or_default() {
            let exports = subsystems.join(subsystem).join("namespaces");
            for export in unless_gone(names(&exports), "list", &exports)?.unwrap_or_default() {
                let directory = exports.join(&export);
                let read = |file| unless_gone(fs::read(directory.join(file)), "read", &exports);
                let is_on = read("enable")?.is_some_and(|on| on.starts_with(b"1"));
                let path = read("device_path")?.filter(|_| is_on).unwrap_or_default();
                let path = Path::new(OsStr::from_bytes(path.trim_ascii_end()));
                // The export may use any symlink under /dev, such as Proxmox VE's own.
                let node = self.root.path(path);
                let device = self.of_node(path.as_os_str().as_bytes(), &node).cloned();
                self.found.extend(device.map(|device| Holder::Kernel { device }));
            }
        }
        Ok(())
    }

    /// Mounts of this and of all other mount namespaces, and open files.
    fn processes(&mut self) -> Result<(), Failure> {
        let proc = self.root.path("/proc");
        let own = proc.join("self/mountinfo");
        let text = fs::read(&own).map_err(|e| Failure::path("read", &own, &e))?;
        let mut mounts = BTreeSet::new();
        self.add_mounts(&text, &mut mounts, || None);
        let mut namespaces: BTreeSet<PathBuf> =
            fs::read_link(proc.join("self/ns/mnt")).into_iter().collect();
        for pid in processes(self.root)? {
            let directory = proc.join(pid.to_string());
            self.open_files(pid, &directory)?;
            let link = fs::read_link(directory.join("ns/mnt"));
            let namespace = of_process(link, &directory)?;
            if namespace.is_some_and(|namespace| namespaces.insert(namespace)) {
                let text = of_process(fs::read(directory.join("mountinfo")), &directory)?;
                let seen_by = || Some(process(pid, &directory));
                self.add_mounts(&text.unwrap_or_default(), &mut mounts, seen_by);
            }
        }
        Ok(())
    }

    /// Adds the mounts of a namespace, skipping those already `known`. Many services have their own
    /// copy of the mount table.
    fn add_mounts(
        &mut self,
        mountinfo: &[u8],
        known: &mut BTreeSet<(String, String)>,
        seen_by: impl Fn() -> Option<Process>,
    ) {
        for line in mountinfo.split(|&byte| byte == b'\n') {
            let Some((device, at)) = self.mount(line) else { continue };
            if known.insert((device.clone(), at.clone())) {
                self.found.insert(Holder::Mount { device, at, seen_by: seen_by() });
            }
        }
    }

    /// Returns the device and the directory of a line of mountinfo (proc_pid_mountinfo(5)): `36 35
    /// 98:0 /root /at opts … - type source superopts`. A file system on many devices (btrfs) has a
    /// number of its own; its source is one of them.
    fn mount(&self, line: &[u8]) -> Option<(String, String)> {
        let fields: Vec<&[u8]> = line.split(|&byte| byte == b' ').collect();
        let number = device_number(std::str::from_utf8(fields.get(2)?).ok()?)?;
        let end = fields.iter().position(|&field| field == b"-")?;
        let source = || {
            let source = unescaped(fields.get(end + 2).filter(|_| major(number) == 0)?);
            self.of_node(&source, &self.root.path(OsStr::from_bytes(&source)))
        };
        let device = self.of_number(number).or_else(source)?.clone();
        Some((device, String::from_utf8_lossy_owned(unescaped(fields.get(4)?))))
    }

    /// Adds a process's open files. A process that exits during the scan holds nothing.
    fn open_files(&mut self, pid: u32, directory: &Path) -> Result<(), Failure> {
        if self.open_devices(directory)?.is_empty() {
            return Ok(());
        }
        // A child of udev's worker has the worker's files until it runs its program and takes that
        // name. So the files count as they are after the name was read.
        let process = process(pid, directory);
        let holder = |device| Holder::Process { device, process: process.clone() };
        let devices = self.open_devices(directory)?;
        self.found.extend(devices.into_iter().map(holder));
        Ok(())
    }

    fn open_devices(&self, directory: &Path) -> Result<BTreeSet<String>, Failure> {
        let fds = directory.join("fd");
        let mut devices = BTreeSet::new();
        for entry in of_process(fs::read_dir(&fds), directory)?.into_iter().flatten() {
            let file = of_process(entry.map(|entry| entry.path()), directory)?;
            let Some(file) = file else { return Ok(BTreeSet::new()) };
            let Some(target) = of_process(fs::read_link(&file), directory)? else { continue };
            devices.extend(self.of_node(target.as_os_str().as_bytes(), &file).cloned());
        }
        Ok(devices)
    }
}

/// udev workers open every disk, and hold the whole disk while probing its partitions, after each
/// map and whenever the disk has been written to. They write nothing and exit quickly (systemd
/// `udev-event.c`, `udev-worker.c`; the name comes from `worker_spawn`).
fn is_udev(process: &Process) -> bool {
    ["(udev-worker)", "systemd-udevd", "udevd"].contains(&process.command.as_str())
}

/// Reads a process's name and guest. The name is `?` if the process has exited.
pub fn process(pid: u32, directory: &Path) -> Process {
    let read = |name: &str| fs::read(directory.join(name)).unwrap_or_default();
    let command = String::from_utf8_lossy(&read("comm")).trim_end().to_owned();
    let guest = guest_of_qemu(&read("cmdline"))
        .or_else(|| guest_of_cgroup(&String::from_utf8_lossy(&read("cgroup"))));
    Process { pid, command: if command.is_empty() { "?".to_owned() } else { command }, guest }
}

/// Returns the VMID from QEMU's command line: `/usr/bin/kvm -id 517 …`
/// (`PVE::QemuServer::config_to_command`).
fn guest_of_qemu(cmdline: &[u8]) -> Option<u32> {
    let words: Vec<&[u8]> = cmdline.split(|&byte| byte == 0).collect();
    let program = words.first()?.rsplit(|&byte| byte == b'/').next()?;
    if program != b"kvm" && !program.starts_with(b"qemu-system-") {
        return None;
    }
    let id = words.iter().skip_while(|&&word| word != b"-id").nth(1)?;
    std::str::from_utf8(id).ok()?.parse().ok()
}

/// The guest by the control group: `/qemu.slice/517.scope` (a VM's helpers too, such as its TPM
/// emulator), `/lxc/101/…` and `/lxc.monitor/101` (containers).
fn guest_of_cgroup(cgroup: &str) -> Option<u32> {
    cgroup.lines().find_map(|line| {
        let mut parts = line.splitn(3, ':').nth(2)?.split('/').skip(1);
        match parts.next()? {
            "qemu.slice" => parts.next()?.strip_suffix(".scope")?.parse().ok(),
            "lxc" | "lxc.monitor" => parts.next()?.parse().ok(),
            _ => None,
        }
    })
}

/// `252:16` of sysfs and mountinfo.
fn device_number(text: &str) -> Option<u64> {
    let (major, minor) = text.split_once(':')?;
    Some(makedev(major.parse().ok()?, minor.parse().ok()?))
}

/// Decodes the octal escapes, such as `\040`, that `/proc` uses for spaces and backslashes.
pub(crate) fn unescaped(text: &[u8]) -> Vec<u8> {
    let mut parts = text.split(|&byte| byte == b'\\');
    let mut plain = parts.next().unwrap_or_default().to_vec();
    for part in parts {
        let digits = part.get(..3).and_then(|digits| std::str::from_utf8(digits).ok());
        match digits.and_then(|digits| u8::from_str_radix(digits, 8).ok()) {
            Some(byte) => plain.extend([&[byte], &part[3..]].concat()),
            None => plain.extend([b"\\", part].concat()),
        }
    }
    plain
}

/// Returns all PIDs, sorted as strings.
pub(super) fn processes(root: &Root) -> Result<Vec<u32>, Failure> {
    let proc = root.path("/proc");
    let names = names(&proc).map_err(|e| Failure::path("list", &proc, &e))?;
    Ok(names.iter().filter_map(|name| name.parse().ok()).collect())
}

/// The names in a directory, sorted.
fn names(directory: &Path) -> io::Result<Vec<String>> {
    let names = fs::read_dir(directory)?
        .map(|entry| Ok(String::from_utf8_lossy_owned(entry?.file_name().into_vec())));
    let mut names = names.collect::<io::Result<Vec<_>>>()?;
    names.sort();
    Ok(names)
}

/// What was read; `None` if the device or process is gone.
fn unless_gone<T>(result: io::Result<T>, verb: &str, place: &Path) -> Result<Option<T>, Failure> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(e) if matches!(e.raw_os_error(), Some(ENOENT | ESRCH | ENODEV)) => Ok(None),
        Err(e) => Err(Failure::path(verb, place, &e)),
    }
}

/// What was read of a process in `/proc`; `None` if it has ended.
fn of_process<T>(result: io::Result<T>, directory: &Path) -> Result<Option<T>, Failure> {
    match result {
        // The links of a process that has just exited return EACCES (Linux `fs/proc/base.c`,
        // `proc_pid_readlink`).
        Err(e) if e.raw_os_error() == Some(EACCES) && has_ended(directory) => Ok(None),
        result => unless_gone(result, "look at", directory),
    }
}

/// Whether a process is gone, or a zombie, which has closed all its files.
fn has_ended(directory: &Path) -> bool {
    match fs::read(directory.join("stat")) {
        Ok(stat) => {
            ProcessStat::parse(&String::from_utf8_lossy(&stat)).is_some_and(ProcessStat::is_zombie)
        }
        Err(e) => matches!(e.raw_os_error(), Some(ENOENT | ESRCH)),
    }
}

pub(super) fn partitions(directory: &Path, disk: &str) -> Result<Vec<String>, Failure> {
    let mut entries = unless_gone(names(directory), "list", directory)?.unwrap_or_default();
    entries.retain(|name| is_partition(name, disk));
    Ok(entries)
}

/// Whether a name is that of a partition: `rbd0p1`, `sda1`.
fn is_partition(name: &str, disk: &str) -> bool {
    let number = name.strip_prefix(disk).map(|rest| rest.trim_prefix('p'));
    number.is_some_and(|number| number.parse::<u32>().is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sys::procfs::stat_text;
    use nix::sys::stat::minor;
    use std::os::unix::fs::symlink;
    use std::process::Command;

    struct Tree(tempfile::TempDir);

    impl Tree {
        /// A node that has mapped rbd0 with a partition, and rbd1; process 1 is in our own mount
        /// namespace.
        fn new() -> Self {
            let tree = Self(tempfile::tempdir().unwrap());
            for (file, text) in [
                ("/sys/block/rbd0/dev", "252:0\n"),
                ("/sys/block/rbd0/rbd0p1/dev", "252:1\n"),
                ("/sys/block/rbd1/dev", "252:16\n"),
                ("/proc/self/mountinfo", "22 1 8:1 / / rw - ext4 /dev/sda1 rw\n"),
                ("/proc/swaps", "Filename\tType\tSize\tUsed\tPriority\n"),
            ] {
                tree.write(file, text);
            }
            fs::create_dir(tree.root().path("/sys/block/rbd0/rbd0p1/holders")).unwrap();
            tree.link("/proc/self/ns/mnt", "mnt:[1]");
            tree.process(1, "systemd", "mnt:[1]");
            tree
        }

        fn root(&self) -> Root {
            Root::new(self.0.path())
        }

        fn write(&self, file: &str, text: &str) {
            let file = self.root().path(file);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, text).unwrap();
        }

        fn link(&self, file: &str, target: &str) {
            let file = self.root().path(file);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            symlink(target, file).unwrap();
        }

        fn process(&self, pid: u32, command: &str, namespace: &str) {
            self.write(&format!("/proc/{pid}/comm"), &format!("{command}\n"));
            self.write(&format!("/proc/{pid}/mountinfo"), "");
            self.link(&format!("/proc/{pid}/fd/0"), "/dev/null");
            self.link(&format!("/proc/{pid}/ns/mnt"), namespace);
        }

        fn dm(&self, on: &str, device: &str, number: &str, name: &str) {
            self.write(&format!("{on}/holders/{device}/x"), "");
            self.write(&format!("/sys/block/{device}/dev"), number);
            self.write(&format!("/sys/block/{device}/dm/name"), name);
        }

        fn told(&self, id: u32) -> Vec<String> {
            let reading = holders_of(&self.root(), &[id]);
            let known = reading.known().unwrap_or_else(|| panic!("{reading:?}"));
            known[&id].holders.iter().map(Holder::to_string).collect()
        }
    }

    #[test]
    fn a_disk_that_nobody_uses_has_no_holder_and_neither_has_one_that_is_not_mapped() {
        let tree = Tree::new();
        let none = BTreeMap::from([(0, DeviceUsers::default()), (7, DeviceUsers::default())]);
        assert_eq!(holders_of(&tree.root(), &[0, 7]), Reading::Known(none));
    }

    #[test]
    fn devices_built_on_it_are_told_to_the_top_and_so_are_their_users() {
        let tree = Tree::new();
        tree.dm("/sys/block/rbd0/rbd0p1", "dm-3", "253:3\n", "vg-lv\n");
        tree.dm("/sys/block/dm-3", "dm-4", "253:4\n", "crypt\n");
        // Not even a device that stands on itself makes the search endless.
        tree.write("/sys/block/dm-4/holders/dm-3/x", "");
        tree.write("/sys/block/loop0/loop/backing_file", "/dev/rbd0p1\n");
        tree.write("/sys/block/loop1/loop/backing_file", "/srv/file\n");
        let mount = "40 22 253:4 / /mnt/x rw shared:1 - ext4 /dev/mapper/crypt rw\n";
        tree.write("/proc/self/mountinfo", mount);
        let built_on_it =
            ["device-mapper dm-3 (vg-lv)", "device-mapper dm-4 (crypt)", "block device loop0"];
        let told = tree.told(0);
        assert_eq!(told[..3], built_on_it);
        assert_eq!(told[3..], ["mounted at /mnt/x from dm-4"]);
        assert_eq!(tree.told(1), [""; 0]);
    }

    #[test]
    fn a_device_is_told_by_what_made_it() {
        let tree = Tree::new();
        tree.dm("/sys/block/rbd0", "dm-3", "253:3\n", "mpatha\n");
        tree.dm("/sys/block/dm-3", "dm-4", "253:4\n", "mpatha-part1\n");
        tree.dm("/sys/block/dm-4", "dm-5", "253:5\n", "secret\n");
        tree.dm("/sys/block/dm-5", "dm-6", "253:6\n", "vg-lv\n");
        tree.write("/sys/block/dm-3/dm/uuid", "mpath-0QEMU\n");
        tree.write("/sys/block/dm-4/dm/uuid", "part1-mpath-0QEMU\n");
        tree.write("/sys/block/dm-5/dm/uuid", "CRYPT-LUKS2-7c0f5a1b2c3d-secret\n");
        tree.write("/sys/block/dm-6/dm/uuid", "LVM-Vg1Lv2\n");
        let reading = holders_of(&tree.root(), &[0]);
        let makers = reading.known().unwrap()[&0].holders.iter().map(|holder| match holder {
            Holder::Block { maker, .. } => *maker,
            _ => None,
        });
        let [multipath, luks, lvm] = [DeviceMaker::Multipath, DeviceMaker::Luks, DeviceMaker::Lvm];
        assert_eq!(makers.collect::<Vec<_>>(), [Some(multipath), None, Some(luks), Some(lvm)]);
    }

    #[test]
    fn a_device_on_several_disks_holds_each_of_them() {
        let tree = Tree::new();
        tree.dm("/sys/block/rbd0", "dm-3", "253:3\n", "vg-lv\n");
        tree.dm("/sys/block/rbd1", "dm-3", "253:3\n", "vg-lv\n");
        tree.dm("/sys/block/dm-3", "dm-4", "253:4\n", "crypt\n");
        tree.write("/proc/self/mountinfo", "40 22 253:4 / /mnt/x rw - ext4 /dev/mapper/crypt rw\n");
        let reading = holders_of(&tree.root(), &[0, 1]);
        let all = reading.known().unwrap();
        assert_eq!(all[&0].holders.len(), 3);
        assert_eq!(all[&0], all[&1]);
    }

    #[test]
    fn mounts_are_found_by_number_and_by_source_where_the_number_is_the_file_systems_own() {
        let tree = Tree::new();
        tree.write(
            "/proc/self/mountinfo",
            "30 22 252:16 / /mnt/a\\040b rw shared:1 - xfs /dev/other rw\n\
             31 22 0:45 / /mnt/btrfs rw - btrfs /dev/rbd1 rw\n\
             32 22 0:46 / /mnt/nfs rw - nfs4 server:/dev/rbd1 rw\n\
             33 22 252:1 /sub /mnt/part rw master:1 master:2 - ext4 /dev/rbd0p1 rw\n\
             not a line\n",
        );
        assert_eq!(tree.told(1), ["mounted at /mnt/a b", "mounted at /mnt/btrfs"]);
        assert_eq!(tree.told(0), ["mounted at /mnt/part from rbd0p1"]);
    }

    #[test]
    fn mounts_of_other_namespaces_are_told_once_with_a_process_that_sees_them() {
        let tree = Tree::new();
        let own = "30 22 252:16 / /mnt/both rw - xfs /dev/rbd1 rw\n";
        tree.write("/proc/self/mountinfo", own);
        for (pid, namespace) in [(50, "mnt:[2]"), (51, "mnt:[2]"), (52, "mnt:[3]")] {
            tree.process(pid, "lxc-start", namespace);
            tree.write(&format!("/proc/{pid}/cgroup"), "0::/lxc.monitor/101\n");
            let text = format!("{own}31 22 252:16 / /pinned rw - xfs /dev/rbd1 rw\n");
            tree.write(&format!("/proc/{pid}/mountinfo"), &text);
        }
        let expected =
            ["mounted at /mnt/both", "mounted at /pinned for process 50 (lxc-start, guest 101)"];
        assert_eq!(tree.told(1), expected);
    }

    #[test]
    fn swap_is_a_holder() {
        let tree = Tree::new();
        tree.dm("/sys/block/rbd1", "dm-3", "253:3\n", "a b\n");
        tree.write(
            "/proc/swaps",
            "Filename Type Size Used Priority\n/dev/rbd0p1 partition 8 0 -2\n/dev/mapper/a\\040b \
                partition 8 0 -3\n",
        );
        assert_eq!(tree.told(0), ["swap space on rbd0p1"]);
        assert_eq!(tree.told(1), ["device-mapper dm-3 (a b)", "swap space on dm-3"]);
    }

    #[test]
    fn an_nvme_export_is_a_holder_while_it_is_on() {
        let tree = Tree::new();
        for (export, device, on) in [("1", "/dev/rbd0\n", "1\n"), ("2", "/dev/rbd1\n", "0\n")] {
            let directory = format!("/sys/kernel/config/nvmet/subsystems/a/namespaces/{export}");
            tree.write(&format!("{directory}/device_path"), device);
            tree.write(&format!("{directory}/enable"), on);
        }
        assert_eq!(tree.told(0), ["used inside the kernel (ZFS pool, iSCSI export or the like)"]);
        assert_eq!(tree.told(1), [""; 0]);
    }

    #[test]
    fn a_process_is_told_once_a_device_with_its_guest() {
        let tree = Tree::new();
        tree.process(4242, "kvm", "mnt:[1]");
        tree.write("/proc/4242/cmdline", "/usr/bin/kvm\0-id\x00517\0-name\0x\0");
        for (fd, target) in ["rbd0", "rbd0", "rbd0p1", "rbd10"].iter().enumerate() {
            tree.link(&format!("/proc/4242/fd/{}", fd + 10), &format!("/dev/{target}"));
        }
        tree.process(4243, "dd", "mnt:[1]");
        tree.link("/proc/4243/fd/1", "/dev/rbd0 (deleted)");
        let mut told = tree.told(0);
        told.sort_by_key(|text| !text.contains("dd"));
        let kvm = "process 4242 (kvm, guest 517)";
        assert_eq!(told, ["process 4243 (dd)", kvm, &format!("{kvm} on rbd0p1")]);
        assert_eq!(tree.told(1), [""; 0]);
    }

    #[test]
    fn udevs_workers_and_processes_that_end_meanwhile_hold_nothing() {
        let tree = Tree::new();
        for place in ["/proc/70/fd", "/proc/71"] {
            fs::create_dir_all(tree.root().path(place)).unwrap();
        }
        for (pid, command) in [(73, "(udev-worker)"), (74, "systemd-udevd"), (75, "blkid")] {
            tree.process(pid, command, "mnt:[1]");
            tree.link(&format!("/proc/{pid}/fd/3"), "/dev/rbd1");
        }
        assert_eq!(tree.told(1), ["process 75 (blkid)"]);
        let reading = holders_of(&tree.root(), &[0, 1]);
        assert_eq!([0, 1].map(|id| reading.known().unwrap()[&id].udev), [false, true]);
    }

    #[test]
    fn a_child_of_udev_that_runs_its_program_during_the_scan_holds_nothing() {
        let tree = Tree::new();
        tree.process(73, "(udev-worker)", "mnt:[1]");
        tree.link("/proc/73/fd/3", "/dev/rbd1");
        let [comm, file] = ["/proc/73/comm", "/proc/73/fd/3"].map(|path| tree.root().path(path));
        fs::remove_file(&comm).unwrap();
        nix::unistd::mkfifo(&comm, nix::sys::stat::Mode::S_IRWXU).unwrap();
        // The pipe opens when the scan asks for the name.
        let exec = std::thread::spawn(move || {
            let mut name = fs::OpenOptions::new().write(true).open(comm).unwrap();
            fs::remove_file(file).unwrap();
            io::Write::write_all(&mut name, b"ceph-rbdnamer\n").unwrap();
        });
        assert_eq!(tree.told(1), [""; 0]);
        exec.join().unwrap();
    }

    /// 13 (EACCES) of a process that has ended is no failure; of one that is there it is.
    #[test]
    fn a_process_that_ends_while_its_files_are_read_leaves_nothing_unknown() {
        let tree = Tree::new();
        let refused = || Err::<(), _>(io::Error::from_raw_os_error(EACCES));
        let read = |pid: u32| of_process(refused(), &tree.root().path(format!("/proc/{pid}")));
        tree.write("/proc/90/stat", &stat_text('S', 1, 1, 0));
        tree.write("/proc/91/stat", &stat_text('Z', 1, 1, 0));
        assert_eq!(read(90).unwrap_err().errno, Some(EACCES));
        assert_eq!([91, 92].map(|pid| read(pid).unwrap()), [None, None]);
    }

    #[test]
    fn what_cannot_be_read_is_unknown() {
        let without = |place: &str| {
            let tree = Tree::new();
            let place = tree.root().path(place);
            fs::remove_dir_all(&place).or_else(|_| fs::remove_file(&place)).unwrap();
            let reading = holders_of(&tree.root(), &[0]);
            reading.failure().unwrap_or_else(|| panic!("{}", place.display())).errno
        };
        for place in ["/sys/block", "/proc", "/proc/self/mountinfo"] {
            assert_eq!(without(place), Some(ENOENT), "{place}");
        }
        let tree = Tree::new();
        // A file where a directory should be: what is not gone and cannot be read.
        tree.write("/proc/80/fd", "");
        let reading = holders_of(&tree.root(), &[0]);
        assert_eq!(reading.failure().unwrap().errno, Some(libc::ENOTDIR));
    }

    #[test]
    fn guests_are_known_by_qemus_arguments_or_by_the_control_group() {
        assert_eq!(guest_of_qemu(b"/usr/bin/qemu-system-x86_64\0-id\x0012\0"), Some(12));
        assert_eq!(guest_of_qemu(b"/usr/bin/something\0-id\x0012\0"), None);
        assert_eq!(guest_of_qemu(b"kvm\0-id\0"), None);
        for (text, guest) in [
            ("0::/qemu.slice/517.scope\n", Some(517)),
            ("9:name=systemd:/lxc/101/ns/init.scope\n0::/\n", Some(101)),
            ("0::/lxc.monitor/101\n", Some(101)),
            ("0::/system.slice/ssh.service\n", None),
            ("0::/user.slice/qemu.slice/5.scope\n", None),
        ] {
            assert_eq!(guest_of_cgroup(text), guest, "{text}");
        }
    }

    #[test]
    fn names_are_unescaped() {
        assert_eq!(unescaped(br"/a\040b\134c\9\0"), br"/a b\c\9\0");
    }

    /// The machine's own processes, as far as this one may look at them (root may at all, in a
    /// container perhaps not), with a disk that has the number of a device that a child has open.
    #[test]
    fn a_real_process_is_found() {
        let tree = Tree::new();
        let full = fs::metadata("/dev/full").unwrap().rdev();
        tree.write("/sys/block/rbd1/dev", &format!("{}:{}\n", major(full), minor(full)));
        let device = fs::File::open("/dev/full").unwrap();
        let mut child = Command::new("sleep").arg("1000").stdin(device).spawn().unwrap();
        let root = tree.root();
        fs::remove_dir_all(root.path("/proc")).unwrap();
        for name in names(Path::new("/proc")).unwrap() {
            let real = Path::new("/proc").join(&name);
            let needed = ["self", "swaps"].contains(&name.as_str());
            if needed || name.parse::<u32>().is_ok() && fs::read_link(real.join("ns/mnt")).is_ok() {
                tree.link(&format!("/proc/{name}"), real.to_str().unwrap());
            }
        }
        let found = holders_of(&root, &[1]);
        child.kill().unwrap();
        child.wait().unwrap();
        let process = Process { pid: child.id(), command: "sleep".to_owned(), guest: None };
        let expected = Holder::Process { device: "rbd1".to_owned(), process };
        assert!(found.known().is_some_and(|all| all[&1].holders.contains(&expected)), "{found:?}");
    }
}
