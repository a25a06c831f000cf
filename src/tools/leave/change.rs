//! Grants and withdraws a node's reboot reservation ([`crate::tools::leave::reboot_reservation`]).

use crate::base::reading::Failure;
use crate::change::cluster_lock::ClusterLock;
use crate::change::permitted::{remove_own_file, write_own_file};
use crate::journal::permit::Permit;
use crate::journal::unrecorded::{OwnFile, REBOOT_RESERVATIONS};
use crate::read::pve::node::quorate;
use crate::sys::root::Root;
use crate::tools::leave::reboot_reservation::{self, RebootReservation, RebootReservations};

const LOCK: &str = "rbd-preflight-leaving";

/// The result of requesting a reservation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReservationResult {
    Yes,
    /// Another node got a reservation after `seen` was read, so the checks must be repeated.
    Overtaken,
}

/// Grants a node a reservation, unless another node has one that is not in `seen`. Also removes the
/// reservations that are `spent`.
///
/// # Errors
/// The other nodes cannot be told: there is no quorum, or /etc/pve cannot be written.
pub fn reserve_reboot(
    root: &Root,
    node: &str,
    reservation: &RebootReservation,
    seen: &RebootReservations,
    spent: &[String],
) -> Result<ReservationResult, Failure> {
    let _lock = lock(root)?;
    let now = reboot_reservation::read_reservations(root)?;
    if now.iter().any(|(other, reservation)| other != node && seen.get(other) != Some(reservation))
    {
        return Ok(ReservationResult::Overtaken);
    }
    let file = root.path(REBOOT_RESERVATIONS).join(node);
    let failure = |error| Failure::path("write", &file, &error);
    let text = serde_json::to_vec(reservation).map_err(|error| failure(error.into()))?;
    write_own_file(root, &permit(node), &text).map_err(failure)?;
    for other in spent.iter().filter(|other| *other != node) {
        // If the removal fails, the reservation still counts as spent.
        let _ = remove_own_file(root, &permit(other));
    }
    Ok(ReservationResult::Yes)
}

/// Withdraws a node's reservation, and returns whether it had one.
pub fn release_reservation(root: &Root, node: &str) -> Result<bool, Failure> {
    let file = root.path(format!("{REBOOT_RESERVATIONS}/{node}"));
    if !file.exists() {
        return Ok(false);
    }
    let _lock = lock(root)?;
    remove_own_file(root, &permit(node)).map_err(|error| Failure::path("remove", &file, &error))?;
    Ok(true)
}

fn permit(node: &str) -> Permit<OwnFile> {
    Permit::for_own_file(OwnFile::RebootReservation { node: node.to_owned() })
}

fn lock(root: &Root) -> Result<ClusterLock, Failure> {
    let lock = ClusterLock::take(root, LOCK)?.ok_or_else(|| {
        Failure::new(
            format!("lock {REBOOT_RESERVATIONS}"),
            "another node holds the lock; try again later",
        )
    })?;
    if quorate(root).take()? {
        Ok(lock)
    } else {
        Err(Failure::new(format!("write {REBOOT_RESERVATIONS}"), "the cluster has no quorum"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{put, quorate_node};
    use crate::tools::leave::reboot_reservation::reservation;

    #[test]
    fn a_node_that_asks_at_the_same_time_sees_the_first_ones_reservation() {
        let (_tree, root) = quorate_node();
        let seen = reboot_reservation::read_reservations(&root).unwrap();
        assert_eq!(
            reserve_reboot(&root, "pve1", &reservation(1), &seen, &[]),
            Ok(ReservationResult::Yes)
        );
        assert_eq!(
            reserve_reboot(&root, "pve2", &reservation(1), &seen, &[]),
            Ok(ReservationResult::Overtaken)
        );
        let renewed = reserve_reboot(&root, "pve1", &reservation(2), &seen, &[]);
        assert_eq!(renewed, Ok(ReservationResult::Yes), "its own is no news");
        assert_eq!(
            reboot_reservation::read_reservations(&root).unwrap(),
            [("pve1".to_owned(), Some(reservation(2)))].into()
        );
        let seen = reboot_reservation::read_reservations(&root).unwrap();
        assert_eq!(
            reserve_reboot(&root, "pve2", &reservation(1), &seen, &["pve1".to_owned()]),
            Ok(ReservationResult::Yes)
        );
        assert_eq!(
            reboot_reservation::read_reservations(&root).unwrap().into_keys().collect::<Vec<_>>(),
            ["pve2"]
        );
        assert_eq!(
            (release_reservation(&root, "pve2"), release_reservation(&root, "pve2")),
            (Ok(true), Ok(false))
        );
        assert_eq!(reboot_reservation::read_reservations(&root), Ok(RebootReservations::new()));
    }

    #[test]
    fn no_reservation_counts_that_the_others_cannot_see() {
        let (_tree, root) = quorate_node();
        put(&root, "/etc/pve/.members", r#"{"nodename":"pve1","cluster":{"quorate":0}}"#);
        assert!(
            reserve_reboot(&root, "pve1", &reservation(1), &RebootReservations::new(), &[])
                .is_err()
        );
        assert_eq!(reboot_reservation::read_reservations(&root), Ok(RebootReservations::new()));
        put(&root, "/etc/pve/.members", r#"{"nodename":"pve1","cluster":{"quorate":1}}"#);
        put(&root, "/etc/pve/rbd-preflight/leaving", "a file is in the way");
        assert!(
            reserve_reboot(&root, "pve1", &reservation(1), &RebootReservations::new(), &[])
                .is_err()
        );
    }
}
