//! Placement groups that stay `activating` although their OSDs are up.
//!
//! An OSD does not create a group once it has `mon_max_pg_per_osd` times
//! `osd_max_pg_per_osd_hard_ratio` of them, and the group's other OSDs wait for it indefinitely.
//! That happens when an OSD is out and the others have to take its groups. No restart helps.

use crate::base::command::Command;
use crate::diagnose::finding::Finding;
use crate::facts::ceph::cluster::{ClusterFacts, GroupsPerOsd, is_activating};
use crate::rbd::findings::Variant;

/// Whether groups stuck in `activating` explain why requests to a pool hang. `was_waited_for` is
/// true if reading an image in the pool timed out.
pub(crate) fn is_stuck(facts: &ClusterFacts, pool: &str, was_waited_for: bool) -> bool {
    let groups = facts.inactive_pool(pool).into_iter().flat_map(|pool| &pool.groups);
    let reported: Vec<bool> = groups.map(|group| is_activating(group)).collect();
    if over_limit(facts).is_none() {
        return reported.contains(&true) && !reported.contains(&false);
    }
    // The health only reports a group after a minute (`mon_pg_stuck_threshold`).
    reported.contains(&true) || was_waited_for && count(facts) > 0
}

/// How many of the cluster's groups are known to be `activating` while an image does not answer.
pub(crate) fn count(facts: &ClusterFacts) -> u64 {
    facts.known_osds().and_then(|osds| osds.activating).unwrap_or_default()
}

/// Returns the PG counts if they prove that an OSD is over its limit. A single OSD can exceed it
/// while the average does not.
fn over_limit(facts: &ClusterFacts) -> Option<GroupsPerOsd> {
    facts.groups_per_osd.filter(|groups| groups.average > groups.limit && groups.limit > 0)
}

/// Adds the cause to a finding about such groups. `is_local`: it is this node's own cluster.
pub(crate) fn explain(
    finding: Finding,
    facts: &ClusterFacts,
    vmid: u32,
    is_local: bool,
) -> Finding {
    let Some(GroupsPerOsd { average, warning, limit }) = over_limit(facts) else {
        return finding.told_as(Variant::GroupsStayActivating);
    };
    let detail = format!(
        "{}; too many PGs per OSD: each has to hold {average} on average, and takes at most \
            {limit} (`mon_max_pg_per_osd` times `osd_max_pg_per_osd_hard_ratio`)",
        finding.detail
    );
    // Groups are not spread evenly, so the new limit is twice the average.
    let raised = average.saturating_mul(2).saturating_mul(warning).div_ceil(limit);
    let raise = Command::words("ceph config set global mon_max_pg_per_osd").arg(raised.to_string());
    let variant = Variant::GroupsRefused { now: warning.to_string(), raised: raised.to_string() };
    let finding = Finding { detail, ..finding }.told_as(variant);
    if is_local { finding.steps(vmid, [raise]) } else { finding }
}
