//! Finds out which guests are on their way off a node, and what its reboot does to the others.

use crate::base::reading::{Failure, Reading};
use crate::read::pve::ha;
use crate::read::pve::ha_rules::Rules;
use crate::read::pve::members::Member;
use crate::read::pve::sections::sections;
use crate::sys::root::Root;
use crate::tools::leave::ha_maintenance::{HaPlans, ShutdownPolicy, read_shutdown_policy};
use crate::tools::rehearse::diagnose::{ListedGuest, RehearsalRow};
use std::collections::{BTreeMap, BTreeSet};

/// What becomes of a guest of the node that is to go down.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GuestFate {
    /// It is being migrated, or HA has been asked to do that.
    Migrating,
    /// HA will move it, because the node's maintenance is requested or on.
    AwaitsHa,
    /// HA does not manage it, so the reboot shuts it down.
    Unmanaged,
    /// The reboot leaves it to HA, whose shutdown policy this is.
    ByPolicy(Reading<ShutdownPolicy>),
    /// HA does not move it, whatever the policy and the maintenance mode are.
    Stays(StayReason),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StayReason {
    Ignored,
    InError,
    Disarmed,
    /// Its requested state is this one, and not `started`.
    Requested(String),
    /// No online node outside maintenance mode is allowed by HA's rules.
    NoEligibleNode,
}

/// All that decides the fates of one node's guests.
struct FateFacts<'a> {
    node: &'a str,
    ha: &'a HaPlans,
    /// The requested state of each guest in HA's config, `ignored` too.
    requested: BTreeMap<u32, String>,
    /// The guests for which a migration task runs on the node.
    migrating: BTreeSet<u32>,
    /// Whether HA may move a guest to another node.
    has_target: &'a dyn Fn(&ListedGuest) -> bool,
    policy: Reading<ShutdownPolicy>,
}

/// Returns the fate of each guest that runs on the node or is leaving it. `migrating` has those for
/// which a migration task runs there.
pub fn read_fates(
    root: &Root,
    node: &str,
    (rows, members): (&[RehearsalRow], &BTreeMap<String, Member>),
    ha: &HaPlans,
    migrating: BTreeSet<u32>,
) -> Result<BTreeMap<u32, GuestFate>, Failure> {
    let has_ha_guest = rows.iter().any(|row| row.guest.ha && row.guest.node == node);
    let nodes = Vec::from_iter(members.keys().cloned());
    let rules = if has_ha_guest { Rules::read(root, &nodes)? } else { Rules::default() };
    let at = rows.iter().map(|row| (resource_of(&row.guest), row.guest.node.clone())).collect();
    let has_target = |guest: &ListedGuest| {
        members.iter().any(|(other, member)| {
            other != node
                && member.online == 1
                && !ha.maintenance.contains(other)
                && rules.forbid(&resource_of(guest), other, &at).is_empty()
        })
    };
    let listed = sections(&root.read_text(ha::RESOURCES)?.unwrap_or_default()).into_iter();
    let listed = listed.filter_map(|it| Some((it.id.parse().ok()?, "ignored".to_owned())));
    // `resources` has all listed guests but the ignored ones.
    let requested = listed.chain(ha::resources(root)?.into_iter().map(|(id, it)| (id, it.state)));
    let facts = FateFacts {
        node,
        ha,
        requested: requested.collect(),
        migrating,
        has_target: &has_target,
        policy: read_shutdown_policy(root).into(),
    };
    Ok(rows.iter().filter_map(|row| Some((row.guest.vmid, facts.fate(row)?))).collect())
}

fn resource_of(guest: &ListedGuest) -> String {
    guest.kind.service(guest.vmid)
}

impl FateFacts<'_> {
    fn fate(&self, RehearsalRow { guest, running, .. }: &RehearsalRow) -> Option<GuestFate> {
        let resource = resource_of(guest);
        // A container is stopped for its move, and a config moves before the migration has ended.
        if self.migrating.contains(&guest.vmid)
            || self.ha.moving.get(&resource).is_some_and(|it| it.source == self.node)
        {
            return Some(GuestFate::Migrating);
        }
        if guest.node != self.node || *running == Some(false) {
            return None;
        }
        let Some(requested) = self.requested.get(&guest.vmid) else {
            return Some(GuestFate::Unmanaged);
        };
        let is_in_maintenance = self.ha.maintenance.contains(self.node);
        let is_to_move =
            is_in_maintenance || self.policy == Reading::Known(ShutdownPolicy::Migrate);
        Some(GuestFate::Stays(match requested.as_str() {
            "ignored" => StayReason::Ignored,
            _ if self.ha.is_disarmed => StayReason::Disarmed,
            _ if self.ha.failed.contains(&resource) => StayReason::InError,
            "started" if is_to_move && !(self.has_target)(guest) => StayReason::NoEligibleNode,
            "started" if is_in_maintenance => return Some(GuestFate::AwaitsHa),
            "started" => return Some(GuestFate::ByPolicy(self.policy.clone())),
            other => StayReason::Requested(other.to_owned()),
        }))
    }
}
