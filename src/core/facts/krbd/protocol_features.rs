//! The features of Ceph's protocol that a client may lack: their names, what in a cluster demands
//! them, and the first Linux that has them (`include/linux/ceph/ceph_features.h`; what demands
//! them: `OSDMap::get_features` in Ceph's `src/osd/OSDMap.cc`).

use std::fmt;

/// The features that a cluster can require of a client. Reused bits have their meaning since Jewel
/// and Mimic, which applies to every current cluster.
///
/// Columns: the bit, its name in the header (the newest if several share it), what requires it, and
/// the first Linux version that supports it, if known.
const TABLE: [(u8, &str, &str, Option<&str>); 23] = [
    (2, "SERVER_NAUTILUS", "require_min_compat_client nautilus", None),
    (14, "SERVER_KRAKEN", "require_min_compat_client kraken", None),
    (16, "SERVER_OCTOPUS", "require_min_compat_client octopus", None),
    (18, "CRUSH_TUNABLES", "CRUSH tunables (profile bobtail or later)", Some("3.6")),
    (20, "SERVER_PACIFIC", "require_min_compat_client pacific", None),
    (
        21,
        "OSDMAP_PG_UPMAP, CRUSH_CHOOSE_ARGS",
        "pg-upmap or pg-upmap-primary entries (the balancer's mode upmap or read), or a CRUSH \
            weight-set",
        Some("4.13"),
    ),
    (23, "MSG_AUTH", "cephx_require_signatures", Some("3.19")),
    (25, "CRUSH_TUNABLES2", "CRUSH tunables (profile bobtail or later)", Some("3.9")),
    (28, "SERVER_MIMIC", "require_min_compat_client mimic", None),
    (30, "OSDHASHPSPOOL", "pools with the flag hashpspool", Some("3.9")),
    (
        31,
        "SERVER_REEF",
        "pg-upmap-primary entries (the read balancer), or require_min_compat_client reef",
        None,
    ),
    (33, "SERVER_QUINCY", "require_min_compat_client quincy", None),
    (35, "OSD_CACHEPOOL", "a cache tier", Some("3.14")),
    (36, "CRUSH_V2", "CRUSH rules of erasure-coded pools (indep)", Some("3.14")),
    (38, "CRUSH_MSR", "CRUSH rules of type msr", None),
    (
        41,
        "CRUSH_TUNABLES3, OSD_PRIMARY_AFFINITY",
        "CRUSH tunables (profile firefly or later), or primary affinity",
        Some("3.15"),
    ),
    (43, "OSD_POOLRESEND", "OSDs of Ceph 12 or later", Some("4.13")),
    (48, "CRUSH_V4", "straw2 buckets (CRUSH tunables, profile hammer or later)", Some("4.1")),
    (56, "NEW_OSDOP_ENCODING", "OSDs of Ceph 12 or later", Some("4.13")),
    (57, "SERVER_JEWEL, MON_STATEFUL_SUB", "require_min_compat_client jewel", Some("4.13")),
    (
        58,
        "CRUSH_TUNABLES5",
        "CRUSH tunables, profile jewel or later (chooseleaf_stable)",
        Some("4.5"),
    ),
    (59, "MSG_ADDR2", "monitors that are reached by the protocol msgr2 only", Some("5.11")),
    (61, "CEPHX_V2", "cephx_require_version 2", Some("4.19")),
];

/// Features that a client lacks, as the kernel's log has them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProtocolFeatures(pub u64);

/// `CRUSH_TUNABLES5 (bit 58, Linux 4.5 and later): demanded by CRUSH tunables, …`.
impl fmt::Display for ProtocolFeatures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let is_missing = |bit: &u8| self.0 & 1 << bit != 0;
        let known = TABLE.iter().filter(|(bit, ..)| is_missing(bit)).map(
            |(bit, name, demanded_by, since)| {
                let since = since.map_or_default(|since| format!(", Linux {since} and later"));
                format!("{name} (bit {bit}{since}): demanded by {demanded_by}")
            },
        );
        let unknown =
            (0..64).filter(|bit| is_missing(bit) && TABLE.iter().all(|(known, ..)| known != bit));
        let unknown = unknown.map(|bit| format!("bit {bit}, which rbd-preflight does not know"));
        let all: Vec<String> = known.chain(unknown).collect();
        f.write_str(if all.is_empty() { "the log does not name it" } else { "" })?;
        f.write_str(&all.join("; "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Masks that people reported, and one of which nothing is known.
    #[test]
    fn what_is_missing_is_named_with_what_demands_it() {
        let both = "OSDMAP_PG_UPMAP, CRUSH_CHOOSE_ARGS; SERVER_JEWEL, MON_STATEFUL_SUB";
        let unknown = "CRUSH_TUNABLES; bit 62, which rbd-preflight does not know";
        for (mask, names) in [
            (0x400_0000_0000_0000, "CRUSH_TUNABLES5"),
            (0x1_0000_0000_0000, "CRUSH_V4"),
            (0x200_0000_0020_0000, both),
            (1 << 62 | 1 << 18, unknown),
        ] {
            let told = ProtocolFeatures(mask).to_string();
            let named: Vec<_> =
                told.split("; ").map(|part| part.split(" (bit").next().unwrap()).collect();
            assert_eq!(named.join("; "), names, "{mask:#x}");
        }
        let expected = "CRUSH_TUNABLES5 (bit 58, Linux 4.5 and later): demanded by CRUSH tunables, \
            profile jewel or later (chooseleaf_stable)";
        assert_eq!(ProtocolFeatures(1 << 58).to_string(), expected);
    }

    #[test]
    fn each_bit_has_one_row() {
        assert!(TABLE.is_sorted_by(|one, next| one.0 < next.0));
    }
}
