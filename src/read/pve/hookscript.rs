//! Finds out whether a hookscript can be run.
//!
//! This follows `PVE::GuestHelpers::check_hookscript`, which Proxmox VE runs when a hookscript is
//! set and again before every call.

use crate::base::reading::{Failure, Reading};
use crate::facts::pve::guest::Guest;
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

/// Returns the [`trouble`] of a guest's hookscript, and of the script that it calls.
pub fn troubles(root: &Root, storages: &StorageConfig, guest: &Guest) -> Vec<SnippetFacts> {
    let own_script = guest.hookscript.as_deref().and_then(ours).and_then(|ours| ours.own_script);
    let scripts = [(Caller::ProxmoxVe, &guest.hookscript), (Caller::Snippet, &own_script)];
    let of_script = |(caller, volid): (Caller, &Option<String>)| {
        trouble(root, storages, &guest.node, caller, volid.as_ref()?)
    };
    scripts.into_iter().filter_map(of_script).collect()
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::facts::pve::config_types::Kind;
    use crate::read::pve::guest::{ConfigSource, read_guest};
    use crate::read::pve::{snippet, storage};
    use crate::testing::{put, tree};
    use std::os::unix::fs::PermissionsExt;

    fn set_mode(root: &Root, path: &str, mode: u32) {
        let permissions = std::fs::Permissions::from_mode(mode);
        std::fs::set_permissions(root.path(path), permissions).unwrap();
    }

    #[test]
    fn a_file_is_checked_as_pve_does_and_a_failure_is_explained() {
        let (_directory, root) = tree::<&str>(&[]);
        let refused = || snippet::check(&root, "/x", "local:snippets/x").err().unwrap_or_default();
        assert!(refused().starts_with("script 'local:snippets/x' does not exist ("));
        for (text, mode, why) in [
            ("", 0o644, "script 'local:snippets/x' is not executable ("),
            ("", 0o700, ""),
            ("#!/bin/sh\nexit 0\n", 0o755, ""),
            ("#! /bin/sh -e\n", 0o755, ""),
            ("#!/bin/sh\r\nexit 0\r\n", 0o755, "Windows line endings"),
            ("#!/usr/bin/env bash\r\n", 0o755, "Windows line endings"),
            ("#!/opt/nothing/python2\n", 0o755, "needs /opt/nothing/python2, which is not there"),
        ] {
            put(&root, "/x", text);
            set_mode(&root, "/x", mode);
            assert_eq!(refused().is_empty(), mode != 0o644, "{text}");
            let refused = refused() + &why_it_failed(&root.path("/x")).unwrap_or_default();
            assert!(refused.contains(why), "{text}: {refused}");
            assert_eq!(refused.is_empty(), why.is_empty(), "{text}: {refused}");
        }
    }

    /// What is reported of a VM's hookscript and of its cloud-init snippet.
    fn told(root: &Root, hookscript: &str, user: &str) -> Vec<(String, Option<String>)> {
        let config = "dir: aa\n\tpath /srv\n\nlinbit: cc\n\nrbd: ceph\n\tpool rbd\n\n\
            nfs: far\n\tpath /mnt/far\n\tserver s\n\texport /e\n";
        let storages = storage::parse("storage.cfg", config.as_bytes());
        let text =
            format!("hookscript: {hookscript}\ncicustom: user={user}\nide2: ceph:vm-7-cloudinit\n");
        let (kind, config) = (Kind::Qemu, text.as_bytes());
        let source = ConfigSource { vmid: 7, kind, node: "n1", file: "7.conf", config };
        let guest = read_guest(&source, &storages);
        let files = snippet::check_snippets(root, &storages, &guest);
        let all = troubles(root, &storages, &guest).into_iter().chain(files);
        all.map(|facts| (facts.option, facts.refused.known().cloned())).collect()
    }

    #[test]
    fn what_a_start_will_fail_at_is_told_apart_from_what_is_not_known() {
        let (_directory, root) = tree(&[("/srv/snippets/good", ""), ("/srv/snippets/plain", "")]);
        set_mode(&root, "/srv/snippets/good", 0o755);
        let good = "aa:snippets/good";
        assert_eq!(told(&root, good, "aa:snippets/plain"), []);
        let refused = |option: &str, why: &str| vec![(option.to_owned(), Some(why.to_owned()))];
        let unknown = |option: &str| vec![(option.to_owned(), None)];
        let script = |volid| told(&root, volid, good);
        let snippet = |volid| told(&root, good, volid);
        let missing = "script 'aa:snippets/no' does not exist (/srv/snippets/no)";
        assert_eq!(script("aa:snippets/no"), refused("hookscript", missing));
        let plain = "script 'aa:snippets/plain' is not executable (/srv/snippets/plain)";
        assert_eq!(script("aa:snippets/plain"), refused("hookscript", plain));
        let none = "storage 'none' does not exist";
        assert_eq!(script("none:snippets/x"), refused("hookscript", none));
        // Before 9.3, Proxmox VE mounts nothing for a hookscript.
        let far = "script 'far:snippets/x' does not exist (/mnt/far/snippets/x)";
        assert_eq!(script("far:snippets/x"), refused("hookscript", far));
        assert_eq!(script("cc:snippets/x"), unknown("hookscript"));
        let missing = "volume 'aa:snippets/no' does not exist (/srv/snippets/no)";
        assert_eq!(snippet("aa:snippets/no"), refused("cicustom user", missing));
        assert_eq!(snippet("far:snippets/x"), unknown("cicustom user"));
        std::fs::create_dir_all(root.path("/mnt/far/snippets")).unwrap();
        assert_eq!(snippet("far:snippets/x"), unknown("cicustom user"), "nothing is mounted there");
        put(&root, "/proc/self/mountinfo", "30 22 0:40 / /mnt/far rw - nfs4 s:/e rw\n");
        let missing = "volume 'far:snippets/x' does not exist (/mnt/far/snippets/x)";
        assert_eq!(snippet("far:snippets/x"), refused("cicustom user", missing));
    }
}
