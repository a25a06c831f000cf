//! Finds the placement group and OSDs of an image's header (`osd map`), for images that do not open
//! although the monitors answer, and probes each of these OSDs. Clients send requests to the
//! group's primary OSD, but a request also waits there if another OSD of the group is dead.

use crate::base::reading::{Errno, Failure, Origin};
use crate::facts::ceph::cluster::{HeaderPlacement, PoolSpread, SilentOsd};
use crate::rbd::spec::Spec;
use crate::read::ceph::crush_tree::{CrushTree, NO_OSD};
use crate::read::ceph::deadline;
use crate::read::ceph::encoding::Decoder;
use crate::read::ceph::ffi::{Cluster, Pool};
use crate::read::ceph::mon_probe::PROBE_TIMEOUT;
use crate::read::ceph::monitors::{self, ask, from_slice, request};
use crate::read::ceph::objects::header;
use crate::read::ceph::osds::{MapOsd, OsdHosts, probe_osd};
use crate::sys::parallel::{AT_ONCE, for_each};
use serde::Deserialize;
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// `osd map`, or `pg map`.
#[derive(Deserialize)]
pub(super) struct ObjectMapping {
    pgid: String,
    acting: Vec<u32>,
}

impl ObjectMapping {
    /// The acting set, without the gaps that an erasure-coded group has for missing shards.
    pub fn osds(&self) -> impl Iterator<Item = u32> {
        self.acting.iter().copied().filter(|osd| *osd != NO_OSD)
    }
}

/// `osd dump`.
#[derive(Deserialize)]
struct PoolsAndOsds {
    pools: Vec<PoolSize>,
    osds: Vec<MapOsd>,
}

#[derive(Deserialize)]
pub(super) struct PoolSize {
    pub pool_name: String,
    size: usize,
    pub min_size: usize,
    crush_rule: i64,
}

/// One of `osd crush rule dump`.
#[derive(Deserialize)]
struct CrushRule {
    rule_id: i64,
    rule_name: String,
    steps: Vec<CrushStep>,
}

#[derive(Deserialize)]
struct CrushStep {
    op: String,
    /// `default`, or `default~ssd` for the OSDs of one device class.
    #[serde(default)]
    item_name: String,
    #[serde(default)]
    num: i64,
    #[serde(default, rename = "type")]
    type_name: String,
}

/// What is the same for all images of the cluster.
struct ClusterLayout {
    hosts: OsdHosts,
    osds: Vec<MapOsd>,
    pools: Vec<PoolSize>,
    rules: Vec<CrushRule>,
    tree: CrushTree,
}

impl ClusterLayout {
    fn read(cluster: &Cluster) -> Result<Self, Failure> {
        let PoolsAndOsds { pools, osds } = ask(cluster, "osd dump")?;
        Ok(Self {
            hosts: OsdHosts::read(cluster),
            osds,
            pools,
            rules: ask(cluster, "osd crush rule dump")?,
            tree: ask(cluster, "osd tree")?,
        })
    }

    /// Probes these OSDs, all at once. Leaves out one that could not be probed.
    fn probe(&self, wanted: &BTreeSet<u32>) -> BTreeMap<u32, SilentOsd> {
        let osds = self.osds.iter().filter(|osd| wanted.contains(&osd.osd));
        let endpoints = osds.filter_map(|osd| Some((osd.osd, *osd.addresses().first()?)));
        let endpoints: Vec<_> = endpoints.collect();
        let probe = |(osd, address)| (osd, probe_osd(self.hosts.name(osd), address));
        for_each(endpoints, usize::MAX, probe).into_iter().flatten().collect()
    }

    /// `None` unless the pool's CRUSH rule is a single choose step below one root.
    fn spread_of(&self, pool: &str) -> Option<PoolSpread> {
        let pool = self.pools.iter().find(|one| one.pool_name == pool)?;
        let rule = self.rules.iter().find(|rule| rule.rule_id == pool.crush_rule)?;
        let steps = rule.steps.iter().filter(|step| !step.op.starts_with("set_"));
        let steps: Vec<&CrushStep> = steps.collect();
        let [take, choose, emit] = steps[..] else { return None };
        let is_one_choice = take.op == "take"
            && choose.op.starts_with("choose")
            && choose.num == 0
            && emit.op == "emit";
        if !is_one_choice {
            return None;
        }
        let (root, device_class) = match take.item_name.split_once('~') {
            Some((root, class)) => (root, Some(class)),
            None => (take.item_name.as_str(), None),
        };
        let buckets = self.tree.count_choices(root, device_class, &choose.type_name)?;
        Some(PoolSpread {
            size: pool.size,
            min_size: pool.min_size,
            rule: rule.rule_name.clone(),
            root: root.to_owned(),
            device_class: device_class.map(str::to_owned),
            bucket: choose.type_name.clone(),
            buckets,
            left_out: self.tree.count_with_osds(&choose.type_name).saturating_sub(buckets),
            osds: self.tree.count_choices(root, device_class, "osd")?,
        })
    }
}

/// Asks the monitors where these images' headers are placed. Skips images whose objects respond,
/// and those that the monitors cannot map. `send` gets the placements twice: at once, and again
/// after their OSDs were probed, for which the time may not suffice.
pub fn read_header_placements(
    cluster: &Arc<Cluster>,
    images: Vec<Spec>,
    send: impl Fn(Vec<HeaderPlacement>),
) {
    let find = |image| {
        let object = find_silent_object(cluster, &image)?;
        Some((image, object))
    };
    let silent: Vec<(Spec, String)> =
        for_each(images, AT_ONCE, find).into_iter().flatten().flatten().collect();
    if silent.is_empty() {
        return;
    }
    let Ok(layout) = ClusterLayout::read(cluster) else { return };
    let unfound = monitors::read_groups_with_unfound_objects(cluster).unwrap_or_default();
    let place = |(image, object): (Spec, String)| {
        let mapping = map_object(cluster, &image, &object).ok()?;
        let acting: Vec<u32> = mapping.osds().collect();
        let placement = HeaderPlacement {
            osds: acting.iter().map(|osd| layout.hosts.name(*osd)).collect(),
            silent: None,
            spread: layout.spread_of(&image.pool),
            unfound: unfound.contains(&mapping.pgid),
            image,
            object,
            group: mapping.pgid,
        };
        Some((placement, acting))
    };
    let (mut placements, groups): (Vec<_>, Vec<_>) = silent.into_iter().filter_map(place).unzip();
    send(placements.clone());
    let probes = layout.probe(&groups.iter().flatten().copied().collect());
    for (placement, acting) in placements.iter_mut().zip(groups) {
        placement.silent = silent_among(&acting, &probes);
    }
    send(placements);
}

/// The OSDs of a group that did not answer their probe; `None` if one of them has no probe.
fn silent_among(acting: &[u32], probes: &BTreeMap<u32, SilentOsd>) -> Option<Vec<SilentOsd>> {
    let all: Vec<&SilentOsd> = acting.iter().map(|osd| probes.get(osd)).collect::<Option<_>>()?;
    Some(all.into_iter().filter(|osd| !osd.probe.is_right()).cloned().collect())
}

pub(super) fn map_object(
    cluster: &Cluster,
    image: &Spec,
    object: &str,
) -> Result<ObjectMapping, Failure> {
    let mut command =
        json!({ "prefix": "osd map", "pool": image.pool, "object": object, "format": "json" });
    if let Some(namespace) = &image.namespace {
        command["nspace"] = json!(namespace);
    }
    request(cluster, &format!("ask the monitors for `osd map {object}`"), &command, from_slice)
}

/// Returns the first unresponsive object among those that a client reads to open the image.
fn find_silent_object(cluster: &Arc<Cluster>, image: &Spec) -> Option<String> {
    let pool = cluster.pool(&image.pool, image.namespace.as_deref()).ok()?;
    let of_name = format!("rbd_id.{}", image.image);
    let object = of_name.clone();
    let Some(content) = answer_in_time(&pool, move |pool| pool.read(&object)) else {
        return Some(of_name);
    };
    let header = header(&Decoder::new(&content.ok()?).text()?);
    let object = header.clone();
    match answer_in_time(&pool, move |pool| pool.stat(&object)) {
        Some(_) => None,
        None => Some(header),
    }
}

/// Runs an OSD query. `None` if there is no reply after about a second.
fn answer_in_time<T: Send + 'static>(
    pool: &Arc<Pool>,
    question: impl FnOnce(&Pool) -> Result<T, Errno> + Send + 'static,
) -> Option<Result<T, Errno>> {
    let pool = Arc::clone(pool);
    let answer =
        deadline::answer(PROBE_TIMEOUT, Failure::late("ask an OSD"), move |_| Ok(question(&pool)));
    match answer {
        Ok(answer) => Some(answer),
        Err(failure) if failure.origin == Origin::Late => None,
        // No thread could be started, which says nothing of the OSD.
        Err(_) => Some(Err(libc::EAGAIN)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, from_value};

    /// Three hosts with an OSD each; those of pve3 are SSDs.
    fn layout(steps: Value, change: impl FnOnce(&mut Value)) -> ClusterLayout {
        let bucket = |id: i64, name: &str, type_name: &str, children: Value| {
            let type_id = if type_name == "host" { 1 } else { 11 };
            json!({ "id": id, "name": name, "type": type_name, "type_id": type_id,
                "children": children })
        };
        let host = |id: i64, name: &str, osd: u32| bucket(id, name, "host", json!([osd]));
        let osd = |id: u32, class: &str| {
            json!({ "id": id, "name": format!("osd.{id}"), "type": "osd", "type_id": 0,
                "device_class": class, "crush_weight": 1.0, "reweight": 1.0, "status": "up" })
        };
        let mut tree = json!({ "nodes": [
            bucket(-1, "default", "root", json!([-2, -3, -4])),
            host(-2, "pve1", 0), osd(0, "hdd"), host(-3, "pve2", 1), osd(1, "hdd"),
            host(-4, "pve3", 2), osd(2, "ssd"),
        ]});
        change(&mut tree);
        let pool = json!({ "pool_name": "vms", "size": 3, "min_size": 2, "crush_rule": 1 });
        let rule = json!({ "rule_id": 1, "rule_name": "fast", "steps": steps });
        ClusterLayout {
            hosts: OsdHosts::none(),
            osds: Vec::new(),
            pools: vec![from_value(pool).unwrap()],
            rules: vec![from_value(rule).unwrap()],
            tree: from_value(tree).unwrap(),
        }
    }

    fn steps(root: &str, type_name: &str) -> Value {
        json!([{ "op": "set_chooseleaf_tries", "num": 5 }, { "op": "take", "item_name": root },
            { "op": "chooseleaf_firstn", "num": 0, "type": type_name }, { "op": "emit" }])
    }

    #[test]
    fn a_gap_in_the_acting_set_is_no_osd() {
        let answer = json!({ "pgid": "2.1f", "acting": [NO_OSD, 2, NO_OSD, 0] });
        let mapping: ObjectMapping = from_value(answer).unwrap();
        assert_eq!(Vec::from_iter(mapping.osds()), [2, 0]);
    }

    #[test]
    fn what_a_rule_can_choose_from_is_counted() {
        for (root, type_name, expected) in [
            ("default", "host", 3),
            ("default", "osd", 3),
            ("default~hdd", "host", 2),
            ("default~ssd", "osd", 1),
            ("default~nvme", "host", 0),
            ("default", "rack", 0),
        ] {
            let spread = layout(steps(root, type_name), |_| ()).spread_of("vms").unwrap();
            assert_eq!(spread.buckets, expected, "{root} {type_name}");
        }
    }

    /// An OSD that is down is taken out after ten minutes, and comes back with its host.
    #[test]
    fn an_osd_that_is_down_still_counts_and_one_that_was_taken_out_does_not() {
        let count = |osd: Value| {
            let change = |tree: &mut Value| {
                let changed = tree["nodes"][2].as_object_mut().unwrap();
                changed.extend(osd.as_object().unwrap().clone());
            };
            layout(steps("default", "host"), change).spread_of("vms").unwrap().buckets
        };
        assert_eq!(count(json!({ "status": "down", "reweight": 0.0 })), 3);
        assert_eq!(count(json!({ "reweight": 0.0 })), 2);
        assert_eq!(count(json!({ "crush_weight": 0.0 })), 2);
    }

    #[test]
    fn hosts_whose_osds_a_rule_cannot_choose_are_counted_too() {
        let take_out = |tree: &mut Value| tree["nodes"][2]["reweight"] = json!(0.0);
        for (root, type_name, expected) in [
            ("default", "host", [2, 1]),
            ("default~ssd", "host", [1, 2]),
            ("default", "osd", [2, 1]),
            // There are none, so none is left out.
            ("default", "rack", [0, 0]),
        ] {
            let spread = layout(steps(root, type_name), take_out).spread_of("vms").unwrap();
            assert_eq!([spread.buckets, spread.left_out], expected, "{root} {type_name}");
        }
    }

    #[test]
    fn nothing_is_said_of_a_rule_that_is_not_understood() {
        let two = json!([{ "op": "take", "item_name": "default" },
            { "op": "choose_firstn", "num": 2, "type": "host" },
            { "op": "chooseleaf_firstn", "num": 2, "type": "osd" }, { "op": "emit" }]);
        for steps in [two, steps("elsewhere", "host"), json!([])] {
            assert_eq!(layout(steps, |_| ()).spread_of("vms"), None);
        }
        assert_eq!(layout(steps("default", "host"), |_| ()).spread_of("other"), None);
    }
}
