//! The real node: the traits of [`crate::flow::world`] on real files, clocks and programs.

pub mod files;
pub mod guest;
pub mod mail;
pub mod many_guests;
pub mod unrecorded_guests;
pub mod world;
