//! Site rules of a stretch cluster. A placement group of a stretched pool is inactive while its
//! OSDs span fewer sites than the pool requires, regardless of `min_size`
//! (`pg_pool_t::stretch_set_can_peer`). Once a whole site is down, including its monitors, Ceph
//! continues in degraded stretch mode (`Monitor::maybe_go_degraded_stretch_mode`).

use crate::read::ceph::crush_tree::{CrushBucket, CrushTree};
use serde::Deserialize;
use std::collections::BTreeSet;

/// Stands for "no site" (`CRUSH_ITEM_NONE`).
const NO_SITE: i64 = 0x7fff_ffff;

/// A pool's site requirements, from `osd dump`.
#[derive(Debug, Clone, Deserialize)]
#[serde(default)]
pub struct StretchRequirement {
    /// How many sites a group's OSDs have to span; 0 where the pool is not stretched.
    peering_crush_bucket_count: usize,
    /// What counts as a site: the number of a CRUSH type, such as a data centre's.
    peering_crush_bucket_barrier: i64,
    /// The site that must be included: the one that survived an outage.
    #[serde(
        rename = "peering_crush_bucket_mandatory_member",
        alias = "peering_crush_mandatory_member"
    )]
    mandatory_member: i64,
}

/// The cluster's own stretch mode, as `osd dump` has it. Pools may be stretched without it.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub struct StretchMode {
    /// Whether Ceph can continue without a site that is completely down.
    stretch_mode_enabled: bool,
}

/// The cluster's topology, and which monitors are down.
pub struct Sites<'a> {
    pub mode: &'a StretchMode,
    pub tree: CrushTree,
    pub monitors: StretchMonitors,
    /// The monitors that are down, by name.
    pub monitors_down: Vec<String>,
}

impl Default for StretchRequirement {
    fn default() -> Self {
        Self {
            peering_crush_bucket_count: 0,
            peering_crush_bucket_barrier: 0,
            mandatory_member: NO_SITE,
        }
    }
}

/// `mon dump`.
#[derive(Deserialize)]
pub struct StretchMonitors {
    mons: Vec<StretchMonitor>,
}

#[derive(Deserialize)]
struct StretchMonitor {
    name: String,
    /// `{datacenter=east}`.
    #[serde(default)]
    crush_location: String,
}

impl StretchMonitor {
    fn is_in(&self, site: &str) -> bool {
        let pairs = self.crush_location.trim_matches(['{', '}']).split(',');
        pairs.filter_map(|pair| pair.split_once('=')).any(|(_, name)| name.trim() == site)
    }
}

impl StretchRequirement {
    pub fn is_stretched(&self) -> bool {
        self.peering_crush_bucket_count > 0
    }

    /// Whether a placement group stays active with only the OSDs in `left`.
    pub fn is_met(
        &self,
        left: &BTreeSet<u32>,
        all: &Sites<'_>,
        is_down: impl Fn(&u32) -> bool,
    ) -> bool {
        let is_site = |bucket: &&CrushBucket| bucket.type_id == self.peering_crush_bucket_barrier;
        let sites =
            all.tree.nodes.iter().filter(is_site).map(|site| (site, all.tree.osds(site.id)));
        let (spanned, others): (Vec<_>, Vec<_>) =
            sites.partition(|(_, osds)| !osds.is_disjoint(left));
        let mandatory = self.mandatory_member;
        if mandatory != NO_SITE && !spanned.iter().any(|(site, _)| site.id == mandatory) {
            return false;
        }
        let is_lost = |(site, osds): &(&CrushBucket, BTreeSet<u32>)| {
            let mut own = all.monitors.mons.iter().filter(|monitor| monitor.is_in(&site.name));
            osds.iter().all(&is_down) && own.all(|one| all.monitors_down.contains(&one.name))
        };
        let goes_on_without = || {
            let mut others = others.iter().filter(|(_, osds)| !osds.is_empty());
            all.mode.stretch_mode_enabled && !spanned.is_empty() && others.all(is_lost)
        };
        spanned.len() >= self.peering_crush_bucket_count || goes_on_without()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// Two data centres with two OSDs and a monitor each, and a monitor elsewhere.
    fn sites<'a>(mode: &'a StretchMode, monitors_down: &[&str]) -> Sites<'a> {
        let bucket = |id: i64, name: &str, type_id: i64, children: &[i64]| {
            json!({ "id": id,
            "name": name, "type_id": type_id, "children": children })
        };
        let tree = json!({ "nodes": [
            bucket(-1, "default", 11, &[-2, -3]),
            bucket(-2, "east", 8, &[-4]), bucket(-3, "west", 8, &[-5]),
            bucket(-4, "pve1", 1, &[0, 1]), bucket(-5, "pve2", 1, &[2, 3]),
        ]});
        let monitors = json!({ "mons": [
            { "name": "a", "crush_location": "{datacenter=east}" },
            { "name": "b", "crush_location": "{datacenter=west}" },
            { "name": "c", "crush_location": "{datacenter=arbiter}" },
        ]});
        Sites {
            mode,
            tree: serde_json::from_value(tree).unwrap(),
            monitors: serde_json::from_value(monitors).unwrap(),
            monitors_down: monitors_down.iter().map(ToString::to_string).collect(),
        }
    }

    #[test]
    fn a_group_needs_an_osd_in_each_site_unless_a_site_is_down_as_a_whole() {
        let demand = |count: usize, mandatory_member: i64| StretchRequirement {
            peering_crush_bucket_count: count,
            peering_crush_bucket_barrier: 8,
            mandatory_member,
        };
        let on = StretchMode { stretch_mode_enabled: true };
        let both = demand(2, NO_SITE);
        let goes_on =
            |demand: &StretchRequirement, mode: &StretchMode, down: &[u32], monitors: &[&str]| {
                let left = (0..4).filter(|osd| !down.contains(osd)).collect();
                demand.is_met(&left, &sites(mode, monitors), |osd| down.contains(osd))
            };
        assert!(goes_on(&both, &on, &[0], &["a"]));
        assert!(!goes_on(&both, &on, &[0, 1], &[]), "its monitor still speaks for the site");
        assert!(goes_on(&both, &on, &[0, 1], &["a"]), "the whole site is down");
        assert!(
            !goes_on(&both, &StretchMode::default(), &[0, 1], &["a"]),
            "only the pool is stretched"
        );
        assert!(!goes_on(&both, &on, &[0, 1, 2, 3], &["a", "b"]));
        assert!(goes_on(&demand(1, -3), &on, &[0, 1], &["a"]));
        assert!(!goes_on(&demand(1, -3), &on, &[2, 3], &["b"]), "only that site has all data");
        // A group that has no OSD in a site which is up.
        assert!(!both.is_met(&[0, 1].into(), &sites(&on, &[]), |_| false));
    }
}
