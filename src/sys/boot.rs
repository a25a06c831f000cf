//! The current boot: its ID, the uptime, and whether a shutdown is scheduled or in progress.

use crate::base::command::Command;
use crate::sys::process::{Runner, System};
use crate::sys::root::Root;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use std::time::Duration;

/// The kernel's boot ID, which changes with every boot.
pub const ID: &str = "/proc/sys/kernel/random/boot_id";
/// Time limit for systemd's answer.
const LIMIT: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Boot {
    pub id: String,
    /// Seconds since the boot.
    pub uptime: u64,
    /// Whether a shutdown is in progress or scheduled; `None` if unknown.
    pub ending: Option<bool>,
}

/// Returns the boot ID, or `None` if it cannot be read.
pub fn id(root: &Root) -> Option<String> {
    let text = root.read_text(ID).ok().flatten()?;
    Some(text.trim().to_owned()).filter(|id| !id.is_empty())
}

/// Returns a fingerprint of this machine: a hash of its machine ID and DMI product UUID that
/// reveals neither. `None` if there is no machine ID. The host name would not do, because a node of
/// another cluster may have the same one.
pub fn machine(root: &Root) -> Option<String> {
    let text = |file| root.read_text(file).ok().flatten();
    let system = text("/etc/machine-id").filter(|id| !id.trim().is_empty())?;
    // Cloned machines may share a machine ID.
    let hardware = text("/sys/class/dmi/id/product_uuid").unwrap_or_default();
    let digest = Sha256::digest(format!("rbd-preflight {} {}", system.trim(), hardware.trim()));
    Some(digest.iter().take(16).map(|byte| format!("{byte:02x}")).collect())
}

impl Boot {
    /// Returns `None` if the boot ID or the uptime cannot be read.
    pub fn read(root: &Root) -> Option<Self> {
        let text = |file| root.read_text(file).ok().flatten();
        let uptime = text("/proc/uptime")?.split('.').next()?.trim().parse().ok()?;
        Some(Self { id: id(root)?, uptime, ending: is_ending(root) })
    }
}

fn is_ending(root: &Root) -> Option<bool> {
    // `shutdown +5` writes it.
    if root.exists("/run/systemd/shutdown/scheduled").ok()? {
        return Some(true);
    }
    is_going_down()
}

/// Whether the machine is shutting down right now; `None` if that is not known.
pub fn is_going_down() -> Option<bool> {
    let state = Command::new("systemctl").args(["is-system-running"]).deadline(LIMIT);
    // Its exit code is 0 only for `running`.
    of_state(String::from_utf8_lossy(&System.run(&state).ok()?.stdout).trim())
}

/// Whether a state printed by `systemctl is-system-running` means a shutdown (`systemctl(1)`).
fn of_state(state: &str) -> Option<bool> {
    match state {
        "stopping" => Some(true),
        "initializing" | "starting" | "running" | "degraded" | "maintenance" => Some(false),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_systemd_knows_that_no_shutdown_is_under_way() {
        for (state, ending) in
            [("stopping", Some(true)), ("degraded", Some(false)), ("offline", None), ("", None)]
        {
            assert_eq!(of_state(state), ending, "{state}");
        }
    }

    #[test]
    fn a_boot_has_a_number_and_an_age() {
        let directory = tempfile::tempdir().unwrap();
        let root = Root::new(directory.path());
        assert_eq!(Boot::read(&root), None);
        std::fs::create_dir_all(root.path("/proc/sys/kernel/random")).unwrap();
        std::fs::create_dir_all(root.path("/run/systemd/shutdown")).unwrap();
        std::fs::write(root.path(ID), "5f0c\n").unwrap();
        std::fs::write(root.path("/proc/uptime"), "901.50 1700.00\n").unwrap();
        std::fs::write(root.path("/run/systemd/shutdown/scheduled"), "USEC=1\n").unwrap();
        let boot = Boot { id: "5f0c".to_owned(), uptime: 901, ending: Some(true) };
        assert_eq!(Boot::read(&root), Some(boot));
    }
}
