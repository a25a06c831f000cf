//! Control flow and timing. Start here: [`repair`] has the loop that checks and repairs a guest's
//! disks, and [`deadlines`] defines what it waits for, and for how long. [`start`] has the retry
//! loop of `start`. All I/O goes through the traits of [`world`], so `tests/sim` can run the same
//! code in virtual time. [`deferred_starts`] handles a boot at which Ceph is late.
//! [`would_act`] says what the loop would do first, for `mode: report`.

pub mod deadlines;
pub mod deferred_starts;
pub mod repair;
pub mod start;
pub mod world;
pub mod would_act;
