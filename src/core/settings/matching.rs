//! Detects settings that match nothing: misnamed files, and unknown storages and guests.

use crate::base::nearest::nearest;
use std::collections::BTreeSet;

/// The storages and guests that exist, against which section names are checked.
#[derive(Debug)]
pub struct KnownNames {
    pub storages: BTreeSet<String>,
    /// Pairs of a Ceph pool and the ID of a storage that uses it.
    pub pools: Vec<(String, String)>,
    pub guests: BTreeSet<u32>,
}

impl KnownNames {
    pub fn has_storage(&self, id: &str) -> bool {
        self.storages.iter().any(|known| known.eq_ignore_ascii_case(id))
    }

    /// Returns the storages that an unknown ID may refer to: those on the pool of that name, or
    /// else the one with the most similar ID. Storages that have their own section are excluded.
    pub fn similar_storages(&self, id: &str, sections: &[&str]) -> Vec<&str> {
        let on_pool = self.pools.iter().filter(|(pool, _)| pool == id);
        let mut similar: Vec<&str> = on_pool.map(|(_, storage)| storage.as_str()).collect();
        if similar.is_empty() {
            similar.extend(nearest(id, self.storages.iter().map(String::as_str)));
        }
        similar.retain(|storage| !sections.iter().any(|id| id.eq_ignore_ascii_case(storage)));
        similar
    }
}
