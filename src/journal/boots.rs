//! The list of this machine's boots in which it recorded guests' Ceph clients, one boot ID per
//! line.
//!
//! Two machines that were made from one disk image can have the same name, machine-id and product
//! UUID. Only this list tells an earlier boot of this machine from the current boot of its twin.
//! The package's postinst adds the current boot too, for records that an earlier release wrote.

use crate::journal::DIRECTORY;
use crate::sys::boot;
use crate::sys::limited_read::SizeLimit;
use crate::sys::private_dir::PrivateDir;
use crate::sys::root::Root;
use crate::sys::write::whole;
use anyhow::{Context, Result};
use nix::fcntl::OFlag;

const FILE: &str = "boots";
/// The number of boots that are kept. The lock of an older boot's client is broken like any other.
const MAX_BOOTS: usize = 100;

/// Adds the current boot to the list. It is on the disk when this returns, because it is needed
/// after a power cut.
pub fn add_this_boot(root: &Root) -> Result<()> {
    let Some(id) = boot::id(root) else { return Ok(()) };
    let mut boots = own_boots(root);
    if boots.contains(&id) {
        return Ok(());
    }
    boots.push(id);
    let text = boots[boots.len().saturating_sub(MAX_BOOTS)..].join("\n") + "\n";
    let path = root.path(DIRECTORY);
    let directory = PrivateDir::create(&path)?;
    whole(&path.join(FILE), ".boots-", text.as_bytes(), |_| Ok(()))
        .with_context(|| format!("cannot write {DIRECTORY}/{FILE}"))?;
    directory.sync()
}

/// The IDs of the listed boots, the oldest first. Empty if the list cannot be read.
pub fn own_boots(root: &Root) -> Vec<String> {
    let read = || {
        let directory = PrivateDir::open(&root.path(DIRECTORY)).ok()??;
        let file = directory.try_file(FILE, OFlag::O_RDONLY).ok()??;
        let text = String::from_utf8(SizeLimit::CONFIG.read_open(&file).ok()?).ok()?;
        Some(text.split_whitespace().map(str::to_owned).collect())
    };
    read().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_package_lists_the_boot_in_which_it_is_installed() {
        let postinst = include_str!("../../packaging/debian/rbd-preflight.postinst");
        let (_, function) = postinst.split_once("list_this_boot() (").unwrap();
        let (function, _) = function.split_once("\n)\n").unwrap();
        let directory = tempfile::tempdir().unwrap();
        let root = Root::new(directory.path());
        let script = function.replace("/var/lib", &root.path("/var/lib").display().to_string());
        for _ in 0..2 {
            let status = std::process::Command::new("sh").args(["-ec", &script]).status();
            assert!(status.unwrap().success());
        }
        assert_eq!(own_boots(&root), [boot::id(&Root::new("/")).unwrap()]);
    }

    #[test]
    fn each_boot_is_listed_once_and_the_oldest_are_dropped() {
        let directory = tempfile::tempdir().unwrap();
        let root = Root::new(directory.path());
        std::fs::create_dir_all(root.path("/proc/sys/kernel/random")).unwrap();
        let boot_as = |id: &str| {
            std::fs::write(root.path(boot::ID), format!("{id}\n")).unwrap();
            add_this_boot(&root).unwrap();
        };
        ["a", "a", "b"].into_iter().for_each(boot_as);
        assert_eq!(own_boots(&root), ["a", "b"]);
        let full: String = (0..MAX_BOOTS).map(|number| format!("{number}\n")).collect();
        std::fs::write(root.path(DIRECTORY).join(FILE), full).unwrap();
        boot_as("c");
        let boots = own_boots(&root);
        assert_eq!((boots.len(), &*boots[0], &*boots[MAX_BOOTS - 1]), (MAX_BOOTS, "1", "c"));
    }
}
