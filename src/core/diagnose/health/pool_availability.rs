//! Pool availability: findings about a paused cluster and full pools.

use crate::base::command::Command;
use crate::base::quote::quoted;
use crate::base::reading::Reading;
use crate::diagnose::finding::Finding;
use crate::facts::ceph::cluster::{ClusterFacts, FULL, Paused};
use crate::facts::pve::guest::Role;
use crate::facts::survey::{DiskFacts, Survey};
use crate::rbd::findings::{Code, RemedyKind, Variant};
use std::collections::BTreeSet;

/// By how many hundredths of a percent the advice raises the full ratio.
const FULL_RATIO_STEP: u32 = 100;

/// The ratio at which an OSD refuses writes by itself (`osd_failsafe_full_ratio`), in that unit.
const FAILSAFE_FULL_RATIO: u32 = 9700;

const WOULD_HANG: &str = "the pool is full: the change would wait for room";

/// Reports a paused cluster, as before a planned power-off. It stays paused until an administrator
/// unpauses it.
pub(crate) fn paused(facts: &ClusterFacts) -> Option<Finding> {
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
pub(crate) fn is_paused(facts: &ClusterFacts) -> bool {
    facts.health.known().is_some_and(|health| health.paused().is_some())
}

/// Pools of these storages that take no more writes.
///
/// A start hangs at every image in such a pool until there is room: the watch that a client
/// registers when it opens an image is a write, which librados and the kernel hold back
/// (`Objecter::target_should_be_paused`, `net/ceph/osd_client.c`). If only the data pool is full,
/// the guest starts and its writes wait.
pub(crate) fn full(survey: &Survey, facts: &ClusterFacts, storages: &[String]) -> Option<Finding> {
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
    let ours: Vec<&str> = ours.into_iter().collect();
    let mut detail = format!("full: {} ({})", ours.join(", "), health.unwrap_or_default());
    if !hanging.is_empty() {
        let keys: Vec<&str> = hanging.iter().map(|disk| disk.disk.key.as_str()).collect();
        detail.push_str(&format!("; opened for writing there: {}", keys.join(", ")));
    }
    let finding = Finding::new(Code::ClusterFull, detail);
    let finding = if hanging.is_empty() {
        finding.told_as(Variant::PoolFullAfterStart)
    } else {
        finding.fixed_by(RemedyKind::Wait)
    };
    let commands = ["ceph health detail", "ceph df", "ceph osd df"].map(Command::words);
    Some(advise_on_room(finding, facts, &ours, survey.guest.vmid).commands(commands))
}

/// Says how to make room in `pools`, which depends on whether a quota or an OSD is the limit.
fn advise_on_room(
    mut finding: Finding,
    facts: &ClusterFacts,
    pools: &[&str],
    vmid: u32,
) -> Finding {
    if let Some(pool) = facts.pools_over_quota.iter().find(|pool| pools.contains(&pool.as_str())) {
        finding.detail += &format!("; pool {pool} has reached its quota");
        let end_of_options = if pool.starts_with('-') { "-- " } else { "" };
        let pool = format!("{end_of_options}{}", quoted(pool));
        return finding.told_as(Variant::QuotaReached { pool });
    }
    let Some(osds) = facts.known_osds().filter(|osds| !osds.full.is_empty()) else {
        return finding;
    };
    finding.detail += &format!("; past the full ratio: {}", osds.full.join(", "));
    let finding = finding.listing(&osds.full, ", ");
    let Some(ratio) = osds.full_ratio else { return finding };
    let shown = |ratio: u32| (f64::from(ratio) / 10_000.0).to_string();
    let now = shown(ratio);
    let raised = ratio.saturating_add(FULL_RATIO_STEP);
    if raised >= FAILSAFE_FULL_RATIO {
        return finding.told_as(Variant::OsdsFullAtLimit { now });
    }
    let raise = Command::words("ceph osd set-full-ratio").arg(shown(raised));
    finding.told_as(Variant::OsdsFull { now, raised: shown(raised) }).steps(vmid, [raise])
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
pub(crate) fn keep_off_full_pools(findings: &mut [Finding], survey: &Survey) {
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

/// The pools that the guest's images on these storages lie in, and those of their data.
pub(crate) fn pools<'a>(survey: &'a Survey, storages: &[String]) -> BTreeSet<&'a str> {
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
