//! Adds what may spare a start the second check of a lock's owner: that it is no process of this
//! node, or that HA has fenced its node. Whatever cannot be read is left out, so the check is made.

use crate::facts::lock_owner::{LockOwnerLiveness, lock_owner_liveness, owner_without_watch};
use crate::facts::survey::{DiskFacts, Survey};
use crate::rbd::lock::Locker;
use crate::read::client_evidence::unowned;
use crate::read::node_addresses::NodeAddresses;
use crate::read::pve::ha_nodes::read_ha_start;
use crate::read::pve::start_trigger::is_below_ha;
use crate::sys::root::Root;

pub fn add_silent_owner_facts(root: &Root, survey: &mut Survey) {
    let (here, elsewhere) = (silent_owners(survey, true), silent_owners(survey, false));
    let evidence = &mut survey.node.client_evidence;
    if !here.is_empty() {
        let cookies: Vec<u64> = here.iter().filter_map(Locker::watch).collect();
        let unowned = unowned(root, &cookies).inspect_err(|failure| log::debug!("{failure}"));
        evidence.unowned_locks = unowned.unwrap_or_default();
    }
    if !elsewhere.is_empty() && is_below_ha(root, std::os::unix::process::parent_id()) {
        let addresses = NodeAddresses::read(root);
        let locate = |it: &Locker| Some((it.address.clone(), addresses.node_of(&it.address)?));
        let owner_nodes = elsewhere.iter().filter_map(locate).collect();
        evidence.ha_start = read_ha_start(root, &survey.node.name, owner_nodes, survey.taken_at);
    }
}

/// Returns the owners that need a second check, of this node or of the other hosts.
fn silent_owners(survey: &Survey, is_here: bool) -> Vec<Locker> {
    let owner = |disk: &DiskFacts| {
        let owner = owner_without_watch(disk)?;
        let is_silent = matches!(lock_owner_liveness(survey, disk)?, LockOwnerLiveness::NotYet(_));
        let is_meant = survey.cluster_facts(disk)?.is_of_this_node(&owner.address) == is_here;
        (is_silent && is_meant).then(|| owner.clone())
    };
    survey.disks.iter().filter_map(owner).collect()
}
