//! Reads a running VM's status and block graph from QEMU over QMP. Read-only.

use crate::base::reading::Failure;
use crate::facts::pve::block_graph::{BlockJob, JOB, QemuBlockGraph, QemuDrive, Unused};
use crate::facts::pve::qemu::DriveState;
use crate::rbd::spec::Spec;
use crate::read::open_purpose::holds_name;
use crate::read::pve::block_options::{blockdevs, innermost, json_text, rbd_image};
use crate::read::pve::io_error_status::{
    ask_disks, device_of, errors, has_written, key_of, stats_of,
};
use crate::read::pve::node::{qemu_command, qemu_file};
use crate::read::pve::qmp::{AnsweredHeaders, Qmp, Question};
use crate::read::pve::werror::pausing_drives;
use crate::sys::procfs::own_memory;
use crate::sys::root::Root;
use serde_json::Value;
use std::collections::BTreeMap;
use std::time::Duration;

/// Queries a VM's QEMU for a rescue, within `limit`. Only a paused VM shows the files of unused
/// nodes, and the cache mode of a disk that was added with `blockdev-add`.
pub fn read_block_graph(
    root: &Root,
    vmid: u32,
    headers: &AnsweredHeaders,
    limit: Duration,
) -> Result<QemuBlockGraph, Failure> {
    let command = qemu_command(root, vmid)?;
    let mut qmp = Qmp::connect(root, vmid, limit)?;
    let mut answers = QemuAnswers::ask(&command, |question| qmp.ask(question))?;
    answers.block = ask_disks(&mut qmp, headers)?;
    answers.nodes = qmp.ask(Question::NamedBlockNodes(headers)).ok();
    // Reading the memory map of a large VM takes seconds.
    drop(qmp);
    let machine = answers
        .understood()
        .ok_or_else(|| Failure::new("ask QEMU for its disks", "the answer is not understood"))?;
    // Without the memory map, no Ceph client can be attributed to this QEMU.
    let maps = qemu_file(root, vmid, "smaps").unwrap_or_default();
    Ok(QemuBlockGraph { memory: own_memory(&String::from_utf8_lossy(&maps)), ..machine })
}

/// The drives of a running VM. They differ from the VM's config after an edit or a failed hot-plug.
pub struct OpenDrives {
    command: Vec<u8>,
    answers: QemuAnswers,
}

impl OpenDrives {
    /// Returns `None` if QEMU does not answer within `limit`. Without `headers`, it is not asked
    /// for the drives' images.
    pub fn read(
        root: &Root,
        vmid: u32,
        headers: Option<&AnsweredHeaders>,
        limit: Duration,
    ) -> Option<Self> {
        let log = |failure: &Failure| log::debug!("{failure}");
        let command = qemu_command(root, vmid).inspect_err(log).ok()?;
        let mut qmp = Qmp::connect(root, vmid, limit).inspect_err(log).ok()?;
        let answers = QemuAnswers::ask(&command, |question| qmp.ask(question));
        let mut answers = answers.inspect_err(log).ok()?;
        if let Some(headers) = headers {
            answers.block = ask_disks(&mut qmp, headers).inspect_err(log).unwrap_or_default();
        }
        Some(Self { command, answers })
    }

    /// Whether QEMU has said which images its drives have.
    pub fn has_images(&self) -> bool {
        self.answers.block.is_array()
    }

    /// Whether any drive leads to an image or a device of this name. If QEMU has not said that, the
    /// answer is whether it was started with one.
    pub fn mentions(&self, name: &str) -> bool {
        if !self.has_images() {
            return holds_name(&String::from_utf8_lossy(&self.command), name);
        }
        self.listed().any(|entry| holds_name(&entry["inserted"].to_string(), name))
    }

    /// Whether QEMU has this drive, and it is not empty.
    pub fn has_drive(&self, key: &str) -> bool {
        self.counted().any(|entry| key_of(entry) == Some(key))
    }

    /// Returns the image that a drive has open through librbd.
    pub fn image_of(&self, key: &str) -> Option<Spec> {
        image_of(&self.listed().find(|entry| key_of(entry) == Some(key))?["inserted"]["file"])
    }

    /// Returns the drives with a failed request that QEMU will repeat, each with its `io-status`.
    /// Returns `None` if QEMU has not said that.
    pub fn failed(&self) -> Option<BTreeMap<String, String>> {
        let failed = self.answers.block.as_array()?.iter().filter_map(|entry| {
            let status = entry["io-status"].as_str().filter(|status| *status != "ok")?;
            Some((key_of(entry)?.to_owned(), status.to_owned()))
        });
        Some(failed.collect())
    }

    /// Returns the drives that pause the guest when a request fails, including hot-plugged ones.
    pub fn pausing(&self) -> &[String] {
        &self.answers.pausing
    }

    /// Returns the drives' states. Without their images, only their counters are known.
    pub fn states(&self) -> Vec<DriveState> {
        if self.has_images() {
            return self.answers.understood().unwrap_or_default().drive_states();
        }
        let states = self.counted().filter_map(|entry| {
            Some(DriveState {
                key: key_of(entry)?.to_owned(),
                driver: None,
                uncached: None,
                has_written: has_written(&entry["stats"]),
                has_failed: false,
            })
        });
        states.collect()
    }

    /// The entries of `query-block` that hold a disk.
    fn listed(&self) -> impl Iterator<Item = &Value> {
        let entries = self.answers.block.as_array().into_iter().flatten();
        entries.filter(|entry| entry.get("inserted").is_some())
    }

    /// The entries of `query-blockstats` that hold a disk.
    fn counted(&self) -> impl Iterator<Item = &Value> {
        let entries = self.answers.stats.as_array().into_iter().flatten();
        entries.filter(|entry| entry.get("node-name").is_some())
    }
}

struct QemuAnswers {
    /// The drives that pause the guest when a request fails.
    pausing: Vec<String>,
    /// The block nodes that QEMU was started with.
    started_with: Vec<Value>,
    version: Value,
    status: Value,
    /// `null` if it was not asked for.
    block: Value,
    stats: Value,
    jobs: Value,
    /// `None` unless the VM is paused. It is also `None` if a librbd disk is dead, because QEMU
    /// reads from every node for this query and fails.
    nodes: Option<Value>,
    graph: Value,
}

impl QemuAnswers {
    /// Asks the questions that wait for no disk. `command` is QEMU's command line.
    fn ask(
        command: &[u8],
        mut ask: impl FnMut(Question<'_>) -> Result<Value, Failure>,
    ) -> Result<Self, Failure> {
        let stats = ask(Question::BlockStats)?;
        let mut pausing: Vec<String> = pausing_drives(command).collect();
        for device in stats.as_array().into_iter().flatten().filter_map(device_of) {
            let policies = [Question::WriteErrorPolicy(device), Question::ReadErrorPolicy(device)];
            // Not every device has these properties.
            if policies.into_iter().all(|policy| ask(policy).is_ok_and(|value| value == "stop")) {
                pausing.push(device.to_owned());
            }
        }
        Ok(Self {
            pausing,
            started_with: blockdevs(command),
            version: ask(Question::Version)?,
            status: ask(Question::Status)?,
            block: Value::Null,
            stats,
            jobs: ask(Question::Jobs)?,
            nodes: None,
            graph: ask(Question::BlockGraph)?,
        })
    }

    fn understood(&self) -> Option<QemuBlockGraph> {
        let version = &self.version["qemu"];
        let jobs = self.jobs.as_array()?.iter().map(|job| {
            let id = json_text(&job["id"])?;
            let status = json_text(&job["status"])?;
            Some(BlockJob { id, status, error: json_text(&job["error"]) })
        });
        let nodes =
            self.graph["nodes"].as_array()?.iter().filter(|node| node["type"] == "block-driver");
        Some(QemuBlockGraph {
            version: (version["major"].as_u64()?, version["minor"].as_u64()?),
            status: json_text(&self.status["status"])?,
            drives: self.block.as_array()?.iter().filter_map(|entry| self.drive(entry)).collect(),
            jobs: jobs.collect::<Option<_>>()?,
            nodes: nodes.filter_map(|node| json_text(&node["name"])).collect(),
            unused: self.unused(),
            memory: Vec::new(),
        })
    }

    /// A drive of `query-block`; `None` for an empty one, and for what Proxmox VE did not name.
    fn drive(&self, entry: &Value) -> Option<QemuDrive> {
        let inserted = entry.get("inserted")?;
        let top = json_text(&inserted["node-name"])?;
        let key = key_of(entry)?.to_owned();
        let stats = stats_of(&self.stats, entry)?;
        let filter = inserted["drv"] == "throttle";
        let below = if filter { Some(self.child(&top, "file")?) } else { None };
        let leaf = self.leaf(&top);
        let file = leaf.map_or_else(|| device_file(&inserted["file"]), leaf_file);
        let cache = match leaf {
            Some(leaf) => Some(&leaf["cache"]),
            None => self.cache(&top, below.as_deref(), inserted),
        };
        Some(QemuDrive {
            pauses: self.pausing.contains(&key),
            key,
            uncached: match cache {
                Some(cache) => Some(cache["direct"] == true && cache["no-flush"] == false),
                // The node was opened by a rescue.
                None => below.as_ref().filter(|node| node.starts_with(JOB)).map(|_| true),
            },
            below,
            file,
            image: image_of(&inserted["file"]),
            size: inserted["image"]["virtual-size"].as_u64().unwrap_or_default(),
            detect_zeroes: json_text(&inserted["detect_zeroes"])?,
            read_only: inserted["ro"].as_bool()?,
            errors: errors(stats)?,
            has_written: has_written(stats),
            has_failed: entry["io-status"].as_str().is_some_and(|status| status != "ok"),
            top,
        })
    }

    /// Returns the nodes that have no parent.
    fn unused(&self) -> Vec<Unused> {
        let nodes = self.graph["nodes"].as_array();
        let edges = self.graph["edges"].as_array();
        let is_used = |id: &Value| edges.into_iter().flatten().any(|edge| edge["child"] == *id);
        let nodes = nodes.into_iter().flatten().filter(|node| node["type"] == "block-driver");
        let unused = nodes.filter(|node| !is_used(&node["id"]));
        let names = unused.filter_map(|node| json_text(&node["name"]));
        names.map(|name| Unused { file: self.leaf(&name).and_then(leaf_file), name }).collect()
    }

    /// Returns the child of `parent` in the role `part`.
    fn child(&self, parent: &str, part: &str) -> Option<String> {
        let edge = self.edges(parent).find(|edge| edge["name"] == part)?;
        self.name_of(&edge["child"])
    }

    /// Returns a disk's cache mode when QEMU has not listed its nodes. The throttle filter's own
    /// cache mode says nothing about the disk's.
    fn cache<'a>(
        &'a self,
        top: &str,
        below: Option<&str>,
        inserted: &'a Value,
    ) -> Option<&'a Value> {
        let Some(below) = below else { return Some(&inserted["cache"]) };
        let filter = self.started_with.iter().find(|node| node["node-name"] == *top)?;
        Some(&filter["file"]).filter(|node| node["node-name"] == *below).map(|node| &node["cache"])
    }

    /// Returns the node that receives the guest's writes. A backup puts a filter above it, whose
    /// other child is the backup's target.
    fn leaf(&self, top: &str) -> Option<&Value> {
        let mut node = top.to_owned();
        // Proxmox VE never builds a chain anywhere near this long.
        for _ in 0..32 {
            let below: Vec<&Value> = self.edges(&node).collect();
            match below[..] {
                [] => {
                    let mut nodes = self.nodes.as_ref()?.as_array()?.iter();
                    return nodes.find(|entry| entry["node-name"] == *node);
                }
                [edge] => node = self.name_of(&edge["child"])?,
                _ => node = self.child(&node, "file")?,
            }
        }
        None
    }

    fn edges(&self, parent: &str) -> impl Iterator<Item = &Value> {
        let nodes = self.graph["nodes"].as_array().into_iter().flatten();
        let is_it = |node: &&Value| node["type"] == "block-driver" && node["name"] == *parent;
        let id = nodes.filter(is_it).map(|node| &node["id"]).next();
        let edges = self.graph["edges"].as_array().into_iter().flatten();
        edges.filter(move |edge| id == Some(&edge["parent"]))
    }

    fn name_of(&self, id: &Value) -> Option<String> {
        json_text(&self.graph["nodes"].as_array()?.iter().find(|node| node["id"] == *id)?["name"])
    }
}

/// The device that the last node of a chain has open.
fn leaf_file(leaf: &Value) -> Option<String> {
    json_text(&leaf["file"]).filter(|_| leaf["drv"] == "host_device")
}

/// Returns the innermost node of a QEMU pseudo-filename, `json:{"driver": "raw", "file": {…}}`.
fn last_node(file: &Value) -> Option<Value> {
    serde_json::from_str(file.as_str()?.strip_prefix("json:")?).ok().map(innermost)
}

/// The device that a file's name leads to.
fn device_file(file: &Value) -> Option<String> {
    let Some(node) = last_node(file) else {
        return json_text(file).filter(|name| name.starts_with("/dev/"));
    };
    json_text(&node["filename"]).filter(|_| node["driver"] == "host_device")
}

/// The image that a file's name leads to.
fn image_of(file: &Value) -> Option<Spec> {
    rbd_image(&last_node(file)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// What real ones have said, less what is not looked at.
    fn machine(answers: &str, command: &[u8]) -> QemuBlockGraph {
        let answers: Value = serde_json::from_str(answers).unwrap();
        let ask = |question: Question| Ok(answers[question.command()].clone());
        let mut said = QemuAnswers::ask(command, ask).unwrap();
        said.block = answers["query-block"].clone();
        said.nodes = answers.get("query-named-block-nodes").cloned();
        said.understood().unwrap()
    }

    #[test]
    fn a_disk_under_a_filter() {
        let machine = machine(
            include_str!("../../../tests/fixtures/qemu/blockdev.json"),
            b"kvm\0-id\x00622\0",
        );
        assert_eq!((machine.version, machine.drives.len()), ((10, 0), 2));
        assert_eq!(machine.status, "running");
        let drive = machine.drive("scsi0").unwrap();
        assert_eq!((drive.top.as_str(), drive.below.as_deref()), ("drive-scsi0", Some("fscsi0")));
        assert!(drive.file.as_ref().unwrap().ends_with("/rbd/vm-622-disk-0"));
        assert_eq!((drive.device(), drive.uncached, drive.errors), (None, Some(true), 1395));
        assert!(!drive.read_only && !drive.pauses);
    }

    /// QEMU keeps the node that the disk was moved to, and the dead device with it.
    #[test]
    fn a_disk_that_was_moved_online_and_then_rescued() {
        let machine = machine(include_str!("../../../tests/fixtures/qemu/moved.json"), b"");
        let drive = machine.drive("scsi0").unwrap();
        assert_eq!((drive.device(), drive.has_written), (Some(4), Some(true)));
        let file = Some("/dev/rbd-pve/f/rbd/a".to_owned());
        assert_eq!(machine.unused, [Unused { name: "moved".to_owned(), file }]);
    }

    /// QEMU does not list its nodes then, and the filter's cache mode is not the disk's.
    #[test]
    fn a_dead_disk_that_qemu_opens_itself() {
        let answers = r##"{
            "query-version": {"qemu": {"micro": 0, "minor": 0, "major": 10}}, "query-status": {"status": "io-error"},
            "query-block": [{"device": "", "qdev": "scsi0", "inserted": {
                "node-name": "drive-scsi0", "drv": "throttle", "ro": false, "detect_zeroes": "on",
                "cache": {"no-flush": false, "direct": false}, "image": {"virtual-size": 8388608},
                "file": "json:{\"driver\": \"throttle\", \"file\": {\"driver\": \"raw\", \"file\": {\"driver\": \"rbd\", \"pool\": \"rbd\", \"namespace\": \"\", \"image\": \"a\"}}}"
            }}],
            "query-blockstats": [{"device": "", "qdev": "scsi0", "stats": {"failed_wr_operations": 4}}], "query-jobs": [],
            "x-debug-query-block-graph": {
                "nodes": [{"name": "drive-scsi0", "type": "block-driver", "id": 1}, {"name": "f0", "type": "block-driver", "id": 2}],
                "edges": [{"parent": 1, "child": 2, "name": "file"}]
            }
        }"##;
        let node = |cache: bool, below: &str| {
            let below =
                json!({ "node-name": below, "cache": { "direct": cache, "no-flush": false } });
            format!("kvm\0-blockdev\0{}\0", json!({ "node-name": "drive-scsi0", "file": below }))
        };
        let drive =
            |command: &str| machine(answers, command.as_bytes()).drive("scsi0").unwrap().clone();
        let image = drive("kvm").image.unwrap().to_string();
        assert_eq!((image.as_str(), drive("kvm").uncached), ("rbd/a", None));
        // To `f1` the disk was moved since.
        for (cache, below, uncached) in
            [(true, "f0", Some(true)), (false, "f0", Some(false)), (true, "f1", None)]
        {
            assert_eq!(drive(&node(cache, below)).uncached, uncached, "{cache} {below}");
        }
    }

    #[test]
    fn a_disk_without_a_filter_that_was_rescued_before() {
        let command = b"kvm\0-drive\0file=/dev/rbd-pve/f/rbd/a,id=drive-scsi0,\
            werror=stop,rerror=stop\0-drive\0id=drive-scsi1\0";
        let machine = machine(include_str!("../../../tests/fixtures/qemu/drive.json"), command);
        let drive = machine.drive("scsi0").unwrap();
        assert_eq!((drive.top.as_str(), drive.device()), ("rescue-scsi0-rbd0", Some(0)));
        assert_eq!((&drive.below, drive.uncached), (&None, Some(true)));
        assert!(drive.pauses && !machine.drive("scsi1").unwrap().pauses);
        assert_eq!(machine.status, "io-error");
    }
}
