//! Turns findings into plans: which changes to make, in which order, and how to retry. No I/O.

pub mod assessment;
pub mod attach;
pub mod change_source;
pub mod earlier_reasons;
pub mod guest_clients;
mod last_read;
pub mod left_to_start;
pub mod marks;
pub mod new_default;
pub mod order;
pub mod renewal;
pub mod rescue;
pub mod start_failure;
pub mod tries;
pub mod undo;
pub mod urgency;
