//! `doctor` checks of this node's kernel clients: whether one is dead, which guests the hook comes
//! too late for, and which images still have the `noshare` that it added.

use crate::base::reading::Reading;
use crate::diagnose::kernel::maps_without_hook::{hook_too_late, is_left_over};
use crate::facts::ceph::cluster::ClusterFacts;
use crate::facts::krbd::Mapping;
use crate::facts::survey::{DiskFacts, Survey};
use crate::rbd::blocklist::entry_of;
use crate::rbd::findings::Advice;
use crate::tools::doctor::diagnose::DoctorCheck;
use crate::tools::doctor::facts::DoctorFacts;
use std::collections::BTreeMap;

pub(super) fn checks(facts: &DoctorFacts) -> Vec<DoctorCheck> {
    let mut checks = Vec::from_iter(dead_clients(facts));
    match &facts.without_hook {
        Reading::Known(surveys) => {
            checks.extend(too_late(surveys).into_iter().chain(left(surveys)).chain(unread(surveys)))
        }
        Reading::Unknown(failure) => {
            let detail = format!("the guests' images were not read: {failure}");
            checks.push(DoctorCheck::unknown("map-options", detail));
        }
    }
    checks
}

/// Returns `None` if the kernel has no client.
fn dead_clients(facts: &DoctorFacts) -> Option<DoctorCheck> {
    let name = "kernel-clients";
    let mappings = match &facts.kernel.mappings {
        Reading::Known(mappings) if mappings.is_empty() => return None,
        Reading::Known(mappings) => mappings,
        Reading::Unknown(failure) => {
            let detail = format!("it is not known what the kernel has mapped: {failure}");
            return Some(DoctorCheck::unknown(name, detail));
        }
    };
    let storages = facts.storages.known().into_iter().flatten();
    let clusters: Vec<&ClusterFacts> =
        storages.filter_map(|storage| Some(&storage.cluster.known()?.0)).collect();
    let blocklist = |mapping: &Mapping| {
        let own = clusters.iter().filter(|cluster| cluster.fsid == mapping.fsid);
        own.filter_map(|cluster| cluster.blocklist.known()).next()
    };
    let mut dead = BTreeMap::<String, Vec<String>>::new();
    let mut unknown = Vec::new();
    for mapping in mappings.iter() {
        let address = &mapping.client_address;
        let device = format!("/dev/rbd{}", mapping.id);
        match blocklist(mapping).map(|list| entry_of(address, list)) {
            Some(Some(entry)) => {
                let client = format!("{address} is on the OSD blocklist until {}", entry.until);
                dead.entry(client).or_default().push(format!("{device} ({})", mapping.spec()));
            }
            Some(None) => {}
            None => unknown.push(device),
        }
    }
    let dead = dead.iter().map(|(client, devices)| {
        format!("the kernel client at {client}, so these disks are dead: {}", devices.join(", "))
    });
    Some(match (dead.collect::<Vec<_>>().join("; "), unknown.join(", ")) {
        (dead, _) if !dead.is_empty() => {
            DoctorCheck::fail(name, dead).remedy(&Advice::RestartOnDeadClient)
        }
        (_, unknown) if !unknown.is_empty() => {
            let detail = format!("the blocklist of the cluster of {unknown} was not read");
            DoctorCheck::unknown(name, detail)
        }
        _ => DoctorCheck::ok(name, "none is on the OSD blocklist"),
    })
}

fn too_late(surveys: &[Survey]) -> Option<DoctorCheck> {
    let (disks, _) = disks_where(surveys, |survey, disk| hook_too_late(survey, disk).is_some())?;
    let detail = format!(
        "a start, or a container's reboot from inside, may map these through a dead kernel client \
            before the hook can prevent it: {disks}"
    );
    Some(DoctorCheck::warn("hook-too-late", detail).remedy(&Advice::StartBesideDeadClient))
}

/// Names the disks about which [`too_late`] and [`left`] could not find out.
fn unread(surveys: &[Survey]) -> Option<DoctorCheck> {
    let (disks, _) = disks_where(surveys, |survey, disk| {
        survey.is_unanswered() && disk.disk.is_mapped_without_hook() && disk.facts().is_none()
    })?;
    let detail = format!("Ceph did not answer in time for these disks: {disks}");
    Some(DoctorCheck::unknown("disks-not-read", detail))
}

fn left(surveys: &[Survey]) -> Option<DoctorCheck> {
    let (disks, guests) = disks_where(surveys, is_left_over)?;
    let detail = format!(
        "the hook added noshare to the map options of these while a kernel client was dead, and \
            that is no longer needed: {disks}"
    );
    Some(DoctorCheck::warn("map-options", detail).remedy(&Advice::RestoreMapOptions { guests }))
}

/// Lists the disks that pass the test (`516 ide2, 601 rootfs`) and their guests (`516 601`).
/// Returns `None` if there is none.
fn disks_where(
    surveys: &[Survey],
    is_wanted: impl Fn(&Survey, &DiskFacts) -> bool,
) -> Option<(String, String)> {
    let mut disks = Vec::new();
    let mut guests = Vec::new();
    for survey in surveys {
        for disk in survey.disks.iter().filter(|disk| is_wanted(survey, disk)) {
            disks.push(format!("{} {}", survey.guest.vmid, disk.disk.key));
            guests.push(survey.guest.vmid.to_string());
        }
    }
    guests.dedup();
    (!disks.is_empty()).then(|| (disks.join(", "), guests.join(" ")))
}
