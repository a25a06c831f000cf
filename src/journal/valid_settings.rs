//! The last valid version of each settings file. It applies while an editing mistake makes the file
//! unreadable, so that `ignore` and `map: false` are not lost.

use crate::base::reading::error_text;
use crate::journal::DIRECTORY;
use crate::sys::limited_read::SizeLimit;
use crate::sys::private_dir::PrivateDir;
use crate::sys::root::Root;
use crate::sys::write::unsynced;
use anyhow::Result;
use nix::fcntl::OFlag;

/// Keeps this version of a settings file. A run that cannot do that, for example as another user
/// than root, goes on without it.
pub fn keep(root: &Root, file: &str, text: &str) {
    if last(root, file) == text {
        return;
    }
    if let Err(error) = write(root, file, text) {
        log::debug!("no copy of {file} was kept: {}", error_text(&error));
    }
}

/// The last valid version of a settings file; empty if none is known.
pub fn last(root: &Root, file: &str) -> String {
    read_valid_settings(root, file).ok().flatten().unwrap_or_default()
}

fn write(root: &Root, file: &str, text: &str) -> Result<()> {
    let directory = root.path(DIRECTORY);
    PrivateDir::create(&directory)?;
    // A start must not wait for the disk. A copy that a power failure has emptied is written again
    // by the next run.
    unsynced(&directory.join(copy_name(file)), ".valid-", text.as_bytes(), |_| Ok(()))?;
    Ok(())
}

fn read_valid_settings(root: &Root, file: &str) -> Result<Option<String>> {
    let Some(directory) = PrivateDir::open(&root.path(DIRECTORY))? else { return Ok(None) };
    let Some(copy) = directory.try_file(&copy_name(file), OFlag::O_RDONLY)? else {
        return Ok(None);
    };
    Ok(Some(String::from_utf8(SizeLimit::CONFIG.read_open(&copy)?)?))
}

/// `/etc/pve/rbd-preflight.yaml` becomes `valid-rbd-preflight.yaml`.
fn copy_name(file: &str) -> String {
    format!("valid-{}", file.rsplit('/').next().unwrap_or(file))
}
