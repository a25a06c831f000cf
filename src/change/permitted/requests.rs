//! The QMP and Ceph monitor commands that make changes, for each type of permit.

use crate::change::steps::key_step::KeyStep;
use crate::plan::rescue::disk_swap::{Reopen, Swap};
use crate::rbd::action::{Action, Change};
use crate::read::ceph::ffi::ByMonitors;
use crate::read::pve::qmp::ByQemu;
use serde_json::json;

/// The QMP commands that replace the device or client of a paused VM's disk and close the old one.
const REPLACING: [&str; 4] = ["drive-mirror", "job-complete", "job-dismiss", "blockdev-del"];

/// Lets a paused VM run again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ResumeGuest;

impl ByQemu for ResumeGuest {
    fn needs(&self, command: &str) -> bool {
        command == "cont"
    }
}

impl ByQemu for Swap {
    fn needs(&self, command: &str) -> bool {
        REPLACING.contains(&command)
    }
}

impl ByQemu for Reopen {
    fn needs(&self, command: &str) -> bool {
        REPLACING.contains(&command)
    }
}

/// QEMU has to close a dead device before it can be unmapped.
impl ByQemu for Action {
    fn needs(&self, command: &str) -> bool {
        matches!(self.change, Change::Unmap { .. }) && command == "blockdev-del"
    }
}

impl ByMonitors for KeyStep {
    fn monitor_command(&self) -> Option<String> {
        let Self::CreateUser { user, caps, key_type, .. } = self else { return None };
        let caps: Vec<&String> =
            caps.0.iter().flat_map(|(service, caps)| [service, caps]).collect();
        let mut command = json!({
            "prefix": "auth get-or-create", "entity": format!("client.{user}"), "caps": caps,
            "format": "json",
        });
        if let Some(key_type) = key_type {
            command["key_type"] = json!(key_type);
        }
        Some(command.to_string())
    }
}
