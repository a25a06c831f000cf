//! RBD image features as a typed set. Bits and rules: Ceph `src/include/rbd/features.h`.

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::fmt;
use std::ops::{BitAnd, BitOr, Sub};

/// A set of image features; bits without a name are kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Features(pub u64);

/// How a feature may be changed on an existing image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Changeable {
    /// Fixed when the image is created.
    Never,
    /// Can be disabled, but not enabled again.
    DisableOnly,
    /// Can be disabled and enabled.
    Both,
    /// Ceph sets and clears it itself.
    Internal,
}

/// Every feature that Ceph 20 knows, by bit.
const TABLE: [(Features, &str, Changeable); 12] = [
    (Features::LAYERING, "layering", Changeable::Never),
    (Features::STRIPING, "striping", Changeable::Never),
    (Features::EXCLUSIVE_LOCK, "exclusive-lock", Changeable::Both),
    (Features::OBJECT_MAP, "object-map", Changeable::Both),
    (Features::FAST_DIFF, "fast-diff", Changeable::Both),
    (Features::DEEP_FLATTEN, "deep-flatten", Changeable::DisableOnly),
    (Features::JOURNALING, "journaling", Changeable::Both),
    (Features::DATA_POOL, "data-pool", Changeable::Never),
    (Features::OPERATIONS, "operations", Changeable::Internal),
    (Features::MIGRATING, "migrating", Changeable::Internal),
    (Features::NON_PRIMARY, "non-primary", Changeable::Internal),
    (Features::DIRTY_CACHE, "dirty-cache", Changeable::Internal),
];

impl Features {
    pub const NONE: Self = Self(0);
    /// Copy-on-write clones.
    pub const LAYERING: Self = Self(0x1);
    /// Fancy striping.
    pub const STRIPING: Self = Self(0x2);
    /// One writer at a time.
    pub const EXCLUSIVE_LOCK: Self = Self(0x4);
    /// A bitmap of the objects that exist.
    pub const OBJECT_MAP: Self = Self(0x8);
    /// Fast differences between snapshots.
    pub const FAST_DIFF: Self = Self(0x10);
    /// Snapshots are flattened too.
    pub const DEEP_FLATTEN: Self = Self(0x20);
    /// A write-ahead journal; krbd never had it.
    pub const JOURNALING: Self = Self(0x40);
    /// Data objects in another pool.
    pub const DATA_POOL: Self = Self(0x80);
    /// Clone v2, groups, trash snapshots.
    pub const OPERATIONS: Self = Self(0x100);
    /// A live migration of the image is under way.
    pub const MIGRATING: Self = Self(0x200);
    /// Demoted mirror image.
    pub const NON_PRIMARY: Self = Self(0x400);
    /// A persistent write-back cache holds writes not yet in the cluster.
    pub const DIRTY_CACHE: Self = Self(0x800);

    /// The features that `cls_rbd` requires even a read-only client to support
    /// (`RBD_FEATURES_INCOMPATIBLE`).
    pub const READ_INCOMPATIBLE: Self = Self(0x1 | 0x2 | 0x80 | 0x800);

    /// object-map and fast-diff, which Ceph enables and disables together (`EnableFeaturesRequest`,
    /// `DisableFeaturesRequest`).
    pub const MAPS: Self = Self(0x8 | 0x10);
    /// What Proxmox VE turns on before it maps an image
    /// (`PVE::Storage::RBDPlugin::krbd_feature_update`).
    pub const PVE: Self = Self(0x4 | Self::MAPS.0);
    /// Pairs of a feature and its dependency (`validate_features` in
    /// `librbd/image/CreateRequest.cc`).
    pub const NEEDS: [(Self, Self); 3] = [
        (Self::OBJECT_MAP, Self::EXCLUSIVE_LOCK),
        (Self::FAST_DIFF, Self::OBJECT_MAP),
        (Self::JOURNALING, Self::EXCLUSIVE_LOCK),
    ];

    /// Adds all features that depend on one in this set, and completes [`Self::MAPS`].
    pub fn with_dependents(self) -> Self {
        // The table is in dependency order, so a single pass also finds indirect dependents.
        let all = Self::NEEDS.iter().fold(self, |all, (bit, needed)| match all.contains(*needed) {
            true => all | *bit,
            false => all,
        });
        all.paired()
    }

    /// Adds both of [`Self::MAPS`] if the set contains either.
    pub fn paired(self) -> Self {
        if self.intersects(Self::MAPS) { self | Self::MAPS } else { self }
    }

    /// Returns the features in this set that require exclusive-lock, if the set lacks it.
    pub fn without_lock(self) -> Self {
        let lock = Self::EXCLUSIVE_LOCK;
        if self.contains(lock) { Self::NONE } else { self & lock.with_dependents() }
    }

    pub fn contains(self, other: Self) -> bool {
        self & other == other
    }

    pub fn intersects(self, other: Self) -> bool {
        !(self & other).is_empty()
    }

    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    pub fn with_change(change: Changeable) -> Self {
        TABLE.iter().filter(|row| row.2 == change).fold(Self::NONE, |all, (bit, ..)| all | *bit)
    }

    /// Returns the names in bit order. Unknown bits are given in hexadecimal.
    pub fn names(self) -> Vec<String> {
        let mut names = Vec::new();
        let mut rest = self;
        for (bit, name, _) in TABLE.into_iter().filter(|(bit, ..)| self.contains(*bit)) {
            names.push(name.to_owned());
            rest = rest - bit;
        }
        if !rest.is_empty() {
            names.push(format!("{:#x}", rest.0));
        }
        names
    }

    /// Removes the features that Ceph sets and clears itself, for example when an image is cloned.
    #[must_use]
    pub fn set_by_hand(self) -> Self {
        self - Self::with_change(Changeable::Internal)
    }

    /// Parses a feature name, or the hexadecimal form that [`Self::names`] uses for unknown bits.
    pub fn from_name(name: &str) -> Option<Self> {
        let hex = || u64::from_str_radix(name.strip_prefix("0x")?, 16).ok().map(Self);
        TABLE.iter().find(|(_, known, _)| *known == name).map(|(bit, ..)| *bit).or_else(hex)
    }
}

impl BitOr for Features {
    type Output = Self;
    fn bitor(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}

impl BitAnd for Features {
    type Output = Self;
    fn bitand(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }
}

impl Sub for Features {
    type Output = Self;
    fn sub(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }
}

impl fmt::Display for Features {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.names().join(", "))
    }
}

impl Serialize for Features {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.names().serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Features {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Vec::<String>::deserialize(deserializer)?.iter().try_fold(Self::NONE, |all, name| {
            let feature = Self::from_name(name)
                .ok_or_else(|| serde::de::Error::custom(format!("unknown RBD feature `{name}`")))?;
            Ok(all | feature)
        })
    }
}

#[cfg(test)]
impl schemars::JsonSchema for Features {
    fn schema_name() -> std::borrow::Cow<'static, str> {
        "Features".into()
    }

    fn json_schema(generator: &mut schemars::SchemaGenerator) -> schemars::Schema {
        let mut schema = Vec::<String>::json_schema(generator);
        let description = "Names of image features, as `rbd info` shows them.";
        schema.insert("description".to_owned(), description.into());
        schema
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sixty_one_is_the_incident() {
        let names = "layering, exclusive-lock, object-map, fast-diff, deep-flatten";
        assert_eq!(Features(61).to_string(), names);
    }

    #[test]
    fn serialises_to_names_and_back_with_unknown_bits() {
        let set = Features(0x1 | 0x40 | 0x1_0000);
        let text = serde_json::to_string(&set).unwrap();
        assert_eq!(text, r#"["layering","journaling","0x10000"]"#);
        assert_eq!(serde_json::from_str::<Features>(&text).unwrap(), set);
    }

    #[test]
    fn what_needs_a_feature_goes_with_it_and_is_nothing_without_the_lock() {
        let (lock, maps, journal) =
            (Features::EXCLUSIVE_LOCK, Features::MAPS, Features::JOURNALING);
        for (set, with) in [
            (lock, lock | maps | journal),
            (Features::OBJECT_MAP, maps),
            (Features::FAST_DIFF, maps),
            (journal, journal),
            (Features::DEEP_FLATTEN, Features::DEEP_FLATTEN),
        ] {
            assert_eq!(set.with_dependents(), with, "{set}");
        }
        assert_eq!((lock | maps).without_lock(), Features::NONE);
        assert_eq!((Features::LAYERING | maps | journal).without_lock(), maps | journal);
    }

    #[test]
    fn layering_can_never_be_changed_and_deep_flatten_never_be_given_back() {
        assert!(Features::with_change(Changeable::Never).contains(Features::LAYERING));
        assert_eq!(Features::with_change(Changeable::DisableOnly), Features::DEEP_FLATTEN);
    }
}
