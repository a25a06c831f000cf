//! The CRUSH tree, as `ceph osd tree` reports it.

use serde::Deserialize;
use std::collections::BTreeSet;

/// `osd tree`.
#[derive(Deserialize)]
pub struct CrushTree {
    pub nodes: Vec<CrushBucket>,
}

/// A node of the tree: a bucket, or an OSD.
#[derive(Deserialize)]
pub struct CrushBucket {
    /// Negative, or an OSD's number.
    pub id: i64,
    pub name: String,
    pub type_id: i64,
    /// `host`, `osd`.
    #[serde(default, rename = "type")]
    type_name: String,
    #[serde(default)]
    children: Vec<i64>,
    /// `ssd`; only an OSD has one.
    #[serde(default)]
    pub device_class: Option<String>,
    #[serde(default)]
    crush_weight: f64,
    /// 0 for an OSD that is out.
    #[serde(default)]
    reweight: f64,
    /// `up`, `down`; only an OSD has one.
    #[serde(default)]
    status: String,
}

impl CrushBucket {
    /// Whether CRUSH may place data on this OSD. A down OSD counts even if it is out, because it
    /// may have been marked out automatically and is then marked in again when it starts.
    fn takes_data(&self) -> bool {
        self.crush_weight > 0.0 && (self.reweight > 0.0 || self.status == "down")
    }
}

impl CrushTree {
    /// The OSDs below a bucket.
    pub fn osds(&self, id: i64) -> BTreeSet<u32> {
        self.subtree(id).into_iter().filter_map(|id| u32::try_from(id).ok()).collect()
    }

    /// A bucket and everything below it.
    fn subtree(&self, id: i64) -> BTreeSet<i64> {
        let mut open = vec![id];
        let mut seen = BTreeSet::new();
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
        let fits = |osd: &&CrushBucket| {
            let is_of_class =
                device_class.is_none_or(|class| osd.device_class.as_deref() == Some(class));
            osd.type_name == "osd" && osd.takes_data() && is_of_class
        };
        let fitting: BTreeSet<i64> = self.nodes.iter().filter(fits).map(|osd| osd.id).collect();
        let is_choice = |bucket: &&CrushBucket| {
            bucket.type_name == type_name
                && below.contains(&bucket.id)
                && !self.subtree(bucket.id).is_disjoint(&fitting)
        };
        Some(self.nodes.iter().filter(is_choice).count())
    }
}

/// Stands for a missing OSD of an erasure-coded group (`CRUSH_ITEM_NONE`).
pub const NO_OSD: u32 = 0x7fff_ffff;
