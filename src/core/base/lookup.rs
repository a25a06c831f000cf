//! The result of looking for something that is usually not there.

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Distinguishes "does not exist" from "not looked up".
///
/// In a saved survey, a field that is [`Self::Absent`] is left out, and one that is
/// [`Self::Unknown`] is `null`. Releases that do not know the difference read both as "none".
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Lookup<T> {
    Found(T),
    /// There is none, or there is certainly no need to look.
    #[default]
    Absent,
    /// The lookup failed, or was not made because a fact that it needs could not be read.
    Unknown,
}

impl<T> Lookup<T> {
    /// The result of a lookup that succeeded.
    pub fn known(found: Option<T>) -> Self {
        found.map_or(Self::Absent, Self::Found)
    }

    pub fn found(&self) -> Option<&T> {
        let Self::Found(value) = self else { return None };
        Some(value)
    }

    pub fn is_absent(&self) -> bool {
        matches!(self, Self::Absent)
    }

    pub fn is_unknown(&self) -> bool {
        matches!(self, Self::Unknown)
    }
}

impl<T: Serialize> Serialize for Lookup<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.found().serialize(serializer)
    }
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Lookup<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(Option::deserialize(deserializer)?.map_or(Self::Unknown, Self::Found))
    }
}
