//! Adds what may spare a start the second check of a lock's owner on this node: that it is in none
//! of the node's processes. Whatever cannot be read is left out, so the check is made.

use crate::facts::lock_owner::{LockOwnerLiveness, lock_owner_liveness, owner_without_watch};
use crate::facts::survey::{DiskFacts, Survey};
use crate::read::client_evidence::unowned;
use crate::sys::root::Root;

pub fn add_silent_owner_facts(root: &Root, survey: &mut Survey) {
    let cookie = |disk: &DiskFacts| {
        let owner = owner_without_watch(disk)?;
        let is_silent = matches!(lock_owner_liveness(survey, disk)?, LockOwnerLiveness::NotYet(_));
        let is_here = survey.cluster_facts(disk)?.is_of_this_node(&owner.address);
        owner.watch().filter(|_| is_silent && is_here)
    };
    let cookies: Vec<u64> = survey.disks.iter().filter_map(cookie).collect();
    if !cookies.is_empty() {
        let unowned = unowned(root, &cookies).inspect_err(|failure| log::debug!("{failure}"));
        survey.node.client_evidence.unowned_locks = unowned.unwrap_or_default();
    }
}
