//! `undo`: takes back the changes of a run. It needs [`super::keys`] to take back a key rotation.

pub mod command;
pub mod plan;
