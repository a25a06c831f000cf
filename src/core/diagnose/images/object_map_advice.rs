//! Advice about flagged and suspect object maps: who will rebuild them, and how to do it by hand
//! where the tool never does. [`crate::diagnose::images::object_map`] decides what is changed.

use crate::diagnose::finding::Finding;
use crate::diagnose::images::image::ImageCase;
use crate::diagnose::images::rebuild_budget;
use crate::diagnose::safety;
use crate::facts::ceph::object_maps::ObjectMaps;
use crate::facts::pve::our_snippet::ours;
use crate::rbd::findings::{Advice, Code, Variant};
use crate::settings::Mode;

/// Whether `repair` may change the image's object maps once the guest is stopped and nothing else
/// uses the image. Advice must not name `repair` otherwise.
pub fn may_be_repaired(image: &ImageCase) -> bool {
    image.settings.mode == Mode::Repair
        && image.settings.change.object_map
        && !image.survey.guest.template
        && !image.disk.is_dropped()
        && safety::allow_header(image.facts).is_ok()
}

/// Whether a finding is about object maps, and its advice does not rely on `repair`.
pub fn is_left_by_repair(finding: &Finding) -> bool {
    finding.code == Code::ObjectMapInvalid
        && !is_only_rebuilt_by_repair(finding)
        && !finding.is_told_as(&Variant::SuspectMaps)
}

/// Whether a finding is about flagged maps that `repair` rebuilds, but the hook does not.
pub fn is_only_rebuilt_by_repair(finding: &Finding) -> bool {
    let advice = Advice::OnlyRepairRebuilds { vmid: String::new(), why: String::new() };
    finding.remedy.row == advice.row().name
}

/// Says who rebuilds the flagged maps of an image that has no suspects.
pub fn for_flagged_maps(image: &ImageCase, maps: &ObjectMaps, finding: Finding) -> Finding {
    if maps.nameless().is_some_and(|map| map.is_of_group) {
        return finding.advised(&Advice::KeepFlagsForGroup);
    }
    if !may_be_repaired(image) || maps.allow_rebuilds().is_err() {
        return finding;
    }
    let vmid = image.survey.guest.vmid.to_string();
    finding.advised(&match why_no_start_rebuilds(image) {
        Some(why) => Advice::OnlyRepairRebuilds { vmid, why: why.to_owned() },
        None => Advice::NextStartRebuilds,
    })
}

fn why_no_start_rebuilds(image: &ImageCase) -> Option<&'static str> {
    let hookscript = image.survey.guest.hookscript.as_deref();
    if !image.trigger.is_by_pve() && hookscript.and_then(ours).is_none() {
        Some("the guest does not have the hook")
    } else if image.disk.disk.before_hook {
        Some("Proxmox VE maps this disk before it calls the hook")
    } else if !rebuild_budget::fits_next_start(image.survey, image.guest_settings, image.disk) {
        Some("it would take too long before a start")
    } else {
        None
    }
}

/// Replaces the advice to run `repair`, which would leave these suspect maps alone, with the
/// commands that rebuild them.
pub fn for_suspects_left_alone(
    image: &ImageCase,
    maps: &ObjectMaps,
    mut finding: Finding,
) -> Finding {
    finding.remedy.commands.clear();
    if maps.allow_rebuilds().is_err() || safety::allow_header(image.facts).is_err() {
        return finding.advised(&Advice::NoRollbackForNow);
    }
    let closed = if image.by_kernel() {
        "the guest is stopped and the image is unmapped".to_owned()
    } else {
        "the guest is stopped".to_owned()
    };
    let advice = if image.facts.is_parent() {
        Advice::RebuildParentByHand { closed }
    } else {
        Advice::RebuildByHand { closed }
    };
    let rebuilds = Vec::from_iter(maps.rebuilds().into_iter().map(|change| image.action(change)));
    finding.advised(&advice).commands(image.lines_for(&rebuilds))
}
