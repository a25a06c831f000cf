//! Types shared by all config parsers: the kind of guest, dropped lines and notes.

use serde::{Deserialize, Serialize};

/// Virtual machine or container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    /// A virtual machine (`/etc/pve/qemu-server`).
    Qemu,
    /// A container (`/etc/pve/lxc`).
    Lxc,
}

impl Kind {
    /// Returns `VM` or `CT`, for display.
    pub fn label(self) -> &'static str {
        match self {
            Self::Qemu => "VM",
            Self::Lxc => "CT",
        }
    }

    /// Returns the Proxmox VE command that manages this kind of guest.
    pub fn tool(self) -> &'static str {
        match self {
            Self::Qemu => "qm",
            Self::Lxc => "pct",
        }
    }

    /// Returns a guest's HA service ID: `vm:100`.
    pub fn service(self, vmid: u32) -> String {
        match self {
            Self::Qemu => format!("vm:{vmid}"),
            Self::Lxc => format!("ct:{vmid}"),
        }
    }
}

/// Why PVE 9.2 drops a config line that names an RBD volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Dropped {
    /// A description of the problem.
    pub why: String,
    /// The only problem is an option unknown to this tool, which a newer Proxmox VE may accept.
    pub unknown_option: bool,
    /// The line is well formed, but has a choice unknown to this tool, such as `aio=newmode`. That
    /// may be a typo, or a newer Proxmox VE may accept it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unknown_choice: bool,
}

impl Dropped {
    /// Creates a reason for which every Proxmox VE version drops the line.
    pub fn wrong(why: String) -> Self {
        Self { why, unknown_option: false, unknown_choice: false }
    }

    pub fn for_unknown_option(why: String) -> Self {
        Self { unknown_option: true, ..Self::wrong(why) }
    }

    pub fn for_unknown_choice(why: String) -> Self {
        Self { unknown_choice: true, ..Self::wrong(why) }
    }

    /// Whether a newer Proxmox VE may accept the line.
    pub fn may_be_newer(&self) -> bool {
        self.unknown_option || self.unknown_choice
    }

    /// Says that Proxmox VE ignores `what`, and why: `Proxmox VE ignores scsi0: no file`.
    pub fn describe(&self, what: &str) -> String {
        let why = &self.why;
        if self.may_be_newer() {
            format!("Proxmox VE 9.2 ignores {what}, but a newer one may accept it: {why}")
        } else {
            format!("Proxmox VE ignores {what}: {why}")
        }
    }
}

/// Something in a config file worth reporting, such as a dropped line or a duplicate section.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Note {
    /// The file, as PVE names it.
    pub file: String,
    /// The line, counted from 1.
    pub line: usize,
    /// A description of the problem.
    pub text: String,
    /// The config key of the disk that the guest starts without as a result.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk: Option<String>,
    /// The storage that it is about.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub storage: Option<String>,
    /// A newer Proxmox VE may accept the line.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub may_be_newer: bool,
}

impl Note {
    pub fn new(file: &str, line: usize, text: String) -> Self {
        Self { file: file.to_owned(), line, text, disk: None, storage: None, may_be_newer: false }
    }
}
