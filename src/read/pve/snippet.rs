//! Checks the files that a guest's start needs: cloud-init snippets, ISO images, file-based disks
//! and firmware.

use crate::base::command::Command;
use crate::base::reading::{Failure, Reading, cause_text, error_text};
use crate::facts::pve::guest::Guest;
use crate::facts::pve::perl::excerpt;
use crate::facts::pve::snippet::{FIRMWARE, SnippetFacts, UnmountedStorage, parse};
use crate::facts::pve::volume::own_file;
use crate::read::pve::firmware;
use crate::read::pve::mounts::Mounts;
use crate::read::pve::storage::{OtherStorage, StorageConfig};
use crate::sys::process::{self, Status};
use crate::sys::root::Root;
use std::fs::Metadata;
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::mpsc;
use std::time::Duration;

/// The timeout for checking a file, which may be on an unreachable file server.
const STAT_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the files that make a guest's start fail, and those that cannot be checked.
pub fn check_snippets(root: &Root, storages: &StorageConfig, guest: &Guest) -> Vec<SnippetFacts> {
    type Look = fn(&Root, &StorageConfig, &str) -> Result<(), Reading<String>>;
    let refused = |option: &str, volid: &str, look: Look| {
        let refused = look(root, storages, volid).err()?;
        let unmounted = unmounted_storage(root, storages, volid);
        Some(SnippetFacts {
            option: option.to_owned(),
            volid: volid.to_owned(),
            refused,
            unmounted,
            missing_interpreter: None,
            fault: None,
        })
    };
    let parts = guest.cicustom.iter();
    let parts = parts.filter_map(|(part, id)| refused(&format!("cicustom {part}"), id, cicustom));
    let isos = guest.isos.iter().filter_map(|(key, volid)| refused(key, volid, iso));
    // A storage that is disabled, or not on this node, has a finding of its own.
    let is_not_refused = |key: &str| !guest.refusals.iter().any(|refusal| refusal.key == key);
    let files = guest.files.iter().filter(|(key, _)| is_not_refused(key));
    let files = files.filter_map(|(key, volid)| refused(key, volid, disk));
    let files = files.filter(|file| file.refused.known().is_some());
    let firmware = guest.firmware.iter().filter_map(|path| missing_firmware(root, path));
    parts.chain(isos).chain(files).chain(firmware).collect()
}

/// Returns the kind of a volume's storage if that is known not to be mounted.
pub fn unmounted_storage(
    root: &Root,
    storages: &StorageConfig,
    volid: &str,
) -> Option<UnmountedStorage> {
    let storage = storages.others.get(volid.split_once(':')?.0)?;
    let is_mounted = match &storage.mount_point {
        Some(point) => is_mounted(root, point)?,
        None if storage.is_mounted_by_pve() => {
            Mounts::read(root)?.is_remote(storage.snippets.as_deref()?)
        }
        None => true,
    };
    let kind =
        if storage.is_own_cephfs { UnmountedStorage::OwnCephfs } else { UnmountedStorage::Other };
    (!is_mounted).then_some(kind)
}

fn missing_firmware(root: &Root, path: &str) -> Option<SnippetFacts> {
    if !firmware::is_known(root) || root.path(path).exists() {
        return None;
    }
    let refused = Reading::Known(format!("EFI base image '{path}' not found"));
    Some(SnippetFacts {
        option: FIRMWARE.to_owned(),
        volid: path.to_owned(),
        refused,
        unmounted: None,
        missing_interpreter: None,
        fault: None,
    })
}

/// For root, any execute bit is enough.
fn is_executable(meta: &Metadata) -> bool {
    meta.permissions().mode() & 0o111 != 0
}

/// `PVE::QemuServer::Cloudinit::read_cloudinit_snippets_file`: the storage is activated, which
/// mounts it, and the file read.
fn cicustom(root: &Root, storages: &StorageConfig, volid: &str) -> Result<(), Reading<String>> {
    is_there(root, storages, volid, &file(storages, volid)?)
}

/// Checks that an ISO image exists, because `PVE::Storage::Plugin::activate_volume` fails the start
/// otherwise. Skips storages that are unknown or cannot hold ISO images.
fn iso(root: &Root, storages: &StorageConfig, volid: &str) -> Result<(), Reading<String>> {
    let path = volid.split_once(":iso/").and_then(|(storage, name)| {
        Some(format!("{}/{name}", storages.others.get(storage)?.isos.as_deref()?))
    });
    path.map_or(Ok(()), |path| is_there(root, storages, volid, &path))
}

/// Checks a file-based disk. `PVE::Storage::activate_volumes` fails the start if the disk is
/// missing or the storage's mount point is not mounted. The result is unknown if the file server
/// does not respond.
fn disk(root: &Root, storages: &StorageConfig, volid: &str) -> Result<(), Reading<String>> {
    let found = volid.split_once(':').and_then(|(id, name)| {
        let storage = storages.others.get(id)?;
        Some((id, storage, format!("{}/{}", storage.images.as_deref()?, own_file(name))))
    });
    let Some((id, storage, path)) = found.filter(|_| !volid.contains("..")) else { return Ok(()) };
    if let Some(point) = &storage.mount_point
        && is_mounted(root, point) == Some(false)
    {
        return Err(Reading::Known(format!(
            "unable to activate storage '{id}' - directory is expected to be a mount point but \
                    is not mounted: '{point}'"
        )));
    }
    // A container's volume may be a directory (`subvol`).
    match stat(root, &path) {
        Ok(Some(_)) => Ok(()),
        Ok(None) => is_there(root, storages, volid, &path),
        Err(failure) => Err(Reading::Unknown(failure)),
    }
}

/// Whether a directory is a mount point, following symlinks. Returns `None` if unknown.
pub fn is_mounted(root: &Root, directory: &str) -> Option<bool> {
    let mounts = Mounts::read(root)?;
    if mounts.has(directory) {
        return Some(true);
    }
    if mounts.is_remote(directory) {
        return None;
    }
    match std::fs::canonicalize(root.path(directory)) {
        Ok(real) => {
            let real_root = std::fs::canonicalize(root.path("/")).ok()?;
            let real = Path::new("/").join(real.strip_prefix(real_root).ok()?);
            Some(mounts.has(real.to_str()?))
        }
        Err(error) => (error.kind() == ErrorKind::NotFound).then_some(false),
    }
}

/// Checks that a volume's file exists. The result is unknown if Proxmox VE has yet to mount its
/// storage.
fn is_there(
    root: &Root,
    storages: &StorageConfig,
    volid: &str,
    path: &str,
) -> Result<(), Reading<String>> {
    let found = stat(root, path).map_err(Reading::Unknown)?;
    if found.as_ref().is_some_and(|found| found.file) {
        return Ok(());
    }
    let storage = volid.split_once(':').and_then(|(storage, _)| storages.others.get(storage));
    let is_mounted = || is_remote(root, path);
    // While the storage is not mounted, the directory says nothing about its contents.
    if storage.is_some_and(OtherStorage::is_mounted_by_pve) && !is_mounted() {
        let why = "the storage is not mounted; Proxmox VE mounts it at the start";
        return Err(Reading::Unknown(Failure::new(format!("look at {path}"), why)));
    }
    Err(Reading::Known(format!("volume '{}' does not exist ({path})", excerpt(volid.as_bytes()))))
}

/// Returns the snippet's file, or the error from [`path`]. The result is unknown for a third-party
/// plugin's storage.
pub(super) fn file(storages: &StorageConfig, volid: &str) -> Result<String, Reading<String>> {
    path(storages, volid).map_err(|why| match is_on_plugin(storages, volid) {
        true => {
            Reading::Unknown(Failure::new(format!("look for {}", excerpt(volid.as_bytes())), why))
        }
        false => Reading::Known(why),
    })
}

pub(super) struct FoundFile {
    pub file: bool,
    pub executable: bool,
}

/// Whether a path exists. Unknown if its file server does not respond.
pub fn exists(root: &Root, path: &str) -> Reading<bool> {
    stat(root, path).map(|found| found.is_some()).into()
}

/// Fails if the path's file server does not respond. The probe runs in a child process, because a
/// process that is blocked on such a server may be unable to exit.
fn ask_server(root: &Root, path: &str) -> Result<(), Failure> {
    let real = root.path(path);
    let ls = Command::new("ls").args(["-d", "--"]).args([real.as_os_str()]).deadline(STAT_TIMEOUT);
    let silent = || Failure::new(format!("look at {path}"), "its file server does not answer");
    match process::ask(&ls) {
        Ok(outcome) if outcome.status == Status::TimedOut => Err(silent()),
        Ok(_) => Ok(()),
        Err(error) => Err(Failure::new(format!("look at {path}"), error_text(&error))),
    }
}

/// Stats a path, with [`STAT_TIMEOUT`] as the timeout. Returns `None` if it does not exist.
pub(super) fn stat(root: &Root, path: &str) -> Result<Option<FoundFile>, Failure> {
    if is_remote(root, path) {
        ask_server(root, path)?;
    }
    let real = root.path(path);
    match in_time(path, move || std::fs::metadata(real))? {
        Ok(meta) => Ok(Some(FoundFile { file: meta.is_file(), executable: is_executable(&meta) })),
        Err(error) => match error.kind() {
            ErrorKind::NotFound | ErrorKind::NotADirectory => Ok(None),
            _ => Err(Failure::io(format!("look at {path}"), &error)),
        },
    }
}

/// Looks at a path on a thread that is abandoned after [`STAT_TIMEOUT`].
pub(super) fn in_time<T: Send + 'static>(
    path: &str,
    look: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Failure> {
    let (sender, receiver) = mpsc::channel();
    let what = || format!("look at {path}");
    let thread = std::thread::Builder::new().spawn(move || _ = sender.send(look()));
    thread.map_err(|error| Failure::io(what(), &error))?;
    receiver.recv_timeout(STAT_TIMEOUT).map_err(|_| {
        Failure::new(what(), "no answer within 2 s; is it on a file server that is gone?")
    })
}

/// Returns a snippet's path as Proxmox VE resolves it, or why it has none. It does not matter
/// whether the storage is enabled or mounted.
pub fn path(storages: &StorageConfig, volid: &str) -> Result<String, String> {
    let Some((storage, name)) = parse(volid) else {
        return Err(format!("'{}' is not in the snippets directory", excerpt(volid.as_bytes())));
    };
    if let Some(OtherStorage { snippets, storage_type, .. }) = storages.others.get(storage) {
        let none = || format!("the storage '{storage}' ({storage_type}) has no snippets directory");
        return snippets.as_ref().map(|at| format!("{at}/{name}")).ok_or_else(none);
    }
    Err(match storages.foreign.get(storage) {
        _ if storages.rbd(storage).is_some() => {
            format!("the storage '{storage}' (rbd) holds no files")
        }
        Some(kind) => format!("the storage '{storage}' is of type {kind}, which is not known here"),
        None => format!("storage '{storage}' does not exist"),
    })
}

/// Whether a snippet is on the storage of a third-party plugin, which alone knows its path.
pub fn is_on_plugin(storages: &StorageConfig, volid: &str) -> bool {
    parse(volid).is_some_and(|(storage, _)| storages.foreign.contains_key(storage))
}

/// Like [`path`], but asks Proxmox VE about a plugin's storage, which takes a second.
pub fn locate(root: &Root, storages: &StorageConfig, volid: &str) -> anyhow::Result<String> {
    if !is_on_plugin(storages, volid) {
        return path(storages, volid).map_err(anyhow::Error::msg);
    }
    let pvesm = Command::new("pvesm").args(["path", volid]).deadline(Duration::from_mins(1));
    let outcome = process::ask(&pvesm)?.check()?;
    let printed = String::from_utf8_lossy(&outcome.stdout);
    // `pvesm` prints the real path, which includes `--root`.
    let real = Path::new(printed.lines().last().unwrap_or_default());
    let within = real.trim_prefix(root.path("/"));
    Ok(Path::new("/").join(within).display().to_string())
}

/// Whether a path is known to be on a file system that depends on a server or a daemon.
pub fn is_remote(root: &Root, path: &str) -> bool {
    Mounts::read(root).is_some_and(|mounts| mounts.is_remote(path))
}

/// Runs Proxmox VE's checks on a hookscript's file, with the same error messages.
pub fn check(root: &Root, path: &str, volid: &str) -> Result<(), String> {
    let file = root.path(path);
    let why = match std::fs::metadata(&file) {
        Ok(meta) if !meta.is_file() => format!("does not exist ({path} is not a file)"),
        Ok(meta) if is_executable(&meta) => return Ok(()),
        Ok(_) => format!("is not executable ({path})"),
        Err(error) => format!("does not exist ({path}: {})", cause_text(&error)),
    };
    Err(format!("script '{}' {why}", excerpt(volid.as_bytes())))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::read::pve::storage;

    #[test]
    fn paths_follow_the_storage() {
        let config = "dir: aa\n\tpath /srv\n\tcontent-dirs snippets=hooks\n\nrbd: ceph\n\n\
            linbit: cc\n\nlvm: l1\n\tvgname v\n";
        let storages = storage::parse("storage.cfg", config.as_bytes());
        assert_eq!(path(&storages, "aa:snippets/x").unwrap(), "/srv/hooks/x");
        assert_eq!(path(&storages, "local:snippets/x").unwrap(), "/var/lib/vz/snippets/x");
        for bad in
            ["ceph:snippets/x", "cc:snippets/x", "l1:snippets/x", "none:snippets/x", "aa:iso/x"]
        {
            assert!(path(&storages, bad).is_err(), "{bad}");
        }
    }
}
