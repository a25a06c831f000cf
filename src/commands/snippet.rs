//! Locates our hookscript snippet on this node's storage, and the program that it calls.

use crate::base::exit::{Exit, ExitCodeError};
use crate::base::quote::quoted;
use crate::facts::pve::guest::Guest;
use crate::facts::pve::our_snippet::NAME;
use crate::facts::pve::snippet::parse;
use crate::rbd::findings::Advice;
use crate::read::pve::hookscript::activates_storage;
use crate::read::pve::node::node_name;
use crate::read::pve::our_snippet::{NOT_RELEASED, is_ours, is_released};
use crate::read::pve::snippet;
use crate::read::pve::snippet_storage::{LOCAL, default_storage, why_off_somewhere};
use crate::read::pve::storage::{self, StorageConfig};
use crate::sys::root::Root;
use anyhow::{Context, Result, bail};
use serde::Serialize;
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt;

/// The snippet on this node.
#[derive(Debug, Clone, Serialize)]
pub struct Placed {
    pub volid: String,
    pub path: String,
    pub text: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnippetPlace {
    pub storage: String,
    /// The volume id: `local:snippets/rbd-preflight`.
    pub volid: String,
    pub path: String,
    /// Whether the storage is shared, so that every node sees the same file.
    pub shared: bool,
    /// The directory that has to be a mount point (`is_mountpoint`).
    pub mount_point: Option<String>,
}

/// The storage that `attach` puts the snippet on.
pub struct ChosenStorage {
    pub place: SnippetPlace,
    /// What speaks against it.
    pub warnings: Vec<String>,
    /// Why no guest may be attached there: the installed Proxmox VE would not start it.
    pub refusal: Option<String>,
}

impl ChosenStorage {
    /// Takes the storage that the administrator has `named`, or else the default one.
    pub fn choose(root: &Root, storages: &StorageConfig, named: Option<&str>) -> Result<Self> {
        let default = default_storage(root, storages);
        let storage = named.or(default.as_deref()).unwrap_or(LOCAL);
        let volid = format!("{storage}:snippets/{NAME}");
        let instead = match &default {
            Some(other) => format!("`--storage {other}` is a directory on every node."),
            None => format!(
                "No directory storage is a safe choice: each one is off on some node, is shared, \
                    may be unmounted, or is only for backups. {}.",
                Advice::EnableStorage { storage: LOCAL.to_owned() }.text()
            ),
        };
        let place = SnippetPlace::of(storages, &volid)
            .map_err(|why| ExitCodeError::error(Exit::Usage, format!("{why}. {instead}")))?;
        let kind = storages.rules(storage).map_or_default(|rules| rules.storage_type);
        let of_network = matches!(kind, "cephfs" | "nfs" | "cifs").then(|| {
            format!(
                "{storage} is a network storage ({kind}): while it is not available, Proxmox VE \
                    starts none of the attached guests. {instead}"
            )
        });
        let of_off = why_off_somewhere(root, storages, storage).map(|why| {
            format!(
                "Warning: {why}. Proxmox VE 9.3 and later start no guest whose hookscript is on \
                    such a storage. {instead}"
            )
        });
        let off_here = storages.why_off(storage, &node_name(root)?);
        let refusal = off_here.filter(|_| activates_storage(root) != Ok(false));
        Ok(Self { place, warnings: of_network.into_iter().chain(of_off).collect(), refusal })
    }
}

impl SnippetPlace {
    /// Returns the snippet's location for one of its volume IDs.
    pub fn of(storages: &StorageConfig, volid: &str) -> Result<Self> {
        let path = snippet::path(storages, volid).map_err(anyhow::Error::msg)?;
        let storage = parse(volid).map_or_default(|(storage, _)| storage);
        let shared = storages.others.get(storage).is_some_and(|storage| storage.shared);
        let mount_point = storages.others.get(storage).and_then(|it| it.mount_point.clone());
        Ok(Self { storage: storage.to_owned(), volid: volid.to_owned(), path, shared, mount_point })
    }

    /// `state` is what the report says before the path, such as "is at".
    pub fn placed(&self, state: &str) -> Placed {
        let text = format!("{state} {}", self.path);
        Placed { volid: self.volid.clone(), path: self.path.clone(), text }
    }

    /// Whether the current snippet is installed. If not, it is safe to write. Fails if a file of
    /// this name exists that is not a released version of the snippet, or if the storage is not
    /// mounted: mounting it would hide the file.
    pub fn is_there(&self, root: &Root, storages: &StorageConfig) -> Result<bool> {
        let is_mounted = match &self.mount_point {
            Some(point) => snippet::is_mounted(root, point) == Some(true),
            None => snippet::unmounted_storage(root, storages, &self.volid).is_none(),
        };
        if !is_mounted {
            bail!("cannot write {}: mount the storage {} first", self.path, self.storage);
        }
        let path = root.path(&self.path);
        match std::fs::symlink_metadata(&path) {
            Ok(_) => {}
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
            Err(error) => {
                return Err(error).with_context(|| format!("cannot look at {}", self.path));
            }
        }
        if is_ours(&path) {
            return Ok(snippet::check(root, &self.path, &self.volid).is_ok());
        }
        if !is_released(&path) && !self.is_dangling_link(root) {
            let how = Advice::RemoveOtherSnippet.text();
            bail!("{} {NOT_RELEASED}, so it is left as it is: {how}", self.path);
        }
        Ok(false)
    }

    /// Whether the path is a dangling symlink.
    pub fn is_dangling_link(&self, root: &Root) -> bool {
        let path = root.path(&self.path);
        path.is_symlink() && !path.exists()
    }
}

/// Where the snippet finds the program: Proxmox VE's PATH, then what `hooks/rbd-preflight` adds.
pub const FOLDERS: [&str; 7] = [
    "/usr/sbin",
    "/usr/bin",
    "/sbin",
    "/bin",
    "/usr/local/sbin",
    "/usr/local/bin",
    "/root/.cargo/bin",
];

pub fn program(root: &Root) -> Option<String> {
    let mut paths = FOLDERS.iter().map(|folder| format!("{folder}/{NAME}"));
    paths.find(|path| {
        let meta = std::fs::metadata(root.path(path));
        meta.is_ok_and(|meta| meta.is_file() && meta.permissions().mode() & 0o111 != 0)
    })
}

/// Whether the guest's hookscript is an unedited snippet of ours that finds the program.
pub fn calls_program(root: &Root, guest: &Guest) -> bool {
    let path = || snippet::path(&storage::load(root).ok()?, guest.hookscript.as_deref()?).ok();
    path().is_some_and(|path| is_released(&root.path(path))) && program(root).is_some()
}

/// If the snippet cannot find this program, returns the reason and a command that fixes it.
pub fn not_found(root: &Root) -> Option<(String, String)> {
    if program(root).is_some() {
        return None;
    }
    let why = format!(
        "the hook does not find this program, because it is in none of \
            {}",
        FOLDERS.join(", ")
    );
    let executable = std::env::current_exe().unwrap_or_default();
    Some((why, format!("install {} /usr/sbin/{NAME}", quoted(&executable))))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::read::pve::our_snippet::SNIPPET;

    #[test]
    fn the_snippet_looks_for_the_program_where_attach_does() {
        let path = SNIPPET
            .lines()
            .find_map(|line| line.split_once("PATH=$PATH:")?.1.split_once(' '))
            .unwrap()
            .0;
        let pves = ["/sbin", "/bin", "/usr/sbin", "/usr/bin"];
        let mut folders: Vec<&str> = path.split(':').chain(pves).collect();
        let mut known = FOLDERS.to_vec();
        folders.sort_unstable();
        folders.dedup();
        known.sort_unstable();
        assert_eq!(folders, known);
    }
}
