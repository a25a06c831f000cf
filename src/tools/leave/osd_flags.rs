//! The OSD flags that keep I/O from going on while a node is down. `osd ok-to-stop` ignores all
//! flags.
//!
//! | flag | effect on I/O |
//! |---|---|
//! | `nodown` | a stopped OSD is still listed as up, and clients wait for it |
//! | `pauserd`, `pausewr` | stopped, with the node or without it |
//! | `noup`, `noin` | none; they matter when the node comes back |
//! | `noout`, `norebalance`, `nobackfill`, `norecover` | none; they only delay copying |
//! | `noscrub`, `nodeep-scrub`, `nosnaptrim`, `notieragent` | none; they stop background work |

use crate::read::ceph::crush_tree::CrushTree;
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};

const NODOWN: &str = "nodown";

/// The flags in `osd dump`, apart from those of single OSDs.
#[derive(Deserialize)]
pub struct OsdFlags {
    /// Those of the whole cluster, separated by commas.
    flags: String,
    /// By the name of a host or another CRUSH bucket.
    #[serde(default)]
    crush_node_flags: BTreeMap<String, Vec<String>>,
    #[serde(default)]
    device_class_flags: BTreeMap<String, Vec<String>>,
}

/// A flag that stalls I/O while the node is down.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum BlockingFlag {
    Pause,
    /// Holds the OSD, CRUSH bucket or device class that has the flag, or `None` for the cluster.
    NoDown(Option<String>),
}

impl OsdFlags {
    /// Returns the flags that stall I/O once this OSD stops. `state` has the OSD's own flags.
    pub fn blocking(&self, osd: u32, state: &[String], tree: &CrushTree) -> BTreeSet<BlockingFlag> {
        let of_cluster = self.flags.split(',').filter_map(|flag| match flag {
            NODOWN => Some(BlockingFlag::NoDown(None)),
            "pauserd" | "pausewr" => Some(BlockingFlag::Pause),
            _ => None,
        });
        let has_nodown = |flags: &[String]| flags.iter().any(|flag| flag == NODOWN);
        let buckets = self.crush_node_flags.iter().filter(|(name, _)| {
            tree.nodes.iter().any(|node| node.name == **name && tree.osds(node.id).contains(&osd))
        });
        let leaf = tree.nodes.iter().find(|node| node.id == i64::from(osd));
        let class = leaf
            .and_then(|leaf| self.device_class_flags.get_key_value(leaf.device_class.as_ref()?));
        let groups = buckets.chain(class).filter(|(_, flags)| has_nodown(flags));
        let own = has_nodown(state).then(|| format!("osd.{osd}"));
        let places = groups.map(|(name, _)| name.clone()).chain(own);
        of_cluster.chain(places.map(|place| BlockingFlag::NoDown(Some(place)))).collect()
    }
}
