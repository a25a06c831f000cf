//! The versions of Proxmox VE's packages on this node.

use crate::base::reading::{Failure, Reading};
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
    version.ok_or_else(|| Failure::new(what, "it is not there")).into()
}

fn version_in(status: &str, package: &str) -> Option<String> {
    let heading = format!("Package: {package}");
    let entry = status.split("\n\n").find(|entry| entry.lines().any(|line| line == heading))?;
    entry.lines().find_map(|line| line.strip_prefix("Version: ")).map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_installed_release_is_that_of_the_package() {
        let status = "Package: a\nVersion: 1\n\nPackage: pve-qemu-kvm\nStatus: install ok \
            installed\nVersion: 10.0.2-4\n\n";
        assert_eq!(version_in(status, "pve-qemu-kvm").as_deref(), Some("10.0.2-4"));
        assert_eq!(version_in("Package: qemu\nVersion: 1\n", "pve-qemu-kvm"), None);
    }
}
