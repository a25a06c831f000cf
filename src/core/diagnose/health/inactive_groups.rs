//! Findings about inactive placement groups in the pools that have a guest's data.
//!
//! An image opens as long as the few groups with its metadata are active. Its data is spread over
//! all groups of its pool, so a single inactive one makes parts of the disk hang.

use crate::base::command::Command;
use crate::base::reading::{Failure, Reading};
use crate::diagnose::finding::Finding;
use crate::diagnose::health::osd_flags::{with_nodown, with_noup};
use crate::diagnose::health::pool_availability::pools;
use crate::diagnose::health::silent_osds::SilentImage;
use crate::diagnose::health::{activating, silent_osds};
use crate::diagnose::remedies::daemons::DaemonManagement;
use crate::facts::ceph::cluster::{
    ClusterFacts, GROUPS_IN_HEALTH_DETAIL, InactiveCause, InactivePool, Osds, is_peering,
};
use crate::facts::survey::{DiskFacts, Survey};
use crate::rbd::features::Features;
use crate::rbd::findings::{Advice, Code, RemedyKind, Variant};
use std::collections::BTreeSet;

/// Reports the inactive placement groups in the pools that the disks on these storages read from.
/// The start hangs only if one of the guest's images does not answer either.
pub(crate) fn finding(
    survey: &Survey,
    facts: &ClusterFacts,
    storages: &[String],
) -> Option<Finding> {
    let is_stuck = |pool: &str| is_stuck(survey, facts, pool);
    let disks = || survey.disks.iter().filter(|disk| storages.contains(&disk.disk.storage));
    let mut ours = pools(survey, storages);
    ours.extend(disks().flat_map(|disk| pools_of_parents(survey, disk)));
    ours.retain(|pool| facts.inactive_pool(pool).is_some() || is_stuck(pool));
    ours.retain(|pool| !silent_osds::lacks_osds_by_rule(facts, pool));
    if ours.is_empty() {
        return None;
    }
    let detail: Vec<String> = ours.iter().map(|pool| describe_pool(facts, pool)).collect();
    let mut finding = Finding::new(Code::PlacementGroupsInactive, detail.join("; "))
        .commands(["ceph health detail", "ceph osd tree"].map(Command::words))
        .fixed_by(RemedyKind::Wait);
    // Until the health names a pool's groups, only the image's own finding stops the start.
    let is_listed = |pool: &str| facts.inactive_pool(pool).is_some_and(|found| !found.is_early);
    let stops_start = disks()
        .any(|disk| is_silent(disk) && (is_listed(&disk.disk.pool) || is_stuck(&disk.disk.pool)));
    if !stops_start {
        finding = finding.told_as(Variant::ImagesAnswer);
    }
    if ours.iter().any(|pool| is_stuck(pool)) {
        let mut sections = storages.iter().filter_map(|id| survey.storages.get(id));
        let is_local = sections.any(|storage| storage.section.monhost.is_none());
        return Some(activating::explain(finding, facts, survey.guest.vmid, is_local));
    }
    let found: Vec<&InactivePool> = ours.iter().filter_map(|it| facts.inactive_pool(it)).collect();
    let cause = found.iter().map(|pool| pool.known_cause()).max()?;
    if cause == InactiveCause::OsdUnheard && !disks().any(is_silent) {
        return Some(finding.told_as(Variant::GroupsUnreported));
    }
    let osds = facts.known_osds();
    if let Some(osds) = osds {
        finding.detail += &describe_missing_osds(osds, cause);
        finding = finding.listing(&osds.down, ", ").listing(&osds.removed, ", ");
    }
    let daemons = DaemonManagement::of(&survey.storages.get(storages.first()?)?.section);
    // The advice to keep the disks of removed OSDs must stay first.
    let may_be_on_removed = osds.is_some_and(|osds| osds.may_miss_removed_ones(cause));
    if !may_be_on_removed && disks().any(|disk| names_osds(facts, daemons, disk)) {
        finding.caused_by = Some(Code::OsdsSilent);
    }
    if found.iter().flat_map(|pool| &pool.groups).all(|group| is_peering(group)) {
        let finding = with_nodown(finding.told_as(Variant::GroupsStayPeering), facts);
        return Some(with_noup(finding, facts));
    }
    Some(advise(finding, facts, cause, daemons))
}

/// Whether the finding about the disk's image names OSDs that are down or do not answer.
fn names_osds(facts: &ClusterFacts, daemons: DaemonManagement, disk: &DiskFacts) -> bool {
    let (Some(image), Some(failure)) = (&disk.spec(), disk.failure()) else { return false };
    is_silent(disk) && SilentImage { facts, daemons, image, failure }.by_named_osds().is_some()
}

/// Says what has to come back for groups that are inactive for this cause.
fn advise(
    finding: Finding,
    facts: &ClusterFacts,
    cause: InactiveCause,
    daemons: DaemonManagement,
) -> Finding {
    let Some(osds) = facts.known_osds() else {
        return match cause {
            InactiveCause::Unreported => finding.told_as(Variant::GroupsNotFound),
            _ => with_noup(finding, facts),
        };
    };
    if osds.may_have_lost_groups(cause) {
        let recovery = Advice::RecoverGroups.text();
        if osds.removed.is_empty() {
            return finding.told_as(Variant::GroupsNotBackYet { recovery });
        }
        return finding.told_as(Variant::GroupsLost { recovery });
    }
    if osds.down.is_empty() {
        let variant = match cause {
            InactiveCause::Waiting => Variant::GroupsLackOsds,
            _ => Variant::GroupsNotFound,
        };
        return with_noup(finding.told_as(variant), facts);
    }
    let start = daemons.start_osds();
    let finding = with_noup(finding.told_as(Variant::GroupsOfOsdsDown { start }), facts);
    if osds.may_miss_removed_ones(cause) {
        let advice = finding.remedy.text.clone();
        return finding.told_as(Variant::GroupsPerhapsOnRemovedOsds { advice });
    }
    finding
}

fn describe_pool(facts: &ClusterFacts, pool: &str) -> String {
    let Some(InactivePool { count, groups, .. }) = facts.inactive_pool(pool) else {
        let count = activating::count(facts);
        return format!(
            "pool {pool} does not answer; placement groups that are `activating`: {count}"
        );
    };
    let more = count.saturating_sub(groups.len());
    let more = if more == 0 { String::new() } else { format!(", and {more} more") };
    format!("pool {pool}: {}{more}", groups.join(", "))
}

fn describe_missing_osds(osds: &Osds, cause: InactiveCause) -> String {
    let mut text = match osds.down.as_slice() {
        [] => "; no OSD is down".to_owned(),
        down => format!("; down: {}", down.join(", ")),
    };
    if !osds.removed.is_empty() && (osds.down.is_empty() || osds.may_miss_removed_ones(cause)) {
        text += &format!("; removed from the cluster: {}", osds.removed.join(", "));
    }
    text
}

/// Returns the pools from which a clone reads what it has not written itself.
///
/// Reading a parent's data pool would cost every start a request. Proxmox VE keeps a linked clone
/// on its parent's storage, so that storage's `data-pool` stands for it.
fn pools_of_parents<'a>(survey: &'a Survey, disk: &'a DiskFacts) -> BTreeSet<&'a str> {
    let of_storage = survey.storage_of(disk).and_then(|it| it.section.data_pool.as_deref());
    let mut pools = BTreeSet::new();
    for parent in disk.facts().and_then(|image| image.parents.known()).into_iter().flatten() {
        pools.insert(parent.spec.pool.as_str());
        if parent.features.known().is_some_and(|it| it.contains(Features::DATA_POOL)) {
            pools.extend(of_storage);
        }
    }
    pools
}

/// Whether all inactive placement groups are known to be in pools that the guest does not use.
pub(crate) fn are_only_other_pools_inactive(survey: &Survey, facts: &ClusterFacts) -> bool {
    let Some(Reading::Known(inactive)) = &facts.inactive_pools else { return false };
    let is_inactive = |pool: &str| inactive.iter().any(|found| found.pool == pool);
    let is_spared = |disk: &DiskFacts| {
        let Some(image) = disk.facts() else { return false };
        // A clone also reads from the pools of its parents.
        let parents = image.parents.known();
        !is_inactive(&disk.disk.pool)
            && image.data_pool.iter().all(|it| it.known().is_some_and(|it| !is_inactive(&it.name)))
            && parents.is_some_and(|all| all.iter().all(|it| !is_inactive(&it.spec.pool)))
    };
    let count: usize = inactive.iter().map(|found| found.count).sum();
    let is_whole_list =
        count < GROUPS_IN_HEALTH_DETAIL || inactive.iter().any(|found| found.cause.is_some());
    count > 0 && is_whole_list && survey.disks.iter().all(is_spared)
}

/// Whether [`finding`] says why the OSDs of these storages have slow requests.
pub(crate) fn has_stuck_groups(survey: &Survey, facts: &ClusterFacts, storages: &[String]) -> bool {
    pools(survey, storages).iter().any(|pool| is_stuck(survey, facts, pool))
}

/// Whether [`finding`] stops the start for groups of the disk's pool that stay `activating`.
pub(crate) fn is_stopped_by_groups(survey: &Survey, disk: &DiskFacts) -> bool {
    let hangs = |other: &DiskFacts| other.disk.storage == disk.disk.storage && is_silent(other);
    survey.cluster_facts(disk).is_some_and(|facts| is_stuck(survey, facts, &disk.disk.pool))
        && survey.disks.iter().any(hangs)
}

fn is_stuck(survey: &Survey, facts: &ClusterFacts, pool: &str) -> bool {
    let was_waited_for = |disk: &DiskFacts| {
        let is_here = survey.cluster_facts(disk).is_some_and(|own| own.fsid == facts.fsid);
        is_here && disk.disk.pool == pool && disk.failure().is_some_and(|it| it.is_timeout())
    };
    activating::is_stuck(facts, pool, survey.disks.iter().any(was_waited_for))
}

/// Whether a start would wait for the disk's image, which does not answer.
fn is_silent(disk: &DiskFacts) -> bool {
    !disk.is_dropped() && disk.failure().is_some_and(Failure::is_no_answer)
}
