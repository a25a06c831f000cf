//! The versions of Proxmox VE's packages on this node.

use crate::base::reading::{Failure, Reading};
use crate::facts::pve::version::{self, Version};
use crate::sys::limited_read::SizeLimit;
use crate::sys::root::Root;

/// dpkg's database of installed packages.
const INSTALLED: &str = "/var/lib/dpkg/status";

pub fn installed_version(root: &Root, package: &str) -> Reading<String> {
    let what = format!("read in {INSTALLED} which {package} is installed");
    let status = match SizeLimit::LIST.read(root.path(INSTALLED)) {
        Ok(status) => status,
        Err(error) => return Reading::Unknown(Failure::io(what, &error)),
    };
    let version = version_in(&String::from_utf8_lossy(&status), package);
    let absent =
        || Failure { message: "it is not there".to_owned(), ..Failure::errno(what, libc::ENOENT) };
    version.ok_or_else(absent).into()
}

/// Returns the numbers of a package's version. `None` if it is not installed, or has a version
/// that is not of Proxmox VE's form.
pub fn version_numbers(root: &Root, package: &str) -> Result<Option<Version>, Failure> {
    match installed_version(root, package) {
        Reading::Known(text) => Ok(version::parse(&text)),
        Reading::Unknown(failure) if failure.is_one_of(&[libc::ENOENT]) => Ok(None),
        Reading::Unknown(failure) => Err(failure),
    }
}

/// Whether the node has a package in the version `first` or a later one.
pub fn has_version(root: &Root, package: &str, first: Version) -> Result<bool, Failure> {
    Ok(version_numbers(root, package)?.is_some_and(|version| version >= first))
}

fn version_in(status: &str, package: &str) -> Option<String> {
    let heading = format!("Package: {package}\n");
    let begins_line = |(at, _): &(usize, &str)| *at == 0 || status[..*at].ends_with('\n');
    let (at, _) = status.match_indices(&heading).find(begins_line)?;
    let mut entry = status[at..].lines().take_while(|line| !line.is_empty());
    entry.find_map(|line| line.strip_prefix("Version: ")).map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{put, tree};

    #[test]
    fn the_installed_release_is_that_of_the_package() {
        let status = "Package: a\nVersion: 1\n\nPackage: pve-qemu-kvm\nStatus: install ok \
            installed\nVersion: 10.0.2-4\n\n";
        assert_eq!(version_in(status, "pve-qemu-kvm").as_deref(), Some("10.0.2-4"));
        assert_eq!(version_in("Package: qemu\nVersion: 1\n", "pve-qemu-kvm"), None);
    }

    #[test]
    fn a_version_is_had_or_not_or_unknown() {
        let (_directory, root) = tree::<&str>(&[]);
        let has = || has_version(&root, "a", [9, 1, 12]).ok();
        assert_eq!(has(), Some(false));
        for (version, expected) in
            [("8.3.20", false), ("9.1.9", false), ("9.1.12", true), ("10.0.0~1", true)]
        {
            put(&root, INSTALLED, format!("Package: a\nVersion: {version}\n"));
            assert_eq!(has(), Some(expected), "{version}");
        }
        std::fs::remove_file(root.path(INSTALLED)).unwrap();
        std::fs::create_dir(root.path(INSTALLED)).unwrap();
        assert_eq!(has(), None);
    }
}
