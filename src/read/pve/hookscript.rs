//! Finds out whether a hookscript can be run.
//!
//! This follows `PVE::GuestHelpers::check_hookscript`, which Proxmox VE runs when a hookscript is
//! set and again before every call.

use crate::base::reading::{Failure, Reading};
use crate::facts::pve::our_snippet::ours;
use crate::facts::pve::perl::excerpt;
use crate::facts::pve::snippet::{OWN_SCRIPT, ScriptFault, SnippetFacts};
use crate::facts::pve::version::Version;
use crate::read::pve::packages::has_version;
use crate::read::pve::snippet::{FoundFile, file, in_time, path, stat, unmounted_storage};
use crate::read::pve::snippet_storage::default_storage;
use crate::read::pve::storage::StorageConfig;
use crate::sys::root::Root;
use std::ffi::OsStr;
use std::io::{BufRead, BufReader, ErrorKind, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// The first version of libpve-guest-common-perl that activates a hookscript's storage.
const ACTIVATES_STORAGE: Version = [6, 0, 7];

/// Who runs a script.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Caller {
    /// The guest's config names it.
    ProxmoxVe,
    /// Our snippet's name does. It runs a file that is there, whatever storage.cfg says.
    Snippet,
}

/// Why a script cannot be run, or why that is not known.
struct ScriptRefusal(Reading<String>, Option<ScriptFault>);

/// Whether the installed Proxmox VE activates a hookscript's storage first, as it does since 9.3.
/// That mounts a share, and fails for a storage that is disabled or not on this node.
pub fn activates_storage(root: &Root) -> Result<bool, Failure> {
    has_version(root, "libpve-guest-common-perl", ACTIVATES_STORAGE)
}

/// Returns what keeps a script from running on `node`, which is this one, or may do so.
pub fn trouble(
    root: &Root,
    storages: &StorageConfig,
    node: &str,
    caller: Caller,
    volid: &str,
) -> Option<SnippetFacts> {
    let option = match caller {
        Caller::ProxmoxVe => "hookscript",
        Caller::Snippet => OWN_SCRIPT,
    };
    let facts = |ScriptRefusal(refused, fault)| SnippetFacts {
        option: option.to_owned(),
        volid: volid.to_owned(),
        refused,
        unmounted: unmounted_storage(root, storages, volid),
        missing_interpreter: None,
        fault,
    };
    if let Err(refusal) = check(root, storages, node, caller, volid) {
        return Some(facts(refusal));
    }
    let path = path(storages, volid).ok()?;
    let real = root.path(&path);
    let interpreter = in_time(&path, move || missing_interpreter(&first_line(&real)?)).ok()??;
    let why = Reading::Known(format!("{path} begins with `#!{interpreter}`"));
    let facts = facts(ScriptRefusal(why, None));
    Some(SnippetFacts { unmounted: None, missing_interpreter: Some(interpreter), ..facts })
}

/// Returns why a guest's hookscript, or the script that it calls, certainly cannot be run.
pub fn refusal(root: &Root, storages: &StorageConfig, node: &str, volid: &str) -> Option<String> {
    let refused = |caller, volid: &str| {
        let ScriptRefusal(why, _) = check(root, storages, node, caller, volid).err()?;
        why.known().cloned()
    };
    refused(Caller::ProxmoxVe, volid)
        .or_else(|| refused(Caller::Snippet, &ours(volid)?.own_script?))
}

fn check(
    root: &Root,
    storages: &StorageConfig,
    node: &str,
    caller: Caller,
    volid: &str,
) -> Result<(), ScriptRefusal> {
    let path = file(storages, volid).map_err(|why| {
        let fault = why.known().map(|_| ScriptFault::Misplaced);
        ScriptRefusal(why, fault)
    })?;
    let found = || check_file(root, &path, volid);
    let is_unmounted = unmounted_storage(root, storages, volid).is_some();
    let id = volid.split(':').next().unwrap_or_default();
    let off = storages.why_off(id, node).filter(|_| caller == Caller::ProxmoxVe || is_unmounted);
    let unknown = |failure| ScriptRefusal(Reading::Unknown(failure), None);
    if off.is_none() && !is_unmounted || !activates_storage(root).map_err(unknown)? {
        return found();
    }
    let storage = storages.others.get(id);
    if let Some(why) = off {
        let is_disabled = storage.is_some_and(|storage| storage.disabled);
        let fault =
            ScriptFault::StorageOff { is_disabled, instead: default_storage(root, storages) };
        return Err(ScriptRefusal(Reading::Known(why), Some(fault)));
    }
    if storage.is_some_and(|storage| storage.is_mounted_by_pve()) {
        let why = "the storage is not mounted; Proxmox VE mounts it at the start";
        return Err(unknown(Failure::new(format!("look at {path}"), why)));
    }
    let why = format!("unable to activate storage '{id}' - its directory is not mounted");
    Err(ScriptRefusal(Reading::Known(why), None))
}

fn check_file(root: &Root, path: &str, volid: &str) -> Result<(), ScriptRefusal> {
    let (why, fault) = match stat(root, path) {
        Ok(Some(FoundFile { file: true, executable: true })) => return Ok(()),
        Ok(Some(FoundFile { file: true, .. })) => {
            ("is not executable", Some(ScriptFault::NotExecutable { path: path.to_owned() }))
        }
        Ok(_) => ("does not exist", None),
        Err(failure) => return Err(ScriptRefusal(Reading::Unknown(failure), None)),
    };
    let why = format!("script '{}' {why} ({path})", excerpt(volid.as_bytes()));
    Err(ScriptRefusal(Reading::Known(why), fault))
}

/// Returns what follows `#!` in a script's first line.
fn first_line(script: &Path) -> Option<Vec<u8>> {
    let mut first = Vec::new();
    let file = std::fs::File::open(script).ok()?;
    BufReader::new(file.take(LONGEST_FIRST_LINE)).read_until(b'\n', &mut first).ok()?;
    Some(first.strip_circumfix(b"#!", b"\n")?.to_vec())
}

/// Returns the interpreter of a [`first_line`] if it certainly does not exist. To the kernel, a
/// carriage return is part of the name.
fn missing_interpreter(line: &[u8]) -> Option<String> {
    let name = line.split(|byte| b" \t\0".contains(byte)).find(|word| !word.is_empty())?;
    let path = Path::new(OsStr::from_bytes(name));
    let is_missing =
        std::fs::metadata(path).is_err_and(|error| error.kind() == ErrorKind::NotFound);
    (path.is_absolute() && is_missing).then(|| name.escape_ascii().to_string())
}

/// Returns the likely reason why an executable script has failed to run, where the error is only
/// "No such file or directory" or "Permission denied". It is no forecast: `#!/usr/bin/perl -w`
/// works with Windows line endings.
pub fn why_it_failed(script: &Path) -> Option<String> {
    let mounted = nix::sys::statvfs::statvfs(script).ok()?;
    if mounted.flags().contains(nix::sys::statvfs::FsFlags::ST_NOEXEC) {
        return Some("is on a file system that is mounted with noexec".to_owned());
    }
    let line = first_line(script)?;
    if line.ends_with(b"\r") {
        let why = r"has Windows line endings: `sed -i 's/\r$//'` fixes that";
        return Some(why.to_owned());
    }
    Some(format!("needs {}, which is not there", missing_interpreter(&line)?))
}

/// The kernel reads no more of a script's first line (`BINPRM_BUF_SIZE`).
const LONGEST_FIRST_LINE: u64 = 256;
