//! Findings about a device that has a disk's name but maps a different image.
//!
//! Proxmox VE uses the link /dev/rbd-pve/FSID/POOL/NAME, which udev creates from the image's name
//! at the time of the map. After `rbd rename A B; rbd create A`, the link leads to B's data, and a
//! guest with disk A would write there.

use crate::base::command::Command;
use crate::base::reading::Reading;
use crate::diagnose::finding::Finding;
use crate::diagnose::images::image::command;
use crate::diagnose::kernel::unmapping::{
    allow_by_age, allow_unmap, gave_up, unmap, unmap_by_hand,
};
use crate::diagnose::safety;
use crate::facts::ceph::image::ImageReading;
use crate::facts::krbd::Mapping;
use crate::facts::krbd::holders::Holder;
use crate::facts::pve::guest::RbdDriver;
use crate::facts::survey::{DiskFacts, Survey};
use crate::rbd::findings::{Code, RemedyKind, Severity, Variant};
use crate::settings::policy::Policy;
use crate::settings::trigger::Trigger;

pub fn findings(survey: &Survey, policy: &Policy, disk: &DiskFacts) -> Vec<Finding> {
    let by_kernel = disk.disk.access == RbdDriver::Krbd;
    let wrong_devices = survey.wrong_devices(disk).filter(|_| by_kernel);
    wrong_devices.map(|mapping| of_mapping(survey, policy, disk, mapping)).collect()
}

fn of_mapping(survey: &Survey, policy: &Policy, disk: &DiskFacts, mapping: &Mapping) -> Finding {
    let linked = disk.linked_number() == Some(mapping.id);
    let starts =
        survey.guest.node == survey.node.name && survey.node.running != Reading::Known(true);
    let detail = detail(disk, mapping, linked);
    // Without the link PVE does not find the device; but udev may make the link at any time.
    let severity = if linked && starts { Severity::Unsafe } else { Severity::Warning };
    let mut finding = Finding::new(Code::MappingOtherImage, detail).severity(severity);
    let action = unmap(mapping);
    let is_opened = policy.trigger == Trigger::BeforeStart && disk.disk.before_hook;
    let allow = || {
        policy.allow(&disk.disk.storage)?;
        safety::allow_guest(survey)?;
        allow_unmap(survey, mapping)?;
        if is_opened {
            return Err("Proxmox VE has opened it for this start".to_owned());
        }
        allow_by_age(survey, mapping, &policy.trigger)?;
        gave_up(survey, &action).map_or(Ok(()), Err)
    };
    let allowed = allow();
    finding = finding
        .commands(present_name(survey, disk, mapping))
        .commands([unmap_by_hand(survey, mapping)]);
    let Err(why) = allowed else {
        finding.remedy.actions = vec![action];
        return finding.fixed_by(RemedyKind::Automatic);
    };
    let users = survey.node.mapping_users.get(&mapping.id);
    let holders = users.and_then(|users| users.holders.known());
    if holders.is_some_and(|all| !all.is_empty() && all.iter().all(Holder::may_pass)) {
        return finding.unrepaired(why).told_as(Variant::OtherImageHeldForAMoment);
    }
    finding.unrepaired(why).fixed_by(RemedyKind::Manual)
}

fn detail(disk: &DiskFacts, mapping: &Mapping, linked: bool) -> String {
    let spec = disk.spec().map_or_default(|spec| spec.to_string());
    let name = match mapping.spec() {
        own if disk.spec().as_ref() == Some(&own) => {
            "mapped while it still had the disk's name".to_owned()
        }
        other => format!("mapped as {other}"),
    };
    let present = match &disk.reading {
        Some(ImageReading::Found(facts)) => format!("{spec} is {}", told(Some(&facts.id))),
        _ => format!("{spec} no longer exists"),
    };
    let link = if linked { ", and Proxmox VE's link to the disk points to it" } else { "" };
    format!(
        "/dev/rbd{} is {}, {name}{link}; {present}",
        mapping.id,
        told(mapping.image_id.as_deref())
    )
}

fn told(id: Option<&str>) -> String {
    match id {
        Some("") => "an image of format 1".to_owned(),
        Some(id) => format!("the image with the ID {id}"),
        None => "an image with an unknown id".to_owned(),
    }
}

/// Returns the command that shows the other image's current name, if the disk's storage can reach
/// it.
fn present_name(survey: &Survey, disk: &DiskFacts, mapping: &Mapping) -> Option<Command> {
    let storage = survey.storage_of(disk)?;
    let own = survey.identity(disk)?;
    let theirs = mapping.identity();
    let id = theirs.id.filter(|id| !id.is_empty())?;
    let here = (own.fsid, own.pool, own.namespace) == (theirs.fsid, theirs.pool, theirs.namespace);
    here.then(|| command("rbd", storage, "info --image-id", &[]).arg(id))
}
