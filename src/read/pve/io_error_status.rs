//! Queries QEMU for whether a VM is paused on an I/O error, and by which disks.

use crate::base::reading::{Failure, Reading};
use crate::facts::process::ProcessStat;
use crate::facts::pve::qemu::QemuFacts;
use crate::read::pve::node::{qemu_command, qemu_pid};
use crate::read::pve::qmp::Qmp;
use crate::read::pve::werror::pausing_drives;
use crate::sys::parallel::{AT_ONCE, for_each};
use crate::sys::root::Root;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The timeout for QEMU's reply. A QEMU that is blocked on a disk does not reply at all.
pub const QMP_TIMEOUT: Duration = Duration::from_secs(1);

/// Asks a VM's QEMU.
pub fn read_io_status(root: &Root, vmid: u32) -> Result<QemuFacts, Failure> {
    let pausing = pausing_drives(&qemu_command(root, vmid)?).collect();
    let mut qmp = Qmp::connect(root, vmid, QMP_TIMEOUT)?;
    let status =
        qmp.ask("query-status", json!({}))?["status"].as_str().unwrap_or_default().to_owned();
    if status != "io-error" {
        return Ok(QemuFacts { status, pausing, ..QemuFacts::default() });
    }
    let block = ask_disks(&mut qmp)?;
    let stats = qmp.ask("query-blockstats", json!({})).ok();
    let written = stats.as_ref().map(|stats| written(&block, stats));
    let succeeded = stats.as_ref().map(succeeded);
    Ok(QemuFacts {
        status,
        failed: failed(&block),
        pausing,
        written,
        succeeded,
        ..QemuFacts::default()
    })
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
pub fn ask_disks(qmp: &mut Qmp) -> Result<Value, Failure> {
    // QEMU reads every image to answer. librbd fails once for each dead client that has never
    // written, so retry.
    for _ in 1..DISKS {
        if let Ok(disks) = qmp.ask("query-block", json!({})) {
            return Ok(disks);
        }
    }
    qmp.ask("query-block", json!({}))
}

/// Returns the config key (`scsi0`) for an entry of `query-block`.
pub fn key_of(entry: &Value) -> Option<&str> {
    let names = [&entry["device"], &entry["inserted"]["node-name"]];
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

fn written(block: &Value, stats: &Value) -> BTreeSet<String> {
    let is_written = |entry: &&Value| {
        stats_of(stats, entry).is_some_and(|stats| has_written(stats) != Some(false))
    };
    let written = block.as_array().into_iter().flatten().filter(is_written);
    written.filter_map(|entry| Some(key_of(entry)?.to_owned())).collect()
}

fn failed(block: &Value) -> BTreeMap<String, String> {
    let drive = |entry: &Value| {
        let status = entry["io-status"].as_str().filter(|status| *status != "ok")?;
        Some((key_of(entry)?.to_owned(), status.to_owned()))
    };
    block.as_array().into_iter().flatten().filter_map(drive).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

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
