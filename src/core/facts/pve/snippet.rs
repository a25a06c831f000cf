//! Files that a guest's start needs: hookscripts, cloud-init snippets, ISO images and firmware.

use crate::base::reading::Reading;
use crate::facts::pve::volume::split_volid;
use serde::{Deserialize, Serialize};

/// Returns the package that provides a firmware file.
pub fn firmware_package(file: &str) -> &'static str {
    match file {
        // This package is not installed by default.
        _ if file.contains("AAVMF") => "pve-edk2-firmware-aarch64",
        _ if file.contains("_4M") => "pve-edk2-firmware-ovmf",
        _ => "pve-edk2-firmware-legacy",
    }
}

/// A file named in the guest's config that Proxmox VE will reject, or that could not be checked.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct SnippetFacts {
    /// The option that names it: `hookscript`, `cicustom user`, `ide2`; `bios` for a firmware file.
    pub option: String,
    /// The file as the config names it: `local:snippets/x`.
    pub volid: String,
    /// Proxmox VE's error message, with the file's path.
    pub refused: Reading<String>,
    /// The kind of its storage, if that is not mounted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unmounted: Option<UnmountedStorage>,
    /// The interpreter in a script's first line, if this node does not have it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub missing_interpreter: Option<String>,
    /// Why a hookscript cannot be run, unless it is simply missing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fault: Option<ScriptFault>,
}

/// Why a hookscript that may well exist cannot be run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum ScriptFault {
    /// Its storage is disabled or not on this node, which Proxmox VE refuses since 9.3.
    StorageOff {
        /// Whether it is disabled, rather than restricted to other nodes.
        is_disabled: bool,
        /// The storage on which `attach` would put rbd-preflight's snippet, if there is one.
        instead: Option<String>,
    },
    /// The config does not name a file in the snippets directory of a storage.
    Misplaced,
    /// The file lacks the permission to be executed.
    NotExecutable {
        /// Its path.
        path: String,
    },
}

/// A storage for files that is not mounted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum UnmountedStorage {
    /// A CephFS of this node's own Ceph cluster.
    OwnCephfs,
    /// Any other share, or a directory that has to be a mount point.
    Other,
}

/// The value of [`SnippetFacts::option`] for the guest's own script behind our snippet.
pub const OWN_SCRIPT: &str = "earlier hookscript";

/// [`SnippetFacts::option`] of a firmware file.
pub const FIRMWARE: &str = "bios";

/// Splits a snippet's volume ID into its storage and file name (`^snippets/([^/]+)$`).
pub fn parse(volid: &str) -> Option<(&str, &str)> {
    let (storage, volume) = split_volid(volid.as_bytes())?;
    let name = std::str::from_utf8(volume).ok()?.strip_prefix("snippets/")?;
    let plain = !name.is_empty() && !name.contains(['/', '\n']) && name != "." && name != "..";
    plain.then_some((storage, name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snippet_is_one_file_in_one_directory() {
        assert_eq!(parse("local:snippets/a.sh"), Some(("local", "a.sh")));
        for bad in ["iso/a", "snippets/", "snippets/a/b", "snippets/.."] {
            assert_eq!(parse(&format!("local:{bad}")), None, "{bad}");
        }
        assert_eq!(parse("snippets/a"), None);
    }
}
