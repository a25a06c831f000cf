//! Detects settings that match nothing: misnamed files, and unknown storages and guests.

use crate::base::nearest::nearest;
use crate::rbd::findings::Advice;
use crate::read::pve::node::all_guests;
use crate::read::pve::storage;
use crate::settings::{CLUSTER_FILE, Concerns, NODE_FILE, Problem};
use crate::sys::root::Root;
use std::collections::BTreeSet;

/// Reports misnamed settings files, which have no effect. However, if `forbids` says that such a
/// file restricts changes, none are made.
pub(super) fn other_files(root: &Root, forbids: impl Fn(&str) -> bool) -> Vec<Problem> {
    let mut problems = Vec::new();
    for path in [CLUSTER_FILE, NODE_FILE] {
        for extension in [".yml", ".yaml.txt", ".yml.txt", ".YAML"] {
            let file = path.replace(".yaml", extension);
            if !root.path(&file).is_file() {
                continue;
            }
            let forbids = forbids(&file);
            let effect = if forbids {
                "the file forbids changes, so none are made, but"
            } else {
                "the file has no effect:"
            };
            let what = format!("{effect} only {path} is read; {}", Advice::RenameSettings.text());
            problems.push(Problem { file, line: None, what, concerns: Concerns::All, forbids });
        }
    }
    problems
}

/// The storages and guests that exist, against which section names are checked.
#[derive(Debug)]
pub(super) struct KnownNames {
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

/// Returns `None` if Proxmox VE's files cannot be read. No name is reported as unknown then.
pub fn read_known_names(root: &Root) -> Option<KnownNames> {
    let (config, guests) = (storage::load(root).ok()?, all_guests(root).ok()?);
    let pools =
        config.rbd.iter().map(|storage| (storage.pool.clone(), storage.id.clone())).collect();
    let rbd = config.rbd.into_iter().map(|storage| storage.id);
    let storages = rbd.chain(config.others.into_keys()).chain(config.foreign.into_keys()).collect();
    Some(KnownNames {
        storages,
        pools,
        guests: guests.into_iter().map(|guest| guest.vmid).collect(),
    })
}
