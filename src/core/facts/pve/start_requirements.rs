//! What a start needs besides the guest's RBD disks and does not find, and how the last start
//! failed.

use crate::base::reading::Failure;
use crate::rbd::findings::Severity;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// A file that a guest's start needs, on a share whose server does not answer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct OfflineFile {
    /// The option that names it: `ide2`, `hookscript`, `cicustom user`.
    pub option: String,
    /// The file as the config names it: `nas:iso/debian.iso`.
    pub volid: String,
    /// The connection error.
    pub failure: Failure,
}

/// A process in a stopped VM's scope that has a thread in state D.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct StuckProcess {
    /// Its process ID.
    pub pid: u32,
    /// Its name: `kvm`, `swtpm`.
    pub command: String,
    /// The kernel function it is blocked in (`wchan`), if available.
    pub function: Option<String>,
    /// The kernel modules on its stack, innermost first: `sunrpc`, `nfs`.
    pub modules: Vec<String>,
}

/// Something that a guest needs and a node does not have.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "Lack"))]
pub struct MissingResource {
    /// The config key that requires it: `net0`, `cores`.
    pub key: String,
    /// A description of what is missing.
    pub text: String,
    /// How it affects a start.
    pub severity: Severity,
    /// The kind of resource.
    pub kind: MissingResourceKind,
}

/// The kind of resource that a node lacks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "LackKind"))]
#[serde(rename_all = "kebab-case")]
pub enum MissingResourceKind {
    /// Processors.
    Processors,
    /// Hardware virtualization.
    Kvm,
    /// Memory.
    Memory,
    /// A QEMU that already has the VM's machine version.
    NewerQemu,
    /// A QEMU that still has the VM's machine version.
    OlderQemu,
    /// A bridge, a device, a file or a volume.
    Other,
    /// Whatever a line asks for that Proxmox VE ignores.
    LineDropped,
}

impl MissingResource {
    pub fn new(key: &str, severity: Severity, text: String) -> Self {
        Self { key: key.to_owned(), text, severity, kind: MissingResourceKind::Other }
    }

    /// Downgrades a blocker to a warning if a hookscript could provide the resource before the
    /// start, for example by mounting a directory or setting up a bridge.
    pub fn allow_for_hookscript(&mut self) {
        if let (MissingResourceKind::Other, Severity::Blocker) = (self.kind, self.severity) {
            self.severity = Severity::Warning;
            self.text += "; the start fails unless the guest's hookscript provides it";
        }
    }
}

/// A failed start, as recorded in its task log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "LastStartFailure"))]
pub struct FailedStartTask {
    /// How many seconds ago it began.
    pub age: u64,
    /// The error that the task ended with, shortened.
    pub error: String,
    /// The earlier line with the cause, if the error only says that a program failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<String>,
    /// The log's file.
    pub log: String,
    /// The guest's config was written after the task had ended.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub config_changed: bool,
    /// The cookies of the watches on the guest's images that are known to point into the memory of
    /// no process on this node. They are only read if the start is recent.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub unowned_cookies: BTreeSet<u64>,
}

impl FailedStartTask {
    /// Whether Ceph may still list the watches of its QEMU. It keeps them for about 30 s, and a
    /// start can take minutes to fail.
    pub fn is_recent(&self) -> bool {
        self.age <= 300
    }
}
