//! Migrates the first release's record of a guest's own script
//! ([`crate::legacy::own_script_files`]) into the guest's config, or removes it.

use crate::change::permitted::{remove_own_file, write_own_file};
use crate::facts::pve::our_snippet;
use crate::journal::permit::Permit;
use crate::journal::unrecorded::OwnFile;
use crate::legacy::own_script_files::{GuestPast, NotedSnapshot, SNAPSHOTS, file, read_noted};
use crate::read::pve::node::find_guest;
use crate::sys::root::Root;
use anyhow::{Context, Result};
use std::io::ErrorKind;

pub fn forget(root: &Root, vmid: u32) -> Result<()> {
    remove_hookscript(root, vmid)?;
    remove(root, OwnFile::NotedSnapshots { vmid }, &format!("{SNAPSHOTS}/{vmid}"))
}

fn remove_hookscript(root: &Root, vmid: u32) -> Result<()> {
    remove(root, OwnFile::NotedHookscript { vmid }, &file(vmid))
}

fn remove(root: &Root, file: OwnFile, name: &str) -> Result<()> {
    match remove_own_file(root, &Permit::for_own_file(file)) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(error).with_context(|| format!("cannot remove {name}"))
        }
        _ => Ok(()),
    }
}

/// Removes the file of the first release, whose script the guest's config names now. What a
/// rollback needs is kept.
pub fn moved_into_config(root: &Root, vmid: u32) -> Result<()> {
    let Some((volid, written)) = read_noted(root, vmid)? else { return Ok(()) };
    let Some(guest) = find_guest(root, vmid)? else { return remove_hookscript(root, vmid) };
    let config = GuestPast::read(root, &guest)?;
    let plain_snapshots = config.snapshots.iter().filter(|snapshot| snapshot.plain);
    let line = |snapshot: &NotedSnapshot| {
        let time = snapshot.time.filter(|time| *time >= written)?;
        Some(format!("{time} {}\n", snapshot.name))
    };
    let lines: String = plain_snapshots.filter_map(line).collect();
    if let Some(script) = our_snippet::innermost(&volid)
        && !lines.is_empty()
    {
        let permit = Permit::for_own_file(OwnFile::NotedSnapshots { vmid });
        write_own_file(root, &permit, format!("{script}\n{lines}").as_bytes())
            .with_context(|| format!("cannot write {SNAPSHOTS}/{vmid}"))?;
    }
    remove_hookscript(root, vmid)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::legacy::own_script_files::read_own_script;
    use crate::testing::{put, tree};

    #[test]
    fn what_is_forgotten_is_gone() {
        let (_directory, root) = tree(&[("/etc/pve/nodes/pve1/x", "")]);
        forget(&root, 516).unwrap();
        put(&root, &file(516), "local:snippets/a\n");
        assert!(read_own_script(&root, 516).unwrap().is_some());
        forget(&root, 516).unwrap();
        assert_eq!(read_own_script(&root, 516).unwrap(), None);
    }
}
