//! Reads the state of this node and of the guest on it from Proxmox VE's files.

use crate::base::reading::Reading;
use crate::facts::client_evidence::ClientEvidence;
use crate::facts::krbd::KernelFacts;
use crate::facts::pve::guest::Guest;
use crate::facts::pve::members::OwnerAway;
use crate::facts::survey::{BeyondDisks, NodeFacts};
use crate::read::pve::local_resources::left_behind;
use crate::read::pve::members::Members;
use crate::read::pve::node::running;
use crate::read::pve::storage::StorageConfig;
use crate::read::pve::{ha, hookscript, snippet};
use crate::sys::root::Root;
use std::collections::{BTreeMap, BTreeSet};

/// Collects the facts about this node, except for the users of its mappings.
pub fn node_facts(
    root: &Root,
    config: &StorageConfig,
    guest: &Guest,
    name: &str,
    quorate: Reading<bool>,
    kernel: KernelFacts,
) -> NodeFacts {
    let here = guest.node == name;
    let snippets = if here {
        [hookscript::troubles(root, config, guest), snippet::check_snippets(root, config, guest)]
            .concat()
    } else {
        Vec::new()
    };
    let owner_away =
        if here { None } else { owner_away(root, guest, quorate == Reading::Known(true)) };
    NodeFacts {
        ha_error: ha::is_in_error_state(root, guest.kind, guest.vmid),
        lock_task: None,
        running_tasks: Vec::new(),
        left_behind: match owner_away {
            Some(_) => left_behind(root, config, guest, name),
            None => Vec::new(),
        },
        owner_away,
        snippets,
        name: name.to_owned(),
        quorate,
        running: running(root, guest.kind, guest.vmid),
        kernel,
        mapping_users: BTreeMap::new(),
        watcher_locations: BTreeMap::new(),
        rbd_release: None,
        qemu: None,
        stopped_qemu: None,
        copied_disks: BTreeSet::new(),
        client_evidence: ClientEvidence::default(),
        beyond_disks: BeyondDisks::default(),
    }
}

/// Returns why the guest cannot be started on the node that owns its config. Returns `None` for HA
/// guests, because HA relocates them itself.
fn owner_away(root: &Root, guest: &Guest, is_quorate: bool) -> Option<OwnerAway> {
    let is_managed = ha::managed(root).ok()?.contains_key(&guest.vmid);
    if is_managed || !is_quorate {
        return None;
    }
    let is_alone = !root.exists("/etc/pve/corosync.conf").ok()?;
    Members::read(root).ok()??.owner_away(&guest.node, is_alone)
}
