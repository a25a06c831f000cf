//! Decides whether HA is recovering a guest from a node that it has fenced, and whether a lock's
//! owner died with that node. No I/O.
//!
//! HA has no state "fenced", and forgets where a recovered guest was. But each node's local
//! resource manager (LRM) writes its status every 10 s while it has quorum. While that is `active`,
//! the node's watchdog is armed (`PVE::HA::LRM`, `PVE::HA::NodeStatus`).

use crate::facts::lock_owner::{LockOwnerLiveness, lock_owner_liveness, owner_without_watch};
use crate::facts::pve::ha::{HaNode, HaStart};
use crate::facts::survey::{DiskFacts, Survey};
use crate::rbd::address::{host_of, same_client};

/// The watchdog resets a node about 70 s after its last status, and HA recovers its guests after
/// 110 s at the earliest. This lies in between, since the nodes' clocks may differ.
const FENCED_AFTER_SECS: u64 = 100;
/// A later start is not taken for the recovery. By then, the node may run without its cluster, and
/// an LRM that has started guests since its boot may be idle again.
const RECOVERED_WITHIN_SECS: u64 = 600;

impl HaStart {
    /// Whether this start follows from a node's failure so many seconds ago, and not from a request
    /// that a person has made since.
    fn follows(&self, failed_ago: u64) -> bool {
        failed_ago < self.requested_ago.min(RECOVERED_WITHIN_SECS)
    }

    /// Whether the node's watchdog has reset it, so that all of its clients are dead.
    fn is_down(&self, node: &HaNode) -> bool {
        !node.is_online
            && node.state == "unknown"
            && node.lrm_state == "active"
            && node.lrm_mode == "active"
            && node.silent_for >= FENCED_AFTER_SECS
            && self.follows(node.silent_for)
    }

    /// Whether the node has booted again, and has started no HA guest since.
    fn is_back(&self, node: &HaNode) -> bool {
        node.is_online
            && node.state != "fence"
            && node.lrm_state == "wait_for_agent_lock"
            && node.lrm_mode == "active"
            && node.uptime.is_some_and(|uptime| self.follows(uptime))
    }
}

/// Returns the fenced node on which the owner of the disk's lock was, if the owner would otherwise
/// need a second check. Any sign of life, and any doubt, counts for more than HA's status.
pub fn fenced_node_of_owner<'a>(survey: &'a Survey, disk: &'a DiskFacts) -> Option<&'a str> {
    let ha = survey.node.client_evidence.ha_start.as_ref()?;
    let owner = &owner_without_watch(disk)?.address;
    let is_silent = matches!(lock_owner_liveness(survey, disk)?, LockOwnerLiveness::NotYet(_));
    // Behind NAT, the nodes share an address.
    if !is_silent || survey.cluster_facts(disk)?.is_of_this_node(owner) {
        return None;
    }
    // Ceph's network is often in none of the cluster's files, but the guest's records have it.
    let host = host_of(owner)?;
    let images = survey.disks.iter().filter_map(DiskFacts::facts);
    let records = images.filter_map(|facts| facts.marks()?.client_of(&facts.id));
    let records: Vec<_> = records.filter(|it| host_of(&it.address) == Some(host)).collect();
    let mut names = records.iter().map(|record| &record.node).chain(ha.owner_nodes.get(owner));
    let name = names.next().filter(|name| names.all(|other| other == *name))?;
    let node = ha.nodes.get(name)?;
    // Any other client of a node that is back may be from its new boot.
    let is_guests = records.iter().any(|record| same_client(&record.address, owner));
    (ha.is_down(node) || is_guests && ha.is_back(node)).then_some(name)
}
