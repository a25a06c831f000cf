//! Parses the kernel version and gives the krbd features that it implies.

use crate::rbd::features::Features;

/// What krbd of Linux 5.3 and later can map (`RBD_FEATURES_SUPPORTED`, `drivers/block/rbd.c`). No
/// Proxmox VE since 7 has an older one.
pub const KRBD: Features = Features(0x1bf);

/// Major and minor version of a kernel release (`6.8.12-4-pve` → `(6, 8)`), as PVE's
/// `PVE::ProcFSTools::kernel_version` takes it from `/proc/version`.
pub fn parse(release: &str) -> Option<(u32, u32)> {
    let mut numbers = release.split(|c: char| !c.is_ascii_digit());
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_of_all_kinds_are_parsed() {
        for (release, version) in [
            ("6.8.12-4-pve", Some((6, 8))),
            ("5.3.0", Some((5, 3))),
            ("7.2-rc1", Some((7, 2))),
            ("6.17", Some((6, 17))),
            ("6", None),
            ("", None),
            ("pve", None),
        ] {
            assert_eq!(parse(release), version, "{release}");
        }
    }
}
