//! Site rules of a stretch cluster. A placement group of a stretched pool is inactive while its
//! OSDs span fewer sites than the pool requires, regardless of `min_size`
//! (`pg_pool_t::stretch_set_can_peer`). Once a whole site is down, including its monitors, Ceph
//! continues in degraded stretch mode (`Monitor::maybe_go_degraded_stretch_mode`).

use serde::Deserialize;
use std::collections::BTreeSet;

/// Stands for "no site" (`CRUSH_ITEM_NONE`).
const NO_SITE: i64 = 0x7fff_ffff;

/// A pool's site requirements, from `osd dump`.
#[derive(Debug, Clone, Deserialize)]
#[serde(default)]
pub struct Demand {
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
    pub tree: Tree,
    pub monitors: StretchMonitors,
    /// The monitors that are down, by name.
    pub monitors_down: Vec<String>,
}

impl Default for Demand {
    fn default() -> Self {
        Self {
            peering_crush_bucket_count: 0,
            peering_crush_bucket_barrier: 0,
            mandatory_member: NO_SITE,
        }
    }
}

/// `osd tree`.
#[derive(Deserialize)]
pub struct Tree {
    nodes: Vec<Bucket>,
}

/// A node of the tree: a bucket, or an OSD.
#[derive(Deserialize)]
struct Bucket {
    /// Negative, or an OSD's number.
    id: i64,
    name: String,
    type_id: i64,
    /// `host`, `osd`.
    #[serde(default, rename = "type")]
    type_name: String,
    #[serde(default)]
    children: Vec<i64>,
    /// `ssd`; only an OSD has one.
    #[serde(default)]
    device_class: Option<String>,
    #[serde(default)]
    crush_weight: f64,
    /// 0 for an OSD that is out.
    #[serde(default)]
    reweight: f64,
    /// `up`, `down`; only an OSD has one.
    #[serde(default)]
    status: String,
}

impl Bucket {
    /// Whether CRUSH may place data on this OSD. A down OSD counts even if it is out, because it
    /// may have been marked out automatically and is then marked in again when it starts.
    fn takes_data(&self) -> bool {
        self.crush_weight > 0.0 && (self.reweight > 0.0 || self.status == "down")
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

impl Tree {
    /// The OSDs below a bucket.
    fn osds(&self, id: i64) -> BTreeSet<u32> {
        self.subtree(id).into_iter().filter_map(|id| u32::try_from(id).ok()).collect()
    }

    /// A bucket and everything below it.
    fn subtree(&self, id: i64) -> BTreeSet<i64> {
        let (mut open, mut seen) = (vec![id], BTreeSet::new());
        while let Some(id) = open.pop() {
            if seen.insert(id) {
                let own = self.nodes.iter().filter(|bucket| bucket.id == id);
                open.extend(own.flat_map(|bucket| &bucket.children));
            }
        }
        seen
    }

    /// How many buckets of a type have an OSD, whether or not a rule can choose it.
    pub fn count_with_osds(&self, type_name: &str) -> usize {
        let all = self.nodes.iter().filter(|bucket| bucket.type_name == "osd");
        let all: BTreeSet<i64> = all.map(|osd| osd.id).collect();
        let of_type = self.nodes.iter().filter(|bucket| bucket.type_name == type_name);
        of_type.filter(|bucket| !self.subtree(bucket.id).is_disjoint(&all)).count()
    }

    /// How many buckets of a type below `root` have an OSD that a rule can choose, of one device
    /// class or of any. `None` if there is no such root.
    pub fn count_choices(
        &self,
        root: &str,
        device_class: Option<&str>,
        type_name: &str,
    ) -> Option<usize> {
        let root = self.nodes.iter().find(|bucket| bucket.name == root)?;
        let below = self.subtree(root.id);
        let fits = |osd: &&Bucket| {
            let is_of_class =
                device_class.is_none_or(|class| osd.device_class.as_deref() == Some(class));
            osd.type_name == "osd" && osd.takes_data() && is_of_class
        };
        let fitting: BTreeSet<i64> = self.nodes.iter().filter(fits).map(|osd| osd.id).collect();
        let is_choice = |bucket: &&Bucket| {
            bucket.type_name == type_name
                && below.contains(&bucket.id)
                && !self.subtree(bucket.id).is_disjoint(&fitting)
        };
        Some(self.nodes.iter().filter(is_choice).count())
    }
}

impl Demand {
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
        let is_site = |bucket: &&Bucket| bucket.type_id == self.peering_crush_bucket_barrier;
        let sites =
            all.tree.nodes.iter().filter(is_site).map(|site| (site, all.tree.osds(site.id)));
        let (spanned, others): (Vec<_>, Vec<_>) =
            sites.partition(|(_, osds)| !osds.is_disjoint(left));
        let mandatory = self.mandatory_member;
        if mandatory != NO_SITE && !spanned.iter().any(|(site, _)| site.id == mandatory) {
            return false;
        }
        let is_lost = |(site, osds): &(&Bucket, BTreeSet<u32>)| {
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
        let demand = |count: usize, mandatory_member: i64| Demand {
            peering_crush_bucket_count: count,
            peering_crush_bucket_barrier: 8,
            mandatory_member,
        };
        let on = StretchMode { stretch_mode_enabled: true };
        let both = demand(2, NO_SITE);
        let goes_on = |demand: &Demand, mode: &StretchMode, down: &[u32], monitors: &[&str]| {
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
