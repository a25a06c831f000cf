//! Installs the hookscript snippet on a storage, on this node or another.

use crate::change::permitted::{run_for_outcome, write_own_file};
use crate::journal::permit::Permit;
use crate::journal::unrecorded::{DelegatedTask, OwnFile, SnippetFile};
use crate::read::pve::our_snippet::SNIPPET;
use crate::sys::process::Outcome;
use crate::sys::root::Root;
use anyhow::{Context, Result};
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

/// Writes the snippet to `file` on a storage, atomically and without following symlinks.
///
/// # Errors
/// The storage is not mounted, or cannot be written.
pub fn install_snippet(root: &Root, storage: &str, file: &str) -> Result<()> {
    let permit = Permit::for_own_file(OwnFile::Snippet { file: file.to_owned() });
    let write = || match write_own_file(root, &permit, SNIPPET.as_bytes()) {
        Err(error) if !root.path(file).parent().is_some_and(Path::exists) => {
            Err(error).with_context(|| format!("is the storage {storage} mounted?"))
        }
        written => Ok(written?),
    };
    write().with_context(|| format!("cannot write the snippet {file}"))
}

/// Asks another node, by `ssh`, whether it has the program and these files, and writes those that
/// are to be written. `folders` are where the program may be.
///
/// # Errors
/// `ssh` cannot be run.
pub fn check_snippet_on(
    root: &Root,
    node: &str,
    address: IpAddr,
    folders: &[&str],
    files: &[SnippetFile],
    limit: Duration,
) -> Result<Outcome> {
    let task = DelegatedTask::SnippetOnNode {
        node: node.to_owned(),
        address,
        folders: folders.iter().map(|folder| (*folder).to_owned()).collect(),
        files: files.to_vec(),
        limit,
    };
    run_for_outcome(root, &Permit::for_task(task))
}
