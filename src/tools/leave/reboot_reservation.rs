//! Reboot reservations: the nodes that have been cleared to go down. Each has a file in /etc/pve,
//! where all nodes can see it. A cluster-wide lock ensures that a node asking at the same time sees
//! an existing reservation before it gets its own.

use crate::base::reading::Failure;
use crate::journal::unrecorded::REBOOT_RESERVATIONS;
use crate::sys::boot::Boot;
use crate::sys::pmxcfs::OutageCheck;
use crate::sys::root::Root;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Returns a reboot reservation made `uptime` seconds after boot.
#[cfg(test)]
pub fn reservation(uptime: u64) -> RebootReservation {
    RebootReservation { boot: "a".to_owned(), uptime, at: 1_800_000_000 }
}

/// How many seconds a node has to begin its shutdown.
pub const RESERVATION_SECS: u64 = 15 * 60;

/// A node's reboot reservation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RebootReservation {
    /// The boot ID of the node when the reservation was made.
    pub boot: String,
    /// The node's uptime when the reservation was made, in seconds.
    pub uptime: u64,
    /// When it was made, in Unix seconds.
    pub at: u64,
}

/// The reservations by node. `None` is a file that could not be parsed.
pub type RebootReservations = BTreeMap<String, Option<RebootReservation>>;

impl RebootReservation {
    /// Whether the reservation is still in force, given the node's current boot state. If that is
    /// unknown, the node may be going down, so it is.
    pub fn holds(&self, now: Option<&Boot>) -> bool {
        now.is_none_or(|now| {
            let is_overdue = now.uptime.saturating_sub(self.uptime) >= RESERVATION_SECS;
            now.id == self.boot && !(is_overdue && now.ending == Some(false))
        })
    }
}

/// Reads the reservations of all nodes.
///
/// # Errors
/// Fails if they cannot be read or /etc/pve is not mounted.
pub fn read_reservations(root: &Root) -> Result<RebootReservations, Failure> {
    let check = OutageCheck::begin(root);
    let mut reservations = RebootReservations::new();
    for node in root.names(REBOOT_RESERVATIONS)? {
        // A name with a leading dot is a file that another node is still writing.
        if node.starts_with('.') {
            continue;
        }
        if let Some(text) = root.read(format!("{REBOOT_RESERVATIONS}/{node}"))? {
            reservations.insert(node, serde_json::from_slice(&text).ok());
        }
    }
    match check.end() {
        Ok(()) => Ok(reservations),
        Err(outage) => Err(Failure::new(format!("read {REBOOT_RESERVATIONS}"), outage.message)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{put, quorate_node, tree};

    fn boot(id: &str, uptime: u64, ending: Option<bool>) -> Boot {
        Boot { id: id.to_owned(), uptime, ending }
    }

    #[test]
    fn a_reservation_holds_until_the_node_has_booted_or_stays() {
        let holds = |now: Option<Boot>| reservation(100).holds(now.as_ref());
        assert!(holds(None), "a node that says nothing may be going down");
        assert!(holds(Some(boot("a", 999, Some(false)))), "it has 15 minutes");
        assert!(!holds(Some(boot("a", 1000, Some(false)))));
        assert!(holds(Some(boot("a", 1000, Some(true)))), "its guests take long to shut down");
        assert!(holds(Some(boot("a", 1000, None))));
        assert!(!holds(Some(boot("b", 5, None))), "it has booted");
    }

    #[test]
    fn what_cannot_be_read_is_no_empty_list() {
        let (_tree, root) = tree(&[("/var/lib/pve-cluster/config.db", "")]);
        assert!(read_reservations(&root).is_err(), "pmxcfs is not mounted");
        let (_tree, root) = quorate_node();
        put(&root, "/etc/pve/rbd-preflight/leaving/pve2", "{");
        put(&root, "/etc/pve/rbd-preflight/leaving/.pve3.x", "");
        assert_eq!(read_reservations(&root).unwrap(), [("pve2".to_owned(), None)].into());
    }
}
