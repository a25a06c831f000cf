//! Chooses the storage for our snippet. Since Proxmox VE 9.3, a guest does not start on a node
//! where the storage of its hookscript is off, and in no version while that storage is away.

use crate::facts::pve::our_snippet::NAME;
use crate::read::pve::node::nodes;
use crate::read::pve::storage::{OtherStorage, StorageConfig};
use crate::sys::root::Root;

/// The storage that every node has, although it may be disabled.
pub const LOCAL: &str = "local";

/// Returns Proxmox VE's error on the first node of the cluster on which a storage is off.
pub fn why_off_somewhere(root: &Root, storages: &StorageConfig, id: &str) -> Option<String> {
    nodes(root).ok()?.iter().find_map(|node| storages.why_off(id, node))
}

/// Returns [`LOCAL`], or if that is disabled, the best other storage that all nodes can depend on.
/// All nodes come to the same choice.
pub fn default_storage(root: &Root, storages: &StorageConfig) -> Option<String> {
    let is_fit = |(id, storage): &(&String, &OtherStorage)| {
        !storage.disabled
            && storage.snippets.is_some()
            && (*id == LOCAL
                || is_dependable(storage) && why_off_somewhere(root, storages, id).is_none())
    };
    // The installer's own storages, such as `local-btrfs`, are on the system's disk.
    let rank = |(id, storage): &(&String, &OtherStorage)| {
        (storage.nodes.is_some(), !id.starts_with(LOCAL))
    };
    storages.others.iter().filter(is_fit).min_by_key(rank).map(|(id, _)| id.clone())
}

/// Whether a storage can be expected to be there whenever its node is. A disk for backups gets
/// unplugged or disabled, even if storage.cfg does not say that it is a mount point.
fn is_dependable(storage: &OtherStorage) -> bool {
    !storage.shared && !storage.may_be_away() && storage.content != ["backup"]
}

/// Returns the volume ID of the snippet that the package writes.
pub fn packaged_snippet(root: &Root, storages: &StorageConfig) -> String {
    format!("{}:snippets/{NAME}", default_storage(root, storages).as_deref().unwrap_or(LOCAL))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::read::pve::storage;
    use crate::testing::tree;

    #[test]
    fn the_default_is_always_there_on_all_nodes() {
        let files = ["/etc/pve/local/x", "/etc/pve/nodes/n1/x", "/etc/pve/nodes/n2/x"];
        let (_directory, root) = tree(&files.map(|file| (file, "")));
        let unfit = "dir: local\n\tpath /var/lib/vz\n\tdisable\n\n\
            dir: off\n\tpath /a\n\tdisable\n\n\
            dir: one\n\tpath /b\n\tnodes n1\n\ndir: gfs\n\tpath /c\n\tshared 1\n\n\
            nfs: nas\n\tpath /d\n\tserver s\n\texport /e\n\nlvm: vg\n\tvgname v\n\n";
        let usb = "dir: a-usb\n\tpath /e\n\tis_mountpoint 1\n\n\
            dir: backups\n\tpath /i\n\tcontent backup\n\n";
        let both = "dir: both\n\tpath /f\n\tnodes n1,n2\n\tcontent backup,iso\n\n";
        let odd_local = "dir: local\n\tpath /var/lib/vz\n\tcontent backup\n\tis_mountpoint 1\n\n";
        let (data, btrfs) = ("dir: data\n\tpath /g\n\n", "btrfs: local-btrfs\n\tpath /h\n\n");
        for (sections, expected) in [
            (&[data, btrfs][..], Some("local")),
            (&[odd_local, data, btrfs], Some("local")),
            (&[unfit], None),
            (&[unfit, usb], None),
            (&[unfit, usb, both], Some("both")),
            (&[unfit, usb, both, data], Some("data")),
            (&[unfit, usb, both, data, btrfs], Some("local-btrfs")),
        ] {
            let storages = storage::parse("storage.cfg", sections.concat().as_bytes());
            assert_eq!(default_storage(&root, &storages).as_deref(), expected);
        }
    }
}
