//! A change of a guest's config by `attach` or `detach`.

use crate::base::command::Command;
use crate::facts::pve::config_types::Kind;
use crate::legacy::own_script_files;
use crate::read::pve::werror::WerrorSetting;
use serde_json::{Value, json};
use std::time::Duration;

/// Proxmox VE waits 10 s for a config lock, and its tools take about a second to start.
const COMMAND_LIMIT: Duration = Duration::from_mins(1);

/// One step; each leaves the guest with its own hookscript or with ours, never with none.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AttachStep {
    /// Make all disks pause the guest on an I/O error. Comes first, as it uses the config's digest.
    Pause(WerrorSetting),
    /// Remove the first release's record of the guest's own script.
    Forget,
    /// Retire that record because the guest's config now names the script. A rollback to an old
    /// snapshot still finds it.
    Moved,
    Set(String),
    Delete,
}

/// The journal's name for setting or removing a guest's hookscript.
pub const SET_HOOKSCRIPT: &str = "set-hookscript";
/// The journal's name for making disks pause the guest on an I/O error.
pub const PAUSE_ON_ERROR: &str = "pause-on-error";

impl AttachStep {
    /// The hookscript that it gives the guest.
    pub fn sets(&self) -> Option<&String> {
        if let Self::Set(volid) = self { Some(volid) } else { None }
    }

    /// Returns the `qm set` or `pct set` command, or `None` if the step only affects our own files.
    pub fn command(&self, kind: Kind, vmid: u32) -> Option<Command> {
        let command =
            Command::new(kind.tool()).arg("set").arg(vmid.to_string()).deadline(COMMAND_LIMIT);
        match self {
            Self::Pause(pausing) => {
                let disks = pausing.missing.iter();
                let disks = disks.flat_map(|(key, line)| [format!("--{key}"), line.clone()]);
                Some(command.args(["--digest", &pausing.digest]).args(disks))
            }
            Self::Set(volid) => Some(command.args(["--hookscript", volid])),
            Self::Delete => Some(command.args(["--delete", "hookscript"])),
            Self::Forget | Self::Moved => None,
        }
    }

    /// Returns the change as the journal records it, or `None` if it only affects our own files.
    pub fn recorded(&self) -> Option<Value> {
        match self {
            Self::Set(volid) => Some(json!({ "change": SET_HOOKSCRIPT, "hookscript": volid })),
            Self::Delete => Some(json!({ "change": SET_HOOKSCRIPT, "hookscript": null })),
            Self::Pause(pausing) => {
                let disks: Vec<&String> = pausing.missing.iter().map(|(key, _)| key).collect();
                Some(json!({ "change": PAUSE_ON_ERROR, "disks": disks }))
            }
            Self::Forget | Self::Moved => None,
        }
    }

    /// Returns the equivalent shell command.
    pub fn line(&self, kind: Kind, vmid: u32) -> String {
        match self.command(kind, vmid) {
            Some(command) => command.display(),
            None => format!("rm {}", own_script_files::file(vmid)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use AttachStep::{Delete, Forget};

    const OURS: &str = "local:snippets/rbd-preflight";

    fn set(volid: &str) -> AttachStep {
        AttachStep::Set(volid.to_owned())
    }

    #[test]
    fn each_step_is_a_line_to_paste() {
        for (step, kind, line) in [
            (set(OURS), Kind::Qemu, "qm set 516 --hookscript local:snippets/rbd-preflight"),
            (Delete, Kind::Lxc, "pct set 516 --delete hookscript"),
            (Forget, Kind::Qemu, "rm /etc/pve/rbd-preflight/chain/516"),
        ] {
            assert_eq!(step.line(kind, 516), line);
        }
    }
}
