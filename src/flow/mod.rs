//! Control flow and timing. Start here: [`repair`] has the loop that checks and repairs a guest's
//! disks, and [`deadlines`] defines what it waits for, and for how long. [`start`] has the retry
//! loop of `start`. All I/O goes through the traits of [`world`], so `tests/sim` can run the same
//! code in virtual time.
//!
//! Proxmox VE tries each guest once at boot, and Ceph may need minutes to come back. So the
//! [`crate::flow::deferred_starts::hook`] defers a start whose disks are not ready, and the [`crate::flow::deferred_starts::service`] has Proxmox VE make it
//! later. Four rules keep them from racing each other:
//!
//! 1. **Each file has one writer, and nothing is deleted.** The hook writes notes. The service
//!    keeps the [ledger](crate::journal::ledger), in which a guest only moves forward. The reboot
//!    cleans up.
//! 2. **Ask Ceph, then read the node, then decide without I/O** ([`crate::flow::deferred_starts::round`]).
//! 3. **One function says whether a guest may start without a person:**
//!    [`crate::flow::deferred_starts::node_reading::NodeReading::objection`].
//! 4. **The hook does not wait for Ceph in a deferred start.** If it refuses, the service asks
//!    again.

pub mod deadlines;
pub mod deferred_starts;
pub mod repair;
pub mod start;
pub mod world;
