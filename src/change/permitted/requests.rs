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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::facts::pve::block_graph::QemuDrive;
    use crate::read::pve::qmp::Qmp;
    use crate::samples::action;
    use crate::testing::fake_qemu::FakeQemu;
    use crate::testing::{HANG, permit_for, tree};

    /// Returns which of a rescue's commands reach QEMU with the permit for this change.
    fn sent_with(change: impl ByQemu) -> Vec<&'static str> {
        let (_directory, root) = tree::<&str>(&[]);
        let qemu = FakeQemu::start(&root, 516);
        let permit = permit_for(change);
        let mut qmp = Qmp::connect(&root, 516, HANG).unwrap();
        let mut commands = vec!["cont", "drive-mirror", "blockdev-del"];
        for command in &commands {
            let _ = qmp.change(&permit, command, json!({}));
        }
        commands.retain(|command| !qemu.received(command).is_empty());
        commands
    }

    #[test]
    fn no_step_resumes_a_guest_or_replaces_its_disk_on_the_permit_of_another() {
        let unmap = action("a", Change::Unmap { device: 0 });
        let (key, drive) = ("scsi0".to_owned(), QemuDrive::default());
        let swap = Swap { key: key.clone(), device: Some(1), drive: drive.clone() };
        let reopen =
            Reopen { key, target: unmap.target.clone(), dead: String::new(), drive, size: None };
        assert_eq!(sent_with(ResumeGuest), ["cont"]);
        assert_eq!(sent_with(swap), ["drive-mirror", "blockdev-del"]);
        assert_eq!(sent_with(reopen), ["drive-mirror", "blockdev-del"]);
        assert_eq!(sent_with(unmap), ["blockdev-del"]);
        assert_eq!(sent_with(action("a", Change::Map { noshare: true, rxbounce: false })), [""; 0]);
    }
}
