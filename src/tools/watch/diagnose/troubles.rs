//! Derives the current problems from the last known state, for `watch`.

use crate::base::reading::{Failure, errno_text};
use crate::facts::ceph::cluster::NO_ANSWER;
use crate::facts::krbd::Mapping;
use crate::facts::pve::guest::RbdDriver;
use crate::facts::pve::qemu::QemuFacts;
use crate::rbd::address::host_of;
use crate::rbd::blocklist::{BlocklistEntry, entry_of};
use crate::rbd::findings::Code;
use crate::rbd::lock::LOST_AFTER;
use crate::tools::watch::diagnose::memory::{FailureCause, KnownCluster, Memory, QUIET};
use crate::tools::watch::diagnose::trouble::{Trouble, TroubleKey};
use crate::tools::watch::facts::RunningDisk;
use libc::ESHUTDOWN;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How long an image may go without a watcher from this node before that is reported. An alert
/// wakes someone up, so the client gets two more attempts, ten seconds apart, to re-register its
/// watch. After an OSD restart, every client needs one.
const REWATCH_GRACE: Duration = Duration::from_secs(2 * LOST_AFTER);
/// The number of consecutive timeouts before a cluster is reported. A monitor election takes
/// seconds.
const UNANSWERED: u32 = 2;

type Wrong = BTreeMap<TroubleKey, Trouble>;

pub fn now(memory: &Memory, now: Duration) -> Wrong {
    let mut wrong = Wrong::new();
    own(memory, &mut wrong);
    for (place, cluster) in &memory.clusters {
        silent(memory, place, cluster, &mut wrong);
        listed(memory, place, cluster, &mut wrong);
    }
    for mapping in memory.mappings.iter().filter(|mapping| !memory.is_off(mapping)) {
        dead_client(memory, mapping, &mut wrong);
        failed_io(memory, mapping, now, &mut wrong);
    }
    for trouble in wrong.values_mut().filter(|trouble| trouble.code == Code::ClientDead) {
        add_guests_without_hook(memory, trouble);
    }
    for disk in &memory.disks {
        dead_disk(memory, disk, &mut wrong);
    }
    for disk in &memory.disks {
        lost_watch(memory, disk, &mut wrong);
    }
    let causes = causes(memory, now, &wrong);
    for (vmid, qemu) in &memory.paused {
        let trouble = paused(memory, *vmid, qemu, &causes);
        wrong.insert(TroubleKey::paused(*vmid), trouble);
    }
    wrong.values_mut().for_each(|trouble| add_report_only(memory, trouble));
    wrong
}

/// Says for which of the affected guests a new start would repair nothing.
fn add_report_only(memory: &Memory, trouble: &mut Trouble) {
    let guests = trouble.guests.intersection(&memory.report_only);
    let guests = Vec::from_iter(guests.map(u32::to_string)).join(", ");
    if !guests.is_empty() {
        trouble.seen += &format!("; the hook would not act for guest {guests} (`mode: report`)");
    }
}

/// Returns, for each guest, the most certain of the current problems that could pause it. Among
/// equals, that is one of a disk whose request has failed.
pub fn causes(memory: &Memory, now: Duration, wrong: &Wrong) -> BTreeMap<u32, FailureCause> {
    let mut causes: BTreeMap<u32, FailureCause> = BTreeMap::new();
    let fenced = Vec::from_iter(memory.disks.iter().filter_map(|it| fenced_and_paused(memory, it)));
    for code in [Code::DiskDead, Code::ClusterSilent, Code::IoErrors] {
        let mut troubles = Vec::from_iter(wrong.values().chain(&fenced));
        troubles.retain(|trouble| trouble.code == code);
        troubles.sort_by_key(|trouble| !is_of_failed_disk(memory, trouble));
        for trouble in troubles {
            for vmid in &trouble.guests {
                causes.entry(*vmid).or_insert_with(|| FailureCause::new(now, trouble));
            }
        }
    }
    causes
}

/// Describes a paused guest's librbd disk whose client is on the blocklist. That explains the pause
/// before a query of the image confirms that the disk is dead.
fn fenced_and_paused(memory: &Memory, disk: &RunningDisk) -> Option<Trouble> {
    if disk.access != RbdDriver::Librbd || !memory.paused.contains_key(&disk.vmid) {
        return None;
    }
    let image = memory.image(disk)?;
    let address = image.fenced_owner.as_ref().or(image.watched_by.as_ref())?;
    let entry = entry_of(address, &memory.clusters.get(&disk.cluster)?.blocklist)?;
    Some(dead_librbd_disk(memory, disk, address, &entry.until))
}

fn is_of_failed_disk(memory: &Memory, trouble: &Trouble) -> bool {
    let qemu = trouble.guests.first().and_then(|vmid| memory.paused.get(vmid));
    qemu.zip(trouble.disk.as_ref()).is_some_and(|(qemu, disk)| qemu.failed.contains_key(disk))
}

/// Reports a guest paused by an I/O error, with a current or recent problem as the cause. The guest
/// stays paused even if the cluster has recovered.
fn paused(
    memory: &Memory,
    vmid: u32,
    qemu: &QemuFacts,
    causes: &BTreeMap<u32, FailureCause>,
) -> Trouble {
    let cause = causes.get(&vmid).or_else(|| memory.causes.get(&vmid));
    let disk_of_cause = cause.and_then(|cause| cause.disk.as_ref());
    let disks = memory.disks.iter().filter(|disk| disk.vmid == vmid);
    let failed = disks.filter(|disk| qemu.failed.contains_key(&disk.key));
    let disk = failed.min_by_key(|disk| Some(&disk.key) != disk_of_cause);
    let why = cause.map_or("the cause is not known", |cause| cause.seen.as_str());
    let seen = match disk_of_cause {
        Some(other) if !qemu.failed.contains_key(other) => {
            format!("{}; of {other}: {why}", qemu.failures())
        }
        _ => format!("{}: {why}", qemu.failures()),
    };
    let trouble = Trouble {
        errno: cause.and_then(|cause| cause.errno),
        ..Trouble::new(Code::GuestPaused, seen)
    };
    match disk {
        Some(disk) => trouble.of_disk(disk),
        None => Trouble { guests: [vmid].into(), ..trouble },
    }
}

/// Reports what the watcher itself cannot read.
fn own(memory: &Memory, wrong: &mut Wrong) {
    for (code, what, failure) in [
        (Code::PveUnreadable, "pve", &memory.pve),
        (Code::CannotLook, "mappings", &memory.sysfs),
        (Code::CannotLook, "kernel log", &memory.log),
    ] {
        if let Some(failure) = failure {
            let trouble =
                Trouble { errno: failure.errno, ..Trouble::new(code, failure.to_string()) };
            wrong.insert(TroubleKey::new(code, what), trouble);
        }
    }
}

fn silent(memory: &Memory, place: &str, cluster: &KnownCluster, wrong: &mut Wrong) {
    let Some(failure) = &cluster.failure else { return };
    // No answer at all, as opposed to an error reply.
    let silent = failure.is_one_of(&NO_ANSWER);
    if silent && cluster.failures < UNANSWERED {
        return;
    }
    let code = if silent { Code::ClusterSilent } else { Code::CannotLook };
    let disks = || memory.disks.iter().filter(|disk| disk.cluster == place);
    let storages: BTreeSet<&str> = disks().map(|disk| disk.storage.as_str()).collect();
    let trouble = Trouble {
        guests: disks().map(|disk| disk.vmid).collect(),
        storage: Some(storages.into_iter().collect::<Vec<_>>().join(", ")),
        fsid: cluster.fsid.clone(),
        errno: failure.errno,
        ..Trouble::new(code, failure.to_string())
    };
    wrong.insert(TroubleKey::new(code, cluster.name(place)), trouble);
}

/// Reports blocklist entries for this node, except for clients that are known to be in use.
fn listed(memory: &Memory, place: &str, cluster: &KnownCluster, wrong: &mut Wrong) {
    let hosts = memory.hosts(place);
    let fsid = cluster.fsid.clone().unwrap_or_default();
    let used = |address: &str| {
        memory.mappings.iter().any(|mapping| mapping.client_address == address)
            || memory.images.values().any(|image| {
                [&image.watched_by, &image.fenced_owner]
                    .map(Option::as_deref)
                    .contains(&Some(address))
            })
    };
    let guests =
        || memory.disks.iter().filter(|disk| disk.cluster == place).map(|disk| disk.vmid).collect();
    for entry in &cluster.blocklist {
        let alone = std::slice::from_ref(entry);
        let all =
            cluster.own.iter().any(|own| entry_of(own, alone).is_some() && own != &entry.address);
        let seen = format!("{} until {}", entry.address, entry.until);
        let new_trouble = |code| Trouble {
            fsid: Some(fsid.clone()),
            client: Some(entry.address.clone()),
            ..Trouble::new(code, seen.clone())
        };
        let key = |code| TroubleKey::new(code, format!("{fsid} {}", entry.address));
        if all {
            let trouble = Trouble { guests: guests(), ..new_trouble(Code::NodeFenced) };
            wrong.insert(key(Code::NodeFenced), trouble);
        } else if is_client_of(entry, &hosts) && !used(&entry.address) {
            wrong.insert(key(Code::BlocklistEntry), new_trouble(Code::BlocklistEntry));
        }
    }
}

/// Whether the entry is for a single client on one of these hosts. Daemons have a port; clients
/// have port 0.
fn is_client_of(entry: &BlocklistEntry, hosts: &BTreeSet<std::net::IpAddr>) -> bool {
    let place = entry.address.split('/').next().unwrap_or_default();
    !entry.range
        && place.ends_with(":0")
        && host_of(&entry.address).is_some_and(|host| hosts.contains(&host))
}

/// Why a mapping's client is known to be dead, in words.
fn dead(memory: &Memory, mapping: &Mapping) -> Option<String> {
    let address = &mapping.client_address;
    if let Some(until) = memory.fenced.get(address) {
        return Some(format!("client {address}, put on the OSD blocklist until {until}"));
    }
    let is_killed = memory.is_killed(address);
    is_killed
        .then(|| format!("client {address}, whose requests fail with {}", errno_text(ESHUTDOWN)))
}

fn dead_client(memory: &Memory, mapping: &Mapping, wrong: &mut Wrong) {
    let Some(why) = dead(memory, mapping) else { return };
    let fsid = &mapping.fsid;
    let address = &mapping.client_address;
    let trouble = wrong
        .entry(TroubleKey::new(Code::ClientDead, format!("{fsid} {address}")))
        .or_insert_with(|| Trouble {
            fsid: Some(fsid.clone()),
            client: Some(address.clone()),
            errno: Some(ESHUTDOWN),
            ..Trouble::new(Code::ClientDead, format!("{why}; mapped through it:"))
        });
    let comma = if trouble.seen.ends_with(':') { "" } else { "," };
    trouble.seen += &format!("{comma} /dev/rbd{}", mapping.id);
    if let Some(disk) = memory.disk_of(mapping) {
        trouble.seen += &format!(" (guest {})", disk.vmid);
        trouble.guests.insert(disk.vmid);
    }
}

/// Names the guests that may map a disk through a dead client before the hook can prevent it.
/// Whether they would is for `check` to say: the watcher reads no image of a stopped guest.
fn add_guests_without_hook(memory: &Memory, trouble: &mut Trouble) {
    let is_elsewhere = |storage: &str| {
        let disk = memory.disks.iter().find(|disk| disk.storage == storage);
        let fsid = disk.and_then(|disk| memory.clusters.get(&disk.cluster)?.fsid.as_ref());
        fsid.is_some_and(|fsid| Some(fsid) != trouble.fsid.as_ref())
    };
    let guests = memory.mapped_without_hook.iter().filter(|(_, storage)| !is_elsewhere(storage));
    let guests: BTreeSet<u32> = guests.map(|(vmid, _)| *vmid).collect();
    if !guests.is_empty() {
        let guests = Vec::from_iter(guests.iter().map(u32::to_string)).join(", ");
        trouble.seen += &format!(
            "; a plain start, or a container's reboot from inside, may fail for guest {guests}"
        );
    }
}

fn failed_io(memory: &Memory, mapping: &Mapping, now: Duration, wrong: &mut Wrong) {
    let device = memory.devices.get(&(mapping.id, mapping.client_address.clone()));
    let Some(error) = device.and_then(|device| device.error.as_ref()) else { return };
    if now.saturating_sub(error.at) > QUIET {
        return;
    }
    let words = Failure::errno("", error.errno).message;
    let seen = format!(
        "/dev/rbd{}: a {} failed with error {} ({words})",
        mapping.id, error.operation, error.errno
    );
    let trouble =
        Trouble { errno: Some(error.errno), ..of_mapping(memory, mapping, Code::IoErrors, seen) };
    let subject = format!("{} {}", mapping.id, mapping.client_address);
    wrong.insert(TroubleKey::new(Code::IoErrors, subject), trouble);
}

/// Creates a problem for a mapping, attributed to the guest that runs on it.
fn of_mapping(memory: &Memory, mapping: &Mapping, code: Code, seen: String) -> Trouble {
    let trouble = Trouble::new(code, seen);
    let trouble = match memory.disk_of(mapping) {
        Some(disk) => trouble.of_disk(disk),
        None => Trouble { image: Some(mapping.spec().to_string()), ..trouble },
    };
    Trouble {
        device: Some(mapping.id),
        fsid: Some(mapping.fsid.clone()),
        client: Some(mapping.client_address.clone()),
        ..trouble
    }
}

fn dead_disk(memory: &Memory, disk: &RunningDisk, wrong: &mut Wrong) {
    let key = TroubleKey::disk(Code::DiskDead, disk);
    if let Some(mapping) = memory.mapping_of(disk) {
        if let Some(why) = dead(memory, mapping) {
            let seen = format!("/dev/rbd{}: {why}", mapping.id);
            let trouble = of_mapping(memory, mapping, Code::DiskDead, seen);
            wrong.insert(key, Trouble { errno: Some(ESHUTDOWN), ..trouble.of_disk(disk) });
        }
        if let Some(until) = writes_again(memory, disk, mapping) {
            let seen = format!(
                "/dev/rbd{}: client {} was on the OSD blocklist until {until}",
                mapping.id, mapping.client_address
            );
            let trouble = of_mapping(memory, mapping, Code::UnlockedWrites, seen).of_disk(disk);
            wrong.insert(TroubleKey::disk(Code::UnlockedWrites, disk), trouble);
        }
    } else if let Some((address, until)) = dead_process(memory, disk) {
        wrong.insert(key, dead_librbd_disk(memory, disk, address, until));
    }
}

fn dead_librbd_disk(memory: &Memory, disk: &RunningDisk, address: &str, until: &str) -> Trouble {
    let seen = format!("QEMU's client {address}, put on the OSD blocklist until {until}");
    let fsid = memory.clusters.get(&disk.cluster).and_then(|cluster| cluster.fsid.clone());
    Trouble {
        fsid,
        client: Some(address.to_owned()),
        errno: Some(ESHUTDOWN),
        ..Trouble::new(Code::DiskDead, seen).of_disk(disk)
    }
}

/// Returns when the blocklist entry of a disk's kernel client expired, if it has and the guest is
/// running. Such a client does not re-register its watch, yet its writes succeed
/// (`rbd_reregister_watch` in Linux).
fn writes_again<'a>(memory: &'a Memory, disk: &RunningDisk, mapping: &Mapping) -> Option<&'a str> {
    let until = memory.fenced.get(&mapping.client_address)?;
    let cluster = memory.clusters.get(&disk.cluster).filter(|cluster| cluster.failure.is_none())?;
    let is_listed = entry_of(&mapping.client_address, &cluster.blocklist).is_some();
    let is_unwatched = memory.image(disk)?.missing_since.is_some();
    let runs = !memory.paused.contains_key(&disk.vmid);
    (disk.writes && is_unwatched && !is_listed && runs).then_some(until.as_str())
}

/// The client that QEMU was seen to watch a disk's image with, if it is on the blocklist and QEMU
/// has no other since.
fn dead_process<'a>(memory: &'a Memory, disk: &RunningDisk) -> Option<(&'a str, &'a str)> {
    let image = memory.image(disk).filter(|_| disk.access == RbdDriver::Librbd)?;
    let address = image.watched_by.as_deref()?;
    let until = memory.fenced.get(address)?;
    image.missing_since.is_some().then_some((address, until))
}

/// Whether a missing watch on this disk's image would be a problem. A writable mapping always has a
/// watch. QEMU is expected to have one only if it had one before, because it also opens disks
/// without writing to them.
pub fn may_be_lost(memory: &Memory, disk: &RunningDisk) -> bool {
    let watched = memory.image(disk).is_some_and(|image| image.watched_by.is_some());
    let mapping = memory.mapping_of(disk);
    let mapped = mapping.is_some_and(|mapping| mapping.read_only == Some(false));
    let known_dead = mapping.is_some_and(|mapping| dead(memory, mapping).is_some());
    (mapped || watched) && (mapping.is_some() || disk.access == RbdDriver::Librbd) && !known_dead
}

fn lost_watch(memory: &Memory, disk: &RunningDisk, wrong: &mut Wrong) {
    let client = memory.mapping_of(disk).map(|mapping| &mapping.client_address);
    // A disk that was mapped anew has a client that was not looked for yet.
    let image = memory.image(disk).filter(|image| image.looked_for.as_ref() == client);
    let since = image.and_then(|image| Some((image.missing_since?, image.asked?)));
    let Some((since, asked)) = since.filter(|_| may_be_lost(memory, disk)) else { return };
    let known = wrong.contains_key(&TroubleKey::disk(Code::DiskDead, disk));
    if known || asked.saturating_sub(since) < REWATCH_GRACE {
        return;
    }
    let fsid = memory.clusters.get(&disk.cluster).and_then(|cluster| cluster.fsid.clone());
    let seen = format!(
        "no client of this node has watched {} for {} s or more",
        disk.image,
        REWATCH_GRACE.as_secs()
    );
    let trouble = match memory.mapping_of(disk) {
        Some(mapping) => of_mapping(memory, mapping, Code::WatchLost, seen).of_disk(disk),
        None => Trouble { fsid, ..Trouble::new(Code::WatchLost, seen).of_disk(disk) },
    };
    wrong.insert(TroubleKey::disk(Code::WatchLost, disk), trouble);
}
