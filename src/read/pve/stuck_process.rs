//! Finds leftover processes of a stopped VM that are stuck in uninterruptible sleep (state D).
//!
//! They keep the VM's systemd scope alive. Proxmox VE waits 20 s for the scope to disappear, and
//! then fails with "timeout waiting on systemd" (`PVE::QemuServer::vm_start_nolock`).

use crate::facts::process::ProcessStat;
use crate::facts::pve::start_requirements::StuckProcess;
use crate::sys::root::Root;
use std::time::Duration;

/// Where systemd has its control groups, in cgroup v2 and v1.
const GROUPS: [&str; 2] = ["/sys/fs/cgroup", "/sys/fs/cgroup/systemd"];
/// The delay before checking again, because any process is briefly in state D during disk I/O.
const RECHECK_DELAY: Duration = Duration::from_millis(200);

/// Returns the stuck processes of a VM that is not running. What cannot be read is left out.
pub fn stuck_processes(root: &Root, vmid: u32) -> Vec<StuckProcess> {
    let list =
        |groups| trimmed_text(root, format!("{groups}/qemu.slice/{vmid}.scope/cgroup.procs"));
    let pids = GROUPS.into_iter().find_map(list).unwrap_or_default();
    let pids = pids.lines().filter_map(|pid| pid.parse().ok());
    let first: Vec<StuckProcess> = pids.filter_map(|pid| stuck(root, pid)).collect();
    if !first.is_empty() {
        std::thread::sleep(RECHECK_DELAY);
    }
    first.iter().filter_map(|process| stuck(root, process.pid)).collect()
}

/// Checks all threads, because a killed QEMU's main thread is a zombie while another is blocked.
fn stuck(root: &Root, pid: u32) -> Option<StuckProcess> {
    let process = format!("/proc/{pid}");
    let threads = root.names(format!("{process}/task")).unwrap_or_default();
    let threads = threads.iter().map(|thread| format!("{process}/task/{thread}"));
    let waits = |thread: &String| {
        let stat = trimmed_text(root, format!("{thread}/stat")).unwrap_or_default();
        ProcessStat::parse(&stat).is_some_and(|stat| stat.state == 'D')
    };
    let thread = [process.clone()].into_iter().chain(threads).find(waits)?;
    // `[<0>] rpc_wait_bit_killable+0x11/0x80 [sunrpc]`
    let stack = trimmed_text(root, format!("{thread}/stack")).unwrap_or_default();
    let modules = stack.lines().filter_map(|line| line.rsplit_once(" [")?.1.strip_suffix(']'));
    let mut modules: Vec<String> = modules.map(str::to_owned).collect();
    modules.dedup();
    Some(StuckProcess {
        pid,
        command: trimmed_text(root, format!("{process}/comm")).unwrap_or_else(|| "?".to_owned()),
        function: trimmed_text(root, format!("{thread}/wchan")).filter(|function| function != "0"),
        modules,
    })
}

fn trimmed_text(root: &Root, file: String) -> Option<String> {
    let text = root.read_text(file).ok()??;
    Some(text.trim().to_owned()).filter(|text| !text.is_empty())
}
