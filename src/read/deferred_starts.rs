//! Reads this node's guests and systemd units for the deferred start logic in [`crate::flow`].

use crate::base::command::Command;
use crate::base::reading::{Failure, Reading, error_text};
use crate::facts::activity::Activity;
use crate::facts::boot::{ConfigLock, DiskSharer, GuestFacts, HaState, Units};
use crate::facts::claims::{Claims, DeviceMount};
use crate::facts::krbd::Mapping;
use crate::facts::krbd::holders::Holder;
use crate::facts::pve::config_types::Kind;
use crate::facts::pve::guest::{Disk, DiskUsage, Guest};
use crate::flow::world::MountScan;
use crate::read::fsids::Fsids;
use crate::read::krbd::holders::read_holders;
use crate::read::krbd::sysfs;
use crate::read::pve::claims::{read_claims, read_outlines};
use crate::read::pve::cluster_log::read_web_tasks;
use crate::read::pve::config::parse_config;
use crate::read::pve::ha::{self, StartMethod};
use crate::read::pve::load::Index;
use crate::read::pve::node::{
    GuestFile, find_guest, guests_of_node, node_name, pve_has_quorum, running,
};
use crate::read::pve::start_trigger::BULK_START;
use crate::read::pve::storage::StorageConfig;
use crate::read::pve::task_log::Tasks;
use crate::read::pve::vm_setting;
use crate::read::pve::{guest, io_error_status, storage};
use crate::read::terminals::read_terminals;
use crate::sys::boot::is_going_down;
use crate::sys::pmxcfs::read_without_outage;
use crate::sys::process::ask;
use crate::sys::root::Root;
use anyhow::{Context, Result};
use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Time limit for systemd's answer.
const LIMIT: Duration = Duration::from_secs(10);

/// Reads all guests of this node. `adjust` applies what only the caller knows.
pub fn read_guests(
    root: &Root,
    tasks: &Tasks,
    adjust: impl Fn(&Guest, &mut GuestFacts),
) -> Result<BTreeMap<u32, GuestFacts>> {
    let node = node_name(root)?;
    let storages = storage::load(root)?;
    let managed = ha::managed(root)?;
    let index = Index::read(root, &storages)?;
    // Unreadable mappings must not block a start. The guest's hook still sees their watches.
    let mappings = sysfs::mappings(root).take().unwrap_or_default();
    let is_ha_armed = ha::start_method(true, &ha::disarm(root)) == StartMethod::Manager;
    // A node may have hundreds of devices, and tens of thousands of task logs.
    let logs = LazyCell::new(|| tasks.read());
    let load = |file: &GuestFile| guest::load(root, file, &storages);
    let runs = |file: &GuestFile| {
        file.node == node && running(root, file.kind, file.vmid) == Reading::Known(true)
    };
    let should_run = |guest: &Guest| {
        !guest.template && ha::starts_unattended(guest.onboot, managed.get(&guest.vmid))
    };
    let clusters = cluster_names(root, &storages);
    let mut guests = BTreeMap::new();
    for file in guests_of_node(root, &node)? {
        let vmid = file.vmid;
        let (guest, claims) = match load_with_claims(root, &file, &storages) {
            Ok(loaded) => loaded,
            Err(failure) => {
                guests.insert(vmid, unread_guest(failure, runs(&file)));
                continue;
            }
        };
        let written = guest.disks.iter().filter(|disk| disk.usage() == DiskUsage::ReadWrite);
        let specs: Vec<_> = written.filter_map(Disk::spec).collect();
        // While a guest is down, only its tasks and backups leave devices behind.
        let is_foreign = |mapping: &&Mapping| {
            specs.contains(&mapping.spec())
                && !mapping.made_at.is_some_and(|at| tasks.was_working_on(&logs, vmid, at))
        };
        let others = specs.iter().flat_map(|spec| index.naming(spec)).map(|(other, _)| other);
        let mut sharers = Vec::new();
        for other in others.filter(|other| other.vmid != vmid) {
            let starts_unattended = load(other).is_ok_and(|other| should_run(&other));
            let written = match starts_unattended {
                true => None,
                false => tasks.written_since_last_start(vmid, &root.path(&other.file)),
            };
            let runs = runs(other);
            sharers.push(DiskSharer { vmid: other.vmid, starts_unattended, runs, written });
        }
        let mut own_clusters = clusters.clone();
        own_clusters.retain(|storage, _| guest.disks.iter().any(|disk| disk.storage == *storage));
        let mut facts = GuestFacts {
            order: startup_order(root, &file).unwrap_or(u32::MAX),
            is_on_ceph: !guest.disks.is_empty(),
            clusters: own_clusters,
            starts_unattended: should_run(&guest),
            should_run: should_run(&guest),
            may_be_deferred: true,
            leave_to_person_after: None,
            ha: managed.contains_key(&vmid).then(|| match is_ha_armed {
                false => HaState::Frozen,
                true if ha::is_in_error_state(root, file.kind, vmid) => HaState::GaveUp,
                true => HaState::Active,
            }),
            lock: guest.locked().filter(|lock| *lock != "suspended").map(|lock| match lock {
                "backup" => ConfigLock::Backup,
                _ => ConfigLock::Other,
            }),
            has_process: runs(&file),
            mapped: mappings.iter().find(is_foreign).map(|mapping| mapping.id),
            sharers,
            claims,
            unread: None,
        };
        adjust(&guest, &mut facts);
        guests.insert(vmid, facts);
    }
    Ok(guests)
}

fn load_with_claims(
    root: &Root,
    file: &GuestFile,
    storages: &StorageConfig,
) -> Result<(Guest, Claims), Failure> {
    let guest = guest::load(root, file, storages)?;
    let claims =
        if guest.template { Claims::default() } else { read_claims(root, file, storages)? };
    Ok((guest, claims))
}

/// Such a guest keeps its place in the queue until its config can be read.
fn unread_guest(failure: Failure, has_process: bool) -> GuestFacts {
    GuestFacts {
        should_run: true,
        may_be_deferred: true,
        lock: Some(ConfigLock::Other),
        has_process,
        unread: Some(failure),
        ..GuestFacts::default()
    }
}

/// Names the cluster of each rbd storage without asking Ceph: by its fsid, or else its monitors.
fn cluster_names(root: &Root, storages: &StorageConfig) -> BTreeMap<String, String> {
    let fsids = Fsids::read(root, storages, &BTreeMap::new(), &[]);
    let mut names = BTreeMap::new();
    for storage in &storages.rbd {
        let name = fsids.of(&storage.id).or(storage.monhost.as_deref()).unwrap_or("the node's own");
        names.insert(storage.id.clone(), name.to_owned());
    }
    names
}

pub fn read_activity(root: &Root) -> Activity {
    Activity {
        terminals: read_terminals(root).into(),
        web_tasks: in_etc_pve(root, read_web_tasks),
        guests: in_etc_pve(root, read_outlines),
    }
}

/// A reading that overlaps an outage of /etc/pve proves nothing about what is missing.
fn in_etc_pve<T>(root: &Root, read: fn(&Root) -> Result<T, Failure>) -> Reading<T> {
    match read_without_outage(root, Duration::ZERO, || Ok(read(root))) {
        Ok(answer) => answer.into(),
        Err(outage) => Reading::Unknown(Failure::new("read /etc/pve", error_text(&outage))),
    }
}

/// Returns those of the guests that are VMs, and whose QEMU does not answer `query-status`. It only
/// answers once it has opened all disks.
pub fn silent_vms(root: &Root, vmids: &[u32]) -> BTreeSet<u32> {
    let mut vmids = vmids.to_vec();
    vmids.retain(|vmid| !matches!(find_guest(root, *vmid), Ok(Some(it)) if it.kind == Kind::Lxc));
    let answers = io_error_status::read_all(root, &vmids).into_iter();
    answers.filter(|(_, answer)| answer.known().is_none()).map(|(vmid, _)| vmid).collect()
}

/// Returns the mounts and swap spaces on each guest's devices. Open files and unused stacked
/// devices are left out, because multipathd and LVM leave those.
pub fn read_mounts(root: &Root, devices: &BTreeMap<u32, Vec<&str>>) -> MountScan {
    let mut names = Vec::new();
    for (&vmid, paths) in devices {
        names.extend(paths.iter().map(|path| (vmid, path.trim_start_matches("/dev/").to_owned())));
    }
    let mut mounts = BTreeMap::new();
    for (vmid, users) in read_holders(root, &names)? {
        mounts.insert(vmid, users.holders.iter().filter_map(as_mount).collect());
    }
    Ok(mounts)
}

fn as_mount(holder: &Holder) -> Option<DeviceMount> {
    let (directory, guest) = match holder {
        Holder::Mount { at, .. } => (Some(at.clone()), holder.guest().or(container_of(at))),
        Holder::Swap { .. } => (None, None),
        _ => return None,
    };
    Some(DeviceMount { device: holder.device().to_owned(), directory, guest })
}

/// Returns the container for which Proxmox VE mounts volumes in this directory.
fn container_of(directory: &str) -> Option<u32> {
    directory.strip_prefix("/var/lib/lxc/")?.split('/').next()?.parse().ok()
}

fn startup_order(root: &Root, file: &GuestFile) -> Option<u32> {
    let config = parse_config(file.kind, &file.file, &file.read(root).ok()?);
    vm_setting::startup_order(config.main.setting(file.kind, "startup")?).flatten()
}

pub fn read_units(root: &Root) -> Result<Units> {
    Ok(Units {
        has_quorum: pve_has_quorum(root),
        is_shutting_down: is_going_down() == Some(true),
        is_booting: is_at_work("pve-guests.service", "activating")?,
        has_bulk_start: is_at_work(BULK_START, "active")?,
    })
}

/// Whether a unit is in this state, or has a job. Early in the boot `pve-guests.service` is still
/// `inactive`, and only its job shows that it is going to run.
fn is_at_work(unit: &str, state: &str) -> Result<bool> {
    let show = Command::new("systemctl").args(["show", "--property=ActiveState,Job", unit]);
    let output = ask(&show.deadline(LIMIT))?.check()?.stdout;
    let output = String::from_utf8_lossy(&output);
    let value = |key: &str| output.lines().find_map(|line| line.strip_prefix(key));
    let active =
        value("ActiveState=").with_context(|| format!("no state of {unit} in: {output}"))?;
    Ok(active == state || value("Job=").is_some_and(|job| !job.is_empty()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{put, quorate_node};

    #[test]
    fn a_template_claims_no_disk() {
        let (_directory, root) = quorate_node();
        put(&root, "/etc/pve/storage.cfg", "");
        std::os::unix::fs::symlink("nodes/pve1", root.path("/etc/pve/local")).unwrap();
        for template in [0, 1] {
            let config = format!("template: {template}\nscsi1: /dev/sdb\n");
            put(&root, "/etc/pve/nodes/pve1/qemu-server/516.conf", config);
            let guests = read_guests(&root, &Tasks::from_now(&root), |_, _| ()).unwrap();
            assert_eq!(guests[&516].claims.disks.is_empty(), template == 1);
        }
    }

    #[test]
    fn guests_are_read_although_the_kernels_devices_cannot_be() {
        let (_directory, root) = quorate_node();
        put(&root, "/etc/pve/storage.cfg", "rbd: ceph\n\tpool rbd\n\tcontent images\n");
        let config = "onboot: 1\nscsi0: ceph:vm-516-disk-0\n";
        let node = node_name(&root).unwrap();
        put(&root, &format!("/etc/pve/nodes/{node}/qemu-server/516.conf"), config);
        put(&root, "/sys/bus/rbd/devices/0/pool", "rbd\n");
        assert!(sysfs::mappings(&root).known().is_none());
        let guests = read_guests(&root, &Tasks::from_now(&root), |_, _| ()).unwrap();
        assert!(guests[&516].should_run && guests[&516].mapped.is_none());
    }
}
