//! Pool availability: findings about a paused cluster, full pools and inactive placement groups.

use crate::base::command::Command;
use crate::base::reading::{Failure, Origin, Reading};
use crate::diagnose::finding::Finding;
use crate::diagnose::{activating, silent_osds};
use crate::facts::ceph::cluster::{ClusterFacts, FULL, InactivePool, Paused, is_peering};
use crate::facts::pve::guest::Role;
use crate::facts::survey::{DiskFacts, Survey};
use crate::rbd::findings::{Code, RemedyKind, Variant};
use std::collections::BTreeSet;

/// Ceph cuts the list of inactive placement groups off at this length (`mon_health_max_detail`).
const GROUPS_IN_HEALTH_DETAIL: usize = 50;

const WOULD_HANG: &str = "the pool is full: the change would wait for room";

/// Reports a paused cluster, as before a planned power-off. It stays paused until an administrator
/// unpauses it.
pub(super) fn paused(facts: &ClusterFacts) -> Option<Finding> {
    let health = facts.health.known()?;
    let operations = match health.paused()? {
        Paused::All => "reads and writes are",
        Paused::Reads => "reads are",
        Paused::Writes => "writes are",
    };
    let finding =
        Finding::new(Code::ClusterPaused, format!("{operations} paused for the whole cluster"));
    if health.has_flag("nodown") {
        let commands = ["ceph osd unset nodown", "ceph osd unpause"].map(Command::words);
        return Some(finding.told_as(Variant::PausedWithNodown).commands(commands));
    }
    Some(finding.commands([Command::words("ceph osd unpause")]))
}

/// Whether a cluster is surely paused.
pub(super) fn is_paused(facts: &ClusterFacts) -> bool {
    facts.health.known().is_some_and(|health| health.paused().is_some())
}

/// Pools of these storages that take no more writes.
///
/// A start hangs at every image in such a pool until there is room: the watch that a client
/// registers when it opens an image is a write, which librados and the kernel hold back
/// (`Objecter::target_should_be_paused`, `net/ceph/osd_client.c`). If only the data pool is full,
/// the guest starts and its writes wait.
pub(super) fn full(survey: &Survey, facts: &ClusterFacts, storages: &[String]) -> Option<Finding> {
    let Reading::Known(full) = facts.full_pools.as_ref()? else { return None };
    let mut ours = pools(survey, storages);
    ours.retain(|pool| full.iter().any(|name| name == pool));
    if ours.is_empty() {
        return None;
    }
    let health = facts.health.known().map(|health| {
        let checks_shown = health.checks.iter().filter(|(code, _)| FULL.contains(&code.as_str()));
        checks_shown
            .map(|(code, summary)| format!("{code}: {summary}"))
            .collect::<Vec<_>>()
            .join("; ")
    });
    let hanging = hanging_disks(survey, full, storages);
    let ours = ours.into_iter().collect::<Vec<_>>().join(", ");
    let mut detail = format!("full: {ours} ({})", health.unwrap_or_default());
    if !hanging.is_empty() {
        let keys: Vec<&str> = hanging.iter().map(|disk| disk.disk.key.as_str()).collect();
        detail.push_str(&format!("; opened for writing there: {}", keys.join(", ")));
    }
    let commands = ["ceph health detail", "ceph df", "ceph osd df"].map(Command::words);
    let finding = Finding::new(Code::ClusterFull, detail).commands(commands);
    Some(if hanging.is_empty() {
        finding.told_as(Variant::PoolFullAfterStart)
    } else {
        finding.fixed_by(RemedyKind::Wait)
    })
}

/// The disks that a start opens for writing in a full pool.
fn hanging_disks<'a>(
    survey: &'a Survey,
    full: &[String],
    storages: &[String],
) -> Vec<&'a DiskFacts> {
    let opens = |disk: &&DiskFacts| {
        let read = disk.disk.role == Role::Cdrom || disk.disk.read_only;
        // Proxmox VE does not map an image that is already mapped.
        let unmapped = survey.mapped(disk).known().is_some_and(Vec::is_empty);
        let in_full = storages.contains(&disk.disk.storage) && full.contains(&disk.disk.pool);
        in_full && !read && !disk.is_dropped() && unmapped
    };
    survey.disks.iter().filter(opens).collect()
}

/// Withholds repairs that would hang on a full pool or a paused cluster.
pub(super) fn keep_off_full_pools(findings: &mut [Finding], survey: &Survey) {
    let full = findings.iter().filter(|finding| finding.code == Code::ClusterFull);
    let storages: BTreeSet<String> = full.flat_map(|finding| finding.storages.clone()).collect();
    for disk in &survey.disks {
        let Some(facts) = survey.cluster_facts(disk) else { continue };
        let full = facts.full_pools.as_ref().and_then(Reading::known);
        let in_full = full.is_some_and(|full| full.contains(&disk.disk.pool));
        let why = match is_paused(facts) {
            true => "the cluster is paused: the change would wait until that is over",
            false if in_full && storages.contains(&disk.disk.storage) => WOULD_HANG,
            false => continue,
        };
        let is_of_disk = |finding: &&mut Finding| finding.disk.as_ref() == Some(&disk.disk.key);
        let of_disk = findings.iter_mut().filter(is_of_disk);
        of_disk.for_each(|finding| finding.remedy.leave_unrepaired(why.to_owned()));
    }
}

/// Reports pools of these storages with inactive placement groups. I/O to those groups hangs, but
/// the start hangs only if one of the guest's images does not answer either.
pub(super) fn inactive(
    survey: &Survey,
    facts: &ClusterFacts,
    storages: &[String],
) -> Option<Finding> {
    let inactive = facts.inactive_pools.as_ref().and_then(Reading::known);
    let reported = |pool: &str| inactive?.iter().find(|found| found.pool == pool);
    let is_stuck = |pool: &str| is_stuck(survey, facts, pool);
    let is_inactive = |pool: &str| reported(pool).is_some() || is_stuck(pool);
    let mut ours = pools(survey, storages);
    ours.retain(|pool| is_inactive(pool) && !silent_osds::lacks_osds_by_rule(facts, pool));
    if ours.is_empty() {
        return None;
    }
    let describe = |pool: &&str| match reported(pool) {
        Some(found) => inactive_pool(found),
        None => format!(
            "pool {pool} does not answer; placement groups that are `activating`: {}",
            activating::count(facts)
        ),
    };
    let detail = ours.iter().map(describe).collect::<Vec<_>>().join("; ");
    let commands = ["ceph health detail", "ceph osd tree"].map(Command::words);
    let finding = Finding::new(Code::PlacementGroupsInactive, detail).commands(commands);
    let mut finding = finding.fixed_by(RemedyKind::Wait);
    let mut disks = survey.disks.iter().filter(|disk| storages.contains(&disk.disk.storage));
    if !disks.any(|disk| is_inactive(&disk.disk.pool) && is_silent(disk)) {
        let mut groups = ours.iter().filter_map(|pool| reported(pool)).flat_map(|it| &it.groups);
        if !ours.iter().any(|pool| is_stuck(pool)) && groups.all(|group| is_unreported(group)) {
            return Some(finding.told_as(Variant::GroupsUnreported));
        }
        finding = finding.told_as(Variant::ImagesAnswer);
    }
    if !ours.iter().any(|pool| is_stuck(pool)) {
        let mut groups = ours.iter().filter_map(|pool| reported(pool)).flat_map(|it| &it.groups);
        let are_peering = groups.all(|group| is_peering(group));
        return Some(if are_peering {
            finding.told_as(Variant::GroupsStayPeering)
        } else {
            finding
        });
    }
    let mut sections = storages.iter().filter_map(|id| survey.storages.get(id));
    let is_local = sections.any(|storage| storage.section.monhost.is_none());
    Some(activating::explain(finding, facts, survey.guest.vmid, is_local))
}

/// Whether all inactive placement groups are known to be in pools that the guest does not use.
pub(super) fn are_only_other_pools_inactive(survey: &Survey, facts: &ClusterFacts) -> bool {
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
    let listed: usize = inactive.iter().map(|found| found.count).sum();
    (1..GROUPS_IN_HEALTH_DETAIL).contains(&listed) && survey.disks.iter().all(is_spared)
}

/// Whether the manager has had no report about a group from any OSD. It may work all the same.
fn is_unreported(group: &str) -> bool {
    group.contains("current state unknown")
}

/// Whether [`inactive`] says why the OSDs of these storages have slow requests.
pub(super) fn has_stuck_groups(survey: &Survey, facts: &ClusterFacts, storages: &[String]) -> bool {
    pools(survey, storages).iter().any(|pool| is_stuck(survey, facts, pool))
}

/// Whether [`inactive`] stops the start for groups of the disk's pool that stay `activating`.
pub(super) fn is_stopped_by_groups(survey: &Survey, disk: &DiskFacts) -> bool {
    let hangs = |other: &DiskFacts| other.disk.storage == disk.disk.storage && is_silent(other);
    survey.cluster_facts(disk).is_some_and(|facts| is_stuck(survey, facts, &disk.disk.pool))
        && survey.disks.iter().any(hangs)
}

fn is_stuck(survey: &Survey, facts: &ClusterFacts, pool: &str) -> bool {
    let was_waited_for = |disk: &DiskFacts| {
        let is_here = survey.cluster_facts(disk).is_some_and(|own| own.fsid == facts.fsid);
        is_here && disk.disk.pool == pool && disk.failure().is_some_and(is_timeout)
    };
    activating::is_stuck(facts, pool, survey.disks.iter().any(was_waited_for))
}

/// Whether Ceph's time limit or our own has ended a request.
pub(super) fn is_timeout(failure: &Failure) -> bool {
    failure.is_no_answer() || failure.origin == Origin::Late
}

/// Whether a start would wait for the disk's image, which does not answer.
fn is_silent(disk: &DiskFacts) -> bool {
    !disk.is_dropped() && disk.failure().is_some_and(Failure::is_no_answer)
}

fn inactive_pool(found: &InactivePool) -> String {
    let InactivePool { pool, count, groups } = found;
    let more = count.saturating_sub(groups.len());
    let more = if more == 0 { String::new() } else { format!(", and {more} more") };
    format!("pool {pool}: {}{more}", groups.join(", "))
}

/// The pools that the guest's images on these storages lie in, and those of their data.
fn pools<'a>(survey: &'a Survey, storages: &[String]) -> BTreeSet<&'a str> {
    let disks = survey.disks.iter().filter(|disk| storages.contains(&disk.disk.storage));
    let own = disks.flat_map(|disk| [Some(&disk.disk.pool), data_pool(survey, disk)]);
    own.flatten().map(String::as_str).collect()
}

/// The other pool that an image's data lies in. An image keeps the data pool that it was made with,
/// whatever storage.cfg says by now.
fn data_pool<'a>(survey: &'a Survey, disk: &'a DiskFacts) -> Option<&'a String> {
    match disk.facts() {
        Some(facts) => Some(&facts.data_pool.as_ref()?.known()?.name),
        None => survey.storage_of(disk)?.section.data_pool.as_ref(),
    }
}
