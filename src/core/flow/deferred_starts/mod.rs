//! Starts that are deferred at boot until Ceph is up.
//!
//! Proxmox VE tries each guest once at boot, and Ceph may need minutes to come back. So the
//! [`hook`] defers a start whose disks are not ready, and the [`service`] has Proxmox VE make it
//! later. Four rules keep them from racing each other:
//!
//! 1. **Each file has one writer, and nothing is deleted.** The hook writes notes, and a person's
//!    command its request. The service keeps the [`ledger`], in which a guest only moves forward.
//!    The reboot cleans up.
//! 2. **Ask Ceph, then read the node, then decide without I/O** ([`round`]).
//! 3. **One function says whether a guest may still start without a person:**
//!    [`node_reading::NodeReading::objection`]. Just before that start,
//!    [`node_reading::NodeReading::occupants`] says whether something else has its place.
//! 4. **The hook does not wait for Ceph in a deferred start.** If it refuses, the service asks
//!    again.
//!
//! A guest that is held up for longer than `leave_to_person_after` is left to a person, if one has
//! stepped in ([`attendance`]).
//!
//! Each attempt runs the guest's own hookscript, whose answer may have changed since the last one.

pub mod attendance;
pub mod hook;
pub mod ledger;
pub mod node_reading;
pub mod rivals;
pub mod round;
pub mod service;
