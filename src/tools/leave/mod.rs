//! `leave`: decides whether a node may go down now. It needs [`super::rehearse`], which finds
//! out where the node's guests could start.

pub mod change;
pub mod command;
pub mod diagnose;
pub mod ha_maintenance;
pub mod leaving_guests;
pub mod missing_copies;
pub mod ok_to_stop;
pub mod osd_flags;
mod placement;
pub mod quorum_votes;
pub mod reboot_reservation;
pub mod report;
pub mod stretch;
