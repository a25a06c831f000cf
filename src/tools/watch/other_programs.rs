//! Keeps another program of this node, such as a backup, from hiding a fenced disk. Its watch has
//! the same host as QEMU's, but its cookie is not an address in QEMU's memory.

use crate::base::reading::Reading;
use crate::rbd::lock::Watcher;
use crate::rbd::spec::Spec;
use crate::read::pve::node::qemu_file;
use crate::sys::procfs::own_memory;
use crate::sys::root::Root;
use crate::tools::watch::diagnose::Watch;
use crate::tools::watch::facts::ClusterLook;
use std::collections::BTreeMap;

/// Remembers whose watches it has seen, because the memory map of a large VM takes seconds to read.
#[derive(Default)]
pub struct OtherPrograms {
    /// For each image whose lock has a fenced owner: its watchers, and whether each is QEMU's.
    known: BTreeMap<(String, Spec), BTreeMap<Watcher, bool>>,
}

impl OtherPrograms {
    /// Leaves only QEMU's own watchers on the librbd disks whose lock has a fenced owner. Other
    /// images cost nothing.
    pub fn leave_out(&mut self, root: &Root, watch: &Watch, look: &mut ClusterLook) {
        self.known.retain(|(cluster, image), _| !watch.librbd_users(cluster, image).is_empty());
        let Reading::Known(answer) = &mut look.answer else { return };
        let is_fenced = Vec::from_iter(
            answer.watchers.iter().map(|(image, _)| answer.fenced_owner(image).is_some()),
        );
        for ((image, watchers), is_fenced) in answer.watchers.iter_mut().zip(is_fenced) {
            let key = (look.cluster.clone(), image.clone());
            let mut known = self.known.remove(&key).unwrap_or_default();
            let vmids = watch.librbd_users(&look.cluster, image);
            let Reading::Known(watchers) = watchers else { continue };
            if !is_fenced || vmids.is_empty() {
                continue;
            }
            if !watchers.iter().all(|watcher| known.contains_key(watcher)) {
                let Some(read) = read_owners(root, &vmids, watchers) else { continue };
                known = read;
            }
            watchers.retain(|watcher| known.get(watcher) == Some(&true));
            self.known.insert(key, known);
        }
    }
}

/// Says of each watcher whether it is in one of these guests' QEMUs. `None` if that is not known.
fn read_owners(
    root: &Root,
    vmids: &[u32],
    watchers: &[Watcher],
) -> Option<BTreeMap<Watcher, bool>> {
    let mut memory = Vec::new();
    for vmid in vmids {
        let maps = qemu_file(root, *vmid, "smaps").ok().filter(|maps| !maps.is_empty())?;
        memory.extend(own_memory(&String::from_utf8_lossy(&maps)));
    }
    let is_qemus = |watcher: &Watcher| memory.iter().any(|piece| piece.contains(&watcher.cookie));
    Some(watchers.iter().map(|watcher| (watcher.clone(), is_qemus(watcher))).collect())
}
