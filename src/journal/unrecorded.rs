//! The changes that need no record in the journal. The lists are closed: none of them can change an
//! image's data, features or lock, a device, a key or a config.

use crate::plan::tries::OwnScriptRun;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

/// Work that another program does, checks and logs itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DelegatedTask {
    /// `qm start`, which may take as long as `limit`. `ignore` and `script` are for the guest's
    /// hook; a start with `ignore` is recorded in the journal after all.
    StartVm { vmid: u32, limit: Duration, ignore: Option<String>, script: OwnScriptRun },
    /// The same with `pct start`.
    StartContainer { vmid: u32, limit: Duration, ignore: Option<String>, script: OwnScriptRun },
    /// Asks HA to start one of its guests, such as `vm:100`.
    StartByHa { service: String, limit: Duration },
    /// Proxmox VE's "Bulk Start" of these guests, in a systemd unit of its own.
    BulkStart { vmids: Vec<u32> },
    /// Stops that unit. The guests that it has started are in units of their own.
    EndBulkStart,
    /// Starts the service that makes deferred starts.
    StartDeferredStartService,
    /// Loads the kernel's rbd module.
    LoadModule,
    /// Has Proxmox VE activate a storage, which mounts a share. Listing its content does that.
    ActivateStorage { storage: String },
    /// Hands a mail with its headers to this node's mail transfer agent.
    SendMail { text: String },
    /// Asks another node whether it has the program, in one of `folders`, and the snippet's
    /// `files`.
    SnippetOnNode {
        node: String,
        address: IpAddr,
        folders: Vec<String>,
        files: Vec<SnippetFile>,
        limit: Duration,
    },
}

/// A file of the snippet on another node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnippetFile {
    pub path: String,
    /// Whether to write it if it is missing.
    pub writes: bool,
    /// The directory that has to be mounted for that.
    pub mount_point: Option<String>,
}

/// A file outside this tool's own directories that has only what the tool writes there.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OwnFile {
    /// A node's reboot reservation.
    RebootReservation { node: String },
    /// The hookscript that a guest had before release 0.1.0 attached it.
    NotedHookscript { vmid: u32 },
    /// The snapshots of a guest to which that hookscript belongs.
    NotedSnapshots { vmid: u32 },
    /// The guests of this VMID that have been attached or detached.
    AttachRecord { vmid: u32 },
    /// The snippet, at this path on a storage.
    Snippet { file: String },
    /// The metrics, in the file that the administrator has named.
    Metrics { file: PathBuf },
    /// A notice on the terminal that has this name below /dev.
    Terminal { name: String },
}

/// Sets or removes one of this tool's keys in an image's metadata.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecordChange {
    /// The image's header object.
    pub object: String,
    /// The key. One that is not this tool's is refused.
    pub key: &'static str,
    /// `None` removes the key.
    pub value: Option<String>,
    /// The value that the key must still have, if that matters. A missing key counts as empty.
    pub replaces: Option<String>,
}

/// Where `attach` records which guests it has attached or detached before.
pub const ATTACH_RECORDS: &str = "/etc/pve/rbd-preflight/attach-records";

pub const REBOOT_RESERVATIONS: &str = "/etc/pve/rbd-preflight/leaving";
