//! Queries QEMU for whether a VM is paused on an I/O error, and by which disks.

use crate::base::reading::{Failure, Reading};
use crate::facts::process::ProcessStat;
use crate::facts::pve::qemu::QemuFacts;
use crate::read::pve::node::{qemu_command, qemu_pid};
use crate::read::pve::qmp::{AnsweredHeaders, Qmp, Question, Unanswered};
use crate::read::pve::qmp_answers::{BlockInfo, BlockStats, Counters, StatusInfo};
use crate::read::pve::werror::pausing_drives;
use crate::sys::parallel::{AT_ONCE, for_each};
use crate::sys::root::Root;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The timeout for QEMU's reply. A QEMU that is blocked on a disk does not reply at all.
pub const QMP_TIMEOUT: Duration = Duration::from_secs(1);

/// Asks a VM's QEMU, but nothing that waits for a disk. So the failed disks are those whose
/// counters show a failure; [`super::qemu_block_graph::OpenDrives::failed`] is exact.
pub fn read_io_status(root: &Root, vmid: u32) -> Result<QemuFacts, Failure> {
    let pausing = pausing_drives(&qemu_command(root, vmid)?).collect();
    let mut qmp = Qmp::connect(root, vmid, QMP_TIMEOUT)?;
    let StatusInfo { status } = qmp.ask(Question::Status)?;
    let mut facts = QemuFacts { status, pausing, ..QemuFacts::default() };
    if !facts.is_paused_by_error() {
        return Ok(facts);
    }
    if let Ok(drives) = qmp.ask::<Vec<BlockStats>>(Question::BlockStats) {
        let failed = drives_where(&drives, |stats| stats.failed() > 0);
        facts.failed = failed.into_iter().map(|key| (key, "failed".to_owned())).collect();
        facts.written = Some(drives_where(&drives, |stats| stats.has_written() != Some(false)));
        facts.succeeded = Some(drives.iter().map(|drive| drive.stats.succeeded()).sum());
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
pub fn ask_disks(qmp: &mut Qmp, headers: &AnsweredHeaders) -> Result<Vec<BlockInfo>, Unanswered> {
    // QEMU rereads each header that has changed. librbd fails once for each dead client that has
    // never written, so retry.
    for _ in 1..DISKS {
        match qmp.try_ask(Question::Block(headers)) {
            Err(Unanswered::Failed(_)) => {}
            answer => return answer,
        }
    }
    qmp.try_ask(Question::Block(headers))
}

/// Returns the keys of the drives whose counters meet the condition.
fn drives_where(drives: &[BlockStats], condition: impl Fn(&Counters) -> bool) -> BTreeSet<String> {
    let drives = drives.iter().filter(|drive| condition(&drive.stats));
    drives.filter_map(BlockStats::key).map(str::to_owned).collect()
}
