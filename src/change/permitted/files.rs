//! All writes to files outside this tool's own directories. Each write to a regular file is atomic
//! and does not follow symlinks.

use crate::change::steps::key_step::KeyStep;
use crate::change::steps::new_default::NewDefault;
use crate::journal::permit::Permit;
use crate::journal::unrecorded::{self, OwnFile};
use crate::legacy::own_script_files;
use crate::sys::limited_read::read_config;
use crate::sys::pmxcfs::ensure_mounted;
use crate::sys::root::Root;
use crate::sys::write::{unsynced, whole};
use std::fs::{File, OpenOptions, Permissions};
use std::io::{Error, ErrorKind, Result, Write as _};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

/// The prefix of temporary files. node_exporter only reads names that end in .prom.
const UNFINISHED: &str = ".rbd-preflight.";

/// Writes the file that the permit names. A snippet's directory is created if its storage is there.
pub fn write_own_file(root: &Root, permit: &Permit<OwnFile>, text: &[u8]) -> Result<()> {
    let file = own_path(root, permit.change())?;
    let directory = file.parent().unwrap_or(Path::new("/"));
    let mode = |mode| move |new: &File| new.set_permissions(Permissions::from_mode(mode));
    match permit.change() {
        // It is written again and again, and may be empty after a power cut.
        OwnFile::Metrics { .. } => unsynced(&file, UNFINISHED, text, mode(0o644)),
        // A terminal that somebody has paused must not hold the writer up.
        OwnFile::Terminal { .. } => {
            let flags = libc::O_NOCTTY | libc::O_NONBLOCK;
            OpenOptions::new().append(true).custom_flags(flags).open(&file)?.write_all(text)
        }
        OwnFile::Snippet { .. } => {
            match std::fs::create_dir(directory) {
                Ok(()) => std::fs::set_permissions(directory, Permissions::from_mode(0o755))?,
                Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
                Err(error) => return Err(error),
            }
            whole(&file, UNFINISHED, text, mode(0o755))
        }
        OwnFile::RebootReservation { .. }
        | OwnFile::AttachRecord { .. }
        | OwnFile::NotedHookscript { .. }
        | OwnFile::NotedSnapshots { .. } => {
            // pmxcfs refuses to start if anything has been put into the unmounted /etc/pve.
            ensure_mounted(root).map_err(Error::other)?;
            std::fs::create_dir_all(directory)?;
            whole(&file, UNFINISHED, text, |_| Ok(()))
        }
    }
}

/// Removes the file that the permit names.
pub fn remove_own_file(root: &Root, permit: &Permit<OwnFile>) -> Result<()> {
    std::fs::remove_file(own_path(root, permit.change())?)
}

fn own_path(root: &Root, file: &OwnFile) -> Result<PathBuf> {
    Ok(match file {
        OwnFile::RebootReservation { node } if node.contains('/') => {
            return Err(Error::other("no node has such a name"));
        }
        OwnFile::RebootReservation { node } => {
            root.path(format!("{}/{node}", unrecorded::REBOOT_RESERVATIONS))
        }
        OwnFile::NotedHookscript { vmid } => root.path(own_script_files::file(*vmid)),
        OwnFile::NotedSnapshots { vmid } => {
            root.path(format!("{}/{vmid}", own_script_files::SNAPSHOTS))
        }
        OwnFile::AttachRecord { vmid } => {
            root.path(format!("{}/{vmid}", unrecorded::ATTACH_RECORDS))
        }
        OwnFile::Snippet { file } => root.path(file),
        OwnFile::Metrics { file } => file.clone(),
        OwnFile::Terminal { name } => root.path(format!("/dev/{name}")),
    })
}

/// A change of one of Ceph's files.
pub trait InConfig {
    /// `None` if this one is made in another way.
    fn config(&self) -> Option<CephFile<'_>>;
}

pub enum CephFile<'a> {
    /// It gets mode 0600, and pmxcfs lets only root read /etc/pve/priv.
    Keyring(&'a Path),
    /// It keeps its mode.
    Conf(&'a Path),
}

impl InConfig for KeyStep {
    fn config(&self) -> Option<CephFile<'_>> {
        match self {
            Self::AddKey { file, .. } => Some(CephFile::Keyring(Path::new(file))),
            Self::LeadQemu { conf, .. } => Some(CephFile::Conf(Path::new(conf))),
            Self::CreateUser { .. } | Self::MoveCopy { .. } | Self::UseUser { .. } => None,
        }
    }
}

impl InConfig for NewDefault {
    fn config(&self) -> Option<CephFile<'_>> {
        match self {
            Self::File { file, .. } => Some(CephFile::Conf(file)),
            Self::Monitors(_) => None,
        }
    }
}

/// Replaces the text `old` of the keyring or ceph.conf that the permit names by `new`. A keyring
/// that does not exist counts as empty.
///
/// # Errors
/// The file no longer says `old`, or cannot be written.
pub fn write_config(permit: &Permit<impl InConfig>, old: &str, new: &str) -> Result<()> {
    match permit.change().config().ok_or_else(no_file)? {
        CephFile::Keyring(file) => {
            match still_says(file, old) {
                Err(error) if error.kind() == ErrorKind::NotFound && old.is_empty() => {}
                other => other?,
            }
            whole(file, "keyring.new.", new.as_bytes(), |_| Ok(()))
        }
        CephFile::Conf(file) => {
            still_says(file, old)?;
            whole(file, "ceph.conf.new.", new.as_bytes(), |new| copy_mode(file, new))
        }
    }
}

/// Keeps the ceph.conf that the permit names in `backup`, which must not exist yet.
pub fn back_up_config(permit: &Permit<NewDefault>, backup: &Path) -> Result<()> {
    let NewDefault::File { file, old, .. } = permit.change() else { return Err(no_file()) };
    still_says(file, old)?;
    let mut kept = OpenOptions::new().write(true).create_new(true).mode(0o600).open(backup)?;
    kept.write_all(old.as_bytes())?;
    copy_mode(file, &kept)?;
    kept.sync_all()
}

/// Keeps the text of a keyring in the new file that the permit names, which only root can read.
pub fn back_up_keyring(permit: &Permit<KeyStep>, text: &str) -> Result<()> {
    let KeyStep::AddKey { kept: Some(path), .. } = permit.change() else { return Err(no_file()) };
    let mut kept = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    kept.write_all(text.as_bytes())?;
    kept.sync_all()?;
    File::open(Path::new(path).parent().ok_or_else(no_file)?)?.sync_all()
}

fn still_says(file: &Path, old: &str) -> Result<()> {
    if read_config(file)? == old.as_bytes() {
        return Ok(());
    }
    Err(Error::other("somebody has just changed it, so it stays as it is"))
}

fn copy_mode(from: &Path, to: &File) -> Result<()> {
    // pmxcfs gives every file the mode that its path has, and refuses others.
    drop(to.set_permissions(from.metadata()?.permissions()));
    Ok(())
}

fn no_file() -> Error {
    Error::other("this change is not made in a file")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::tree;

    #[test]
    fn nothing_is_left_in_an_unmounted_etc_pve_that_would_keep_pmxcfs_from_starting() {
        let (_tree, root) = tree(&[("/var/lib/pve-cluster/config.db", "")]);
        std::fs::create_dir_all(root.path("/etc/pve")).unwrap();
        let permit = Permit::for_own_file(OwnFile::AttachRecord { vmid: 516 });
        assert!(write_own_file(&root, &permit, b"{}").is_err());
        assert_eq!(std::fs::read_dir(root.path("/etc/pve")).unwrap().count(), 0);
    }

    #[test]
    fn the_name_of_a_node_leads_to_no_other_file() {
        let config = "/etc/pve/storage.cfg";
        let (_tree, root) = tree(&[(config, "kept"), ("/etc/pve/rbd-preflight/leaving/pve1", "")]);
        let permit =
            Permit::for_own_file(OwnFile::RebootReservation { node: "../../storage.cfg".into() });
        assert!(write_own_file(&root, &permit, b"{}").is_err());
        assert!(remove_own_file(&root, &permit).is_err());
        assert_eq!(std::fs::read(root.path(config)).unwrap(), b"kept");
    }
}
