//! Reads a running VM's status and block graph from QEMU over QMP. Read-only.

use crate::base::reading::Failure;
use crate::facts::pve::block_graph::{BlockJob, JOB, QemuBlockGraph, QemuDrive, Unused};
use crate::facts::pve::qemu::DriveState;
use crate::rbd::spec::Spec;
use crate::read::node_addresses::own_addresses;
use crate::read::open_purpose::holds_name;
use crate::read::pve::block_options::blockdevs;
use crate::read::pve::io_error_status::ask_disks;
use crate::read::pve::node::{qemu_command, qemu_file, qemu_identity};
use crate::read::pve::qmp::{AnsweredHeaders, Qmp, Question, Unanswered};
use crate::read::pve::qmp_answers::{
    BlockGraph, BlockInfo, BlockNode, BlockStats, CacheInfo, JobInfo, NodeOptions, StatusInfo,
    VersionInfo,
};
use crate::read::pve::werror::pausing_drives;
use crate::sys::procfs::own_memory;
use crate::sys::root::Root;
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::collections::BTreeMap;
use std::time::Duration;

/// Queries a VM's QEMU for a rescue, within `limit`. Only a paused VM shows the files of unused
/// nodes, and the cache mode of a disk that was added with `blockdev-add`. A running VM shows no
/// drives at all if QEMU would have to read one of them to list them.
pub fn read_block_graph(
    root: &Root,
    vmid: u32,
    headers: &AnsweredHeaders,
    limit: Duration,
) -> Result<QemuBlockGraph, Failure> {
    let command = qemu_command(root, vmid)?;
    let mut qmp = Qmp::connect(root, vmid, limit)?;
    let mut answers = QemuAnswers::ask(&command, |question| qmp.ask(question))?;
    answers.block = match ask_disks(&mut qmp, headers) {
        Ok(drives) => Some(drives),
        Err(Unanswered::WouldReadDisks(_)) if answers.status.status == "running" => None,
        Err(unanswered) => return Err(unanswered.into()),
    };
    answers.nodes = qmp.ask(Question::NamedBlockNodes(headers)).ok();
    // Reading the memory map of a large VM takes seconds.
    drop(qmp);
    // Without the memory map, no Ceph client can be attributed to this QEMU.
    let maps = qemu_file(root, vmid, "smaps").unwrap_or_default();
    Ok(QemuBlockGraph {
        memory: own_memory(&String::from_utf8_lossy(&maps)),
        process: qemu_identity(root, vmid),
        interfaces: own_addresses(root).ok(),
        ..answers.block_graph()
    })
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
            answers.block =
                ask_disks(&mut qmp, headers).map_err(Failure::from).inspect_err(log).ok();
        }
        Some(Self { command, answers })
    }

    /// Whether QEMU has said which images its drives have.
    pub fn has_images(&self) -> bool {
        self.answers.block.is_some()
    }

    /// Whether any drive leads to an image or a device of this name. If QEMU has not said that, the
    /// answer is whether it was started with one.
    pub fn mentions(&self, name: &str) -> bool {
        if !self.has_images() {
            return holds_name(&String::from_utf8_lossy(&self.command), name);
        }
        let disks = self.listed().filter_map(|drive| drive.inserted.as_ref());
        disks.flat_map(|disk| disk.files()).any(|file| holds_name(file, name))
    }

    /// Whether QEMU has this drive, and it is not empty.
    pub fn has_drive(&self, key: &str) -> bool {
        self.counted().any(|drive| drive.key() == Some(key))
    }

    /// Returns the image that a drive has open through librbd.
    pub fn image_of(&self, key: &str) -> Option<Spec> {
        self.listed().find(|drive| drive.key() == Some(key))?.inserted.as_ref()?.node.image()
    }

    /// Returns the drives with a failed request that QEMU will repeat, each with its `io-status`.
    /// Returns `None` if QEMU has not said that.
    pub fn failed(&self) -> Option<BTreeMap<String, String>> {
        let drives = self.answers.block.as_ref()?.iter();
        let failed =
            drives.filter_map(|drive| Some((drive.key()?.to_owned(), drive.failure()?.to_owned())));
        Some(failed.collect())
    }

    /// Returns the drives that pause the guest when a request fails, including hot-plugged ones.
    pub fn pausing(&self) -> &[String] {
        &self.answers.pausing
    }

    /// Returns the drives' states. Without their images, only their counters are known.
    pub fn states(&self) -> Vec<DriveState> {
        if self.has_images() {
            return self.answers.block_graph().drive_states();
        }
        let states = self.counted().filter_map(|drive| {
            let key = drive.key()?.to_owned();
            Some(DriveState {
                driver: None,
                uncached: None,
                has_written: drive.stats.has_written(),
                has_failed: false,
                has_shown_errors: drive.stats.failed() > 0 && !self.pausing().contains(&key),
                key,
            })
        });
        states.collect()
    }

    /// The entries of `query-block`.
    fn listed(&self) -> impl Iterator<Item = &BlockInfo> {
        self.answers.block.iter().flatten()
    }

    /// The entries of `query-blockstats` that hold a disk.
    fn counted(&self) -> impl Iterator<Item = &BlockStats> {
        self.answers.stats.iter().filter(|drive| drive.node_name.is_some())
    }
}

struct QemuAnswers {
    /// The drives that pause the guest when a request fails.
    pausing: Vec<String>,
    /// The block nodes that QEMU was started with.
    started_with: Vec<NodeOptions>,
    version: VersionInfo,
    status: StatusInfo,
    /// `None` if it was not asked for.
    block: Option<Vec<BlockInfo>>,
    stats: Vec<BlockStats>,
    jobs: Vec<JobInfo>,
    /// `None` unless the VM is paused. It is also `None` if a librbd disk is dead, because QEMU
    /// reads from every node for this query and fails.
    nodes: Option<Vec<BlockNode>>,
    graph: BlockGraph,
}

impl QemuAnswers {
    /// Asks the questions that wait for no disk. `command` is QEMU's command line.
    fn ask(
        command: &[u8],
        mut ask: impl FnMut(Question<'_>) -> Result<Value, Failure>,
    ) -> Result<Self, Failure> {
        let stats: Vec<BlockStats> = answer(&mut ask, Question::BlockStats)?;
        let mut pausing: Vec<String> = pausing_drives(command).collect();
        for device in stats.iter().filter_map(|drive| drive.names.guest_device()) {
            let policies = [Question::WriteErrorPolicy(device), Question::ReadErrorPolicy(device)];
            // Not every device has these properties.
            if policies.into_iter().all(|policy| ask(policy).is_ok_and(|value| value == "stop")) {
                pausing.push(device.to_owned());
            }
        }
        Ok(Self {
            pausing,
            started_with: blockdevs(command),
            version: answer(&mut ask, Question::Version)?,
            status: answer(&mut ask, Question::Status)?,
            block: None,
            stats,
            jobs: answer(&mut ask, Question::Jobs)?,
            nodes: None,
            graph: answer(&mut ask, Question::BlockGraph)?,
        })
    }

    /// Returns all that is known but the process's memory.
    fn block_graph(&self) -> QemuBlockGraph {
        let jobs = self.jobs.iter().map(|job| BlockJob {
            id: job.id.clone(),
            status: job.status.clone(),
            error: job.error.clone(),
        });
        let unused = self.graph.unused().map(|name| Unused {
            name: name.to_owned(),
            file: self.leaf(name).and_then(device_of_leaf),
        });
        QemuBlockGraph {
            version: (self.version.qemu.major, self.version.qemu.minor),
            status: self.status.status.clone(),
            drives: self.block.iter().flatten().filter_map(|drive| self.drive(drive)).collect(),
            jobs: jobs.collect(),
            nodes: self.graph.names().map(str::to_owned).collect(),
            unused: unused.collect(),
            memory: Vec::new(),
            process: None,
            interfaces: None,
        }
    }

    /// Returns `None` for an empty drive, and for one that is no disk of the guest.
    fn drive(&self, drive: &BlockInfo) -> Option<QemuDrive> {
        let inserted = drive.inserted.as_ref()?;
        let top = &inserted.node;
        let key = drive.key()?.to_owned();
        let stats = &self.stats.iter().find(|other| other.names == drive.names)?.stats;
        let below = if top.drv == "throttle" { Some(self.graph.below(&top.name)?) } else { None };
        let (file, cache) = match self.leaf(&top.name) {
            Some(leaf) => (device_of_leaf(leaf), Some(leaf.cache)),
            None => (top.device(), self.cache(top, below)),
        };
        let uncached = match cache {
            Some(cache) => Some(cache.is_uncached()),
            // A rescue opens its nodes without a cache.
            None if below.is_some_and(|node| node.starts_with(JOB)) => Some(true),
            None => None,
        };
        Some(QemuDrive {
            pauses: self.pausing.contains(&key),
            key,
            top: top.name.clone(),
            below: below.map(str::to_owned),
            file,
            image: top.image(),
            uncached,
            size: inserted.image.as_ref().map_or(0, |image| image.virtual_size),
            detect_zeroes: inserted.detect_zeroes.clone(),
            read_only: inserted.ro,
            errors: stats.failed(),
            has_written: stats.has_written(),
            has_failed: drive.failure().is_some(),
        })
    }

    /// Returns a disk's cache mode when QEMU has not listed its nodes. A filter's own cache mode
    /// says nothing about the disk's.
    fn cache(&self, top: &BlockNode, below: Option<&str>) -> Option<CacheInfo> {
        if top.is_backup_filter() {
            return None;
        }
        let Some(below) = below else { return Some(top.cache) };
        let mut started_with = self.started_with.iter();
        let node = started_with.find(|node| node.node_name.as_ref() == Some(&top.name))?.below()?;
        if node.node_name.as_deref() == Some(below) { Some(node.cache) } else { None }
    }

    /// Returns the node that receives the writes to `top`, if QEMU has listed its nodes.
    fn leaf(&self, top: &str) -> Option<&BlockNode> {
        let leaf = self.graph.leaf(top)?;
        self.nodes.as_ref()?.iter().find(|node| node.name == leaf)
    }
}

fn answer<T: DeserializeOwned>(
    ask: &mut impl FnMut(Question<'_>) -> Result<Value, Failure>,
    question: Question<'_>,
) -> Result<T, Failure> {
    question.parse(ask(question)?)
}

/// The device that the last node of a chain has open.
fn device_of_leaf(leaf: &BlockNode) -> Option<String> {
    if leaf.drv == "host_device" { Some(leaf.file.clone()) } else { None }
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
        said.block = serde_json::from_value(answers["query-block"].clone()).unwrap();
        said.nodes = serde_json::from_value(answers["query-named-block-nodes"].clone()).unwrap();
        said.block_graph()
    }

    /// Recorded from Proxmox's QEMU 10.0 with `-drive`, after a live `qm disk move` and a fence.
    const MOVED_LIVE: &str = include_str!("../../../tests/fixtures/qemu/zeroinit.json");

    #[test]
    fn a_disk_below_the_filter_that_a_live_move_leaves() {
        let machine = machine(MOVED_LIVE, b"");
        let drive = machine.drive("scsi1").unwrap();
        assert_eq!(drive.image.as_ref().unwrap().to_string(), "rbd/vm-102-disk-5");
        assert_eq!((drive.uncached, drive.has_written), (Some(true), Some(true)));
    }

    /// Proxmox VE adds `drive-scsi1-fleecing` for a backup, without a device of the guest.
    #[test]
    fn a_fleecing_drive_is_no_disk_of_the_guest() {
        let mut answers: Value = serde_json::from_str(MOVED_LIVE).unwrap();
        for question in ["query-block", "query-blockstats"] {
            let mut fleecing = answers[question][0].clone();
            (fleecing["device"], fleecing["qdev"]) = (json!("drive-scsi1-fleecing"), Value::Null);
            answers[question].as_array_mut().unwrap().push(fleecing);
        }
        let drives = machine(&answers.to_string(), b"").drives;
        assert_eq!(Vec::from_iter(drives.iter().map(|drive| drive.key.as_str())), ["scsi1"]);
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
