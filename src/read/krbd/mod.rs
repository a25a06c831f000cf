//! Facts from the kernel: /sys/bus/rbd, the kernel version, and /dev/kmsg with its messages
//! decoded.

pub mod daemons;
pub mod dead_client;
pub mod device;
pub mod exclusive_open;
pub mod holders;
pub mod key_types;
pub mod kmsg;
pub mod module;
pub mod programs;
pub mod sysfs;
pub mod version;

use crate::base::reading::Failure;
use crate::facts::krbd::KernelFacts;
use crate::sys::root::Root;

/// Reads the kernel facts without changing anything or loading the rbd module.
pub fn gather(root: &Root) -> KernelFacts {
    let release = release(root);
    let version = version::parse(&release).unwrap_or_default();
    let from_sysfs = sysfs::supported_features(root);
    let module_loaded = matches!(from_sysfs, Ok(Some(_)));
    let no_version =
        || Failure::new("read the kernel's version", format!("`{release}` is not a version"));
    let by_version = || if version == (0, 0) { Err(no_version()) } else { Ok(version::KRBD) };
    let supported = from_sysfs.and_then(|features| features.map_or_else(by_version, Ok)).into();
    KernelFacts {
        version,
        supported,
        module_loaded,
        mappings: sysfs::mappings(root),
        release,
        load_failure: None,
        takes_aes256k: key_types::takes_aes256k(root),
    }
}

/// Returns the running kernel's release, falling back to `uname` if the root has no `/proc`.
fn release(root: &Root) -> String {
    if let Ok(text) = std::fs::read_to_string(root.path("/proc/sys/kernel/osrelease")) {
        return text.trim_end().to_owned();
    }
    let uname = nix::sys::utsname::uname();
    uname.map_or_default(|uname| uname.release().to_string_lossy().into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::reading::Reading;
    use crate::rbd::features::Features;
    use std::sync::Arc;

    fn root(release: &str, features: Option<&str>) -> (tempfile::TempDir, Root) {
        let dir = tempfile::tempdir().unwrap();
        let root = Root::new(dir.path());
        for place in ["/proc/sys/kernel", "/sys/bus/rbd/devices"] {
            std::fs::create_dir_all(root.path(place)).unwrap();
        }
        std::fs::write(root.path("/proc/sys/kernel/osrelease"), release).unwrap();
        if let Some(features) = features {
            std::fs::write(root.path("/sys/bus/rbd/supported_features"), features).unwrap();
        }
        (dir, root)
    }

    #[test]
    fn the_module_says_what_it_can_and_later_kernels_are_known() {
        let (_dir, loaded) = root("6.8.12-4-pve\n", Some("0x3bf\n"));
        let facts = gather(&loaded);
        let expected = ("6.8.12-4-pve", (6, 8), true);
        assert_eq!((facts.release.as_str(), facts.version, facts.module_loaded), expected);
        assert_eq!(facts.supported, Reading::Known(Features(0x3bf)));
        let (_dir, old) = root("6.8.12-4-pve\n", None);
        let facts = gather(&old);
        assert_eq!((facts.supported, facts.module_loaded), (Reading::Known(version::KRBD), false));
        assert_eq!(facts.mappings, Reading::Known(Arc::default()));
    }

    #[test]
    fn what_cannot_be_read_is_unknown_and_not_taken_for_none() {
        let (_dir, odd) = root("odd\n", None);
        assert_eq!(gather(&odd).version, (0, 0));
        assert!(gather(&odd).supported.failure().is_some());
        let (_dir, broken) = root("6.8.12-4-pve\n", Some("?\n"));
        assert!(gather(&broken).supported.failure().is_some());
        assert!(!gather(&broken).module_loaded);
    }
}
