//! QEMU's answers to the questions in [`super::qmp`], with the fields that this tool uses. The
//! names are those of QEMU's schema (`qapi/block-core.json`).

use crate::rbd::spec::Spec;
use serde::Deserialize;
use serde::de::IgnoredAny;
use std::collections::BTreeMap;

#[derive(Debug, Deserialize)]
pub struct VersionInfo {
    pub qemu: VersionTriple,
}

#[derive(Debug, Deserialize)]
pub struct VersionTriple {
    pub major: u64,
    pub minor: u64,
    pub micro: u64,
}

#[derive(Debug, Deserialize)]
pub struct StatusInfo {
    /// `running`, `paused`, `io-error`.
    pub status: String,
}

#[derive(Debug, Deserialize)]
pub struct JobInfo {
    pub id: String,
    /// `mirror`, `backup`, `commit`.
    #[serde(rename = "type", default)]
    pub kind: String,
    pub status: String,
    pub error: Option<String>,
}

/// An entry of `query-block`.
#[derive(Debug, Deserialize)]
pub struct BlockInfo {
    #[serde(flatten)]
    pub names: DriveNames,
    #[serde(rename = "io-status")]
    io_status: Option<String>,
    /// `None` for an empty drive.
    pub inserted: Option<BlockDeviceInfo>,
}

/// What identifies a drive in `query-block` and `query-blockstats`.
#[derive(Debug, PartialEq, Eq, Deserialize)]
pub struct DriveNames {
    /// `drive-scsi0` with `-drive`, and empty with `-blockdev`.
    #[serde(default)]
    device: String,
    /// The guest's device: `scsi0`, or `/machine/peripheral/virtio0/virtio-backend`.
    qdev: Option<String>,
}

/// The node that a drive uses.
#[derive(Debug, Clone, Deserialize)]
pub struct BlockDeviceInfo {
    #[serde(flatten)]
    pub node: BlockNode,
    pub ro: bool,
    pub detect_zeroes: String,
    pub image: Option<BlockImageInfo>,
}

/// An entry of `query-named-block-nodes`.
#[derive(Debug, Clone, Deserialize)]
pub struct BlockNode {
    #[serde(rename = "node-name")]
    pub name: String,
    pub drv: String,
    /// A path, or `json:` and the options of this node and those below it.
    #[serde(default)]
    pub file: String,
    #[serde(default)]
    pub cache: CacheInfo,
}

#[derive(Debug, Clone, Copy, Default, Deserialize)]
pub struct CacheInfo {
    direct: Option<bool>,
    #[serde(rename = "no-flush")]
    no_flush: Option<bool>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
pub struct BlockImageInfo {
    filename: String,
    /// The node's driver.
    format: String,
    pub virtual_size: u64,
    backing_image: Option<Box<BlockImageInfo>>,
}

/// An entry of `query-blockstats`.
#[derive(Debug, Deserialize)]
pub struct BlockStats {
    #[serde(flatten)]
    pub names: DriveNames,
    /// `None` for an empty drive.
    #[serde(rename = "node-name")]
    pub node_name: Option<String>,
    pub stats: Counters,
}

/// A drive's requests since QEMU started.
#[derive(Debug, Default, Deserialize)]
pub struct Counters {
    rd_operations: Option<u64>,
    wr_operations: Option<u64>,
    flush_operations: Option<u64>,
    unmap_operations: Option<u64>,
    wr_highest_offset: Option<u64>,
    failed_wr_operations: Option<u64>,
    /// A newer QEMU may count the failures of further kinds of request.
    #[serde(flatten)]
    others: BTreeMap<String, serde_json::Value>,
}

/// The answer to `x-debug-query-block-graph`.
#[derive(Debug, Deserialize)]
pub struct BlockGraph {
    #[serde(default)]
    nodes: Vec<GraphNode>,
    edges: Vec<GraphEdge>,
}

#[derive(Debug, Deserialize)]
struct GraphNode {
    id: u64,
    /// `block-driver` for a block node; the others are drives and jobs.
    #[serde(rename = "type")]
    kind: String,
    name: String,
}

#[derive(Debug, Deserialize)]
struct GraphEdge {
    parent: u64,
    child: u64,
    /// The child's role: `root`, `file`, `backing`.
    name: String,
    /// What the parent may do with the child: `consistent-read`, `write`.
    perm: Option<Vec<String>>,
}

/// The options of a block node, as in `-blockdev` or after `json:` in a file's name. Each driver
/// has its own.
#[derive(Debug, Clone, Default, Deserialize)]
pub struct NodeOptions {
    driver: Option<String>,
    #[serde(rename = "node-name")]
    pub node_name: Option<String>,
    #[serde(default)]
    pub cache: CacheInfo,
    #[serde(flatten)]
    others: BTreeMap<String, BlockOptionValue>,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(untagged)]
enum BlockOptionValue {
    Text(String),
    Object(NodeOptions),
    Other(IgnoredAny),
}

impl DriveNames {
    /// Returns the ID of the guest's device.
    pub fn guest_device(&self) -> Option<&str> {
        let path = self.qdev.as_deref()?;
        match path.strip_prefix("/machine/peripheral/") {
            Some(rest) => rest.split('/').next(),
            None => Some(path).filter(|path| !path.contains('/')),
        }
    }

    /// Returns the disk's key in the config, `scsi0`. `node` is the drive's top node.
    fn key<'a>(&'a self, node: Option<&'a str>) -> Option<&'a str> {
        let mut names = [self.device.as_str()].into_iter().chain(node);
        let key = names.find_map(|name| name.strip_prefix("drive-")).or(self.guest_device())?;
        // A backup keeps the disk's old data there. The guest never uses it.
        let is_fleecing = key.ends_with("-fleecing");
        if is_fleecing { None } else { Some(key) }
    }
}

impl BlockInfo {
    /// Returns `None` for a drive that is no disk of the guest.
    pub fn key(&self) -> Option<&str> {
        self.names.key(self.inserted.as_ref().map(|inserted| inserted.node.name.as_str()))
    }

    /// Returns `failed` or `nospace` if a request has failed that QEMU will repeat.
    pub fn failure(&self) -> Option<&str> {
        self.io_status.as_deref().filter(|status| *status != "ok")
    }
}

impl BlockDeviceInfo {
    /// Returns the names of the drive's file and of its backing files.
    pub fn files(&self) -> impl Iterator<Item = &str> {
        let images = std::iter::successors(self.image.as_ref(), |it| it.backing_image.as_deref());
        [self.node.file.as_str()].into_iter().chain(images.map(|image| image.filename.as_str()))
    }

    /// Returns the disk as it is below the filter of a backup. QEMU opens that filter for writing
    /// even on a read-only drive, but passes on only the permissions that the drive's users hold.
    /// The disk stays as it is if the graph does not show the filter's child.
    pub fn below_backup_filter(mut self, graph: &BlockGraph) -> Self {
        if !self.node.is_backup_filter() {
            return self;
        }
        let children = graph.children(&self.node.name);
        let edge = children.iter().find(|edge| edge.name == "file");
        let Some(permissions) = edge.and_then(|edge| edge.perm.as_ref()) else { return self };
        self.ro = permissions.iter().all(|permission| permission == "consistent-read");
        if let Some(below) = self.image.as_ref().and_then(|image| image.backing_image.as_ref()) {
            self.node.drv.clone_from(&below.format);
            self.node.file.clone_from(&below.filename);
        }
        self
    }
}

impl BlockNode {
    /// Whether it is the filter that a backup puts on top of a drive.
    pub fn is_backup_filter(&self) -> bool {
        self.drv == "copy-before-write"
    }

    /// Returns the options in the file's name, if that is not a plain path.
    pub fn options(&self) -> Option<NodeOptions> {
        serde_json::from_str(self.file.strip_prefix("json:")?).ok()
    }

    /// Returns the device that the file's name leads to.
    pub fn device(&self) -> Option<String> {
        match self.options() {
            Some(options) => options.innermost().device(),
            None => Some(self.file.clone()).filter(|file| file.starts_with("/dev/")),
        }
    }

    /// Returns the image that the file's name leads to, if QEMU opens it through librbd.
    pub fn image(&self) -> Option<Spec> {
        self.options()?.innermost().image()
    }
}

impl CacheInfo {
    /// Whether the mode is `none` or `directsync`.
    pub fn is_uncached(self) -> bool {
        self.direct == Some(true) && self.no_flush == Some(false)
    }
}

impl BlockStats {
    /// Returns `None` for a drive that is no disk of the guest.
    pub fn key(&self) -> Option<&str> {
        self.names.key(self.node_name.as_deref())
    }
}

impl Counters {
    /// Whether QEMU has written to the disk, or tried to. Returns `None` if counters are missing.
    pub fn has_written(&self) -> Option<bool> {
        // Firmware writes only show up in `wr_highest_offset`, which resets when the disk gets a
        // new block node.
        let counts = [
            self.wr_operations,
            self.failed_wr_operations,
            self.unmap_operations,
            self.wr_highest_offset,
        ];
        if counts.iter().flatten().any(|count| *count > 0) {
            Some(true)
        } else if counts.contains(&None) {
            None
        } else {
            Some(false)
        }
    }

    pub fn succeeded(&self) -> u64 {
        [self.rd_operations, self.wr_operations, self.flush_operations].into_iter().flatten().sum()
    }

    pub fn failed(&self) -> u64 {
        let others = self.others.iter().filter(|(name, _)| name.starts_with("failed_"));
        others.filter_map(|(_, count)| count.as_u64()).chain(self.failed_wr_operations).sum()
    }
}

impl BlockGraph {
    fn block_nodes(&self) -> impl Iterator<Item = &GraphNode> {
        self.nodes.iter().filter(|node| node.kind == "block-driver")
    }

    /// Returns the names of all block nodes.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.block_nodes().map(|node| node.name.as_str())
    }

    /// Returns the names of the block nodes that have no parent.
    pub fn unused(&self) -> impl Iterator<Item = &str> {
        let is_used = |node: &GraphNode| self.edges.iter().any(|edge| edge.child == node.id);
        self.block_nodes().filter(move |node| !is_used(node)).map(|node| node.name.as_str())
    }

    fn children(&self, parent: &str) -> Vec<&GraphEdge> {
        let id = self.block_nodes().find(|node| node.name == parent).map(|node| node.id);
        self.edges.iter().filter(|edge| Some(edge.parent) == id).collect()
    }

    /// Returns the child that receives a node's writes: its only one, whatever that is called, or
    /// else `file`. The other child of a backup's filter is the backup's target.
    pub fn below(&self, parent: &str) -> Option<&str> {
        let edge = match self.children(parent)[..] {
            [only] => only,
            ref several => several.iter().find(|edge| edge.name == "file")?,
        };
        self.nodes.iter().find(|node| node.id == edge.child).map(|node| node.name.as_str())
    }

    /// Returns the node at the bottom of the chain that receives a node's writes.
    pub fn leaf<'a>(&'a self, top: &'a str) -> Option<&'a str> {
        // Proxmox VE never builds a chain anywhere near this long.
        let mut chain = std::iter::successors(Some(top), |node| self.below(node)).take(32);
        chain.find(|node| self.children(node).is_empty())
    }

    /// Whether a drive uses a protocol's node without `raw` above it, as after a live restore with
    /// `-drive`. `query-block` then reads the image's data too.
    ///
    /// `query-block` describes each drive's top node, and descends only through filters and backing
    /// files. A `raw` node asks librbd for the list of snapshots, but reads no data.
    pub fn has_drive_without_format(&self) -> bool {
        let mut drives = self.edges.iter().filter(|edge| edge.name == "root");
        drives.any(|drive| self.edges.iter().all(|edge| edge.parent != drive.child))
    }
}

impl NodeOptions {
    /// Returns the child that receives the node's writes, as [`BlockGraph::below`] does. Proxmox's
    /// filter `zeroinit`, which a live disk move leaves behind, calls it `next`.
    pub fn below(&self) -> Option<&Self> {
        let mut children = Vec::new();
        for (role, value) in &self.others {
            match value {
                BlockOptionValue::Object(child) if role == "file" => return Some(child),
                BlockOptionValue::Object(child) if child.driver.is_some() => children.push(child),
                _ => {}
            }
        }
        if let [only] = children[..] { Some(only) } else { None }
    }

    pub fn innermost(&self) -> &Self {
        self.below().map_or(self, Self::innermost)
    }

    /// Whether any option of this node, or of a node below it, has a value that `is_it` accepts.
    pub fn has_value(&self, is_it: &impl Fn(&str) -> bool) -> bool {
        self.others.values().any(|value| match value {
            BlockOptionValue::Text(text) => is_it(text),
            BlockOptionValue::Object(child) => child.has_value(is_it),
            BlockOptionValue::Other(_) => false,
        })
    }

    fn text(&self, option: &str) -> Option<String> {
        match self.others.get(option)? {
            BlockOptionValue::Text(text) => Some(text.clone()),
            BlockOptionValue::Object(_) | BlockOptionValue::Other(_) => None,
        }
    }

    /// Returns the device of a `host_device` node.
    fn device(&self) -> Option<String> {
        if self.driver.as_deref() != Some("host_device") {
            return None;
        }
        self.text("filename")
    }

    /// Returns the image of an `rbd` node.
    pub fn image(&self) -> Option<Spec> {
        if self.driver.as_deref() != Some("rbd") {
            return None;
        }
        let namespace = self.text("namespace").filter(|name| !name.is_empty());
        Some(Spec { pool: self.text("pool")?, namespace, image: self.text("image")? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn has_written(stats: &Value) -> Option<bool> {
        Counters::deserialize(stats).unwrap().has_written()
    }

    #[test]
    fn a_disk_counts_as_written_by_any_of_its_counters() {
        let none = json!({
            "wr_operations": 0, "failed_wr_operations": 0, "unmap_operations": 0,
            "wr_highest_offset": 0, "rd_operations": 7, "timed_stats": [],
        });
        assert_eq!(has_written(&none), Some(false));
        for counter in
            ["wr_operations", "failed_wr_operations", "unmap_operations", "wr_highest_offset"]
        {
            let mut stats = none.clone();
            stats[counter] = json!(1);
            assert_eq!(has_written(&stats), Some(true), "{counter}");
            stats[counter] = json!(null);
            assert_eq!(has_written(&stats), None, "{counter}");
        }
    }

    #[test]
    fn a_node_with_two_children_leads_to_its_file_and_otherwise_to_no_image() {
        let rbd =
            |image: &str| json!({ "driver": "rbd", "pool": "p", "image": image, "server": [] });
        let image = |node: Value| {
            NodeOptions::deserialize(node).unwrap().innermost().image().map(|spec| spec.image)
        };
        let backup = json!({ "driver": "copy-before-write", "file": rbd("a"), "target": rbd("b") });
        assert_eq!(image(backup).unwrap(), "a");
        assert_eq!(
            image(json!({ "driver": "blkverify", "raw": rbd("a"), "test": rbd("b") })),
            None
        );
    }
}
