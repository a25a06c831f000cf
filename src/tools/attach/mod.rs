//! `attach` and `detach`: make our snippet a guest's hookscript, or give the old one back.

pub mod change;
pub mod command;
mod journaled;
mod local_copies;
pub mod map_options;
mod next_starts;
pub mod plan;
pub mod record;
pub mod report;
pub mod running_guests;
pub mod write_record;
