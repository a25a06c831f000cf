//! Queries QEMU for whether a VM is paused on an I/O error, and by which disks.

use crate::base::reading::{Failure, Reading};
use crate::facts::process::ProcessStat;
use crate::facts::pve::qemu::QemuFacts;
use crate::read::pve::node::{qemu_command, qemu_pid};
use crate::read::pve::qmp::{AnsweredHeaders, Qmp, Question, WOULD_READ_DISKS};
use crate::read::pve::werror::pausing_drives;
use crate::sys::parallel::{AT_ONCE, for_each};
use crate::sys::root::Root;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The timeout for QEMU's reply. A QEMU that is blocked on a disk does not reply at all.
pub const QMP_TIMEOUT: Duration = Duration::from_secs(1);

/// Asks a VM's QEMU, but nothing that waits for a disk. So the failed disks are those whose
/// counters show a failure; [`super::qemu_block_graph::OpenDrives::failed`] is exact.
pub fn read_io_status(root: &Root, vmid: u32) -> Result<QemuFacts, Failure> {
    let pausing = pausing_drives(&qemu_command(root, vmid)?).collect();
    let mut qmp = Qmp::connect(root, vmid, QMP_TIMEOUT)?;
    let status = qmp.ask(Question::Status)?["status"].as_str().unwrap_or_default().to_owned();
    let mut facts = QemuFacts { status, pausing, ..QemuFacts::default() };
    if !facts.is_paused_by_error() {
        return Ok(facts);
    }
    if let Ok(stats) = qmp.ask(Question::BlockStats) {
        let failed = drives_where(&stats, |stats| errors(stats).is_some_and(|count| count > 0));
        facts.failed = failed.into_iter().map(|key| (key, "failed".to_owned())).collect();
        facts.written = Some(drives_where(&stats, |stats| has_written(stats) != Some(false)));
        facts.succeeded = Some(succeeded(&stats));
    }
    Ok(facts)
}

/// Returns the process of a VM's QEMU if a signal or a debugger has stopped it.
pub fn stopped_process(root: &Root, vmid: u32) -> Option<u32> {
    let pid = qemu_pid(root, vmid).ok()?;
    let stat = root.read_text(format!("/proc/{pid}/stat")).ok()??;
    matches!(ProcessStat::parse(&stat)?.state, 'T' | 't').then_some(pid)
}

/// Queries these VMs in parallel, so that a hung QEMU delays few of the others.
pub fn read_all(root: &Root, vmids: &[u32]) -> BTreeMap<u32, Reading<QemuFacts>> {
    let facts = for_each(vmids, AT_ONCE, |vmid| read_io_status(root, *vmid));
    let facts = facts.into_iter().map(|facts| facts.and_then(|facts| facts).into());
    vmids.iter().copied().zip(facts).collect()
}

/// Slightly more than the maximum number of disks in a Proxmox VE VM.
const DISKS: usize = 64;

/// Returns the result of `query-block`.
pub fn ask_disks(qmp: &mut Qmp, headers: &AnsweredHeaders) -> Result<Value, Failure> {
    // QEMU rereads each header that has changed. librbd fails once for each dead client that has
    // never written, so retry.
    for _ in 1..DISKS {
        match qmp.ask(Question::Block(headers)) {
            Err(failure) if failure.message != WOULD_READ_DISKS => {}
            answer => return answer,
        }
    }
    qmp.ask(Question::Block(headers))
}

/// Returns the config key (`scsi0`) for an entry of `query-block` or `query-blockstats`.
pub fn key_of(entry: &Value) -> Option<&str> {
    let names = [&entry["device"], &entry["inserted"]["node-name"], &entry["node-name"]];
    names.into_iter().find_map(|name| name.as_str()?.strip_prefix("drive-")).or(device_of(entry))
}

/// The device of a drive: `scsi0`, or `/machine/peripheral/virtio0/virtio-backend`.
pub fn device_of(entry: &Value) -> Option<&str> {
    let path = entry["qdev"].as_str()?;
    match path.strip_prefix("/machine/peripheral/") {
        Some(rest) => rest.split('/').next(),
        None => Some(path).filter(|path| !path.contains('/')),
    }
}

/// Returns a disk's counters from the `query-blockstats` result. `entry` is the disk's entry in
/// `query-block`.
pub fn stats_of<'a>(stats: &'a Value, entry: &Value) -> Option<&'a Value> {
    let is_same_disk =
        |stats: &&Value| stats["qdev"] == entry["qdev"] && stats["device"] == entry["device"];
    Some(&stats.as_array()?.iter().find(is_same_disk)?["stats"])
}

/// Whether QEMU has written to a disk, or tried to, since it started. Returns `None` if the
/// counters are missing.
pub fn has_written(stats: &Value) -> Option<bool> {
    // Firmware writes only show up in `wr_highest_offset`, which resets when the disk gets a new
    // block node.
    let counters =
        ["wr_operations", "failed_wr_operations", "unmap_operations", "wr_highest_offset"];
    let counts = counters.map(|counter| stats[counter].as_u64());
    let is_written = counts.iter().flatten().any(|count| *count > 0);
    if is_written { Some(true) } else { counts.iter().all(Option::is_some).then_some(false) }
}

fn succeeded(stats: &Value) -> u64 {
    let counters = ["rd_operations", "wr_operations", "flush_operations"];
    let disks = stats.as_array().into_iter().flatten();
    let counts = disks.flat_map(|disk| counters.map(|counter| disk["stats"][counter].as_u64()));
    counts.flatten().sum()
}

/// The number of a disk's requests that have failed since QEMU started.
pub fn errors(stats: &Value) -> Option<u64> {
    let failed = stats.as_object()?.iter().filter(|(name, _)| name.starts_with("failed_"));
    Some(failed.filter_map(|(_, count)| count.as_u64()).sum())
}

/// Returns the keys of the drives in `query-blockstats` whose counters meet the condition.
fn drives_where(stats: &Value, condition: impl Fn(&Value) -> bool) -> BTreeSet<String> {
    let drives = stats.as_array().into_iter().flatten().filter(|entry| condition(&entry["stats"]));
    drives.filter_map(|entry| Some(key_of(entry)?.to_owned())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_disk_counts_as_written_by_any_of_its_counters() {
        let none = json!({
            "wr_operations": 0, "failed_wr_operations": 0, "unmap_operations": 0,
            "wr_highest_offset": 0, "rd_operations": 7,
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
}
