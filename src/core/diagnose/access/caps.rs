//! Findings about missing Ceph permissions, based on the user's caps or on a refusal by an OSD.
//!
//! Missing caps for the data pool block the start. `rbd map` and QEMU do not notice them: the start
//! succeeds, and then every read and write fails with 1 (EPERM). The guest would continue without
//! the disk, or drop it from its RAID.

use crate::base::reading::{Failure, Reading};
use crate::diagnose::finding::Finding;
use crate::facts::ceph::caps::{
    ALL, READ, WRITE, broken_grants, caps_command, caps_template, may_blocklist, template_remark,
    with_pools,
};
use crate::facts::ceph::image::{DataPool, ImageFacts};
use crate::facts::ceph::open_failure_cause::OpenFailureCause;
use crate::facts::ceph::osd_caps::{PoolAndNamespace, may};
use crate::facts::lock_owner::owner_without_watch;
use crate::facts::pve::storage::RbdStorage;
use crate::facts::survey::{DiskFacts, StorageFacts, Survey};
use crate::rbd::findings::{Code, Variant};

/// Findings about an image that was read.
pub fn findings(survey: &Survey, disk: &DiskFacts, facts: &ImageFacts) -> Vec<Finding> {
    let Some(storage) = survey.storage_of(disk) else { return Vec::new() };
    let pool = disk.disk.pool.as_str();
    let namespace = disk.disk.namespace.as_deref();
    let writes = !disk.disk.read_only && !disk.disk.cdrom;
    let caps = storage.caps.as_ref().and_then(Reading::known);
    let lacks = |pool: &str, rights| {
        let pool = cache_tier(survey, storage, pool).unwrap_or(pool);
        let place = PoolAndNamespace { pool, namespace };
        caps.is_some_and(|caps| may(caps, place, rights) == Some(false))
    };
    let mut missing: Vec<(&str, String)> = Vec::new();
    let is_refused = storage.may_write == Some(Reading::Known(false));
    if writes && (is_refused || lacks(pool, ALL)) {
        missing.push((pool, format!("open images in the pool {pool} for writing")));
    }
    if let Some(Reading::Known(DataPool { name, readable, writable })) = &facts.data_pool {
        if *readable == Reading::Known(false) || lacks(name, READ) {
            missing.push((name, format!("read the pool {name}, where the image's data is")));
        } else if writes && (*writable == Some(Reading::Known(false)) || lacks(name, READ | WRITE))
        {
            missing.push((name, format!("write to the pool {name}, where the image's data is")));
        }
    }
    let mut findings = Vec::new();
    let user = &storage.connection.user;
    if !missing.is_empty() {
        let (pools, operations): (Vec<&str>, Vec<String>) = missing.into_iter().unzip();
        let detail = format!("client.{user} is not allowed to {}", operations.join(", or to "));
        let finding = Finding::new(Code::RightsMissing, detail);
        findings.push(with_line(survey, finding, storage, &pools, namespace));
    }
    if caps.is_some_and(|caps| may_blocklist(caps) == Some(false))
        && owner_without_watch(disk).is_none()
    {
        let detail = format!("client.{user} is not allowed to put a client on the OSD blocklist");
        let finding = Finding::new(Code::BlocklistNotPermitted, detail);
        findings.push(with_line(survey, finding, storage, &[], namespace));
    }
    findings
}

/// Reports an image that the OSDs do not let the user open. Since Ceph 18 they reject a user whose
/// caps they cannot parse, and the client retries until it times out.
pub fn refused(survey: &Survey, disk: &DiskFacts, failure: &Failure) -> Option<Finding> {
    let storage = survey.storage_of(disk)?;
    let caps = storage.caps.as_ref().and_then(Reading::known);
    let shut_out =
        failure.is_no_answer() && caps.is_some_and(|caps| !broken_grants(caps).is_empty());
    if !failure.is_refusal() && !shut_out {
        return None;
    }
    let (pool, namespace) = match disk.open_failure_cause.found() {
        Some(OpenFailureCause::AncestorRefused { pool, namespace }) => (pool, namespace.as_deref()),
        _ => (&disk.disk.pool, disk.disk.namespace.as_deref()),
    };
    let why = if shut_out { "cannot parse the caps of" } else { "refuses" };
    let detail = format!("an OSD {why} client.{}: {failure}", storage.connection.user);
    Some(with_line(survey, Finding::new(Code::RightsMissing, detail), storage, &[pool], namespace))
}

/// The cache tier that gets all requests for a pool. The OSDs check a user's rights to that one.
fn cache_tier<'a>(survey: &'a Survey, storage: &StorageFacts, pool: &str) -> Option<&'a str> {
    survey.clusters.get(storage.cluster)?.known()?.cache_tiers.get(pool).map(String::as_str)
}

/// Adds the command that gives the user what is missing, and takes nothing away.
fn with_line(
    survey: &Survey,
    mut finding: Finding,
    storage: &StorageFacts,
    pools: &[&str],
    namespace: Option<&str>,
) -> Finding {
    let mut pools = pools.to_vec();
    for pool in pools.clone() {
        let Some(tier) = cache_tier(survey, storage, pool) else { continue };
        finding.detail += &format!("; requests for the pool {pool} go to its cache tier {tier}");
        pools.push(tier);
    }
    let StorageFacts { section, connection, caps, .. } = storage;
    let user = connection.user.as_str();
    let Some(Reading::Known(caps)) = caps else {
        // The data pool is the image's, whatever the storage says.
        let with_data =
            |pool: &&str| RbdStorage { data_pool: Some((*pool).to_owned()), ..section.clone() };
        let further = pools.iter().filter(|pool| **pool != section.pool).map(with_data);
        let sections: Vec<RbdStorage> = std::iter::once(section.clone()).chain(further).collect();
        let compare = template_remark(user);
        let template = caps_template(user, &sections);
        return finding.told_as(Variant::CapsUnread { compare }).commands([template]);
    };
    pools.retain(|pool| may(caps, PoolAndNamespace { pool, namespace }, ALL) != Some(true));
    let broken = broken_grants(caps).join(", ");
    if finding.code == Code::RightsMissing && pools.is_empty() && broken.is_empty() {
        return finding.told_as(Variant::RefusedDespiteCaps);
    }
    let wanted: Vec<(&str, Option<&str>)> = pools.iter().map(|pool| (*pool, namespace)).collect();
    let finding =
        finding.steps(survey.guest.vmid, [caps_command(user, &with_pools(caps, &wanted))]);
    if broken.is_empty() {
        return finding;
    }
    match finding.code {
        Code::RightsMissing => finding.told_as(Variant::CapsWithBrokenGrants { broken }),
        _ => finding.told_as(Variant::BlocklistCapsWithBrokenGrants { broken }),
    }
}
