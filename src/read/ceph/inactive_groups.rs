//! Finds the pools with inactive placement groups, and why those are inactive.
//!
//! The health names such groups, but most only after a minute, and it does not tell a group that is
//! lost from one that the manager has not heard of. So the manager is asked for the state of each
//! group, and the monitors for the OSDs of those that it does not know. The monitors pass the
//! question on to the manager, so `mon 'profile rbd'` is enough.

use crate::base::reading::{Failure, Reading};
use crate::facts::ceph::cluster::{
    GROUPS_IN_HEALTH_DETAIL, Health, InactiveCause, InactivePool, has_state,
};
use crate::read::ceph::deadline;
use crate::read::ceph::ffi::Cluster;
use crate::read::ceph::header_placement::ObjectMapping;
use crate::read::ceph::monitors::{self, PoolService, from_slice, request};
use crate::sys::parallel::{AT_ONCE, for_each};
use serde::Deserialize;
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// How many messages about inactive groups are kept per pool.
const GROUPS_KEPT: usize = 4;

/// How long a start waits for the manager, which may be the very thing that is broken.
const MANAGER_TIMEOUT: Duration = Duration::from_secs(2);

/// The monitors are asked for the OSDs of this many groups at most, shared out among the pools.
const MAX_MAPPED_GROUPS: usize = 512;

/// `pg dump pgs_brief`, or `pg dump pgs_brief osds`.
#[derive(Deserialize)]
struct ManagerReport {
    pg_stats: Vec<ReportedGroup>,
    #[serde(default)]
    osd_stats: Vec<ReportedOsd>,
}

#[derive(Deserialize)]
struct ReportedGroup {
    pgid: String,
    state: String,
    acting: Vec<i64>,
}

#[derive(Deserialize)]
struct ReportedOsd {
    osd: u32,
    /// The number of its last report, or 0 if the manager has had none.
    #[serde(default)]
    seq: u64,
}

/// The health's messages, by group: `2.1f`.
type ListedGroups = [(String, String)];

/// The OSDs that the monitors assign to groups, the primary first.
type ActingSets = BTreeMap<String, Vec<u32>>;

/// Reads the pools with inactive placement groups. This sends no request unless the health reports
/// such groups, or OSDs that are down. The result is unknown without a running manager, because the
/// monitors only repeat the last manager's report.
///
/// `send_listed` gets what the health says before the manager is asked, for which the time may not
/// suffice.
pub fn read_inactive_pools(
    cluster: &Arc<Cluster>,
    health: &Reading<Health>,
    send_listed: impl FnOnce(Vec<InactivePool>),
) -> Reading<Vec<InactivePool>> {
    match health {
        Reading::Unknown(failure) => Reading::Unknown(failure.clone()),
        Reading::Known(health) if !health.has_manager() => {
            let why = "no manager (ceph-mgr) is running, so the state of the placement groups is \
                unknown";
            Reading::Unknown(Failure::new("ask the monitors for `health`", why))
        }
        Reading::Known(health) if health.has_inactive_groups() => {
            read_listed(cluster, send_listed).into()
        }
        Reading::Known(health) if health.has_osds_down() => read_early(cluster).into(),
        Reading::Known(_) => Reading::Known(Vec::new()),
    }
}

fn read_listed(
    cluster: &Arc<Cluster>,
    send_listed: impl FnOnce(Vec<InactivePool>),
) -> Result<Vec<InactivePool>, Failure> {
    let pools = monitors::read_pools(cluster)?;
    let listed = monitors::read_inactive_groups(cluster)?;
    let mut by_health = by_health(&pools, &listed);
    send_listed(by_health.clone());
    if let Ok(found) = ask_manager(cluster, &pools, &listed) {
        return Ok(found);
    }
    let states = monitors::count_groups_by_state(cluster).unwrap_or_default();
    if matches!(&states[..], [(state, _)] if state == "unknown") {
        by_health.iter_mut().for_each(|pool| pool.cause = Some(InactiveCause::OsdUnheard));
    }
    Ok(by_health)
}

/// Looks for groups that have become inactive too recently for the health to name them.
fn read_early(cluster: &Arc<Cluster>) -> Result<Vec<InactivePool>, Failure> {
    let states = monitors::count_groups_by_state(cluster)?;
    if !states.iter().any(|(state, _)| lacks_osds(state) || is_unreported(state)) {
        return Ok(Vec::new());
    }
    ask_manager(cluster, &monitors::read_pools(cluster)?, &[])
}

fn ask_manager(
    cluster: &Arc<Cluster>,
    pools: &[PoolService],
    listed: &ListedGroups,
) -> Result<Vec<InactivePool>, Failure> {
    const WHAT: &str = "ask the manager for `pg dump`";
    let shared = Arc::clone(cluster);
    let are_stuck = !listed.is_empty();
    let report = deadline::answer(MANAGER_TIMEOUT, Failure::late(WHAT), move |_| {
        read_report(are_stuck, |contents| {
            let command =
                json!({ "prefix": "pg dump", "dumpcontents": contents, "format": "json" });
            request(&shared, WHAT, &command, from_slice)
        })
    })?;
    let acting = map_unreported(cluster, pools, &report);
    Ok(by_manager(pools, listed, &report, &acting))
}

/// Asks for the states of the groups, and for the OSDs' reports only if they are needed to judge a
/// group that is unreported and stuck. Up to Ceph 18, `osds` has the ping times of all pairs of
/// OSDs, which can hang the manager of a large cluster (Ceph tracker 57460).
fn read_report(
    are_stuck: bool,
    mut dump: impl FnMut(&[&str]) -> Result<ManagerReport, Failure>,
) -> Result<ManagerReport, Failure> {
    let report = dump(&["pgs_brief"])?;
    if are_stuck && report.pg_stats.iter().any(|group| is_unreported(&group.state)) {
        // The states are read again, so that both parts are of the same moment.
        return dump(&["pgs_brief", "osds"]);
    }
    Ok(report)
}

/// Asks the monitors which OSDs should serve the groups that the manager has no news of.
fn map_unreported(cluster: &Cluster, pools: &[PoolService], report: &ManagerReport) -> ActingSets {
    let mut by_pool: Vec<Vec<&str>> = Vec::new();
    for pool in pools {
        let groups = report.pg_stats.iter().filter(|group| is_in(&group.pgid, pool));
        let unreported = groups.filter(|group| is_unreported(&group.state));
        by_pool.push(unreported.map(|group| group.pgid.as_str()).collect());
    }
    by_pool.retain(|groups| !groups.is_empty());
    let per_pool = MAX_MAPPED_GROUPS.div_ceil(by_pool.len().max(1));
    let wanted: Vec<&str> =
        by_pool.into_iter().flat_map(|it| it.into_iter().take(per_pool)).collect();
    let map = |group: &str| {
        let command = json!({ "prefix": "pg map", "pgid": group, "format": "json" });
        let mapping: ObjectMapping =
            request(cluster, "ask the monitors for `pg map`", &command, from_slice).ok()?;
        Some((group.to_owned(), mapping.osds().collect()))
    };
    for_each(wanted, AT_ONCE, map).into_iter().flatten().flatten().collect()
}

/// The number before the dot is the pool's.
fn is_in(group: &str, pool: &PoolService) -> bool {
    group.split_once('.').is_some_and(|(id, _)| id.parse() == Ok(pool.pool_id))
}

/// Whether the manager has had no report of a group, or none since its primary OSD went down.
fn is_unreported(state: &str) -> bool {
    has_state(state, "unknown") || has_state(state, "stale")
}

fn is_incomplete(state: &str) -> bool {
    has_state(state, "down") || has_state(state, "incomplete")
}

/// Whether a group stays inactive until OSDs come back. Every group passes through `peering` and
/// `activating` when one of its OSDs comes or goes.
fn lacks_osds(state: &str) -> bool {
    is_incomplete(state) || has_state(state, "peered")
}

fn by_health(pools: &[PoolService], listed: &ListedGroups) -> Vec<InactivePool> {
    let of_pool = |pool: &PoolService| {
        let own = listed.iter().filter(|(group, _)| is_in(group, pool));
        inactive_pool(pool, own.map(|(_, message)| message.clone()).collect())
    };
    pools.iter().filter_map(of_pool).collect()
}

/// Returns `None` if there are no messages.
fn inactive_pool(pool: &PoolService, mut groups: Vec<String>) -> Option<InactivePool> {
    let count = groups.len();
    groups.truncate(GROUPS_KEPT);
    let pool = pool.pool_name.clone();
    (count > 0).then_some(InactivePool { pool, count, groups, cause: None, is_early: false })
}

fn by_manager(
    pools: &[PoolService],
    listed: &ListedGroups,
    report: &ManagerReport,
    acting: &ActingSets,
) -> Vec<InactivePool> {
    let heard = report.osd_stats.iter().filter(|osd| osd.seq > 0);
    let heard: BTreeSet<u32> = heard.map(|osd| osd.osd).collect();
    let is_list_cut_off = listed.len() >= GROUPS_IN_HEALTH_DETAIL;
    let of_pool = |pool: &PoolService| {
        let mut inactive: Vec<(Option<InactiveCause>, String)> = Vec::new();
        for group in report.pg_stats.iter().filter(|group| is_in(&group.pgid, pool)) {
            let message = listed.iter().find(|(id, _)| *id == group.pgid).map(|(_, text)| text);
            let evidence = GroupEvidence {
                state: &group.state,
                is_stuck: message.is_some() || is_list_cut_off,
                acting: acting.get(&group.pgid).map(Vec::as_slice),
                min_size: pool.min_size,
            };
            let cause = evidence.cause(&heard);
            if cause.is_some() || evidence.is_stuck && is_unreported(&group.state) {
                inactive.push((cause, message.cloned().unwrap_or_else(|| group.describe())));
            }
        }
        // The messages that are kept are those of the gravest groups.
        inactive.sort_by_key(|(cause, _)| std::cmp::Reverse(*cause));
        let cause = inactive.first()?.0;
        let is_early = !listed.iter().any(|(group, _)| is_in(group, pool));
        let found = inactive_pool(pool, inactive.into_iter().map(|(_, text)| text).collect())?;
        Some(InactivePool { cause, is_early, ..found })
    };
    pools.iter().filter_map(of_pool).collect()
}

impl ReportedGroup {
    /// Describes the group as the health does.
    fn describe(&self) -> String {
        let acting: Vec<String> = self.acting.iter().map(ToString::to_string).collect();
        format!("pg {} is {}, acting [{}]", self.pgid, self.state, acting.join(","))
    }
}

/// What is known of one placement group.
struct GroupEvidence<'a> {
    /// As the manager has it.
    state: &'a str,
    /// Whether the health lists it, or may have left it out of a list that is too long.
    is_stuck: bool,
    /// The OSDs that the monitors assign to it, if they were asked.
    acting: Option<&'a [u32]>,
    min_size: usize,
}

impl GroupEvidence<'_> {
    /// Returns why the group is inactive, or `None` if it is not known to be. The manager has had
    /// reports from the OSDs in `heard`.
    fn cause(&self, heard: &BTreeSet<u32>) -> Option<InactiveCause> {
        if !is_unreported(self.state) {
            if is_incomplete(self.state) {
                return Some(InactiveCause::Incomplete);
            }
            let waits = lacks_osds(self.state) || self.is_stuck && !has_state(self.state, "active");
            return waits.then_some(InactiveCause::Waiting);
        }
        let acting = self.acting?;
        match acting.first() {
            _ if acting.len() < self.min_size => Some(InactiveCause::Waiting),
            // A new primary OSD takes a few seconds to report its groups.
            _ if !self.is_stuck => None,
            Some(primary) if heard.contains(primary) => Some(InactiveCause::NotOnItsOsd),
            _ => Some(InactiveCause::OsdUnheard),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::InactiveCause::{Incomplete, NotOnItsOsd, OsdUnheard, Waiting};
    use super::*;
    use serde_json::from_value;

    #[test]
    fn a_group_is_judged_by_its_state_and_by_whether_the_manager_hears_its_osd() {
        let (heard, unheard, too_few): (&[u32], &[u32], &[u32]) = (&[0, 1], &[1, 0], &[0]);
        for (state, is_stuck, acting, expected) in [
            ("active+undersized+degraded", false, None, None),
            ("active+clean", true, None, None),
            ("peering", false, None, None),
            ("activating+undersized", false, None, None),
            ("peering", true, None, Some(Waiting)),
            ("undersized+degraded+peered", false, None, Some(Waiting)),
            ("down", false, None, Some(Incomplete)),
            ("remapped+incomplete", true, None, Some(Incomplete)),
            ("stale+active+clean", false, Some(heard), None),
            ("stale+active+clean", false, Some(too_few), Some(Waiting)),
            ("stale+active+clean", true, Some(heard), Some(NotOnItsOsd)),
            ("unknown", true, Some(heard), Some(NotOnItsOsd)),
            ("unknown", true, Some(unheard), Some(OsdUnheard)),
            ("unknown", true, Some(too_few), Some(Waiting)),
            ("unknown", true, None, None),
        ] {
            let evidence = GroupEvidence { state, is_stuck, acting, min_size: 2 };
            assert_eq!(evidence.cause(&[0].into()), expected, "{state} {is_stuck} {acting:?}");
        }
    }

    #[test]
    fn the_osds_are_only_asked_for_if_a_stuck_group_is_unreported() {
        for (state, are_stuck, has_osds) in [
            ("undersized+peered", true, false),
            ("down", true, false),
            ("unknown", false, false),
            ("unknown", true, true),
            ("stale+active+clean", true, true),
        ] {
            let mut asked = Vec::new();
            read_report(are_stuck, |contents| {
                asked.extend(contents.iter().map(ToString::to_string));
                let group = json!({ "pgid": "1.0", "state": state, "acting": [] });
                Ok(from_value(json!({ "pg_stats": [group] })).unwrap())
            })
            .unwrap();
            assert_eq!(asked.contains(&"osds".to_owned()), has_osds, "{state} {are_stuck}");
        }
    }

    #[test]
    fn a_pool_has_the_cause_of_its_gravest_group() {
        let pool = |id: u8, name: &str| json!({ "pool_id": id, "pool_name": name, "min_size": 1 });
        let pools: Vec<PoolService> =
            from_value(json!([pool(1, "vms"), pool(11, "new"), pool(2, "fine")])).unwrap();
        let group = |id: &str, state: &str| json!({ "pgid": id, "state": state, "acting": [3] });
        let report = json!({
            "pg_stats": [group("1.0", "unknown"), group("1.1", "unknown"), group("1.2", "unknown"),
                group("11.0", "undersized+peered"), group("2.0", "active+clean")],
            "osd_stats": [{ "osd": 0, "seq": 0 }, { "osd": 1, "seq": 7 }],
        });
        let listed = ["1.0", "1.1", "1.2"].map(|id| (id.to_owned(), format!("{id} is stuck")));
        let acting = [("1.0".to_owned(), vec![0]), ("1.1".to_owned(), vec![1])].into();
        let found = by_manager(&pools, &listed, &from_value(report).unwrap(), &acting);
        let seen = found.iter().map(|it| (&*it.pool, it.count, it.cause, it.is_early));
        let expected = [("vms", 3, Some(NotOnItsOsd), false), ("new", 1, Some(Waiting), true)];
        assert_eq!(Vec::from_iter(seen), expected);
        assert_eq!(found[0].groups[0], "1.1 is stuck");
        assert_eq!(found[1].groups, ["pg 11.0 is undersized+peered, acting [3]"]);
        assert_eq!(Vec::from_iter(by_health(&pools, &listed).iter().map(|it| it.count)), [3]);
    }
}
