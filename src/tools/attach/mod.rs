//! `attach` and `detach`: make our snippet a guest's hookscript, or give the old one back.

mod apply;
mod batch;
pub mod change;
pub mod command;
mod journaled;
mod local_copies;
pub mod map_options;
mod next_starts;
pub mod plan;
mod read;
pub mod record;
pub mod report;
pub mod running_guests;
mod warnings;
pub mod write_record;
