//! Fits the advice for a disk that is in use to its other user. Another guest may be its rightful
//! owner, as after a hot-plug, so the line in this guest's config may be the mistake. Pure.

use crate::diagnose::clients::second_writer::why_not_written;
use crate::diagnose::disk_of;
use crate::diagnose::finding::Finding;
use crate::facts::survey::{DiskFacts, Survey};
use crate::facts::watcher_location::WatcherLocation;
use crate::rbd::findings::{Advice, Code, Variant};

pub(crate) fn fit_advice(survey: &Survey, finding: &mut Finding) {
    let disk = disk_of(survey, finding);
    let Some(disk) = disk else { return };
    let owner = match finding.code {
        Code::InUseElsewhere => by_watches(survey, disk),
        Code::MappingBusy => by_holders(survey, disk),
        Code::InUseAllowed if spoils_copy(survey, disk) => {
            *finding = finding.clone().told_as(Variant::CopyWillBeInconsistent);
            return;
        }
        _ => None,
    };
    let Some(owner) = owner else { return };
    let (vmid, key) = (survey.guest.vmid.to_string(), disk.disk.key.clone());
    let advice = Advice::UsedByOtherGuest { owner, vmid, key }.text();
    if finding.code == Code::MappingBusy {
        // The device is the other guest's.
        finding.remedy.commands.clear();
    }
    // This replaces the advice to stop whatever has the disk open, and keeps the details after it.
    finding.remedy.text = finding.remedy.text.replacen(finding.code.remedy(), &advice, 1);
}

fn spoils_copy(survey: &Survey, disk: &DiskFacts) -> bool {
    survey.node.copied_disks.contains(&disk.disk.key) && why_not_written(survey, disk).is_none()
}

/// Describes the other guest that all watches on the image belong to.
fn by_watches(survey: &Survey, disk: &DiskFacts) -> Option<String> {
    let own = survey.guest.vmid;
    let watchers = disk.facts()?.watchers.known()?.iter();
    only(watchers.map(|watcher| match survey.node.watcher_locations.get(&watcher.address)? {
        // Only their configs are known from here.
        WatcherLocation::Node { name, guests } => {
            let vmid = guests.parse().ok().filter(|vmid: &u32| *vmid != own)?;
            Some(format!("Most likely guest {vmid} on node {name}"))
        }
        here => of_this_node(here.guest_here().filter(|vmid| *vmid != own)),
    }))
}

/// Describes the other guest that alone has the image's devices open.
fn by_holders(survey: &Survey, disk: &DiskFacts) -> Option<String> {
    let mappings = survey.mappings().filter(|mapping| survey.is_mapping_of(disk, mapping));
    let users = mappings.filter_map(|mapping| survey.node.mapping_users.get(&mapping.id));
    only(
        users
            .filter_map(|users| users.holders.known())
            .flatten()
            .map(|holder| of_this_node(holder.guest().filter(|vmid| *vmid != survey.guest.vmid))),
    )
}

fn of_this_node(vmid: Option<u32>) -> Option<String> {
    Some(format!("Guest {} on this node", vmid?))
}

fn only(mut owners: impl Iterator<Item = Option<String>>) -> Option<String> {
    let first = owners.next()??;
    owners.all(|other| other.as_ref() == Some(&first)).then_some(first)
}
