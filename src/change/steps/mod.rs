//! The changes that only the operators' tools ask for. They are defined here so that
//! [`super::permitted`] can list every change without naming a tool.

pub mod attach_step;
pub mod key_step;
pub mod new_default;
