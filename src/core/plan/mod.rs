//! Turns findings into plans: which changes to make, in which order, and how to retry. No I/O.

pub mod assessment;
pub mod change_source;
pub mod earlier_reasons;
pub mod guest_clients;
pub mod image_meta;
mod last_read;
pub mod locks_left_to_start;
pub mod map_options;
pub mod next_start;
pub mod order;
pub mod rescue;
pub mod skipped_resets;
pub mod start_output;
pub mod tries;
pub mod urgency;
pub mod withheld_repairs;
